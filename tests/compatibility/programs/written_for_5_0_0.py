"""A program that uses the client of 5.0.0 broadly. Its argument is the address of an empty database of one node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import contextlib
import json
import os
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


def keys(db):
    for value in VALUES:
        put = db.put(NAME, value, repeat=True)
        assert db.get(NAME, "none") == value and db.get(NAME).rev == put.rev
    assert not db.put(NAME, 1, if_={"exists": False}) and db.put(NAME, 1, if_={"prefix": "none/", "count": 0})
    assert db.get(NAME, None, rev=put.rev) == VALUES[-1]
    assert [change.value for change in db.history(key=NAME, from_rev=put.rev)] == [VALUES[-1], 1]
    assert db.delete(NAME) and not db.delete(NAME, repeat=True)
    counted = db.incr("n", 5)
    assert counted + 1 == 6 and counted.value == 5 and counted.rev > put.rev and not db.incr("n", -5)
    assert (repr(counted), json.dumps([counted]), {5: "five"}[counted]) == ("5", "[5]", "five")
    with raises(ddb.BadRequest):
        db.put(NAME, {1: "the key is no string"})


def ranges(db):
    db.update({f"{NAME}/{n % 2}/{n:04}": n for n in range(1200)})
    rev = db.put(f"{NAME}/last", 0).rev
    assert list(db.children(NAME)) == ["0/", "1/", "last"] and db.count(NAME) == len(db) == 1201
    assert db.delete_prefix(f"{NAME}/1/") == 600
    assert sum(item.value for item in db.scan_all(NAME, rev=rev)) == sum(range(1200))
    assert [item.value for item in db.scan(f"{NAME}/0/", limit=2, reverse=True, read="stale")] == [1198, 1196]


def transactions(db):
    db.update({"seat/1": NAME, "seat/2": "Bob"})
    assert db.transact(lambda tx: [tx.pop(key) for key, _ in tx.items("seat/")]) == [NAME, "Bob"]
    assert not db.txn({"key": "seat/1", "exists": True}, else_={"op": "put", "key": NAME, "value": 1})
    with contextlib.closing(db.transaction()) as attempts, next(attempts) as tx:
        tx[NAME] += 1
    assert tx.committed and db[NAME] == 2
    with db.session() as session, db.pipeline() as pipe:
        assert session.is_open
        counts = [pipe.incr("n") for _ in range(100)]
    assert [count.result for count in counts] == list(range(1, 101))


def watches_and_leases(db):
    told = queue.Queue()
    with db.watch(prefix=NAME) as watch, db.on_change(told.put, NAME):
        with db.lease(60) as lease:
            rev = db.put(NAME, NAME, lease=lease).rev
            assert lease.keys() == [NAME] and lease.keepalive() > 0
        assert next(watch) == told.get(timeout=30) == ddb.Event("put", NAME, NAME, rev, 1)
        assert watch.wait(30).kind == "delete"
    assert watch.closed
    db.lease(60).keep().give_back().wait()
    os.environ["DDB_SERVER"] = SERVER
    with ddb.connect(timeout_s=30) as other:
        assert other.lock(NAME, 60).acquire()
    assert not db.leases()


def locks(db):
    lock, inside = db.lock(NAME, value=NAME), []

    def work(n):
        with lock:
            inside.append(n)
            assert db.put("page", n, if_=lock.guard) and inside == [n]
            inside.remove(n)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(6)))
    with lock:
        assert lock.contenders() == [ddb.Leader(NAME, lock.token)] and not lock.acquire(0)
        assert not db.lock(NAME, wait_s=0).acquire()
        with raises(ddb.BadRequest):
            lock.acquire()
    with db.semaphore(NAME, 2), raises(ddb.BadRequest):
        db.semaphore(NAME, 3).acquire()
    with db.read_lock(NAME), db.read_lock(NAME), raises(TimeoutError), db.write_lock(NAME, wait_s=0):
        pass
    assert db.election(NAME, value="Ada").run(lambda: db.election(NAME).leader().value) == "Ada"
    with db.party(NAME, value="Ada") as ada, db.party(NAME, value="Bob") as bob:
        assert ada.members() == ["Ada", "Bob"] and sorted(ada.share("abc") + bob.share("abc")) == ["a", "b", "c"]
    with db.barrier(NAME) as barrier, db.double_barrier(NAME, 1):
        with barrier:
            pass
        assert not db.barrier(NAME).wait(0)
    assert not db.count("ddb/")


def queues(db):
    letters = db.queue(NAME)
    letters.put_all(VALUES)
    letters.put("urgent", priority=1)
    with letters.take() as task:
        task.put("done", [task.value, b"\xff"])
    assert db["done"] == ["urgent", b"\xff"] and [letters.get(30) for _ in VALUES] == VALUES
    with raises(ddb.NotInTime):
        letters.get(0)
    assert db.counter(NAME).incr(5) == 5


def cluster(db):
    assert [member.role for member in db.members()] == ["voter"] and db.status()["role"] == "leader"
    assert db.call({"op": "put", "key": NAME, "value": 1}, repeat=True)["version"] == 1


async def with_asyncio():
    async with aio.connect(SERVER, timeout_s=30) as db:
        rev = (await db.put(NAME, VALUES)).rev
        async for event in db.watch(NAME, from_rev=rev):
            assert event.value == VALUES
            break
        watch, lease = await db.watch(NAME), (await db.lease(60)).keep()
        await watch.close()
        await asyncio.gather(asyncio.create_task(lease.close()), watch.close())
        await lease.give_back().wait()
        assert watch.closed and not await db.leases()

        async with db.session():
            assert sorted(await asyncio.gather(*(db.incr("n") for _ in range(20)))) == list(range(1, 21))
        lock = db.lock(NAME)

        async def count():
            async with lock:
                await db.put("n", await db.get("n", 0) + 1)

        await asyncio.gather(*(count() for _ in range(4)))
        assert await db.get("n", 0) == 24
        assert await asyncio.wait_for(lock.acquire(), 30)
        await asyncio.wait_for(lock.release(), 30)
        assert not await lock.holders()


def coroutines(db):
    asyncio.run(with_asyncio())


with ddb.connect(SERVER, timeout_s=30) as client:
    for part in (keys, ranges, transactions, watches_and_leases, locks, queues, cluster, coroutines):
        part(client)
        client.delete_prefix("")
print("done with", ddb.__file__)
