"""Delivers the messages of a run. Every line that a node sends passes through here.

A message may be dropped, delayed or duplicated. TCP never loses data in the middle of a stream, so dropping a message
also breaks its connection, as it does in the staged scenarios.
"""

import json
import sys
from collections import Counter, deque
from collections.abc import Callable, Mapping
from functools import partial

from course.checker.network import LOSS_S
from course.checker.raft_messages import is_raft
from course.checker.story import CLIENT, Message
from course.schedules.actions import Mishap, Route
from course.schedules.trace import Call, Event, Kind, Leg, Trace
from course.schedules.traps import Offer, Traps
from course.simulation.connections import End, network
from course.simulation.program import program
from course.simulation.scheduler import scheduler


class Messages:
    """Intercepts all connections to the nodes, and passes each step of each call to `observe`."""

    def __init__(self, ports: Mapping[str, int], trace: Trace, observe: Callable[[Event], object]) -> None:
        self.mishaps: Traps[Mishap] = Traps()
        self.cuts: Counter[frozenset[str]] = Counter()  # the number of active partitions that cut each link
        self.delay_s = 0.0  # delays all messages except the checker's own, so that a player has time to see them
        self.choose: Callable[[Route], Offer | None] | None = None  # called for each message; may add a mishap
        self._ports = ports
        self._trace = trace
        self.observe = observe
        network.on_connect = self._watch

    def call(self, call: Call, then: Callable[[Call], object] = bool) -> None:
        """Send a request from the checker. It is never dropped or delayed by a `Mishap`.

        Call `then` when the reply arrives, or when it becomes clear that none will.
        """
        end, delay_s = End(scheduler.driver), 0.0 if call.origin == "check" else self.delay_s

        def finish() -> None:
            if end.peer is None or end.is_at_end or b"\n" in end.inbox:
                end.close()
                then(call)

        def take_reply(line: bytes) -> None:
            call.reply, call.replied_at = parsed(line), scheduler.now
            self._note("replied", call.receiver, call)
            Leg(call, True).travels_in(callee.transmit(line, delay_s, tell_return))

        def tell_return() -> None:  # no check needs this event, so it isn't stored in the trace
            if call.sender == CLIENT:
                self._trace.on_event(Event(scheduler.now, "returned", CLIENT, call))
            else:  # the impersonated node didn't send the request, so it never gets the reply
                call.packets[True].is_lost = True

        call.sent_at = scheduler.now
        network.connect(end, self._ports[call.receiver])
        if end.peer is None:
            call.fate = "lost"
            return finish()
        callee, end.on_arrival = end.peer, finish
        callee.send = _Lines(callee, take_reply)
        self._note("sent", call.sender, call)
        return self._transmit(Leg(call, False), end, json.dumps(call.request).encode() + b"\n", delay_s)

    def drop(self, leg: Leg) -> None:
        """Drop a message that is in flight."""
        packet = leg.call.packets[leg.is_reply]
        packet.data, packet.then, packet.is_lost = b"", None, True
        packet.start.hurry(packet)

    def repeat(self, node: str, back: int) -> None:
        """Deliver a duplicate of a Raft request, and discard the reply.

        Other requests are never duplicated, because a forwarded write would be applied twice.
        """
        calls = [event.call for event in self._trace.events if event.kind == "arrived" and event.node == node]
        rafts = [call for call in calls if call and call.origin == "sender" and is_raft(call.request)]
        if recent := rafts[-1 - back :]:
            self.call(Call(recent[0].sender, node, recent[0].request, scheduler.now, origin="network"))

    def _watch(self, caller: End, callee: End) -> None:
        sender, receiver = caller.owner.name, callee.owner.name
        if not (sender and receiver) or callee.port != self._ports[receiver]:
            return
        unanswered: deque[Call] = deque()

        def take_request(line: bytes) -> None:
            call = Call(sender, receiver, parsed(line), scheduler.now)
            call.place = program.calls(sys._getframe()).rpartition("from ")[2]  # the inner calls only relay the request
            unanswered.append(call)
            self._note("sent", sender, call)
            call.fate = self._carry(line, call, caller, callee, is_reply=False)

        def take_reply(line: bytes) -> None:
            call = unanswered.popleft() if unanswered else Call(sender, receiver, {}, scheduler.now)
            call.reply, call.replied_at = parsed(line), scheduler.now
            self._note("replied", receiver, call)
            call.reply_fate = self._carry(line, call, callee, caller, is_reply=True)

        caller.send, callee.send = _Lines(caller, take_request), _Lines(callee, take_reply)

    def _carry(self, line: bytes, call: Call, start: End, goal: End, is_reply: bool) -> str:
        """Send a message. Return its fate: "lost", "late", "cut", or "" if it is delivered normally."""
        sender, receiver = start.owner.name, goal.owner.name
        fate, delay_s = "", 0.0
        route = Route(sender, receiver, str(call.request.get("op")), is_reply, call.request.get("entries") == [])
        if frozenset((sender, receiver)) in self.cuts:
            fate = "cut"
        elif mishap := self.mishaps.spring(route, self.choose(route) if self.choose else None):
            self._trace.actions.append(mishap)
            fate, delay_s = mishap.fate, mishap.duration_s
        if fate in ("lost", "cut"):
            start.transmit(b"", LOSS_S)
            goal.transmit(b"", LOSS_S)
        else:
            self._transmit(Leg(call, is_reply), start, line, delay_s + self.delay_s)
        return fate

    def _transmit(self, leg: Leg, start: End, line: bytes, delay_s: float) -> None:
        kind: Kind = "returned" if leg.is_reply else "arrived"
        leg.travels_in(start.transmit(line, delay_s, partial(self._note, kind, leg.ends[1], leg.call)))

    def _note(self, kind: Kind, node: str, call: Call) -> None:
        event = Event(scheduler.now, kind, node, call)
        self._trace.add(event)
        try:
            self.observe(event)
        except Exception as error:  # this may be one of the program's threads, but the error isn't the program's fault
            scheduler.abort(error)


class _Lines:
    """Replaces `End.send`, and passes each complete line to `take`."""

    def __init__(self, end: End, take: Callable[[bytes], object]) -> None:
        self._end = end
        self._take = take
        self._rest = b""

    def __call__(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + (data or b"\n")).split(b"\n")
        for line in lines:
            if line:
                self._take(line + b"\n")
        if not data:
            self._end.transmit(b"")


def parsed(line: bytes) -> Message:
    """Parse a line as a message. Return {} if the line isn't a JSON object."""
    try:
        message = json.loads(line.decode())
    except ValueError:
        return {}
    return message if isinstance(message, dict) else {}
