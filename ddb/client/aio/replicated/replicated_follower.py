"""Keeps a program's copy of a replicated object up to date with the log, and creates or migrates the object if needed.

One task at a time may use a `Follower`.

Invariants:
- The copy gets the calls in the order of the log, and each of them once.
- The copy is dropped if anything interrupts a command, because the command may have done half of its work.
- No call is lost in a migration. The new state is stored only if the log has not grown since it was replayed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from ddb.client.aio.replicated.replicated_log import NO_CALL, TYPED, Call, CallLog, End, Head, Tip
from ddb.client.callbacks import check_result
from ddb.client.replicated.isolation import InputSpy
from ddb.client.replicated.legacy_arguments import Origin
from ddb.client.replicated.local_copy import Copy, Snapshot
from ddb.client.replicated.user_class import Migration, Outcome, ReplicatedClass
from ddb.client.runtime.aio import sleep
from ddb.errors import Conflict, DdbError, Diverged, Forbidden, Unreachable, WrongVersion
from ddb.util.clock import now

# If another program changes the object's `Head`, a call or a read starts again. It makes this many attempts at once,
# and waits PAUSE_S before each further one.
PROMPT_ATTEMPTS: Final = 3
PAUSE_S: Final = 0.02
# While a program catches up with the log, it compares its state with only this many of the callers' digests, the latest
# ones. Each comparison must encode the whole state.
COMPARED_MAX: Final = 2
# A program that loads the object checks this many of the log's last calls for nondeterminism, with `InputSpy`.
SPIED_MAX: Final = 10


class Follower[S]:
    """A program's local copy of the replicated object in `log`, whose class is `kind` at `version`. `on_applied` gets
    the key and the outcome of each call that it applies, and the copy after that call."""

    def __init__(
        self,
        log: CallLog,
        kind: ReplicatedClass[S],
        version: int,
        migrations: Mapping[int, Migration],
        on_applied: Callable[[str, Outcome, Copy[S]], None],
    ) -> None:
        self.copy: Copy[S] | None = None
        self.tip = Tip(None, 0, End(0, 0, 0))  # the point in the object's log that the copy has reached
        self.last_id = NO_CALL  # the id of the last call that the copy has applied
        self._synced_at = -math.inf  # the copy has every call that was done before this time
        # An epoch and a number of calls. Divergence up to that call has been reported, and is not reported again.
        self._reported = ("", 0)
        self._log = log
        self._kind = kind
        self._version = version
        self._migrations = migrations
        self._on_applied = on_applied

    async def sync(self, cutoff_at: float, create: bool = False) -> Copy[S]:
        """Return the copy, brought up to date with at least every call that was done before `cutoff_at`. If the object
        does not exist, the copy has the initial state, and `create` stores that in the cluster."""
        if self.copy is not None and self._synced_at > cutoff_at and (self.tip.head is not None or not create):
            return self.copy
        attempts = Attempts(self._log)
        copy = None
        while copy is None:
            await attempts.next()
            asked_at = now()
            tip = await self._log.tip()
            head = tip.head
            if head is None and not create:
                copy = self._apply(Copy(self._kind, Snapshot(0, self._kind.initial_text())), [], tip, asked_at)
            elif head is None or head.version != self._version:
                await self._set_up(tip)
            else:
                copy = await self._catch_up(head, tip, asked_at)
        return copy

    async def sync_to(self, head: Head, call: Call, previous_rev: int, end: End, sent_at: float) -> None:
        """Apply the log up to `call`, which this program has appended. The other arguments describe that append."""
        copy = self._copy_of(head)
        start = self.tip.end
        # If no other call came between the copy and this one, there is no need to read the log.
        is_next = (start.calls + 1, start.call_rev) == (end.calls, previous_rev)
        calls = [call] if is_next else await self._log.between(head, start, end)
        if copy is None or calls is None:
            await self.sync(now())
        else:
            self._apply(copy, calls, self.tip._replace(end=end), sent_at)

    async def _catch_up(self, head: Head, tip: Tip, asked_at: float) -> Copy[S] | None:
        """Bring the copy up to `tip`, or load a new one. Returns None if another program has changed the object's
        `Head` meanwhile."""
        self._check_class(head)
        copy = self._copy_of(head)
        calls = None if copy is None else await self._log.between(head, self.tip.end, tip.end)
        is_loading = copy is None or calls is None
        if copy is None or calls is None:
            contents = await self._log.load(head, tip)
            if contents is None:
                return None
            copy = Copy(self._kind, contents.snapshot)
            calls = contents.calls
        self._apply(copy, calls, tip, asked_at, SPIED_MAX if is_loading else 0)
        if not copy.agrees_with(head.calls, head.digest):
            raise self._diverged(tip, self._differs(head.calls, "the snapshot"))
        return copy

    def _copy_of(self, head: Head) -> Copy[S] | None:
        """Return the local copy, or None if there is none or the object was reset or migrated since (`head` has another
        epoch)."""
        own = self.tip.head
        return self.copy if own is not None and own.epoch == head.epoch else None

    def _apply(self, copy: Copy[S], calls: Sequence[Call], tip: Tip, asked_at: float, spied: int = 0) -> Copy[S]:
        """Apply `calls` to `copy`, which then matches `tip`, and keep it. `tip` was requested at `asked_at`.

        The last `spied` calls run under `InputSpy`. A trial run covers only one path through a command, so real calls
        may reveal a use of the clock that the trial missed.
        """
        last_id = self.last_id if copy is self.copy else NO_CALL
        self.copy = None  # if a command is interrupted, the half-changed copy must not be used again
        epoch, reported = self._reported
        reported = reported if tip.head is not None and tip.head.epoch == epoch else 0
        expected = _expected_digests(calls, copy.calls, last_id, reported)
        spied_from = max(tip.end.calls - spied, reported)

        def compare() -> None:
            if copy.calls in expected and not (copy.digest() or "").startswith(expected[copy.calls]):
                raise self._diverged(tip, self._differs(copy.calls, "that of a caller"))

        def apply() -> None:
            compare()
            for call in calls:
                if copy.calls < spied_from or call.is_from_5_1:
                    outcome = copy.apply(call.text, call.is_from_5_1)
                else:
                    outcome = self._apply_spied(copy, call, tip)
                compare()
                self._on_applied(call.key, outcome, copy)

        if calls:
            self._kind.undisturbed(apply)
        copy.sort_sets()
        self.tip = tip
        self.last_id = calls[-1].id if calls else last_id
        self._synced_at = asked_at
        self.copy = copy
        return copy

    def _apply_spied(self, copy: Copy[S], call: Call, tip: Tip) -> Outcome:
        with InputSpy() as spy:
            outcome = copy.apply(call.text)
        if spy.found:
            raise self._diverged(tip, f"A command on {self._log.name!r} is not deterministic: it {spy.found}.")
        return outcome

    def _differs(self, calls: int, other: str) -> str:
        return (
            f"After {calls:,} calls, this program's copy of {self._log.name!r} differed from {other}. If you changed "
            "a command or nested class, increment `version` and add a ddb.Migration. Otherwise, check for a read "
            "that modifies the state, or a command that depends on the clock, `hash`, the environment or the "
            "iteration order of a newly built set."
        )

    def _diverged(self, tip: Tip, reason: str) -> Diverged:
        """Drop the copy, and return the error to raise. The calls up to `tip` won't be reported as diverged again."""
        self.copy = None
        self._reported = (tip.head.epoch if tip.head else "", tip.end.calls)
        return Diverged(f"{reason} The object will be reloaded from its snapshot on next use.")

    # --- versions -----------------------------------------------------------------------------------------------

    def _check_class(self, head: Head) -> None:
        """Raise WrongVersion if a class with other commands or attributes has made the object."""
        missing = _missing(head, self._kind)
        added = {*self._kind.commands, *self._kind.attributes}.difference(head.commands, head.attributes)
        if missing or added:
            migration = f"{head.version}, OldClass, convert" if missing else head.version
            raise WrongVersion(
                f"{self._kind.name} differs from version {head.version} of the object {self._log.name!r} in "
                f"{', '.join(sorted(missing | added))}. If the class is newer, pass version={head.version + 1} and "
                f"migrations=[ddb.Migration({migration})]. To discard the state, `reset` the object."
            )

    async def _set_up(self, tip: Tip) -> None:
        """Create the object of `tip` or migrate it, unless another program is faster."""
        try:
            if tip.head is None:
                await self._log.begin_epoch(self._kind, self._version, self._kind.initial_text(), tip, Origin.V6_0)
            else:
                await self._migrate(tip.head, tip)
        except Forbidden as error:
            if tip.head is None:
                raise
            raise Forbidden(
                f"The object {self._log.name!r} still has version {tip.head.version}. To migrate it, a user with "
                f"write access to {self._log.prefix} must first use it with version {self._version}."
            ) from error
        except DdbError as error:
            if error.definite:
                raise
            # Only the outcome of the setup is unknown. The program's call was certainly not made, so raise a definite
            # error.
            raise Unreachable(
                f"The cluster did not respond while initializing {self._log.name!r}, so nothing was called."
            ) from error

    async def _migrate(self, head: Head, tip: Tip) -> None:
        """Replay the log with the old class, convert the state, and store it as the object's new state."""
        migration = self._migrations.get(head.version)
        if migration is None:
            is_newer = head.version > self._version
            cure = "Update this program" if is_newer else f"Add ddb.Migration({head.version}) to `migrations`"
            raise WrongVersion(
                f"The object {self._log.name!r} has version {head.version}, and this program {self._version}. {cure}."
            )
        old = ReplicatedClass(migration.old or self._kind.cls, head.attributes)
        attributes = old.current_names(head.attributes)
        if missing := _missing(head._replace(attributes=attributes), old):
            raise WrongVersion(
                f"{old.name} lacks {', '.join(sorted(missing))} of version {head.version}, so it can't replay the "
                f"calls on {self._log.name!r}. Pass that version's class to ddb.Migration as `old`."
            )
        dropped = set(self._kind.current_names(attributes)).difference(self._kind.attributes, [TYPED])
        if migration.convert is None and dropped:
            raise WrongVersion(
                f"{self._kind.name} has no attribute {', '.join(sorted(dropped))} any more. Pass a `convert` function "
                "to ddb.Migration to avoid accidental data loss."
            )
        # Pause the object. Otherwise programs of the old version could keep appending calls, and each attempt to store
        # the migrated state would fail.
        lease = await self._log.pause_lease()
        try:
            await self._log.pause(tip, lease)
            tip = await self._log.tip()
            contents = await self._log.load(head, tip) if tip.head == head else None
            if contents is None:
                return
            state = contents.replay(old).state
            origin = head.origin
            if migration.convert is None:
                state = self._kind.take_over(old, state)
            else:
                state = check_result("`convert`", migration.convert(state))
                origin = max(origin, Origin.V5_2)  # not V6_0, because `convert` may have left old arguments as they are
            await self._log.begin_epoch(self._kind, self._version, self._kind.encode(state), tip, origin)
        finally:
            await lease.give_back()


def _missing(head: Head, kind: ReplicatedClass[Any]) -> set[str]:
    """The commands and attributes of the stored object that `kind` lacks."""
    return {*head.commands, *head.attributes}.difference(kind.commands, kind.attributes, [TYPED])


def _expected_digests(calls: Sequence[Call], applied: int, last_id: str, reported: int) -> dict[int, str]:
    """Return the digests that this copy should have while it applies `calls`, according to the `Check` of each call.
    The result maps a number of applied calls to a digest, and has only the last COMPARED_MAX entries.

    The copy has `applied` calls so far, and the last of them has `last_id`. Checks in the first `reported` calls of the
    log are ignored.
    """
    ids = {applied: last_id}
    expected = {}
    for number, call in enumerate(calls, applied + 1):
        check = call.check
        own_id = ids.get(check.calls) if check else None
        ids[number] = call.id
        if check is None or own_id is None or number <= reported:
            continue
        # Different ids mean that the caller's copy dates from before a restore, so its digest can't be compared.
        if check.last == own_id or NO_CALL in (check.last, own_id):
            expected[check.calls] = check.before
            if check.after and check.calls + 1 == number:  # no other call has come between the trial and this one
                expected[number] = check.after
    return dict(sorted(expected.items())[-COMPARED_MAX:])


class Attempts:
    """Paces the retries of a call or a read, which must start again if another program changes the object's `Head`.
    They may go on for the `timeout_s` of `log`."""

    def __init__(self, log: CallLog) -> None:
        self._name = log.name
        self._end_at = now() + log.timeout_s
        self._count = 0

    async def next(self) -> None:
        """Wait until the next attempt is due. Raises Conflict if there is no time for it."""
        self._count += 1
        if self._count > PROMPT_ATTEMPTS:
            if now() >= self._end_at:
                raise Conflict(f"Another program is migrating or replacing {self._name!r}, so nothing was called.")
            await sleep(PAUSE_S)
