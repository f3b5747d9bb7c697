"""Replicated objects: a program's own class as a replicated state machine. docs/replicated.md shows how to use them.

The cluster only orders the calls, and never runs a command. Each program applies the calls to its own copy whenever it
uses the object, so there is no background work. The parts, from the bottom up:

- replicated/typed_json.py turns values into JSON. replicated/declared_classes.py finds the program's classes for that.
- replicated/sorted_sets.py and replicated/isolation.py make sure that a command does the same in every program.
- replicated/user_class.py runs commands. replicated/check_budget.py says how many of them get a trial run.
- replicated/local_copy.py applies calls to a snapshot.
- replicated_log.py keeps the calls and the snapshot in keys.
- replicated_follower.py keeps a copy up to date with those.

Invariants:
- An error of `call` is `definite` only if the call is not in the log, and never will be.
- A snapshot is computed from the previous one and the log, never from a copy that a program has used.
- Results are deep copies, so a program can't change the state through them.
"""

from __future__ import annotations

import contextlib
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from copy import deepcopy
from typing import Any, Concatenate, Final, overload

from ddb.client.aio.core import Core
from ddb.client.aio.recipe import POLL_S, outlast_outage
from ddb.client.aio.replicated.replicated_follower import Attempts, Follower
from ddb.client.aio.replicated.replicated_log import Call, CallLog, Check, End, Head, Tip
from ddb.client.callbacks import check_function, check_result
from ddb.client.keywords import explains_keywords
from ddb.client.recipe_keys import at_least_one
from ddb.client.replicated.check_budget import CheckBudget
from ddb.client.replicated.isolation import raise_if_from_signal
from ddb.client.replicated.legacy_arguments import Origin
from ddb.client.replicated.local_copy import STATE_BYTES_PER_CALL, Copy, Snapshot
from ddb.client.replicated.user_class import Migration, Outcome, ReplicatedClass
from ddb.client.requests import listed
from ddb.client.runtime.aio import Monitor
from ddb.client.runtime.owner import Owner
from ddb.client.transport.timeouts import Deadline, seconds
from ddb.errors import BadRequest, Compacted, DdbError, Diverged, NotInTime, Overloaded, ResultLost, TooLarge
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")

FRESH_S: Final = 1.0
"""Before a call, a program updates its copy of the state if the last update is older than this. So few calls come
between the copy and the new call, and the cluster's history still has them."""
LARGE_BYTES: Final = 1 << 20
"""A state whose JSON is at least this long is slow to copy. So a program's first call of each command gets one trial
run instead of two, and need not carry a digest of the state (`Check`)."""
SMALL_BYTES: Final = 100_000
CHECKED_CALLS: Final = 5
"""If the state is smaller than SMALL_BYTES, this many of a program's first calls carry a digest of the state (`Check`),
so that copies which differ are noticed early. After that, the larger the state, the fewer calls carry one."""


@explains_keywords
class Replicated[S]:
    """A shared instance of your own class, returned by `Client.replicated`. It caches the state, so reuse it. It can
    be shared between tasks."""

    def __init__(
        self, db: Core, name: str, cls: type[S], version: int, migrations: Sequence[Migration], timeout_s: float
    ) -> None:
        self.name = name  #: The name shared by all clients.
        #: The version of this program's class.
        self.version = at_least_one(version, "version", "incremented whenever the class changes")
        self._db = db
        self._kind = ReplicatedClass(cls)
        self._log = CallLog(db, name, seconds(timeout_s, "timeout_s"))
        self.prefix = self._log.prefix  #: The prefix of the object's keys.
        self._follower = Follower(self._log, self._kind, version, _by_version(migrations, version), self._keep_outcome)
        # The outcomes of this program's calls that are under way, by the call's key. None means not applied yet.
        self._outcomes: dict[str, Outcome | None] = {}
        self._tried: set[str] = set()  # the commands that have passed a trial run on a scratch copy of the state
        self._budgets: defaultdict[object, CheckBudget] = defaultdict(CheckBudget)  # by command, or by a read's line
        self._watched: set[str] = set()  # the keys in `_outcomes` whose calls are checked
        self._calls = 0  # how many calls this program has prepared
        self._monitor = Monitor()
        self._user: Owner | None = None  # set while a task uses the follower

    async def call[**P, T](self, command: Callable[Concatenate[S, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Apply `command` exactly once. Returns a copy of its result or raises its exception; changes made before an
        exception are kept. Arguments can be of any type allowed in the state.

        A `DdbError` with `definite` set means the call was not applied. `OutcomeUnknown` means it may have been
        applied, and `ResultLost` means it was.
        """
        name = self._kind.name_of(command)
        encode = self._kind.call_encoder(name, args, kwargs)
        cutoff_at = now() - FRESH_S
        may_be_outdated = True
        attempts = Attempts(self._log)
        outcome = None
        while outcome is None:
            await attempts.next()
            if prepared := await self._exclusively(self._prepare, name, encode, cutoff_at, may_be_outdated):
                outcome = await self._append(*prepared)
            cutoff_at = now()
            may_be_outdated = False
        if outcome.error is not None:
            raise outcome.error
        result: T = outcome.result
        return result

    @overload
    async def read(self) -> S: ...

    @overload
    async def read[T](self, function: Callable[[S], T]) -> T: ...

    async def read(self, function: Callable[[S], Any] = lambda state: state) -> Any:
        """Return a copy of `function(state)`, or of the whole state. The state reflects every call completed before the
        read began. `function` must not modify it; doing so through a command raises `BadRequest`."""
        check_function("The read function", function)
        return await self._exclusively(self._read, function, now())

    async def wait_for[T](self, condition: Callable[[S], T], wait_s: float | None = None) -> T:
        """Wait until `condition(state)` is truthy and return a copy of the result. Raises `NotInTime` after `wait_s`.
        Only the latest state is checked, so short-lived states may be missed."""
        deadline = Deadline(wait_s)
        result = await self.read(condition)
        while not result and deadline.wait_s:
            with contextlib.suppress(Compacted):  # if the watch falls too far behind, open another one
                async with self._db.watch(self._log.count_key, timeout_s=self._log.timeout_s) as watch:
                    while not (result := await self.read(condition)) and deadline.wait_s:
                        if await watch.wait(min(deadline.wait_s, POLL_S)) is None:
                            await outlast_outage(self._db, self.prefix, deadline)
                        while await watch.wait(0):  # one read covers all of these changes
                            pass
        if not result:
            raise NotInTime(f"The object {self.name!r} did not meet the condition within {wait_s} s.")
        return result

    async def reset(self, state: S | None = None) -> None:
        """Replace the state with `state` (default: the initial state) for all clients. This works even if the stored
        object is unreadable or has a different version."""
        text = self._kind.initial_text() if state is None else self._kind.encode(state)
        origin = Origin.V6_0
        with contextlib.suppress(Diverged):
            if state is not None and (head := (await self._log.tip()).head):
                origin = max(head.origin, Origin.V5_2)  # `state` may come from `read`, and hold old arguments
        await self._log.begin_epoch(self._kind, self.version, text, None, origin)

    async def delete(self) -> None:
        """Delete the object's keys. A later call starts again from the initial state."""
        await self._log.delete()

    def __repr__(self) -> str:
        return f"<Replicated {self._kind.name} {self.name!r}, version {self.version}>"

    # --- the steps of a call ------------------------------------------------------------------------------------

    async def _prepare(
        self, name: str, encode: Callable[[Origin], str], cutoff_at: float, may_be_outdated: bool
    ) -> tuple[Head, Tip, Call, bool] | None:
        """Create the object if necessary, encode the call, and test it on a scratch copy. Returns the object's `Head`
        and `Tip`, the call to append, and whether to check the state after it. Returns None if the caller must try
        again, because the call failed its test on an outdated copy."""
        copy = await self._follower.sync(cutoff_at, create=True)
        tip = self._follower.tip
        assert tip.head is not None, "it was created"
        text = encode(tip.head.origin)
        budget = self._budgets[name]
        is_watched = budget.earn() and copy.is_watched
        try:
            after = self._try_out(copy, name, text, is_watched)
        except BadRequest, TooLarge:
            budget.lift()
            # Another program's latest calls may make this one valid.
            if may_be_outdated and (await self._log.tip()).end.call_rev != tip.end.call_rev:
                return None
            raise
        if is_watched:
            budget.spend(copy.size_bytes + len(text), self._kind.trial_s)
        self._tried.add(name)
        key = self._log.new_key(tip.head, self._check(copy, after, is_watched))
        return tip.head, tip, Call(key, text), is_watched

    def _try_out(self, copy: Copy[S], name: str, text: str, is_watched: bool) -> str | None:
        """Give the call `text` a trial run if one is due. Raises BadRequest or TooLarge if it fails. Returns the
        resulting state as JSON if other programs shall compare theirs with it."""
        # A state that can't be stored gets no snapshots, so its log would grow for ever. Then every call gets a trial
        # run, which refuses it unless it repairs the state.
        if name not in self._tried or not copy.is_storable:
            return self._kind.try_out(copy.state, name, text, 2 if len(copy.snapshot.text) < LARGE_BYTES else 1)
        if is_watched and copy.digest() is not None:  # this call is not to blame for an earlier one's flaw
            self._kind.try_out(copy.state, name, text, 1)
        return None

    def _check(self, copy: Copy[S], after: str | None, is_watched: bool) -> Check:
        """Build the `Check` that goes with a call on `copy`. `after` is the encoded state that the call's trial run has
        left, or None."""
        self._calls += 1
        last = copy.encoded or copy.snapshot
        size = len(last.text)
        is_early = (after is not None and size < LARGE_BYTES) or (self._calls <= CHECKED_CALLS and size < SMALL_BYTES)
        is_due = is_watched or copy.calls - last.calls >= size // STATE_BYTES_PER_CALL
        before = copy.digest() if is_early or is_due else None
        predicted = Snapshot(copy.calls + 1, after).digest if before and after else ""
        return Check(copy.calls, self._follower.last_id, before or "", predicted)

    async def _append(self, head: Head, tip: Tip, call: Call, is_watched: bool) -> Outcome | None:
        """Append `call`, and return its outcome. Returns None, and appends nothing, if the object is paused for a
        migration or its `Head` has changed."""
        self._outcomes[call.key] = None  # another task may apply it before this one gets the reply
        try:
            if is_watched:
                self._watched.add(call.key)
            sent_at = now()
            appended = await self._log.append(tip, call)
            if appended is None:
                return None
            try:
                is_checkpoint = await self._exclusively(self._apply, head, call, *appended, sent_at)
            except DdbError as error:
                raise self._result_lost(error.message) from error
            outcome = self._outcomes[call.key]
        finally:
            del self._outcomes[call.key]
            self._watched.discard(call.key)
        if outcome is None:
            raise self._result_lost("A snapshot replaced the call before this program could apply it.")
        if is_checkpoint:
            try:
                await self._log.compact(head.epoch, self._kind)
            except DdbError as error:  # the call has succeeded, and the next checkpoint stores a snapshot anyway
                _log.warning("no snapshot was saved for object %r: %s", self.name, error)
        return outcome

    async def _apply(self, head: Head, call: Call, previous_rev: int, end: End, sent_at: float) -> bool:
        """Apply the log up to `call`. Returns True if a snapshot is due after this call (a checkpoint). The program
        that made the call must then store it."""
        if self._outcomes[call.key] is None:
            await self._follower.sync_to(head, call, previous_rev, end, sent_at)
        copy = self._follower.copy
        return copy is not None and end.calls in copy.digests

    def _keep_outcome(self, key: str, outcome: Outcome, copy: Copy[S]) -> None:
        """Copy the `outcome` of a call of this program, before the next call changes the state."""
        if key not in self._outcomes:
            return
        # The call has passed its trial, but another program's call may have come between.
        if key in self._watched and copy.is_spoiled_by_last_call():
            reason = (
                f"The resulting state can't be stored. {copy.flaw} Fix the state returned by `read()` and pass it to "
                "`reset`."
            )
            self._outcomes[key] = Outcome(error=self._result_lost(reason))
        else:
            try:
                self._outcomes[key] = outcome._replace(result=_copied(outcome.result))
            except BadRequest as error:
                self._outcomes[key] = Outcome(error=self._result_lost(error.message))

    def _result_lost(self, reason: str) -> ResultLost:
        return ResultLost(
            f"The call on {self.name!r} was done, but its result is unavailable. Don't retry it. {reason}"
        )

    # --- the copy -----------------------------------------------------------------------------------------------

    async def _read[T](self, function: Callable[[S], T], cutoff_at: float) -> T:
        """Run `function` on the copy, and drop the copy if a check finds that changed. A large state is checked only
        if `function` calls a command."""
        copy = await self._follower.sync(cutoff_at)
        budget = self._budgets[_place_of(function)]
        may_check = budget.earn()
        before = copy.digest() if may_check and copy.is_watched and copy.is_storable else None
        has_called = False

        def on_command() -> None:
            nonlocal before, has_called
            if may_check:
                has_called = True
                before = copy.digest()

        self._follower.copy = None  # until it is known to be unchanged
        try:
            with self._kind.reading(copy.state, on_command):
                result = _copied(check_result("The read function", function(copy.state)))
        finally:
            if not (before or has_called):
                self._follower.copy = copy
            elif copy.still_has(before):
                self._follower.copy = copy
                budget.spend(copy.size_bytes)
            else:
                budget.lift()
        if self._follower.copy is None:
            advice = "ddb discarded the change. Use `call` to modify the state."
            if has_called and before:
                raise BadRequest(
                    f"The read function for {self.name!r} has called a command that changed the state. {advice}"
                )
            # The result may well be right, as it is if the read has only filled a cache or sorted a list.
            _log.warning("a read of object %r appears to have changed the state. %s", self.name, advice)
        return result

    async def _exclusively[**P, T](self, work: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Do `work` while no other task uses the follower. Raises Overloaded if it is not free within `timeout_s`."""
        mine = Owner()
        try:
            with self._monitor.lock:
                if not await self._monitor.wait_for(self._is_free, self._log.timeout_s):
                    raise Overloaded(
                        f"Timed out after {self._log.timeout_s:g} s waiting for another operation on object "
                        f"{self.name!r}. The cluster may be unresponsive, or a command or read function is stuck or "
                        "uses the object itself."
                    )
                self._user = mine
            return await work(*args, **kwargs)
        finally:
            with self._monitor.lock:
                if self._user is mine:
                    self._user = None
                self._monitor.notify(1)

    def _is_free(self) -> bool:
        return self._user is None or self._user.is_inherited  # a task of the parent process never finishes here


def _place_of(function: Callable[..., Any]) -> object:
    """Identify the code of `function`. A lambda is a new object at each read."""
    code = getattr(function, "__code__", None)
    return type(function) if code is None else (code.co_filename, code.co_firstlineno)


def _copied[T](result: T) -> T:
    """Return a deep copy of `result`. Raises BadRequest if it can't be copied."""
    try:
        return deepcopy(result)
    except Exception as error:
        raise_if_from_signal(error)
        raise BadRequest(f"The result can't be copied ({error}). Return plain data, such as a list.") from error


def _by_version(migrations: Sequence[Migration], version: int) -> dict[int, Migration]:
    """Index `migrations` by the version that each converts from. Raises BadRequest unless each is a `Migration` from
    a version before `version`."""
    migrations = listed(migrations, "`migrations` must be a list of ddb.Migration")
    if not all(isinstance(one, Migration) and one.version in range(1, version) for one in migrations):
        raise BadRequest(f"Each entry in `migrations` must be a ddb.Migration from a version earlier than {version}.")
    return {one.version: one for one in migrations}
