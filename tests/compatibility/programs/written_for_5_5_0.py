"""A program that relies on how the workers of 5.5.0 shut down, with and without `exactly_once`. Its argument is the
address of a node of an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import signal
import sys
import unittest

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]

logs = unittest.TestCase().assertLogs


def an_error_after_a_signal_costs_no_attempt(db):
    mail = db.queue(NAME, attempts_max=1)

    def send(task):
        task.put("sent", True)
        signal.raise_signal(signal.SIGTERM)
        raise OSError(NAME)

    mail.put(VALUES)
    with logs("ddb"):
        mail.work(send)
    assert not list(mail.failed()) and "sent" not in db
    with mail.take(0, 60) as task:
        assert (task.value, task.attempt) == (VALUES, 1)


async def the_programs_own_handler_gets_the_signal(exactly_once):
    handled, loop = asyncio.Event(), asyncio.get_running_loop()
    before = signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(handled.set))
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:
        mail = db.queue(NAME)

        async def send(task):
            signal.raise_signal(signal.SIGTERM)
            task.put("sent", task.value)

        await mail.put_all([VALUES, "left"])
        with logs("ddb"):
            await mail.work(send)
        await asyncio.wait_for(handled.wait(), 60)
        assert (await db.get("sent")).value == VALUES and await mail.get(0) == "left"
    signal.signal(signal.SIGTERM, before)


for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        an_error_after_a_signal_costs_no_attempt(client)
        client.delete_prefix("")
        asyncio.run(the_programs_own_handler_gets_the_signal(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
