"""ZooKeeper 3.6 or later: records behind a length of four bytes, and servers with their default settings.

A put is a `setData` of a node that exists, and a stale read is a `getData`. A linearizable read is a `sync` and then a
`getData`, as ZooKeeper's documentation recommends. Both are sent at once, and only the second reply counts. Request ids
need not be unique, because the server only echoes them.
"""

from __future__ import annotations

import re
import shutil
import socket
import struct
import subprocess
from pathlib import Path

from bench import servers
from bench.servers import Server, free_ports

JAR = Path("/usr/share/java/zookeeper.jar")
MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
VERSION = "org.apache.zookeeper.Version"
HEAP = "-Xmx3g"  # by default each node takes a quarter of the memory, and large values fill that with garbage
STATUS_TIMEOUT_S = 5.0
SESSION_MS = 30_000
CREATE, GET, SET, SYNC, CHECK, MULTI, CLOSE = 1, 4, 5, 9, 13, 14, -11
NODE_EXISTS = -110
SYNC_XID, XID = 1, 2
_REPLY = struct.Struct(">iiqi")
_STEP = struct.Struct(">i?i")  # precedes each step of a `multi`: its type, whether it ends the list, and its error


def record(kind: int, xid: int, body: bytes) -> bytes:
    """A request with its length before it."""
    return struct.pack(">iii", 8 + len(body), xid, kind) + body


def text(data: bytes) -> bytes:
    """A string or buffer."""
    return struct.pack(">i", len(data)) + data


class Codec:
    """The codec of one session. A key is a node under the root."""

    batch_keys_max = 1
    goodbye = record(CLOSE, XID, b"")
    due = b""

    def __init__(self, value: bytes) -> None:
        path = text(b"/k%07d" % 0)
        acl = struct.pack(">ii", 1, 31) + text(b"world") + text(b"anyone")
        self._set = self._split(record(SET, XID, path + text(value) + struct.pack(">i", -1)))
        self._create = self._split(record(CREATE, XID, path + text(value) + acl + struct.pack(">i", 0)))
        self._read = self._split(record(GET, XID, path + b"\0"))
        self._sync = self._split(record(SYNC, SYNC_XID, path))

    def _split(self, request: bytes) -> tuple[bytes, bytes]:
        """What stands before and after the seven digits of the path."""
        before, _, after = request.partition(b"0000000")
        return before, after

    def greet(self, connection: socket.socket) -> None:
        """Open a session."""
        connection.sendall(text(struct.pack(">iqiq", 0, 0, SESSION_MS, 0) + text(bytes(16)) + b"\0"))
        with connection.makefile("rb", buffering=0) as stream:
            size = int.from_bytes(stream.read(4) or b"", "big")
            while size > 0 and (data := stream.read(size)):
                size -= len(data)

    def put(self, number: int) -> bytes:
        return b"%b%07d%b" % (self._set[0], number, self._set[1])

    def get(self, number: int) -> bytes:
        return b"%b%07d%b%b" % (self._sync[0], number, self._sync[1], self.stale(number))

    def stale(self, number: int) -> bytes:
        return b"%b%07d%b" % (self._read[0], number, self._read[1])

    def batch(self, first: int, count: int) -> bytes:
        """Create one node."""
        return b"%b%07d%b" % (self._create[0], first, self._create[1])

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        found = []
        start, unpack = 0, _REPLY.unpack_from
        while len(data) - start >= 20:
            size, xid, _, error = unpack(data, start)
            end = start + 4 + size
            if end > len(data):
                break
            if xid != SYNC_XID:
                found.append("" if error in (0, NODE_EXISTS) else f"zookeeper_{error}")
            start = end
        return found, data[start:]


class TransactionCodec(Codec):
    """Sends one `multi` at a time. A condition that doesn't hold is an error."""

    _success = _STEP.pack(CHECK, False, 0)

    def __init__(self, value: bytes) -> None:
        super().__init__(value)
        path = text(b"/k0000000")
        any_version = struct.pack(">i", -1)
        check = _STEP.pack(CHECK, False, -1) + path + any_version
        put = _STEP.pack(SET, False, -1) + path + text(value) + any_version
        request = record(MULTI, XID, check + put + put + _STEP.pack(-1, True, -1))
        self._template = request.replace(b"%", b"%%").replace(b"/k0000000", b"/k%07d")

    def transaction(self, first: int, second: int) -> bytes:
        """The request that puts two keys if the first exists."""
        return self._template % (first, first, second)

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        found, rest = super().replies(data)
        if found == [""] and not data.startswith(self._success, _REPLY.size):
            return ["condition_failed"], rest
        return found, rest


class Cluster(servers.Cluster):
    """Servers as Debian's package would run them. The four-letter word `srvr` says which of them leads."""

    name = "zookeeper"
    title = "ZooKeeper"
    rehearsal_share = 1.0

    @classmethod
    def version(cls) -> str:
        def first_number(*arguments: str) -> str:
            done = subprocess.run([_java(), *arguments], capture_output=True, text=True, check=False)
            found = re.search(r"\d+(\.\d+)+", done.stdout)
            return found[0] if found else "?"

        return f"ZooKeeper {first_number('-cp', str(JAR), VERSION)} on Java {first_number('--version')}"

    def configure(self, count: int) -> None:
        java = _java()
        ports = free_ports(3 * count)
        quorum = [f"server.{i + 1}=127.0.0.1:{ports[3 * i]}:{ports[3 * i + 1]}" for i in range(count)]
        for i in range(count):
            name, port = f"n{i + 1}", ports[3 * i + 2]
            data = self.directory / name
            data.mkdir()
            (data / "myid").write_text(f"{i + 1}\n")
            settings = [
                "tickTime=2000", "initLimit=10", "syncLimit=5",  # as in the package's example
                f"dataDir={data}", f"clientPort={port}", "clientPortAddress=127.0.0.1", "admin.enableServer=false",
                "maxClientCnxns=0",  # the default, 60, is less than is measured
                "4lw.commands.whitelist=srvr", *quorum,
            ]  # fmt: skip
            config = self.directory / f"{name}.cfg"
            config.write_text("\n".join(settings) + "\n")
            command = [java, HEAP, "-cp", f"{self.directory}:{JAR}", MAIN, str(config)]
            self.nodes.append(Server(name, command, self.directory, port))

    def find_leader(self) -> Server | None:
        try:
            modes = [_mode(node) for node in self.nodes]
        except OSError:
            return None
        ready = modes.count("leader") == 1 and modes.count("follower") == len(modes) - 1
        return self.nodes[modes.index("leader")] if ready else None


def _java() -> str:
    """The program that runs ZooKeeper. Raises RuntimeError."""
    java = shutil.which("java")
    if java is None or not JAR.exists():
        raise RuntimeError("ZooKeeper is not installed: `apt-get install --no-install-recommends zookeeper` (Debian)")
    return java


def _mode(node: Server) -> str:
    """Whether a server leads or follows; empty if it isn't ready. Raises OSError."""
    host, _, port = node.address.rpartition(":")
    with socket.create_connection((host, int(port)), STATUS_TIMEOUT_S) as connection:
        connection.sendall(b"srvr")
        with connection.makefile("rb") as stream:
            found = re.search(rb"Mode: (\w+)", stream.read())
            return found[1].decode() if found else ""
