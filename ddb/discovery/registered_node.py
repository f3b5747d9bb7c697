"""An entry in the registry's list: how it is read from a request, and how it appears in a reply."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from ddb import wire
from ddb.errors import BadRequest, DdbError
from ddb.net.this_host import is_loopback
from ddb.protocol.messages import Contact

NODES_MAX: Final = 1000
NAME_CHARACTERS_MAX: Final = 128

Request = dict[str, Any]


@dataclass(frozen=True, slots=True)
class RegisteredNode(Contact):
    """A node that has registered, and its cluster, if it has one."""

    cluster: str | None = None
    source: str = ""  # the IP address from which it connects

    @property
    def label(self) -> str:
        """How the log identifies this node."""
        return f"node {self.name} at {self.address} (id {self.id})"

    @property
    def has_loopback_address(self) -> bool:
        """Whether this node can only be reached from its own host."""
        return is_loopback(wire.parse_address(self.address)[0])

    def is_hidden_from(self, other: RegisteredNode) -> bool:
        """Whether this node listens on loopback while `other` is on another host, which has its own 127.0.0.1."""
        return self.source != other.source and self.has_loopback_address


def parse_node(request: Request, source: str, now: float) -> RegisteredNode:
    """Read a node from its `register` request, which came from the IP address `source`. Raises BadRequest."""
    cluster = None if request.get("cluster") is None else short_string(request, "cluster")
    id = short_string(request, "id")
    name = short_string(request, "name")
    return RegisteredNode(id, name, _address(request), now, cluster, source)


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


def _address(request: Request) -> str:
    address = request.get("address")
    try:
        if type(address) is not str or len(address) > 300 or wire.parse_address(address)[1] == 0:
            raise BadRequest("no address")
    except DdbError:
        raise BadRequest("`address` must be the HOST:PORT at which the node can be reached.") from None
    return address
