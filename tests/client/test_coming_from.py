"""Tasks that programs do with kazoo, etcd3 and python-consul, and the code that does them with ddb.

Tasks that another test of this folder or an example in the docs shows are not here.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import ddb
from ddb import errors
from ddb.client.generated.client import Client
from tests.support.harness import wait

TOWNS = {"town/a": "Oslo", "town/b#1:80": "Bonn", "town/c": "Lima"}


def decide_twice(tx: ddb.Attempt) -> Any:
    if tx["town/a"] == "Oslo":
        tx["found"] = 1
        if "town/x" not in tx:
            tx["missing"] = 1
    return "missing" in tx


TASKS: dict[str, tuple[Callable[[Client], Any], Any]] = {
    "count beyond 32 bits, and down": (
        lambda db: [db.incr("n", 1 << 40), db.incr("n", -(1 << 41))],
        [1 << 40, -(1 << 40)],
    ),
    "nest a transaction": (lambda db: db.transact(decide_twice), True),
    "ask whether all values of a range are the same": (
        lambda db: db.transact(lambda tx: {value for _, value in tx.items("town/")} == {"Oslo"}),
        False,
    ),
    "read a range without keys": (lambda db: [*db.scan("none/"), *db.scan(start="x", end="y")], []),
    "keep flags beside a value": (lambda db: db.put("k", {"value": "x", "flags": 50}) and db["k"]["flags"], 50),
    "list a service's instances, whatever their names": (lambda db: list(db.children("town")), ["a", "b#1:80", "c"]),
    "write if a key was changed since": (lambda db: db.put("town/a", 1, if_={"version": 1, "op": ">"}).applied, False),
    "find the leader among the members": (
        lambda db: db.status()["leader"]["address"] in [member.address for member in db.members()],
        True,
    ),
    "clear a barrier that nobody holds": (lambda db: db.barrier("b").clear() or db.barrier("b").wait(), True),
}


@pytest.mark.parametrize("code, answer", TASKS.values(), ids=TASKS)
def test_common_kazoo_etcd_and_consul_tasks_have_working_ddb_equivalents(
    client: Client, code: Callable[[Client], Any], answer: Any
) -> None:
    client.update(TOWNS)
    assert code(client) == answer


# Locks


def test_waiters_acquire_a_lock_in_order_and_are_listed_as_contenders(client: Client) -> None:
    lock, got = client.lock("l", value="first"), []

    def work(name: str) -> None:
        with client.lock("l", value=name) as mine:
            got.append((name, [contender.value for contender in mine.contenders()]))

    lock.acquire()
    with ThreadPoolExecutor(3) as pool:
        for count, name in enumerate("abc", start=2):
            pool.submit(work, name)
            wait(lambda: len(lock.contenders()) == count)  # noqa: B023
        lock.release()
    assert got == [("a", ["a", "b", "c"]), ("b", ["b", "c"]), ("c", ["c"])] and not lock.contenders()


@pytest.mark.parametrize("kind", ["lock", "read_lock", "write_lock", "semaphore", "election"])
def test_a_lock_is_not_reentrant_but_can_be_reacquired_after_release(client: Client, kind: str) -> None:
    lock = client.semaphore("l", 1) if kind == "semaphore" else getattr(client, kind)("l")
    assert lock.acquire(wait_s=0) and lock.held and lock.key in client
    assert lock.acquire(wait_s=0) is False and lock.held
    for wait_s in (0.01, None):
        with pytest.raises(errors.BadRequest, match="already"):
            lock.acquire(wait_s)
    for _ in "ab":
        lock.release()
    assert not lock.held and lock.acquire(wait_s=0)


def test_exactly_one_of_many_threads_wins_a_non_blocking_acquire(client: Client) -> None:
    lock, all_have_tried = client.lock("l"), threading.Barrier(8, timeout=60)

    def work(_: int) -> bool:
        got = lock.acquire(wait_s=0)
        all_have_tried.wait()
        return got

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(work, range(8))) == 1


def test_cancelling_a_semaphore_waiter_raises_not_in_time_and_removes_the_waiter(client: Client) -> None:
    with client.semaphore("s", 1, value="Ada") as ada, ThreadPoolExecutor(1) as pool:
        bob = client.semaphore("s", 1, value="Bob")
        waiting = pool.submit(bob.__enter__)
        wait(lambda: len(ada.contenders()) == 2)
        bob.cancel()
        assert isinstance(waiting.exception(), errors.NotInTime)
        assert [contender.value for contender in ada.contenders()] == ["Ada"]


def test_a_lock_without_a_lease_outlives_its_holder(client: Client, alone: Any) -> None:
    with ddb.connect(alone.addresses) as other:
        assert other.put("upgrade", "by Ada", if_={"exists": False})
    assert not client.put("upgrade", "by Bob", if_={"exists": False})
    assert client.delete("upgrade", if_={"value": "by Ada"})


def test_leadership_passes_to_the_next_candidate_skipping_one_that_cancelled(client: Client) -> None:
    elections = {name: client.election("e", value=name) for name in "abc"}
    led, resign = [], {name: threading.Event() for name in "abc"}

    def govern(name: str) -> None:
        led.append(name)
        resign[name].wait(60)

    with ThreadPoolExecutor(3) as pool:
        for count, (name, election) in enumerate(elections.items(), start=1):
            pool.submit(election.run, govern, name)
            wait(lambda: len(election.contenders()) == count)  # noqa: B023
        elections["b"].cancel()
        wait(lambda: len(elections["a"].contenders()) == 2)  # else its turn may come before it has given up
        resign["a"].set()
        wait(lambda: led == ["a", "c"])
        resign["c"].set()
    with pytest.raises(TypeError):
        elections["a"].run(len, 0)
    assert elections["a"].leader() is None


# Who is here


def test_a_registered_service_and_its_status_are_visible_until_its_lease_ends(client: Client) -> None:
    with client.lease(5) as lease:
        for status in ("passing", "maintenance"):
            client.put("service/web/1", {"address": "10.0.0.5:80", "status": status}, lease=lease)
            assert [service["status"] for service in client.values("service/web/")] == [status]
    assert not list(client.children("service"))


def test_a_party_member_whose_key_was_deleted_can_still_leave(client: Client) -> None:
    party = client.party("p", value="Ada")
    assert party.acquire() and client.party("p").members() == ["Ada"]
    client.delete(party.key)
    assert party.members() == []
    party.release()
    assert not party.held


def test_a_health_key_exists_until_its_lease_is_revoked(client: Client) -> None:
    lease = client.lease(30)
    assert client.put("healthy/web", 1, if_={"exists": False}, lease=lease)
    assert not client.put("healthy/web", 2, if_={"exists": False})
    assert 0 < lease.keepalive() <= 30 and lease.id in [info.id for info in client.leases()]
    client.lease_revoke(lease.id)  # as the cluster does after 30 seconds
    with pytest.raises(errors.BadRequest):
        lease.keepalive()
    assert lease.lost and "healthy/web" not in client


# Changes


def test_on_change_calls_its_callback_even_if_the_callback_object_is_falsy(client: Client) -> None:
    class Told(list[Any]):
        def __call__(self, event: ddb.Event) -> None:
            self.append(event.value)

    told = Told()
    with client.on_change(told, "k"):
        client.put("k", b"\xff")
        client.delete("k")
        client.put("k", b"\xff")
        wait(lambda: told == [b"\xff", None, b"\xff"])


def test_the_changes_in_a_batch_share_one_revision_and_can_be_replayed(client: Client) -> None:
    rev = client.batch([{"op": "put", "key": f"event/{name}", "value": name} for name in "ab"])
    with client.watch(prefix="event/", from_rev=rev) as watch:
        assert [(event.rev, event.value) for event in (next(watch), next(watch))] == [(rev, "a"), (rev, "b")]
    assert [change.value for change in client.history(prefix="event/a")] == ["a"]
