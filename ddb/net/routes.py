"""Where to connect to a member: at the address that it advertises, or else by a *detour*.

A node on 0.0.0.0 has an *automatic* address, which may be wrong. But if A connects to B or to the registry, they see
the IP address that it comes from. So when B can't reach A's advertised address, it tries that one, and tells A.
A then decides whether to change its address (cluster/own_address.py).

Invariants:
- There is no detour to a node whose address the operator chose.
- A detour passes the same checks as any connection (cluster/admission.py), so it can't lead to a different member.
"""

from __future__ import annotations

from collections.abc import Iterable

from ddb.protocol.host_port import format_address, parse_address


class Route:
    """Chooses the address for each attempt to connect to one member."""

    def __init__(self, advertised: str) -> None:
        self.advertised = advertised
        self.dialled = advertised  # the address of the current attempt or connection
        self._failed: set[str] = set()  # the addresses that failed in this round

    @property
    def is_detour(self) -> bool:
        """Whether the current attempt or connection bypasses the advertised address."""
        return self.dialled != self.advertised

    def restart(self, advertised: str) -> None:
        """Begin a new round of attempts, at the `advertised` address."""
        self.advertised = advertised
        self.dialled = advertised
        self._failed.clear()

    def try_detour(self, hosts: Iterable[str]) -> bool:
        """The current attempt has failed, so choose the next of `hosts`. Returns False if none is left."""
        self._failed.add(self.dialled)
        _, port = parse_address(self.advertised)
        for host in hosts:
            address = format_address(host, port)
            if host and address not in self._failed:
                self.dialled = address
                return True
        return False
