"""A program's copy of a replicated object: a snapshot, and the calls after it applied in order.

From time to time a copy reaches a *checkpoint*, where it encodes its state. Only a checkpoint is ever stored as a
snapshot. Checkpoints depend on nothing but the log, so all programs reach the same ones, and each can compare the
digest of a new snapshot with its own. Clients of all releases must agree on them, so their constants never change.

Invariant: an exception counts as the command's own result only if a second replay raises it at the same place. An
exception from outside, such as a timeout from a signal handler, does not repeat. If it counted, this copy would keep a
half-applied command that other programs have completed.
"""

from __future__ import annotations

import hashlib
import traceback
from typing import Final, NamedTuple

from ddb.client.replicated.user_class import Outcome, ReplicatedClass
from ddb.errors import BadRequest, TooLarge

# A larger state takes longer to encode, so its checkpoints are further apart: one call for each STATE_BYTES_PER_CALL
# bytes of state, but between CALLS_MIN and CALLS_MAX calls. A checkpoint comes sooner if the calls since the last one
# have as many bytes as the state, and at least LOG_BYTES_MIN.
CALLS_MIN: Final = 200
CALLS_MAX: Final = 2000
STATE_BYTES_PER_CALL: Final = 500
LOG_BYTES_MIN: Final = 1 << 20

WATCHED_BYTES: Final = 20_000
"""A state whose JSON is shorter than this is quick to copy and to encode. So calls and reads are checked, as far as
their budgets allow (check_budget.py)."""


class Snapshot(NamedTuple):
    """The state after the first `calls` calls, as JSON."""

    calls: int
    text: str

    @property
    def digest(self) -> str:
        """A fingerprint of the state."""
        return hashlib.sha256(self.text.encode(errors="replace")).hexdigest()


class Copy[S]:
    """The `state` after the first `calls` calls. It starts from `snapshot`, which is then its latest checkpoint."""

    def __init__(self, kind: ReplicatedClass[S], snapshot: Snapshot) -> None:
        self.state = kind.decode(snapshot.text)
        self.calls = snapshot.calls
        self.snapshot = snapshot
        self.digests = {snapshot.calls: snapshot.digest}  # the digest of each checkpoint, by its number of calls
        self.is_storable = True  # whether the state could be encoded at the last checkpoint
        self.encoded: Snapshot | None = None  # the latest state that `digest` or a checkpoint has encoded
        self.flaw = ""  # why the state could not be encoded, when that last failed
        self._kind = kind
        self._has_sorted_sets = False
        # The calls since `snapshot`, for `_confirm` to replay. Each has a flag that is True if it ran on unsorted sets.
        self._applied: list[tuple[str, bool]] = []
        self._calls_since = 0  # the number of calls since the last checkpoint
        self._bytes_since = 0

    @property
    def size_bytes(self) -> int:
        """The length of the state's JSON when it was last encoded."""
        return len((self.encoded or self.snapshot).text)

    @property
    def is_watched(self) -> bool:
        """Whether that is under WATCHED_BYTES."""
        return self.size_bytes < WATCHED_BYTES

    def sort_sets(self) -> None:
        """From now on, keep the sets of the state sorted."""
        if not self._has_sorted_sets:
            self._kind.sort_sets(self.state)
            self._has_sorted_sets = True

    def apply(self, text: str, is_from_5_1: bool = False) -> Outcome:
        """Apply the next call. The command's own exception is returned in the outcome. If this method raises, the call
        may be half applied, so discard this `Copy`.

        A call that `is_from_5_1` originally ran on ordinary sets, so it does not cause the sets to be sorted. For sets
        of numbers, whose order is the same in every process, it then gives the same result as it did in 5.1.0.
        """
        outcome = self._run(text, is_from_5_1)
        if outcome.error is not None:
            self._confirm(outcome.error)
        self.calls += 1
        self._calls_since += 1
        self._bytes_since += len(text)
        state_bytes = len(self.snapshot.text)
        interval = min(max(state_bytes // STATE_BYTES_PER_CALL, CALLS_MIN), CALLS_MAX)
        if self._calls_since >= interval or self._bytes_since >= max(state_bytes, LOG_BYTES_MIN):
            self._checkpoint()
        return outcome

    def _run(self, text: str, keeps_sets: bool) -> Outcome:
        if not keeps_sets:
            self.sort_sets()
        outcome = self._kind.run(self.state, text)
        if self._has_sorted_sets:
            self._kind.sort_sets(self.state, after_command=True)
        self._applied.append((text, not self._has_sorted_sets))
        return outcome

    def _confirm(self, error: Exception) -> None:
        """Replay the calls since the snapshot, to confirm that the last command itself raises `error`. If it does not,
        the error came from outside, and this raises it. Each place in the code is confirmed only once."""
        place = _place_of(error)
        if place in self._kind.own_errors:
            return
        again = self._before_last_call()._run(*self._applied[-1]).error
        if again is None or _place_of(again) != place:
            error.add_note(
                f"This exception interrupted a {self._kind.name} command and did not recur when the command was "
                "replayed."
            )
            raise error
        self._kind.own_errors.add(place)

    def _before_last_call(self) -> Copy[S]:
        """A scratch copy that has applied all calls but the last one."""
        second = Copy(self._kind, self.snapshot)
        for text, keeps_sets in self._applied[:-1]:
            second._run(text, keeps_sets)
        return second

    def is_spoiled_by_last_call(self) -> bool:
        """Whether the state can't be stored, though it could before the last call."""
        return self.digest() is None and self._before_last_call().digest() is not None

    def still_has(self, digest: str | None) -> bool:
        """Whether the state has `digest` if it is encoded anew."""
        return self._encode() and self.digest() == digest

    def digest(self) -> str | None:
        """The digest of the state as it is now, or None if the state can't be stored."""
        if self.encoded is None or self.encoded.calls != self.calls:
            self.sort_sets()  # `__getstate__` may turn a set into a list, whose order must not vary
            if not self._encode():
                return None
        assert self.encoded is not None
        return self.encoded.digest

    def _encode(self) -> bool:
        try:
            self.encoded = Snapshot(self.calls, self._kind.encode(self.state))
        except (BadRequest, TooLarge) as error:
            self.flaw = error.message
            return False
        return True

    def _checkpoint(self) -> None:
        self._calls_since = 0
        self._bytes_since = 0
        self.is_storable = self._encode()
        if self.is_storable and self.encoded is not None:
            self.snapshot = self.encoded
            self.digests[self.calls] = self.snapshot.digest
            self._applied = []

    def agrees_with(self, calls: int, digest: str) -> bool:
        """Whether this copy had the stored snapshot's `digest` after that many `calls`. Forgets earlier checkpoints."""
        self.digests = {at: own for at, own in self.digests.items() if at >= calls}
        return self.digests.get(calls) == digest


def _place_of(error: Exception) -> object:
    """Identify where `error` was raised, by its type and the lines of its traceback."""
    return type(error), *((frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__))
