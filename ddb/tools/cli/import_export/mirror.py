"""`ddb mirror`: copy the keys with a prefix to another cluster, and keep the copy up to date.

The mirror first copies the keys page by page, and deletes keys that the source doesn't have. Then it replays the
changes that were made meanwhile. From then on it *follows* the source: a watch signals that something has changed, and
a `history` request fetches the changes.

The mirror's *position* says how far it has got. It is stored in the target, in a key below `ddb.mirror/`. Each *step*
is one transaction that writes some keys together with the position, if nobody else has changed the position.

Invariants:
- While the mirror follows, the copy always equals the source at some revision. There are two exceptions: a revision
  that is too large for one transaction arrives in parts, and a key with a `ttl` may expire in the target first.
- If another mirror of the same keys writes the position, this one stops.
- If the source's history no longer has the changes that are needed, everything is copied again.
- Without --restart, the copy never follows another cluster, or one that went back in time. A source that has lost its
  data would otherwise erase the copy.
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

from ddb import strict_json
from ddb.client.bare import follow_registry
from ddb.client.generated.client import Client, connect
from ddb.client.recipe_keys import is_held, value_to_copy
from ddb.client.requests import next_page
from ddb.client.retrying import is_transient
from ddb.errors import Compacted, DdbError, Timeout, Unauthorized
from ddb.protocol.commands import prefix_end
from ddb.protocol.queue_keys import INFO, ITEM, LATER, parse
from ddb.tools.cli import calls
from ddb.tools.cli.arguments import PREFIX, QUIET, UNREACHABLE_S, Argument, command, utf8
from ddb.tools.cli.console import OK, UsageError, complain
from ddb.tools.cli.keys.changes import history_pages
from ddb.tools.cli.keys.queue_items import copied_ttl, require_upgraded
from ddb.tools.cli.progress import Progress, Show, weight
from ddb.util.plural import plural

POSITIONS: Final = "ddb.mirror/"
PAGE_ITEMS: Final = 500
STEP_OPS: Final = 2000
STEP_BYTES: Final = 4 << 20
PAUSE_MAX_S: Final = 5.0
# Save the position this often even if no mirrored key changes. Other keys still advance the source's revision, and a
# position older than its history would force a full copy.
SAVED_EVERY_S: Final = 60.0
CHECK_EVERY_S: Final = 1.0  # a watch stays silent if the source has gone back in time
WENT_BACK: Final = "The source went back to older data."

Op = dict[str, Any]


class Overtaken(DdbError):
    """Another mirror of the same keys has written to the target, so this one must stop."""

    def __init__(self) -> None:
        super().__init__("Another mirror of the same keys has taken over, so this one is stopping.")


class NewSource(DdbError):
    """The source is not the one that the copy was made from, so the mirror must stop."""

    def __init__(self, why: str) -> None:
        super().__init__(
            f"{why} The mirror is stopping, because the copy may be all that is left of the old data. To replace the "
            "copy with the source's current keys, run the mirror once with --restart --force."
        )


@dataclass(frozen=True, slots=True)
class Position:
    """How far a mirror has got. If `after` is set, the initial copy began at the source's revision `rev`, and has
    reached the key `after`. Otherwise all changes up to `rev` are in the target."""

    rev: int
    after: str | None


@command(
    Argument("TARGET", "nodes of the target cluster as HOST:PORT, comma-separated"),
    Argument("[PREFIX]", PREFIX.help, utf8),
    Argument(
        "--target-credentials FILE", "credentials for the target, if it is secured", default="", may_be_empty=True
    ),
    Argument("--into TEXT", "prepend TEXT to every copied key", utf8, ""),
    Argument("--once", "exit once the copy is up to date, instead of following changes"),
    Argument("--restart", "copy everything again, even from a new source cluster"),
    Argument("--force", "start even if that replaces or deletes existing keys in the target"),
    QUIET,
    examples=("ddb mirror 10.0.1.1:8050", "ddb mirror 10.0.1.1:8050 user/ --into eu/ --once"),
    json=False,
    timeout_s=10.0,
    discover=True,
)
def mirror(client: Client, args: argparse.Namespace) -> int:
    """Copy keys to another cluster and keep the copy up to date.

    The mirror deletes any other keys under the prefix in the target, so don't write there. Once it prints "Following",
    the copy is always a consistent snapshot of the source. Leases, locks and other keys held by running programs are
    not copied. Expiring keys keep their remaining TTL, so they may expire in the target first if the source is down for
    a while.

    If interrupted, run the same command again to resume. Progress is stored in the target under ddb.mirror/, so you can
    resume from any machine. Starting a second mirror of the same keys stops the first.
    """
    with (
        connect(
            args.target,
            credentials=args.target_credentials,
            discover=args.discover,
            timeout_s=args.timeout,
            unreachable_s=None if args.waits else UNREACHABLE_S,
        ) as target,
        Progress(sys.stderr) as progress,
    ):
        follow_registry(target)

        def say(sentence: str) -> None:
            if not args.quiet:
                progress.clear()
                complain(sentence)

        work = Mirror(client, target, args.prefix or "", args.into, say, progress.show)
        if not args.restart:
            work.expect_own_copy()
        if not args.force and (count := work.keys_in_the_way()):
            raise UsageError(
                f"The copy would replace or delete {plural(count, 'existing key')}. Add --force to proceed."
            )
        work.run(once=args.once, restart=args.restart)
    return OK


class Mirror:
    """Copies the keys with `prefix` from `source` to `target`, and prepends `into` to each key."""

    def __init__(self, source: Client, target: Client, prefix: str, into: str, say: Show, show: Show) -> None:
        self._source = source
        self._target = target
        self._prefix = prefix
        self._into = into
        self._say = say
        self._show = show
        self._changes = 0
        self._began = False
        self._saved_at = time.monotonic()
        calls.wait_for_leader(source)  # until then, a new node may not know its cluster
        ours = str(source.status().get("cluster"))
        try:
            theirs = str(target.status().get("cluster"))
        except Unauthorized as error:
            raise Unauthorized(
                f"Target cluster: {error.message} For the target, use --target-credentials FILE."
            ) from None
        if ours == theirs and (into + prefix).startswith(prefix):
            raise UsageError(
                "Source and target are the same cluster, so the copy would be copied again. Specify a PREFIX, and "
                "use --into to place the copy outside that prefix."
            )
        self._identity = {"source": ours, "prefix": prefix, "into": into}
        self._key = POSITIONS + hashlib.sha256(strict_json.encode(self._identity)).hexdigest()[:16]
        self._run_id = secrets.token_hex(8)
        self._rev = 0  # the revision of the position's key in the target, as last read or written
        self._last: dict[str, Any] = {}  # the fields of that stored position
        # The target has a position for each source that was copied to this place. These are their keys, latest first.
        self._positions = [
            item.key
            for item in sorted(target.scan_all(POSITIONS), key=lambda item: -item.rev)
            if isinstance(item.value, dict) and f"{item.value.get('into')}{item.value.get('prefix')}" == into + prefix
        ]

    def expect_own_copy(self) -> None:
        """Raise NewSource if the copy in the target was last written from another source."""
        if self._positions[:1] not in ([], [self._key]):
            raise NewSource("The copy in the target was made from another source.")

    def keys_in_the_way(self) -> int:
        """Count the keys in the target that a new mirror would overwrite or delete. Returns 0 if this mirror has run
        before, because the keys there are then its own copy."""
        if self._key in self._positions:
            return 0
        place = self._into + self._prefix
        position_keys = self._target.count(prefix=POSITIONS) if POSITIONS.startswith(place) else 0
        return self._target.count(prefix=place) - position_keys

    def run(self, once: bool = False, restart: bool = False) -> None:
        """Copy the keys, and then replay the source's changes forever. With `once`, return as soon as the copy is up
        to date. With `restart`, ignore the progress that is stored in the target, and copy everything.

        Raises a DdbError if a cluster is unreachable at the start. After that, it waits and retries.
        """
        require_upgraded(self._target)
        position, known, pause_s = self._take_over(restart), True, 0.1
        while True:
            try:
                if not known:
                    position, known = self._read(), True
                    if self._last.get("by") not in (None, self._run_id):
                        raise Overtaken
                if position is None or position.after is not None:
                    position = self._copy(position)
                self._began = True
                position = self._catch_up(position)
                if once:
                    self._say(
                        f"Up to date with revision {position.rev}: {plural(self._changes, 'key')} written or deleted."
                    )
                    return
                pause_s = 0.1
                self._follow(position)
            except Compacted as error:
                self._expect_same_source()
                rev = position.rev if position else 0
                self._say(f"The source no longer has the changes since revision {rev}: {error.message}")
                self._say("Copying everything again.")
                position = None
            except DdbError as error:
                if not self._began or not is_transient(error):
                    raise
                self._say(f"Waiting: {error.message}")
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)
                known = False

    def _take_over(self, restart: bool) -> Position | None:
        """Write the position, so that an older mirror's next write fails, and it stops. Returns where to resume."""
        others = [key for key in self._positions if key != self._key]
        while True:
            position = self._read()
            with contextlib.suppress(Overtaken):  # an older mirror wrote between our read and our write, so try again
                if restart and self._positions:
                    self._step([{"op": "delete", "key": key} for key in others], {"rev": None, "went_back": False})
                    self._changes = 0
                    return None
                if self._last.get("went_back"):
                    raise NewSource(WENT_BACK)
                if position is not None:
                    self._write([], position)
                return position

    def _expect_same_source(self) -> None:
        """Raise NewSource if the client has moved to another cluster, which has taken over the source's addresses."""
        if str(self._source.status().get("cluster")) != self._identity["source"]:
            raise NewSource("Another cluster has replaced the source.")

    # ---------------------------------------------------------------- copy

    def _copy(self, position: Position | None) -> Position:
        """Copy the keys page by page, resuming at `position` if there is one. Returns the new position. The changes
        made during the copy are still missing, and `_catch_up` adds them."""
        self._say(
            f"Copying {repr(self._prefix) if self._prefix else 'everything'}"
            + (f", starting after {position.after!r}." if position else ".")
        )
        request: dict[str, Any] = {"op": "scan", "prefix": self._prefix, "limit": PAGE_ITEMS}
        begin = self._prefix if position is None or position.after is None else position.after + "\0"
        if position is not None and position.after is not None:
            request = next_page(request, position.after)
        rev, count = None if position is None else position.rev, 0
        for page in calls.pages(self._source.call, request):
            rev = int(page["rev"]) if rev is None else rev
            items = page["items"]
            last = items[-1]["key"] if page["more"] and items else None
            end = prefix_end(self._prefix) if last is None else last + "\0"
            position = Position(rev, last)
            self._write(self._differences(items, begin, end), position)
            self._began = True
            count += len(items)
            self._show(f"{plural(count, 'key')} compared, {self._changes:,} written or deleted")
            if last is not None:
                begin = last + "\0"
        assert position is not None  # there is always a page
        return position

    def _differences(self, items: list[dict[str, Any]], begin: str, end: str | None) -> Iterator[Op]:
        """The operations that make the target's keys between `begin` and `end` equal to `items`."""
        wanted = {self._into + item["key"]: item for item in items if not is_held(item["key"])}
        low = self._into + begin
        high = self._into + end if end is not None else prefix_end(self._into)
        request: dict[str, Any] = {"op": "scan", "limit": PAGE_ITEMS, **({"start": low} if low else {})}
        request.update({} if high is None else {"end": high})
        for page in calls.pages(self._target.call, request):
            for item in page["items"]:
                key = item["key"]
                if key in wanted:
                    is_permanent = "ttl" not in wanted[key] and "ttl" not in item
                    if is_permanent and strict_json.encode([value_to_copy(wanted[key])]) == strict_json.encode(
                        [item["value"]]
                    ):
                        del wanted[key]
                elif not key.startswith(POSITIONS):
                    yield {"op": "delete", "key": key}
                    yield from self._info_again(key)
        for key, item in wanted.items():
            if not key.startswith(POSITIONS):
                yield _put(key, item)

    def _info_again(self, deleted: str) -> Iterator[Op]:
        """The target deletes an item's info with the item. The source keeps it if the item is in another folder."""
        item = None if self._into else parse(deleted)
        if item and item.folder == ITEM and (key := item.within(INFO)).startswith(self._prefix):
            yield from (_put(info["key"], info) for info in self._source.call({"op": "scan", "prefix": key})["items"])

    # -------------------------------------------------------------- follow

    def _catch_up(self, position: Position) -> Position:
        """Replay all of the source's changes after `position` in the target, and return the new position."""
        for page in history_pages(self._source, {"from": position.rev + 1, "prefix": self._prefix}):
            if page["rev"] < position.rev:
                self._step([], {"went_back": True})  # later, the source will have other writes at those revisions
                raise NewSource(WENT_BACK)
            if not page["changes"] and page["rev"] == position.rev:
                return position
            for ops, rev in self._revisions(page["changes"]):
                position = Position(rev, None)
                self._write(ops, position)
            reached = position.rev if page["more"] else page["rev"]
            if time.monotonic() - self._saved_at > SAVED_EVERY_S:
                self._write([], Position(reached, None))
            position = Position(reached, None)
            self._show(f"at revision {position.rev}, {plural(self._changes, 'key')} written or deleted")
        return position

    def _revisions(self, changed: list[dict[str, Any]]) -> Iterator[tuple[list[Op], int]]:
        """Turn changes into operations, grouped into transactions that never split a revision. Yields the operations of
        each transaction with its last revision."""
        revisions = itertools.groupby(changed, lambda change: int(change["rev"]))
        return _steps((list(self._ops(group)), rev) for rev, group in revisions)

    def _ops(self, changed: Iterable[dict[str, Any]]) -> Iterator[Op]:
        """Yield the puts and deletes that replay these changes in the target."""
        for change in changed:
            key = self._into + change["key"]
            if key.startswith(POSITIONS) or (change["event"] == "put" and is_held(change["key"])):
                continue
            if change["event"] == "put":
                yield _put(key, change)
            else:
                yield {"op": "delete", "key": key}
                if (item := parse(key)) and item.folder == LATER:  # its delay may have ended in the target first
                    yield {"op": "delete", "key": item.within(ITEM)}

    def _follow(self, position: Position) -> None:
        """Replay the source's changes as they happen. Ends only by raising a DdbError."""
        self._say(f"Following from revision {position.rev}.")
        with self._source.watch(prefix=self._prefix, from_rev=position.rev + 1) as watch:
            while True:
                if watch.wait(CHECK_EVERY_S) is not None:
                    # Discard the events, because `_catch_up` reads the changes from the history.
                    while watch.wait(0.0) is not None:
                        pass
                position = self._catch_up(position)

    # ------------------------------------------------------------ position

    def _read(self) -> Position | None:
        """Read how far the mirror has got from its key in the target. Returns None if that key is missing or
        invalid."""
        item = self._target.get(self._key)
        self._rev = 0 if item is None else item.rev
        self._last = {}
        if item is None or not isinstance(item.value, dict):
            return None
        rev, after = item.value.get("rev"), item.value.get("after")
        if not isinstance(rev, int) or not (after is None or isinstance(after, str)):
            return None
        self._last = {"rev": rev, "after": after, "by": item.value.get("by"), "went_back": item.value.get("went_back")}
        return Position(rev, after)

    def _write(self, ops: Iterable[Op], position: Position) -> None:
        """Apply `ops` in the target, and store `position` together with the last of them. Raises Overtaken if another
        mirror has written the position meanwhile."""
        steps = _steps(([op], 0) for op in ops)
        step, _ = next(steps, ([], 0))
        # If `ops` need several transactions, only the last one advances the position. An interrupted mirror then
        # repeats all of them.
        for following, _ in steps:
            self._step(step, {})
            step = following
        self._step(step, {"rev": position.rev, "after": position.after})
        self._saved_at = time.monotonic()

    def _step(self, ops: list[Op], fields: dict[str, Any]) -> None:
        """Run one transaction that applies `ops` and updates these `fields` of the stored position. It succeeds only if
        the position is unchanged since this mirror last read or wrote it."""
        self._expect_same_source()
        mark = secrets.token_hex(8)
        value = {**self._identity, **self._last, **fields, "by": self._run_id, "mark": mark}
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
            stored = item.value if item is not None and isinstance(item.value, dict) else {}
            # The stored position has this call's random `mark`, so an attempt whose reply was lost has succeeded.
            if item is not None and stored.get("mark") == mark:
                self._rev = item.rev
                break
            if answered:
                if stored.get("by") == self._run_id:
                    raise Timeout("An earlier write to the target was applied after a delay.")
                raise Overtaken
        self._last = {**self._last, **fields}
        self._changes += len(ops)


def _put(key: str, item: dict[str, Any]) -> Op:
    """The operation that copies `item`, from a scan or from the history, to `key`. A copy expires by itself, so that it
    still does when the source is gone."""
    put = {"op": "put", "key": key, "value": value_to_copy(item)}
    return put | copied_ttl(item, key, key.removesuffix(item["key"]))


def _steps(groups: Iterable[tuple[list[Op], int]]) -> Iterator[tuple[list[Op], int]]:
    """Pack groups of operations into as few transactions as the size limits allow, without splitting a group. Each
    group comes with its revision, and each transaction is yielded with its last revision."""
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
    """The size of `op`, as it counts towards STEP_BYTES."""
    return len(op["key"]) + (weight(strict_json.encode(op["value"]), STEP_BYTES) if "value" in op else 0)
