"""Tests a build exercise with a long run of random steps, and compares it with a small model of the task.

A scenario draws all its steps before it plays the first, and no step depends on an earlier one. So the runner can
shorten a failing run by skipping steps (`shortened`).
"""

import json
import random
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import permutations
from typing import Any

from course.checker.cluster import SETTLE_S, get
from course.checker.differences import difference
from course.checker.interleaving import SlowServer
from course.checker.processes import NAMES
from course.checker.scenario import Outcome
from course.checker.story import Interrupted, Message, Wrong, listed, setup, show
from course.simulation.connections import End, network

KEYS = ("a", "b", 'c"🦉')
DELAY_S = 0.04  # of some messages between nodes while several clients ask, so that others overtake them
REPLAYS_MAX = 40
SPREAD_S = 0.15  # by then, the followers have heard of the latest commit

Step = Callable[[], object]
State = dict[Any, Any]  # the data, and whatever else a model needs under keys that aren't strings
Model = Callable[[State, Message], list[tuple[Message, State]]]
"""Returns each allowed reply to a request, with the state after it. The first is the one that the task specifies."""


def _mismatch(expected: Message, reply: Message) -> str:
    """Like `difference`, but true is not 1."""
    wrong = [name for name in expected if type(reply.get(name)) is not type(expected[name])]
    strict = f"`{wrong[0]}` should be {show(expected[wrong[0]])}, but is {show(reply.get(wrong[0]))}." if wrong else ""
    return difference(expected, reply) or strict


def _keys_in(request: object) -> list[str]:
    """Return the key of a request, and those of the requests in its batch."""
    if not isinstance(request, dict):
        return []
    ops = request["ops"] if isinstance(request.get("ops"), list) else []
    return [key for key in (request.get("key"), *(key for op in ops for key in _keys_in(op))) if type(key) is str]


def _exactly(data: dict[Any, Any]) -> str:
    """Return a text that is equal for equal data. Unlike `==`, it tells true from 1."""
    return json.dumps({str(key): value for key, value in data.items()}, sort_keys=True)


class Trial(SlowServer):
    """A cluster, and the `states` in which the model may be. Steps name a node by its position in `nodes`."""

    model: Model
    members: Sequence[str] = NAMES

    def play(self, steps: Sequence[Step], model: Model | None = None) -> None:
        """Play the steps. With a `model`, compare the replicas after every few of them, and at the end.

        Also compare them after a refusal and after simultaneous requests, before a later write hides the difference.
        """
        self.states: list[State] = [{}]
        self._keys = dict.fromkeys(KEYS)  # all that a request has named
        self.find_nodes()
        if model:
            self.model = model
        for self.step_count, step in enumerate(steps, 1):
            if self.step_count not in self.skipped:
                self._is_comparison_due = False
                step()
                if model and (self.skipped or self._is_comparison_due or self.step_count % 8 == 0):
                    self.compare()
        if model:
            self.compare()

    def find_nodes(self) -> None:
        """Set `nodes` to the running members, starting with the leader if there is one."""
        if self.version < "2.1":
            self.nodes = [name for name in self.names if name != "registry"]
        else:
            leader, followers = self.leader(self.members)
            self.nodes = [leader, *followers]

    def node(self, position: int) -> str:
        """Return the name of a running node."""
        return self.nodes[position % len(self.nodes)]

    def send(self, position: int, *requests: Message) -> None:
        """Send the requests at the same time, to different nodes. Some order of them must explain the replies."""
        names = [self.node(position + number) for number in range(len(requests))]
        self._keys |= dict.fromkeys(key for request in requests for key in _keys_in(request))
        with self._racing(len(requests)), ThreadPoolExecutor() as clients:
            replies = [reply or {} for reply in clients.map(self.ask_patiently, names, requests)]
        self._is_comparison_due |= len(requests) > 1 or not (replies[0].get("ok") and replies[0].get("applied", True))
        orders = permutations(zip(requests, replies, strict=True))
        states = [after for order in orders for state in self.states for after in self._explain(state, order)]
        expected, _ = self.model(self.states[0], requests[0])[0]
        if not states:
            failure = Interrupted if any(reply.get("error") == "timeout" for reply in replies) else Wrong
            if len(requests) > 1:
                exchanges = "".join(f"\n{show(one)} → {show(got)}" for one, got in zip(requests, replies, strict=True))
                raise failure(f"These replies are impossible, in whichever order the requests took effect:{exchanges}")
            wrong = f"sent to {names[0]}:  {show(requests[0])}\nexpected:    {show(expected)}\ngot:         "
            got = f"{show(replies[0])}\ndifference:  {_mismatch(expected, replies[0])}" if replies[0] else "no reply"
            raise failure(wrong + got)
        if len(requests) == len(self.states) == 1 and _mismatch(expected, replies[0]):
            self.note_open_case(requests[0], replies[0], f"with {show(expected)}")
        self.states = list({_exactly(state): state for state in states}.values())

    @contextmanager
    def _racing(self, count: int) -> Iterator[None]:
        """Slow down the threads and the links, if several clients ask. This has no effect on real processes."""
        watch, dice = network.on_connect, random.Random(self.step_count)  # the same delays in a shortened run

        def delay(caller: End, callee: End) -> None:
            if caller.owner.name and callee.owner.name in NAMES:
                caller.latency_s += dice.choice([0, DELAY_S])
            watch(caller, callee)

        if count > 1:
            self.story.tell(f"{count} clients asked at the same time.", may_repeat=True)
            self.slow_down(only="data")
            network.on_connect = delay
        yield
        self._pauses_left, network.on_connect = 0, watch

    def _explain(self, state: State, exchanges: Sequence[tuple[Message, Message]]) -> Iterator[State]:
        if not exchanges:
            yield state
            return
        (request, reply), *later = exchanges
        for expected, after in self.model(state, request):
            if not _mismatch(expected, reply):
                yield from self._explain(after, later)

    def note_open_case(self, request: Message, reply: Message, specified: str) -> None:
        """Remark on a reply that the task didn't always rule out."""
        exchange = f"Your program answers {show(request)} with {show(reply)}."
        self.remark = self.remark or f"{exchange} That passes, but the task asks you to reply {specified}."

    def compare(self) -> None:
        """Check that all running nodes have the same data, and that the model allows it."""
        for name in self.nodes:
            if not (states := self.poll(partial(self._states_on, name), SETTLE_S)):
                state = self.states[0]
                for key in self._keys:
                    expected = {"found": key in state, "value": state.get(key)}
                    if _mismatch(expected, reply := self.call(name, get(key)) or {}):
                        self.story.tell_of_client(name, get(key), reply)
                        others = self.nodes[: self.nodes.index(name)]
                        rivals = f"The replicas differ: {listed(others)} had the right value. " if others else ""
                        raise Wrong(f"{rivals}{name} should have returned {show(expected)} for {show(key)}.")
            self.states = states or self.states

    def _states_on(self, name: str) -> list[State]:
        replies = {key: self.call(name, get(key)) or {} for key in self._keys}
        data = {key: reply.get("value") for key, reply in replies.items() if reply.get("found") is not False}
        shown = _exactly(data) if all(reply.get("ok") for reply in replies.values()) else ""
        return [one for one in self.states if shown == _exactly({key: one[key] for key in replies.keys() & one})]

    def lose(self, position: int) -> None:
        """Kill a node, unless one is dead already."""
        if len(self.nodes) == len(NAMES):
            self.pause(SPREAD_S)  # before Raft, a new leader may lack the latest writes
            self.kill(self.node(position))
            self.find_nodes()

    def revive(self) -> None:
        """Restart the dead nodes."""
        if dead := [name for name in NAMES if not self.is_running(name)]:
            with setup():
                self.start(*dead)
            self.find_nodes()
            self.pause(2 * SPREAD_S)

    def restart_all(self) -> None:
        """Kill all members, and start them again."""
        self.kill(*self.nodes)
        self.revive()


def shortened(failed: Outcome, replay: Callable[[Collection[int]], Outcome]) -> Outcome:
    """Return the same kind of failure with as few steps as REPLAYS_MAX replays find. `replay` gets those to skip."""

    def kind(outcome: Outcome) -> object:
        return outcome.failure and (bool(outcome.failure.crash), outcome.failure.is_blocked, outcome.is_interrupted)

    skipped, replays = set[int](), 0
    size = failed.record.step_count
    while size > 1:
        size = (size + 1) // 2
        kept = [number for number in range(1, failed.record.step_count + 1) if number not in skipped]
        for start in range(0, len(kept), size):
            if (replays := replays + 1) > REPLAYS_MAX:
                return failed
            outcome = replay(more := skipped | {*kept[start : start + size]})
            if kind(outcome) == kind(failed) and outcome.record.step_count <= failed.record.step_count:
                failed, skipped = outcome, more
    return failed
