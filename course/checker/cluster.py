"""A whole cluster of the program, seen as its clients see it."""

from collections.abc import Callable, Collection
from pathlib import Path

from course.checker.machine import DDB
from course.checker.network import Network, Relay
from course.checker.processes import NAMES, Processes
from course.checker.raft_messages import members_in
from course.checker.story import Interrupted, Message, Wrong, show

SETTLE_S = 3.0  # a wrong value may become right for so long, because a follower is a moment behind
ELECTION_S = 20.0  # for so long, a cluster may be without a leader, on a slow machine
NOTHING_DONE = ("no_leader", "not_leader")  # the errors after which a client knows that its write was not done


def get(key: object) -> Message:
    """The request that reads a key."""
    return {"op": "get", "key": key}


def put(key: str, value: object, **fields: object) -> Message:
    """The request that writes a key."""
    return {"op": "put", "key": key, "value": value, **fields}


def incr(key: str, **fields: object) -> Message:
    """The request that adds 1 to a key."""
    return {"op": "incr", "key": key, **fields}


def has_fields(reply: Message, expected: Message) -> bool:
    """Whether a reply has the `expected` fields. It may have more."""
    return all(field in reply and reply[field] == value for field, value in expected.items())


def leader_in(status: Message | None) -> str | None:
    """The name of the leader in a reply to `status`."""
    leader = (status or {}).get("leader")
    return str(leader.get("name")) if isinstance(leader, dict) else None


class Cluster(Processes):
    """The registry and three nodes. Version 1.0 has one server instead."""

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = ("n1",) if version == "1.0" and program != DDB else ("registry", *NAMES)

    def arguments(self, name: str) -> list[str]:
        """The arguments of one process. Version 1.0 and ddb itself take other ones."""
        if self.program != DDB:
            return [self.addresses[name]] if self.version == "1.0" else super().arguments(name)
        module = "ddb.registry" if name == "registry" else "ddb.node"
        arguments = [module, "--port", self.addresses[name].split(":")[1], "--data-dir", name]
        if name != "registry":
            arguments += ["--name", name, "--ballast", "1", "--expect", str(len(NAMES))]
            arguments += ["--registry", self.registry_of(name)]
        return arguments

    def ask(self, name: str, request: Message) -> Message | None:
        """The reply to a client's request. None if there is none."""
        reply = self.call(name, request)
        self.story.tell_of_client(name, request, reply)
        return reply

    def ask_patiently(self, name: str, request: Message) -> Message | None:
        """The same as `ask`, but while the node knows no leader, ask again."""
        reply = None

        def is_answered() -> bool:
            nonlocal reply
            reply = self.ask(name, request)
            return (reply or {}).get("error") not in NOTHING_DONE

        self.poll(is_answered, ELECTION_S)
        return reply

    def expect(self, name: str, request: Message, expected: Message, settle_s: float = SETTLE_S) -> Message:
        """Ask until the reply has the `expected` fields, at most for `settle_s`."""
        return self.expect_that(name, request, lambda reply: has_fields(reply, expected), show(expected), settle_s)

    def expect_names(
        self, name: str, request: Message, field: str, names: Collection[str], settle_s: float = SETTLE_S
    ) -> None:
        """Ask until the list in a `field` of the reply has exactly these `names`."""

        def is_right(reply: Message) -> bool:
            return sorted(item["name"] for item in reply.get(field, ())) == sorted(names)

        self.expect_that(name, request, is_right, f"{field}: {', '.join(names)}", settle_s)

    def expect_that(
        self, name: str, request: Message, is_right: Callable[[Message], bool], expected: str, settle_s: float
    ) -> Message:
        """Ask until the reply `is_right`. Raise Wrong if it is not so after `settle_s`."""
        reply: Message = {}

        def is_final() -> bool:
            nonlocal reply
            reply = self.ask_patiently(name, request) or {}
            return is_right(reply) or reply.get("error") == "bad_request"  # a wrong request stays wrong

        self.poll(is_final, settle_s)
        if reply and is_right(reply):
            return reply
        failure = Interrupted if reply.get("error") == "timeout" else Wrong
        raise failure(f"sent to {name}:  {show(request)}\nexpected:    {expected}\ngot:         {show(reply or None)}")

    def leader(self, among: Collection[str] = NAMES) -> tuple[str, list[str]]:
        """Wait until the nodes that run name the same leader, which is one of them. Return it and the others."""
        running = [name for name in among if self.is_running(name) and name not in self.frozen]
        named: dict[str, str | None] = {}

        def agreed() -> str | None:
            named.update({name: leader_in(self.call(name, {"op": "status"})) for name in running})
            leader, *rivals = set(named.values())
            return leader if leader in running and not rivals else None

        leader = self.poll(agreed, ELECTION_S)
        if leader is None:
            opinions = ", ".join(f"{name} names {other or 'nobody'}" for name, other in named.items())
            raise Wrong(f"{', '.join(running)} run, and should agree on a leader. But {opinions}.")
        self.story.tell(f"{', '.join(running)} agree that {leader} leads.")
        return leader, [name for name in running if name != leader]


class GrowingCluster(Cluster):
    """The same, and more nodes can join."""

    def add(self, *names: str) -> None:
        """Start new nodes, which are told only the address of the registry."""
        for name in names:
            self.move(name)
        self.start(*names)

    def expect_members(self, name: str, members: list[str], settle_s: float = ELECTION_S) -> None:
        """Ask a node for its `status`, until that names these members."""
        expected = f'"members":{show(members)}'
        self.expect_that(name, {"op": "status"}, lambda reply: members_in(reply) == members, expected, settle_s)


class NetworkedCluster(Cluster):
    """Three nodes whose messages pass through the check's network."""

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = NAMES
        self.relay = Relay(self.addresses)
        self.network = Network(self.addresses, self._deliver)

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.network.close()

    def registry_of(self, name: str) -> str:
        """The network plays the registry."""
        return self.network.registries[name]

    def _deliver(self, sender: str, receiver: str, request: Message) -> Message | None:
        reply = self.relay.deliver(sender, receiver, request)
        self.story.logs.saw(sender, receiver, request, reply)
        return reply

    def isolate(self, name: str) -> None:
        """Cut a node off from the other nodes. Clients still reach it."""
        self.story.tell(f"A partition cuts {name} off from the other nodes.")
        self.relay.isolate([name])

    def heal(self) -> None:
        """Let all messages through again."""
        self.story.tell("The network heals.")
        self.relay.heal()
