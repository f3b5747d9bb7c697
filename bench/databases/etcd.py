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


class Call:
    """A call whose message holds the key `number`. Another key can take its place."""

    def __init__(self, method: bytes, message: bytes, number: int = 0) -> None:
        self.block = headers(b"/etcdserverpb.KV/" + method)
        body = b"\0" + struct.pack(">I", len(message)) + message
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
        except (OSError, ValueError, http.client.HTTPException):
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
