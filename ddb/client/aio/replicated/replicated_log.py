"""The log of a replicated object: how its calls and its snapshot are kept in keys below `ddb/object/NAME/`.

    info/head      the object's epoch and version, and which calls its snapshot covers
    info/count     the number of calls in this epoch
    info/pause     exists while a program migrates the object
    log/EPOCH/ID   a call that the snapshot does not cover; revisions give the order
    state          the snapshot

An ID is random. It ends with a `Check`, unless 5.1.0 made the call.

An *epoch* begins whenever a state is put in place of the old one: at creation, at a reset and at a migration.

Invariants:
- A call is appended only if the head is still the one that its caller knows.
- One transaction puts a call and counts it. One transaction stores a snapshot and deletes the calls that it covers. So
  the count tells a reader whether it has every call.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from ddb.client import requests
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.recipe_support import RecipeSupport
from ddb.client.recipe_keys import call_order, prefix_of
from ddb.client.replicated.isolation import without_signals
from ddb.client.replicated.legacy_arguments import Origin
from ddb.client.replicated.local_copy import Copy, Snapshot
from ddb.client.replicated.user_class import ReplicatedClass
from ddb.client.requests import Condition
from ddb.client.results import Event, Item
from ddb.errors import BadRequest, Compacted, DdbError, Diverged, OutcomeUnknown

PAGE_CHANGES: Final = 1000  # one request to the cluster's history asks for at most this many changes
# A migration blocks calls with a key whose lease has this time to live. So calls resume if the migrating program dies.
PAUSE_TTL_S: Final = 3.0
# On a slow link, that time to live is raised to this many round trips, so that the lease can be renewed in time.
PAUSE_ROUND_TRIPS: Final = 20
COVERED_MAX: Final = 9000
"""A new snapshot covers at most this many calls beyond the previous snapshot, because one transaction must delete the
keys of them all."""
TYPED: Final = "types that need ddb 5.2.0"
"""Releases 5.2.0 to 5.9.0 may list this text among the attributes in a `Head`. It is no attribute, so ignore it."""
RANDOM_DIGITS: Final = 24  # the last part of a call's key starts with this many random hex digits
NO_CALL: Final = "0" * 12  # stands for the last call's id if a copy has applied none since its snapshot


class Head(NamedTuple):
    """A replicated object's metadata, stored in its key `info/head`. The snapshot is the state after the first `calls`
    calls, and has this `digest`."""

    epoch: str
    version: int
    commands: list[str]
    attributes: list[str]
    calls: int
    digest: str

    @property
    def origin(self) -> Origin:
        """The release that created the object, which decides how its commands get their arguments."""
        return Origin(min(max(len(self.epoch) // 2, Origin.V5_1), Origin.V6_0))


class End(NamedTuple):
    """The end of the log as of the revision `rev`: it has `calls` calls, and the last one came at `call_rev`."""

    calls: int
    call_rev: int
    rev: int


class Tip(NamedTuple):
    """The object's head and the end of its log, at one revision. `head` is None if there is no such object."""

    head: Head | None
    head_rev: int
    end: End


class Check(NamedTuple):
    """A fingerprint of the caller's copy, stored with a call so that other programs can detect divergence.

    The copy had applied `calls` calls, and `last` is the id of the last one. `before` is the state's digest at
    that point, and `after` its digest after a trial run of the new call. The call's key stores their first 12 digits.
    `after` is empty if there was no trial run, and both are empty if the caller computed no digest.
    """

    calls: int
    last: str
    before: str = ""
    after: str = ""


class Call(NamedTuple):
    """A call in the log."""

    key: str
    text: str

    @property
    def id(self) -> str:
        """The call's random id. After a restore, another call may take the same position in the log, but its id
        differs."""
        return self.key.rpartition("/")[2][:12]

    @property
    def is_from_5_1(self) -> bool:
        """Whether a program of 5.1.0 made this call. Its keys end with a shorter id."""
        return "/" in self.key[-RANDOM_DIGITS - 1 :]

    @property
    def check(self) -> Check | None:
        """The `Check` that is encoded in the call's key, or None if the key has no digest."""
        digits = self.key.rpartition("/")[2][RANDOM_DIGITS:]
        return Check(int(digits[:12], 16), digits[12:24], digits[24:36], digits[36:]) if digits[24:] else None


class Contents(NamedTuple):
    """A snapshot, and the calls after it."""

    snapshot: Snapshot
    calls: list[Call]

    def replay[S](self, kind: ReplicatedClass[S], calls_max: int | None = None) -> Copy[S]:
        """Apply the calls, or the first `calls_max` of them, to a new copy. This runs where no signal handler can
        interrupt a command, so the result is safe to store as a snapshot."""

        def replay() -> Copy[S]:
            copy = Copy(kind, self.snapshot)
            for call in self.calls[:calls_max]:
                copy.apply(call.text, call.is_from_5_1)
            copy.sort_sets()
            return copy

        return without_signals(replay)


class CallLog:
    """The log of the object called `name`. Each request may take `timeout_s`."""

    def __init__(self, db: Core, name: str, timeout_s: float) -> None:
        prefix = prefix_of("object", name)
        self.name = name
        self.prefix = prefix
        self.timeout_s = timeout_s
        self.count_key = f"{prefix}info/count"
        self._head_key = f"{prefix}info/head"
        self._pause_key = f"{prefix}info/pause"
        self._state_key = f"{prefix}state"
        self._db = db
        self._support = RecipeSupport(db)

    # --- read ---------------------------------------------------------------------------------------------------

    async def tip(self) -> Tip:
        """Read the object's `Head` and its count of calls. Raises Diverged if only one of the two keys exists, or if
        one is malformed."""
        page = await self._db.scan(f"{self.prefix}info/", timeout_s=self.timeout_s)
        items = {item.key: item for item in page}
        head = items.get(self._head_key)
        count = items.get(self.count_key)
        if head is None and count is None:
            return Tip(None, 0, End(0, 0, page.rev))
        if head is None or count is None:
            raise self._damaged()
        try:
            fields = {name: head.value[name] for name in Head._fields}  # a later release may add more
            return Tip(Head(**fields), head.rev, End(int(count.value), count.rev, page.rev))
        except KeyError, TypeError, ValueError:
            raise self._damaged() from None

    async def load(self, head: Head, tip: Tip) -> Contents | None:
        """Read the snapshot of `tip`, and the calls after it. Returns None if the object's `Head` has changed
        meanwhile. Raises Diverged if the snapshot or the number of calls does not match it."""
        text = await self._db.get(self._state_key, "", timeout_s=self.timeout_s)
        snapshot = Snapshot(head.calls, str(text))
        items, _ = await self._support.read(self._calls_prefix(head.epoch), self.timeout_s)
        try:
            calls = _calls_of(sorted((item for item in items if item.rev <= tip.end.rev), key=call_order))
        except LookupError, TypeError:
            raise self._damaged() from None
        if snapshot.digest == head.digest and head.calls + len(calls) == tip.end.calls:
            return Contents(snapshot, calls)
        if (await self.tip()).head_rev == tip.head_rev:
            raise self._damaged()
        return None

    async def between(self, head: Head, start: End, end: End) -> list[Call] | None:
        """Read the calls after `start`, up to `end`, from the cluster's history. Unlike the keys, it still has the
        calls that a snapshot has deleted. Returns None if the history lacks some of them, because it was compacted, or
        a backup was restored."""
        if (start.calls, start.call_rev) == (end.calls, end.call_rev):
            return []
        puts: list[Event] = []
        rev = start.rev
        while rev < end.rev:
            try:
                page = await self._db.history(
                    prefix=self._calls_prefix(head.epoch),
                    from_rev=rev + 1,
                    to_rev=end.rev,
                    limit=PAGE_CHANGES,
                    timeout_s=self.timeout_s,
                )
            except Compacted:
                return None
            puts += [change for change in page if change.kind == "put"]
            rev = page.changes[-1].rev if page.more else end.rev
        is_whole = puts and start.calls + len(puts) == end.calls and puts[-1].rev == end.call_rev
        is_copied = any(len(put.value) > 1 for put in puts)  # imported calls have revisions in the wrong order
        return _calls_of(puts) if is_whole and not is_copied else None

    # --- write --------------------------------------------------------------------------------------------------

    def new_key(self, head: Head, check: Check) -> str:
        """A key for a call that no other call has. Exports recognise it by its hexadecimal digits."""
        digits = f"{check.calls:012x}{check.last}{check.before[:12]}{check.after[:12]}"
        return self._calls_prefix(head.epoch) + os.urandom(RANDOM_DIGITS // 2).hex() + digits

    async def append(self, tip: Tip, call: Call) -> tuple[int, End] | None:
        """Append `call`, exactly once. Returns the revision of the call before it, and the new end of the log. Returns
        None, and does nothing, if the object's `Head` has changed since `tip`, or a migration has paused the
        object. Raises OutcomeUnknown if the call may have been appended. Any other DdbError means that it was not."""
        is_open: list[Condition] = [self._has_head(tip), {"key": self._pause_key, "exists": False}]
        writes = [requests.get(self.count_key), requests.incr(self.count_key), requests.put(call.key, [call.text])]
        try:
            reply = await self._write(is_open, writes)
        except DdbError as error:
            if error.definite:
                raise
            raise OutcomeUnknown(f"The call on {self.name!r} may or may not have been applied. {error}") from error
        if not reply["succeeded"]:
            return None
        before, count, _ = reply["results"]
        return before["rev"], End(count["value"], reply["rev"], reply["rev"])

    async def compact(self, epoch: str, kind: ReplicatedClass[Any]) -> None:
        """Replay the log of `epoch`, store the state at its last checkpoint as the snapshot, and delete the calls
        that this covers. Does nothing if the object's `Head` changes meanwhile."""
        tip = await self.tip()
        head = tip.head
        if head is None or head.epoch != epoch or (contents := await self.load(head, tip)) is None:
            return
        snapshot = contents.replay(kind, COVERED_MAX).snapshot
        if deletes := [requests.delete(call.key) for call in contents.calls[: snapshot.calls - head.calls]]:
            new_head = head._replace(calls=snapshot.calls, digest=snapshot.digest)
            await self._write([self._has_head(tip)], [*self._puts(new_head, snapshot), *deletes])

    async def pause_lease(self) -> Lease:
        """Get a lease for `pause`, and keep it alive. If the migrating program dies, the pause ends with the lease."""
        ttl_s = max(PAUSE_TTL_S, PAUSE_ROUND_TRIPS * self._support.cluster.round_trip_s())
        return (await self._db.lease(ttl_s, timeout_s=self.timeout_s)).keep()

    async def pause(self, tip: Tip, lease: Lease) -> None:
        """Make the log refuse new calls. Does nothing if the object's `Head` has changed since `tip`. The pause
        ends with `lease`, or when the object is migrated, reset or deleted."""
        try:
            await self._write([self._has_head(tip)], [requests.put(self._pause_key, True, lease=lease)])
        except BadRequest as error:
            # An expired lease only means that there is no pause. No call can be lost, because the migration checks that
            # the log has not grown.
            if "lease" not in error.fields:
                raise

    async def begin_epoch(
        self, kind: ReplicatedClass[Any], version: int, text: str, tip: Tip | None, origin: Origin
    ) -> None:
        """Replace the object's state by `text`, and start an empty log (a new epoch). With a `tip`, do so only if the
        object has not changed since then."""
        snapshot = Snapshot(0, text)
        head = Head(os.urandom(origin).hex(), version, kind.commands, kind.attributes, 0, snapshot.digest)
        unchanged: list[Condition] = []
        if tip is not None:
            unchanged = [self._has_head(tip), {"key": self.count_key, "rev": tip.end.call_rev}]
        await self._end_epoch(unchanged, [*self._puts(head, snapshot), requests.put(self.count_key, 0)])

    async def delete(self) -> None:
        """Delete the object's metadata and snapshot atomically, and then its calls."""
        await self._end_epoch([], [requests.delete(key) for key in (self._head_key, self.count_key, self._state_key)])

    async def _end_epoch(self, conditions: list[Condition], writes: list[dict[str, Any]]) -> None:
        """Apply `writes`, which replace or delete the object's `Head`, if the `conditions` hold. Then delete the old
        calls separately, because they may be too many for one transaction."""
        reply = await self._write(conditions, [requests.get(self._head_key), requests.delete(self._pause_key), *writes])
        old = reply["results"][0]["value"] if reply["succeeded"] else None
        if isinstance(old, dict) and "epoch" in old:
            with contextlib.suppress(DdbError):  # leftover calls of an old epoch do no harm
                await self._db.delete_prefix(self._calls_prefix(old["epoch"]), timeout_s=self.timeout_s)

    async def _write(self, conditions: list[Condition], writes: list[dict[str, Any]]) -> dict[str, Any]:
        request = {"op": "txn", "if": conditions, "then": writes}
        return await self._db.call_once(request, timeout_s=self.timeout_s)

    def _puts(self, head: Head, snapshot: Snapshot) -> list[dict[str, Any]]:
        return [requests.put(self._head_key, head._asdict()), requests.put(self._state_key, snapshot.text)]

    def _has_head(self, tip: Tip) -> Condition:
        return {"key": self._head_key, "rev": tip.head_rev}

    def _calls_prefix(self, epoch: str) -> str:
        return f"{self.prefix}log/{epoch}/"

    def _damaged(self) -> Diverged:
        return Diverged(
            f"The keys under {self.prefix} were modified externally and don't fit together. Restore them from a "
            "backup or export, or discard the state with `reset`."
        )


def _calls_of(puts: Iterable[Item | Event]) -> list[Call]:
    return [Call(put.key, put.value[0]) for put in puts]
