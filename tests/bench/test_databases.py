"""Each codec speaks its database's protocol, and tells successes from errors."""

from __future__ import annotations

import json
import socket
import struct
import threading
from typing import Any

import pytest

from bench import databases
from bench.databases import ddb, etcd, zookeeper

VALUE = databases.value(40)


def frames(data: bytes) -> list[tuple[int, int, int, bytes]]:
    """HTTP/2 frames: kind, flags, stream, payload."""
    found = []
    while data:
        size, kind, flags = int.from_bytes(data[:3], "big"), data[3], data[4]
        found.append((kind, flags, int.from_bytes(data[5:9], "big"), data[9 : 9 + size]))
        assert len(data) >= 9 + size
        data = data[9 + size :]
    return found


def fields(message: bytes) -> list[tuple[int, Any]]:
    """Protobuf's fields, one level deep."""

    def varint() -> int:
        nonlocal message
        value = shift = 0
        while True:
            byte, message = message[0], message[1:]
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    found: list[tuple[int, Any]] = []
    while message:
        tag = varint()
        if tag & 7 == 0:
            found.append((tag >> 3, varint()))
        else:
            assert tag & 7 == 2
            size = varint()
            found.append((tag >> 3, message[:size]))
            message = message[size:]
    return found


def message(request: bytes) -> list[tuple[int, Any]]:
    """The protobuf message in a call."""
    data = frames(request)[-1][3]
    assert data[0] == 0 and int.from_bytes(data[1:5], "big") == len(data) - 5
    return fields(data[5:])


def records(data: bytes) -> list[tuple[int, int, bytes]]:
    """Jute requests: xid, type, body."""
    found = []
    while data:
        size, xid, kind = struct.unpack_from(">iii", data)
        found.append((xid, kind, data[12 : 4 + size]))
        assert len(data) >= 4 + size
        data = data[4 + size :]
    return found


def buffers(body: bytes, count: int) -> tuple[list[bytes], bytes]:
    """So many strings of a jute record, and what is behind them."""
    found = []
    for _ in range(count):
        size = int.from_bytes(body[:4], "big")
        found.append(body[4 : 4 + size])
        body = body[4 + size :]
    return found, body


# --- ddb


def payload(frame: bytes) -> Any:
    length, _, rest = frame.partition(b"\n")
    assert int(length) == len(rest) - 1 and rest.endswith(b"}\n")
    return json.loads(rest)


def test_ddb_requests_are_frames() -> None:
    codec = ddb.Codec(VALUE)
    put = {"op": "put", "key": "k0000042", "value": VALUE.decode()}
    assert payload(codec.put(42)) == put
    assert payload(codec.get(42)) == {"op": "get", "key": "k0000042"}
    assert payload(codec.stale(42)) == {"op": "get", "key": "k0000042", "read": "stale"}
    assert payload(codec.batch(42, 2)) == {"op": "batch", "ops": [put, {**put, "key": "k0000043"}]}


@pytest.mark.parametrize("name", databases.NAMES)
def test_a_batch_stays_small_with_large_values(name: str) -> None:
    codec = databases.codec(name, 10_000)
    assert codec.batch_keys_max >= 1 and len(codec.batch(0, codec.batch_keys_max)) < 1.1 * ddb.BATCH_BYTES_MAX


# --- etcd


def test_an_etcd_put_is_one_call_with_key_and_value() -> None:
    codec = etcd.Codec(VALUE)
    (kind, flags, stream, block), (data_kind, data_flags, data_stream, _) = frames(codec.put(42))
    assert (kind, flags, data_kind, data_flags) == (etcd.HEADERS, 4, etcd.DATA, 1) and stream == data_stream == 1
    assert b"/etcdserverpb.KV/Put" in block and b"application/grpc" in block and block.startswith(b"\x83\x86")
    assert message(codec.put(7)) == [(1, b"k0000007"), (2, VALUE)]


def test_each_etcd_call_has_its_own_stream() -> None:
    codec = etcd.Codec(VALUE)
    assert [frames(codec.get(1))[0][2] for _ in range(3)] == [1, 3, 5]


def test_only_a_stale_etcd_read_is_serializable() -> None:
    codec = etcd.Codec(VALUE)
    assert message(codec.get(3)) == [(1, b"k0000003")] and message(codec.stale(3)) == [(1, b"k0000003"), (7, 1)]


def test_an_etcd_batch_is_one_transaction_in_one_frame() -> None:
    codec = etcd.Codec(VALUE)
    puts = [fields(fields(operation)[0][1]) for number, operation in message(codec.batch(20, 5)) if number == 2]
    assert puts == [[(1, b"k%07d" % n), (2, VALUE)] for n in range(20, 25)]
    assert all(len(data) <= etcd.FRAME_BYTES_MAX for *_, data in frames(codec.batch(0, codec.batch_keys_max)))


def test_a_large_etcd_put_resumes_when_the_flow_control_windows_open() -> None:
    value = databases.value(100_000)
    codec = etcd.Codec(value)
    sent = frames(codec.put(7))[1:]
    assert sum(len(data) for *_, data in sent) == etcd.DEFAULT_WINDOW
    more = (50_000).to_bytes(4, "big")
    codec.replies(etcd.frame(etcd.WINDOW_UPDATE, 0, 0, more))
    assert not codec.due, "the stream's window is still closed"
    codec.replies(etcd.frame(etcd.WINDOW_UPDATE, 0, 1, more))
    sent += frames(codec.due)
    assert [flags for _, flags, _, _ in sent] == [0] * (len(sent) - 1) + [etcd.END_STREAM]
    assert all(len(data) <= etcd.FRAME_BYTES_MAX for *_, data in sent)
    assert fields(b"".join(data for *_, data in sent)[5:]) == [(1, b"k0000007"), (2, value)]


def reply(stream: int, ok: bool = True) -> bytes:
    head = etcd.frame(etcd.HEADERS, 4, stream, b"\x88") + etcd.frame(etcd.DATA, 0, stream, b"\0" * 9) if ok else b""
    return head + etcd.frame(etcd.HEADERS, 5, stream, b"trailers")


ZOOKEEPER_REPLIES = [
    struct.pack(">iiqi", 20, zookeeper.XID, 1, 0) + b"data",
    struct.pack(">iiqi", 16, zookeeper.SYNC_XID, 1, 0),  # not counted
    struct.pack(">iiqi", 16, zookeeper.XID, 1, -101),
]


@pytest.mark.parametrize("step", [1, 7, 1000])
@pytest.mark.parametrize(
    ("codec", "data", "expected"),
    [
        (ddb.Codec, b'11\n{"ok":true}\n30\n{"ok":false,"error":"timeout"}\n', ["", "timeout"]),
        (etcd.Codec, reply(1) + reply(3, ok=False) + reply(5), ["", "grpc_error", ""]),
        (zookeeper.Codec, b"".join(ZOOKEEPER_REPLIES), ["", "zookeeper_-101"]),
    ],
)
def test_replies_in_pieces_are_put_together(codec: Any, data: bytes, expected: list[str], step: int) -> None:
    made, rest, found = codec(VALUE), b"", []
    for start in range(0, len(data), step):
        some, rest = made.replies(rest + data[start : start + step])
        found += some
    assert found == expected and rest == b""


def test_an_etcd_ping_is_acknowledged_with_the_next_request() -> None:
    codec = etcd.Codec(VALUE)
    ping = etcd.frame(etcd.PING, 0, 0, b"12345678")
    settings = etcd.frame(etcd.SETTINGS, 0, 0, b"")
    assert codec.replies(settings + ping + etcd.frame(etcd.PING, 1, 0, b"87654321")) == ([], b"")
    sent = frames(codec.put(1))
    assert sent[:2] == [(etcd.SETTINGS, 1, 0, b""), (etcd.PING, 1, 0, b"12345678")] and len(sent) == 4
    assert len(frames(codec.put(1))) == 2


# --- ZooKeeper


def test_a_zookeeper_put_sets_the_data_of_a_node() -> None:
    [(_, kind, body)] = records(zookeeper.Codec(VALUE).put(42))
    assert kind == zookeeper.SET and buffers(body, 2) == ([b"/k0000042", VALUE], struct.pack(">i", -1))


def test_a_zookeeper_batch_creates_a_node_that_anybody_may_use() -> None:
    [(_, kind, body)] = records(zookeeper.Codec(VALUE).batch(9, 1))
    (path, data), rest = buffers(body, 2)
    assert (kind, path, data) == (zookeeper.CREATE, b"/k0000009", VALUE)
    assert struct.unpack_from(">ii", rest) == (1, 31)
    assert buffers(rest[8:], 2) == ([b"world", b"anyone"], struct.pack(">i", 0))


def test_a_linearizable_zookeeper_read_is_a_sync_and_a_read() -> None:
    codec = zookeeper.Codec(VALUE)
    assert [kind for _, kind, _ in records(codec.get(5))] == [zookeeper.SYNC, zookeeper.GET]
    [(_, kind, body)] = records(codec.stale(5))
    assert kind == zookeeper.GET and buffers(body, 1) == ([b"/k0000005"], b"\0")


def test_a_zookeeper_session_is_opened_before_the_first_request() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        greeting = threading.Thread(target=zookeeper.Codec(VALUE).greet, args=(ours,))
        greeting.start()
        assert struct.unpack_from(">iiqiq", theirs.recv(1000))[1:] == (0, 0, zookeeper.SESSION_MS, 0)
        theirs.sendall(zookeeper.text(b"welcome"))
        greeting.join(5)
        assert not greeting.is_alive()
