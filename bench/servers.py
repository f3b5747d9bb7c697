"""Server processes, and clusters of them in a temporary directory. They end with the benchmark, however it ends."""

from __future__ import annotations

import atexit
import contextlib
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType

REPOSITORY = Path(__file__).resolve().parent.parent
READY_TIMEOUT_S = 60.0
INTERRUPTED = 130
RESERVED_PORTS_MAX = 64
_reservations: list[socket.socket] = []
PORTS = range(10_000, 12_000)  # the course's check and the tests of the manual use higher ones
"""Below the ports of outgoing connections. One of these could take the port of a server that is killed and
restarted."""

_started: list[subprocess.Popen[bytes]] = []


@atexit.register
def _kill_all() -> None:
    """Kill what an interrupted clean-up left running."""
    for process in _started:
        if process.poll() is None:
            process.kill()
            process.wait()


def processes_cpu_s(pids: Sequence[int]) -> float:
    """The processor time that these processes have used together. Only Linux tells it."""
    if sys.platform != "linux":
        return 0.0
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the clock that clock_getcpuclockid(3) returns


class Server:
    """One server process. Processor time, memory and disk use are read from /proc, and are 0 where there is none."""

    def __init__(
        self, name: str, command: Sequence[str], directory: Path, port: int, checkout: Path = REPOSITORY
    ) -> None:
        self.checkout = checkout
        self.name = name
        self.command = command
        self.directory = directory
        self.address = f"127.0.0.1:{port}"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The id of its process, which was started."""
        assert self.process is not None
        return self.process.pid

    def start(self) -> None:
        """Start it, or start it again with the same data."""
        settings = {name: value for name, value in os.environ.items() if not name.startswith(("DDB_", "ETCD_"))}
        with (self.directory / f"{self.name}.out").open("ab") as output:
            self.process = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self.checkout,
                start_new_session=True,  # so that after Ctrl-C, the clients end before their servers
                env={**settings, "PYTHONPATH": str(self.checkout)},
            )
        _started.append(self.process)

    def check(self) -> None:
        """Raise RuntimeError if it has ended by itself."""
        if self.process is not None and self.process.poll() is not None:
            output = (self.directory / f"{self.name}.out").read_text(errors="replace")
            raise RuntimeError(f"{self.name} ended:\n{output[-2000:]}")

    def kill(self) -> None:
        """Send SIGKILL and wait until the process is gone."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def cpu_s(self) -> float:
        """The processor time that it has used."""
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return 0.0

    def precise_cpu_s(self) -> float:
        """Like `cpu_s`, but to the nanosecond and not to the clock tick. Threads that have ended count, too."""
        return processes_cpu_s([self.pid])

    def peak_mib(self) -> int:
        """The most resident memory that it has had, mapped files included."""
        return self._status_mib("VmHWM")

    def memory_mib(self) -> int:
        """Its memory, without the pages of mapped files."""
        return self._status_mib("RssAnon")

    def _status_mib(self, field: str) -> int:
        with contextlib.suppress(OSError):
            found = re.search(rf"^{field}:\s+(\d+) kB", Path(f"/proc/{self.pid}/status").read_text(), re.MULTILINE)
            return int(found[1]) >> 10 if found else 0
        return 0

    def disk_bytes(self) -> int:
        """How many bytes it has written to the disk."""
        with contextlib.suppress(OSError):
            found = re.search(r"^write_bytes: (\d+)", Path(f"/proc/{self.pid}/io").read_text(), re.MULTILINE)
            return int(found[1]) if found else 0
        return 0


class Cluster(ABC):
    """A cluster of one database with durable default settings. It runs while its `with` block does."""

    name: str
    """The module in `bench.databases` that runs it."""
    title: str
    """Its column in a table."""
    credentials = ""
    """The file with which its clients prove who they are, if they must."""
    tls = False
    rehearsal_share = 0.2
    """How much of a rehearsal it gets. Caches fill within seconds, and only a just-in-time compiler needs longer."""

    def __init__(self, count: int = 3, parent: Path | None = None) -> None:
        if parent is not None:
            parent.mkdir(parents=True, exist_ok=True)
        self.directory = Path(tempfile.mkdtemp(prefix=f"bench-{self.name}-", dir=parent)).resolve()
        self.nodes: list[Server] = []
        self.helpers: list[Server] = []
        """Servers that no client connects to, like ddb's registry."""
        self.configure(count)

    @classmethod
    @abstractmethod
    def version(cls) -> str:
        """The name and version of the installed database. Raises RuntimeError if there is none."""

    @abstractmethod
    def configure(self, count: int) -> None:
        """Fill `nodes` with `count` servers, which are not started yet."""

    @abstractmethod
    def find_leader(self) -> Server | None:
        """The leader, if all nodes agree on it and are ready."""

    def await_leader(self) -> Server:
        """The leader, as soon as all nodes are ready. Raises RuntimeError."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline:
            leader = self.find_leader()
            if leader is not None:
                return leader
            for server in (*self.helpers, *self.nodes):
                server.check()
            time.sleep(0.02)
        raise RuntimeError(f"the nodes of {self.title} were not all ready within {READY_TIMEOUT_S:.0f} s")

    def start(self) -> None:
        """Start all servers, and wait until they are ready."""
        for server in (*self.helpers, *self.nodes):
            server.start()
        self.await_leader()

    def __enter__(self) -> Cluster:
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        running = [server.process for server in (*self.nodes, *self.helpers) if server.process is not None]
        try:
            for process in running:
                process.kill()  # the data is removed anyway, so no server need save it or hand over its leadership
            for process in running:
                process.wait()
        finally:
            shutil.rmtree(self.directory, ignore_errors=True)


def free_ports(count: int) -> list[int]:
    """`count` ports on which nobody listens now. The UDP ports with the same numbers stay taken for a while, so that no
    other benchmark chooses one before its server has started."""
    while len(_reservations) > RESERVED_PORTS_MAX:
        _reservations.pop(0).close()
    found: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            reservation.bind(("127.0.0.1", port))
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            reservation.close()
            continue
        atexit.register(reservation.close)
        _reservations.append(reservation)
        found.append(port)
        if len(found) == count:
            return found
    raise RuntimeError(f"There are no {count} free ports from {PORTS.start} to {PORTS.stop}.")


def run_command(name: str, work: Callable[[], None]) -> int:
    """Do the `work` of a command, and return the exit code. SIGTERM and SIGHUP end it like Ctrl-C."""

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    def interrupt_again(ignored: sys.UnraisableHookArgs) -> None:
        """Python ignores an exception that is raised in a finalizer."""
        if ignored.exc_type is KeyboardInterrupt:
            threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGTERM)).start()
        else:
            sys.__unraisablehook__(ignored)

    sys.unraisablehook = interrupt_again
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    try:
        work()
    except (OSError, RuntimeError) as error:
        print(f"{name}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0
