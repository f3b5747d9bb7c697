"""Timeouts, leases and `ddb.testing` follow the real clock while a test has frozen Python's."""

import asyncio
import datetime
import subprocess
import sys

import pytest

import ddb
import ddb.testing
from tests.support.harness import wait
from tests.support.processes import TIMEOUT_S, environment
from tests.support.timeouts import HANG_S

freezegun = pytest.importorskip("freezegun")
time_machine = pytest.importorskip("time_machine")

FREEZERS = {
    "freezegun": lambda moment: freezegun.freeze_time(moment, real_asyncio=True),
    "time-machine": lambda moment: time_machine.travel(moment, tick=False),
}
PAST, FUTURE = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (1971, 2200))


@pytest.fixture(params=FREEZERS)
def frozen(request):
    return FREEZERS[request.param]


def test_writes_work_before_during_and_after_a_freeze(client, frozen):
    with ddb.connect(client.servers, timeout_s=HANG_S) as db:
        for moment in (FUTURE, PAST, FUTURE):
            with frozen(moment):
                db.incr("n"), db.counter("c").incr(), db.transact(lambda tx: tx.put("t", tx.get("n")))
            db.incr("n")
        assert db["n"] == 6 and db["t"] == 5


def test_leases_are_renewed_and_expire_in_real_time(client, frozen):
    with client.lock("l", ttl_s=HANG_S) as lock, client.view("k") as view, frozen(FUTURE):
        client.put("k", 1, ttl_s=0.1)
        wait(lambda: client.get("k") is None)
        assert not client.lock("l").acquire(0.05)
        with pytest.raises(ddb.NotInTime):
            client.queue("q").get(wait_s=0.05)
        client.put("k", 2)
        assert wait(lambda: 2 in view.values()) and lock.held


def test_the_program_keeps_its_frozen_time_in_a_callback(client, frozen):
    with frozen(PAST):
        assert client.transact(lambda tx: datetime.date.today().year) in (1970, 1971)


class Diary:
    def __init__(self):
        self.days = []

    @ddb.command
    def add(self, day):
        self.days.append(day)


def test_a_replicated_object_stores_frozen_dates(client, frozen):
    client.replicated("d", Diary).call(Diary.add, PAST)
    with frozen(FUTURE):
        days = [PAST, datetime.datetime.now(datetime.UTC), datetime.date.today()]
        diary = client.replicated("d", Diary)
        for day in days[1:]:
            diary.call(Diary.add, day)
        assert diary.read(lambda state: state.days) == days
    assert client.replicated("d", Diary).read(lambda state: state.days) == days


def test_the_asyncio_client_times_out(client, frozen):
    async def work():
        async with ddb.aio.connect(client.servers) as db, db.lock("l"):
            return await db.lock("l").acquire(0.05), (await db.incr("n")).value

    with frozen(FUTURE):
        assert asyncio.run(work()) == (False, 1)


@pytest.mark.slow
def test_a_test_cluster_starts_fails_over_and_times_out(frozen):
    with frozen(PAST), ddb.testing.Cluster(3, secure=True, ballast_mib=1) as cluster:
        db = cluster.connect(timeout_s=HANG_S)
        db.put("a", 1)
        cluster.leader().kill()
        assert db["a"] == 1
        cluster.leader().freeze()
        with pytest.raises(ddb.DdbError) as failed:
            db.get("a", timeout_s=0.2)
        assert isinstance(failed.value, ddb.NoLeader | ddb.Timeout | ddb.Unreachable)


def test_ddb_may_be_imported_during_a_freeze():
    program = """
import freezegun
with freezegun.freeze_time("2200-01-01"):
    from ddb.util.real_time import monotonic, sleep
    began_at = monotonic()
    sleep(0.05)
    from ddb.client.replicated.typed_json import _WRITERS
    print(monotonic() > began_at and freezegun.api.real_date in _WRITERS)
"""
    assert subprocess.check_output([sys.executable, "-c", program], env=environment(), timeout=TIMEOUT_S) == b"True\n"


@pytest.mark.parametrize("first", ["", "ddb.connect"], ids=["imported during a freeze", "imported before"])
def test_a_freeze_leaves_no_fake_dates_behind(client, first):
    program = f"""
import datetime, freezegun, ddb
{first}
with freezegun.freeze_time("2200-01-01"):
    class Diary:
        days = ()
        @ddb.command
        def add(self, *days):
            self.days += days
    diary = ddb.connect({client.servers[0]!r}, timeout_s={HANG_S}).replicated("d", Diary)
    diary.call(Diary.add, datetime.date.today(), datetime.datetime.now())
diary.call(Diary.add, datetime.date.today(), datetime.datetime.now())
print(*(type(day).__name__ for day in diary.read().days))
"""
    output = subprocess.check_output([sys.executable, "-c", program], env=environment(), timeout=TIMEOUT_S)
    assert output == b"date datetime date datetime\n"
