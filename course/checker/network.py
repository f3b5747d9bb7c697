"""A network between the nodes that the check controls.

A node learns where the others are from the registry alone. So the network plays the registry, and tells each node
addresses of its own in the place of the real ones. Every message then arrives here, and its port says who has sent it,
and to whom. The program needs no change for that.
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

LOSS_S = 0.05  # the sender of a lost message is left waiting for so long, so that it does not spin
HOLD_S_MAX = 0.7  # longer than a node of the course waits for a reply
TRICKLE_S = 0.05


@dataclass
class Held:
    """A reply that stays in the network until it is `released`.

    Meanwhile the network sends spaces, which JSON ignores. To the node, that is a reply on a very slow link. So it goes
    on waiting, even for as long as it takes to lose the lead and win it again. A program may rely on its call timing
    out, though, so the spaces stop once the link `is_silent`.
    """

    request: Message
    reply: Message | None
    released: threading.Event
    is_silent: bool = False


Answer = Callable[[Message], Message | Held | None]  # None: the request or its reply is lost
Deliver = Callable[[str, str, Message], Message | Held | None]


class Network:
    """Hands each message between two nodes to `deliver(sender, receiver, request)`, which returns the reply."""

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
        """Let `answer` reply to the requests that arrive at a port. Return the address."""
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
        """From now on, the registry lists this node, which must be one of the network's `names`."""
        self._addresses[name] = address
        if name not in self.registered:
            self.registered.append(name)

    def list_nodes(self, asker: str, _request: Message) -> Message:
        """The reply of the registry to a node."""
        addresses = {name: self.links.get((asker, name)) or self._addresses[name] for name in self.registered}
        return {"ok": True, "nodes": [{"name": name, "address": address} for name, address in addresses.items()]}

    def _carry(self, sender: str, receiver: str, request: Message) -> Message | Held | None:
        return self.deliver(sender, receiver, request)

    def _accept(self) -> None:
        while not self._is_closed:
            for key, _ in self._selector.select(LOSS_S):
                listener, answer = key.data
                with suppress(OSError):  # the sender has hung up already
                    connection, _ = listener.accept()
                    connection.setblocking(True)
                    threading.Thread(target=_talk, args=(connection, answer), daemon=True).start()


def _talk(connection: socket.socket, answer: Answer) -> None:
    """Answer the requests on one connection. A lost message ends it."""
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
    """Passes messages on to the real nodes, unless their link is cut or unreliable."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        self.cuts: set[frozenset[str]] = set()
        self.dropped_ops: list[str] = []
        self.delay_s = 0.0  # of each request, and again of its reply
        self.unreliability = 0.0  # this share of all requests and replies is dropped, and as many are held back
        self._addresses = addresses

    def cut(self, one: str, other: str) -> None:
        """Cut the link between two nodes, in both directions."""
        self.cuts.add(frozenset((one, other)))

    def isolate(self, group: Collection[str]) -> None:
        """Cut all links between these nodes and the others, also those that join later."""
        for name, other in product(group, {*NAMES, *NEW_NAMES} - {*group}):
            self.cut(name, other)

    def heal(self) -> None:
        """Let all messages through again."""
        self.cuts = set()
        self.dropped_ops = []
        self.unreliability = 0.0

    def deliver(self, sender: str, receiver: str, request: Message) -> Message | None:
        """Carry a request there, and its reply back. Each of them may get lost."""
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
