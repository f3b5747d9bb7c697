"""A cluster of replicas, running on virtual time, that expires leases and sessions."""

from __future__ import annotations

from ddb.engine.lease_expiry import LeaseExpiry
from ddb.protocol.grammar import LEVELS
from tests.support.replica_cluster import Asked, ReplicaCluster


class LeaseCluster(ReplicaCluster):
    """A `ReplicaCluster` in which each replica has a `LeaseExpiry`."""

    def __init__(self, names: str = "abc", session_unused_s: float = 3600.0, level: int = LEVELS[-1]) -> None:
        self.wall_ahead_ms = 0
        self.expiries: dict[str, LeaseExpiry] = {}
        self._session_unused_s = session_unused_s
        super().__init__(names, level=level)

    def start(self, name: str) -> None:
        super().start(name)
        self.expiries[name] = LeaseExpiry(
            self.replicas[name],
            lambda: self.now,
            lambda: int(self.now * 1000) + self.wall_ahead_ms,
            self._session_unused_s,
        )

    def turn(self) -> None:
        super().turn()
        for expiry in self.expiries.values():
            expiry.tick(self.now)

    def leads(self) -> str:
        """Wait for a leader that has started tracking lease deadlines, and return its name."""
        name = self.leader()
        self.until(lambda: self.expiries[name].leads(self.now))
        return name

    def grant(self, ttl: float) -> int:
        reply = self.answer(self.write(self.leads(), "lease_grant", ttl=ttl))
        assert reply["ok"], reply
        return int(str(reply["lease"]))

    def has(self, lease: int, at: str = "") -> bool:
        return lease in self.replicas[at or self.leader()].machine.leases.ttl_ms

    def is_ending(self, lease: int, at: str) -> bool:
        """Return whether the leader `at` has proposed an entry to expire `lease`."""
        assert self.expiries[at].remaining_s(lease, self.now) is not None
        return lease not in self.expiries[at]._deadlines

    def keep_alive(self, lease: int, at: str) -> Asked:
        asked = Asked(self.now + 5.0)
        self.expiries[at].answer_keepalive({"lease": lease}, asked)  # type: ignore[arg-type]
        return asked

    def kept_alive(self, lease: int) -> dict[str, object]:
        return self.answer(self.keep_alive(lease, self.leads()))

    def lived_s(self, lease: int, since: float, at: str = "abc") -> float:
        """Wait until `lease` is gone from all the members in `at`, and return the seconds elapsed since `since`."""
        self.until(lambda: not any(self.has(lease, name) for name in at if name in self.replicas), 60.0)
        return self.now - since

    def wait(self, span_s: float) -> None:
        end = self.now + span_s
        self.until(lambda: self.now >= end, span_s + 1.0)
