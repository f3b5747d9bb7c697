"""etcd 3.4 or later: as little of gRPC over HTTP/2 as a request needs, and servers with their default settings.

A gRPC call is an HTTP/2 stream: a HEADERS frame, then a DATA frame with a protobuf message behind five bytes. The
headers of a call are encoded once, with HPACK's literals, which leave the decoder's table alone (RFC 7541 §6.2.2). Only
the stream's number and the key's digits change. A reply is HEADERS, DATA, and HEADERS again. A call that failed has no
DATA, so the headers need not be decoded.

The flow-control windows for replies are opened so wide that they never close. A request that does not fit into the
server's windows is sent in parts, as they open (RFC 9113 §5.2).
"""

from __future__ import annotations

import http.client
import json
import shutil
import socket
import struct
import subprocess
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any

from bench import databases, servers
from bench.servers import Server, free_ports

DATA, HEADERS, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 4, 6, 7, 8
ACK, END_STREAM, END_HEADERS = 1, 1, 4
WINDOW = (1 << 31) - 1
DEFAULT_WINDOW = 65_535
INITIAL_WINDOW_SIZE = 4
FRAME_BYTES_MAX = 16_384
KEY_BYTES_MAX = 32  # with what stands around it in a transaction
KEY = b"k%07d"
ROW_BYTES_MIN = 20  # of a listed row without its value
QUOTA_BYTES = 8 << 30  # etcd keeps every old value, and large ones fill its default of 2 GiB within a minute
STATUS_TIMEOUT_S = 5.0
_HEAD = struct.Struct(">IBI")  # length and type share four bytes


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """One HTTP/2 frame."""
    return _HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


PREFACE = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW))
    + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW - DEFAULT_WINDOW))
)


def headers(path: bytes) -> bytes:
    """The header block of a call (RFC 7541: indexed 3 and 6, literals without indexing)."""

    def text(value: bytes) -> bytes:
        return bytes([len(value)]) + value

    content_type = b"\x0f\x10" + text(b"application/grpc")
    return (
        b"\x83\x86\x04" + text(path) + b"\x01" + text(b"localhost") + content_type
        + b"\x00" + text(b"te") + text(b"trailers")
    )  # fmt: skip


def varint(number: int) -> bytes:
    """An integer in protobuf."""
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def field(number: int, data: bytes) -> bytes:
    """A protobuf field that holds a string, bytes or a message."""
    return varint(number << 3 | 2) + varint(len(data)) + data


def grpc(message: bytes) -> bytes:
    """A message behind gRPC's five bytes."""
    return b"\0" + struct.pack(">I", len(message)) + message


def after_header(body: bytes) -> bytes:
    """The fields that follow the header in the `body` of a reply. A header's length always fits into one byte."""
    return body[7 + body[6] :] if len(body) > 6 else b""


class Call:
    """A call whose message holds the key `number`. Another key can take its place."""

    def __init__(self, method: bytes, message: bytes, number: int = 0) -> None:
        self.block = headers(b"/etcdserverpb.KV/" + method)
        body = grpc(message)
        self.body_bytes = len(body)
        self._first = _HEAD.pack(len(self.block) << 8 | HEADERS, END_HEADERS, 0)[:5]
        self._second = self.block + _HEAD.pack(len(body) << 8 | DATA, END_STREAM, 0)[:5]
        before, _, self._after = body.partition(KEY % number)
        self._before = before + b"k"

    def request(self, stream: int, number: int) -> bytes:
        """The HEADERS frame and the only DATA frame of the call for key `number`."""
        s = stream.to_bytes(4, "big")
        return b"%b%b%b%b%b%07d%b" % (self._first, s, self._second, s, self._before, number, self._after)

    def body(self, number: int) -> bytes:
        """The content of all DATA frames of the call for key `number`."""
        return b"%b%07d%b" % (self._before, number, self._after)


@dataclass(slots=True)
class Upload:
    """The `rest` of a call's body. Its stream's window is the initial one plus `credit`."""

    rest: memoryview
    credit: int = 0


class Codec:
    """The codec of one HTTP/2 connection. Each request is a stream."""

    goodbye = b""

    def __init__(self, value: bytes) -> None:
        self.due = b""
        self.batch_keys_max = max(1, FRAME_BYTES_MAX // (len(value) + KEY_BYTES_MAX))
        self._value = field(2, value)
        self._put = Call(b"Put", field(1, KEY % 0) + self._value)
        self._get = Call(b"Range", field(1, KEY % 0))
        self._stale = Call(b"Range", field(1, KEY % 0) + varint(7 << 3) + b"\1")  # serializable: true
        self._stream = -1
        self._control = b""  # frames to send with the next request
        self._answered: set[int] = set()  # streams whose DATA has come
        self._window = DEFAULT_WINDOW  # of the connection
        self._initial_window = DEFAULT_WINDOW  # of each stream
        self._uploads: dict[int, Upload] = {}  # by stream

    def greet(self, connection: socket.socket) -> None:
        """Open the windows."""
        connection.sendall(PREFACE)

    def put(self, number: int) -> bytes:
        return self._call(self._put, number)

    def get(self, number: int) -> bytes:
        return self._call(self._get, number)

    def stale(self, number: int) -> bytes:
        return self._call(self._stale, number)

    def scan(self, count: int) -> bytes:
        """The request for the first `count` keys, for bench/overload.py."""
        return self._call(Call(b"Range", field(1, KEY % 0) + field(2, KEY % count)), 0)

    def batch(self, first: int, count: int) -> bytes:
        puts = (field(2, field(2, field(1, KEY % number) + self._value)) for number in range(first, first + count))
        return self._call(Call(b"Txn", b"".join(puts), first), first)

    def _call(self, call: Call, number: int) -> bytes:
        self._stream += 2
        if call.body_bytes <= min(self._window, FRAME_BYTES_MAX) and not self._uploads:
            self._window -= call.body_bytes
            request = call.request(self._stream, number)
        else:
            self._uploads[self._stream] = Upload(memoryview(call.body(number)))
            request = frame(HEADERS, END_HEADERS, self._stream, call.block) + self._upload()
        if self._control:
            request, self._control = self._control + request, b""
        return request

    def _upload(self) -> bytes:
        """The DATA frames that the windows allow now."""
        frames = []
        for stream, upload in list(self._uploads.items()):
            while (
                size := min(len(upload.rest), FRAME_BYTES_MAX, self._window, self._initial_window + upload.credit)
            ) > 0:
                part, upload.rest = upload.rest[:size], upload.rest[size:]
                frames.append(frame(DATA, 0 if upload.rest else END_STREAM, stream, bytes(part)))
                self._window -= size
                upload.credit -= size
            if not upload.rest:
                del self._uploads[stream]
        return b"".join(frames)

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        found = []
        start, unpack, answered = 0, _HEAD.unpack_from, self._answered
        while len(data) - start >= 9:
            head, flags, stream = unpack(data, start)
            end = start + 9 + (head >> 8)
            if end > len(data):
                break
            kind = head & 255
            if kind == DATA:
                answered.add(stream)
            elif kind != HEADERS:
                self._on_control(kind, flags, stream, data[start + 9 : end])
            elif flags & END_STREAM:
                found.append("" if stream in answered else "grpc_error")
                answered.discard(stream)
            start = end
        if self._uploads:
            self.due, self._control = self.due + self._control + self._upload(), b""
        return found, data[start:]

    def _on_control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == GOAWAY:
            raise ConnectionError("etcd has closed the connection")
        if kind == WINDOW_UPDATE and not stream:
            self._window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream in self._uploads:
            self._uploads[stream].credit += int.from_bytes(payload, "big")
        elif kind == PING and not flags & ACK:
            self._control += frame(PING, ACK, 0, payload)
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            self._initial_window = settings.get(INITIAL_WINDOW_SIZE, self._initial_window)
            self._control += frame(SETTINGS, ACK, 0, b"")


class CheckingCodec(Codec, ABC):
    """Has one call open at a time, and passes the pieces of its reply to a subclass."""

    _received_bytes = 0  # since the windows were last reopened

    @abstractmethod
    def _on_data(self, data: bytes, start: int, end: int) -> None:
        """Take `data[start:end]`, the next piece of the reply."""

    @abstractmethod
    def _on_end(self) -> str:
        """Return the error code of the finished reply, or "" for a success."""

    def _request(self, block: bytes, body: bytes) -> bytes:
        self._stream += 2
        head = frame(HEADERS, END_HEADERS, self._stream, block)
        if self._control:
            head, self._control = self._control + head, b""
        if len(body) > min(self._window, FRAME_BYTES_MAX):
            self._uploads[self._stream] = Upload(memoryview(body))
            return head + self._upload()
        self._window -= len(body)
        return head + frame(DATA, END_STREAM, self._stream, body)

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        found = []
        start = 0
        while len(data) - start >= 9:
            head, flags, stream = _HEAD.unpack_from(data, start)
            end = start + 9 + (head >> 8)
            if end > len(data):
                break
            kind = head & 255
            if kind == DATA:
                self._received_bytes += head >> 8
                self._on_data(data, start + 9, end)
            elif kind != HEADERS:
                self._on_control(kind, flags, stream, data[start + 9 : end])
            elif flags & END_STREAM:
                found.append(self._on_end())
            start = end
        if self._received_bytes > WINDOW // 2:  # a long turn would exhaust even the widest window
            self._reopen(self._received_bytes.to_bytes(4, "big"))
            self._received_bytes = 0
        if self._uploads:
            self.due += self._upload()
        return found, data[start:]

    def _reopen(self, increment: bytes) -> None:
        self.due += frame(WINDOW_UPDATE, 0, 0, increment)


class ListingCodec(CheckingCodec):
    """Checks the size of each listing, and the count at its end. Without a limit, etcd never cuts a reply short."""

    _block = headers(b"/etcdserverpb.KV/Range")
    _template = grpc(field(1, KEY % 0) + field(2, KEY % 0)).replace(KEY % 0, KEY)

    def __init__(self, value: bytes) -> None:
        super().__init__(value)
        self._row_bytes_min = ROW_BYTES_MIN + len(value)

    def listing(self, first: int, count: int) -> bytes:
        """The request for a linearizable read of `count` keys from `first` on. It names the end of the range, because
        with only a limit, etcd would count all later keys."""
        self._missing_bytes = count * self._row_bytes_min
        self._count = b"\x20" + varint(count)  # field 4
        self._tail = b""
        return self._request(self._block, self._template % (first, first + count))

    def _on_data(self, data: bytes, start: int, end: int) -> None:
        self._missing_bytes -= end - start
        kept = len(self._count)
        self._tail = self._tail[-kept:] + data[max(start, end - kept) : end]

    def _on_end(self) -> str:
        if not self._tail:
            return "grpc_error"
        return "" if self._missing_bytes <= 0 and self._tail.endswith(self._count) else "incomplete"


class TransactionCodec(CheckingCodec):
    """Sends transactions. A condition that doesn't hold is an error."""

    _block = headers(b"/etcdserverpb.KV/Txn")

    def __init__(self, value: bytes) -> None:
        super().__init__(value)
        condition = field(1, b"\x08\x01\x10\x02" + field(3, KEY % 0) + b"\x30\x00")  # GREATER, MOD, key, revision 0
        put = field(2, field(2, field(1, KEY % 0) + self._value))
        self._template = grpc(condition + put + put).replace(b"%", b"%%").replace(KEY % 0, KEY)

    def transaction(self, first: int, second: int) -> bytes:
        """The request that puts two keys if the first exists."""
        self._reply = b""
        return self._request(self._block, self._template % (first, first, second))

    def _on_data(self, data: bytes, start: int, end: int) -> None:
        self._reply += data[start:end]

    def _on_end(self) -> str:
        if not self._reply:
            return "grpc_error"
        return "" if after_header(self._reply).startswith(b"\x10\x01") else "condition_failed"  # succeeded: true


class WatchCodec(CheckingCodec):
    """Opens one watch and counts its `events`. The first message is the reply."""

    def __init__(self, value: bytes) -> None:
        super().__init__(value)
        self.events = databases.EventCounter(field(5, value))
        self._is_open = False

    def watch(self) -> bytes:
        """The request to watch the first million keys. Its stream stays open."""
        body = grpc(field(1, field(1, b"k0") + field(2, b"k1")))
        return frame(HEADERS, END_HEADERS, 1, headers(b"/etcdserverpb.Watch/Watch")) + frame(DATA, 0, 1, body)

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        was_open = self._is_open
        _, rest = super().replies(data)
        if self._control:  # no further request will carry these frames
            self.due, self._control = self.due + self._control, b""
        return [] if self._is_open == was_open else [""], rest

    def _on_data(self, data: bytes, start: int, end: int) -> None:
        self._is_open = True
        self.events.feed(data[start:end])

    def _on_end(self) -> str:
        raise ConnectionError("etcd ended a watch")

    def _reopen(self, increment: bytes) -> None:
        super()._reopen(increment)
        self.due += frame(WINDOW_UPDATE, 0, 1, increment)


class Cluster(servers.Cluster):
    """Servers that are told of one another. etcd's JSON gateway says which of them leads."""

    name = "etcd"
    title = "etcd"

    @classmethod
    def version(cls) -> str:
        output = subprocess.run([_program(), "--version"], capture_output=True, text=True, check=False).stdout
        return "etcd " + output.partition("\n")[0].rpartition(" ")[2]

    def configure(self, count: int) -> None:
        program = _program()
        ports = free_ports(2 * count)
        scheme, flags = ("https", ["--auto-tls", "--peer-auto-tls"]) if self.tls else ("http", [])
        urls = [f"{scheme}://127.0.0.1:{port}" for port in ports]
        members = ",".join(f"n{i + 1}={url}" for i, url in enumerate(urls[:count]))
        for i in range(count):
            name, peer_url, url = f"n{i + 1}", urls[i], urls[count + i]
            command = [
                program, "--name", name, "--data-dir", str(self.directory / name), "--log-level", "warn",
                "--listen-client-urls", url, "--advertise-client-urls", url,
                "--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url, "--initial-cluster", members,
                "--quota-backend-bytes", str(QUOTA_BYTES), *flags,
            ]  # fmt: skip
            self.nodes.append(Server(name, command, self.directory, ports[count + i]))

    def find_leader(self) -> Server | None:
        try:
            replies = [call(node.address, "maintenance/status", {}, self.tls) for node in self.nodes]
        except OSError, ValueError, http.client.HTTPException:
            return None
        leaders = {reply.get("leader") for reply in replies}
        ids = [reply["header"]["member_id"] for reply in replies]
        return self.nodes[ids.index(leader)] if len(leaders) == 1 and (leader := leaders.pop()) in ids else None


class TlsCluster(Cluster):
    """Servers that speak only TLS, to clients and to one another. They have no users, so they check no rights."""

    title = "etcd with TLS"
    tls = True


def _program() -> str:
    """The path of etcd. Raises RuntimeError."""
    program = shutil.which("etcd")
    if program is None:
        raise RuntimeError("etcd is not installed: `apt-get install etcd-server` (Debian)")
    return program


def call(address: str, path: str, request: dict[str, Any], tls: bool = False) -> dict[str, Any]:
    """Ask a server's JSON gateway. Raises OSError, ValueError or HTTPException if it isn't ready."""
    connection = (
        http.client.HTTPSConnection(address, timeout=STATUS_TIMEOUT_S, context=databases.unverified_tls("http/1.1"))
        if tls
        else http.client.HTTPConnection(address, timeout=STATUS_TIMEOUT_S)
    )
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(request), {"Content-Type": "application/json"})
        response = connection.getresponse()
        reply: dict[str, Any] = json.loads(response.read())
        if response.status != http.HTTPStatus.OK:
            raise OSError(f"{address} answered {response.status}")
        return reply
    finally:
        connection.close()
