"""A simulated host: clocks, a disk, and the one program that runs on it.

A program sees its `SimOperatingSystem` and nothing else. Each change of the disk and each send is an *effect*. Others
can observe a program only by its effects, so a planned crash happens after a given number of them. A dead program has
no more effects: neither its `finally` blocks nor its timers change anything.

The program's threads are simulated by events on the same clock. As with real threads, the event loop learns of their
results a moment later, and a program that is killed may have finished only part of their work.
"""

from __future__ import annotations

import contextlib
import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol, cast

from ddb.errors import DdbError, Fatal, InvariantError, Superseded
from ddb.net.addresses import Encrypt
from ddb.net.limits import Limits
from ddb.net.long_requests import LongRequests
from ddb.net.server import Server
from ddb.process.operating_system import OperatingSystem, Worker
from ddb.protocol.phrases import CLOSED_HERE
from ddb.storage.disk import Disk
from ddb.storage.group_commit import LogWriter
from ddb.storage.log import Log
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.disk import Crash, SimDisk
from ddb.tools.sim.invariants import Violation
from ddb.tools.sim.network import Connection, Network
from ddb.tools.sim.server import AcceptedEnd, Listener

PORT: Final = 8050
WALL_MS: Final = 1_700_000_000_000  # the time of day when a simulation begins
FSYNC_S: Final = 0.001
VERY_SLOW_FSYNC_S: Final = 0.6
BACKGROUND_S: Final = 0.005
# A job takes about this long on any background worker but a program's first, so that writes overlap with a checkpoint.
SLOW_S: Final = 0.1
# A busy host (`Host.busy`) delays an event by at most this long.
BUSY_S: Final = 0.002
# The event loop learns a thread's result this long after the thread has finished.
SWITCH_S: Final = 0.00005
# When a program is killed, each of its threads may still attempt up to this many disk changes, so that its work is left
# half done.
EFFECTS_CUT_SHORT: Final = 6
ITERATIONS_MAX: Final = 20_000  # an event loop that runs this often without any input is spinning
GOES_IDLE: Final = "an event loop without input goes idle"

Event = tuple[Callable[..., None], tuple[Any, ...]]


class Program(Protocol):
    """A program that runs on a host: a node or the registry."""

    def close(self) -> None:
        """End in an orderly way. May be called twice."""


class Host:
    """One machine. `boot(system)` starts its program. `on_turn_done(host)` is called after each iteration of the
    program's event loop. `on_exit(host, error)` is called when the program has ended by itself. `error` is a `Crash` if
    it reached the crash that `crash_in` had planned, and None if it stopped its loop."""

    def __init__(self, name: str, clock: Clock, network: Network, rng: random.Random) -> None:
        self.name = name
        self.clock = clock
        self.network = network
        self.rng = rng
        self.disk = SimDisk(rng)
        self.disk.on_change = self.effect
        self.life = 0
        self.down = False
        self.rate = 1.0  # the speed of this host's monotonic clock, relative to simulated time
        self.ahead_s = 0.0  # the offset of this host's monotonic clock from simulated time
        self.jumped_s = 0.0  # the sum of all jumps of its monotonic clock
        self.wall_ahead_ms = 0
        self.fsync_s = FSYNC_S
        self.is_stalled = False  # while this is set, fsyncs of the log hang
        self.dirty: list[Connection] = []
        self.ends: dict[int, Connection] = {}
        self.accept: Callable[[Network], Connection] | None = None
        # If set, the program crashes after this many more effects (disk changes and sends).
        self.crash_in: int | None = None
        # If set, only operations of this kind, such as "send" or "fdatasync", count for `crash_in`.
        self.crash_only: str | None = None
        self.program: Program | None = None
        self.boot: Callable[[SimOperatingSystem], Program] | None = None
        self.on_turn_done: Callable[[Host], None] = lambda host: None
        self.on_exit: Callable[[Host, BaseException | None], None] = lambda host, error: None
        self.superseded: Superseded | None = None  # the error, if the last program ended because its data was outdated
        self.paused = False
        # The probability that an event is delayed. It is then handled in one iteration of the event loop, together with
        # all events that arrive meanwhile.
        self.busy = 0.0
        self.works_until = 0.0  # the simulated time at which the event loop's current iteration ends (see `work`)
        self.threads: list[SimWriter | SimBackground] = []
        # The connections that this host had when it lost power. The other sides were not told.
        self._cut_off: list[Connection] = []
        self._waiting: list[Event] = []
        # When the first waiting event arrived, by this host's clock. It stays set while those events are being handled.
        self._waiting_since: float | None = None
        self._posted: deque[Event] = deque()
        self._in_turn = False
        self._loop: SimLoop | None = None
        network.hosts[name] = self

    def __repr__(self) -> str:
        return f"{self.name}: {self.program!r}" if self.program is not None else f"{self.name} is down"

    def now(self) -> float:
        """The current time on this host's monotonic clock."""
        return self.ahead_s + self.rate * max(self.clock.now, self.works_until)

    def work(self, for_s: float) -> None:
        """Let the current iteration of the event loop take `for_s` longer. The host runs ahead of the simulated time:
        what it sends leaves that much later, and it handles no event until the others have caught up."""
        if self._in_turn:
            self.works_until = max(self.clock.now, self.works_until) + for_s

    @property
    def arrived_at(self) -> float:
        """When the bytes that the program is now reading arrived, by this host's monotonic clock."""
        return self.now() if self._waiting_since is None else self._waiting_since

    def start(self) -> None:
        """Power the host on if it was off, and start its program."""
        self.down = False
        cut_off, self._cut_off = self._cut_off, []
        self.network.power_returned(cut_off)
        self.happens(self._boot, ())

    def _boot(self) -> None:
        system = SimOperatingSystem(self)
        self._loop = system.sim_loop
        if self.boot is not None:
            self.program = self.boot(system)

    # --- iterations of the event loop

    def happens(self, fn: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Call `fn(*args)` on this host's event loop: at once, or later if the host is paused or busy."""
        if self.paused or self._waiting:
            self._wait(fn, args)
        elif self.works_until > self.clock.now:
            self._wait(fn, args)
            self.clock.at(self.works_until, None, self._catch_up, self.life)
        elif self.busy and self.rng.random() < self.busy:
            self._wait(fn, args)
            self.clock.after(self.rng.random() * BUSY_S, None, self._catch_up, self.life)
        else:
            self._turn([(fn, args)])

    def _wait(self, fn: Callable[..., None], args: tuple[Any, ...]) -> None:
        if not self._waiting:
            self._waiting_since = self.now()
        self._waiting.append((fn, args))

    def _catch_up(self, life: int) -> None:
        """Handle the events that piled up while the host was paused or busy, in one iteration of the event loop."""
        if self.works_until > self.clock.now:
            self.clock.at(self.works_until, None, self._catch_up, life)
        elif life == self.life and not self.paused and self._waiting:
            waiting, self._waiting = self._waiting, []
            self._turn(waiting)
            self._waiting_since = None

    def _turn(self, events: list[Event]) -> None:
        """Run one iteration of the event loop, in the same order as `loop.Loop`: the events, the posted calls, the
        `on_turn` callbacks, and then one send for each connection."""
        self._in_turn = True
        try:
            for fn, args in events:
                fn(*args)
            posted, on_turn = self._posted, self._loop.on_turn if self._loop is not None else ()
            for _ in range(ITERATIONS_MAX):
                for _ in range(len(posted)):
                    fn, args = posted.popleft()
                    fn(*args)
                for fn in on_turn:
                    fn()
                if self.dirty:
                    self.flush()
                if not posted:
                    break
                if self.works_until > self.clock.now:  # the next iteration also gets the input that arrives until then
                    self.clock.after(0.0, self, lambda: None)
                    break
            else:
                raise Violation(GOES_IDLE, self.name, f"it keeps calling {posted[0][0]}")
        except Crash as crash:
            self.on_exit(self, crash)
            return
        except InvariantError:
            raise
        except (Fatal, DdbError, OSError) as error:
            self.superseded = error if isinstance(error, Superseded) else None
            self._end(error)
            return
        finally:
            self._in_turn = False
        if self._loop is not None and self._loop.stopped:
            self._end(None)
        elif self.program is not None:
            self.on_turn_done(self)

    def post(self, fn: Callable[..., None], *args: Any) -> None:
        """Have `fn(*args)` called soon, in the order of posting."""
        self._posted.append((fn, args))
        if not self._in_turn:
            self.clock.after(0.0, self, lambda: None)

    def flush(self) -> None:
        """Send what the connections have buffered."""
        while self.dirty:
            dirty, self.dirty = self.dirty, []
            for connection in dirty:
                connection.flush()

    # --- crashes, pauses and exits

    def effect(self, what: str, path: object = None) -> None:
        """Count an effect (a disk change or a send) that the program is about to have. Raises Crash if the program is
        dead, or if its planned crash is due."""
        if self.down:
            raise Crash
        if self.crash_in is not None and (self.crash_only is None or self.crash_only == what):
            if self.crash_in <= 0:
                self.down = True
                raise Crash
            self.crash_in -= 1

    def pause(self) -> None:
        """Stop the program as SIGSTOP does: its connections stay open."""
        self.paused = True

    def resume(self) -> None:
        """Continue the program, as SIGCONT does."""
        self.paused = False
        self.clock.after(0.0, None, self._catch_up, self.life)

    def die(self, power: bool) -> None:
        """Kill the program. With `power`, the whole host loses power: unsynced writes may be lost, and its peers are
        not told that the connections have ended."""
        if not self.down:
            for thread in self.threads:
                effects = self.rng.randrange(EFFECTS_CUT_SHORT + 1)
                if effects:  # let the thread make a few more disk changes; the last stays undone or partial
                    self.crash_in, self.crash_only = effects - 1, None
                    thread.cut_short()
        self.down = power
        if power:
            self._cut_off += self.ends.values()
        self._forget(power)
        if power:
            self.disk.crash(self.rng)
        else:
            self.disk.restart(self.rng)

    def _end(self, error: Exception | None) -> None:
        """Clean up after a program that has exited without being killed, with `error` or gracefully."""
        program = self.program
        try:
            if program is not None:
                program.close()
            self.flush()
        except Crash as crash:
            self.on_exit(self, crash)
            return
        except DdbError, OSError:
            pass
        self._forget(power=False)
        self.disk.restart(self.rng)
        self.on_exit(self, error)

    def _forget(self, power: bool) -> None:
        for end in list(self.ends.values()):
            end.abandon(power)
        if power:
            self.network.power_lost(self)
        self.life += 1
        self.works_until = 0.0
        self.program = None
        self._loop = None
        self.accept = None
        self.crash_in = self.crash_only = None
        self.paused = False
        self.ends.clear()
        self.dirty.clear()
        self.threads.clear()
        self._posted.clear()
        self._waiting.clear()
        self._waiting_since = None


class SimAlarm:
    """A timer on one host."""

    __slots__ = ("_fn", "_host", "_interval_s")

    def __init__(self, host: Host, fn: Callable[[], None], interval_s: float | None) -> None:
        self._host = host
        self._fn: Callable[[], None] | None = fn
        self._interval_s = interval_s

    def cancel(self) -> None:
        self._fn = None

    def fire(self) -> None:
        """Call the timer's function unless it was cancelled. A repeating timer schedules its next call first."""
        if self._fn is not None:
            if self._interval_s is not None:
                self._host.clock.after(self._interval_s / self._host.rate, self._host, self.fire)
            self._fn()


class SimLoop:
    """The simulated event loop of one run of a program. It replaces `net.loop.Loop`, and
    tests/tools/sim/test_contract.py checks that both behave the same."""

    def __init__(self, host: Host) -> None:
        self.on_turn: list[Callable[[], None]] = []
        self.now = host.now
        self.post = host.post
        self.flush = host.flush
        self.stopped = False
        self.long_requests = LongRequests()  # never asked, because decoding takes no simulated time
        self.longest_turn_s = 0.0  # not measured
        self.slice_is_over = False  # parsing takes no simulated time either
        self._host = host

    @property
    def dirty(self) -> list[Connection]:
        return self._host.dirty

    @property
    def arrived_at(self) -> float:
        return self._host.arrived_at

    @property
    def turned_at(self) -> float:
        return self.now()

    def watch(self, sock: AcceptedEnd, before: int, after: int, who: object) -> None:
        sock.watch(after)

    def defer(self, connection: object, fn: Callable[[], None], long_cost: int = 0) -> None:
        self.post(fn)

    def call_later(self, delay_s: float, fn: Callable[[], None]) -> SimAlarm:
        alarm = SimAlarm(self._host, fn, None)
        self._host.clock.after(delay_s / self._host.rate, self._host, alarm.fire)
        return alarm

    def every(self, interval_s: float, fn: Callable[[], None]) -> SimAlarm:
        """Call `fn` regularly. The first call is at a random moment, so that hosts don't tick together."""
        alarm = SimAlarm(self._host, fn, interval_s)
        self._host.clock.after(self._host.rng.random() * interval_s / self._host.rate, self._host, alarm.fire)
        return alarm

    def connect(
        self,
        address: tuple[str, int],
        timeout_s: float = 1.0,
        bind_host: str | None = None,
        encrypt: Encrypt | None = None,
    ) -> Connection:
        connection = Connection(self._host.network, self._host, dialled=True)
        self._host.network.dial(connection, address, timeout_s)
        return connection

    def unserved(self) -> set[object]:
        return set()  # an iteration handles all input that has arrived

    def stop(self) -> None:
        self.stopped = True

    def run(self) -> None:
        """Never called: the simulated clock drives all loops."""
        raise NotImplementedError

    def close(self) -> None:
        for end in list(self._host.ends.values()):
            end.end(CLOSED_HERE)


class SimWriter(LogWriter):
    """A LogWriter without a thread. An event on the simulated clock does the thread's work, about `fsync_s` later."""

    def __init__(
        self,
        host: Host,
        log: Log,
        on_saved: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        on_space: Callable[[bool], None],
    ) -> None:
        self._host = host
        self._busy = False
        host.threads.append(self)
        super().__init__(log, self._post_to_loop, on_saved, on_failure, on_space)

    def _post_to_loop(self, fn: Callable[..., None], *args: Any) -> None:
        self._host.clock.after(SWITCH_S, self._host, fn, *args)

    def start(self) -> None:
        pass  # there is no thread

    @property
    def is_quick(self) -> bool:
        """Whether the next save may run directly on the event loop, instead of in the writer's thread.

        The answer alternates, so that crashes are tested on both paths. A direct save takes no simulated time, so it is
        never allowed if the disk is stalled, or if an fsync takes VERY_SLOW_FSYNC_S or longer.
        """
        host = self._host
        return self._last_save_id % 2 == 0 and not host.is_stalled and host.fsync_s < VERY_SLOW_FSYNC_S

    def save(self, *args: Any, **options: Any) -> int:
        save_id = super().save(*args, **options)
        if not self._busy and not self._queue.empty():
            self._begin()
        return save_id

    def _begin(self) -> None:
        self._busy = True
        host = self._host
        host.clock.after(host.fsync_s * (0.2 + host.rng.random()), host, self._work)

    def _work(self) -> None:
        if not self._stopping.is_set():
            taken = self.take()
            if not self.failed:  # after a direct save has failed, nothing more may be written
                self._try(taken)

    def _try(self, taken: int) -> None:
        host = self._host
        if self._stopping.is_set():
            return
        try:
            if host.is_stalled or not self.sync():
                host.clock.after(self.space_retry_s / host.rate, host, self._try, taken)
                return
        except (DdbError, OSError) as error:
            self.fail(error)
            return
        self.report(taken)
        self._busy = False
        if not self._queue.empty():
            self._begin()

    def close(self, timeout_s: float = 5.0) -> None:
        if not self._stopping.is_set():
            self._stopping.set()
            self._finish()
            self._log.close()

    def _finish(self) -> None:
        """Make the queued saves durable, if that is possible."""
        if not self.failed and not self._queue.empty():
            self.take()
        if not self.failed and not self._full:
            try:
                self.sync()
            except (DdbError, OSError) as error:
                self.fail(error)

    def cut_short(self) -> None:
        """Simulate the thread's last moments when the program is killed: keep saving until a disk change raises
        Crash."""
        with contextlib.suppress(Crash):
            self._finish()


class SimBackground(Worker):
    """A worker that does one job after the other, each in about `pace_s`."""

    def __init__(self, host: Host, pace_s: float) -> None:
        self._host = host
        self._pace_s = pace_s
        host.threads.append(self)
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any, Exception | None], None]]] = deque()
        self._busy = False
        self._closed = False

    def run(self, work: Callable[[], Any], done: Callable[[Any, Exception | None], None]) -> None:
        self._jobs.append((work, done))
        if not self._busy:
            self._begin()

    def _begin(self) -> None:
        self._busy = True
        host = self._host
        host.clock.after((self._pace_s + host.fsync_s) * (0.2 + host.rng.random()), host, self._work)

    def _work(self) -> None:
        if self._closed:
            return
        work, done = self._jobs.popleft()
        result, failure = self._do(work)
        self._host.clock.after(SWITCH_S, self._host, done, result, failure)
        self._busy = False
        if self._jobs:
            self._begin()

    def _do(self, work: Callable[[], Any]) -> tuple[Any, Exception | None]:
        try:
            return work(), None
        except InvariantError:
            raise
        except Exception as error:
            return None, error

    def close(self) -> None:
        """Run the queued jobs, without calling their `done` callbacks."""
        if not self._closed:
            self._closed = True
            while self._jobs:
                self._do(self._jobs.popleft()[0])

    def cut_short(self) -> None:
        """Simulate the thread's last moments when the program is killed: run its next job until a disk change raises
        Crash."""
        if self._jobs and not self._closed:
            with contextlib.suppress(Crash):
                self._do(self._jobs[0][0])


class SimOperatingSystem(OperatingSystem):
    """The OperatingSystem that a simulated program gets. It gives access to the clock, disk and network of one host."""

    def __init__(self, host: Host) -> None:
        self.sim_loop = SimLoop(host)
        self.loop = cast("Any", self.sim_loop)
        self.disk: Disk = host.disk
        self.rng = random.Random(host.rng.getrandbits(64))
        self._host = host
        self._backgrounds = 0

    def wall_ms(self) -> int:
        return WALL_MS + self._host.wall_ahead_ms + int(self._host.now() * 1000)

    def thread_cpu_s(self) -> float:
        return 0.0

    def new_id(self) -> str:
        """An id that begins with the host's name, so that traces are easy to read."""
        host = self._host
        return f"{host.name}.{host.life}.{host.rng.getrandbits(16):04x}"

    def host_and_boot(self) -> tuple[str, str]:
        return self._host.name, str(self._host.disk.mounts)

    def listen(self, host: str, port: int, limits: Limits, socket_path: Path | None = None) -> Server:
        return cast(Server, Listener(self._host, self.sim_loop, (self._host.name, PORT)))

    def writer(
        self,
        log: Log,
        on_saved: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        on_space: Callable[[bool], None],
    ) -> SimWriter:
        return SimWriter(self._host, log, on_saved, on_failure, on_space)

    def background(self) -> SimBackground:
        self._backgrounds += 1
        return SimBackground(self._host, BACKGROUND_S if self._backgrounds == 1 else SLOW_S)
