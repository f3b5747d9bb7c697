"""Patroni with two synchronous PostgreSQL servers, each with a front of its own, on three nodes of ddb."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.programs.postgresql import TTL_S, Member
from tests.programs.unprivileged import Account, unprivileged
from tests.programs.workload import SCHEMA, Workload
from tests.support.consul import Front
from tests.support.harness import Cluster, wait

TIMEOUT_S = 120.0


class Pair(NamedTuple):
    """At first, `a` is the primary and `b` its synchronous standby."""

    a: Member
    b: Member
    workload: Workload


@pytest.fixture(scope="module")
def account() -> Iterator[Account]:
    with unprivileged() as account:
        yield account


@pytest.fixture
def pair(account: Account, fronts: tuple[Front, Front], tmp_path: Path) -> Iterator[Pair]:
    a, b = (Member(name, front, account, tmp_path) for name, front in zip("ab", fronts))
    # The servers stop first, because the workload may be waiting for them.
    with contextlib.ExitStack() as last, contextlib.ExitStack() as first:

        def start(member: Member) -> None:
            member.start()
            last.callback(member.patroni.print_log)
            first.callback(member.stop)

        start(a)
        wait(a.is_primary, TIMEOUT_S, "a is the primary")
        start(b)
        wait_synchronous(a, b)
        a.query(SCHEMA)
        workload = Workload([a, b])
        last.callback(workload.stop)
        wait(lambda: len(workload.acknowledged) >= 50 and workload.sightings, TIMEOUT_S, "a acknowledges rows")
        yield Pair(a, b, workload)


def wait_synchronous(primary: Member, standby: Member) -> None:
    """Wait until Patroni has recorded that the standby is synchronous. Only then may it be promoted."""

    def is_recorded() -> bool:
        state = json.loads(primary.front.send("GET", "/v1/kv/service/demo/sync?raw").body or "{}")
        return (state.get("leader"), state.get("sync_standby")) == (primary.name, standby.name)

    wait(is_recorded, TIMEOUT_S, f"{standby.name} is the synchronous standby of {primary.name}")


def wait_served(workload: Workload, member: Member, for_s: float = 0.0) -> None:
    """Wait until `member` serves as the primary, `for_s` from now or later."""
    after_s = time.monotonic() + for_s
    wait(lambda: workload.is_served_by(member, after_s), for_s + TIMEOUT_S, f"{member.name} acknowledges rows")


def leadership(member: Member) -> tuple[object, ...]:
    """These values change if a primary is demoted, which restarts it, or loses the leader's lock for a moment."""
    [lock] = member.front.send("GET", "/v1/kv/service/demo/leader").json
    return lock, member.timeline(), member.query("SELECT pg_postmaster_start_time()")


def test_the_primary_stays_when_ddbs_leader_is_killed(pair: Pair, three: Cluster) -> None:
    a, b, workload = pair
    before = leadership(a)
    three.leader().kill()
    wait_served(workload, a, for_s=1.5 * TTL_S)
    assert leadership(a) == before
    assert workload.primaries() == ["a"]
    assert not workload.lost_at(a)
    assert not b.is_primary()


def test_the_primary_stays_when_its_front_is_killed_and_restarted(pair: Pair) -> None:
    a, b, workload = pair
    before = leadership(a)
    a.front.kill()
    wait_served(workload, a, for_s=3)  # over Patroni's loop_wait, so it notices, but under its retry_timeout
    a.front.start()
    wait_served(workload, a, for_s=1.5 * TTL_S)
    assert leadership(a) == before
    assert workload.primaries() == ["a"]
    assert not workload.lost_at(a)
    assert not b.is_primary()


def test_the_standby_takes_over_when_the_primary_is_killed(pair: Pair) -> None:
    a, b, workload = pair
    timeline = a.timeline()
    a.kill()
    wait(b.is_primary, TIMEOUT_S, "b is promoted")
    assert b.timeline() == timeline + 1
    assert not workload.lost_at(b)

    a.start()  # in strict mode, b acknowledges nothing until it has a standby
    wait_synchronous(b, a)
    wait_served(workload, b)
    assert workload.primaries() == ["a", "b"]
    assert not workload.lost_at(b)


def test_a_primary_without_a_front_steps_down_before_the_standby_takes_over(pair: Pair) -> None:
    a, b, workload = pair
    a.front.kill()
    wait(b.is_primary, TIMEOUT_S, "b is promoted")
    assert not a.is_primary()
    assert not workload.lost_at(b)

    a.front.start()
    wait_synchronous(b, a)
    wait_served(workload, b)
    assert workload.primaries() == ["a", "b"]
    assert not workload.lost_at(b)


def test_the_checks_notice_a_lost_row_and_a_second_primary(pair: Pair) -> None:
    a, b, workload = pair
    number = workload.acknowledged[0].number
    a.query(f"DELETE FROM numbers WHERE number = {number}")
    assert workload.lost_at(a) == {number}

    b.patroni.kill()  # it would demote the server again
    b.query("SELECT pg_promote()")
    wait(lambda: workload.primaries()[:4] == ["a", "b", "a", "b"], TIMEOUT_S, "the observer sees both")
