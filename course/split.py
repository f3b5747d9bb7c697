"""Watch two nodes running version 3.1 elect a leader after the third dies. See docs/course/split.md.

python3 -m course.split equal          both nodes have the same election timeout
python3 -m course.split ranks          each has a different timeout, as in the first election of version 3.1
python3 -m course.split random SEED    each picks a random timeout every time, as in the Raft paper; SEED is any number

The clock is simulated, so the same command always shows the same election.
"""

import random
import runpy
import sched
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from course.interpreter import with_python

PROGRAM = Path(__file__).with_name("v3_1.py")
TRAVEL_S = 0.1  # how long a message takes to arrive
TERM_MAX = 5

Node = Any  # the program's `Node` class


def make_node(name: str) -> Node:
    """Create a node from a separate copy of the program, in which `print` prefixes its output with the node's name."""
    return runpy.run_path(str(PROGRAM), {"print": partial(print, f"{name}:")})["Node"](name, "", "")


class Election:
    """n3, the leader of term 1, dies at time 0. `timeout_s` returns a node's election timeout."""

    def __init__(self, timeout_s: Callable[[Node], float]) -> None:
        self.nodes = {name: make_node(name) for name in ("n1", "n2")}
        self.timeout_s = timeout_s
        self.now_s = 0.0
        self.events = sched.scheduler(lambda: self.now_s, self.skip)
        self.timers: dict[str, sched.Event] = {}

    def run(self) -> None:
        """Print each event until a leader is elected or term TERM_MAX ends."""
        self.say("n3, the leader of term 1, dies.")
        for node in self.nodes.values():
            node.enter_term(1)
            self.restart_timer(node)
        self.events.run()

    def skip(self, seconds: float) -> None:
        """Advance the clock to the next event."""
        self.now_s += seconds

    def say(self, sentence: str) -> None:
        """Print a sentence with a timestamp."""
        print(f"{self.now_s:4.2f} s  {sentence}")

    def end(self, sentence: str) -> None:
        """Print the last sentence and cancel all pending events."""
        self.say(sentence)
        for event in self.events.queue:
            self.events.cancel(event)

    def restart_timer(self, node: Node) -> None:
        """Reset a node's election timer."""
        if self.timers.get(node.name) in self.events.queue:
            self.events.cancel(self.timers[node.name])
        self.timers[node.name] = self.events.enter(self.timeout_s(node), 0, self.campaign, (node,))

    def campaign(self, node: Node) -> None:
        """Follow the steps of `hold_election`, but without threads."""
        if node.term == TERM_MAX:
            self.end("There is still no leader, and this would repeat forever.")
            return
        node.enter_term(node.term + 1)
        node.vote = node.name
        self.restart_timer(node)
        self.say(f"{node.name} starts an election for term {node.term}.")
        request = {"term": node.term, "candidate": node.name, "last_term": 0, "length": 0}
        [voter] = [other for other in self.nodes.values() if other is not node]
        self.events.enter(TRAVEL_S, 0, self.ask, (voter, request))

    def ask(self, voter: Node, request: dict[str, Any]) -> None:
        """Deliver a vote request to the program's real `give_vote`."""
        candidate = request["candidate"]
        if voter.give_vote(request)["granted"]:
            self.say(f"{voter.name} votes for {candidate}.")
            self.restart_timer(voter)
            victory = f"{candidate} has two votes and becomes the leader of term {request['term']}."
            self.events.enter(TRAVEL_S, 0, self.end, (victory,))
        else:
            self.say(f"{voter.name} denies {candidate} its vote because it already voted for itself.")


def main(arguments: list[str]) -> int:
    """Show the election requested on the command line, and return the exit code."""
    match arguments:
        case ["equal"]:
            Election(lambda node: 1.0).run()
        case ["ranks"]:
            Election(lambda node: float(node.patience_s)).run()
        case ["random", seed]:
            lot = random.Random(seed)
            Election(lambda node: 1.0 + lot.random()).run()
        case _:
            print(with_python(__doc__))
            return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
