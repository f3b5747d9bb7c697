"""Which cluster a registry serves. gatekeeper.py acts on this decision, and refusals.py explains it.

A registry serves one cluster, because clients expect the same data at every node on its list. Another cluster takes the
place of the current one in two cases:
- The current one is a lone node that was never written to, and the other has data.
- The current one has stopped, and the operator has consented (secured_registry.py).
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from ddb.discovery.founder_grant import Grant
from ddb.discovery.registered_node import RegisteredNode


class Switch(enum.Enum):
    """The registry's decision on a node that has a cluster. Only the first three accept the node."""

    KEEP = "keep"  # the registry already serves that cluster
    ADOPT = "adopt"  # it had no cluster, and now serves this one
    REPLACE = "replace"  # this cluster replaces the current one
    YIELD = "yield"  # the node's unused cluster was the current one, and its rival replaces it
    LEAVE = "leave"  # the node has no data, and should join the current cluster
    CHECKING = "checking"  # the node was restored, and its old cluster may not have stopped
    FENCED = "fenced"  # the node was restored, and has seen its old cluster work
    NEEDS_CONSENT = "consent"
    STILL_RUNNING = "running"  # a majority of the current cluster may still run
    TOO_EARLY = "early"  # the current cluster's nodes have not had time to register
    WAS_REPLACED = "replaced"  # the node's cluster was replaced on purpose
    OTHER_CLUSTER = "other"


@dataclass(frozen=True, slots=True)
class Situation:
    """The facts about the registry when a node registers."""

    grant: Grant
    is_secured: bool
    is_lost: bool  # it is secured, but has lost the record of its cluster
    has_consent: bool  # the operator wants it to serve this node's cluster
    has_listened: bool  # it has run for long enough that running members would have registered
    rival: RegisteredNode | None  # a running node of the other cluster, if an unused one may give way to it
    listed: Sequence[RegisteredNode]  # the current cluster's registered members that have data
    recent: Sequence[RegisteredNode]  # the same, and those that may only be paused, but not the node itself

    @property
    def is_minority(self) -> bool:
        """Whether too few of the current cluster's voters remain for a majority."""
        voting = [node for node in self.recent if not node.holds.learner]
        return all(2 * len(voting) <= node.holds.voters for node in voting)


def decide_switch(node: RegisteredNode, situation: Situation) -> Switch:
    """Decide whether the registry accepts `node`, and which cluster it serves afterwards."""
    grant = situation.grant
    holds = node.holds
    if holds.members == 0 and node.cluster in grant.replaced:
        return Switch.LEAVE  # this empty node learnt the old cluster's id from a straggler
    if holds.unused and situation.rival is not None:
        if node.cluster != grant.cluster:
            return Switch.LEAVE
        # Yield only while the lone node registers, because an earlier report may predate its first write. If other
        # members are listed, it runs on an old copy of the founder's data.
        if all(member.id == node.id for member in situation.listed):
            return Switch.YIELD
    if holds.restored and not situation.has_consent:
        # The node lifts its fence if it is accepted now. Say a new registry adopted C while A and B were down, and C
        # then saw them work. That earlier decision must not count, even after A and B have failed again.
        if holds.fenced and (grant.cluster in (None, node.cluster) or situation.listed):
            return Switch.FENCED
        if grant.cluster is None and (holds.fenced is None or not situation.has_listened):
            return Switch.CHECKING
    if node.cluster == grant.cluster:
        return Switch.KEEP
    if grant.cluster is None:
        return Switch.NEEDS_CONSENT if situation.is_lost and not situation.has_consent else Switch.ADOPT
    # Say A, B and C are stopped, and somebody tries out a backup with the same registry. If the registry switched by
    # itself, it would send clients to the backup's old data, and turn A, B and C away.
    if not situation.has_consent:
        if node.cluster in grant.replaced:
            return Switch.WAS_REPLACED
        return Switch.NEEDS_CONSENT if holds.restored else Switch.OTHER_CLUSTER
    if not situation.is_minority:
        return Switch.STILL_RUNNING
    return Switch.REPLACE if situation.has_listened else Switch.TOO_EARLY
