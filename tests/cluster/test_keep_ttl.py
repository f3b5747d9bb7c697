"""A put with `keep_ttl`, with real processes: every way to send it, and older nodes."""

import asyncio
import itertools
import json
import socket
import urllib.request

import pytest

import ddb as library
from ddb import aio
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb

KEY = 'a "\\🦉'
HOUR = pytest.approx(3600, abs=120)
KEEP = {"op": "put", "key": "k", "value": 2, "keep_ttl": True}


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("one"), 1, registry=False) as one, library.connect(one.addresses) as db:
        yield db


def in_pipeline(db):
    with db.pipeline() as pipe:
        pipe.put("k", 2, keep_ttl=True)


def in_task(db):
    db.queue("q").put(1)
    with db.queue("q").take() as task:
        task.put("k", 2, keep_ttl=True)
        task.put(KEY, 1, ttl_s=3600)
    assert db.get(KEY).ttl_s == HOUR


async def with_asyncio(db):
    async with aio.connect(db.servers[0]) as client:
        await client.put("k", 2, keep_ttl=True)


def in_words(db):
    host, port = db.servers[0].rsplit(":", 1)
    with socket.create_connection((host, port), 30) as connection, connection.makefile() as replies:
        connection.sendall(b"put k 2 keep_ttl=true\n")
        assert json.loads(replies.readline())["ok"]


def in_http(db):
    urllib.request.urlopen(urllib.request.Request(f"http://{db.servers[0]}/kv/k?keep_ttl", b"2", method="PUT")).close()


IN_PYTHON = {
    "put": lambda db: db.put("k", 2, keep_ttl=True),
    "with ttl": lambda db: db.put("k", 2, keep_ttl=True, ttl_s=600),
    "asyncio": lambda db: asyncio.run(with_asyncio(db)),
    "pipeline": in_pipeline,
    "batch": lambda db: db.batch([KEEP]),
    "txn": lambda db: db.txn(then=KEEP),
    "tx": lambda db: db.transact(lambda tx: tx.put("k", 2, keep_ttl=True)),
    "task": in_task,
}
WAYS = {
    **IN_PYTHON,
    "words": in_words,
    "http": in_http,
    "command line": lambda db: ddb(db.servers[0], "put", "k", "2", "--keep-ttl"),
    "shell": lambda db: ddb(db.servers[0], "shell", stdin=b"put k 2 --keep-ttl\n"),
}


@pytest.mark.parametrize("way", WAYS)
def test_keep_ttl_changes_the_value_and_preserves_the_ttl(db, way):
    db.put("k", 1, ttl_s=3600)
    WAYS[way](db)
    item = db.get("k")
    assert (str(item.value), item.ttl_s) == ("2", HOUR)


def test_a_key_expires_even_if_it_is_constantly_rewritten_with_keep_ttl(db):
    db.put(KEY, 1, ttl_s=0.5)
    wait(lambda: not db.put(KEY, 2, keep_ttl=True, if_={"exists": True}), 30, "the key has expired")


@pytest.mark.slow
def test_two_writes_give_the_same_expiry_inside_and_outside_a_transaction(db):
    lease = db.lease(3600)
    firsts = [None, {}, {"ttl_s": 7200}, {"lease": lease}, {"keep_ttl": True}, {"keep_ttl": True, "ttl_s": 7200}]

    def outcome(exists, first, ttl_s, anew, in_transaction):
        def write(to):
            if first is None:
                to.delete(KEY)
            else:
                to.put(KEY, 1, **first)
            if anew and to is db:
                db.delete(KEY)
            to.put(KEY, b"\0", keep_ttl=True, ttl_s=ttl_s, **({} if to is db else {"anew": anew}))

        db.batch([{"op": "put", "key": KEY, "value": 0, "ttl": 3600} if exists else {"op": "delete", "key": KEY}])
        if in_transaction:
            db.transact(write)
        else:
            write(db)
        item = db.get(KEY)
        return item.value, round((item.ttl_s or 0) / 3600), len(db.call({"op": "lease_list", "key": KEY})["leases"])

    for case in itertools.product([True, False], firsts, [None, 10800], [False, True]):
        assert outcome(*case, in_transaction=True) == outcome(*case, in_transaction=False), case
