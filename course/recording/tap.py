"""Finds the calls of a staged scenario, by listening to its connections. Each byte travels as it would without this.

A node may call another one directly, or through a link of the check's network. The link answers in the name of a played
peer, or passes the request on to a real node. Then one call uses two connections.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from course.checker.network import Held, Network
from course.checker.processes import Processes
from course.checker.story import CLIENT, Message
from course.schedules.messages import parsed
from course.schedules.trace import Call, Event, Kind, Leg
from course.simulation.connections import End, Packet, network
from course.simulation.scheduler import Task, scheduler
from course.simulation.sockets import HOST


class Tap:
    """Hands each step of a call to `take`."""

    def __init__(self, processes: Processes, take: Callable[[Event], object]) -> None:
        self._take = take
        self._relayed: dict[Task, Call] = {}  # by the task of the link that has it
        self._links: dict[str, str] = {}  # by address: the receiver
        if isinstance(links := getattr(processes, "network", None), Network):
            self._links = {address: receiver for (_, receiver), address in links.links.items()}
            links.deliver = partial(self._deliver, links.deliver)
        network.on_connect = self._watch

    def _watch(self, caller: End, callee: End) -> None:
        receiver = callee.owner.name or self._links.get(f"{HOST}:{callee.port}")
        if receiver is None or receiver == "registry":
            return
        relayed = self._relayed.get(scheduler.current)
        unanswered: deque[Call] = deque()

        def take_request(request: Message, packet: Packet) -> None:
            named = [request.get(field) for field in ("leader", "candidate")]
            sender = caller.owner.name or next((name for name in named if isinstance(name, str)), CLIENT)
            call = relayed or Call(sender, receiver, request, scheduler.now)
            unanswered.append(call)
            Leg(call, False).travels_in(packet)
            if not relayed:
                self._note("sent", call)
            if callee.owner.name:
                packet.then = partial(self._note, "arrived", call)

        def take_reply(reply: Message, packet: Packet) -> None:
            if not unanswered:
                return
            call = unanswered.popleft()
            Leg(call, True).travels_in(packet)
            if callee.owner.name:
                call.reply = reply
                self._note("replied", call)
            if not relayed:
                packet.then = partial(self._note, "returned", call)

        _listen(caller, take_request)
        _listen(callee, take_reply)

    def _deliver(
        self, deliver: Callable[..., Message | Held | None], sender: str, receiver: str, request: Message
    ) -> Message | Held | None:
        leg = scheduler.current.cause
        if not isinstance(leg, Leg):
            return deliver(sender, receiver, request)
        call = self._relayed[scheduler.current] = leg.call
        reply = deliver(sender, receiver, request)
        if reply is None:
            call.fate = call.reply_fate = "lost"  # whichever is still under way
        elif call.reply is None:  # a fake peer has answered
            call.reply, call.reply_fate = (reply.reply or {}, "late") if isinstance(reply, Held) else (reply, "")
            self._note("arrived", call)
            self._note("replied", call)
        return reply

    def _note(self, kind: Kind, call: Call) -> None:
        self._take(Event(scheduler.now, kind, "", call))


def _listen(end: End, take: Callable[[Message, Packet], object]) -> None:
    """Hand each message that leaves an end to `take`, with the packet that completes it."""
    rest = b""

    def send(data: bytes) -> None:
        nonlocal rest
        packet = end.transmit(data)
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            take(parsed(line), packet)

    end.send = send
