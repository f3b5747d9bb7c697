"""Generates load on a real cluster, and checks the results afterwards.

Invariants:

* Every write uses a unique key and value, chosen to be awkward to encode. It is retried only if it definitely wasn't
  applied. Each key is therefore written at most once, and `Load.check` can verify the cluster key by key: an
  acknowledged write must have been applied once, at the revision in its reply; a rejected write must be absent; and a
  write with an unknown outcome may be either.
* Each write to the register is conditional on the previous value, so a delayed write can't roll the register back. Its
  value only increases. A read is therefore stale if it returns less than a value that was acknowledged before the read
  began.

Like the harness, the writers implement the frame protocol themselves, so a client bug can't mask a server bug.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from ddb.errors import BY_CODE
from ddb.tools.verify import hostile_values
from tests.support.harness import Cluster, NodeServer, ask, exchange, wait

REPLY_TIMEOUT_S = 3.0
LONG = os.environ.get("DDB_TEST_FAULTS") == "long"
PAUSE_S = 0.002 if LONG else 0.01  # pause between attempts and between writes; this isn't a benchmark
REGISTER_PAUSE_S = 0.002 if LONG else 0.03


@dataclass(slots=True)
class Write:
    """The record of one write: its start and end times (on the monotonic clock), attempt count and outcome."""

    key: str
    value: Any
    began_s: float
    ended_s: float = 0.0
    tries: int = 0
    rev: int | None = None  # set if the write was acknowledged
    unknown: bool = False  # true if the write may or may not have been applied
    why: str = ""  # describes the most recent failure


class Talker:
    """A connection to one node at a time. It switches to the next node when the connection fails."""

    def __init__(self, nodes: list[NodeServer], first: int) -> None:
        self._nodes = nodes
        self._position = first
        self._connection: socket.socket | None = None

    def ask(self, timeout_s: float = REPLY_TIMEOUT_S, **request: Any) -> tuple[dict[str, Any] | None, bool, str]:
        """Send a request and return `(reply, sent, reason)`.

        `sent` is true if the node may have received the request. If no reply arrived, `reply` is None and `reason` says
        why.
        """
        sent = False
        try:
            if self._connection is None:
                node = self._nodes[self._position % len(self._nodes)]
                self._connection = socket.create_connection((node.host, node.port), timeout=min(timeout_s, 1.0))
                self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._connection.settimeout(timeout_s)
            sent = True
            return exchange(self._connection, request), True, ""
        except OSError as error:
            self.move_on()
            return None, sent, repr(error)

    def move_on(self) -> None:
        """Close the connection, and send future requests to the next node."""
        self.close()
        self._position += 1

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class Load:
    """Runs `writers` threads that write to `cluster`. Use it as a context manager.

    The writers are spread across `nodes`, which defaults to all nodes. When a request fails or a connection breaks, the
    writer switches to another node, unless `stays` is set. On exit the threads stop, and `writes` holds a record of
    every write.
    """

    def __init__(
        self,
        cluster: Cluster,
        writers: int = 4,
        nodes: list[NodeServer] | None = None,
        prefix: str = "load",
        stays: bool = False,
    ) -> None:
        self.prefix = prefix
        self.stays = stays
        self.nodes = nodes or cluster.nodes  # not a copy, so nodes that join later also get requests
        self.writes: list[Write] = []
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(n,), daemon=True) for n in range(writers)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        self.wait_for(len(self._threads))
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop the writers. Safe to call more than once."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _run(self, number: int) -> None:
        talker = Talker([self.nodes[number % len(self.nodes)]] if self.stays else self.nodes, number)
        count = 0
        while not self._stopping.is_set():
            count += 1
            key = f"{self.prefix}/{number}/{count}/{hostile_values.KEYS[count % len(hostile_values.KEYS)]}"
            write = Write(key, hostile_values.marked(f"value {number}/{count}", count), time.monotonic())
            self._write(talker, write)
            self.writes.append(write)
            time.sleep(PAUSE_S)
        talker.close()

    def _write(self, talker: Talker, write: Write) -> None:
        """Retry `write` until it is acknowledged or its outcome is unknown."""
        while not self._stopping.is_set():
            write.tries += 1
            reply, sent, why = talker.ask(op="put", key=write.key, value=write.value)
            write.ended_s = time.monotonic()
            if reply is not None and reply.get("ok") is True:
                write.rev = reply["rev"]
                return
            if reply is not None:
                why = str(reply)
                sent = not BY_CODE[reply["error"]].definite
                talker.move_on()
            write.why = why
            write.unknown = sent
            if sent:
                return
            time.sleep(PAUSE_S)

    # Results

    def acknowledged(self, since_s: float = 0.0) -> list[Write]:
        """Return the acknowledged writes that began at or after `since_s`, in order of completion."""
        done = [w for w in list(self.writes) if w.rev is not None and w.began_s >= since_s]
        return sorted(done, key=lambda w: w.ended_s)

    def wait_for(self, count: int, since_s: float = 0.0, timeout_s: float = 15.0) -> Write:
        """Wait until `count` writes that began at or after `since_s` are acknowledged, and return the first one."""

        def enough() -> list[Write]:
            done = self.acknowledged(since_s)
            return done if len(done) >= count else []

        return wait(enough, timeout_s, f"{count} writes were acknowledged")[0]

    def check(self, nodes: list[NodeServer]) -> None:
        """Check each node's local data against the recorded writes. All `nodes` must have applied the same entries."""
        for node in nodes:
            found = rows(node, self.prefix + "/")
            for write in self.writes:
                self._check_one(node, write, found.get(write.key))

    def _check_one(self, node: NodeServer, write: Write, item: dict[str, Any] | None) -> None:
        if write.rev is not None:
            assert item is not None, f"{node.name} lost {write}"
            assert (item["value"], item["rev"], item["version"]) == (write.value, write.rev, 1), (
                node.name,
                write,
                item,
            )
        elif write.unknown:
            assert item is None or (item["value"], item["version"]) == (write.value, 1), (node.name, write, item)
        else:
            assert item is None, f"{node.name} has done what was refused: {write}, {item}"


def rows(node: NodeServer, prefix: str = "", read: str = "stale") -> dict[str, dict[str, Any]]:
    """Return all items that `node` has under `prefix`, fetching them page by page."""
    found: dict[str, dict[str, Any]] = {}
    request: dict[str, Any] = {"op": "scan", "start": prefix, "end": prefix + "\U0010ffff", "read": read, "limit": 2000}
    while True:
        reply = ask(node.address, 10.0, **request)
        assert reply.get("ok") is True, (node.name, reply)
        found.update((item["key"], item) for item in reply["items"])
        if not reply["more"]:
            return found
        request["start"] = reply["items"][-1]["key"] + "\0"


class Register:
    """Detects stale reads, using a single key whose value only increases. Use it as a context manager.

    One thread increments the key, and one thread per node reads it linearizably. `stale` lists each read that returned
    less than a value that was acknowledged before the read began.
    """

    KEY = "register"

    def __init__(self, cluster: Cluster, nodes: list[NodeServer] | None = None) -> None:
        self.nodes = list(nodes or cluster.nodes)
        self.acknowledged = 0
        self.reads: dict[str, int] = {node.name: 0 for node in self.nodes}
        self.stale: list[str] = []
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._write, daemon=True)]
        self._threads += [threading.Thread(target=self._read, args=(node,), daemon=True) for node in self.nodes]

    def __enter__(self) -> Register:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        if kind is None:
            assert not self.stale, self.stale

    def _write(self) -> None:
        talker = Talker(self.nodes, 0)
        value = 0
        while not self._stopping.is_set():
            condition = {"value": value} if value else {"exists": False}
            reply, _, _ = talker.ask(op="put", key=self.KEY, value=value + 1, **{"if": condition})
            if reply is not None and reply.get("ok") is True and reply["applied"]:
                value += 1
                self.acknowledged = value
            elif reply is not None and reply.get("ok") is True:
                value = reply["value"] if reply["found"] else 0
            elif reply is not None:
                talker.move_on()
            time.sleep(REGISTER_PAUSE_S)
        talker.close()

    def _read(self, node: NodeServer) -> None:
        talker = Talker([node], 0)
        while not self._stopping.is_set():
            floor = self.acknowledged
            reply, _, _ = talker.ask(op="get", key=self.KEY)
            if reply is not None and reply.get("ok") is True:
                self.reads[node.name] += 1
                found = reply["value"] if reply["found"] else 0
                if found < floor:
                    self.stale.append(f"{node.name} answered {found} after {floor} was acknowledged")
            time.sleep(REGISTER_PAUSE_S)
        talker.close()


def flood(node: NodeServer, count: int, prefix: str = "flood/") -> dict[str, int]:
    """Put `count` keys by pipelining the requests on one connection to `node`. Return each key's revision."""
    keys = [f"{prefix}{n:06d}" for n in range(count)]
    requests = b"".join(
        b"%d\n%b\n" % (len(payload), payload)
        for payload in (
            b'{"op":"put","key":"%b","value":"%b","timeout":20}' % (key.encode(), b"v" * 64) for key in keys
        )
    )
    with socket.create_connection((node.host, node.port), timeout=20.0) as connection:
        sender = threading.Thread(target=connection.sendall, args=(requests,), daemon=True)
        sender.start()
        replies = connection.makefile("rb")
        revs = {}
        for key in keys:
            reply = json.loads(replies.read(int(replies.readline()) + 1))
            assert reply["ok"] is True, reply
            revs[key] = reply["rev"]
        sender.join()
    return revs
