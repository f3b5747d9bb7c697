"""A write that was given up never comes back, and a pipeline keeps its order: real nodes, behind a proxy that holds
bytes and delivers them later. tests/client/test_deadlines.py has the client's decisions on a simulated clock."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import time

import pytest

import ddb
from ddb import aio, errors
from ddb.client.retry import Call, together
from ddb.net.loop import PAUSE_S
from ddb.service.deadlines import AHEAD_MS_MAX
from tests.support.harness import wait
from tests.support.proving import few
from tests.support.proxy import Proxy
from tests.support.talk import Talk
from tests.support.timeouts import HANG_S

KEY = 'jobs/"new"\\ 🙂'


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request):
    """Connects either client. Returns it, and a function that gives the result of one of its calls."""
    with asyncio.Runner() as runner, contextlib.ExitStack() as closing:

        def done(result):
            return runner.run(result) if inspect.iscoroutine(result) else result

        def connect(address, **options):
            db = (ddb if request.param == "blocking" else aio).connect(address, timeout_s=HANG_S, **options)
            closing.callback(lambda: done(db.close()))
            return db, done

        yield connect


@pytest.fixture
def proxy(alone, client):
    with Proxy(alone.addresses) as proxy:
        yield proxy


def assert_refused(replies):
    """The write is the last request that the proxy has held."""
    assert (replies[-1].get("error"), replies[-1].get("resend")) == ("overloaded", True)


GIVEN_UP = {
    "delete_prefix": lambda db: db.delete_prefix("jobs/"),
    "repeated put": lambda db: db.put(KEY, "old", repeat=True),
    "repeated delete": lambda db: db.delete(KEY, repeat=True),
    "put": lambda db: db.put(KEY, "old"),
}


@pytest.mark.parametrize(
    ("write", "hang_up"),
    [*((write, True) for write in GIVEN_UP), *few([("delete_prefix", False), ("repeated put", False)])],
)
def test_a_write_that_was_given_up_does_not_undo_the_write_of_another_client(connect, proxy, client, write, hang_up):
    db, done = connect(proxy.address, discover=False, exactly_once=write == "delete_prefix")
    done(db.put(KEY, "first"))
    proxy.hold(hang_up)
    with pytest.raises(errors.OutcomeUnknown) if write == "put" else contextlib.nullcontext():
        done(GIVEN_UP[write](db))
    client.put(KEY, "new")
    assert_refused(proxy.deliver())
    assert client[KEY] == "new"


def test_a_write_that_was_held_across_a_restart_is_refused(cluster):
    one = cluster(1)
    with Proxy(one.addresses) as proxy, ddb.connect(proxy.address, discover=False, timeout_s=HANG_S) as db:
        db.put(KEY, "first")
        db._known.pace.write_s = HANG_S / 4  # so the deadline has not passed after the restart
        proxy.hold(hang_up=True)
        call = Call(db._known, {"op": "put", "key": KEY, "value": "old"}, None, HANG_S, time.monotonic, None)
        db._connections._exchange(together(proxy.address, [call]))  # the whole call would wait for the deadline
        one.nodes[0].restart()
        one.client(timeout_s=HANG_S).put(KEY, "new")
        assert_refused(proxy.deliver())
        assert db[KEY] == "new"


@pytest.mark.parametrize("writer", ["the same client", "another client"])
def test_a_cancelled_write_does_not_undo_the_next_one(proxy, client, writer):
    async def work():
        async with aio.connect(proxy.address, discover=False, timeout_s=HANG_S) as db:
            await db.put(KEY, "first")
            proxy.hold(hang_up=True)
            old = asyncio.create_task(db.put(KEY, "old"))
            await asyncio.to_thread(wait, lambda: proxy.held, HANG_S)
            old.cancel()
            await asyncio.wait([old])
            old.cancelled() or old.exception()
            if writer == "the same client":
                await db.put(KEY, "new", repeat=True)

    asyncio.run(work())
    if writer == "another client":
        client.put(KEY, "new")
    assert_refused(proxy.deliver())
    assert client[KEY] == "new"


@pytest.mark.parametrize("exactly_once", [True, False])
def test_a_pipeline_keeps_its_order_across_a_pause_of_the_node(connect, alone, client, exactly_once):
    node = alone.nodes[0]
    db, done = connect(node.address, exactly_once=exactly_once)
    first = done(db.put(KEY, "first"))
    db._known.pace._byte_s = 0.0  # as on a fast link, so the deadline passes within the pause
    pipe = db.pipeline()
    for number in range(60):
        pipe.put(KEY, [number, "x" * 20_000])
    last = pipe.get(KEY)
    node.stop_signal()
    waking = threading.Timer(1.3 if exactly_once else 2 * PAUSE_S, node.cont)
    waking.start()
    try:
        done(pipe.send())
    finally:
        waking.join()
    assert [change.value[0] for change in client.history(key=KEY, from_rev=first.rev + 1)] == list(range(60))
    assert last.result.value[0] == 59


def test_a_write_of_a_session_waits_for_the_one_that_it_names(cluster):
    three = cluster(3)
    with Talk(three.followers()[0].address) as talk:

        def put(client, seq, **fields):
            return talk.ask(op="put", key=KEY, value=seq, client=client, seq=seq, **fields)

        one, other = (talk.ask(op="session_open")["client"] for _ in range(2))
        assert_refused([put(other, 2, after=[one, 1])])
        assert put(one, 1)["version"] == 1
        assert put(other, 2, after=[one, 1])["version"] == 2
        assert put(other, 2, after=[one, 9])["version"] == 2, "a repetition gets the first reply"
        for wrong in (7, [one], [one, "1"], [one, 0], [one, True]):
            assert put(other, 3, after=wrong)["error"] == "bad_request"
    for node in three.nodes:
        node.kill()
    three.start_nodes()
    assert three.client(timeout_s=HANG_S).get(KEY).version == 2, "the log is replayed in the same way"


def test_a_deadline_must_be_a_moment_in_the_next_hour_of_the_nodes_clock(alone):
    node = alone.nodes[0]
    clock = node.ask(HANG_S, op="ping")["clock"]

    def put(deadline):
        return node.ask(HANG_S, op="put", key=KEY, value=1, deadline=deadline)

    assert put(clock + AHEAD_MS_MAX)["ok"] and put(None)["ok"]
    for passed_or_foreign in (clock, 0, -1, clock + 2 * AHEAD_MS_MAX, 10**30):
        assert_refused([put(passed_or_foreign)])
    for wrong in (True, "soon", clock + 1000.5, [clock]):
        assert put(wrong)["error"] == "bad_request"


def test_a_secured_client_works_far_from_its_node(connect, cluster):
    one = cluster(1, secure=True)
    near = one.client(timeout_s=HANG_S)
    near.put("ready", True)
    with Proxy(near.given[0], round_trip_s=0.5) as proxy:
        db, done = connect(proxy.address, credentials=near._known.credentials, discover=False)
        assert done(db.put(KEY, "far")).version == 1
