"""The servers of a cluster as a client knows them, and the credentials with which it asks them.

An address is HOST:PORT, registry=HOST:PORT, or the path of a node's Unix socket. The user has *given* some, and the
client has *learnt* the others from members, from the leader that a reply names, or from the registry.

A learnt address is the one under which a node knows itself. From the client's network it may lead nowhere, or to
another cluster. So:
- The given addresses decide which cluster is the client's. known_cluster.py says when it moves to another one there.
- The client sends no request to a learnt address before the node there has said that it belongs to this cluster.
- An address that has not answered yet is *unverified*, and gets a short timeout as long as another address works. If it
  stays silent, the client backs off from it, even if replies name it as the leader.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from ddb.client.transport.availability import Availability
from ddb.client.transport.deadlines import Expiry, Pace
from ddb.client.transport.known_cluster import KnownCluster
from ddb.errors import BadRequest
from ddb.protocol.host_port import format_address, parse_address
from ddb.security.credentials import Credentials
from ddb.util.paths import expanded

_log = logging.getLogger("ddb.client")
VARIABLE: Final = "DDB_CREDENTIALS"
"""The environment variable with the path of the credentials file."""
OF_REGISTRY: Final = "registry="
NODE_PORT: Final = 8050
REGISTRY_PORT: Final = 8080
# The client's first connection gets this many times the usual timeout to open (`connecting_s` says why).
FIRST_CONTACT: Final = 1.2
# The client leaves a silent address alone for as long as it had been silent at the last try, within these limits.
SILENT_BACK_OFF_FIRST_S: Final = 5.0
SILENT_BACK_OFF_MAX_S: Final = 120.0
NO_HEARTBEAT_S: Final = 1.6
"""A node counts as silent after this long without a heartbeat, or after twice its election timeout if that is more. By
then the cluster has replaced a silent leader. After a shorter pause the leader may still be in office, so the client
keeps waiting for it."""


State = Literal["connected", "suspended", "lost"]
"""The state of a client's connection to its cluster. `Core.state` explains the values."""


@dataclass(slots=True)
class ClusterView:
    """The cluster's addresses and its leader, as far as a client knows them. All calls of the client share and update
    this.

    `given` are the addresses that the user has passed. With `discover`, the others are learnt from the members, or from
    the `registry`. If no server can be reached at all, a call gives up after `unreachable_s`.
    """

    given: Sequence[str]
    registry: str | None = None
    discover: bool = True
    unreachable_s: float = 5.0
    credentials: Credentials | None = field(default=None, repr=False)
    learnt: Sequence[str] = ()
    registry_fallbacks: Sequence[str] = ()  # other addresses of the same registry
    listed_by: str | None = None  # the address at which the registry last answered
    follows_registry: bool = False  # whether the only given address may turn out to be the registry's
    ids: Sequence[Any] = field(default=(), repr=False)  # the cluster's id, followed by the ids of its nodes
    known: KnownCluster = field(default_factory=KnownCluster, repr=False)
    availability: Availability = field(default_factory=Availability, repr=False)
    leader: str | None = None  # where writes and linearizable reads go
    # The node for requests that need no leader, such as `status` and stale reads. It stays the same until it fails.
    sticky_node: str | None = None
    answering: set[str] = field(default_factory=set, repr=False)  # servers that answered when they were last asked
    failed_at: dict[str, float] = field(default_factory=dict, repr=False)  # when each server last failed a request
    # When each silent server stopped answering.
    fell_silent_at: dict[str, float] = field(default_factory=dict, repr=False)
    # For each host name with several IP addresses, the address that the client dialed last.
    dialed: dict[str, str] = field(default_factory=dict, repr=False)
    # When a request to each server last timed out.
    timed_out_at: dict[str, float] = field(default_factory=dict, repr=False)
    # For each address, the address that the node there reports as its own. It reveals two names of the same node.
    own_addresses: dict[str, str] = field(default_factory=dict, repr=False)
    round_trips_s: dict[str, float] = field(default_factory=dict, repr=False)  # the measured round trip to each server
    pace: Pace = field(default_factory=Pace, repr=False)
    # When a node last refused a write as too late. Readings of a node's clock from before then may be wrong.
    refused_late_at: float = field(default=-math.inf, repr=False)
    # The deadlines of writes that were interrupted, and may still reach a node (abandoned_writes.py).
    interrupted: set[Expiry] = field(default_factory=set, repr=False)
    members: int = field(default=0, repr=False)  # the number of members, as a node last reported it
    # A node counts as silent after this long without a heartbeat (see NO_HEARTBEAT_S).
    silence_s: float = field(default=NO_HEARTBEAT_S, repr=False)
    closed: bool = False  # the client was closed: nothing more is sent
    learn_due: bool = field(init=False)  # whether to ask the next server that answers for the members
    # Whether the next call first asks the registry, because the previous call found no server that served it.
    registry_due: bool = False
    state: State = "suspended"
    on_state: list[Callable[[State], object]] = field(default_factory=list, repr=False)

    def __post_init__(self) -> None:
        self.learn_due = self.discover

    def set_state(self, state: State) -> None:
        """Change `state`, and tell the callbacks in `on_state` if it is new. Their exceptions are logged."""
        if state == self.state:
            return
        self.state = state
        for callback in list(self.on_state):
            try:
                callback(state)
            except Exception:
                _log.exception("a callback of on_state failed")

    @property
    def servers(self) -> tuple[str, ...]:
        """The known addresses: those given, then those learnt."""
        return tuple(dict.fromkeys([*self.given, *self.learnt]))

    @property
    def registries(self) -> list[str]:
        """All addresses of the registry, in the order in which to try them. Those that failed recently come last."""
        if self.registry is None:
            return []
        return sorted([self.registry, *self.registry_fallbacks], key=lambda address: self.failed_at.get(address, 0.0))

    def may_follow(self, address: str) -> bool:
        """Whether the client should use `address` as its registry if one answers there."""
        is_only = self.registry is None and list(self.given) == [address]
        return self.follows_registry and is_only and not is_local(address)

    def use_as_registry(self, address: str) -> None:
        """Continue as if the user had given `registry=` before `address`."""
        self.registry = address
        self.given = ()
        self.unreachable_s = math.inf  # the address is right, and the nodes may still be starting

    def is_known(self, address: str) -> bool:
        """Whether `address` is still one of the cluster's, so that a connection to it is worth keeping."""
        return address in (self.leader, self.sticky_node) or address in self.servers

    @property
    def cluster_id(self) -> object:
        """The id of the cluster. Until a node has reported it, the given addresses identify the cluster instead."""
        return self.ids[0] if self.ids else tuple(self.given)

    def is_learnt(self, address: str) -> bool:
        """Whether the user did not give `address`, so that another cluster may answer there."""
        return address not in self.given and address != self.registry and address not in self.registry_fallbacks

    def learn(self, cluster_id: Any, nodes: Any, from_member: bool = False) -> None:
        """Record the cluster's id and its `nodes`, as a member or the registry has listed them. Ignores malformed
        entries."""
        listed = [node for node in nodes if isinstance(node, dict)] if isinstance(nodes, list) else []
        addresses = _addresses(node.get("address") for node in listed)
        if addresses:
            # This is a new cluster, as after a restore. Its nodes may have been marked as silent only because they
            # failed the check for the old cluster's id, so give them another chance.
            if cluster_id not in self.ids:
                self.fell_silent_at = {
                    address: s for address, s in list(self.fell_silent_at.items()) if address in self.given
                }
            ids = [cluster_id, *(node.get("id") for node in listed)]
            if from_member:
                self.known.update(cluster_id, addresses)
            elif self.known.id not in (None, cluster_id):
                # The registry may have started in the wrong directory. Try its nodes, but don't forget the members.
                ids = [*self.ids, *(id for id in ids if id not in self.ids)]
                addresses = list(dict.fromkeys([*addresses, *self.learnt]))
            self.ids = ids
            self.learnt = addresses

    def adopts(self, address: str, pong: Mapping[str, Any]) -> bool:
        """Move to the other cluster that the node at `address` has named in the handshake, if that is safe. Returns
        whether it is."""
        id, members = pong["cluster"], _addresses(pong.get("addresses", ()))
        # A restored cluster may be a trial copy of one that still works, so all other servers must have failed first.
        served_at = self.availability.served_at
        is_gone = all(self.failed_at.get(one, -math.inf) > served_at for one in self.servers if one != address)
        is_successor = is_gone and pong.get("restored") and self.known.is_continued_by(pong.get("ancestors", ()))
        if id is None or not (is_successor or self.known.is_replaced_by(id, members, address, self.given)):
            return False
        if self.known.id is not None:
            self.learn_due = self.discover
        self.known.update(id, members)
        return True

    def recall_members(self) -> None:
        """The registry has listed no node. If none is known yet, use the members that it wrote into the credentials
        file."""
        saved = self.credentials
        if saved is not None and not self.servers and f"{OF_REGISTRY}{self.registry}" in saved.servers:
            self.learn(saved.cluster, [{"id": id, "address": address} for id, address in saved.members.items()])
            hosts = {parse_address(address)[0] for address in self.registries}
            # A node on the registry's host has probably died with it.
            self.learnt = sorted(self.learnt, key=lambda address: parse_address(address)[0] in hosts)

    def introduce(self, address: str, pong: Mapping[str, Any]) -> None:
        """Record what the node at `address` has said in the handshake: its own address, the members, and its election
        timeout."""
        if (id := pong.get("cluster")) is not None and (id == self.known.id or is_local(address)):
            self.known.update(id, _addresses(pong.get("addresses", ())))
        self.own_addresses[address] = next(iter(_addresses([pong.get("address")])), address)
        if isinstance(pong.get("members"), int):
            self.members = pong["members"]
        if isinstance(pong.get("election_timeout"), int | float):
            self.silence_s = max(2 * pong["election_timeout"], NO_HEARTBEAT_S)

    def round_trip_s(self, address: str | None = None) -> float:
        """How long a round trip to `address`, or to the leader, takes. A server that has never answered is taken to be
        as far away as the nearest one. It is 0 before the first answer."""
        measured = self.round_trips_s.get(address or self.leader or "")
        return min(list(self.round_trips_s.values()), default=0.0) if measured is None else measured

    def connecting_s(self, patience_s: float) -> float:
        """Return how long each stage of opening a connection may take.

        The client's first connection gets a little more than `patience_s`. It may lead through a tunnel, which accepts
        at once and connects onward afterwards. The first answer then takes two round trips, and none has been measured
        yet.
        """
        return patience_s if self.round_trips_s else FIRST_CONTACT * patience_s

    def answered(self, address: str, took_s: float) -> None:
        """Lower the estimate of the round trip to `address` if a whole call took less than that. The first measurement
        may have been too high because the client or the node was paused."""
        if took_s < self.round_trips_s.get(address, 0.0):
            self.round_trips_s[address] = took_s

    @property
    def has_choice(self) -> bool:
        """Whether another node could serve if one is silent. The number of members counts, too, because a single
        address may be that of a load balancer."""
        return max(self.members, len(self.given), len(self.learnt)) > 1

    def is_unverified(self, address: str) -> bool:
        """Whether nothing suggests that `address` works, while another one is likely to."""
        return not self._is_likely(address) and any(map(self._is_likely, self.servers))

    def _is_likely(self, address: str) -> bool:
        return address in self.answering or (address in self.given and address not in self.fell_silent_at)

    def follow(self, named: Any, otherwise: str | None, now: float) -> None:
        """Send future requests to the leader that a reply has `named`. If that address is not usable, send them to the
        server `otherwise`, which forwards them. Without `discover`, only known addresses are usable, because others may
        not be reachable from the client's network."""
        if named is None:  # the usual case, because the leader does not name itself
            self.leader = otherwise
            return
        if named == self.leader:
            return
        leaders = [address for address in _addresses([named]) if self.discover or address in self.servers]
        self.leader = leaders[0] if leaders and not self.should_back_off(leaders[0], now) else otherwise

    def should_back_off(self, address: str, now: float) -> bool:
        """Whether to leave `address` alone for now, because it is silent and was tried recently. The longer it has been
        silent, the longer the client waits between two tries."""
        fell_silent_at = self.fell_silent_at.get(address)
        tried_at = self.failed_at.get(address, 0.0)
        return fell_silent_at is not None and now < tried_at + min(
            max(tried_at - fell_silent_at, SILENT_BACK_OFF_FIRST_S), SILENT_BACK_OFF_MAX_S
        )

    def heard(self, address: str) -> None:
        """Record that the server at `address` has answered."""
        self.answering.add(address)
        self.fell_silent_at.pop(address, None)

    def missed(self, address: str, now: float, late: bool) -> None:
        """Record that no answer came from `address`. A timeout (`late`) marks the node as silent at once, under all its
        addresses. A broken connection marks it as silent only if the server was already not answering."""
        for one in self._aliases(address) if late else [address]:
            if late:
                self.timed_out_at[one] = now
            if late or one not in self.answering:
                self.fell_silent_at.setdefault(one, now)
            self.answering.discard(one)
            self.avoid(one, now)

    def _aliases(self, address: str) -> set[str]:
        """All addresses that are known to lead to the node at `address`, such as localhost:8051 and 127.0.0.1:8051."""
        own = self.own_addresses.get(address)
        if own is None:  # no node has ever answered there, so the fault may lie with this address alone
            return {address}
        return {own, *(other for other, its in list(self.own_addresses.items()) if its == own)}

    def avoid(self, address: str, now: float) -> None:
        """Record that the server at `address` has failed a request, so that calls try other servers first."""
        self.failed_at[address] = now
        self.failed_at[self.dialed.get(address, address)] = now
        if self.sticky_node == address:
            self.sticky_node = None
        if self.leader == address:
            self.leader = None

    def credentials_for(self, address: str) -> Credentials | None:
        """The credentials for the server at `address`. A Unix socket needs none. The registry knows no users, so it
        gets no token."""
        if self.credentials is None or is_local(address):
            return None
        return replace(self.credentials, token="") if address in self.registries else self.credentials


def is_local(address: str) -> bool:
    """Whether `address` is the path of a node's Unix socket."""
    return address.startswith("/")


def with_port(server: str, port: int = NODE_PORT) -> str:
    """Add `port` to `server` if it is only a host. After `registry=`, add the registry's default port instead."""
    # A host is a name, an IPv4 address, or an IPv6 address in brackets. A number alone is probably a port.
    bare = isinstance(server, str) and re.fullmatch(rf"({OF_REGISTRY})?(?!\d+$)([\w.-]+|\[.*:.*\])", server.strip())
    return f"{bare[0]}:{REGISTRY_PORT if bare[1] else port}" if bare else server


def _addresses(texts: Iterable[Any]) -> list[str]:
    """The valid addresses among `texts`, normalized."""
    found = []
    for text in texts:
        if isinstance(text, str):
            with contextlib.suppress(BadRequest):
                found.append(format_address(*parse_address(text)))
    return found


@contextlib.contextmanager
def using(credentials: str | None) -> Iterator[None]:
    """Set DDB_CREDENTIALS within the `with` block, so that all clients of this process and of its child processes use
    these `credentials`. An empty string means no credentials, and None changes nothing."""
    before = os.environ.get(VARIABLE)
    try:
        if credentials is not None:
            os.environ[VARIABLE] = credentials
        yield
    finally:
        if credentials is not None:
            os.environ.pop(VARIABLE)
            if before is not None:
                os.environ[VARIABLE] = before


def new_cluster_view(
    servers: str | Sequence[str] | None,
    registry: str | None,
    credentials: Credentials | str | os.PathLike[str] | None,
    discover: bool,
    unreachable_s: float,
) -> ClusterView:
    """Build the `ClusterView` of a new client from the arguments of `connect`. Raises BadRequest if they name no
    server, or if an address is invalid."""
    if servers is None and registry is None and credentials is None:
        servers = os.environ.get("DDB_SERVER") or None
    credentials = os.environ.get(VARIABLE) if credentials is None else credentials
    if not isinstance(credentials, Credentials):
        credentials = Credentials.load(credentials) if credentials else None
    listed = str(servers).split(",") if isinstance(servers, str | int) else list(servers or ())
    if credentials is not None and not listed and registry is None:
        listed = list(credentials.servers)
    addresses = []
    for text in [one.strip() if isinstance(one, str) else one for one in listed]:
        if isinstance(text, str) and text.startswith(OF_REGISTRY):
            registry = text.removeprefix(OF_REGISTRY)
        elif isinstance(text, str) and "/" in text and "://" not in text:
            if not hasattr(socket, "AF_UNIX"):
                raise BadRequest(
                    f"{text} is a socket path, but this system has no Unix sockets. Specify a node's HOST:PORT instead."
                )
            addresses.append(os.path.abspath(expanded(text)))
            discover = False  # only the local socket works without credentials, so don't use other nodes
        elif text != "":
            addresses.append(format_address(*parse_address(with_port(text))))
    if registry is not None:
        registry = format_address(*parse_address(with_port(registry, REGISTRY_PORT)))
    if not addresses and registry is None:
        raise BadRequest("No server specified. Pass a node's HOST:PORT or registry=HOST:PORT, or set DDB_SERVER.")
    fallbacks = _fallbacks(registry, credentials.servers if credentials else ())
    return ClusterView(tuple(addresses), registry, discover, unreachable_s, credentials, registry_fallbacks=fallbacks)


def _fallbacks(registry: str | None, servers: Sequence[str]) -> list[str]:
    """If `registry` is the last registry among the `servers` of a credentials file, return the earlier ones, from last
    to first. So a client that is created from another one's `given` has the same fallbacks."""
    listed = _addresses(one.removeprefix(OF_REGISTRY) for one in reversed(servers) if one.startswith(OF_REGISTRY))
    return listed[1:] if listed[:1] == [registry] else []
