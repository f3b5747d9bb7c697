"""The registry keeps a lone node on its list if a clone registers: a second node on a copy of its data directory.

In a larger cluster, the other members refuse a clone (cluster/incarnations.py). A lone node has only its registry.

A node that restarts at a new address is no clone. Its old connection has closed, so it is listed immediately. If that
connection is still open, its host may have lost power. So the second node waits until the first has either dropped off
the list, or registered again.

The registry can't tell the original from the copy: it keeps whichever node registers first. If both stop and the copy
restarts first, the original is refused. So no message may assume that the refused node's data is expendable.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from ddb.errors import IdentityInUse, Outdated
from ddb.net.client_connection import ClientConnection
from ddb.protocol.messages import Contact


@dataclass(slots=True)
class _Refusal:
    connection: ClientConnection
    first: Contact  # the latest registration of the first node when the second one came
    is_final: bool = False


class Clones:
    """Tells nodes with the same id apart by their connections."""

    def __init__(self) -> None:
        self._listed: dict[str, ClientConnection] = {}  # by the node's id
        self._refusals: list[_Refusal] = []

    def check(self, node: Contact, connection: ClientConnection, first: Contact | None) -> None:
        """`node` registers while `first` is listed under its id. Raises IdentityInUse if both may be running, and
        Outdated once that is certain. That refusal lasts as long as `connection`, even if the first node stops."""
        refusal = next((one for one in self._refusals if one.connection is connection), None)
        if refusal is None or not refusal.is_final:
            listed = self._listed.get(node.id, connection)
            if first is None or first.address == node.address or listed is connection or listed.closed:
                return
            if refusal is None:
                refusal = _Refusal(connection, first)
                self._refusals.append(refusal)
            if first is refusal.first:
                raise IdentityInUse(f"A node with the same id is still connected from {first.address}.")
            refusal.is_final = True
        raise Outdated(
            f"The nodes at {refusal.first.address} and {node.address} were started on copies of one data directory. "
            f"The registry kept {refusal.first.address} only because it registered first. Do not delete either "
            f"directory: each may contain writes that the other lacks. If {node.address} is the original, stop the "
            "other node, then restart the original. Restart the copy with a new --data-dir to join the cluster, or "
            "without the registry to read its data."
        )

    def accept(self, id: str, connection: ClientConnection) -> None:
        """The registry has listed the node `id`, which registered on `connection`."""
        self._listed[id] = connection
        self._refusals = [one for one in self._refusals if one.connection is not connection]

    def is_listed(self, id: str, connection: ClientConnection) -> bool:
        """Whether the node `id` has already registered on `connection`."""
        return self._listed.get(id) is connection

    def is_refused(self, connection: ClientConnection) -> bool:
        """Whether the node on `connection` was refused, and so does not speak for its id."""
        return any(one.connection is connection for one in self._refusals)

    def prune(self, listed: Container[str]) -> None:
        """Forget the nodes that are no longer `listed`, and the refused nodes that have disconnected."""
        self._listed = {id: connection for id, connection in self._listed.items() if id in listed}
        self._refusals = [one for one in self._refusals if not one.connection.closed]
