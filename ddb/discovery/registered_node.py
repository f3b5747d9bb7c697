"""An entry in the registry's list: how it is read from a request, and how it appears in a reply."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Any, Final

from ddb import strict_json
from ddb.discovery.host_names import source_of
from ddb.errors import BadRequest, DdbError
from ddb.net.client_connection import ClientConnection
from ddb.net.this_host import is_loopback
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Contact
from ddb.util.plural import plural

NODES_MAX: Final = 1000
NAME_CHARACTERS_MAX: Final = 128
# A restore sets the revision to the Unix time in microseconds, so such a revision says nothing about the data's age.
RESTORED_REVISIONS: Final = range(10**15, 10**17)

Request = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Holdings:
    """A node's summary of its data, which helps to choose between two clusters. A request may leave it out."""

    members: int | None = None
    voters: int = 0
    rev: int = 0
    keys: int | None = None  # unknown until the node has a leader, because only then does it apply its log
    learner: bool = False  # this node has no vote
    unused: bool = False  # the cluster has never had a write or a second member
    restored: bool = False  # it has just been created by `ddb restore` or `ddb recover`
    # Whether it refuses clients because its old cluster still worked (cluster/fence.py). None until it has found out.
    fenced: bool | None = None

    @property
    def is_suspect(self) -> bool:
        """Whether this may be an old copy of a cluster that still works."""
        return self.restored and self.fenced is not False

    def __str__(self) -> str:
        if self.members is None:
            return "contents unknown; `ddb count` shows them"
        if self.unused:
            return "1 member, no writes when it last registered"
        keys = "keys uncounted until it has a leader" if self.keys is None else plural(self.keys, "key")
        age = f"revision {self.rev}"
        if self.rev in RESTORED_REVISIONS:
            age = f"restored from older data on {datetime.fromtimestamp(self.rev // 10**6, UTC):%Y-%m-%d}"
        return f"{plural(self.members, 'member')}, {keys}, {age}"


@dataclass(frozen=True, slots=True)
class RegisteredNode(Contact):
    """A node that has registered, and its cluster, if it has one."""

    cluster: str | None = None
    source: str = ""  # the IP address from which it connects
    holds: Holdings = Holdings()
    is_secured: bool = False  # whether its cluster requires TLS and credentials
    is_automatic: bool = False  # whether it chose its address by itself
    is_beside_registry: bool = False  # whether it runs on the registry's host
    voters: tuple[str, ...] = ()  # the ids of its cluster's voters, if that is secured

    @property
    def label(self) -> str:
        """How the log identifies this node."""
        return f"node {self.name} at {self.address} (id {self.id})"

    @property
    def has_loopback_address(self) -> bool:
        """Whether this node can only be reached from its own host."""
        return is_loopback(parse_address(self.address)[0])

    def is_hidden_from(self, other: RegisteredNode) -> bool:
        """Whether `other` is on another host, where this node's address may lead elsewhere. Every host has its own
        127.0.0.1, and two hosts may guess the same private address."""
        return self.source != other.source and (self.has_loopback_address or self.is_automatic)


def parse_node(request: Request, connection: ClientConnection, now: float) -> RegisteredNode:
    """Read a node from its `register` request. Raises BadRequest."""
    cluster = None if request.get("cluster") is None else short_string(request, "cluster")
    id = short_string(request, "id")
    name = short_string(request, "name")
    holds = _holdings(request)
    voters = (request.get("holds") or {}).get("voter_ids")
    return RegisteredNode(
        id,
        name,
        _address(request),
        now,
        cluster,
        source_of(connection),
        holds,
        is_secured=request.get("secured") is True,
        is_automatic=request.get("automatic") is True,
        is_beside_registry=connection.ends.is_within_host,
        voters=tuple(map(str, voters[:NODES_MAX])) if type(voters) is list else (),
    )


def describe(nodes: Iterable[RegisteredNode], now: float) -> list[Request]:
    """Format `nodes` for a reply. A node's `age` is the number of seconds since it last registered."""
    return [
        {"id": n.id, "name": n.name, "address": n.address, "age": round(max(0.0, now - n.given_at), 3)}
        for n in sorted(nodes, key=lambda n: n.id)
    ]


def short_string(request: Request, field: str) -> str:
    """Return a field that holds a name or an id. Raises BadRequest if it is invalid."""
    value = request.get(field)
    if type(value) is not str or not 1 <= len(value) <= NAME_CHARACTERS_MAX or not value.isprintable():
        raise BadRequest(f"`{field}` must be a string of 1 to {NAME_CHARACTERS_MAX} printable characters.")
    return value


def _holdings(request: Request) -> Holdings:
    given = strict_json.optional(request, "holds", {})
    if type(given) is not dict:
        raise BadRequest("`holds` must be an object.")
    return Holdings(**{one.name: given[one.name] for one in fields(Holdings) if isinstance(given.get(one.name), int)})


def _address(request: Request) -> str:
    address = request.get("address")
    try:
        if type(address) is not str or len(address) > 300 or parse_address(address)[1] == 0:
            raise BadRequest("no address")
    except DdbError:
        raise BadRequest("`address` must be the HOST:PORT at which the node can be reached.") from None
    return address
