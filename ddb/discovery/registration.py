"""A node's connection to the registry: the node says where it is, and learns where the others are.

If the registry can't be reached, the node keeps what it knows, and the cluster goes on. The node connects again five
times a second. So a registry that was restarted or wiped hears of the existing cluster before it would let anybody
begin a new one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ddb import wire
from ddb.errors import BadRequest, DdbError, Fatal, Unauthorized, WrongCluster
from ddb.net.addresses import Encrypt
from ddb.net.connection import Connection
from ddb.net.loop import Loop, Timer
from ddb.protocol.messages import Contact

log = logging.getLogger(__name__)

RETRY_S: Final = 0.2
REPLY_S: Final = 2.0  # a registry that does not reply for so long is connected to again
REGISTER_EVERY_S_MAX: Final = 60.0
NOT_A_REGISTRY: Final = "it does not answer like one"


class Discovery:
    """The connection of one node to the registry at `address`.

    `introduce()` gives the fields of `register`. `on_nodes(contacts, cluster)` is called with each reply.
    `on_replaced(why)` is called if the registry says at first that the cluster of this node is over.

    `was_asked` says whether the registry has replied, or failed to, since the start. `registered` says whether it has
    taken this node on the present connection, and `warning` what is wrong, if anything. `removed` are the nodes and
    machines that were removed.
    """

    def __init__(
        self,
        loop: Loop,
        address: tuple[str, int],
        introduce: Callable[[], dict[str, Any]],
        on_nodes: Callable[[dict[str, Contact], str | None], None],
        on_replaced: Callable[[str], None],
        encrypt: Encrypt | None = None,
    ) -> None:
        self.was_asked = False
        self.registered = False
        self.warning: str | None = None
        self.removed: tuple[str, ...] = ()
        self._loop = loop
        self._address = address
        self._introduce = introduce
        self._on_nodes = on_nodes
        self._on_replaced: Callable[[str], None] | None = on_replaced  # until the registry has taken this node
        self._encrypt = encrypt
        self._waiting: list[Callable[[dict[str, Any]], None]] = []  # for replies, in the order of the requests
        self._channel: Connection | None = None  # until it breaks
        self._timer: Timer | None = None
        self._logged = ""  # what was logged last, so that it is not repeated
        self._reasons: set[str] = set()  # of failed connections, that were logged since the node was last registered
        self._was_refused = False  # on the present connection
        self._closed = False

    def start(self) -> None:
        """Connect, and register."""
        self._connect()

    def ask(self, request: dict[str, Any], answer: Callable[[dict[str, Any]], None]) -> None:
        """Send `request`. `answer` gets the reply, unless the connection breaks first."""
        if self._channel is not None:
            self._waiting.append(answer)
            self._channel.send(wire.frame(wire.encode(request)))

    def register(self) -> None:
        """Say where this node is. To be called again if that changes."""
        if self._channel is not None:
            self.ask({"op": "register", **self._introduce()}, self._registered)
            self._schedule(REPLY_S, partial(self._channel.end, f"no answer within {REPLY_S:g} s"))

    def close(self) -> None:
        """Tell the registry that the node leaves, and close the connection. May be called twice."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._channel is not None:
            self._channel.send(wire.frame(wire.encode({"op": "unregister", "id": self._introduce()["id"]})))
            self._channel.close_when_flushed()

    def _connect(self) -> None:
        if not self._closed:
            self._channel = channel = self._loop.connect(self._address, encrypt=self._encrypt)
            channel.on_open = self.register
            channel.on_payload = self._on_payload
            channel.on_close = lambda: self._on_close(channel)

    def _on_close(self, channel: Connection) -> None:
        self._channel = None
        self.registered = False
        was_refused = self._was_refused
        self._was_refused = False
        self._waiting.clear()
        if self._closed:
            return
        if not was_refused:  # else the registry has said why
            where = wire.format_address(*self._address)
            if self._reasons and channel.reason not in self._reasons:
                log.info("The registry at %s still can't be reached (%s).", where, channel.reason)
            self._warn(
                f"The registry at {where} can't be reached ({channel.reason}). New nodes can't join until it is back; "
                "if they are given another registry, they begin a second cluster.",
                is_new=not self._reasons,
            )
            self._reasons.add(channel.reason)
        self._schedule(RETRY_S, self._connect)

    def _schedule(self, delay_s: float, fn: Callable[[], None]) -> None:
        """Call `fn` later, instead of what was scheduled before."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, fn)

    def _on_payload(self, payload: bytes) -> None:
        try:
            reply = wire.decode(payload)
        except DdbError:
            self._refused(NOT_A_REGISTRY)
            return
        if self._waiting:
            self._waiting.pop(0)(reply)

    def _registered(self, reply: dict[str, Any]) -> None:
        if reply.get("error") == Unauthorized.code and self._encrypt is None and self._introduce()["cluster"] is None:
            raise Fatal("The registry is secured; start this node with --join and a code from `ddb invite`.")
        if reply.get("ok") is not True:
            is_ours = reply.get("error") not in (None, BadRequest.code, WrongCluster.code)
            self._refused(str(reply.get("message", NOT_A_REGISTRY)), is_ours)
            if reply.get("replaced") is True and self._on_replaced is not None:
                self._on_replaced(str(reply["message"]))
            return
        try:
            now = self._loop.now()
            contacts = {
                str(n["id"]): Contact(str(n["id"]), str(n["name"]), str(n["address"]), now - float(n["age"]))
                for n in reply["nodes"]
            }
            for contact in contacts.values():
                wire.parse_address(contact.address)
            cluster = reply["cluster"]
            ttl_s = float(reply["ttl"])
            if not (cluster is None or type(cluster) is str) or not ttl_s > 0:
                raise ValueError("a cluster's id, and seconds")
        except (KeyError, TypeError, ValueError, DdbError):
            self._refused(NOT_A_REGISTRY)
            return
        self.was_asked = True
        self.registered = True
        self._was_refused = False
        self._reasons.clear()
        self._on_replaced = None
        self.removed = tuple(map(str, reply.get("removed", ())))
        if type(warning := reply.get("warning")) is str:
            self._warn(warning)
        else:
            self.warning = None
            if self._logged != "registered":
                self._logged = "registered"
                log.info("registered at the registry %s", wire.format_address(*self._address))
        if not self._closed:
            self._schedule(min(max(ttl_s / 3, RETRY_S), REGISTER_EVERY_S_MAX), self.register)
            self._on_nodes(contacts, cluster)

    def _refused(self, why: str, is_ours: bool = False) -> None:
        """The registry does not take this node. Unless it `is_ours`, it has another cluster, or is no registry."""
        self._was_refused = True
        where = wire.format_address(*self._address)
        if is_ours:
            self._warn(f"The registry at {where} refuses this node: {why}")
        else:
            self._warn(f"{where} is not this node's registry: {why}")
        self._schedule(1.0, self.register)

    def _warn(self, message: str, is_new: bool = True) -> None:
        """Make `message` the warning. Log it if it `is_new`, unless the last one was the same."""
        self.warning = message
        if is_new and self._logged != message:
            self._logged = message
            log.warning("%s", message)
        if not self.was_asked:
            self.was_asked = True
            self._on_nodes({}, None)
