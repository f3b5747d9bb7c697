"""Which cluster is the client's, and when another one replaces it.

After a power cut, a node that starts in the wrong directory creates an empty cluster at a member's address. A client
that used it would see no data, and its writes would never reach the real cluster. So a client that knows its cluster
moves to another one only if:

- that one was restored or recovered from the client's cluster, and the client's other servers have failed, or
- it has taken over the addresses of most members, as a development cluster does when it is wiped.

A node names its cluster in the handshake (handshake.py).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable


class KnownCluster:
    """The `id` of the client's cluster, which is None before the first contact, and the addresses of its members."""

    def __init__(self) -> None:
        self.id: object = None
        self._ids: set[object] = set()  # of all clusters that have been the client's
        self._members: frozenset[str] = frozenset()
        self._others: dict[str, object] = {}  # by address: the id of the other cluster that answered there

    def update(self, id: object, members: Iterable[str]) -> None:
        """Make `id` the client's cluster. A node that is still joining lists no `members`."""
        self._members = frozenset(members) or self._members
        self.id = id
        self._ids.add(id)

    def is_continued_by(self, ancestors: Collection[object]) -> bool:
        """Whether a restored cluster with these `ancestors` has the client's data."""
        return not self._ids.isdisjoint(ancestors)

    def is_replaced_by(self, id: object, members: Iterable[str], address: str, given: Collection[str]) -> bool:
        """Whether the unrelated cluster `id`, which answers at `address`, has taken over most members' addresses.

        Behind a NAT, the `given` addresses stay the same while the members' own change, so those count, too. A cluster
        of one node is always replaced, because no other member could come back.
        """
        self._others[address] = id
        at_given = [one for one in given if self._others.get(one) == id]
        return 2 * max(len(self._members.intersection(members)), len(at_given), 1) > len(self._members)
