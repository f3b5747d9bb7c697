"""Reading many keys: pages, bytes among the values, and the types of the results."""

from __future__ import annotations

import dataclasses
import itertools
import pickle
from typing import Any

import pytest

import ddb
from ddb import errors, wire
from ddb.client import results
from ddb.protocol.commands import SCAN_BYTES_MAX, SCAN_LIMIT
from tests.support.either_client import client_of
from tests.support.fake_server import WATCH_HEAD, FakeServer, frames
from tests.support.harness import Cluster, wait
from tests.support.raw_connection import Talk
from tests.support.timeouts import HOUR_S

ESCAPED_MARKS = [b"$b64", rb"\u0024b64", rb"$\u0062\u0036\u0034"]


def test_scan_all_fetches_a_page_only_when_the_loop_reaches_it(client: ddb.Client) -> None:
    client.update({f"k/{n:04}": n for n in range(SCAN_LIMIT + 1)})
    listing = client.scan_all("k/")
    client.put("k/first", 0)  # nothing was fetched yet, so this counts
    assert len(list(itertools.islice(listing, SCAN_LIMIT))) == SCAN_LIMIT
    client.put("k/second", 0)
    assert len(list(listing)) == 3


@pytest.mark.slow
def test_large_values_are_listed_across_pages_that_end_early(client: ddb.Client) -> None:
    values = {"a": "x" * (SCAN_BYTES_MAX + 1), "b": b"\xff" * (SCAN_BYTES_MAX // 2), "c": "y" * (SCAN_BYTES_MAX // 2)}
    for key, value in values.items():
        client.put(key, value)
    with client.view("") as view:
        assert dict(client.items()) == view.copy() == values


@pytest.mark.slow
def test_a_key_that_expires_during_scan_all_is_missing_from_later_pages(client: ddb.Client) -> None:
    client.update({f"k/{n:04}": n for n in range(SCAN_LIMIT)} | {"k/ends": 1})
    client.put("k/stays", 2, ttl_s=HOUR_S)
    listing = client.scan_all("k/")
    assert len(list(itertools.islice(listing, SCAN_LIMIT))) == SCAN_LIMIT
    client.put("k/ends", 1, ttl_s=0.01)
    wait(lambda: client.get("k/ends") is None)
    assert [item.key for item in listing] == ["k/stays"]


def test_an_empty_range_has_no_rows(client: ddb.Client) -> None:
    assert [*client.keys("none"), *client.values("none"), *client.items("none"), *client.children("none")] == []


@pytest.mark.parametrize("mark", ESCAPED_MARKS)
def test_bytes_values_are_decoded_however_the_writer_escaped_the_b64_marker(
    alone: Cluster, client: ddb.Client, mark: bytes
) -> None:
    with client.watch("k") as watch, Talk(alone.addresses) as raw:
        raw.send(wire.frame(b'{"op":"put","key":"k","value":[{"%b":"/w=="},{"$%b":1}]}' % (mark, mark)))
        assert next(watch).value == dict(client.items())["k"] == [b"\xff", {"$b64": 1}]


@pytest.mark.parametrize("mark", ESCAPED_MARKS)
def test_bytes_values_are_decoded_however_the_node_escaped_the_b64_marker(server: FakeServer, mark: bytes) -> None:
    value = b'{"in":[{"%b":"/w=="}]}' % mark
    page = wire.frame(b'{"ok":true,"keys":["k"],"values":[%b],"more":false,"rev":7}' % value)
    changes = frames(WATCH_HEAD) + wire.frame(b'{"event":"put","key":"k","value":%b,"rev":8}' % value)
    server.answer = lambda request: changes if request["op"] == "watch" else page
    with client_of(server) as db, db.watch("k") as watch:
        assert next(watch).value == dict(db.items())["k"] == {"in": [b"\xff"]}


@pytest.mark.parametrize("rows", [{}, {"keys": ["k"], "values": []}, {"keys": 1, "values": 1}])
def test_a_malformed_page_is_an_error(server: FakeServer, rows: dict[str, Any]) -> None:
    server.answer = lambda request: {"ok": True, "more": False, "rev": 7, **rows}
    with client_of(server) as db, pytest.raises(errors.BadFrame):
        list(db.values())


def test_each_result_of_a_pipelined_scan_has_its_own_values(client: ddb.Client) -> None:
    client.put("k", [1])
    with client.pipeline() as pipe:
        page = pipe.scan()
    page.result.items[0].value.append(2)
    assert page.result.items[0].value == [1]


def test_items_and_events_parsed_from_replies_behave_like_directly_constructed_ones() -> None:
    fields = {"key": "k", "value": "v", "rev": 3, "created": 1, "version": 2, "ttl": 0.5}
    (item,) = results.scan_result({"items": [fields], "more": False, "rev": 3})
    event = results.event({**fields, "event": "put", "reason": "why", "user": "ada"})
    for found, expected in (
        (item, ddb.Item("k", "v", 3, 1, 2, ttl_s=0.5)),
        (event, ddb.Event("put", "k", "v", 3, 2, ttl_s=0.5, reason="why", user="ada")),
    ):
        assert type(found) is type(expected) and hash(found) == hash(expected)
        assert found == pickle.loads(pickle.dumps(found)) == dataclasses.replace(found) == expected
        with pytest.raises(dataclasses.FrozenInstanceError):
            found.value = "other"
