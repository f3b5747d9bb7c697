"""A simulated host runs its program as the real loop does, lets it die between any two effects, and has its own
clocks."""

from __future__ import annotations

import errno
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import NoneType
from typing import Any

import pytest

from ddb import wire
from ddb.errors import Fatal, InvariantError, ReadOnly
from ddb.protocol.messages import Batch
from ddb.storage.disk import write_all
from ddb.storage.log import Log
from ddb.tools.sim.disk import Crash
from ddb.tools.sim.host import BUSY_S, WALL_MS, SimOperatingSystem
from tests.tools.sim.hosts import Hosts, Program

HOME = Path("/data")
BATCH = Batch(1, 1, 1, b'{"first":1,"last":1,"term":1,"at":1,"entries":[["noop"]]}', 1, [])


@pytest.fixture
def hosts() -> Hosts:
    return made()


def made() -> Hosts:
    hosts = Hosts()
    hosts["a"].disk.make_directory(HOME)
    return hosts


# --- turns


def test_posts_and_sends_at_the_end_of_a_turn_are_not_lost(hosts: Hosts) -> None:
    dialled, rounds = hosts.connect(), iter(range(3))

    def on_turn() -> None:
        if (number := next(rounds, None)) is not None:
            dialled.channel.send(wire.frame(b"%d" % number))
            hosts["a"].post(lambda: None)

    hosts.program("a").loop.on_turn.append(on_turn)
    hosts["a"].happens(lambda: None, ())
    hosts.wait()
    assert hosts.program("b").received == [b"0", b"1", b"2"]


def test_a_busy_host_handles_several_events_in_order_in_one_turn(hosts: Hosts) -> None:
    host, program = hosts["a"], hosts.program("a")
    host.busy = 1.0
    for number in range(5):
        hosts.clock.after(0.0, host, program.calls.append, number)
    program.loop.on_turn.append(lambda: program.calls.append("turn"))
    hosts.wait(BUSY_S)
    assert program.calls == [0, 1, 2, 3, 4, "turn"] and hosts.turns["a"] == 1


def test_a_resumed_host_handles_all_queued_events_in_one_turn(hosts: Hosts) -> None:
    host, program = hosts["a"], hosts.program("a")
    ticks = list[float]()
    host.pause()
    program.loop.call_later(0.1, lambda: program.calls.append("alarm"))
    program.loop.every(0.01, lambda: ticks.append(hosts.clock.now))
    host.happens(program.calls.append, (1,))
    host.post(program.calls.append, 2)
    hosts.wait(1.0)
    assert (program.calls, ticks, hosts.turns["a"]) == ([], [], 0)
    host.resume()
    hosts.clock.step(2.0)
    assert program.calls == [1, "alarm", 2] and len(ticks) == 1 and hosts.turns["a"] == 1


# --- crashes


def working(hosts: Hosts, done: list[str]) -> Callable[[], None]:
    """A job of eight effects. Its `finally` would have more."""
    connection, disk = hosts.connect().channel, hosts["a"].disk

    def work() -> None:
        handle = disk.open(HOME / "file")  # 1
        done.append("open")
        try:
            write_all(disk, handle, b"x" * 100, 0)  # 2
            done.append("write")
            disk.fdatasync(handle)  # 3
            done.append("fdatasync")
            disk.rename(HOME / "file", HOME / "other")  # 4
            done.append("rename")
            disk.fsync_dir(disk.open_directory(HOME))  # 5
            done.append("fsync_dir")
            connection.send(wire.frame(b"1"))
            hosts["a"].flush()  # 6
            done.append("send")
            connection.send(wire.frame(b"2"))  # 8, at the end of the turn
        finally:
            disk.truncate(handle, 0)  # 7
            done.append("finally")
            connection.send(wire.frame(b"3"))

    return work


EFFECTS = ["open", "write", "fdatasync", "rename", "fsync_dir", "send", "finally"]


@pytest.mark.parametrize(
    ("after", "kind", "done"),
    [*((n, None, n) for n in range(9)), (0, "send", 5), (0, "fdatasync", 2), (0, "pwrite", 1), (0, "truncate", 6)],
)
def test_a_program_crashes_just_before_the_selected_side_effect(
    hosts: Hosts, after: int, kind: str | None, done: int
) -> None:
    found = list[str]()
    work = working(hosts, found)
    hosts["a"].crash_in, hosts["a"].crash_only = after, kind
    hosts["a"].happens(work, ())
    assert found == EFFECTS[:done]
    assert hosts.exits == ([("a", Crash)] if done < 8 else [])
    hosts.wait()
    assert hosts.program("b").received == [b"1", b"2", b"3"][: 0 if done < 6 else 1 if done < 8 else 3]


def test_a_dead_program_has_no_effects(hosts: Hosts) -> None:
    host, dead, connection = hosts["a"], hosts.program("a"), hosts.connect().channel
    disk = host.disk
    handle = disk.open(HOME / "file")
    write_all(disk, handle, b"before", 0)
    disk.fdatasync(handle)
    host.happens(lambda: dead.system.background().run(lambda: disk.remove(HOME / "file"), lambda *_: None), ())
    dead.loop.call_later(0.1, lambda: dead.calls.append("later"))
    dead.loop.every(0.1, lambda: dead.calls.append("every"))
    host.crash_in = 0
    host.happens(lambda: disk.truncate(handle, 0), ())
    connection.send(wire.frame(b"x"))
    for attempt in (lambda: disk.truncate(handle, 0), lambda: disk.remove(HOME / "file"), host.flush):
        with pytest.raises(Crash):
            attempt()
    host.die(power=False)
    host.start()
    hosts.wait(1.0)
    assert dead.calls == [] and dead.closed == 0
    assert hosts.program("b").received == [] and disk.content(HOME / "file") == b"before"


def test_a_restart_clears_the_crash_point_and_the_pause(hosts: Hosts) -> None:
    hosts["a"].crash_in = 3
    hosts["a"].pause()
    hosts["a"].die(power=True)
    hosts["a"].start()
    done = list[str]()
    hosts["a"].happens(working(hosts, done), ())
    assert done == EFFECTS and hosts.exits == []


def test_unsynced_data_may_be_lost_with_the_power_and_never_by_a_kill() -> None:
    found = set[tuple[bool, bytes]]()
    for seed in range(40):
        for power in (False, True):
            hosts = made()
            disk = hosts["a"].disk
            handle = disk.open(HOME / "file")
            disk.fsync_dir(disk.open_directory(HOME))
            write_all(disk, handle, b"new", 0)
            hosts["a"].rng.seed(seed)
            hosts["a"].die(power)
            found.add((power, disk.content(HOME / "file")))
    assert (False, b"new") in found and (True, b"") in found and (False, b"") not in found


def test_a_save_in_flight_may_or_may_not_survive_when_the_host_dies() -> None:
    found = set[int]()
    for seed in range(60):
        hosts = made()
        log = Log(HOME / "log", disk=hosts["a"].disk)
        writer = hosts.program("a").system.writer(log, lambda _: None, lambda _: None, lambda _: None)
        hosts["a"].happens(lambda writer=writer: writer.save(None, [BATCH]), ())  # type: ignore[misc]
        hosts["a"].rng.seed(seed)
        hosts["a"].die(power=bool(seed % 2))
        hosts["a"].start()
        found.add(Log(HOME / "log", disk=hosts["a"].disk).last[0])
    assert found == {0, 1}


def test_a_killed_worker_may_have_completed_any_prefix_of_its_job() -> None:
    found = set[tuple[str, ...]]()
    for seed in range(60):
        hosts = made()
        disk = hosts["a"].disk

        def work(disk: Any = disk) -> None:
            for name in ("1", "2", "3"):
                disk.close(disk.open(HOME / name))

        hosts.program("a").system.background().run(work, lambda *_: None)
        hosts["a"].rng.seed(seed)
        hosts["a"].die(power=False)
        found.add(tuple(disk.list(HOME)))
    assert found == {(), ("1",), ("1", "2"), ("1", "2", "3")}


def test_a_save_is_durable_before_its_callback_runs(hosts: Hosts) -> None:
    told = list[int]()
    log = Log(HOME / "log", disk=hosts["a"].disk)
    writer = hosts.program("a").system.writer(log, told.append, lambda _: None, lambda _: None)
    hosts["a"].happens(lambda: writer.save(None, [BATCH]), ())
    while not writer.saved:
        assert hosts.clock.step(1.0)
    assert told == []
    hosts.wait()
    assert told == [1]


# --- clocks


def test_a_host_has_its_own_clocks_and_its_timers_use_them(hosts: Hosts) -> None:
    host, system, fired = hosts["a"], hosts.program("a").system, list[float]()
    hosts.wait(10.0)
    assert (system.loop.now(), system.wall_ms()) == (10.0, WALL_MS + 10_000)
    host.ahead_s += 2.5
    host.wall_ahead_ms -= 3_600_000
    assert (system.loop.now(), system.wall_ms()) == (12.5, WALL_MS + 12_500 - 3_600_000)
    host.rate = 2.0
    assert system.loop.now() == 22.5
    system.loop.every(1.0, lambda: fired.append(hosts.clock.now))
    hosts.wait(5.0)
    assert len(fired) == 10 and {round(b - a, 9) for a, b in pairwise(fired)} == {0.5}


def test_periodic_timers_start_at_different_offsets(hosts: Hosts) -> None:
    first = dict[int, float]()
    for number in range(10):
        hosts.program("a").loop.every(1.0, lambda n=number: first.setdefault(n, hosts.clock.now))  # type: ignore[misc]
    hosts.wait(1.0)
    assert len(set(first.values())) == 10


# --- exits


@pytest.mark.parametrize("where", ["event", "timer", "on_turn"])
@pytest.mark.parametrize(
    "error", [Fatal("the disk has failed"), ReadOnly("there is no room"), OSError(errno.EIO, "Input/output error")]
)
def test_a_fatal_error_in_the_loop_shuts_the_program_down_cleanly(hosts: Hosts, error: Exception, where: str) -> None:
    dialled, program = hosts.connect(), hosts.program("a")

    def fail() -> None:
        raise error

    if where == "event":
        hosts["a"].happens(fail, ())
    elif where == "timer":
        program.loop.call_later(0.1, fail)
    else:
        program.loop.on_turn.append(fail)
        hosts["a"].happens(lambda: None, ())
    hosts.wait(1.0)
    assert hosts.exits == [("a", type(error))] and program.closed == 1 and hosts["a"].program is None
    assert dialled.channel.reason and hosts.program("b").ended == ["closed by the other side"]


def test_a_program_that_stops_its_loop_exits_at_the_end_of_the_turn(hosts: Hosts) -> None:
    dialled, program = hosts.connect(), hosts.program("a")

    def leave() -> None:
        program.loop.stop()
        dialled.channel.send(wire.frame(b"1"))

    hosts["a"].happens(leave, ())
    assert hosts.exits == [("a", NoneType)] and program.closed == 1
    hosts.wait()
    assert hosts.program("b").received == [b"1"]


def test_a_program_can_crash_during_shutdown_or_startup(hosts: Hosts) -> None:
    host, disk = hosts["a"], hosts["a"].disk
    hosts.program("a").on_close = lambda: disk.open(HOME / "last")
    host.crash_in = 0
    host.happens(hosts.program("a").loop.stop, ())
    assert hosts.exits == [("a", Crash)] and host.down and not disk.names
    host.die(power=False)

    def boot(system: SimOperatingSystem) -> Program:
        system.disk.open(HOME / "lock")
        raise AssertionError("it went on")

    host.boot, host.crash_in = boot, 0
    host.start()
    assert hosts.exits == [("a", Crash)] * 2 and host.program is None


def test_a_program_that_fails_to_start_exits_and_releases_its_lock(hosts: Hosts) -> None:
    hosts["a"].die(power=False)

    def boot(system: SimOperatingSystem) -> Program:
        system.disk.lock(HOME / "lock")
        raise ReadOnly("no room to start")

    hosts["a"].boot = boot
    hosts["a"].start()
    hosts["a"].start()  # the lock went with the program
    assert hosts.exits == [("a", ReadOnly)] * 2


def test_a_failed_assertion_of_the_code_ends_the_simulation(hosts: Hosts) -> None:
    def fail() -> None:
        raise InvariantError("two and two are four")

    with pytest.raises(InvariantError):
        hosts["a"].happens(fail, ())


def test_ids_are_unique_across_restarts(hosts: Hosts) -> None:
    ids = [hosts.program("a").system.new_id() for _ in range(5)]
    hosts["a"].die(power=False)
    hosts["a"].start()
    ids += [hosts.program("a").system.new_id() for _ in range(5)]
    assert len(set(ids)) == 10
