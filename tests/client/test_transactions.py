"""Transactions at their documented limits, in a session and outside, and the revisions that they show."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import ddb
import ddb.aio
from ddb import errors
from ddb.client.generated.client import Client
from ddb.client.generated.transactions import Attempt
from tests.support.either_client import Program, client_of
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HANG_S, each_request_takes
from tests.support.upgrading import agreed

BIG = 'C:\\"🦉' * 5000


@pytest.fixture
def db(client: Client) -> Iterator[Client]:
    """A client that has time for large requests on a busy machine."""
    with ddb.connect(client.servers, timeout_s=HANG_S) as patient:
        yield patient


def puts(count: int) -> Callable[[Attempt], Attempt]:
    def put(tx: Attempt) -> Attempt:
        for n in range(count):
            tx.put(f"w/{n}", n)
        return tx

    return put


def items(*prefixes: str) -> Callable[[Attempt], int]:
    return lambda tx: sum(len(list(tx.items(prefix))) for prefix in prefixes)


def fill(db: Client, count: int) -> None:
    for first in range(0, count, 10_000):
        db.update({f"r/{n}": n for n in range(first, min(first + 10_000, count))})


@pytest.mark.slow
def test_a_transaction_in_a_session_allows_up_to_10_000_writes(db: Client) -> None:
    with db.session():
        tx = db.transact(puts(10_000))
        assert tx.committed and tx.committed.results == ({"ok": True, "rev": tx.commit_rev, "version": 1},) * 10_000
        with pytest.raises(errors.TooLarge, match=r"limit is 10000.* has 10,001 writes"):
            db.transact(puts(10_001))


@pytest.mark.slow
def test_a_txn_in_a_session_allows_10_000_conditions_plus_10_000_writes(db: Client) -> None:
    absent: list[Any] = [{"key": f"r/{n}", "rev": 0} for n in range(10_000)]
    with db.session():
        done = db.txn(absent, [{"op": "incr", "key": "n"}] * 10_000)
    assert [result["value"] for result in done.results] == [*range(1, 10_001)]


def test_writes_in_a_session_return_large_values(db: Client) -> None:
    huge = BIG * 20
    db.update({"big": BIG, "huge": huge})
    with db.session():
        for failed in (db.put("big", 1, if_={"rev": 1}), db.delete("big", if_={"rev": 1})):
            assert not failed and failed.value == BIG
        assert db.setdefault("big", 1) == BIG
        assert [item["value"] for item in db.txn(then={"op": "scan"}).results[0]["items"]] == [BIG, huge]
        with db.pipeline() as pipe:
            calls = [pipe.put("big", 1, if_={"rev": 1}) for _ in range(3)]
        assert [call.result.value for call in calls] == [BIG] * 3
        assert db.pop("huge") == huge and "huge" not in db


def test_a_queue_supports_large_items_and_tasks_with_many_writes(db: Client) -> None:
    queue = db.queue("q")
    queue.put_all([BIG, BIG])
    assert queue.get() == BIG
    with queue.take() as task:
        assert task.value == BIG
        for n in range(1100):
            task.put(f"w/{n}", n)
    assert (queue.size(), db.count("w/")) == (0, 1100)


@pytest.mark.slow
def test_a_transaction_reads_20_000_keys_in_20_ranges(db: Client) -> None:
    fill(db, 20_000)
    empty = [f"empty/{n}/" for n in range(20)]
    assert db.transact(items("r/", *empty[1:])) == 20_000
    with pytest.raises(errors.TooLarge, match=r"may test 20 ranges.* in 21 ranges with `items`"):
        db.transact(items("other/", *empty))
    db.put("r/more", 1)
    with pytest.raises(errors.TooLarge, match=r"more than 20000 keys.* 20,001 keys in 1 range") as caught:
        db.transact(items("r/"))
    assert "upgrade" not in caught.value.message


@pytest.mark.slow
def test_a_transaction_can_read_up_to_16_mib_from_ranges(db: Client) -> None:
    for n in range(4):
        db.put(f"r/{n}", "x" * ((4 << 20) - 2))
    with db.session():
        assert db.transact(items("r/")) == 4
    db.put("r/more", 1)
    with pytest.raises(errors.TooLarge, match="more than 16777216 bytes of values"):
        db.transact(items("r/"))


def test_a_transaction_whose_reads_use_up_its_time_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    with FakeServer() as server, ddb.connect(server.address, discover=False) as db:
        each_request_takes(100, server, monkeypatch)
        server.answer = lambda request: {"ok": True, "found": False}
        with pytest.raises(errors.Unreachable, match="3 keys with `get`, and used most of its `timeout_s`"):
            db.transact(lambda tx: [tx.get(f"k{n}") for n in range(10)], timeout_s=250)


@pytest.mark.slow
def test_a_large_cached_session_reply_survives_a_snapshot_and_a_cluster_restart(
    cluster: Callable[..., Cluster],
) -> None:
    three = cluster(3)
    db = three.client(timeout_s=HANG_S)
    db.put("big", BIG)
    client = db.call({"op": "session_open"})["client"]
    pop = {"op": "txn", "then": [{"op": "get", "key": "big"}, {"op": "delete", "key": "big"}]}
    request = {**pop, "client": client, "seq": 1}
    first = db.call(request, at=three.followers()[0].address)["results"]
    assert first[0]["value"] == BIG
    agreed(three)
    three.nodes[0].ask(HANG_S, op="snapshot")  # the others replay their logs
    for node in three.nodes:
        node.kill()
    three.start_nodes()
    assert db.call(request)["results"] == first
    agreed(three)


# Revisions


def test_tx_item_returns_the_stored_item_and_ignores_the_transactions_own_writes(db: Client) -> None:
    db.update({"a": 1, "blind": 2, "r/1": b"\xff", "r/2": None})
    stored = {key: db.get(key) for key in ("a", "blind", "r/1", "r/2", "r/new", "absent")}

    def change(tx: Attempt) -> Attempt:
        tx["a"] += 1
        tx.put("blind", 3)
        tx.put("r/new", 4)
        tx.delete("r/1")
        assert dict(tx.items("r/")) == {"r/2": None, "r/new": 4}
        assert {key: tx.item(key) for key in stored} == stored
        assert (tx["a"], tx["blind"], "r/1" in tx) == (2, 3, False)
        return tx

    tx = db.transact(change)
    assert tx.item("a") == stored["a"]
    assert [item.key for item in db.scan() if item.rev == tx.commit_rev] == ["a", "blind", "r/new"]


def test_a_keys_version_is_reset_only_by_a_put_with_the_anew_flag(db: Client) -> None:
    first = db.batch([{"op": "put", "key": key, "value": 1} for key in ("anew", "changed", "gone")])

    def change(tx: Attempt) -> Attempt:
        tx.delete("changed")
        tx.put("changed", 2)
        for key in ("anew", "gone", "new"):
            tx.put(key, 2, anew=True)
        tx.put("anew", 3)
        tx.delete("gone")
        return tx

    rev = db.transact(change).commit_rev
    stored = [(item.key, item.value, item.created, item.version) for item in db.scan()]
    assert stored == [("anew", 3, rev, 1), ("changed", 2, first, 2), ("new", 2, rev, 1)]


@simulated()
async def test_an_asyncio_transaction_can_delete_and_recreate_keys(sim: Observed) -> None:
    async def change(tx: Any) -> None:
        tx.put("anew", 2, anew=True)
        tx.delete("gone")

    db = sim.connect()
    await db.update({"anew": 1, "gone": 1})
    await db.transact(change)
    assert [(item.key, item.value, item.version) for item in await db.scan()] == [("anew", 2, 1)]


def test_a_concurrent_change_to_a_key_read_with_tx_item_retries_the_transaction(db: Client) -> None:
    attempts = []

    def write(tx: Attempt) -> None:
        tx.put("k", "mine")
        attempts.append((tx, tx.item("k")))
        if len(attempts) == 1:
            db.put("k", "theirs")

    db.transact(write)
    (overtaken, absent), (tx, theirs) = attempts
    assert absent is None and theirs is not None and theirs.value == "theirs" and theirs.rev < tx.commit_rev
    with pytest.raises(errors.BadRequest, match="not committed"):
        _ = overtaken.commit_rev


def test_a_watch_continues_from_the_revision_of_a_transaction_that_only_read(db: Client) -> None:
    db.put("r/1", "seen")

    async def read(tx: Any) -> Any:
        assert [pair async for pair in tx.items("r/")] == [("r/1", "seen")]
        return tx, await tx.item("r/1")

    async def main() -> None:
        async with ddb.aio.connect(db.servers, timeout_s=HANG_S) as other:
            tx, item = await other.transact(read)
            assert item == await other.get("r/1")
            await other.put("r/2", "new")
            async with other.watch(prefix="r/", from_rev=tx.commit_rev + 1) as watch:
                assert (await anext(watch)).value == "new"

    asyncio.run(main())


def test_the_blocking_client_refuses_a_coroutine_instead_of_writing_nothing(client):
    async def write(tx):
        tx.put("city", "Oslo")

    with pytest.raises(errors.BadRequest, match="returned a coroutine"):
        client.transact(write)


def test_a_generator_that_would_use_the_transaction_after_its_end_is_refused(client):
    def write(tx):
        tx.put("city", "Oslo")
        yield

    for function in (write, lambda tx: write(tx), lambda tx: tx.items("a/"), lambda tx: (tx[key] for key in "ab")):
        with pytest.raises(errors.BadRequest, match="returned a generator"):
            client.transact(function)
    late = client.transact(lambda tx: (value for _, value in tx.items("a/")))
    with pytest.raises(errors.BadRequest, match="has ended"):
        next(late)
    assert list(client.transact(lambda tx: (value for value in [tx.get("a", 1)]))) == [1]


@pytest.mark.parametrize("module", [ddb, ddb.aio])
def test_a_client_has_the_defaults_of_connect(module):
    client, connect = (inspect.signature(one).parameters.values() for one in (module.Client, module.connect))
    assert {one.name: one.default for one in client} == {one.name: one.default for one in connect}
    made = module.Client("127.0.0.1:1", unreachable_s=None)
    assert made._cluster.unreachable_s == module.connect("127.0.0.1:1")._cluster.unreachable_s


# Conflicts


def reading(do: Program, keys: str, then: Callable[[], object]) -> Callable[[Any], Any]:
    """A function for `transact` that reads each of the one-letter `keys`, and returns what `then` returns."""

    def blocking(tx: Any) -> object:
        for key in keys:
            tx.get(key)
        return then()

    async def waiting(tx: Any) -> object:
        for key in keys:
            await tx.get(key)
        return then()

    return blocking if do.module is ddb else waiting


def answer(server: FakeServer, *checks: bool | str) -> None:
    """Let `server` find no key. Its transactions succeed or not, or fail with an error code, as `checks` say."""
    left = iter(checks)

    def reply(request: dict[str, Any]) -> dict[str, Any]:
        check = next(left) if request["op"] == "txn" else True
        done = {"ok": True, "found": False, "succeeded": check, "results": [], "rev": 1}
        return failure(check) if isinstance(check, str) else done

    server.answer = reply


@simulated()
async def test_an_exception_that_stale_reads_have_caused_does_not_reach_the_caller(sim: Observed) -> None:
    db, totals = sim.connect(), []
    await db.update({"a": 0, "b": 100})

    async def audit(tx: Any) -> None:
        first = await tx.get("a")
        if not totals:
            await db.update({"a": 100, "b": 0})
        totals.append(first + await tx.get("b"))
        tx.put(f"audit/{len(totals)}", True)
        assert totals[-1] == 100

    await db.transact(audit)
    assert totals == [0, 100] and [key async for key in db.keys("audit/")] == ["audit/2"]


def test_an_exception_is_passed_on_once_its_reads_are_valid(do: Program, server: FakeServer) -> None:
    answer(server, False, True)
    with pytest.raises(ZeroDivisionError):
        do(do.connect(server.address, discover=False).transact(reading(do, "a", lambda: 1 / 0)))
    assert server.ops == ["get", "txn"] * 2


@pytest.mark.parametrize(("keys", "raised"), [("a", ZeroDivisionError), ("ab", errors.Unreachable)])
def test_an_exception_whose_reads_cannot_be_checked_is_passed_on_only_after_a_single_read(
    do: Program, server: FakeServer, keys: str, raised: type[Exception]
) -> None:
    answer(server, "timeout")
    with pytest.raises(raised, match=r"by zero|raised ZeroDivisionError.* Nothing was written"):
        do(do.connect(server.address, discover=False).transact(reading(do, keys, lambda: 1 / 0)))


@pytest.mark.parametrize(
    "error",
    [KeyboardInterrupt(), SystemExit(), asyncio.CancelledError(), errors.LockLost(""), errors.OutcomeUnknown("")],
    ids=repr,
)
def test_interrupts_lost_locks_and_unknown_outcomes_are_never_retried(server: FakeServer, error: BaseException) -> None:
    def work(tx: Attempt) -> None:
        tx.get("a")
        raise error

    answer(server, False)
    with client_of(server) as db, pytest.raises(type(error)):
        db.transact(work)
    assert server.ops == ["get"]


@pytest.mark.parametrize("then", [lambda: None, lambda: 1 / 0], ids=["returns", "raises"])
def test_a_transaction_whose_time_runs_out_in_a_read_after_a_conflict_raises_conflict(
    do: Program, server: FakeServer, monkeypatch: pytest.MonkeyPatch, then: Callable[[], object]
) -> None:
    each_request_takes(100, server, monkeypatch)
    answer(server, False)
    with pytest.raises(errors.Conflict) as caught:
        do(do.connect(server.address, discover=False).transact(reading(do, "abc", then), timeout_s=550))
    assert isinstance(caught.value.__cause__, errors.Unreachable)


def test_a_commit_that_times_out_after_a_conflict_has_an_unknown_outcome(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    answer(server, False, "timeout")
    with client_of(server) as db, pytest.raises(errors.Timeout) as caught:
        db.transact(lambda tx: tx.put("k", tx.get("k")), timeout_s=390)
    assert not caught.value.definite


@simulated()
async def test_an_outage_that_ends_a_transaction_early_is_not_called_a_conflict(sim: Observed) -> None:
    db = sim.connect(timeout_s=60, unreachable_s=1)
    await db.put("a", 0)

    async def work(tx: Any) -> None:
        if "txn" in sim.ops:
            sim.kill(sim.leader, restart_s=100)
        await tx.get("a")
        await db.incr("a")

    with pytest.raises(errors.Unreachable):
        await db.transact(work)


def test_a_transaction_that_keeps_conflicting_times_out_with_a_definite_error(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda r: {"ok": True, "found": False, "key": "k", "succeeded": False, "results": [], "rev": 1}
    with client_of(server) as db, pytest.raises(errors.Conflict) as caught:
        db.transact(lambda tx: tx.put("k", tx.get("k")), timeout_s=1050)
    assert caught.value.definite and server.ops == ["get", "txn"] * 5
    assert server.requests[1]["if"] == [{"key": "k", "rev": 0}]


def test_a_transaction_without_a_time_limit_is_tried_again(server: FakeServer) -> None:
    server.answer = lambda r: {"ok": True, "succeeded": len(server.requests) > 1, "results": [], "rev": 1}
    with client_of(server) as db:
        db.transact(lambda tx: tx.put("k", 1), timeout_s=math.inf)
    assert server.ops == ["txn", "txn"]


@pytest.mark.parametrize("prefix", ["seat/", '"\\\n\U0001f600'])
def test_a_transaction_that_reads_a_range_detects_concurrent_writes_to_that_range(client: Client, prefix: str) -> None:
    def book(n: int) -> bool:
        def take(tx: ddb.Attempt) -> bool:
            taken = list(tx.items(prefix))
            if len(taken) == 3:
                return False
            tx.put(f"{prefix}{n}", {"before": len(taken)})
            assert len(list(tx.items(prefix))) == len(taken) + 1
            tx.put("outside", n)
            return True

        return client.transact(take, timeout_s=30)

    client.update({f"{prefix}\U0010ffff": None, prefix[:-1] + "a": "not a seat"})
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(book, range(8))) == 2
    assert sorted(seat["before"] for seat in client.values(prefix) if seat) == [1, 2]
    client.transact(lambda tx: [tx.delete(key) for key, _ in tx.items(prefix)])
    assert client.count(prefix) == 0 and client.count() == 2


def test_a_write_after_the_end_of_its_transaction_is_refused(client: Client) -> None:
    late = client.transact(lambda tx: tx)
    with pytest.raises(errors.BadRequest, match="has ended"):
        late.put("k", 1)
