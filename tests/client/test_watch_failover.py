"""A watch goes on at another node: each change once, in order, and given up only if no node keeps it."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import errors
from ddb.client.aio import watch as aio_watch
from ddb.client.aio.watch import Feed, Watch
from ddb.client.results import Event
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Failed
from tests.support.proving import examples, size
from tests.support.simulated_tests import play_alone

A, B, C = "a:1", "b:2", "c:3"


Message = dict[str, Any]


def now() -> float:
    return asyncio.get_running_loop().time()


class Log:
    """The changes of a cluster, some entries with several; what a node that has applied `upto` tells of them."""

    def __init__(self, sizes: list[int]) -> None:
        self.messages: list[Message] = [
            {
                "event": "put",
                "key": f"k{n}",
                "value": n,
                "rev": rev,
                "version": 1,
                **({"more": True} if n < size - 1 else {}),
            }
            for rev, size in enumerate(sizes, start=2)
            for n in range(size)
        ]
        self.last = len(sizes) + 1

    def since(self, rev: int) -> list[Message]:
        return [message for message in self.messages if message["rev"] >= rev]


class Nodes:
    """Watches scripted nodes on simulated time: each connection tells what `serve` gives it, and then breaks."""

    def __init__(self, serve: Any, *addresses: str, patience_s: float = 5.0, from_rev: int | None = None) -> None:
        self.serve = serve
        self.requests: list[tuple[str, Message]] = []
        self.events: list[Event] = []
        self.lasted_s = 0.0
        self.began_at = 0.0
        self.frozen_s = 0.0
        self.patience_s = patience_s
        self.from_rev = from_rev
        self.cluster = ClusterView(addresses or (A, B, C), discover=False)
        self.rev = 0

    def run(self, events: int) -> list[Event]:
        """Follow until so many events have been told."""
        nodes = self

        class Stream:
            """A connection by script."""

            def __init__(self, messages: list[Message | bytes | Failed]) -> None:
                self.messages = messages

            @staticmethod
            async def open(cluster: object, address: str, payload: bytes, patience_s: float) -> Stream:
                nodes.requests.append((address, json.loads(payload)))
                await asyncio.sleep(0.001)
                served = nodes.serve(address, nodes.requests[-1][1])
                if isinstance(served, Failed):
                    raise served
                return Stream(list(served))

            async def receive(self, patience_s: float) -> list[bytes]:
                await asyncio.sleep(0.001 + nodes.frozen_s)
                message = self.messages.pop(0) if self.messages else Failed("it closed the connection", sent=True)
                if message is None:
                    await asyncio.sleep(patience_s)
                    raise Failed("no answer in time", sent=True)
                if isinstance(message, Failed):
                    raise message
                return [json.dumps(message).encode() if isinstance(message, dict) else message]

            def interrupt(self) -> None:
                """Nothing to do."""

            def close(self) -> None:
                """Nothing to do."""

        async def follow() -> None:
            self.began_at = now()
            feed = Feed(Connections(self.cluster, 5.0), {"op": "watch", "prefix": ""}, self.from_rev, self.patience_s)
            try:
                async with await Watch(feed).start(self.patience_s) as watch:
                    self.rev = watch.rev
                    while len(self.events) < events:
                        self.events.append(await anext(watch))
                        self.rev = watch.rev
            finally:
                self.lasted_s = now() - self.began_at

        with mock.patch.object(aio_watch, "Stream", Stream):
            play_alone(follow())
        return self.events


def head(rev: int) -> Message:
    return {"ok": True, "watch": True, "rev": rev}


def progress(rev: int) -> Message:
    return {"event": "progress", "rev": rev}


def refusal(code: str, **fields: Any) -> Message:
    return {"ok": False, "error": code, "message": f"The script says {code}.", **fields}


@given(
    sizes=st.lists(st.integers(1, 4), min_size=1, max_size=12),
    seed=st.integers(0, 10_000),
    start=st.sampled_from([None, 2, 4]),
)
@examples(size(200, 400))
def test_each_change_is_delivered_once_and_in_order_wherever_the_connection_breaks(
    sizes: list[int], seed: int, start: int | None
) -> None:
    log, rng = Log(sizes), random.Random(seed)

    def serve(address: str, request: Message) -> list[Message] | Failed:
        if rng.random() < 0.2:
            return Failed("connection refused", sent=False, connected=False)
        if rng.random() < 0.2:
            return [refusal("overloaded")]
        since = request.get("from")
        told = [head(rng.randint(1, log.last))] if since is not None else [head(1)]
        upto = rng.randint(1, log.last)  # what this node has applied
        for message in log.since(since or 2):
            if message["rev"] <= upto:
                told.append(message)
        if rng.random() < 0.5:
            told = told[: rng.randint(0, len(told))]  # broken off
        elif upto >= (since or 0):
            told.append(progress(upto))
        if rng.random() < 0.3:
            told.append({"event": "error", "error": "shutting_down", "message": "The node is leaving."})
        return told

    wanted = log.since(start or 2)
    if wanted:
        events = Nodes(serve, from_rev=start).run(len(wanted))
        assert [(event.rev, event.key) for event in events] == [(m["rev"], m["key"]) for m in wanted]


def test_a_reconnecting_watch_resumes_after_the_last_known_revision_if_it_has_one() -> None:
    answers = [Failed("connection refused", sent=False, connected=False), [head(7)], [head(7), progress(9)], [head(9)]]
    answers.append([head(9), {"event": "delete", "key": "k", "rev": 12}])
    nodes = Nodes(lambda address, request: answers.pop(0))
    assert nodes.run(1) == [Event("delete", "k", None, 12, 0)]
    assert [request.get("from") for _, request in nodes.requests] == [None, None, 8, 10, 10]
    assert nodes.rev == 12


def test_a_watchs_revision_advances_only_as_events_are_delivered() -> None:
    nodes = Nodes(lambda a, r: [head(7), *Log([1]).messages, progress(9)], from_rev=2)
    nodes.run(0)
    assert nodes.rev == 1
    nodes.run(1)
    assert nodes.rev == 2


def test_a_watch_interrupted_mid_revision_resumes_without_losing_or_repeating_events() -> None:
    first, last = Log([2]).messages
    nodes = Nodes(lambda a, r: [head(1), first, last], A)
    nodes.run(2)
    assert nodes.rev == 2
    broken = Nodes(lambda a, r: [head(1), first, last][: 2 if "from" not in r else 3], A)
    assert [event.key for event in broken.run(2)] == ["k0", "k1"] and broken.requests[1][1]["from"] == 2


@pytest.mark.parametrize(("addresses", "bounds_s"), [((A, B), (1.5, 2.0)), ((A,), (8.0, 9.0))])
def test_a_watch_fails_over_within_two_seconds_of_heartbeats_stopping_if_another_node_exists(
    addresses: tuple[str, ...], bounds_s: tuple[float, float]
) -> None:
    log = Log([1])
    nodes = Nodes(lambda a, r: [head(1), None] if len(nodes.requests) == 1 else [head(1), *log.messages], *addresses)
    nodes.run(1)
    assert bounds_s[0] < nodes.lasted_s < bounds_s[1]


def test_a_watch_reconnects_to_a_different_node_after_a_disconnect() -> None:
    log = Log([1, 1])
    nodes = Nodes(lambda a, r: [head(1), *log.messages[: len(nodes.requests)]], from_rev=2)
    nodes.run(2)
    assert len({address for address, _ in nodes.requests}) == 2


# What it gives up with


def test_a_watch_compacted_on_every_node_fails_immediately_and_reports_the_oldest_revision() -> None:
    oldest = {A: 50, B: 40, C: 60}
    nodes = Nodes(lambda address, r: [refusal("compacted", oldest=oldest[address])], from_rev=3)
    with pytest.raises(errors.Compacted) as caught:
        nodes.run(1)
    assert caught.value.fields["oldest"] == 40 and len(nodes.requests) == 3


def test_a_watch_compacted_on_one_node_continues_on_a_node_that_still_has_the_history() -> None:
    log = Log([1])
    nodes = Nodes(lambda a, r: [head(2), *log.messages] if a == C else [refusal("compacted", oldest=9)], from_rev=2)
    assert len(nodes.run(1)) == 1


def test_a_compacted_watch_waits_a_limited_time_for_an_unreachable_node() -> None:
    def serve(address: str, request: Message) -> list[Message] | Failed:
        if address == C:
            return Failed("connection refused", sent=False, connected=False)
        return [refusal("compacted", oldest=9)]

    nodes = Nodes(serve, from_rev=2)
    with pytest.raises(errors.Compacted):
        nodes.run(1)
    assert 4.9 < nodes.lasted_s < 7.0


def test_a_watch_that_cannot_connect_raises_unreachable_at_its_timeout() -> None:
    nodes = Nodes(lambda a, r: Failed("connection refused", sent=False, connected=False), patience_s=2.0)
    with pytest.raises(errors.Unreachable, match="connection refused"):
        nodes.run(1)
    assert 1.9 < nodes.lasted_s < 2.1 and nodes.cluster.state == "lost"


def test_frozen_nodes_do_not_delay_a_watch_beyond_its_timeout() -> None:
    nodes = Nodes(lambda a, r: [Failed("it is silent", sent=True)], patience_s=2.5)
    nodes.frozen_s = 1.0
    with pytest.raises(errors.Unreachable):
        nodes.run(1)
    assert 2.4 < nodes.lasted_s < 2.6


def test_a_watch_contacts_no_more_nodes_after_its_client_is_closed() -> None:
    def serve(address: str, request: Message) -> Failed:
        nodes.cluster.closed = True
        return Failed("no answer in time", sent=False, connected=False)

    nodes = Nodes(serve)
    with pytest.raises(errors.Unreachable):
        nodes.run(1)
    assert len(nodes.requests) == 1


def test_an_established_watch_keeps_reconnecting_beyond_its_timeout() -> None:
    log = Log([1])

    def serve(address: str, request: Message) -> list[Message] | Failed:
        if len(nodes.requests) == 1:
            return [head(1)]
        if now() < nodes.began_at + 100:
            return Failed("connection refused", sent=False, connected=False)
        return [head(2), *log.messages]

    nodes = Nodes(serve, patience_s=1.0)
    assert len(nodes.run(1)) == 1


@pytest.mark.parametrize("code", ["bad_request", "forbidden", "unauthorized"])
def test_a_permanent_rejection_is_raised_without_trying_other_nodes(code: str) -> None:
    nodes = Nodes(lambda a, r: [refusal(code)])
    with pytest.raises(errors.BY_CODE[code]):
        nodes.run(1)
    assert len(nodes.requests) == 1


@pytest.mark.parametrize("message", [b"nonsense", b"7", b"[]", {"ok": True}, {"event": "put", "key": "k"}, {"rev": 5}])
@pytest.mark.parametrize("before", [[], [head(1)]], ids=["at first", "later"])
def test_a_malformed_message_makes_the_watch_fail_over_to_another_node(before: list[Message], message: Any) -> None:
    log = Log([1])
    nodes = Nodes(lambda a, r: [*before, message] if len(nodes.requests) == 1 else [head(1), *log.messages])
    assert len(nodes.run(1)) == 1 and len(nodes.requests) == 2


def test_a_non_retryable_error_event_is_raised_to_the_caller() -> None:
    nodes = Nodes(lambda a, r: [head(1), {"event": "error", "error": "internal", "message": "A bug."}])
    with pytest.raises(errors.Internal, match="A bug"):
        nodes.run(1)
