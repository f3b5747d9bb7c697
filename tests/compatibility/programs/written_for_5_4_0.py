"""A program that uses what the client of 5.4.0 added, with and without `exactly_once`. Its argument is the address of a
node of an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import sys
import threading
import time
import unittest
from collections import Counter

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]
HOUR_S = 3600

raises = unittest.TestCase().assertRaises
logs = unittest.TestCase().assertLogs


def workers(db):
    mail, stop = db.queue(NAME, attempts_max=1, time_limit_s=HOUR_S), threading.Event()

    def send(task):
        task.put(f"sent/{task.number:020}", task.value)
        if task.value == "wrong":
            raise OSError(NAME)
        if task.value == VALUES[-1]:
            stop.set()

    mail.put_all(["wrong", *VALUES, "left"])
    with logs("ddb", "WARNING"):
        mail.work(send, stop=stop)
    assert [value for _, value in db.items("sent/")] == VALUES
    (failed,) = mail.failed()
    assert failed.error == f"OSError: {NAME}" and "in send" in failed.traceback
    with mail.take(0, 60) as task:
        assert (task.value, task.attempt) == ("left", 1)


def time_limits(db):
    mail, stop = db.queue(NAME, attempts_max=1, time_limit_s=0.5), threading.Event()

    def hang(task):
        stop.set()
        task.put("sent", True)
        time.sleep(HOUR_S)

    mail.put(VALUES)
    with logs("ddb", "WARNING"):
        mail.work(hang, stop=stop)
    (failed,) = mail.failed()
    assert "time limit" in failed.error and "sent" not in db


def promotions(db):
    mail = db.queue(NAME)
    numbers = [mail.put(value, delay_s=HOUR_S) for value in VALUES]
    assert mail.promote(numbers[-1]) == 1 and mail.get(0) == VALUES[-1]
    assert mail.promote() == len(VALUES) - 1
    with raises(KeyboardInterrupt), mail.take(0, 60):
        raise KeyboardInterrupt
    with mail.take(0, 60) as task:
        assert (task.number, task.attempt) == (numbers[0], 1)


def containers(db):
    def count(tx):
        tx.put(NAME, Counter([NAME, NAME]))
        return tx[NAME].most_common()

    assert db.transact(count) == [(NAME, 2)]


async def with_asyncio(exactly_once):
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:
        mail, stop = db.queue(NAME, time_limit_s=HOUR_S), asyncio.Event()

        async def send(task):
            task.put("sent", task.value)
            stop.set()

        assert await mail.promote(number=await mail.put(VALUES, delay_s=HOUR_S)) == 1
        await mail.work(function=send, stop=stop)
        assert (await db.get("sent")).value == VALUES and await mail.size() == 0


for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        for part in (workers, time_limits, promotions, containers):
            part(client)
            client.delete_prefix("")
        asyncio.run(with_asyncio(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
