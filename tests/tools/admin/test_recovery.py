"""`ddb backup`, `ddb restore` and `ddb recover` in simulated clusters, and killed at every step."""

from __future__ import annotations

import base64
import hashlib
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from ddb import strict_json
from ddb.config import CheckpointPolicy
from ddb.engine import backup_copy
from ddb.errors import DdbError, StartupError
from ddb.storage import sqlite_snapshot
from ddb.storage.data_directory import DataDirectory
from ddb.tools.admin.recovery import Recovery, restore
from ddb.tools.cli.cluster import backups
from ddb.tools.cli.cluster.backups import back_up
from ddb.tools.sim.disk import Crash, SimDisk
from ddb.tools.sim.watchers import Changes
from tests.support.restoring import FILE, Operator, saved, started
from tests.support.secured import Talk, secured
from tests.support.simulated import Simulated

State = dict[str, tuple[Any, int, int]]  # the value, revision and version of each key


@pytest.fixture(scope="module")
def busy() -> Simulated:
    """A cluster with clients that write all the time."""
    one = Simulated(3, clients=4, sessions=1, lease_clients=1, keys=8, pace_s=0.02, policy=CheckpointPolicy(entries=50))
    one.wait(lambda: one.cluster.all_belong)
    one.cluster.start_clients(random.Random(1))
    one.run(5.0)
    return one


@pytest.fixture(autouse=True)
def small_and_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_copy, "PIECE_BYTES", 10_000)
    monkeypatch.setattr(backups, "PAUSE_S", 0.0)


def model(cluster: Simulated, upto: int) -> State:
    """The state that `cluster` had at the revision `upto`, as the simulator knows it."""
    changes = Changes(cluster.cluster.history)
    changes.advance()
    state: State = {}
    for event in changes.events:
        if event["rev"] <= upto:
            state.pop(event["key"], None)
            if event["event"] == "put":
                state[event["key"]] = event["value"], event["rev"], event["version"]
    return state


def state_of(cluster: Simulated, name: str) -> State:
    """The state of the node `name`."""
    rows = cluster.node(name).engine.replica.machine.table.rows()
    return {key: (strict_json.decode_trusted(row[0]), row[1], row[3]) for key, row in rows}


def killed_at_every_step(original: SimDisk, act: Callable[[SimDisk], object]) -> Iterator[SimDisk]:
    """The disk after each crash that can interrupt `act`, and last without a crash."""
    for step in count():
        disk = original.copy()
        disk.crash_at = step
        try:
            act(disk)
        except Crash:
            disk.crash(random.Random(step))
            yield disk
        else:
            disk.crash_at = None
            disk.crash(random.Random(step))
            yield disk
            return


@pytest.mark.slow
def test_a_backup_under_load_restores_to_the_state_of_its_revision(busy: Simulated) -> None:
    disk, made = saved(busy)
    busy.run(1.0)
    told = busy.cluster.history.committed
    assert told > made["rev"]
    right = model(busy, made["rev"])
    assert len(right) > 5
    with closing(sqlite_snapshot.connect(disk, FILE)) as connection:
        rows = connection.execute("SELECT key, value, rev, version FROM data").fetchall()
    assert {
        key: (strict_json.decode_trusted(value.encode()), rev, version) for key, value, rev, version in rows
    } == right

    assert restore(FILE, Path("/n1"), disk).applied == made["rev"]
    new = started("n1", disk, nodes=3)
    for name in new.cluster.nodes:
        assert state_of(new, name) == right
    operator = Operator(new)
    rev = operator.call({"op": "put", "key": "k", "value": 1})["rev"]
    assert rev > told + 1_000_000
    with pytest.raises(DdbError, match="has been compacted"):
        operator.call({"op": "history", "from": made["rev"]})

    n2 = operator.servers[1]
    operator.call({"op": "snapshot"}, at=n2)
    new.cluster.kill("n2", power=True, restart_s=1.0)
    new.settle()
    assert [change["rev"] for change in operator.call({"op": "history", "from": rev}, at=n2)["changes"]] == [rev]
    disk, _ = saved(new)
    restore(FILE, Path("/n1"), disk)
    with secured():  # the old cluster was not
        new = started("n1", disk)
        assert new.node("n1").service.authentication.requires_tls()
        assert "To create an administrator, run this" in Talk(new, "n1", "of the registry").greeting["message"]
    assert state_of(new, "n1") == {**right, "k": (1, rev, 1)}


class OneNode:
    """A client of a node whose copies all have this `content`."""

    servers = ("n1",)

    def __init__(self, content: bytes) -> None:
        self.content = content

    def call(self, request: dict[str, Any], at: str | None = None, timeout_s: float = 5.0) -> dict[str, Any]:
        offset, copy = request.get("offset", 0), self.content
        data = base64.b64encode(copy[offset : offset + 10_000]).decode()
        return {"ok": True, "rev": 1, "size": len(copy), "sha256": hashlib.sha256(copy).hexdigest(), "data": data}


@pytest.mark.slow
def test_a_killed_backup_leaves_the_old_or_new_file_and_can_be_run_again(busy: Simulated) -> None:
    disk, made = saved(busy)
    node = OneNode(disk.content(FILE))
    assert made["size"] > 30_000
    before, old = SimDisk(), b"of yesterday"
    before.put(FILE, old)

    def back_up_to(disk: SimDisk) -> None:
        assert back_up(node, FILE, 5.0, lambda line: None, disk)["rev"] == made["rev"]  # type: ignore[arg-type]

    for disk in killed_at_every_step(before, back_up_to):
        assert disk.content(FILE) in (old, node.content)
        back_up_to(disk)
        assert disk.list(FILE.parent) == [FILE.name] and disk.content(FILE) == node.content


def test_a_backup_after_an_interrupted_one_has_the_writes_since() -> None:
    sim = Simulated(1)
    sim.settle()
    disk = SimDisk()
    disk.crash_at = 7
    with pytest.raises(Crash):
        saved(sim, disk)
    disk.restart(random.Random(1))
    assert len(disk.content(Path(f"{FILE}.part"))) > 10_000
    rev = sim.put("n1")["rev"]
    sim.run(backup_copy.IN_USE_S - 0.5)  # the node still keeps the first copy
    assert saved(sim, disk)[1]["rev"] >= rev


@pytest.mark.slow
def test_a_restore_that_is_killed_leaves_an_empty_directory_or_the_new_cluster(busy: Simulated) -> None:
    before, made = saved(busy)
    directory = Path("/n1")
    for disk in killed_at_every_step(before, lambda disk: restore(FILE, directory, disk)):
        with closing(DataDirectory(directory, disk=disk)) as data:  # as a node does
            cluster = data.identity.cluster
            assert disk.exists(data.store_path) == (cluster is not None)
        if cluster is None:
            restore(FILE, directory, disk)
        assert sqlite_snapshot.verify(disk, directory / "state.db").applied == made["rev"]
        with pytest.raises(StartupError, match="already holds a node's data"):
            restore(FILE, directory, disk)


@pytest.mark.slow
def test_a_killed_recovery_leaves_either_the_old_or_the_new_cluster(busy: Simulated) -> None:
    name = busy.followers[0]
    directory = Path("/") / name
    before = busy.cluster.hosts[name].disk.copy()

    def recover(disk: SimDisk) -> None:
        with Recovery(directory, disk) as found:
            found.begin_cluster()

    with Recovery(directory, before.copy()) as found:
        last = found.last
    right = model(busy, last)
    for disk in killed_at_every_step(before, recover):
        with closing(DataDirectory(directory, disk=disk)) as data:
            is_old = data.identity.cluster == busy.cluster.history.cluster
        if is_old:
            with Recovery(directory, disk) as found:
                assert found.last == last
                found.begin_cluster()
        with pytest.raises(StartupError, match="is a majority by itself"):
            recover(disk)
    for crash_in in range(30):
        new = started(name, disk, crash_in=crash_in)
        assert state_of(new, name) == right
