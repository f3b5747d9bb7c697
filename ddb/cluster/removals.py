"""Members that an administrator has removed: this node refuses them, and ends if it is one of them.

The configuration lists them, by the id of a node or of a whole machine. A removed member may never get that
configuration, because the leader stops sending to it. So every member tells it, by refusing its connections.
"""

from __future__ import annotations

from typing import Final, NoReturn

from ddb.cluster.identity import NodeIdentity
from ddb.errors import Forbidden, Removed
from ddb.net.connection import PEER_TIMEOUT_S
from ddb.net.loop import Loop
from ddb.net.peers import Peers
from ddb.replica.replica_state import ReplicaState
from ddb.security.tls import machine_of

REMOVED: Final = "The node was removed from the cluster."
END_AFTER_S: Final = 1.0  # a removed node waits this long before it ends, to answer the client that removed it
REFUSED_TIMEOUT_S: Final = PEER_TIMEOUT_S + 5.0
"""How long a node that the members refuse keeps trying before it exits. This exceeds PEER_TIMEOUT_S, for which the
connections of a vanished machine stay open. Until they close, a node that has moved looks like a copy of itself."""


class Removals:
    """Tracks which members an administrator has removed, disconnects them, and ends this node if it is one of them."""

    def __init__(self, identity: NodeIdentity, state: ReplicaState, peers: Peers, loop: Loop) -> None:
        self._identity = identity
        self._state = state
        self._peers = peers
        self._loop = loop
        self._last_index_at_start = state.raft.log.last_index
        self._expelled: tuple[str, ...] | None = None

    @property
    def ids(self) -> tuple[str, ...]:
        """The nodes and machines that were removed.

        A secured node that has just started does not know how far its log is committed, so it also counts removals that
        may be uncommitted. A removed machine that still has its certificate could otherwise pose as the leader.
        """
        raft = self._state.raft
        if self._identity.has_certificate and raft.commit < self._last_index_at_start:
            return raft.config.removed
        return raft.config_at(raft.commit).removed

    def is_removed(self, id: str) -> bool:
        """Whether the node `id`, or its machine, was removed."""
        return not {id, machine_of(id)}.isdisjoint(self.ids)

    def expel(self) -> None:
        """Act on the removals that were committed since the last call: disconnect the removed peers, and end this node
        if it was removed itself."""
        raft = self._state.raft
        committed = raft.config_at(raft.commit).removed
        if committed is self._expelled:
            return
        self._expelled = committed
        if self._identity.id in committed:
            self._loop.call_later(END_AFTER_S, self._end)
        for id in self._peers.introduced():
            if self.is_removed(id):
                self._peers.refuse(id, Forbidden(REMOVED))

    def end_if_removed(self) -> None:
        """Raise Removed if the others say that this node was removed.

        A single node may be wrong or lie, so a majority of the other voters must say so. One node is enough if this
        node has long had no leader, because all the voters that it knows may have been replaced.
        """
        agreeing = {id for id, reply in self._peers.refusals().items() if reply.get("error") == Forbidden.code}
        if not agreeing:
            return
        others = set(self._state.raft.config.voters) - {self._identity.id}
        is_lost = self._state.leaderless_s(self._loop.now()) >= REFUSED_TIMEOUT_S
        if not others or is_lost or 2 * len(others & agreeing) > len(others):
            self._end()

    def _end(self) -> NoReturn:
        path = self._identity.data.path
        raise Removed(f"This node was removed from its cluster. Before restarting it as a new member, remove {path}.")
