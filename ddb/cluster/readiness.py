"""Readiness: a node tells the program that has started it when its start is over (`ddb.start_node`).

The start is over when the node serves clients. It is also over when the node waits for other nodes that don't run,
because the program may be about to start them. In every other case the program goes on waiting: for an election, for a
snapshot, or for a registry that can't be reached.

A person who started the node is told only once it serves clients (welcome.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from ddb.cluster.cluster import Cluster
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.moves import Move
from ddb.cluster.welcome import welcome
from ddb.net.loop import Loop
from ddb.process import parent
from ddb.replica.replica_state import ReplicaState
from ddb.util.terminal import AWAITED

log = logging.getLogger("ddb.node")

CHECK_EVERY_S: Final = 0.01
WELCOME_EVERY_S: Final = 0.25
# If a majority of the voters has not been reached this long after the start, the node reports that it waits for them.
SEARCH_S: Final = 1.0
# A node that already serves clients delays its "started" message by at most this long, so that new members can become
# voters first.
PROMOTION_S: Final = 2.0


class Readiness:
    """Logs the line that `ddb.start_node` waits for, once this node serves clients or waits for other nodes.
    `can_answer` says whether this node could answer a linearizable read."""

    def __init__(
        self,
        identity: NodeIdentity,
        state: ReplicaState,
        cluster: Cluster,
        expect: int,
        can_answer: Callable[[], bool],
        loop: Loop,
        listening_at: tuple[str, int],
    ) -> None:
        self._identity = identity
        self._state = state
        self._cluster = cluster
        self._expect = expect
        self._can_answer = can_answer
        self._now = loop.now
        self._began_at = loop.now()
        self._serves_since: float | None = None
        self._listening_at = listening_at
        if parent.exists():
            self._timer = loop.every(CHECK_EVERY_S, self._check)
        else:
            self._timer = loop.every(WELCOME_EVERY_S, self._welcome)

    def _welcome(self) -> None:
        if self._serves() and not any(self._cluster.fence.warnings()) and not self._cluster.departure.has_begun:
            self._timer.cancel()
            welcome(self._identity, self._listening_at, self._identity.requires_tls(self._state.raft.config))

    def _check(self) -> None:
        if self._serves():
            doing = "serves clients"
        elif self._lacks_founders() or self._lacks_majority():
            doing = "waits for other nodes"
        else:
            return
        self._timer.cancel()
        log.info("%s", parent.started_message(self._identity.address, doing), extra=AWAITED)

    def _serves(self) -> bool:
        raft = self._state.raft
        config = raft.config_at(raft.commit)
        if config.member(raft.id) is None or not self._can_answer():
            return False
        if self._serves_since is None:
            self._serves_since = self._now()
        # Wait until the largest odd number of members vote. For example, a third node joins as a learner, and until all
        # three vote, the cluster would not survive the loss of its first node.
        has_all_voters = len(config.voters) >= (len(config.members) - 1) // 2 * 2 + 1
        return has_all_voters or self._now() - self._serves_since >= PROMOTION_S

    def _lacks_founders(self) -> bool:
        """Whether no cluster exists yet, and fewer nodes have registered than --expect asks for."""
        registered = self._cluster.contacts.registered_founders
        return self._identity.cluster_id is None and 0 < registered < self._expect

    def _lacks_majority(self) -> bool:
        """Whether this node waits because too many voters are down. False if the node is refused for another reason or
        has outdated data, because starting more nodes is then not the whole remedy."""
        refusals = self._cluster.peers.refusals()
        is_refused = any(reply.get("move") != Move.WAIT.value for reply in refusals.values())
        if is_refused or self._identity.data.identity.missing is not None:
            return False
        voters = self._state.raft.config.voters
        # Count introductions and not open connections, because the kernel accepts connections even for a frozen node.
        running = {self._identity.id, *self._cluster.peers.introduced(), *refusals}
        needed = len(voters) if refusals else len(voters) // 2 + 1  # without a leader, a move needs every voter
        return bool(voters) and len(running.intersection(voters)) < needed and self._now() - self._began_at >= SEARCH_S
