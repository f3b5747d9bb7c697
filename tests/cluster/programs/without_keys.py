"""A node of ddb/cluster/ and Raft, and nothing else. Its log is in memory, and it applies no entry.

`python without_keys.py DIRECTORY` runs a registry and four such nodes, each on a thread, and prints what they achieve.
"""

from __future__ import annotations

import importlib
import sys
import threading
import time
from pathlib import Path

for name in ("state", "store", "replica.reads", "replica.writes", "replica.replica", "engine", "service", "node"):
    sys.modules[f"ddb.{name}"] = None  # from now on, importing it fails

# ruff: noqa: E402
from ddb.cluster import departure
from ddb.cluster.cluster import Application, Cluster
from ddb.cluster.identity import NodeIdentity
from ddb.config import NodeSettings
from ddb.discovery.founder_grant import Grant, GrantFile
from ddb.election import STRATEGIES
from ddb.errors import DdbError, Removed
from ddb.net.limits import Limits
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.messages import Configuration, HardState
from ddb.raft import Raft
from ddb.raftlog import RaftLog
from ddb.registry import Registry
from ddb.replica.replica_state import ReplicaState
from ddb.storage.data_directory import DataDirectory

TIMEOUT_S = 60.0
departure.APPLY_S = 0.0  # a leader that leaves would wait for another member to apply the log


def unused(*arguments):
    raise AssertionError("a cluster that is neither secured nor restored does not call this")


class BareNode:
    """It is also the service of its own port, where it only admits peers."""

    routes = {}  # noqa: RUF012

    def __init__(self, name, directory, registry):
        settings = NodeSettings(directory / name, registry=registry)
        system = OperatingSystem()
        self.loop = system.loop
        self.server = system.listen("127.0.0.1", 0, Limits())
        data = DataDirectory(settings.data_dir, ballast_bytes=1 << 16)
        identity = NodeIdentity(data, name, f"127.0.0.1:{self.server.address[1]}", self.loop.now())
        election = STRATEGIES[settings.election](settings.timing.election_timeout_s, system.rng)
        config = Configuration("", settings.election)
        self.raft = Raft(identity.id, name, RaftLog(unused), HardState(), config, election, self.loop.now())
        self.state = ReplicaState(self.raft, unused, self.loop.now())
        application = Application(
            disconnect_clients=lambda: None,
            key_count=lambda: 0,
            deliver=lambda message: self.raft.step(message, self.loop.now()),
            connected=self.state.connected,
            disconnected=lambda peer: self.state.disconnected(peer, self.loop.now()),
            configured=lambda config: None,
            stop_serving=lambda: None,
            can_answer=lambda: True,
            is_idle=lambda: True,
            ensure_administrator=unused,
            propose_config=unused,
        )
        self.cluster = Cluster(identity, self.state, settings, system, None, application)
        self.server.serve(self)
        self.loop.every(settings.timing.tick_s, self.tick)
        self.loop.on_turn.append(self.flush)
        self.cluster.start()
        self.ending = None
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        try:
            self.loop.run()
            self.ending = "left"
        except Removed:
            self.ending = "removed"
        finally:
            self.cluster.close()
            self.server.close()

    def request(self, request, responder):
        self.cluster.admission.admit(request, responder)

    def tick(self):
        now = self.loop.now()
        if self.cluster.may_take_part(now):
            self.raft.tick(now)
            self.cluster.tick(now)
            self.cluster.departure.tick()

    def flush(self):
        """Do what Raft asks for. Everything counts as saved at once."""
        now = self.loop.now()
        self.state.notice_leader(now)
        ready = self.raft.ready(now)
        if ready.batches or ready.hard_state:
            index, term = (ready.batches[-1].last, ready.batches[-1].term) if ready.batches else (0, 0)
            self.raft.saved(index, term, ready.hard_state, now)
            self.loop.post(lambda: None)  # Raft may have more to say now
        for message in (*ready.messages, *ready.after_save):
            self.cluster.peers.send(message)

    def names(self, voter):
        """The voters or the learners of the committed configuration."""
        config = self.raft.config_at(self.raft.commit)
        return " ".join(sorted(member.name for member in config.members if member.voter is voter))

    def remove(self, other):
        try:
            self.raft.change(self.raft.config.without(other.raft.id), 0)
        except DdbError:
            pass  # this node does not lead, or another change is under way


def start_registry(directory):
    system = OperatingSystem()
    server = system.listen("127.0.0.1", 0, Limits())
    file = GrantFile(directory)
    file.save(Grant())  # so it need not listen for a cluster that it may have forgotten
    server.serve(Registry(file))
    threading.Thread(target=system.loop.run, daemon=True).start()
    return server.address


def wait(condition, what=None):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"never: {what}"
        time.sleep(0.01)
    if what:
        print(what, flush=True)
    return result


def main(directory):
    try:
        importlib.import_module("ddb.state.kv")
    except ImportError:
        print("ddb.state can't be imported")
    registry = start_registry(directory / "registry")

    nodes = [BareNode("n1", directory, registry)]
    wait(lambda: nodes[0].names(voter=True) == "n1", "n1 has founded a cluster")

    nodes += [BareNode(name, directory, registry) for name in ("n2", "n3")]
    wait(lambda: all(node.names(voter=True) == "n1 n2 n3" for node in nodes), "the voters are n1 n2 n3")

    spare = BareNode("n4", directory, registry)
    wait(lambda: spare.names(voter=False) == "n4", "n4 is a spare")

    leader = wait(lambda: next((node for node in nodes if node.state.is_leader), None))
    nodes.remove(leader)
    leader.loop.post(leader.cluster.leave)
    staying = " ".join(node.raft.name for node in (*nodes, spare))
    wait(
        lambda: leader.ending == "left" and spare.names(voter=True) == staying,
        "the leader has left, and n4 votes in its place",
    )

    def has_ended_after_removal():
        for node in (*nodes, spare):
            node.loop.post(node.remove, nodes[0])
        return nodes[0].ending == "removed"

    wait(has_ended_after_removal, "a removed member has ended")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
