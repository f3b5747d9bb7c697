"""The client cleans up after a failed call, even if the program closes it right after the error."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

import ddb
from ddb import errors
from ddb.client.generated.client import Client
from tests.client.test_exactly_once import VALUE, Message, Program, Relay, do  # noqa: F401
from tests.client.timing import HANG_S, HOUR_S, each_request_takes
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, wait

# ruff: noqa: F811


@pytest.fixture
def relay(alone: Cluster, client: Client) -> Iterator[Relay]:
    with Relay(alone.nodes[0]) as one:
        yield one


def refuse_after(op: str, relay: Relay, has_healed: Callable[[], bool]) -> None:
    """Let the relay have no leader after the first request with `op`, until `has_healed()`."""

    def answer(request: Message) -> Message:
        is_refused = op in relay.ops[:-1] and request["op"] != "status" and not has_healed()
        return failure("no_leader") if is_refused else relay.passed_on(request)

    relay.answer = answer


def lose_reply(db: Any, op: str) -> None:
    """Let the first call with `op` raise Timeout, though the cluster has applied it."""
    call = db._connections.call

    async def later(reply: Awaitable[Any]) -> None:
        await reply
        raise errors.Timeout("The reply came too late.")

    def losing(request: Message, *rest: Any) -> Any:
        reply = call(request, *rest)
        if request["op"] != op:
            return reply
        db._connections.call = call
        if inspect.isawaitable(reply):
            return later(reply)
        raise errors.Timeout("The reply came too late.")

    db._connections.call = losing


@pytest.mark.parametrize("ending", ["close", "go on"])
def test_an_item_is_put_back_once_after_a_get_that_failed(
    do: Program, relay: Relay, client: Client, ending: str
) -> None:
    client.queue("q").put(VALUE)
    db = do.connect(relay.address, discover=False, exactly_once=False)
    healed = threading.Event()
    refuse_after("txn", relay, healed.is_set)
    lose_reply(db, "txn")
    with pytest.raises(errors.Timeout):
        do(db.queue("q").get(wait_s=0))
    wait(lambda: relay.ops.count("txn") > 1, HANG_S)
    healed.set()
    if ending == "close":
        do(db.close())
    else:
        wait(client.queue("q").size, HANG_S)
    assert client.queue("q").get(wait_s=0) == VALUE
    do(db.close())
    assert client.queue("q").size() == 0


def test_a_get_that_is_under_way_at_close_loses_no_item(do: Program, relay: Relay, client: Client) -> None:
    def answer(request: Message) -> Message:
        reply = relay.passed_on(request)
        if request["op"] == "txn":
            wait(lambda: db._closing, HANG_S)
            return failure("timeout") if relay.ops.count("txn") < 3 else reply
        return reply

    client.queue("q").put(VALUE)
    relay.answer = answer
    db = do.connect(relay.address, discover=False)
    getting = do.start(db.queue("q").get)
    wait(lambda: "txn" in relay.ops, HANG_S)
    do(db.close())
    assert getting.result() == VALUE


def test_an_item_that_can_not_be_put_back_is_named_in_a_warning(
    do: Program, relay: Relay, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    client.queue("q").put(VALUE)
    (key,) = client.keys("ddb/queue/q/item/")
    db = do.connect(relay.address, discover=False, unreachable_s=0)
    refuse_after("txn", relay, lambda: False)
    lose_reply(db, "txn")
    with pytest.raises(errors.Timeout):
        do(db.queue("q").get(wait_s=0))
    relay.close()
    do(db.close())
    assert caplog.text.count(f"{key} of the queue 'q' may be lost") == 1


def test_a_lasting_barrier_does_not_stay_after_a_hold_that_failed(do: Program, relay: Relay, client: Client) -> None:
    db = do.connect(relay.address, discover=False, exactly_once=False)

    def answer(request: Message) -> Message:
        if request["op"] == "delete" and not db._closing:
            return failure("no_leader")
        return relay.passed_on(request)

    relay.answer = answer
    lose_reply(db, "put")
    with pytest.raises(errors.Timeout):
        do(db.barrier("b").hold())
    do(db.close())
    assert client.barrier("b").wait(0)


def test_close_takes_its_timeout_while_a_node_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    def answer(request: Message) -> Message:
        if request["op"] in ("lease_revoke", "session_close") and server.ops.count(request["op"]) < 4:
            return failure("no_leader")
        return {"ok": True, "lease": 5, "client": 6, "value": 1, "rev": 7}

    with FakeServer(answer) as server:
        each_request_takes(100, server, monkeypatch)
        with ddb.connect(server.address, discover=False, timeout_s=HOUR_S) as db:
            db.lease(HOUR_S).keep()
            db.counter("n").incr()
        assert server.ops.count("lease_revoke") == server.ops.count("session_close") == 4
