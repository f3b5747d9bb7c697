"""A program that relies on what 5.8.0 added, with and without `exactly_once`. Its argument is the address of a node of
an empty database. It talks to no other node.

It stands for programs that people have written, so never adapt it to a later client.
"""

import asyncio
import logging
import math
import pickle
import socket
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import ddb
from ddb import aio

SERVER = sys.argv[1]
NAME = '"it\'s" C:\\temp\\new 100%\U0001f600'
VALUES = [NAME, "", None, 10**30, b"\x00\xff", [[[NAME]]]]
OPTIONS = {"timeout_s": 30, "discover": False, "fail_fast": True}

raises = unittest.TestCase().assertRaisesRegex
logging.getLogger("ddb.client").setLevel(logging.ERROR)  # the outage and the mistake below are intended


def a_stale_view_prefers_the_real_keys_to_its_fallback(db):
    rev = db.put(f"{NAME}/dark", True).rev
    with db.view(NAME, read="stale", fallback={f"{NAME}/dark": False}) as view:
        assert view.wait(rev, wait_s=30) and view.copy() == {f"{NAME}/dark": True}


def a_view_holds_its_fallback_during_an_outage():
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        with ddb.connect(f"127.0.0.1:{refusing.getsockname()[1]}", timeout_s=0.2, fail_fast=True) as db:
            view = db.view(NAME, read="stale", fallback={NAME: VALUES})
            assert view.copy() == {NAME: VALUES} and view.age_s == math.inf


def the_history_lists_versions(db):
    for value in VALUES:
        db.put("setting", value)
    changes = db.history(key="setting", versions=True).changes
    assert [change.value for change in changes[-len(VALUES) :]] == VALUES


def a_holder_learns_that_another_thread_has_released_its_lock(db):
    told = threading.Event()
    lock = db.lock("printer", 60, on_lost=told.set)

    def careless():
        if not lock.acquire(0) and lock.held:
            lock.release()

    assert lock.acquire()
    with ThreadPoolExecutor(1) as other:
        other.submit(careless).result()
    assert told.wait(30) and lock.lost
    with raises(ddb.LockLost, "Another thread"):
        lock.check()


async def the_same_with_asyncio(exactly_once):
    async with aio.connect(SERVER, exactly_once=exactly_once, **OPTIONS) as db:
        assert (await db.history(key="setting", versions=True)).changes[-1].value == VALUES[-1]
        async with db.view(NAME, read="stale", fallback={}) as view:
            assert await view.wait((await db.put(NAME, 1)).rev, wait_s=30) and view[NAME] == 1


a_view_holds_its_fallback_during_an_outage()
for once in (False, True):
    with ddb.connect(SERVER, exactly_once=once, **OPTIONS) as client:
        a_stale_view_prefers_the_real_keys_to_its_fallback(client)
        the_history_lists_versions(client)
        a_holder_learns_that_another_thread_has_released_its_lock(client)
        with raises(TypeError, "connect"):
            pickle.dumps(client)
        asyncio.run(the_same_with_asyncio(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
