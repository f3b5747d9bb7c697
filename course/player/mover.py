"""Does a player's moves to a simulated cluster. After an edit, a move may find nothing to act on, and is skipped."""

import itertools
import signal
from collections import Counter
from collections.abc import Sequence
from math import inf

from course.checker.cluster import get, put
from course.checker.peers import KEY
from course.checker.story import CLIENT, Message
from course.player.moves import AT_LINKS, AT_MESSAGES, Move
from course.recording.code import place_of
from course.recording.recorder import Recorder
from course.recording.words import may_repeat
from course.schedules.actions import Pause
from course.schedules.cluster import JUMP_S, SimulatedCluster
from course.schedules.trace import Call, Leg
from course.simulation import clocks
from course.simulation.scheduler import scheduler

TOWNS = ("Oslo", "Moss", "Lima", "Bern", "Riga", "Kyiv", "Rome", "Graz", "Pune", "Cork", "Baku", "Doha")
PAUSE_S = 0.2  # time for an election, and less than a caller waits


class Skipped(Exception):
    """The reason why a move does not apply."""


class Mover:
    """Each write has a value of its own, so that a read shows which one it has seen."""

    def __init__(
        self, cluster: SimulatedCluster, recorder: Recorder, is_judged: bool, towns: Sequence[str] = TOWNS
    ) -> None:
        self.requests: list[Call] = []  # of the client
        self._cluster = cluster
        self._recorder = recorder
        self._is_judged = is_judged
        self._values = itertools.chain(towns, (f"No. {number:04}" for number in itertools.count(len(towns) + 1)))

    def do(self, move: Move) -> str:
        """Return a sentence about the move. Raises Skipped."""
        if move.do in AT_MESSAGES:
            return self._at_message(move)
        for name in {"heal": (), "cut": (move.node, move.other)}.get(move.do, (move.node,)):
            if name not in self._cluster.names:
                raise Skipped(f"there is no node {name}")
        return self._at_links(move) if move.do in AT_LINKS else self._at_node(move)

    def tell(self, sentence: str, node: str, tone: str) -> None:
        """Record a sentence about a move, and then the move's effects."""
        self._recorder.recording.now = scheduler.now
        self._recorder.recording.note(sentence, node, tone)
        self._recorder.flush(looks_at_all=True)

    def _at_message(self, move: Move) -> str:
        legs = [
            leg
            for leg in (self._recorder.ids if move.do == "repeat" else self._recorder.under_way)
            if (*leg.ends, str(leg.call.request.get("op")), leg.is_reply)
            == (move.node, move.other, move.op, move.is_reply)
        ]
        if not legs:
            raise Skipped(f"there is no such message from {move.node} to {move.other}")
        leg = min(legs, key=lambda leg: abs((leg.call.replied_at if leg.is_reply else leg.call.sent_at) - move.sent_at))
        label = self._recorder.recording.messages[self._recorder.ids[leg]]["label"]
        words = f"“{label}” from {move.node} to {move.other}"
        match move.do:
            case "repeat":
                self._repeat(leg)
            case "drop":
                self._cluster.messages.drop(leg)
            case "hold":
                leg.call.packets[leg.is_reply].due_at = inf
            case "deliver":
                packet = leg.call.packets[leg.is_reply]
                packet.start.hurry(packet)
                if packet.start.peer and packet.start.peer.is_closed:
                    return f"You deliver {words}, but {move.other} has already closed the connection."
        return f"You {move.do} {words}."

    def _repeat(self, leg: Leg) -> None:
        call = leg.call
        if leg.is_reply or not may_repeat(call.sender, call.request):
            raise Skipped("only requests that originate at a node can be duplicated")
        self._expect_running(call.receiver)
        self._cluster.messages.call(Call(call.sender, call.receiver, call.request, scheduler.now, origin="network"))

    def _at_links(self, move: Move) -> str:
        messages = self._cluster.messages
        others = [move.other] if move.do in ("cut", "mend") else set(self._cluster.names) - {move.node}
        links = set(messages.cuts) if move.do == "heal" else {frozenset((move.node, other)) for other in others}
        if move.do in ("cut", "isolate"):
            messages.cuts += Counter(links)
            for leg, fate in self._recorder.under_way.items():
                if frozenset(leg.ends) in links and fate != "held":
                    messages.drop(leg)
        else:
            for link in links:
                del messages.cuts[link]
        return {
            "isolate": f"You cut {move.node} off from the other nodes.",
            "rejoin": f"You reconnect {move.node} to the other nodes.",
            "mend": f"You restore the link between {move.node} and {move.other}.",
            "heal": "You heal the network.",
        }.get(move.do, f"You {move.do} the link between {move.node} and {move.other}.")

    def _at_node(self, move: Move) -> str:
        cluster, name = self._cluster, move.node
        if move.do == "start":
            if cluster.is_running(name):
                cluster.kill(name, is_power_cut=False)
            cluster.start(name)
            return f"You restart {name}."
        self._expect_running(name)
        match move.do:
            case "timeout":
                clocks.jump(cluster.machine.processes[name], JUMP_S)
                return f"You make {name} time out by advancing its clock."
            case "freeze" | "wake":
                cluster.machine.processes[name].send_signal(signal.SIGSTOP if move.do == "freeze" else signal.SIGCONT)
                return f"You {move.do} {name}."
            case "kill" | "power":
                return "\n".join(cluster.kill(name, is_power_cut=move.do == "power"))
            case "pause":
                if (place := place_of(move.spot)) is None:
                    raise Skipped("the program no longer has that line")
                cluster.plan(Pause(move.at, name, place, PAUSE_S))
                return f"The next thread on {name} to reach {place} will pause for {PAUSE_S} s."
            case "write":
                value = next(self._values)
                return self._ask(name, put(KEY, value), f"You write {value} to {name}.")
            case "read":
                return self._ask(name, get(KEY), f"You read from {name}.")
        return self._ask(name, {"op": "snapshot"}, f"You ask {name} to take a snapshot.")

    def _expect_running(self, name: str) -> None:
        if not self._cluster.is_running(name):
            raise Skipped(f"{name} is dead")

    def _ask(self, name: str, request: Message, sentence: str) -> str:
        if self._is_judged:
            call = self._cluster.clients.send(name, request)
        else:
            call = Call(CLIENT, name, request, scheduler.now)
            self._cluster.messages.call(call)
        self.requests.append(call)
        return sentence
