"""A program that uses what the client of 5.3.0 added, with and without `exactly_once`. Its argument is the address of a
node of an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import sys
import unittest
from dataclasses import dataclass, field

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]
HOUR_S = 3600

raises = unittest.TestCase().assertRaises


@dataclass
class Notes:
    lines: list = field(default_factory=list)

    @ddb.command
    def add(self, line):
        self.lines.append(line or object())


def kept_times(db):
    db.put(NAME, 1, ttl_s=HOUR_S)
    db.put(NAME, 2, keep_ttl=True)
    with db.pipeline() as pipe:
        pipe.put(NAME, 3, keep_ttl=True)
    db.transact(lambda tx: tx.put(NAME, VALUES, keep_ttl=True))
    assert db[NAME] == VALUES and round(db.get(NAME).ttl_s / HOUR_S) == 1


def copies(db):
    def write(writer):
        row = {}
        for number, row["value"] in enumerate(VALUES):
            writer.put(f"row/{number}", row)
        with raises(ddb.BadRequest):
            writer.put("row/wrong", object())

    def check():
        assert [row["value"] for _, row in db.items("row/")] == VALUES
        db.delete_prefix("row/")

    db.transact(write)
    check()
    with db.pipeline() as pipe:
        write(pipe)
    check()
    db.queue(NAME).put(1)
    with db.queue(NAME).take(30, 60) as task:
        write(task)
    check()


def queues(db):
    mail, receipts = db.queue(NAME, attempts_max=2, backoff_s=0.01), db.queue("receipts")
    later = mail.put("later", delay_s=HOUR_S)
    db.transact(lambda tx: tx.enqueue(mail, VALUES, priority=1))
    for attempt in (1, 2):
        with raises(OSError), mail.take(30, 60) as task:
            assert (task.value, task.number, task.attempt) == (VALUES, later + 1, attempt)
            raise OSError(NAME)
    (failed,) = mail.failed()
    assert (failed.value, failed.attempts, failed.error) == (VALUES, 2, f"OSError: {NAME}")
    with raises(ddb.NotInTime):
        mail.get(0)
    assert mail.retry(failed.number) and mail.size() == 2
    with mail.take(0, 60) as task:
        task.put("sent", task.attempt, ttl_s=HOUR_S)
        task.enqueue(receipts, task.value)
    assert (db["sent"], receipts.get(0)) == (1, VALUES)
    mail.put_all(VALUES)
    assert mail.drop(later) and mail.clear() == len(VALUES)


def jobs(db):
    with raises(SystemExit):
        db.once(NAME, sys.exit, every_s=HOUR_S)
    assert not db.once(NAME, list, every_s=HOUR_S, retry=True)


def objects(db):
    notes = db.replicated(NAME, Notes)
    notes.call(Notes.add, NAME)
    with raises(ddb.BadRequest):
        notes.call(Notes.add, None)
    with raises(ddb.BadRequest):
        notes.read(lambda state: state.add("in a read"))
    assert notes.read() == Notes([NAME])


async def with_asyncio(exactly_once):
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:
        mail = db.queue(NAME, attempts_max=1)
        number = await mail.put(VALUES, delay_s=0.01)
        with raises(OSError):
            async with mail.take(30, 60):
                raise OSError
        assert [item.number for item in await mail.failed()] == [number]
        assert await mail.retry(number) and await mail.get(0) == VALUES


for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        for part in (kept_times, copies, queues, jobs, objects):
            part(client)
            client.delete_prefix("")
        asyncio.run(with_asyncio(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
