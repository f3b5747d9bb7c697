"""A program that uses the client of 4.0.0 broadly. Its argument is the address of an empty database of one node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import contextlib
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor

import ddb
from ddb import aio, errors
from ddb.client import TIMEOUT_S, Client, Event, IncrResult, Item, Lock, connect, next_page

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%/\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {NAME: {"raw": b'"'}}]


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


def keys(db):
    for value in VALUES:
        put = db.put(NAME, value)
        item = db.get(NAME, read="linearizable", timeout_s=30)
        assert item == Item(NAME, value, put.rev, item.created, put.version)
    assert db.get(NAME, rev=item.created).value == VALUES[0]
    assert db.get(NAME, read="stale", max_lag_s=60) == item
    refused = db.put(NAME, 1, if_=[{"exists": True}, {"version": 1}])
    assert (refused.applied, refused.found, refused.value) == (False, True, VALUES[-1])
    assert [change.value for change in db.history(key=NAME, reverse=True, limit=2)] == VALUES[:-3:-1]
    assert db.delete(NAME, if_={"rev": item.rev}).deleted == 1 and db.get(NAME) is None

    counted = db.incr("n", 5)
    assert (counted.value, counted.rev) == (5, db.get("n").rev)
    assert counted == IncrResult(5, counted.rev) and pickle.loads(pickle.dumps(counted)).rev == counted.rev
    match counted:
        case IncrResult(value, rev):
            assert (value, rev) == (5, counted.rev)

    db[NAME] = 1
    assert NAME in db and len(db) == 2 and list(db) == [NAME, "n"] and db.setdefault(NAME, 2) == 1
    del db[NAME]
    assert db.pop("n") == 5 and db.pop("n", "none") == "none"
    with raises(KeyError):
        db["n"]


def ranges(db):
    db.update({f"{NAME}{n:04}": n for n in range(1200)})
    assert db.count(NAME) == 1200 and db.count(start=f"{NAME}0010", end=f"{NAME}0020") == 10
    page = db.scan(NAME, limit=2, reverse=True)
    assert [item.value for item in page] == [1199, 1198] and page.more
    assert [item.value for item in db.scan_all(NAME)] == list(db.values(NAME)) == list(range(1200))
    assert list(db.keys(NAME)) == list(dict(db.items(NAME)))
    request = next_page({"op": "scan", "prefix": NAME}, f"{NAME}1198")
    assert [item["value"] for item in db.call(request)["items"]] == [1199]
    assert db.delete_prefix(NAME) == 1200
    db["last"] = 1
    assert db.delete_prefix("") == 1


def transactions(db):
    rev = db.batch([{"op": "put", "key": "mine", "value": 10}, {"op": "put", "key": NAME, "value": 0}])
    done = db.txn({"key": "mine", "rev": rev}, [{"op": "get", "key": "mine"}], else_=[])
    assert done.succeeded and done.results[0]["value"] == 10
    payment = db.transaction()
    for _ in range(2):
        for attempt in payment:
            with attempt as tx:
                tx["mine"], tx[NAME] = tx["mine"] - 3, tx.get(NAME, 0) + 3
        assert attempt.succeeded() and attempt.committed.rev > rev
    assert db.transact(lambda tx: (tx["mine"], tx[NAME])) == (4, 6)

    with db.session() as session, db.pipeline() as pipe:
        counts = [pipe.incr("n") for _ in range(100)]
        last = pipe.get("n")
        assert len(pipe.calls) == 101
        client = session.id
    assert [count.result.value for count in counts] == list(range(1, 101)) and last.error is None
    assert db.history(key="n", reverse=True).changes[0].client == client


def watches_and_leases(db):
    with db.watch(prefix=NAME) as watch:
        with db.lease(60) as lease:
            rev = db.put(NAME, NAME, lease=lease).rev
            assert lease.keepalive() > 0 and not lease.lost and repr(lease).startswith(f"<Lease {lease.id} ")
            assert [(info.id, info.ttl_s, info.keys) for info in db.leases()] == [(lease.id, 60, 1)]
        assert next(watch) == Event("put", NAME, NAME, rev, 1)
        assert watch.wait(30).kind == "delete" and watch.rev >= rev
    with db.watch(NAME, from_rev=rev) as watch:
        assert next(watch).rev == rev
    lease = db.lease(60).keep()
    lease.give_back()
    assert lease.lost and not db.leases()
    with raises(errors.BadRequest):
        db.lease_keepalive(lease.id)


def recipes(db):
    with db.lock(NAME, 60, wait_s=30, value=NAME) as lock:
        assert isinstance(lock, Lock) and lock.held and db.put("page", 1, if_=lock.guard).applied
        assert [(holder.value, holder.token) for holder in lock.holders()] == [(NAME, lock.token)]
        with raises(ddb.NotInTime), db.lock(NAME, wait_s=0):
            pass
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire).result()
        lock.release()
        assert lock.holders() == []
    with db.semaphore(NAME, 2) as first, db.semaphore(NAME, 2):
        assert first.key == f"{first.prefix}{first.lease.id:016x}" and not db.semaphore(NAME, 2).acquire(0)

    election = db.election(NAME)
    assert election.campaign("Ada")
    election.proclaim(NAME)
    assert next(db.election(NAME).observe()).value == NAME
    election.resign()
    assert election.leader() is None

    with db.barrier(NAME):
        assert not db.barrier(NAME).wait(0)
    with db.double_barrier(NAME, 1) as double:
        assert double.count == 1 and db.barrier(NAME).wait(0)

    with contextlib.closing(db.queue(NAME)) as queue, contextlib.closing(db.counter(NAME)) as counter:
        for value in VALUES:
            queue.put(value)
        with queue.take(30) as task:
            assert task.value == VALUES[0] and queue.client.put("page", 2, if_=task.guard).applied
        assert [queue.get(30) for _ in range(queue.size())] == VALUES[1:]
        assert (counter.incr(), counter.incr(5), counter.get()) == (1, 6, 6)


def cluster(db):
    (member,) = db.members()
    assert db.ping()["node"] == member.name and db.status(at=SERVER)["role"] == "leader"
    rev = db.put(NAME, NAME).rev
    assert db.log(rev, 1, at=SERVER)[0]["command"] == ["put", NAME, NAME] and db.snapshot() >= rev
    for change in (db.member_remove, db.member_promote, db.transfer):
        with raises(errors.BadRequest):
            change("nobody")
    with raises(errors.TooLarge):
        db.put("k" * 5000, 1)
    assert db.state == "connected" and SERVER in db.servers


def imports(db):
    names = {}
    exec("from ddb import *", names)
    assert names["aio"] is aio and names["__version__"] == ddb.__version__ and ddb.connect is connect
    with Client([SERVER], registry=None, timeout_s=6 * TIMEOUT_S, discover=False, unreachable_s=30) as other:
        assert other.count() == 0


async def with_asyncio(blocking):
    async with aio.Client([SERVER], timeout_s=30) as db:
        await db.update({NAME: VALUES, "n": 0})
        assert [key async for key in db] == [NAME, "n"] and (await db.get(NAME)).value == VALUES
        async with db.session():
            await asyncio.gather(*(db.incr("n") for _ in range(20)))
        async for attempt in db.transaction():
            async with attempt as tx:
                tx.put("n", await tx.get("n") + 1)
        async with db.pipeline() as pipe:
            item = pipe.get("n")
        assert item.result.value == 21

        watch = await db.watch(NAME)
        rev = (await db.put(NAME, 1)).rev
        assert (await anext(watch)).rev == rev
        watch.close()
        assert [event async for event in watch] == []
        assert await db.snapshot() >= rev and len(await db.log(from_=rev, limit=1)) == 1

        lease = (await db.lease(60)).keep()
        await asyncio.create_task(lease.give_back())
        assert not await db.leases()
        lease = (await db.lease(0.5)).keep()
        lease.close()
        while await db.leases():
            await asyncio.sleep(0.02)

        lock = blocking.lock(NAME)
        assert await asyncio.to_thread(lock.acquire) and not await db.lock(NAME).acquire(0)
        lock.release()
        async with db.lock(NAME, wait_s=30), db.election(NAME, value="Ada") as election:
            assert (await election.leader()).value == "Ada"

        queue, counter = db.queue(NAME), db.counter(NAME)
        await queue.put(await counter.incr())
        async with queue.take() as task:
            assert task.value == 1
        await queue.close()
        await counter.close()


def coroutines(db):
    asyncio.run(with_asyncio(db))


with ddb.connect(SERVER, timeout_s=30) as client:
    for part in (keys, ranges, transactions, watches_and_leases, recipes, cluster, imports, coroutines):
        part(client)
        client.delete_prefix("")
print("done with", ddb.__file__)
