"""An automatic address follows the network: it is a guess until other members have connected to it.

Each member reports at which IP address it reaches this node, and whether the advertised address works for it
(net/routes.py). If the advertised address keeps failing for at least half of them, and they all use the same IP
address, this node adopts that one. Replication doesn't wait for this, because the members are already connected.

If the host loses the advertised IP address, the node guesses again: it takes the one from which it next reaches its
cluster. After a DHCP change, that is the new address. But it may just be a second network, so the node returns to the
lost address if that comes back.

Invariants:
- An address that the operator chose never changes.
- Silence is not evidence. Only reports advance the time, and an absent member's last report still counts.
- Members on this host have no say, because they reach it at addresses that nobody else can use.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import Final

from ddb.cluster.identity import NodeIdentity
from ddb.cluster.saved_network import SavedNetwork
from ddb.config import NodeSettings
from ddb.net.addresses import Ends, is_numeric
from ddb.net.peers import Peers
from ddb.net.this_host import ThisHost, can_advertise
from ddb.protocol.host_port import format_address, parse_address
from ddb.raft import Raft

log = logging.getLogger("ddb.node")

GUESS_S: Final = 10.0  # a guess is replaced after it has failed for this long
CONFIRMED_S: Final = 300.0  # the same for an address that most members have used, so that a DNS outage can pass
CHECK_EVERY_S: Final = 1.0
LOST_IPS_MAX: Final = 4
REPORT_S_MAX: Final = 3.0  # one report counts for at most this long, because its sender may have been frozen


class OwnAddress:
    """Corrects `identity.address`, if it is automatic."""

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        peers: Peers,
        saved: SavedNetwork,
        this_host: ThisHost,
        settings: NodeSettings,
    ) -> None:
        self._identity = identity
        self._raft = raft
        self._peers = peers
        self._saved = saved
        self._this_host = this_host
        self._wildcard = settings.host
        self._registry_host = settings.registry[0] if settings.registry else None
        self._check_at = 0.0
        self._owned_at = float("-inf")  # when the host was last seen to have the advertised address
        self._source = ""  # the IP address from which this node has reached another host since then
        # The members that have used the advertised address.
        self._confirmed_by = identity.data.identity.seen.keys() - saved.unconfirmed_by
        self._reached_at: dict[str, str] = {}  # by member: the IP address that it last used
        self._failing: set[str] = set()  # the members whose last attempt at the advertised address failed
        self._failing_s = 0.0
        self._reported_at = 0.0

    # --- the host loses the address -------------------------------------------------------------------------------

    @property
    def is_lost(self) -> bool:
        """Whether this node advertises an IP address that its host no longer has."""
        host = self._identity.host
        return is_numeric(host) and host != self._saved.external_ip and not self._this_host.has(host)

    def start(self) -> None:
        """Replace a lost address immediately if there are no members on other hosts to wait for."""
        is_restored = self._identity.data.identity.former  # its log still has the old members
        if self._identity.is_automatic and self.is_lost and (is_restored or not self._has_other_hosts()):
            self._guess_again(next(iter(self._this_host.ips(self._wildcard, self._registry_host)), ""))

    def on_open(self, ends: Ends) -> None:
        """This node has opened a connection to the registry or to another node."""
        if not ends.is_within_host:
            self._source = ends.local
            self._check_host(self._peers.loop.now())

    def tick(self, now: float) -> None:
        """Notice when the host loses or regains an address."""
        if now >= self._check_at:
            self._check_at = now + CHECK_EVERY_S
            self._check_host(now)

    def _check_host(self, now: float) -> None:
        if not self._identity.is_automatic:
            return
        lost = self._saved.lost_ips
        if back := next(filter(self._this_host.has, lost), None):
            self._reached_at.clear()
            self._adopt(back, "this host has its previous address again", lost[: lost.index(back)])
        if not self.is_lost:
            self._owned_at = now
            self._source = ""
        elif now - self._owned_at >= GUESS_S:
            self._guess_again(self._source)

    def _guess_again(self, ip: str) -> None:
        if can_advertise(ip, self._wildcard) and self._this_host.has(ip):
            self._reached_at.clear()
            lost = [*self._saved.lost_ips, self._identity.host]
            self._adopt(self._this_host.stable(ip), "this host no longer has that address", lost[-LOST_IPS_MAX:])

    def _has_other_hosts(self) -> bool:
        hosts = {parse_address(member.address)[0] for member in self._raft.config.members}
        return not all(host == self._identity.host or self._this_host.has(host) for host in hosts)

    # --- the members can't reach the address ----------------------------------------------------------------------

    def on_report(self, peer: str, now: float) -> None:
        """`peer` has connected, or has tried the advertised address again."""
        if not self._identity.is_automatic:
            return
        if self._peers.ends_from(peer).is_within_host:
            self._confirmed_by.discard(peer)
            return
        self._record(peer)
        elapsed_s = min(now - self._reported_at, REPORT_S_MAX)
        self._reported_at = now
        members = {member.id for member in self._raft.config.members}
        witnesses = members & self._reached_at.keys()
        self._saved.set_unconfirmed_by((witnesses | self._saved.unconfirmed_by) - self._confirmed_by)
        ips = {self._reached_at[id] for id in witnesses}
        # Members may have reached a temporary address. It is the last resort, if the stable one fails.
        if (stable := set(map(self._this_host.stable, ips))) != {self._identity.host}:
            ips = stable
        if len(ips) != 1 or 2 * len(self._failing & witnesses) < len(witnesses):
            self._failing_s = 0.0
        elif peer in self._failing and can_advertise(ip := ips.pop(), self._wildcard):
            self._failing_s += elapsed_s
            confirmed = self._confirmed_by & members
            # Behind NAT, the host can't tell when it has lost its address, so that one always remains a guess.
            is_external = self._identity.host == self._saved.external_ip
            is_confirmed = 2 * len(confirmed) > len(confirmed | witnesses) and not is_external
            if self._failing_s >= (CONFIRMED_S if is_confirmed else GUESS_S):
                self._adopt(ip, "other members can't reach it there")

    def _record(self, peer: str) -> None:
        introductions = self._peers.introductions()
        report = introductions[peer]
        address = self._identity.address
        self._reached_at[peer] = str(report.get("reached_at", ""))
        self._failing.discard(peer)
        if report.get("failed") == address:
            self._failing.add(peer)
        elif report.get("works") == address:
            self._confirmed_by.add(peer)
        known = introductions.keys() | {member.id for member in self._raft.config.members}
        self._reached_at = {id: ip for id, ip in self._reached_at.items() if id in known}
        self._confirmed_by &= known
        self._failing &= known

    def _adopt(self, host: str, why: str, lost_ips: Sequence[str] = ()) -> None:
        """Advertise `host` from now on, unless one of `lost_ips` comes back."""
        identity = self._identity
        old = identity.address
        identity.address = format_address(host, parse_address(old)[1])
        if identity.address != old:
            log.warning("This node now advertises %s instead of %s, because %s.", identity.address, old, why)
        self._saved.set_ips(host if is_numeric(host) and not self._this_host.has(host) else "", lost_ips)
        self._confirmed_by = set(self._reached_at)
        self._failing.clear()
        self._failing_s = 0.0
        self._peers.send_notes()

    def warnings(self) -> Iterator[str]:
        """A sentence if connected members can't use the advertised address."""
        identity = self._identity
        connected = self._peers.introduced()
        if failing := sorted(self._failing & connected.keys()):
            names = " and ".join(connected[id].name for id in failing)
            ips = " or ".join(sorted({self._reached_at[id] for id in failing}))
            fix = "check the route to that address" if is_numeric(identity.host) else "check DNS or /etc/hosts"
            yield (
                f"{names} can't reach {identity.name} at {identity.address}, so replication goes to {ips} instead. "
                f"Clients may be unable to connect. If this lasts more than 30 s, {fix}, or restart {identity.name} "
                "with --advertise HOST:PORT."
            )
