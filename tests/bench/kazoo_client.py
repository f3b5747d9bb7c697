"""ZooKeeper's side of bench/locks.py. It needs kazoo, and libraries are allowed only among the tests."""

from __future__ import annotations

import contextlib

from kazoo.client import KazooClient


@contextlib.contextmanager
def client(addresses, value):
    """A lock, and a function that sets one node to `value`."""
    zookeeper = KazooClient(addresses)
    zookeeper.start()
    try:
        zookeeper.ensure_path("/k0000000")
        yield zookeeper.Lock("/bench"), lambda: zookeeper.set("/k0000000", value)
    finally:
        zookeeper.stop()
        zookeeper.close()
