"""Traces in a simulated cluster: what they report, and that a node records nothing while nobody reads one."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ddb.config import Timing
from ddb.errors import DdbError
from ddb.protocol.commands import prepare
from ddb.protocol.messages import VoteRequest
from ddb.tracing.faults import FILE, HEAL_S, Faults
from ddb.tracing.traces import EVENTS_A_SECOND, RECORD_S
from tests.support.simulated import Simulated
from tests.support.trace_reader import Reader


class Writer:
    """Waits for a write."""

    connection = None
    reply_by = 1e6
    done = False

    def reply(self, body: bytes) -> None:
        self.done = True
        self.rev = json.loads(body)["rev"]

    def fail(self, error: DdbError) -> None:
        raise error


def write(sim: Simulated, name: str, value: str = "secret") -> int:
    """Write at the node `name`, and return the revision."""
    writer = Writer()
    command = prepare({"op": "put", "key": "hidden", "value": value})
    sim.cluster.hosts[name].happens(sim.node(name).engine.replica.writes.add, (*command, writer))
    sim.wait(lambda: writer.done)
    return writer.rev


def test_a_trace_shows_a_write_and_an_election_and_removes_its_hooks_when_closed() -> None:
    sim = Simulated(3)
    sim.settle()
    leader, (here, other) = sim.leader, sim.followers
    before = {name: vars(sim.node(name).engine.replica).copy() for name in sim.cluster.nodes}
    sends = {name: sim.node(name).engine.replica.state.send for name in sim.cluster.nodes}
    reader = Reader()
    traces = sim.node(here).service._traces
    sim.cluster.hosts[here].happens(traces.trace, ({}, reader))
    sim.run(1.0)

    assert all(member["answers"] for member in reader.told(event="state")[0]["members"])

    rev = write(sim, here)
    sim.run(1.5)
    for node, event, message, peer in [
        (here, "sent", "forward", leader), (leader, "received", "forward", here), (leader, "appended", None, None),
        (leader, "sent", "append", other), (other, "received", "append", leader), (other, "saved", None, None),
        (other, "sent", "append_reply", leader), (leader, "received", "append_reply", other),
        (leader, "committed", None, None), (leader, "sent", "commit", other), (other, "applied", None, None),
    ]:  # fmt: skip
        wanted = {"node": node, "event": event, **({"message": message, "peer": peer} if message else {})}
        assert [one for one in reader.told(**wanted) if one["first"] <= rev <= one["last"]], wanted
    numbers = [(event["node"], event["n"]) for event in reader.events if "n" in event]
    assert len(numbers) == len(set(numbers))
    assert "hidden" not in str(reader.events) and "secret" not in str(reader.events)

    traces._members[sim.node(other).identity.id].reply(
        b'{"ok":false,"error":"shutting_down","message":"It is leaving."}'
    )

    sim.cluster.hosts[leader].die(power=False)
    sim.wait(lambda: reader.told(event="received", message="vote_request", decision="grant"))
    sim.wait(lambda: reader.told(event="role", role="leader", term=sim.raft(here).term))
    sim.run(5.0)
    for node in (here, other):
        assert len(reader.told(event="disconnected", node=node, peer=leader)) == 1
        assert not reader.told(event="connected", node=node, peer=leader)
    assert [member["answers"] for member in reader.told(event="state")[-1]["members"]].count(True) >= 2

    reader.connection.on_close()
    sim.run(RECORD_S + 2.0)
    for name in (here, other):
        assert sim.node(name).engine.replica.state.send == sends[name]
        assert vars(sim.node(name).engine.replica).keys() == before[name].keys()


def test_a_trace_reports_a_gap_if_the_reader_is_slow_or_the_event_rate_is_too_high() -> None:
    sim = Simulated(1)
    sim.settle()
    node, reader = sim.node(sim.leader), Reader()
    traces = node.service._traces
    sim.cluster.hosts[sim.leader].happens(traces.trace, ({}, reader))
    sim.run(0.5)
    reader.is_writable = False
    write(sim, sim.leader)
    sim.run(2.0)
    reader.is_writable = True
    sim.run(0.5)
    (gap,) = reader.told(event="gap")
    assert gap["count"] > 4

    recorder = traces._recorder
    assert recorder is not None
    for _ in range(EVENTS_A_SECOND + 50):
        recorder._add("connected", peer="x")
    sim.run(0.5)
    assert len(reader.told(event="connected")) <= EVENTS_A_SECOND
    assert reader.told(event="gap")[-1]["count"] >= 50


def test_a_client_that_has_gone_gets_no_trace() -> None:
    sim = Simulated(1)
    sim.settle()
    reader, traces = Reader(), sim.node(sim.leader).service._traces
    reader.connection.sock = None
    traces.trace({}, reader)
    assert not traces._readers


def test_a_voter_says_why_it_refuses() -> None:
    sim = Simulated(3)
    sim.settle()
    here, other = sim.followers
    node = sim.node(here)
    recorder, raft = node.service._traces._new_recorder(), node.engine.replica.raft
    last_term, last_index = raft.log.last_entry

    def why(term: int, index: int, now: float) -> Any:
        m = VoteRequest(sim.node(other).identity.id, node.identity.id, term, last_term, index)
        return recorder._decision(m, now).get("why")

    later = node.loop.now() + 10  # when the leader has been silent for long
    assert why(raft.term + 1, last_index, node.loop.now()) == "leader"
    assert why(raft.term - 1, last_index, later) == "term"
    assert why(raft.term + 1, last_index - 1, later) == "log"
    assert why(raft.term + 1, last_index, later) is None
    raft.vote = "somebody"
    assert why(raft.term, last_index, later) == "voted"
    recorder.close()


def test_a_member_keeps_its_name_when_it_is_removed() -> None:
    sim = Simulated(3)
    sim.settle()
    here, other = sim.followers
    recorder = sim.node(here).service._traces._new_recorder()
    recorder._raft = Mock(config=Mock(member=lambda id: None))
    assert recorder._name(sim.node(other).identity.id) == other
    recorder.close()


@pytest.mark.slow
def test_an_explicitly_set_isolation_fault_lasts_until_it_is_cleared() -> None:
    sim = Simulated(3, timing=Timing(tick_s=0.1, heartbeat_s=0.2))
    sim.settle()
    name = sim.leader
    faults = Faults(sim.node(name).cluster.peers, sim.node(name).loop)
    sim.cluster.hosts[name].happens(faults.isolate, (1.0,))
    sim.cluster.hosts[name].happens(faults.set_isolated, (True,))
    sim.run(HEAL_S + 5.0)
    assert sim.raft(name).leader is None
    sim.cluster.hosts[name].happens(faults.set_isolated, (False,))
    sim.wait(lambda: sim.raft(name).leader is not None)


def test_an_isolated_leader_is_replaced_and_comes_back_by_itself() -> None:
    sim = Simulated(3)
    sim.settle()
    leader, (one, other) = sim.leader, sim.followers
    faults = Faults(sim.node(leader).cluster.peers, sim.node(leader).loop)
    sim.cluster.hosts[leader].happens(faults.isolate, (5.0,))
    sim.wait(lambda: sim.cluster.leader in (one, other))
    assert sim.raft(leader).leader is None
    rev = write(sim, one)
    assert sim.node(leader).engine.replica.machine.applied < rev
    sim.run(5.0)
    sim.settle()
    assert sim.node(leader).engine.replica.machine.applied == rev


@pytest.mark.slow
def test_a_trace_shows_the_uncommitted_entry_of_an_isolated_leader_until_it_is_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FILE, str(tmp_path / "faults"))
    sim = Simulated(3, timing=Timing(tick_s=0.1, heartbeat_s=0.2))
    sim.settle()
    old, here, reader = sim.leader, sim.followers[0], Reader()
    term, index = sim.raft(old).term, sim.raft(old).log.last_index + 1

    def fault(action: str, then_s: float) -> dict[str, Any]:
        """Returns the old leader as the trace shows it later."""
        sim.cluster.ask({"op": "fault", "name": old, "do": action}, at=here)
        sim.run(then_s)
        return next(member for member in reader.told(event="state")[-1]["members"] if member["name"] == old)

    sim.cluster.hosts[here].happens(sim.node(here).service._traces.trace, ({}, reader))
    sim.run(1.0)
    fault("isolate", 0.2)
    sim.cluster.ask({"op": "put", "key": "hidden", "value": "secret"}, at=old, timeout_s=1.0)
    for _ in range(3):
        shown = fault("prolong", HEAL_S - 5)
        assert shown["answers"] and shown["isolated"]
        assert shown["log"]["entries"][-1] == [index, term, "write"]
        assert (shown["log"]["persisted"], shown["log"]["commit"]) == (index, index - 1)
    assert not fault("prolong", HEAL_S + 3)["isolated"]
    (replaced,) = reader.told(event="replaced", node=old, first=index, last=index)
    assert [index, term + 1, "noop"] in replaced["log"]["entries"]
    assert fault("isolate", 1.0)["isolated"]
    assert not fault("heal", 1.0)["isolated"]
    assert "hidden" not in str(reader.events) and "secret" not in str(reader.events)


@pytest.mark.slow
def test_rare_writes_are_all_traced_and_frequent_ones_are_sampled() -> None:
    sim = Simulated(3)
    sim.settle()
    reader = Reader()
    sim.cluster.hosts[sim.leader].happens(sim.node(sim.leader).service._traces.trace, ({}, reader))
    sim.run(1.0)
    revs = [write(sim, sim.leader) for _ in range(3)]
    sim.run(3.0)
    assert [event["first"] for event in reader.told(event="appended", kind="write")] == revs
    for _ in range(200):
        write(sim, sim.leader)
    sim.run(3.0)
    assert len(reader.told(event="appended")) < 30


@pytest.mark.slow
def test_each_kind_of_write_is_traced_with_its_revision_and_expiries_are_traced_separately() -> None:
    sim = Simulated(3)
    sim.settle()
    here = sim.followers[0]
    reader = Reader()
    sim.cluster.hosts[here].happens(sim.node(here).service._traces.trace, ({}, reader))
    put = {"op": "put", "key": "k", "value": {"rev": 1}}
    replies = list[Any]()
    for request in (
        {"op": "batch", "ops": [put]},
        {"op": "txn", "then": [{"op": "get", "key": "k"}, put]},
        {"op": "queue_put", "queue": "q", "values": [{"rev": 1}, "x" * 500]},
        {"op": "queue_get", "queue": "q"},
        {"op": "queue_get", "queue": "q"},
        {"op": "session_open"},
        {"op": "lease_grant", "ttl": 2},
        {**put, "ttl": 3},
        {**put, "if": {"exists": False}},
    ):
        sim.run(1.5)
        sim.cluster.ask(request, at=here, done=replies.append)
    sim.run(10.0)
    revs = [reply["rev"] for reply in replies[:-1]]
    assert [event["last"] for event in reader.told(event="sent", message="forward_reply")] == revs
    assert [event["last"] for event in reader.told(event="appended", kind="write")][:-1] == revs
    assert len(reader.told(event="appended", kind="expiry")) >= 2
