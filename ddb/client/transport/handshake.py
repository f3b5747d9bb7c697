"""The handshake: the requests that a client sends on a new connection before the real ones. It takes one round trip.

- `auth` says who the client is, if it has a token.
- `ping` asks for heartbeats, which tell a busy node from a silent one (docs/protocol.md, "Heartbeats"). Its reply shows
  the node's clock, for the deadlines of writes (deadlines.py), its cluster (known_cluster.py), whether it has a leader,
  and how long a round trip takes. It also gives away a node that is too old, and might ignore a field such as `ttl`.
- `status` shows which cluster the node belongs to. It is sent only if the user did not give the address (servers.py).

Each connection has its own handshake, because one address may lead to several nodes. A registry sends neither its clock
nor heartbeats.

Nothing here does I/O or reads a clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from ddb import strict_json
from ddb.client.transport.deadlines import Expiry
from ddb.client.transport.routing import failover_s
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Answer, Failed, decoded, error_of, unconnected
from ddb.errors import NoLeader, Overloaded, Unauthorized
from ddb.protocol.phrases import REFUSED_BY_REGISTRY
from ddb.util.version import TOO_OLD

PING: Final = strict_json.encode({"op": "ping", "heartbeats": True})
WHICH_CLUSTER: Final = strict_json.encode({"op": "status"})  # every user may ask this
UNKNOWN: Final = object()
NOT_JOINED: Final = "it has not joined a cluster"
UNRELATED: Final = "a node of a new cluster answers there; check its data directory"
READING_FRESH_S: Final = 30.0  # after this long the node's clock is read again, because clocks drift apart
SLOWEST_MS_PER_S: Final = 999  # the client assumes that a node's clock runs at most 0.1% slower than its own


def _is_from_registry(reply: Any) -> bool:
    """Whether `reply` is a registry's answer to `ping` or `auth`. A node may be called "registry", too."""
    if not isinstance(reply, dict) or "heartbeats" in reply or "id" in reply:
        return False
    return reply.get("node") == "registry" or REFUSED_BY_REGISTRY in str(reply.get("message"))


class Handshake:
    """The handshake of one connection to `address`, and the answers that the client keeps from it."""

    def __init__(self, cluster: ClusterView, address: str) -> None:
        self.has_heartbeats = False
        self._cluster = cluster
        self._address = address
        self._cluster_id: object = UNKNOWN
        self._pong: dict[str, Any] | None = None  # the reply to `ping`, if that names a cluster
        self._is_registry = False
        self._clock_ms: int | None = None
        self._read_at = 0.0  # when the node's time `_clock_ms` arrived, on the client's clock
        self._unanswered = [PING]
        credentials = cluster.credentials_for(address)
        if credentials is not None:  # a secured node answers a ping only after `auth`, which needs a token
            self._unanswered = [credentials.introduction, PING] if credentials.token else []

    def questions(self, check_cluster: bool, writes: bool, now: float) -> list[bytes]:
        """Return the handshake requests that are still needed before the next real request. Pass their answers to
        `learn`. The list is usually empty.

        With `check_cluster`, the node's cluster must be verified. For `writes`, the client must have read the node's
        clock within the last READING_FRESH_S, because their deadline is based on it.
        """
        questions = self._unanswered
        has_clock = writes and self._clock_ms is not None
        if has_clock and (self._read_at < now - READING_FRESH_S or self._read_at < self._cluster.refused_late_at):
            questions = [PING]
        if self._is_registry and self._cluster.may_follow(self._address):  # it was not to be followed at first
            questions = [PING]
        if self._pong is not None and self._cluster.known.id not in (None, self._pong["cluster"]):
            questions = [PING]  # the node or its members may have changed since it was refused
        if check_cluster and self._cluster_id not in self._cluster.ids:
            questions = [*questions, WHICH_CLUSTER]
        return questions

    def learn(self, questions: Sequence[bytes], answers: Sequence[Answer], asked_at: float, now: float) -> None:
        """Read the `answers` to `questions`. Raises Failed, or the error with which the server refuses the client."""
        for question, answer in zip(questions, answers, strict=True):
            try:
                reply = decoded(answer)
            except Failed as failure:
                raise Failed(failure.reason, sent=False) from None  # the real request has not been sent yet
            self._is_registry = _is_from_registry(reply)
            if self._is_registry and self._cluster.may_follow(self._address):
                self._cluster.use_as_registry(self._address)
                raise Failed("it is a registry", sent=False)
            is_ok = isinstance(reply, dict) and reply.get("ok") is True
            if question is PING:
                self._read_pong(reply if isinstance(reply, dict) else {}, now)
            elif question is WHICH_CLUSTER:
                self._cluster_id = self._read_status(reply, is_ok)
            elif not is_ok:
                raise error_of(self._address, reply)
        if self._unanswered:  # measure only on a new connection, where no other request was ahead in the queue
            self._cluster.round_trips_s[self._address] = now - asked_at
            self._unanswered = []

    def require_own_cluster(self) -> None:
        """Raise Failed if the node belongs to a cluster that the client must not use."""
        pong = self._pong
        if pong is None or pong["cluster"] == self._cluster.known.id or self._cluster.adopts(self._address, pong):
            return
        raise unconnected(UNRELATED if pong["cluster"] else NOT_JOINED)

    def _read_pong(self, reply: dict[str, Any], now: float) -> None:
        if reply.get("error") in (Unauthorized.code, Overloaded.code):  # the server refuses the whole connection
            raise error_of(self._address, reply)
        if reply.get("ok") is not True or self._is_registry:
            return
        if "leaderless" not in reply:  # the reply names no release, but those before OLDEST_PEER lack this field
            raise unconnected(f"it {TOO_OLD}", untrusted=True)
        if reply.get("heartbeats") is True:
            self.has_heartbeats = True
            self._pong = reply if "cluster" in reply else None
            self._cluster.introduce(self._address, reply)
        self.read_clock(reply, now)
        if (availability := self._cluster.availability).needs_survey:
            if reply["leaderless"] < failover_s(self._cluster):
                availability.needs_survey = False
            else:
                availability.note_failure(self._address, NoLeader(f"{self._address} has no leader."), now)

    def read_clock(self, pong: dict[str, Any], now: float) -> None:
        """Note the node's clock from its reply to `ping`, which has arrived at `now`."""
        if type(pong.get("clock")) is int:
            self._clock_ms = pong["clock"]
            self._read_at = now

    def _read_status(self, reply: Any, is_ok: bool) -> object:
        """Check the reply to `status`. Returns the cluster's id, or the node's own id if it has not joined a cluster
        yet. Raises Failed if the client does not know that id, or the server's error if it can't serve now."""
        if not is_ok:
            error = error_of(self._address, reply)
            if error.retry:
                raise error
            raise unconnected(f"could not verify its cluster ID: {error.message.rstrip('.')}")
        cluster_id = reply.get("cluster")
        id: object = cluster_id or reply.get("id")
        if id not in self._cluster.ids:
            raise unconnected("a node of another cluster answers there" if cluster_id else NOT_JOINED)
        return id

    def with_deadline(self, payloads: Sequence[bytes], expiry: Expiry | None, now: float) -> Sequence[bytes]:
        """Return `payloads` with a `deadline` on the node's clock, and record that they are sent `now`.

        The node read its clock some time before the reading arrived here. So the deadline passes at the node a little
        before `expiry.at`, and never after it. A client that waits until `expiry.at` is therefore safe.
        """
        if expiry is None or self._clock_ms is None:
            return payloads
        expiry.sent_at = now
        expiry.at = min(now + expiry.window_s, expiry.latest_at)
        deadline_ms = self._clock_ms + int(SLOWEST_MS_PER_S * (expiry.at - self._read_at))
        end = b'%b,"deadline":%d}' % (expiry.fields, deadline_ms)
        return [payload[:-1] + end for payload in payloads]
