"""After `ddb restore` and `ddb recover`, no item gets a number that the old cluster may have given out."""

from pathlib import Path

import pytest

from ddb.protocol.queue_keys import TICKETS, queue_prefix
from ddb.tools.admin.recovery import Recovery, restore
from tests.support.restoring import FILE, Operator, saved, started
from tests.support.simulated import Simulated

KNOWN, UNKNOWN = 'a/"\\%🦉', "not in\nthe backup"
VALUE = ['"\\😀', 10**30]


def ask(cluster, op, **fields):
    return Operator(cluster).call({"op": op, **fields})


def put(cluster, queue):
    return ask(cluster, "queue_put", queue=queue, value=VALUE)["number"]


def with_one_item(nodes=1):
    cluster = Simulated(nodes)
    cluster.settle()
    assert put(cluster, KNOWN) == 1
    cluster.settle()
    return cluster


def restored(backup, nodes=1):
    disk = backup.copy()
    restore(FILE, Path("/n1"), disk)
    return started("n1", disk, nodes)


@pytest.mark.slow
def test_each_restore_gives_out_higher_numbers_in_every_queue():
    cluster = with_one_item()
    backup, _ = saved(cluster)
    for is_same_backup in (True, True, False):
        backup = backup if is_same_backup else saved(cluster)[0]
        highest = max(put(cluster, KNOWN), put(cluster, UNKNOWN))
        cluster = restored(backup, nodes=3)
        number = put(cluster, KNOWN)
        ask(cluster, "snapshot")
        cluster.cluster.kill(cluster.leader, power=True, restart_s=1.0)
        cluster.settle()  # all members have the same digest
        assert highest < number == put(cluster, UNKNOWN) < 2**53
    taken = ask(cluster, "queue_get", queue=KNOWN)
    assert (taken["number"], taken["value"]) == (1, VALUE)


def test_a_recovery_gives_out_higher_numbers():
    old = with_one_item(3)
    disk = old.cluster.hosts["n1"].disk.copy()
    lost = put(old, KNOWN)
    with Recovery(Path("/n1"), disk) as found:
        found.begin_cluster()
    new = started("n1", disk)
    assert lost < put(new, KNOWN) == put(new, UNKNOWN)


def test_a_restore_also_advances_the_item_counter_that_older_clients_use():
    new = restored(saved(with_one_item())[0])
    counter = ask(new, "get", key=queue_prefix(KNOWN) + TICKETS)["value"]
    assert counter > 10**15, "a client of 5.2.0 that found its last number here would use the next"
    for queue in (KNOWN, UNKNOWN):
        assert ask(new, "incr", key=queue_prefix(queue) + TICKETS)["value"] == counter + 1


@pytest.mark.parametrize("level", [3, 4])
def test_item_numbers_restored_from_an_older_backup_jump_ahead_before_the_first_write(level, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("ddb.cluster.founding.LEVELS", (1, level))
        patch.setattr("ddb.engine.engine.LEVEL_MIN", level)
        old = Simulated(1)
        old.settle()
        ask(old, "incr", key=queue_prefix(KNOWN) + TICKETS)
        backup, _ = saved(old)
    assert ask(old, "status")["level"] == level
    new = restored(backup)
    assert put(new, KNOWN) == put(new, UNKNOWN) > 10**15
