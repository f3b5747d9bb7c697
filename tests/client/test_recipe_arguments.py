"""The names, numbers and times that recipes take, and those that they refuse before anything is asked."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

import ddb
from ddb import errors
from ddb.client import recipe_keys
from ddb.client.aio import client as aio_client
from ddb.client.generated.client import Client
from ddb.protocol.commands import KEY_BYTES_MAX

NOBODY = "127.0.0.1:1"


MAKERS: dict[str, Callable[[Any, Any], Any]] = {
    "lock": lambda db, name: db.lock(name),
    "semaphore": lambda db, name: db.semaphore(name, 2),
    "election": lambda db, name: db.election(name),
    "barrier": lambda db, name: db.barrier(name),
    "double barrier": lambda db, name: db.double_barrier(name, 2),
    "queue": lambda db, name: db.queue(name),
    "counter": lambda db, name: db.counter(name),
}


@pytest.fixture(params=[ddb.connect, aio_client.connect], ids=["blocking", "asyncio"])
def db(request: pytest.FixtureRequest) -> Any:
    """A client that has asked nobody anything, so that there is nothing to close."""
    return request.param(NOBODY)


@pytest.mark.parametrize(
    ("name", "kinds", "said"),
    [
        ("", errors.BadRequest, "must not be empty"),
        (None, errors.BadRequest, "must be a string, not of type NoneType"),
        (b"name", errors.BadRequest, "must be a string, not of type bytes"),
        ("a\ud800", errors.BadRequest, "holds an unpaired surrogate"),
        ("x" * KEY_BYTES_MAX, errors.TooLarge, "is .* bytes too long"),
        ("ø" * (KEY_BYTES_MAX // 2), errors.TooLarge, "is .* bytes too long"),
        ("/" * (KEY_BYTES_MAX // 3), errors.TooLarge, "is .* bytes too long"),
    ],
)
def test_an_invalid_recipe_name_is_rejected_immediately(db: Any, name: Any, kinds: type[Exception], said: str) -> None:
    for kind in MAKERS:
        with pytest.raises(kinds, match=f"^The {kind}'s name {said}") as refused:
            MAKERS[kind](db, name)
        assert str(refused.value).count(".") == 1 and str(refused.value).endswith((".", ")."))


@pytest.mark.slow
@pytest.mark.parametrize("filler", ["x", "ø", "%", "\0"])
def test_recipes_work_with_maximum_length_names_and_special_characters(client: Client, filler: str) -> None:
    fits = recipe_keys.PREFIX_BYTES_MAX - len("ddb/semaphore//")
    name = filler * (fits // len(recipe_keys.prefix_of("lock", filler)[len("ddb/lock/") : -1].encode()))
    with client.lock(name) as lock, client.semaphore(name, 1), client.election(name), client.barrier(name):
        assert client.put("guarded", 1, if_=lock.guard).applied
    with client.queue(name) as queue, client.counter(name) as counter, client.double_barrier(name, 1):
        queue.put("first")
        with queue.take(wait_s=0) as task:
            assert task.value == "first"
        assert counter.incr() == 1


@pytest.mark.parametrize("number", [0, -1, 1.5, "2", None, float("nan"), True])
def test_semaphore_and_double_barrier_counts_must_be_positive_integers(db: Any, number: Any) -> None:
    for make in (db.semaphore, db.double_barrier):
        with pytest.raises(errors.BadRequest, match="must be a whole number, at least 1"):
            make("name", number)


def test_a_positional_ttl_is_rejected_rather_than_used_as_a_locks_holder_limit(client: Client) -> None:
    assert ddb.Lock(client, "l", ttl_s=5).limit == 1
    with pytest.raises(TypeError, match="positional"):
        ddb.Lock(client, "l", 5)


@pytest.mark.parametrize("wait_s", ["5", b"5", [], float("nan"), 1j])
def test_a_non_numeric_timeout_is_rejected_without_side_effects(client: Client, wait_s: Any) -> None:
    lease = client.lease(60)
    calls = [
        client.lock("l").acquire,
        client.semaphore("s", 1).acquire,
        lambda wait_s: client.election("e").campaign("me", wait_s),
        lambda wait_s: client.lock("l", wait_s=wait_s).__enter__(),
        client.barrier("b").wait,
        client.double_barrier("d", 2).enter,
        client.queue("q").get,
        lambda wait_s: client.queue("q").take(wait_s).__enter__(),
        client.watch("k").wait,
        lambda timeout_s: client.get("k", timeout_s=timeout_s),
        lambda timeout_s: lease.keepalive(timeout_s=timeout_s),
        lambda timeout_s: ddb.connect(NOBODY, timeout_s=timeout_s),
        lambda unreachable_s: aio_client.connect(NOBODY, unreachable_s=unreachable_s),
    ]
    for call in calls:
        with pytest.raises(errors.BadRequest, match="must be a number of seconds, not "):
            call(wait_s)
    lease.revoke()
    assert not client.count("ddb/") and not client.leases()


@pytest.mark.parametrize("wait_s", [float("inf"), 1e300, 10**400, None])
def test_an_infinite_or_huge_timeout_waits_until_the_call_succeeds(client: Client, wait_s: Any) -> None:
    with client.queue("q") as queue, client.barrier("b") as barrier, client.watch("k") as watch:
        taken: list[Any] = []
        waits = [lambda: taken.append(queue.get(wait_s)), lambda: taken.append(client.barrier("b").wait(wait_s))]
        threads = [threading.Thread(target=wait) for wait in waits]
        for thread in threads:
            thread.start()
        client.put("k", 1, timeout_s=wait_s)
        assert wait_s is None or watch.wait(wait_s) is not None
        queue.put("letter")
        barrier.release()
        for thread in threads:
            thread.join()
    assert sorted(map(str, taken)) == ["True", "letter"]
