"""A secured registry may have been restored from an old copy, so it compares its records with the members' reports.

An old copy doesn't know which join codes were used since it was made, nor which machines were removed.

Invariants:
- Once a machine turns up that is not on record, no join code from before this start works (security/joining.py).
- No certificate is renewed until a majority of the voters on record have registered. A minority may all be removed
  machines that vouch for each other.
"""

from __future__ import annotations

from collections.abc import Collection

from ddb.discovery.registered_node import RegisteredNode
from ddb.security.joining import Issuer
from ddb.security.tls import machine_of


class Records:
    """Checks the records of `issuer`, which is None in an open registry."""

    def __init__(self, issuer: Issuer | None = None) -> None:
        self.are_confirmed = issuer is None or not issuer.voters
        self._issuer = issuer
        self._heard: set[str] = set()  # the machines whose nodes have registered as members since the start
        self._rev = 0  # the revision of the member that reported the voters on record

    def compare(self, member: RegisteredNode, removals: Collection[str], is_invited: bool) -> None:
        """`member` has registered, and reported these new `removals`. It `is_invited` if the operator has just given it
        a join code or consent."""
        issuer = self._issuer
        assert issuer is not None
        issuer.expect_known([*member.voters, *removals])
        self._heard.add(machine_of(member.id))
        voters = set(map(machine_of, issuer.voters))  # even if reported as removed, because the reporter may lie
        self.are_confirmed |= is_invited or 2 * len(voters & self._heard) > len(voters)
        if self.are_confirmed and member.voters and member.holds.rev >= self._rev:
            self._rev = member.holds.rev
            issuer.record_voters(member.voters)
