"""A network between the nodes, controlled by the checker.

A node learns its peers' addresses only from the registry. The network therefore acts as the registry and gives each
node its own set of proxy addresses instead of the real ones. Every message then arrives here, and the port that it
arrives on identifies both its sender and its receiver. This works without any change to the program.
"""

import json
import random
import selectors
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import permutations, product

from course.checker.processes import NAMES, NEW_NAMES, call
from course.checker.story import Message

LOSS_S = 0.05  # how long the sender of a lost message is kept waiting, so that it doesn't retry in a tight loop
HOLD_S_MAX = 0.7  # longer than the course's nodes wait for a reply
TRICKLE_S = 0.05


@dataclass
class Held:
    """A reply that the network holds back until `released` is set.

    In the meantime, the network sends spaces, which JSON parsers ignore. To the node, this looks like a reply on a very
    slow link, so it keeps waiting, even long enough to lose leadership and regain it. However, a program may rely on
    its call timing out, so the spaces stop once `is_silent` is set.
    """

    request: Message
    reply: Message | None
    released: threading.Event
    is_silent: bool = False


Answer = Callable[[Message], Message | Held | None]  # returns None if the request or its reply is lost
Deliver = Callable[[str, str, Message], Message | Held | None]


class Network:
    """Passes each message between two nodes to `deliver(sender, receiver, request)`, which returns the reply."""

    def __init__(self, addresses: dict[str, str], deliver: Deliver, names: Sequence[str] = NAMES) -> None:
        self.registered = list(names)  # the nodes that the registry lists
        self.deliver = deliver
        self._addresses = addresses
        self._selector = selectors.DefaultSelector()
        self._is_closed = False
        self.links = {link: self.listen(partial(self._carry, *link)) for link in permutations(names, 2)}
        self.registries = {name: self.listen(partial(self.list_nodes, name)) for name in names}
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def listen(self, answer: Answer, port: int = 0) -> str:
        """Listen on a port and handle its requests with `answer`. Return the address."""
        listener = socket.create_server(("127.0.0.1", port))
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ, (listener, answer))
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def close(self) -> None:
        """Stop listening."""
        self._is_closed = True
        self._thread.join()
        for key in self._selector.get_map().values():
            key.data[0].close()
        self._selector.close()

    def register(self, name: str, address: str) -> None:
        """Add a node to the registry's list. It must be one of the `names` that the network was created with."""
        self._addresses[name] = address
        if name not in self.registered:
            self.registered.append(name)

    def list_nodes(self, asker: str, _request: Message) -> Message:
        """Return the registry's reply to `asker`, with proxy addresses for its peers."""
        addresses = {name: self.links.get((asker, name)) or self._addresses[name] for name in self.registered}
        return {"ok": True, "nodes": [{"name": name, "address": address} for name, address in addresses.items()]}

    def _carry(self, sender: str, receiver: str, request: Message) -> Message | Held | None:
        return self.deliver(sender, receiver, request)

    def _accept(self) -> None:
        while not self._is_closed:
            for key, _ in self._selector.select(LOSS_S):
                listener, answer = key.data
                with suppress(OSError):  # the sender has already disconnected
                    connection, _ = listener.accept()
                    connection.setblocking(True)
                    threading.Thread(target=_talk, args=(connection, answer), daemon=True).start()


def _talk(connection: socket.socket, answer: Answer) -> None:
    """Answer the requests on one connection. Close the connection if a message is lost."""
    with suppress(OSError, ValueError), connection, connection.makefile("rb") as lines:
        for line in lines:
            request = json.loads(line)
            reply = answer(request) if isinstance(request, dict) else None
            if isinstance(reply, Held):
                reply = _trickle(connection, reply)
            if reply is None:
                time.sleep(LOSS_S)
                return
            connection.sendall(json.dumps(reply, separators=(",", ":")).encode() + b"\n")


def _trickle(connection: socket.socket, held: Held) -> Message | None:
    """Keep the sender waiting until the reply is released."""
    while not held.released.is_set():
        if not held.is_silent:
            connection.sendall(b" ")
        held.released.wait(TRICKLE_S)
    return held.reply


class Relay:
    """Forwards messages to the real nodes. It drops or delays them if their link is cut or unreliable."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        self.cuts: set[frozenset[str]] = set()
        self.dropped_ops: list[str] = []
        self.delay_s = 0.0  # added to each request, and again to its reply
        self.unreliability = 0.0  # the fraction of messages to drop; the same fraction is delayed
        self._addresses = addresses

    def cut(self, one: str, other: str) -> None:
        """Cut the link between two nodes, in both directions."""
        self.cuts.add(frozenset((one, other)))

    def isolate(self, group: Collection[str]) -> None:
        """Cut all links between this group and the other nodes, including nodes that join later."""
        for name, other in product(group, {*NAMES, *NEW_NAMES} - {*group}):
            self.cut(name, other)

    def heal(self) -> None:
        """Let all messages through again."""
        self.cuts = set()
        self.dropped_ops = []
        self.unreliability = 0.0

    def deliver(self, sender: str, receiver: str, request: Message) -> Message | None:
        """Forward a request and return its reply, or None if either one is lost."""
        if request.get("op") in self.dropped_ops:
            return None
        reply = call(self._addresses[receiver], request) if self._carries(sender, receiver) else None
        return reply if self._carries(receiver, sender) else None

    def _carries(self, sender: str, receiver: str) -> bool:
        if self.delay_s:
            time.sleep(self.delay_s)
        if random.random() < self.unreliability:
            time.sleep(random.uniform(0, HOLD_S_MAX))  # newer messages may overtake this one
        return frozenset((sender, receiver)) not in self.cuts and random.random() >= self.unreliability
