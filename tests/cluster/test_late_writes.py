"""A write that was given up never comes back, and a pipeline keeps its order, though the network holds bytes and
delivers them later. tests/client/transport/test_deadlines.py has the client's decisions step by step."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time

import pytest

import ddb
from ddb import aio, errors
from ddb.client.transport.attempts import next_attempt
from ddb.client.transport.failover import Call
from ddb.service.deadlines import AHEAD_MS_MAX
from tests.support.either_client import Program
from tests.support.proving import few
from tests.support.proxy import Proxy
from tests.support.simulated_tests import simulated
from tests.support.timeouts import HANG_S

KEY = 'jobs/"new"\\ 🙂'


def assert_refused(reply):
    assert (reply.get("error"), reply.get("resend")) == ("overloaded", True)


class Held:
    """Keeps what the one open connection of the program sends, as a proxy may. With `hang_up`, it then breaks it."""

    def __init__(self, sim, hang_up):
        (self._socket,) = sim.loop().host.ends.values()
        self._sim = sim
        self._pieces = []
        self._socket.flows["up"].put = self._pieces.append
        if hang_up:
            sim.clock.after(0.01, self._socket.host, self._socket.end, "Connection reset by peer")

    async def assert_refused(self):
        """Deliver the write at once. The node must refuse it, and keep the value "new"."""
        sim = self._sim
        sim.asked.clear()
        del self._socket.flows["up"].put
        self._socket.flows["up"].put(self._pieces[0])
        await sim.until(lambda: sim.asked and sim.asked[0].responder.done)
        assert_refused(sim.asked[0].reply)
        assert (await sim.operate(op="get", key=KEY))["value"] == "new"


GIVEN_UP = {
    "delete_prefix": lambda db: db.delete_prefix("jobs/"),
    "repeated put": lambda db: db.put(KEY, "old", repeat=True),
    "repeated delete": lambda db: db.delete(KEY, repeat=True),
    "put": lambda db: db.put(KEY, "old"),
}


@pytest.mark.parametrize("hang_up", [True, False])
@pytest.mark.parametrize("write", GIVEN_UP)
@simulated()
async def test_an_abandoned_write_that_arrives_late_does_not_overwrite_a_newer_one(sim, write, hang_up):
    db = sim.connect(exactly_once=write == "delete_prefix")
    await db.put(KEY, "first")
    held = Held(sim, hang_up)
    with pytest.raises(errors.OutcomeUnknown) if write == "put" else contextlib.nullcontext():
        await GIVEN_UP[write](db)
    await sim.operate(op="put", key=KEY, value="new")
    await held.assert_refused()


@pytest.mark.slow
@pytest.mark.parametrize("write", few(["put", "delete_prefix"]))
def test_a_write_abandoned_by_the_blocking_client_is_refused_if_it_arrives_late(alone, client, write):
    options = {"discover": False, "timeout_s": HANG_S, "exactly_once": write == "delete_prefix"}
    with Proxy(alone.addresses) as proxy, ddb.connect(proxy.address, **options) as db:
        db.put(KEY, "first")
        proxy.hold()
        with pytest.raises(errors.OutcomeUnknown) if write == "put" else contextlib.nullcontext():
            GIVEN_UP[write](db)
        client.put(KEY, "new")
        assert_refused(proxy.deliver()[-1])
    assert client[KEY] == "new"


@pytest.mark.slow
def test_a_write_that_was_held_across_a_restart_is_refused(alone, client):
    with Proxy(alone.addresses) as proxy, ddb.connect(proxy.address, discover=False, timeout_s=HANG_S) as db:
        db.put(KEY, "first")
        db._cluster.pace.write_s = HANG_S / 4  # so the deadline has not passed after the restart
        proxy.hold()
        call = Call(db._cluster, {"op": "put", "key": KEY, "value": "old"}, None, HANG_S, time.monotonic, None)
        db._connections._exchange(next_attempt(proxy.address, [call]))  # the whole call would wait for the deadline
        alone.nodes[0].restart()
        alone.client(timeout_s=HANG_S).put(KEY, "new")
        assert_refused(proxy.deliver()[-1])
        assert db[KEY] == "new"


@pytest.mark.parametrize("writer", ["the same client", "another client"])
@simulated()
async def test_a_cancelled_write_does_not_undo_the_next_one(sim, writer):
    async with sim.connect() as db:
        await db.put(KEY, "first")
        held = Held(sim, hang_up=True)
        old = asyncio.create_task(db.put(KEY, "old"))
        await asyncio.sleep(0.005)
        old.cancel()
        await asyncio.wait([old])
        if writer == "the same client":
            await db.put(KEY, "new", repeat=True)
        else:
            await db.close()
            await sim.operate(op="put", key=KEY, value="new")
        await held.assert_refused()


@pytest.mark.slow
@pytest.mark.parametrize("paused_s", [0.1, 0.5, 1.3, 3.0])
@pytest.mark.parametrize("exactly_once", [True, False])
@simulated()
async def test_a_pipeline_keeps_its_order_across_a_pause_of_the_node(sim, exactly_once, paused_s):
    db = sim.connect(exactly_once=exactly_once, timeout_s=30)
    first = await db.put(KEY, "first")
    db._cluster.pace._byte_s = 0.0  # as on a fast link, so the deadline passes within the pause
    sim.line().bytes_per_s = 2_000_000
    sim.clock.after(0.02, None, sim.pause, "n1", paused_s)  # some of the writes have arrived by then
    async with db.pipeline() as pipe:
        for number in range(60):
            pipe.put(KEY, [number, "x" * 2_000])
        last = pipe.get(KEY)
    assert [change.value[0] for change in await db.history(key=KEY, from_rev=first.rev + 1)] == list(range(60))
    assert last.result.value[0] == 59


@simulated(3)
async def test_a_session_write_is_refused_until_the_write_it_depends_on_is_applied(sim):
    db = sim.connect()

    async def put(client, seq, **fields):
        sim.asked.clear()
        with contextlib.suppress(errors.DdbError):
            request = {"op": "put", "key": KEY, "value": seq, "client": client, "seq": seq, **fields}
            await db.call(request, at=sim.address(sim.followers[0]), timeout_s=0.1)
        return sim.asked[0].reply

    one, other = [(await db.call({"op": "session_open"}))["client"] for _ in range(2)]
    assert_refused(await put(other, 2, after=[one, 1]))
    assert (await put(one, 1))["version"] == 1
    assert (await put(other, 2, after=[one, 1]))["version"] == 2
    assert (await put(other, 2, after=[one, 9]))["version"] == 2, "a repetition gets the first reply"
    for wrong in (7, [one], [one, "1"], [one, 0], [one, True]):
        assert (await put(other, 3, after=wrong))["error"] == "bad_request"
    for node in sim.cluster.nodes:
        sim.kill(node, restart_s=0.1)
    assert (await db.get(KEY)).version == 2, "the log is replayed in the same way"


def test_a_deadline_must_be_within_the_next_hour_on_the_node_clock(alone):
    node = alone.nodes[0]
    clock = node.ask(HANG_S, op="ping")["clock"]

    def put(deadline):
        return node.ask(HANG_S, op="put", key=KEY, value=1, deadline=deadline)

    assert put(clock + AHEAD_MS_MAX)["ok"] and put(None)["ok"]
    for passed_or_foreign in (clock, 0, -1, clock + 2 * AHEAD_MS_MAX, 10**30):
        assert_refused(put(passed_or_foreign))
    for wrong in (True, "soon", clock + 1000.5, [clock]):
        assert put(wrong)["error"] == "bad_request"


@pytest.mark.slow
def test_secured_clients_work_over_a_high_latency_link(cluster):
    near = cluster(1, secure=True).client(timeout_s=HANG_S)
    near.put("ready", True)
    options = {"credentials": near._cluster.credentials, "discover": False}
    with Proxy(near.given[0], round_trip_s=0.5) as proxy, contextlib.ExitStack() as stack:
        programs = [stack.enter_context(contextlib.closing(Program(module, **options))) for module in (ddb, aio)]
        calls = [do.start(functools.partial(do.connect(proxy.address).put, KEY, "far")) for do in programs]
        assert sorted(call.result().version for call in calls) == [1, 2]
