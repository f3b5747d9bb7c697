"""Network partition scenarios ("shapes"), each defined relative to the current leader.

A shape is a pure function of the `leader` and the `others`. It returns the one-way links to cut, and the nodes that
stay `well`: a majority that can still elect a leader and accept writes. If there is no such majority, `well` is empty.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import permutations

from tests.support.harness import NodeServer
from tests.support.netns import Way

Nodes = list[NodeServer]


@dataclass(frozen=True, slots=True)
class Cut:
    """The one-way links to cut, and the nodes that should keep working despite the partition."""

    ways: list[Way]
    well: Nodes


Shape = Callable[[NodeServer, Nodes], Cut]


def _from(sources: Iterable[NodeServer], to: Iterable[NodeServer]) -> list[Way]:
    to = list(to)
    return [Way(src, dst) for src in sources for dst in to if src is not dst]


def _apart(some: Nodes, rest: Nodes) -> list[Way]:
    return _from(some, rest) + _from(rest, some)


def leader_alone(leader: NodeServer, others: Nodes) -> Cut:
    """Isolate the leader from all other nodes."""
    return Cut(_apart([leader], others), others)


def leader_unheard(leader: NodeServer, others: Nodes) -> Cut:
    """Block the leader's outgoing traffic. It can still receive."""
    return Cut(_from([leader], others), others)


def leader_deaf(leader: NodeServer, others: Nodes) -> Cut:
    """Block the leader's incoming traffic. It can still send."""
    return Cut(_from(others, [leader]), others)


def follower_alone(leader: NodeServer, others: Nodes) -> Cut:
    """Isolate one follower from all other nodes."""
    return Cut(_apart(others[:1], [leader, *others[1:]]), [leader, *others[1:]])


def follower_unheard(leader: NodeServer, others: Nodes) -> Cut:
    """Block one follower's outgoing traffic. It can still receive."""
    return Cut(_from(others[:1], [leader, *others[1:]]), [leader, *others[1:]])


def follower_deaf(leader: NodeServer, others: Nodes) -> Cut:
    """Block one follower's incoming traffic. It can still send, so it may keep trying to start elections."""
    return Cut(_from([leader, *others[1:]], others[:1]), [leader, *others[1:]])


def link_lost(leader: NodeServer, others: Nodes) -> Cut:
    """Cut the link between the leader and one follower. Both can still reach all other nodes."""
    return Cut(_apart([leader], others[:1]), [leader, *others[1:]])


def leader_in_minority(leader: NodeServer, others: Nodes) -> Cut:
    """Split the cluster in two, with the leader on the minority side."""
    side = [leader, *others[: (len(others) - 1) // 2]]
    rest = [node for node in others if node not in side]
    return Cut(_apart(side, rest), rest)


def leader_in_majority(leader: NodeServer, others: Nodes) -> Cut:
    """Split the cluster in two, with the leader on the majority side."""
    half = len(others) // 2
    return Cut(_apart([leader, *others[:half]], others[half:]), [leader, *others[:half]])


def bridge(leader: NodeServer, others: Nodes) -> Cut:
    """Split the cluster into two halves and one node that can reach both. The leader is in one of the halves."""
    half = len(others) // 2
    left, middle, right = [leader, *others[: half - 1]], others[half - 1], others[half:]
    return Cut(_apart(left, right), [*left, middle])


def ring(leader: NodeServer, others: Nodes) -> Cut:
    """Arrange the nodes in a ring, in which each can reach only its two neighbours."""
    circle = [leader, *others]
    size = len(circle)
    near = {(i, j) for i in range(size) for j in (i, (i + 1) % size, (i - 1) % size)}
    ways = [Way(a, b) for (i, a), (j, b) in permutations(enumerate(circle), 2) if (i, j) not in near]
    return Cut(ways, [circle[-1], leader, circle[1]])


def one_way_chain(leader: NodeServer, others: Nodes) -> Cut:
    """Let each node send only to later nodes in the list. No request gets a reply, so no leader can last long."""
    return Cut([Way(b, a) for i, a in enumerate([leader, *others]) for b in [leader, *others][i + 1 :]], [])


def nobody(leader: NodeServer, others: Nodes) -> Cut:
    """Isolate every node from every other node."""
    return Cut(_from([leader, *others], [leader, *others]), [])


SHAPES: list[Shape] = [
    leader_alone,
    leader_unheard,
    leader_deaf,
    follower_alone,
    follower_unheard,
    follower_deaf,
    link_lost,
    leader_in_minority,
    leader_in_majority,
    bridge,
    ring,
    one_way_chain,
    nobody,
]
