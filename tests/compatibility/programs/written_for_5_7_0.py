"""A program that relies on what 5.7.0 added, with and without `exactly_once`. Its argument is the address of a node of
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
MANY = {f"{NAME}/{number:04}": VALUES[number % len(VALUES)] for number in range(1100)}

raises = unittest.TestCase().assertRaisesRegex


def long_listings_and_views_have_every_key(db):
    db.update(MANY)
    assert dict(db.items(NAME)) == MANY and list(db.keys(NAME)) == list(MANY)
    with db.view(NAME) as view:
        assert view.copy() == MANY and view.age_s < 60


def a_scan_returns_columns(db):
    reply = db.call({"op": "scan", "prefix": NAME, "limit": 2, "columns": True})
    assert reply["keys"] == list(MANY)[:2] and reply["values"] == VALUES[:2]


def a_method_of_another_library_gets_a_hint(db):
    with raises(AttributeError, "put"):
        db.set("a", 1)


async def the_same_with_asyncio(exactly_once):
    async with aio.connect(SERVER, timeout_s=30, discover=False, exactly_once=exactly_once) as db:
        assert {key: value async for key, value in db.items(NAME)} == MANY
        async with db.view(NAME) as view:
            assert view.copy() == MANY


assert ddb.connect("localhost").given == ("localhost:8050",)  # a client connects only on first use
for once in (False, True):
    with ddb.connect(SERVER, timeout_s=30, discover=False, exactly_once=once) as client:
        long_listings_and_views_have_every_key(client)
        a_scan_returns_columns(client)
        a_method_of_another_library_gets_a_hint(client)
        asyncio.run(the_same_with_asyncio(once))
        client.delete_prefix("")
print("done with", ddb.__file__)
