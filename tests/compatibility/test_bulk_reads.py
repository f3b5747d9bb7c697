"""Today's client and that of 5.6.0 read the same results in bulk, from today's nodes and from older ones."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import ddb
from ddb import aio
from tests.support import releases
from tests.support.alone import node_alone, wait_leading
from tests.support.harness import Cluster, wait
from tests.support.hostile_data import KEYS, VALUES
from tests.support.old_client import Old, old_client
from tests.support.proving import size
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.slow

# Values as any program may store them, so many look like bytes but aren't.
MARKS = st.sampled_from(["$b64", "$$b64", "$$$b64", "b64", "x$b64"])
BASE64 = st.sampled_from(["", "/w==", "QR==", "not base64", "é", "$b64"])
STORED = st.recursive(
    VALUES | BASE64,
    lambda inner: st.dictionaries(MARKS, BASE64 | inner, min_size=1, max_size=2) | st.lists(inner, max_size=2),
    max_leaves=3,
)
MANY = {f"{n % 7}/{n:04}": {"$b64": "/w=="} if n == 1500 else [n] for n in range(2001)}

# Each uses the client `db`, the prefix `P`, and the revision `R` of a batch of `N` puts. `ascii` shows all types.
READS = [
    "list(db.items(P))",
    "list(db.keys(P))",
    "list(db.values(P))",
    "list(db.children(P))",
    "list(db.scan_all(P, reverse=True))",
    "list(db.scan_all(P, keys_only=True, rev=R))",
    "db.transact(lambda tx: [(key, value, tx.item(key)) for key, value in tx.items(P)])",
    "[(view.copy(), view.close())[0] for view in [db.view(P)]]",
    "[([next(watch) for _ in range(N)], watch.close())[0] for watch in [db.watch(prefix=P, from_rev=R)]]",
    "db.history(prefix=P).changes",
]
prefixes = (f'{n}"\\😀/' for n in itertools.count())


@pytest.fixture(scope="module")
def old() -> Iterator[Old]:
    with old_client("5.6.0") as client:
        yield client


@pytest.fixture(scope="module", params=[None, *releases.since("5.0.0")], ids=lambda release: release or "today")
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a node of each release."""
    with node_alone(tmp_path_factory.mktemp("node")) as node:
        if request.param is not None:
            node.wipe()
            releases.install(request.param, node)
            node.start()
            wait_leading(node)
        yield node.address


def store(db: ddb.Client, stored: dict[str, Any]) -> dict[str, Any]:
    """Write values in the protocol's form under a new prefix. Returns the names for READS."""
    prefix = next(prefixes)
    reply = db.call({"op": "batch", "ops": [{"op": "put", "key": prefix + k, "value": v} for k, v in stored.items()]})
    return {"P": prefix, "R": reply["rev"], "N": len(stored)}


async def items_with_asyncio(address: str, prefix: str) -> list[tuple[str, Any]]:
    async with aio.connect(address, timeout_s=HANG_S) as db:
        return [pair async for pair in db.items(prefix)]


@pytest.mark.ci_cases(3)
@settings(max_examples=size(15, 500))
@given(stored=st.dictionaries(KEYS, STORED, min_size=1, max_size=5))
@example(stored=MANY)
@example(stored={"a": {"$b64": "/w=="}, "b": [{"$$b64": {"$b64": ""}}], "c": {"$b64": "not base64"}, "d": "$b64"})
def test_both_clients_return_equal_results(old: Old, address: str, stored: dict[str, Any]) -> None:
    with ddb.connect(address, timeout_s=HANG_S) as db:
        names = store(db, stored)
        old(f"globals().update({names!a}, db=ddb.connect({address!r}, timeout_s={HANG_S}))")
        for read in READS:
            assert ascii(eval(read, {"db": db, **names})) == old(f"ascii({read})"), read
        assert ascii(asyncio.run(items_with_asyncio(address, names["P"]))) == old(f"ascii({READS[0]})")
        old("db.close()")


def test_a_listing_continues_on_a_node_of_another_release(cluster: Any) -> None:
    three: Cluster = cluster(3, start=False)
    releases.install("5.6.0", *three.nodes[:2])
    three.start()
    with ddb.connect(three.addresses, timeout_s=HANG_S) as db:
        prefix = store(db, MANY)["P"]
        expected = [(item.key, item.value) for item in db.scan_all(prefix)]
        newest = three.nodes[2]
        listing, found, forms = db.items(prefix), [], []
        for node in (newest, three.nodes[0], newest):
            db.transfer(node.name)
            wait(lambda node=node: node.role() == "leader")
            forms.append("items" in db.call({"op": "scan", "limit": 1, "columns": True}))
            found += itertools.islice(listing, 1000)
        assert found == expected and forms == [False, True, False]
