"""ddb: frames (`LENGTH LF PAYLOAD LF`, the payload one JSON object), a registry, and nodes with their default
settings."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import shutil
import socket
import sqlite3
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import ddb
from bench import databases, interpreter, servers
from bench.servers import READY_TIMEOUT_S, REPOSITORY, Server, free_ports
from ddb import wire
from ddb.net.server import SOCKET
from ddb.net.unix_socket import short_name
from ddb.security.credentials import ADMIN, Credentials, hash_token, new_token
from ddb.tools.admin import cluster_status

BATCH_KEYS_MAX = 1000
BATCH_BYTES_MAX = 1 << 20
SHORT_TTL_S = 10
FIELDS_BYTES_MAX = 256  # of a row without its value, together with the end of its reply
ROW_BYTES_MIN = len(b'{"key":"k0000000","value":"","rev":1,"created":1,"version":1},')


class Codec:
    """The codec of ddb's protocol."""

    goodbye = b""
    due = b""
    _success = b'{"ok":true'

    def __init__(self, value: bytes) -> None:
        self._value = value
        self._dropped_bytes = 0
        # All keys are of one length, so the frames are made once.
        self._put_head, _, self._put_tail = wire.frame(self._put(0)).partition(b"0000000")
        self._ttl_head, _, self._ttl_tail = wire.frame(self._put(0)[:-1] + b',"ttl":3600}').partition(b"0000000")
        new = b'{"op":"put","key":"k%%016x","value":"%%b","ttl":%d}' % SHORT_TTL_S
        self._new_frame = b"%d\n%b\n" % (len(new % (0, value)), new)
        self._get_frame = self._frame(b'{"op":"get","key":"k%07d"}')
        self._stale_frame = self._frame(b'{"op":"get","key":"k%07d","read":"stale"}')
        self.batch_keys_max = max(1, min(BATCH_KEYS_MAX, BATCH_BYTES_MAX // len(self._put(0))))

    def _put(self, number: int) -> bytes:
        return b'{"op":"put","key":"k%07d","value":"%b"}' % (number, self._value)

    def _frame(self, template: bytes) -> bytes:
        return b"%d\n%b\n" % (len(template % 0), template)

    def greet(self, connection: socket.socket) -> None:
        """Frames need no greeting."""

    def put(self, number: int) -> bytes:
        return b"%b%07d%b" % (self._put_head, number, self._put_tail)

    def put_with_ttl(self, number: int) -> bytes:
        """Only ddb's codec has this, for bench/expiry.py."""
        return b"%b%07d%b" % (self._ttl_head, number, self._ttl_tail)

    def put_new_with_ttl(self, number: int) -> bytes:
        """Like a login: a random key that was never used, and ends soon. Only ddb's codec has this."""
        return self._new_frame % (random.getrandbits(64), self._value)

    def get(self, number: int) -> bytes:
        return self._get_frame % number

    def stale(self, number: int) -> bytes:
        return self._stale_frame % number

    def batch(self, first: int, count: int) -> bytes:
        puts = b",".join([self._put(number) for number in range(first, first + count)])
        return wire.frame(b'{"op":"batch","ops":[%b]}' % puts)

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        found = []
        start = 0
        while (line_feed := data.find(b"\n", start)) >= 0:
            end = line_feed + int(data[start:line_feed]) + 2
            if end > len(data):
                return found, self._shorten(data, start, line_feed)
            ok = data.startswith(self._success, line_feed + 1)
            found.append("" if ok else self._error(data[line_feed + 1 : end]))
            start = end
        return found, data[start:]

    def _error(self, reply: bytes) -> str:
        return str(json.loads(reply).get("error", ""))

    def _shorten(self, data: bytes, start: int, line_feed: int) -> bytes:
        """Return the incomplete frame at `start`. A long, successful one loses its middle but keeps its last row.
        Otherwise every read would copy all that came before it."""
        middle = line_feed + 1 + len(self._success)
        dropped = len(data) - middle - len(self._value) - FIELDS_BYTES_MAX
        if dropped <= 0 or not data.startswith(self._success, line_feed + 1):
            return data[start:]
        self._dropped_bytes += dropped
        return b"%d\n%b%b" % (int(data[start:line_feed]) - dropped, self._success, data[middle + dropped :])


class ListingCodec(Codec):
    """Sends one listing at a time and follows its pages. It checks their total size and the last key."""

    def listing(self, first: int, count: int) -> bytes:
        """The request for a linearizable read of `count` keys from `first` on."""
        self._end = first + count
        self._missing_bytes = count * (ROW_BYTES_MIN + len(self._value))
        self._dropped_bytes = 0
        return self._page(first)

    def _page(self, first: int) -> bytes:
        scan = b'{"op":"scan","start":"k%07d","end":"k%07d","limit":%d}'
        return wire.frame(scan % (first, self._end, self._end - first))

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        line_feed = data.find(b"\n")
        if line_feed < 0:
            return [], data
        if len(data) < line_feed + int(data[:line_feed]) + 2:
            return [], self._shorten(data, 0, line_feed)
        if not data.startswith(self._success, line_feed + 1):
            return [self._error(data[line_feed + 1 :]) or "incomplete"], b""
        self._missing_bytes -= len(data)
        _, has_row, last_row = data[-len(self._value) - FIELDS_BYTES_MAX :].rpartition(b'"key":"k')
        if not has_row:
            return ["incomplete"], b""
        following = int(last_row[:7]) + 1
        if following < self._end and b'"more":true' in last_row:
            self.due = self._page(following)
            return [], b""
        is_complete = following == self._end and self._missing_bytes <= self._dropped_bytes
        return ["" if is_complete else "incomplete"], b""


class TransactionCodec(Codec):
    """Sends transactions. A condition that doesn't hold is an error."""

    _success = b'{"ok":true,"succeeded":true'

    def __init__(self, value: bytes) -> None:
        super().__init__(value)
        txn = b'{"op":"txn","if":[{"key":"k0000000","op":">","rev":0}],"then":[%b,%b]}' % (self._put(0), self._put(0))
        self._template = wire.frame(txn).replace(b"k0000000", b"k%07d")

    def transaction(self, first: int, second: int) -> bytes:
        """The request that puts two keys if the first exists."""
        return self._template % (first, first, second)

    def _error(self, reply: bytes) -> str:
        return super()._error(reply) or "condition_failed"


class WatchCodec(Codec):
    """Opens one watch and counts its `events`. If the watch fails later, the node closes the connection."""

    def __init__(self, value: bytes) -> None:
        super().__init__(value)
        self.events = databases.EventCounter(b'"value":"' + value)
        self._is_open = False

    def watch(self) -> bytes:
        """The request to watch the first million keys."""
        return wire.frame(b'{"op":"watch","prefix":"k0"}')

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        if self._is_open:
            self.events.feed(data)
            return [], b""
        found, rest = super().replies(data)
        self._is_open = bool(found)
        return found[:1], rest  # a progress event may follow the reply


class Cluster(servers.Cluster):
    """A registry and nodes."""

    name = "ddb"
    title = "ddb"
    checkout = REPOSITORY
    node_module = "ddb.node"
    node_flags: tuple[str, ...] = ()
    registry_flags: tuple[str, ...] = ()
    administrator = ""  # its credentials

    @classmethod
    def version(cls) -> str:
        return f"ddb {ddb.__version__} on {interpreter.describe()} with SQLite {sqlite3.sqlite_version}"

    def configure(self, count: int) -> None:
        self._numbers = itertools.count(1)
        self.helpers = [self._server("registry", "ddb.registry", *self.registry_flags)]
        self.nodes = [self._node() for _ in range(count)]

    def _node(self) -> Server:
        name = f"n{next(self._numbers)}"
        flags = ("--name", name, "--registry", self.helpers[0].address, *self.node_flags)
        return self._server(name, self.node_module, *flags)

    def _server(self, name: str, module: str, *flags: str) -> Server:
        (port,) = free_ports(1)
        directory = str(self.directory / name)
        command = [sys.executable, "-m", module, "--port", str(port), "--data-dir", directory, *flags]
        return Server(name, command, self.directory, port, self.checkout)

    @contextlib.contextmanager
    def extra_node(self) -> Iterator[Server]:
        """One more node. It is killed at the end of the `with` block, and its data is removed."""
        node = self._node()
        node.start()
        try:
            yield node
        finally:
            node.kill()
            shutil.rmtree(self.directory / node.name, ignore_errors=True)

    def find_leader(self) -> Server | None:
        views = [cluster_status.ask(node.address, credentials=self.administrator) for node in self.nodes]
        leader = cluster_status.leader_of(views)
        joined = [view.status["members"] for view in views if view.status and view.status.get("leader")]
        ready = len(joined) == len(views) and all(len(members) == len(views) for members in joined)
        if leader is None or not ready or cluster_status.survives(leader) != (len(views) - 1) // 2:
            return None
        return next(node for node in self.nodes if node.address == leader.address)


class SecuredCluster(Cluster):
    """Nodes that speak only TLS. The clients are a user who may read and write the keys of the benchmark."""

    title = "ddb, secured"
    tls = True
    registry_flags = ("--secure",)

    def start(self) -> None:
        (registry,) = self.helpers
        registry.start()
        path = str(self.directory / registry.name / SOCKET)
        with ddb.connect([path], credentials="", timeout_s=READY_TIMEOUT_S) as client:
            deadline = time.monotonic() + READY_TIMEOUT_S
            while not _is_listening(path):
                registry.check()
                if time.monotonic() > deadline:
                    raise RuntimeError(f"the registry has made no socket at {path}; is that path too long?")
                time.sleep(0.02)
            for node in self.nodes:
                node.command = [*node.command, "--join", client.call({"op": "invite"})["code"]]
                node.start()
        self.administrator = str(self.directory / registry.name / ADMIN)
        self._add_user(self.await_leader())

    def _add_user(self, leader: Server) -> None:
        token = new_token()
        with ddb.connect(leader.address, credentials=self.administrator) as db:
            db.call({"op": "user_add", "name": "bench", "hash": hash_token(token), "allow": {"k": "rw"}})
        self.credentials = str(self.directory / "bench.ddb")
        replace(Credentials.load(self.administrator), token=token).save(self.credentials)


class OtherCheckout(Cluster):
    """The servers of the ddb in the directory `checkout`."""

    title = "other ddb"

    def __init__(self, count: int, parent: Path | None, checkout: Path) -> None:
        self.checkout = checkout.resolve()
        super().__init__(count, parent)


def _is_listening(path: str) -> bool:
    """Whether a Unix socket takes connections. Its file exists a moment before it does."""
    if not Path(path).exists():
        return False
    with socket.socket(socket.AF_UNIX) as probe, short_name(path) as name:
        return probe.connect_ex(name) == 0
