"""Barriers and double barriers."""

from __future__ import annotations

from typing import Any

import pytest

from ddb import errors
from ddb.client.generated.client import Client
from tests.support.either_client import client_of
from tests.support.fake_server import FakeServer, failure
from tests.support.timeouts import HANG_S, each_request_takes


def test_a_barrier_stands_until_the_outermost_of_its_blocks_ends(client: Client) -> None:
    with client.barrier("b") as barrier:
        with barrier:
            pass
        assert not client.barrier("b").wait(0)
    assert client.barrier("b").wait(-3), "less than no time is no time"


def test_a_double_barrier_is_left_before_it_is_entered_again(client: Client) -> None:
    barrier = client.double_barrier("d", 1)
    assert barrier.enter()
    with pytest.raises(errors.BadRequest, match="'d' already"):
        barrier.enter()
    assert barrier.leave() and barrier.enter() and barrier.leave()
    assert not client.leases()


def test_who_leaves_a_double_barrier_after_its_lease_ran_out_is_told_that_the_others_may_be_gone(
    client: Client,
) -> None:
    barrier = client.double_barrier("d", 1)
    assert barrier.enter()
    client.lease_revoke(client.leases()[0].id)
    with pytest.raises(errors.LockLost, match="took it for dead"):
        barrier.leave()
    assert barrier.enter() and barrier.leave()


def test_a_lasting_barrier_whose_put_got_no_answer_does_not_stay(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda request: (
        {"ok": True, "client": 5, "deleted": 1, "rev": 1} if request["op"] != "put" else None
    )
    with client_of(server, timeout_s=250) as db, pytest.raises(errors.DdbError):
        db.barrier("b").hold()
    *_, raised, close, drop = server.requests
    assert raised["client"] == close["client"] == 5 and close["op"] == "session_close", "a late put is refused"
    assert drop["op"] == "delete" and drop["key"] == raised["key"]


def test_a_double_barrier_is_entered_though_the_changes_that_completed_it_are_no_longer_kept(
    server: FakeServer,
) -> None:
    keys: list[str] = []

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if request["op"] == "put":
            keys[:] = [request["key"], request["key"][:-1] + "f"]
        if request["op"] == "watch":
            return failure("compacted", oldest=40)
        items = [{"key": key, "value": 1, "rev": 8, "created": 8, "version": 1} for key in keys]
        return {"ok": True, "lease": 5, "ttl": 10, "rev": 8, "items": items, "more": False, "version": 1}

    server.answer = answer
    with client_of(server) as db:
        assert db.double_barrier("d", 2).enter(wait_s=HANG_S)
