"""Runs a whole cluster of the program and tests it from a client's point of view."""

import time
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from course.checker.differences import difference, flaw_in_list, flaw_in_reply, flaw_in_request
from course.checker.inspected import Inspected
from course.checker.machine import DDB
from course.checker.network import Network, Relay
from course.checker.processes import NAMES
from course.checker.raft_messages import is_raft, members_in
from course.checker.story import Blocked, Interrupted, Message, Stalled, Wrong, setup, show

SETTLE_S = 3.0  # how long to wait for the expected value, since a follower may lag slightly
ELECTION_S = 20.0  # how long a cluster may go without a leader, allowing for a slow machine
NOTHING_DONE = ("no_leader", "not_leader")  # errors that guarantee that the client's write had no effect


def get(key: object) -> Message:
    """Build a request that reads a key."""
    return {"op": "get", "key": key}


def put(key: str, value: object, **fields: object) -> Message:
    """Build a request that writes a key."""
    return {"op": "put", "key": key, "value": value, **fields}


def incr(key: str, **fields: object) -> Message:
    """Build a request that increments a key."""
    return {"op": "incr", "key": key, **fields}


def leader_in(status: Message | None) -> str | None:
    """Return the name of the leader in a `status` reply, or None if there isn't one."""
    leader = (status or {}).get("leader")
    return str(leader.get("name")) if isinstance(leader, dict) else None


def _compare_names(expected: Collection[str], actual: Collection[str]) -> str:
    missing, extra = Counter(expected) - Counter(actual), Counter(actual) - Counter(expected)
    return " ".join([*(f"{name} is missing." for name in missing), *(f"There is an extra {name}." for name in extra)])


class Cluster(Inspected):
    """Runs the registry and three nodes, or a single server for version 1.0."""

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = ("n1",) if version == "1.0" and program != DDB else ("registry", *NAMES)
        self._has_had_a_leader = False

    def arguments(self, name: str) -> list[str]:
        """Return the command-line arguments for a process. They differ for version 1.0 and for ddb itself."""
        if self.program != DDB:
            return [self.addresses[name]] if self.version == "1.0" else super().arguments(name)
        module = "ddb.registry" if name == "registry" else "ddb.node"
        arguments = [module, "--port", self.addresses[name].split(":")[1], "--data-dir", name]
        if name != "registry":
            arguments += ["--name", name, "--ballast", "1", "--expect", str(len(NAMES))]
            arguments += ["--registry", self.registry_of(name)]
        return arguments

    def ask(self, name: str, request: Message) -> Message | None:
        """Send a client request and add it to the story. Return the reply, or None if there isn't one."""
        reply = self.call(name, request)
        self.story.tell_of_client(name, request, reply)
        return reply

    def ask_patiently(self, name: str, request: Message) -> Message | None:
        """Like `ask`, but retry while the node replies `no_leader` or `not_leader`."""
        reply = None

        def is_answered() -> bool:
            nonlocal reply
            reply = self.ask(name, request)
            return (reply or {}).get("error") not in NOTHING_DONE

        self.poll(is_answered, ELECTION_S)
        return reply

    @setup()
    def do(self, name: str, request: Message, settle_s: float = SETTLE_S) -> Message:
        """Retry a request until the reply is `ok`. Use this for steps that the rest of the scenario depends on."""
        return self.expect(name, request, {"ok": True}, settle_s)

    def open_session(self, name: str) -> object:
        """Open a session on a node and return the client ID."""
        reply = self.do(name, {"op": "session_open"})
        if flaw := difference({"client": object}, reply):
            raise Blocked(f"The reply to `session_open` is malformed. {flaw}")
        return reply["client"]

    def expect(self, name: str, request: Message, expected: Message, settle_s: float = SETTLE_S) -> Message:
        """Retry a request for up to `settle_s`, until the reply has the `expected` fields."""
        return self.expect_that(name, request, partial(difference, expected), show(expected), settle_s)

    def expect_names(
        self, name: str, request: Message, field: str, names: Collection[str], settle_s: float = SETTLE_S
    ) -> None:
        """Retry a request until the list in the reply's `field` contains exactly these `names`."""

        def compare(reply: Message) -> str:
            return flaw_in_list(reply, field, "name") or _compare_names(names, [one["name"] for one in reply[field]])

        self.expect_that(name, request, compare, f"{field}: {', '.join(names)}", settle_s)

    def expect_that(
        self, name: str, request: Message, compare: Callable[[Message], str], expected: str, settle_s: float
    ) -> Message:
        """Retry a request until `compare` finds no difference in the reply. Raise Wrong after `settle_s`."""
        reply: Message = {}

        def is_final() -> bool:
            nonlocal reply
            reply = self.ask_patiently(name, request) or {}
            return not compare(reply) or reply.get("error") == "bad_request"  # retrying can't fix a bad request

        self.poll(is_final, settle_s)
        if reply and not compare(reply):
            return reply
        wrong = f"sent to {name}:  {show(request)}\nexpected:    {expected}\ngot:         "
        if not reply:
            raise Blocked(f"{wrong}no reply")
        if reply.get("error") in NOTHING_DONE and not self._has_had_a_leader:
            raise Blocked(f"The checker waited for the cluster to elect a leader.\n{wrong}{show(reply)}")
        failure = Interrupted if reply.get("error") == "timeout" else Wrong
        raise failure(f"{wrong}{show(reply)}\ndifference:  {compare(reply)}")

    @setup()
    def leader(self, among: Collection[str] = NAMES) -> tuple[str, list[str]]:
        """Wait until the running nodes agree that one of them is the leader. Return the leader and its followers."""
        running = [name for name in among if self.is_running(name) and name not in self.frozen]
        named: dict[str, str | None] = {}

        def agreed() -> str | None:
            named.update({name: leader_in(self.call(name, {"op": "status"})) for name in running})
            leader, *rivals = set(named.values())
            return leader if leader in running and not rivals else None

        leader = self.poll(agreed, ELECTION_S)
        if leader is None:
            opinions = ", ".join(f"{name} reported {other or 'no leader'}" for name, other in named.items())
            raise Stalled(f"The running nodes ({', '.join(running)}) did not agree on a live leader: {opinions}.")
        self.story.tell(f"{', '.join(running)} agreed that {leader} was the leader.")
        self._has_had_a_leader = True
        return leader, [name for name in running if name != leader]


class CourseCluster(Cluster):
    """A cluster for scenarios that apply only to the course's programs, not to ddb itself."""


class GrowingCluster(Cluster):
    """A cluster that new nodes can join."""

    def add(self, *names: str) -> None:
        """Start new nodes. The registry is the only other process whose address they are given."""
        for name in names:
            self.move(name)
        self.start(*names)

    def expect_members(self, name: str, members: list[str], settle_s: float = ELECTION_S) -> None:
        """Poll a node's `status` until it lists these members."""

        def compare(reply: Message) -> str:
            return difference({"members": list}, reply) or _compare_names(members, members_in(reply) or ())

        self.expect_that(name, {"op": "status"}, compare, f'"members":{show(members)}', settle_s)


class NetworkedCluster(Cluster):
    """Three nodes whose messages pass through a network that the checker controls."""

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = NAMES
        self.relay = Relay(self.addresses)
        self.network = Network(self.addresses, self._deliver)

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.network.close()

    def registry_of(self, name: str) -> str:
        """Return the address of the fake registry that the network provides for this node."""
        return self.network.registries[name]

    def _deliver(self, sender: str, receiver: str, request: Message) -> Message | None:
        has_terms = is_raft(request) and self.version != "3.0"  # version 3.0 has a different `append`
        self.note_request(sender, request, flaw_in_request(request) if has_terms else "")
        reply = self.relay.deliver(sender, receiver, request)
        if reply is not None and has_terms:
            self.note_reply(receiver, request, reply, flaw_in_reply(request, reply))
        self.story.traffic.add(time.monotonic(), sender, receiver, request, reply)
        self.story.logs.saw(sender, receiver, request, reply)
        return reply

    def isolate(self, name: str) -> None:
        """Cut a node off from the other nodes. Clients can still reach it."""
        self.story.tell(f"A partition cut {name} off from the other nodes.")
        self.relay.isolate([name])

    def heal(self) -> None:
        """Let all messages through again."""
        self.story.tell("The network healed.")
        self.relay.heal()
