"""A program that relies on what 5.6.0 added, with and without `exactly_once`. Its argument is the address of a node of
an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import sys
import unittest

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, True, 10**30, -0.5, b"\x00\xff", [[[NAME]]], {"$b64": "AA=="}]
SCAN_OPTIONS = {"limit": 2, "reverse": True, "keys_only": True}

logs = unittest.TestCase().assertLogs


def count_takes_the_options_of_scan(db):
    for number, value in enumerate(VALUES):
        db.put(f"{NAME}/{number}", value)
    assert [item.value for item in db.scan(NAME)] == VALUES
    assert [item.key for item in db.scan(NAME, **SCAN_OPTIONS)] == [f"{NAME}/8", f"{NAME}/7"]
    assert db.count(NAME, **SCAN_OPTIONS) == len(VALUES)


def waiting_for_your_own_lock_logs_a_warning(db):
    with db.lock(NAME, ttl_s=60), logs("ddb", "WARNING") as logged:
        while not logged.records:  # on a busy machine, the time may run out before the wait begins
            assert not db.lock(NAME, ttl_s=60).acquire(0.5)


async def the_same_with_asyncio(exactly_once):
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:
        assert await db.count(NAME, **SCAN_OPTIONS) == len(VALUES)
        async with db.lock(NAME, ttl_s=60):
            with logs("ddb", "WARNING") as logged:
                while not logged.records:  # on a busy machine, the time may run out before the wait begins
                    assert not await db.lock(NAME, ttl_s=60).acquire(0.5)


for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        count_takes_the_options_of_scan(client)
        waiting_for_your_own_lock_logs_a_warning(client)
        asyncio.run(the_same_with_asyncio(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
