"""A program that uses what the client of 5.1.0 added, and its main calls with and without `exactly_once`. Its argument
is the address of a node of an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import contextlib
import queue
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]
LARGE = NAME * 2000  # before 5.1.0, a session refused a reply with this


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


@dataclass
class Seats:
    taken: dict = field(default_factory=dict)

    @ddb.command
    def book(self, seat, who):
        if seat in self.taken:
            raise KeyError(seat)
        self.taken[seat] = who
        return len(self.taken)


@dataclass
class Guests:
    names: list = field(default_factory=list)

    @ddb.command
    def add(self, who):
        self.names.append(who)


def keys(db):
    for value in VALUES:
        put = db.put(NAME, value)
        assert db.get(NAME, "none") == value and db.get(NAME).rev == put.rev
    assert db.put(NAME, LARGE, repeat=True).version == len(VALUES) + 1
    assert not db.put(NAME, 1, if_={"exists": False}) and db.pop(NAME) == LARGE
    assert db.call_once({"op": "incr", "key": "n", "by": 5})["value"] == 5
    with db.session():
        assert db.incr("n") == 6
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(db.incr, ["n"] * 12)) == list(range(7, 19))
    assert db.delete("n") and not db.delete("n")
    assert ",".join(db.given) == SERVER


def pipelines(db):
    with db.pipeline() as pipe:
        puts = [pipe.put(NAME, [n, NAME]) for n in range(30)]
        read = pipe.get(NAME)
        pipe.delete(NAME)
    assert [put.result.version for put in puts] == list(range(1, 31))
    assert read.result.value == [29, NAME] and NAME not in db


def prefixes(db):
    db.update({f"{NAME}/{n:04}": n for n in range(1200)})
    db.put(NAME, "stays")
    assert db.delete_prefix(f"{NAME}/") == 1200
    db.put(f"{NAME}/new", 1)
    assert [item.key for item in db.scan_all(NAME)] == [NAME, f"{NAME}/new"]


def transactions(db):
    first = db.put(NAME, LARGE).rev

    def renew(tx):
        assert tx.item(NAME).rev == first and len(list(tx.items(NAME))) == 1
        tx.put(NAME, 1, anew=True)
        return tx

    rev = db.transact(renew).commit_rev
    assert (db.get(NAME).created, db.get(NAME).version) == (rev, 1)


def watches(db):
    told = queue.Queue()
    with db.watch(prefix=NAME) as watch, db.on_change(told.put, NAME):
        with db.lease(60) as lease:
            rev = db.put(NAME, NAME, lease=lease).rev
        assert watch.wait(30) == told.get(timeout=30) == ddb.Event("put", NAME, NAME, rev, 1)
        assert watch.wait(30).kind == told.get(timeout=30).kind == "delete"


def locks(db):
    lock, inside = db.lock(NAME, 60, value=NAME), []

    def work(n):
        with lock:
            inside.append(n)
            assert db.put("page", n, if_=lock.guard) and inside == [n]
            inside.remove(n)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(6)))
        assert lock.acquire(30) and not db.lock(NAME, 60).acquire(0)
        pool.submit(lock.release).result()
    with db.semaphore(NAME, 2, 60), db.semaphore(NAME, 2, 60):
        assert not db.semaphore(NAME, 2, 60).acquire(0)
    assert not db.count("ddb/")


def queues(db):
    letters = db.queue(NAME)
    letters.put_all(VALUES)
    letters.put(LARGE, priority=1)
    with letters.take(30, 60) as task:
        task.put("done", task.value)
    assert db["done"] == LARGE and [letters.get(30) for _ in VALUES] == VALUES
    with raises(ddb.NotInTime):
        letters.get(0)
    assert db.counter(NAME).incr(5) == 5


def objects(db):
    seats = db.replicated(NAME, Seats)
    assert [seats.call(Seats.book, str(n), value) for n, value in enumerate(VALUES[:3])] == [1, 2, 3]
    with raises(KeyError):
        seats.call(Seats.book, "0", "Bob")
    assert db.replicated(NAME, Seats).wait_for(lambda state: state.taken.get("0"), wait_s=30) == NAME

    migration = ddb.Migration(1, Seats, lambda old: Guests(list(old.taken.values())))
    guests = db.replicated(NAME, Guests, version=2, migrations=[migration])
    guests.call(Guests.add, b"\xff")
    assert guests.read() == Guests([*VALUES[:3], b"\xff"])
    with raises(ddb.WrongVersion):
        seats.read()
    guests.reset()
    assert guests.read(lambda state: state.names) == []
    guests.delete()
    assert not db.count(guests.prefix)


async def with_asyncio(exactly_once):
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:
        watch = await db.watch(NAME)
        rev = (await db.put(NAME, VALUES)).rev
        assert await watch.wait(30) == ddb.Event("put", NAME, VALUES, rev, 1)
        watch.close()
        assert sorted(await asyncio.gather(*(db.incr("n") for _ in range(20)))) == list(range(1, 21))

        async with db.pipeline() as pipe:
            counts = [pipe.incr("jobs/n") for _ in range(30)]
        assert [count.result for count in counts] == list(range(1, 31))
        assert await db.delete_prefix("jobs/") == 1

        lock = db.lock(NAME, 60)

        async def count():
            async with lock:
                await db.put("n", await db.get("n", 0) + 1, if_=lock.guard)

        await asyncio.gather(*(count() for _ in range(4)))
        assert await db.get("n", 0) == 24

        letters = db.queue(NAME)
        await letters.put_all([NAME, LARGE])
        async with letters.take(30, 60) as task:
            assert task.value == NAME
        assert await letters.get(30) == LARGE and await letters.size() == 0

        seats = db.replicated(NAME, Seats)
        assert await seats.call(Seats.book, "1A", NAME) == 1 and await seats.read() == Seats({"1A": NAME})


for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        for part in (keys, pipelines, prefixes, transactions, watches, locks, queues, objects):
            part(client)
            client.delete_prefix("")
        asyncio.run(with_asyncio(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
