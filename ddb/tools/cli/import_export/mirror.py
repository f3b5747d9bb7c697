"""`ddb mirror`: copy a prefix to another cluster, and keep the copy up to date.

It first copies page after page, and deletes what the source doesn't have. Then it repeats the changes made meanwhile.
From then on it follows: a watch tells it that something has changed, and `history` what. Each step is a transaction, on
the condition that the progress is still the one that this mirror wrote.

Invariants:
- Once it follows, the copy is always the source as it was at some revision. Only a revision too large for one
  transaction comes in parts.
- The progress is in the copy, below `ddb.mirror/`, and is written in the same transactions.
- If another mirror of the same keys has written, this one ends.
- If the source no longer has the changes, everything is copied again.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import itertools
import secrets
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from ddb import wire
from ddb.client.generated.client import Client, connect, next_page
from ddb.client.recipe_keys import is_held, value_to_copy
from ddb.errors import Compacted, DdbError, Timeout, Unauthorized
from ddb.state.commands import prefix_end
from ddb.tools.cli.arguments import PREFIX, QUIET, Argument, command, utf8
from ddb.tools.cli.changes import history_pages
from ddb.tools.cli.console import OK, UsageError, complain
from ddb.tools.cli.progress import Progress, Show, weight
from ddb.util.plural import plural

NOTES: Final = "ddb.mirror/"
PAGE_ITEMS: Final = 500
STEP_OPS: Final = 2000
STEP_BYTES: Final = 4 << 20
UNREACHABLE_S: Final = 1.0
PAUSE_MAX_S: Final = 5.0
NOTED_EVERY_S: Final = 60.0  # where nothing changes that is mirrored, but the rest goes on

Op = dict[str, Any]


class Overtaken(DdbError):
    """Another mirror of the same keys has written."""

    def __init__(self) -> None:
        super().__init__("Another mirror of the same keys has taken over, so this one is stopping.")


@dataclass(frozen=True, slots=True)
class Note:
    """The progress. If `after` is set, the copy that began at revision `rev` is complete up to that key. Otherwise all
    changes up to `rev` are done.
    """

    rev: int
    after: str | None


@command(
    Argument("TARGET", "nodes of the target cluster as HOST:PORT, comma-separated"),
    PREFIX,
    Argument("--target-credentials FILE", "credentials for the target, if it is secured", default=""),
    Argument("--into TEXT", "prepend TEXT to every copied key", utf8, ""),
    Argument("--once", "exit once the copy is up to date, instead of following changes"),
    Argument("--restart", "copy everything again instead of resuming"),
    Argument("--force", "start even if that replaces or deletes existing keys in the target"),
    QUIET,
    examples=("ddb mirror 10.0.1.1:8050", "ddb mirror 10.0.1.1:8050 user/ --into eu/ --once"),
    json=False,
    timeout_s=10.0,
    discover=True,
)
def mirror(client: Client, args: argparse.Namespace) -> int:
    """Copy keys to another cluster and keep the copy up to date.

    The mirror deletes any other keys under the prefix in the target, so don't write there. If such keys exist at the
    start, it requires --force. Once it prints "Following", the copy is always a consistent snapshot of the source.
    Leases, locks and other keys that programs hold are not copied.

    If interrupted, run the same command again to resume. Progress is stored in the target under ddb.mirror/, so you can
    resume from any machine. Starting a second mirror of the same keys stops the first.
    """
    with (
        connect(
            args.target,
            credentials=args.target_credentials,
            discover=args.discover,
            timeout_s=args.timeout,
            unreachable_s=UNREACHABLE_S,
        ) as target,
        Progress(sys.stderr) as progress,
    ):

        def say(sentence: str) -> None:
            if not args.quiet:
                progress.clear()
                complain(sentence)

        work = Mirror(client, target, args.prefix or "", args.into, say, progress.show)
        if not args.force and (count := work.keys_in_the_way()):
            raise UsageError(
                f"The copy would replace or delete {plural(count, 'existing key')}. Add --force to go ahead."
            )
        work.run(once=args.once, anew=args.restart)
    return OK


class Mirror:
    """Copies the keys of `source` with `prefix` to `target`, with `into` before them."""

    def __init__(self, source: Client, target: Client, prefix: str, into: str, say: Show, show: Show) -> None:
        self._source = source
        self._target = target
        self._prefix = prefix
        self._into = into
        self._say = say
        self._show = show
        self._changes = 0
        self._began = False
        self._noted_s = time.monotonic()
        ours = str(source.status().get("cluster"))
        try:
            theirs = str(target.status().get("cluster"))
        except Unauthorized as error:
            raise Unauthorized(f"The target: {error.message} For the target, use --target-credentials FILE.") from None
        if ours == theirs and (into + prefix).startswith(prefix):
            raise UsageError(
                "Source and target are the same cluster, so the copy would be copied again. Give a PREFIX, and an "
                "--into that puts the copy outside it."
            )
        self._of = {"source": ours, "prefix": prefix, "into": into}
        self._key = NOTES + hashlib.sha256(wire.encode(self._of)).hexdigest()[:16]
        self._me = secrets.token_hex(8)
        self._rev = 0  # of the note
        self._last: dict[str, Any] = {}  # what it says of how far it got

    def keys_in_the_way(self) -> int:
        """How many keys are in the place of a copy that has not begun."""
        if self._target.get(self._key) is not None:
            return 0
        place = self._into + self._prefix
        notes = self._target.count(prefix=NOTES) if NOTES.startswith(place) else 0
        return self._target.count(prefix=place) - notes

    def run(self, once: bool = False, anew: bool = False) -> None:
        """Copy, and follow for ever, or end when the copy is up to date (`once`). `anew` ignores the progress. Raises a
        DdbError if it can't begin; later it waits for nodes that don't answer.
        """
        while (note := self._read()) is not None:
            with contextlib.suppress(Overtaken):  # an older mirror has just written
                self._write([], note)  # so that it ends, and not this one
                break
        note, known, pause_s = None if anew else note, True, 0.1
        while True:
            try:
                if not known:
                    note, known = self._read(), True
                    if self._last.get("by") not in (None, self._me):
                        raise Overtaken
                if note is None or note.after is not None:
                    note = self._copy(note)
                self._began = True
                note = self._catch_up(note)
                if once:
                    self._say(
                        f"Up to date with revision {note.rev}: {plural(self._changes, 'key')} written or deleted."
                    )
                    return
                pause_s = 0.1
                self._follow(note)
            except Compacted as error:
                self._say(
                    f"The source no longer has the changes since revision {note.rev if note else 0}: {error.message}"
                )
                self._say("Copying everything again.")
                note = None
            except DdbError as error:
                if not self._began or not (error.retry or not error.definite):
                    raise
                self._say(f"Waiting: {error.message}")
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)
                known = False

    # ---------------------------------------------------------------- copy

    def _copy(self, note: Note | None) -> Note:
        """Copy page after page, after `note`. Returns the progress; the changes made meanwhile are still missing."""
        self._say(
            f"Copying {repr(self._prefix) if self._prefix else 'everything'}"
            + (f", starting after {note.after!r}." if note else ".")
        )
        request: dict[str, Any] = {"op": "scan", "prefix": self._prefix, "limit": PAGE_ITEMS}
        begin = self._prefix if note is None or note.after is None else note.after + "\0"
        if note is not None and note.after is not None:
            request = next_page(request, note.after)
        rev, count = None if note is None else note.rev, 0
        while True:
            page = self._source.call(request)
            rev = int(page["rev"]) if rev is None else rev
            items = page["items"]
            last = items[-1]["key"] if page["more"] and items else None
            end = prefix_end(self._prefix) if last is None else last + "\0"
            note = Note(rev, last)
            self._write(self._differences(items, begin, end), note)
            self._began = True
            count += len(items)
            self._show(f"{plural(count, 'key')} compared, {self._changes:,} written or deleted")
            if last is None:
                return note
            begin, request = last + "\0", next_page(request, last)

    def _differences(self, items: list[dict[str, Any]], begin: str, end: str | None) -> Iterator[Op]:
        """The operations that make the target's keys between `begin` and `end` equal to `items`."""
        wanted = {self._into + item["key"]: value_to_copy(item) for item in items if not is_held(item["key"])}
        low = self._into + begin
        high = self._into + end if end is not None else prefix_end(self._into)
        request: dict[str, Any] = {"op": "scan", "limit": PAGE_ITEMS, **({"start": low} if low else {})}
        request.update({} if high is None else {"end": high})
        while True:
            page = self._target.call(request)
            for item in page["items"]:
                key = item["key"]
                if key in wanted:
                    if wire.encode([wanted[key]]) == wire.encode([item["value"]]):
                        del wanted[key]
                elif not key.startswith(NOTES):
                    yield {"op": "delete", "key": key}
            if not page["more"] or not page["items"]:
                break
            request = next_page(request, page["items"][-1]["key"])
        for key, value in wanted.items():
            if not key.startswith(NOTES):
                yield {"op": "put", "key": key, "value": value}

    # -------------------------------------------------------------- follow

    def _catch_up(self, note: Note) -> Note:
        """Repeat all changes after `note`."""
        for page in history_pages(self._source, {"from": note.rev + 1, "prefix": self._prefix}):
            if not page["changes"] and page["rev"] == note.rev:
                return note
            for ops, rev in self._revisions(page["changes"]):
                note = Note(rev, None)
                self._write(ops, note)
            reached = note.rev if page["more"] else max(page["rev"], note.rev)
            if time.monotonic() - self._noted_s > NOTED_EVERY_S:
                self._write([], Note(reached, None))
            note = Note(reached, None)
            self._show(f"at revision {note.rev}, {plural(self._changes, 'key')} written or deleted")
        return note

    def _revisions(self, changed: list[dict[str, Any]]) -> Iterator[tuple[list[Op], int]]:
        """Split the operations for these changes into steps of whole revisions, each with its last revision."""
        revisions = itertools.groupby(changed, lambda change: int(change["rev"]))
        return _steps((list(self._ops(group)), rev) for rev, group in revisions)

    def _ops(self, changed: Iterable[dict[str, Any]]) -> Iterator[Op]:
        """The operations that repeat these changes at the target."""
        for change in changed:
            key = self._into + change["key"]
            if key.startswith(NOTES) or (change["event"] == "put" and is_held(change["key"])):
                continue
            if change["event"] == "put":
                yield {"op": "put", "key": key, "value": value_to_copy(change)}
            else:
                yield {"op": "delete", "key": key}

    def _follow(self, note: Note) -> None:
        """Repeat the changes as they come, until a DdbError."""
        self._say(f"Following from revision {note.rev}.")
        with self._source.watch(prefix=self._prefix, from_rev=note.rev + 1) as watch:
            while True:
                if watch.wait(NOTED_EVERY_S) is not None:
                    while watch.wait(0.0) is not None:  # `history` says what has changed
                        pass
                note = self._catch_up(note)

    # --------------------------------------------------------------- the note

    def _read(self) -> Note | None:
        """Read the progress from the target."""
        item = self._target.get(self._key)
        self._rev = 0 if item is None else item.rev
        self._last = {}
        if item is None or not isinstance(item.value, dict):
            return None
        rev, after = item.value.get("rev"), item.value.get("after")
        if not isinstance(rev, int) or not (after is None or isinstance(after, str)):
            return None
        self._last = {"rev": rev, "after": after, "by": item.value.get("by")}
        return Note(rev, after)

    def _write(self, ops: Iterable[Op], note: Note) -> None:
        """Do `ops` at the target, and write `note` together with the last of them. Raises Overtaken."""
        steps = _steps(([op], 0) for op in ops)
        step, _ = next(steps, ([], 0))
        for following, _ in steps:  # more than one transaction takes: the note stays the one before until the last
            self._step(step, {})
            step = following
        self._step(step, {"rev": note.rev, "after": note.after})
        self._noted_s = time.monotonic()

    def _step(self, ops: list[Op], fields: dict[str, Any]) -> None:
        """One transaction: `ops`, and these `fields` of the progress, if it is still the one known here."""
        mark = secrets.token_hex(8)
        value = {**self._of, **self._last, **fields, "by": self._me, "mark": mark}
        then = [*ops, {"op": "put", "key": self._key, "value": value}]
        request = {"op": "txn", "if": [{"key": self._key, "rev": self._rev}], "then": then, "else": []}
        while True:
            try:
                reply = self._target.call(request)
                if reply["succeeded"]:
                    self._rev = int(reply["rev"])
                    break
                answered = True
            except DdbError as error:
                if error.definite:
                    raise
                answered = False
            item = self._target.get(self._key)
            there = item.value if item is not None and isinstance(item.value, dict) else {}
            if item is not None and there.get("mark") == mark:  # an earlier attempt did it
                self._rev = item.rev
                break
            if answered:
                if there.get("by") == self._me:
                    raise Timeout("A step arrived late.")
                raise Overtaken
        self._last = {**self._last, **fields}
        self._changes += len(ops)


def _steps(groups: Iterable[tuple[list[Op], int]]) -> Iterator[tuple[list[Op], int]]:
    """Join groups of operations, each with its revision, to as few transactions as possible."""
    step: list[Op] = []
    size = last = 0
    for ops, rev in groups:
        more = sum(map(_size, ops))
        if step and (len(step) + len(ops) > STEP_OPS or size + more > STEP_BYTES):
            yield step, last
            step, size = [], 0
        step += ops
        size, last = size + more, rev
    if step:
        yield step, last


def _size(op: Op) -> int:
    """How much of a step `op` takes."""
    return len(op["key"]) + (weight(wire.encode(op["value"]), STEP_BYTES) if "value" in op else 0)
