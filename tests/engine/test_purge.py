"""A member's purge on a simulated disk, which fills up or crashes. tests/cluster/test_purge.py uses real ones."""

from itertools import count

import pytest

from ddb.errors import DdbError, ReadOnly
from tests.support.changes import both, put
from tests.support.simulated import CALM, SimulatedPrograms

SECRET = "hunter2-5f0c9a"
PURGE = {"op": "purge", "key": "password"}


def leak(sim):
    db = sim.connect(timeout_s=60)
    for request in (put("password", SECRET), {"op": "snapshot"}, put("other", 1), put("password", [SECRET] * 500)):
        sim.play(db.call(request))
    sim.play(db.call(both(put("password", "current"), put("other", 2))))
    return db


def has_secret(disk):
    return any(SECRET.encode() in file.now for file in disk.names.values())


@pytest.mark.slow
def test_a_crash_at_any_step_loses_nothing_and_a_second_purge_finishes():
    for step in count():
        with SimulatedPrograms(1, seed=step, timing=CALM) as sim:
            db = leak(sim)
            host = sim.cluster.hosts["n1"]
            assert has_secret(host.disk)
            host.disk.crash_at = host.disk.changes + step
            sim.cluster.restart_s["n1"] = 0.1
            outcomes = []
            sim.cluster.ask(PURGE, at="n1", done=outcomes.append)
            sim.wait(lambda host=host, outcomes=outcomes: outcomes or host.program is None)
            is_finished = host.program is not None
            host.disk.crash_at = None
            sim.kill("n1", power=True, restart_s=0.1)
            if not is_finished:
                sim.play(db.call(PURGE))
            changes = sim.play(db.history(key="other", versions=True)).changes
            assert [change.value for change in changes] == [1, 2] and sim.play(db.get("password")).value == "current"
            assert not has_secret(host.disk)
        if is_finished:
            break
    assert step > 20


def test_a_purge_that_might_fill_the_disk_is_refused_before_it_begins():
    with SimulatedPrograms(1, timing=CALM) as sim:
        db = leak(sim)
        sim.play(db.call(both(*(put(f"large/{number}", "x" * 100_000) for number in range(20)))))
        disk = sim.cluster.hosts["n1"].disk
        disk.room_bytes = 6 << 20
        with pytest.raises(ReadOnly, match=r"needs \d+ MiB more free space"):
            sim.play(db.call(PURGE, at=sim.address("n1")))
        assert not sim.node("n1").engine.replica.state.read_only and disk.room_bytes > 4 << 20
        disk.room_bytes = 20 << 20
        sim.play(db.call(PURGE))
        assert not has_secret(disk)


def test_a_copy_that_fails_is_reported_and_stops_no_write(monkeypatch):
    def fail(*_, **__):
        raise OSError(5, "Input/output error")

    with SimulatedPrograms(1, timing=CALM) as sim:
        db = leak(sim)
        monkeypatch.setattr("ddb.storage.sqlite_snapshot.copy", fail)
        with pytest.raises(DdbError, match=r"could not rewrite.*Input/output error"):
            sim.play(db.call(PURGE, at=sim.address("n1")))
        sim.play(db.put("later", 1))
        assert not sim.play(db.status())["warnings"]
