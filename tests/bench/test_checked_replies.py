"""Listings, transactions and events count only if they are complete, however their bytes arrive."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from bench import databases, listings, load, watches
from bench.databases import ddb, etcd, zookeeper
from bench.rounds import Work, checked_turn
from ddb import strict_json, wire
from tests.support.fake_server import FakeServer, failure

VALUE = databases.value(256)
HEADER = etcd.field(1, b"\x10\x01")
in_pieces = pytest.mark.parametrize("step", [1, 700, 100_000])


def feed(codec: Any, data: bytes, step: int) -> list[str]:
    found, rest = [], b""
    for start in range(0, len(data), step):
        some, rest = codec.replies(rest + data[start : start + step])
        found += some
        assert len(rest) < 600, "a long reply must not pile up"
    assert not rest
    return found


def page(numbers: Iterable[int], more: bool = False) -> bytes:
    items = [{"key": f"k{n:07}", "value": VALUE.decode(), "rev": 5, "created": 5, "version": 1} for n in numbers]
    return wire.frame(strict_json.encode({"ok": True, "items": items, "more": more, "rev": 5}))


def etcd_data(message: bytes) -> bytes:
    body = etcd.grpc(HEADER + message)
    return b"".join(etcd.frame(etcd.DATA, 0, 1, body[at : at + 3]) for at in range(0, len(body), 3))


TRAILERS = etcd.frame(etcd.HEADERS, etcd.END_STREAM, 1, b"")
ROW = etcd.field(2, etcd.field(1, b"k0000000") + b"\x10\1\x18\1\x20\1" + etcd.field(5, VALUE))
LISTINGS = {
    "complete": (ddb, page(range(5, 15)), ""),
    "other keys": (ddb, page(range(4, 14)), "incomplete"),
    "gap": (ddb, page([5, *range(7, 15)]), "incomplete"),
    "empty": (ddb, page([]), "incomplete"),
    "error": (ddb, wire.frame(strict_json.encode(failure("timeout"))), "timeout"),
    "etcd complete": (etcd, etcd_data(10 * ROW + b"\x20\x0a") + TRAILERS, ""),
    "etcd gap": (etcd, etcd_data(9 * ROW + b"\x20\x0a") + TRAILERS, "incomplete"),
    "etcd other count": (etcd, etcd_data(11 * ROW + b"\x20\x0b") + TRAILERS, "incomplete"),
    "etcd error": (etcd, TRAILERS, "grpc_error"),
}


@in_pieces
@pytest.mark.parametrize("case", LISTINGS)
def test_only_a_complete_listing_succeeds(case: str, step: int) -> None:
    module, reply, error = LISTINGS[case]
    codec = module.ListingCodec(VALUE)
    for _ in range(2):
        codec.listing(5, 10)
        assert feed(codec, reply, step) == [error]


@in_pieces
def test_a_paginated_listing_counts_as_one_operation(step: int) -> None:
    codec = ddb.ListingCodec(VALUE)
    codec.listing(5, 10)
    assert feed(codec, page(range(5, 9), more=True), step) == []
    assert b'"start":"k0000009","end":"k0000015","limit":6' in codec.due
    assert feed(codec, page(range(9, 15)), step) == [""]


@in_pieces
def test_the_basic_codec_parses_long_replies_that_arrive_in_chunks(step: int) -> None:
    assert feed(ddb.Codec(VALUE), 2 * page(range(10)), step) == ["", ""]


def test_the_etcd_codec_replenishes_the_http2_receive_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "WINDOW", 100)
    codec = etcd.ListingCodec(VALUE)
    codec.listing(0, 10)
    feed(codec, 3 * etcd.frame(etcd.DATA, 0, 1, bytes(30)), 1)
    assert codec.due == etcd.frame(etcd.WINDOW_UPDATE, 0, 0, struct.pack(">I", 60))


@pytest.mark.parametrize("holds", [True, False])
def test_a_transaction_counts_only_if_its_condition_holds(holds: bool) -> None:
    replies = {
        ddb: wire.frame(strict_json.encode({"ok": True, "succeeded": holds})),
        etcd: etcd_data(b"\x10\x01" if holds else b"") + TRAILERS,
        zookeeper: zookeeper.text(struct.pack(">iqii?i", zookeeper.XID, 1, 0, 13 if holds else -1, False, 0)),
    }
    for module, reply in replies.items():
        codec = module.TransactionCodec(VALUE)
        request = codec.transaction(1, 2)
        assert [request.count(part) for part in (b"k0000001", b"k0000002", VALUE)] == [2, 1, 2]
        assert feed(codec, reply, 1) == ["" if holds else "condition_failed"]


@in_pieces
def test_each_event_counts_once(step: int) -> None:
    event = wire.frame(b'{"event":"put","value":"%b"}' % VALUE) + wire.frame(b'{"event":"progress"}')
    streams = {ddb: (wire.frame(b'{"ok":true}'), 3 * event), etcd: (etcd_data(b"\x18\x01"), etcd_data(3 * ROW))}
    for module, (reply, events) in streams.items():
        codec = module.WatchCodec(VALUE)
        assert feed(codec, reply, step) == [""] and feed(codec, events, step) == []
        assert codec.events.count == 3


@pytest.mark.parametrize("count", [2, 4])
def test_a_missing_or_extra_watch_event_fails_the_measurement(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "NO_REPLY_S", 0.0)
    with pytest.raises(RuntimeError, match=f"{count} events for 3 puts"):
        watches.await_events(None, [SimpleNamespace(count=3), SimpleNamespace(count=count)], 3)


def test_a_request_error_fails_the_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.rounds.measure", lambda *_: {"errors": {"incomplete": 1}})
    with pytest.raises(RuntimeError, match="incomplete"):
        checked_turn(ddb.Cluster, Work("list", load.Workload()))


@pytest.mark.parametrize(("saved_rev", "in_file"), [(4, False), (5, True)])
def test_the_listings_benchmark_fails_if_the_checkpoint_state_is_not_as_expected(saved_rev: int, in_file: bool) -> None:
    status = {"ok": True, "snapshot": {"rev": saved_rev}}
    with FakeServer(lambda request: page([0]) if request["op"] == "scan" else status) as server:
        clusters = [SimpleNamespace(title="ddb", await_leader=lambda: server)]
        listings._check_state(clusters, in_file)
        with pytest.raises(RuntimeError, match="checkpoint"):
            listings._check_state(clusters, not in_file)
