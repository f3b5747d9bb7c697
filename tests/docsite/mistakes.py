"""Provokes real errors, for the search to find."""

import socket

import pytest

import ddb
from ddb.errors import DdbError
from ddb.testing import Cluster


def caught(call, *arguments, **options):
    with pytest.raises(DdbError) as raised:
        call(*arguments, **options)
    return raised.value


def lose_lock(db):
    with db.lock("printer"):
        db.delete_prefix("ddb/lock/")


def of_requests(db):
    db.put("city", "Oslo")
    yield caught(db.incr, "city")
    yield caught(db.put, "tags", {"a", "b"})
    yield caught(db.put, "by_id", {7: "Ada"})
    yield caught(db.put, "k" * 5000, 1)
    yield caught(db.put, "a", 1, lease=123456)
    yield caught(db.get, "city", rev=10**9)
    yield caught(db.queue("mail").get, 0)
    yield caught(db.batch, [{"op": "delete", "key": "a"}] * 10_001)
    yield caught(lose_lock, db)
    with db.lock("backup"):
        yield caught(db.lock("backup", wait_s=0).__enter__)


def of_a_get(servers, **options):
    with ddb.connect(servers, timeout_s=2, **options) as db:
        return caught(db.get, "city")


def provoke(directory):
    with ddb.start_node(directory / "node", ballast_mib=1, timeout_s=60) as node:
        with ddb.connect(node.address, timeout_s=30) as db:
            yield from of_requests(db)
        yield caught(db.get, "city")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        yield of_a_get(address)
        yield of_a_get(f"registry={address}")
        yield caught(ddb.connect, address, credentials=directory / "missing.ddb")
    with Cluster(1, secure=True, timeout_s=60) as cluster:
        yield of_a_get(cluster.nodes[0].address)
