"""A program that uses what the client of 5.2.0 added, and the recipes, with and without `exactly_once`. Its argument is
the address of a node of an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import contextlib
import enum
import sys
import tempfile
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]
HOUR_S = 3600


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


class Room(enum.Enum):
    SMALL = 1


@dataclass(frozen=True)
class Booking:
    room: Room
    day: date
    price: Decimal


@dataclass
class Hotel:
    bookings: dict[tuple[Room, date], Booking] = field(default_factory=dict)
    guests: set[str] = field(default_factory=set)

    @ddb.command
    def book(self, booking: Booking, guests: set[str]):
        self.bookings[booking.room, booking.day] = booking
        self.guests |= guests
        return booking.day, list(self.guests)


BOOKING = Booking(Room.SMALL, date(2024, 2, 29), Decimal("0.10"))
BOOKED = Hotel({(Room.SMALL, BOOKING.day): BOOKING}, {NAME, "a"})


def expiry(db):
    db.put(NAME, VALUES, ttl_s=HOUR_S)
    assert db.incr("calls", ttl_s=HOUR_S).ttl_s > 0
    with db.pipeline() as pipe:
        pipe.put("piped", 1, ttl_s=HOUR_S)
        pipe.incr("counted", ttl_s=HOUR_S)
    for tx in db.transaction():
        with tx:
            tx.put("together", 1, ttl_s=HOUR_S)
    for key in (NAME, "calls", "piped", "counted", "together"):
        assert round(db.get(key).ttl_s / HOUR_S) == 1
    db.put(NAME, 1)
    assert db.get(NAME).ttl_s is None
    with db.watch("brief") as watch:
        db.put("brief", 1, ttl_s=0.01)
        put, end = next(watch), next(watch)
    assert put.ttl_s is not None and (end.kind, end.reason, end.user) == ("delete", "expired", None)


def history(db):
    revs = [db.put(NAME, value).rev for value in VALUES]
    assert [db.get(NAME, rev=rev).value for rev in revs] == VALUES
    (change,) = db.history(key=NAME, from_rev=revs[-1]).changes
    assert (change.reason, change.ttl_s, change.user) == (None, None, None)
    reply = db.call({"op": "history", "key": NAME, "from": revs[1], "previous": True})
    assert reply["changes"][0]["previous"]["value"] == NAME


def views(db):
    db.put("v/old", 1)
    with db.view("v/", timeout_s=30) as view:
        assert isinstance(view, ddb.View) and view["v/old"] == 1
        db.delete("v/old")
        rev = db.put("v/" + NAME, VALUES).rev
        assert view.wait(rev, wait_s=30) and view.rev >= rev and view.age_s >= 0
        assert view.copy() == dict(view.items()) == {"v/" + NAME: VALUES}
        assert "v/old" not in view and view.get("v/old", 2) == 2 and len(view) == 1
    with raises(ddb.BadRequest):
        view.get("v/old")


def jobs(db):
    ran = []
    assert db.once(NAME, lambda: ran.append(1), every_s=HOUR_S, ttl_s=60, on_lost=print)
    assert not db.once(NAME, lambda: ran.append(2), every_s=HOUR_S, retry=True) and ran == [1]
    with raises(ValueError):
        db.once("fails", lambda: int(NAME), every_s=HOUR_S)
    assert db["ddb/once/fails/record"]["runs"][0]["result"] == "failed"
    with raises(SystemExit):
        db.once("exits", sys.exit, every_s=HOUR_S)


def recipes(db):
    with db.lock(NAME, 60) as lock:
        assert db.put("guarded", 1, if_=lock.guard)
    letters = db.queue(NAME)
    letters.put_all(VALUES)
    letters.put("urgent", priority=1)
    with letters.take(30, 60) as task:
        task.put("done", task.value)
    assert db["done"] == "urgent" and [letters.get(30) for _ in VALUES] == VALUES


def objects(db):
    hotel = db.replicated(NAME, Hotel)
    assert hotel.call(Hotel.book, BOOKING, {"a", NAME}) == (BOOKING.day, [NAME, "a"])
    assert hotel.read() == BOOKED


async def with_asyncio(exactly_once):
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:

        async def job():
            await db.put("v/" + NAME, VALUES, ttl_s=HOUR_S)

        async with db.view("v/") as view:
            assert [await db.once(NAME, job, every_s=HOUR_S) for _ in range(2)] == [True, False]
            counted = await db.incr("v/calls", ttl_s=HOUR_S)
            assert await view.wait(counted.rev, wait_s=30) and view.copy() == {"v/" + NAME: VALUES, "v/calls": 1}

        hotel = db.replicated(NAME, Hotel)
        await hotel.call(Hotel.book, BOOKING, {"a", NAME})
        assert await hotel.read() == BOOKED


for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        for part in (expiry, history, views, jobs, recipes, objects):
            part(client)
            client.delete_prefix("")
        asyncio.run(with_asyncio(once))
        client.delete_prefix("")
with tempfile.TemporaryDirectory() as directory:
    with ddb.start_registry(directory, host="127.0.0.1", port=0, timeout_s=60) as registry:
        assert isinstance(registry, ddb.RegistryProcess) and registry.running and registry.pid and registry.address
    assert not registry.running
print("done with", ddb.__file__)
