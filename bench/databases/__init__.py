"""The databases that can be measured. Each has a module with a `Codec`, its protocol, and a `Cluster`, its servers.

The load generator sends prepared bytes over raw sockets. So no database pays for its client library, and all are
measured by the same loop.
"""

from __future__ import annotations

import functools
import importlib
import random
import socket
import ssl
import string
from typing import Protocol, cast

from bench.servers import Cluster

NAMES = ("ddb", "etcd", "zookeeper")
OPS = ("put", "get", "stale", "batch")
"""The methods of a `Codec` that make a request. `get` is linearizable, `stale` reads what one node has."""
SPECIAL_CODECS = {"listing": "ListingCodec", "transaction": "TransactionCodec", "watch": "WatchCodec"}
"""These operations need a closer look at their replies, so each has its own codec. ZooKeeper has only transactions."""
MARK_BYTES = 32


class Codec(Protocol):
    """One connection's side of a protocol. A key is a number, and all keys get the same value."""

    batch_keys_max: int
    """How many keys one `batch` may put."""
    goodbye: bytes
    """What to send before the connection is closed."""
    due: bytes
    """What to send at once, because of what `replies` has read. The sender empties it."""

    def greet(self, connection: socket.socket) -> None:
        """Do what comes before the first request."""

    def put(self, number: int) -> bytes:
        """The request that sets a key, which exists."""

    def get(self, number: int) -> bytes:
        """The request for a linearizable read."""

    def stale(self, number: int) -> bytes:
        """The request for a read that may be stale."""

    def batch(self, first: int, count: int) -> bytes:
        """The request that puts `count` keys from `first` on, whether they exist or not."""

    def replies(self, data: bytes) -> tuple[list[str], bytes]:
        """Cut the replies out of `data`. Returns an error code for each, "" for a success, and the rest of `data`.

        Raises ConnectionError if the server ends the connection.
        """


class EventCounter:
    """Counts the events of a watch without decoding them, by searching for the start of their encoded value."""

    def __init__(self, encoded_value: bytes) -> None:
        self.count = 0
        self._mark = encoded_value[:MARK_BYTES]
        self._tail = b""  # a mark may be split between two reads

    def feed(self, data: bytes) -> None:
        """Count the events in the next bytes of the stream."""
        data = self._tail + data
        self.count += data.count(self._mark)
        self._tail = data[1 - len(self._mark) :]


def codec(database: str, value_bytes: int, op: str = "put") -> Codec:
    """A codec for one new connection that sends `op`."""
    kind = getattr(importlib.import_module(f"bench.databases.{database}"), SPECIAL_CODECS.get(op, "Codec"))
    return cast(Codec, kind(value(value_bytes)))


def cluster(database: str) -> type[Cluster]:
    """The class that runs a cluster of `database`."""
    return cast(type[Cluster], importlib.import_module(f"bench.databases.{database}").Cluster)


@functools.cache
def unverified_tls(protocol: str) -> ssl.SSLContext:
    """A context for a benchmark's own servers, if they sign their own certificates. It asks for `protocol` by ALPN."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    return context


@functools.cache
def value(size: int) -> bytes:
    """A value of random letters and digits, which can't be compressed much."""
    return "".join(random.Random(1).choices(string.ascii_letters + string.digits, k=size)).encode()
