"""A program's copy of a replicated object: a snapshot, and the calls after it applied in order.

From time to time a copy reaches a *checkpoint*, where it encodes its state. Only a checkpoint is ever stored as a
snapshot. Checkpoints depend on nothing but the log, so all programs reach the same ones, and each can compare the
digest of a new snapshot with its own. Clients of all releases must agree on them, so these constants never change.
"""

from __future__ import annotations

import hashlib
from typing import Final, Generic, NamedTuple, TypeVar

from ddb.client.replicated_class import Outcome, ReplicatedClass
from ddb.errors import BadRequest, TooLarge

S = TypeVar("S")

# A larger state takes longer to encode, so its checkpoints are further apart.
CALLS_MIN: Final = 200
CALLS_MAX: Final = 2000
STATE_BYTES_PER_CALL: Final = 500
LOG_BYTES_MIN: Final = 1 << 20


class Snapshot(NamedTuple):
    """The state after the first `calls` calls, as JSON."""

    calls: int
    text: str

    @property
    def digest(self) -> str:
        """A fingerprint of the state."""
        return hashlib.sha256(self.text.encode(errors="replace")).hexdigest()


class Copy(Generic[S]):
    """The `state` after the first `calls` calls. It starts from `snapshot`, which is then its latest checkpoint."""

    def __init__(self, kind: ReplicatedClass[S], snapshot: Snapshot) -> None:
        self.state = kind.decode(snapshot.text)
        self.calls = snapshot.calls
        self.snapshot = snapshot
        self.digests = {snapshot.calls: snapshot.digest}  # of the checkpoints, by their number of calls
        self.is_storable = True  # whether the state could be encoded at the last checkpoint
        self._kind = kind
        self._calls_since = 0  # the last checkpoint
        self._bytes_since = 0

    def apply(self, text: str) -> Outcome:
        """Apply the next call."""
        outcome = self._kind.run(self.state, text)
        self.calls += 1
        self._calls_since += 1
        self._bytes_since += len(text)
        state_bytes = len(self.snapshot.text)
        interval = min(max(state_bytes // STATE_BYTES_PER_CALL, CALLS_MIN), CALLS_MAX)
        if self._calls_since >= interval or self._bytes_since >= max(state_bytes, LOG_BYTES_MIN):
            self._checkpoint()
        return outcome

    def _checkpoint(self) -> None:
        self._calls_since = 0
        self._bytes_since = 0
        try:
            self.snapshot = Snapshot(self.calls, self._kind.encode(self.state))
        except (BadRequest, TooLarge):
            self.is_storable = False
        else:
            self.is_storable = True
            self.digests[self.calls] = self.snapshot.digest

    def agrees_with(self, calls: int, digest: str) -> bool:
        """Whether this copy had the stored snapshot's `digest` after that many `calls`. Forgets earlier checkpoints."""
        self.digests = {at: own for at, own in self.digests.items() if at >= calls}
        return self.digests.get(calls) == digest
