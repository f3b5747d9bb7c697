"""The servers of a cluster as a client knows them, and the credentials with which it asks them.

An address is HOST:PORT, registry=HOST:PORT, or the path of a node's Unix socket. The user has *given* some, and the
client has *learnt* the others from members, from the leader that a reply names, or from the registry.

A learnt address is what a node calls itself. Seen from the client it may lead nowhere, or to another cluster. So:
- The given addresses say which cluster is the client's. After a restore, they name a new one.
- A connection to a learnt address carries no request before the node there has said that it is of this cluster.
- While another address works, one that has not answered gets little time. If it fails, it is not followed for a while.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from ddb import wire
from ddb.client.transport.deadlines import Expiry, Pace
from ddb.errors import BadRequest
from ddb.security.credentials import Credentials

_log = logging.getLogger("ddb.client")
VARIABLE: Final = "DDB_CREDENTIALS"
"""The environment variable with the path of the credentials file."""
OF_REGISTRY: Final = "registry="
FIRST_CONTACT: Final = 1.2
SILENT_BACK_OFF_FIRST_S: Final = 5.0
SILENT_BACK_OFF_MAX_S: Final = 120.0
NO_HEARTBEAT_S: Final = 1.6
"""A node counts as silent after so long, or after twice its election timeout if that is more. The cluster has replaced
a silent leader by then, and bears with a shorter pause."""


State = Literal["connected", "suspended", "lost"]
"""The state of a client's connection to its cluster. `Core.state` explains the values."""


@dataclass(slots=True)
class ClusterView:
    """The cluster's addresses and its leader, as far as a client knows them. Calls share and change this.

    `given` are the first addresses. With `discover`, the others are learnt from the members, or from the `registry`. If
    no server can be reached at all, a call gives up after `unreachable_s`.
    """

    given: Sequence[str]
    registry: str | None = None
    discover: bool = True
    unreachable_s: float = 5.0
    credentials: Credentials | None = field(default=None, repr=False)
    learnt: Sequence[str] = ()
    ids: Sequence[Any] = field(default=(), repr=False)  # of the cluster and its nodes
    leader: str | None = None  # where writes and linearizable reads go
    sticky_node: str | None = None  # where requests about "the node that is asked" go
    answering: set[str] = field(default_factory=set, repr=False)  # servers that answered when they were last asked
    failed_at: dict[str, float] = field(default_factory=dict, repr=False)  # when each server last didn't serve
    fell_silent_at: dict[str, float] = field(default_factory=dict, repr=False)  # since when a server has not answered
    dialed: dict[str, str] = field(default_factory=dict, repr=False)  # for a name of several addresses, the last one
    timed_out_at: dict[str, float] = field(default_factory=dict, repr=False)  # when a server last let the time run out
    own_addresses: dict[str, str] = field(default_factory=dict, repr=False)  # what the node at an address calls itself
    round_trips_s: dict[str, float] = field(default_factory=dict, repr=False)  # to each server, as measured
    pace: Pace = field(default_factory=Pace, repr=False)
    refused_late_at: float = field(default=-math.inf, repr=False)  # a node's clock may have been misread before that
    interrupted: set[Expiry] = field(default_factory=set, repr=False)  # of writes that the program has given up
    members: int = field(default=0, repr=False)  # of the cluster, as a node said last
    silence_s: float = field(default=NO_HEARTBEAT_S, repr=False)  # after which a node with heartbeats is silent
    closed: bool = False  # the client was closed: nothing more is sent
    learn_due: bool = field(init=False)  # whether the next server that serves is asked who the others are
    registry_due: bool = False  # whether the next call first asks the registry, because the last one found no server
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

    def is_known(self, address: str) -> bool:
        """Whether an open connection to `address` is still useful."""
        return address in (self.leader, self.sticky_node) or address in self.servers

    @property
    def cluster_id(self) -> object:
        """The id of the cluster, or the given addresses if no node has told it."""
        return self.ids[0] if self.ids else tuple(self.given)

    def is_learnt(self, address: str) -> bool:
        """Whether the user did not give `address`, so that another cluster may answer there."""
        return address not in self.given and address != self.registry

    def learn(self, cluster_id: Any, nodes: Any) -> None:
        """Take the `cluster_id` and its `nodes` from a reply of a member or the registry. Ignores what is malformed."""
        listed = [node for node in nodes if isinstance(node, dict)] if isinstance(nodes, list) else []
        addresses = _addresses(node.get("address") for node in listed)
        if addresses:
            if cluster_id not in self.ids:  # it is a new one, and its nodes may have been taken for non-members
                self.fell_silent_at = {
                    address: s for address, s in list(self.fell_silent_at.items()) if address in self.given
                }
            self.ids = [cluster_id, *(node.get("id") for node in listed)]
            self.learnt = addresses

    def introduce(self, address: str, pong: Mapping[str, Any]) -> None:
        """Learn from the reply with which the node at `address` has promised heartbeats."""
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
        """How long each step of a new connection may take. The client's first gets a little more than `patience_s`: a
        tunnel accepts at once and connects afterwards, so its first answer takes two round trips of unknown length."""
        return patience_s if self.round_trips_s else FIRST_CONTACT * patience_s

    def answered(self, address: str, took_s: float) -> None:
        """A whole call to `address` took `took_s`. A pause may have made its round trip look longer than that."""
        if took_s < self.round_trips_s.get(address, 0.0):
            self.round_trips_s[address] = took_s

    @property
    def has_choice(self) -> bool:
        """Whether another node may serve if one is silent. A single address may be that of a balancer."""
        return max(self.members, len(self.given), len(self.learnt)) > 1

    def is_unverified(self, address: str) -> bool:
        """Whether nothing suggests that `address` works, while another one is likely to."""
        return not self._is_likely(address) and any(map(self._is_likely, self.servers))

    def _is_likely(self, address: str) -> bool:
        return address in self.answering or (address in self.given and address not in self.fell_silent_at)

    def follow(self, named: Any, otherwise: str | None, now: float) -> None:
        """Ask the leader that a server `named` from now on, or the server `otherwise`, which passes requests on.
        Without `discover`, only the known addresses are used, because others may not be reachable from here."""
        if self.leader is not None and named == self.leader:  # as nearly always
            return
        leaders = [address for address in _addresses([named]) if self.discover or address in self.servers]
        self.leader = leaders[0] if leaders and not self.should_back_off(leaders[0], now) else otherwise

    def should_back_off(self, address: str, now: float) -> bool:
        """Whether `address` is silent, and was tried lately. The longer it has been silent, the longer the pause."""
        fell_silent_at = self.fell_silent_at.get(address)
        tried_at = self.failed_at.get(address, 0.0)
        return fell_silent_at is not None and now < tried_at + min(
            max(tried_at - fell_silent_at, SILENT_BACK_OFF_FIRST_S), SILENT_BACK_OFF_MAX_S
        )

    def heard(self, address: str) -> None:
        """The server at `address` has answered."""
        self.answering.add(address)
        self.fell_silent_at.pop(address, None)

    def missed(self, address: str, now: float, late: bool) -> None:
        """No answer came from `address`. One broken connection does not make it silent, but being `late` does."""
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
        if own is None:  # it has never answered there, so the address may lead nowhere while the node is well
            return {address}
        return {own, *(other for other, its in list(self.own_addresses.items()) if its == own)}

    def avoid(self, address: str, now: float) -> None:
        """Ask others before the server at `address`, which didn't serve."""
        self.failed_at[address] = now
        self.failed_at[self.dialed.get(address, address)] = now
        if self.sticky_node == address:
            self.sticky_node = None
        if self.leader == address:
            self.leader = None

    def credentials_for(self, address: str) -> Credentials | None:
        """The credentials for the server at `address`. The registry knows no users."""
        if self.credentials is None or is_local(address):
            return None
        return replace(self.credentials, token="") if address == self.registry else self.credentials


def is_local(address: str) -> bool:
    """Whether `address` is the path of a node's Unix socket."""
    return address.startswith("/")


def _addresses(texts: Iterable[Any]) -> list[str]:
    """The valid addresses among `texts`, normalized."""
    found = []
    for text in texts:
        if isinstance(text, str):
            with contextlib.suppress(BadRequest):
                found.append(wire.format_address(*wire.parse_address(text)))
    return found


@contextlib.contextmanager
def using(credentials: str | None) -> Iterator[None]:
    """Within it, all clients of this process, and the programs that it runs, have these `credentials`. An empty text
    means none."""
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
    """Make the knowledge of a new client from the arguments of `connect`. Raises BadRequest."""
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
                raise BadRequest(f"{text} is a path, but this system has no Unix sockets; give HOST:PORT of a node.")
            addresses.append(os.path.abspath(text))
            discover = False  # others need credentials
        elif text != "":
            addresses.append(wire.format_address(*wire.parse_address(text)))
    if registry is not None:
        registry = wire.format_address(*wire.parse_address(registry))
    if not addresses and registry is None:
        raise BadRequest("No server is named; give HOST:PORT of a node, or registry=HOST:PORT, or set DDB_SERVER.")
    return ClusterView(tuple(addresses), registry, discover, unreachable_s, credentials)
