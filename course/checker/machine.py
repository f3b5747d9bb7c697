"""Runs the program as real processes. virtual_machine.py implements the same interface for simulated ones."""

import os
import random
import re
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from course.checker.disk import Disk
from course.checker.output import Output
from course.simulation.simulator import PYTHON

DDB = "ddb.node"  # pass this instead of a program's path to check ddb itself
LAUNCH = Path(__file__).resolve().with_name("launch.py")
NODE_COUNT = "COURSE_NODES"  # the environment variable that tells a program how many nodes there are
PORTS = range(30_100, 32_700)  # below the ephemeral ports that the OS assigns to outgoing connections
STACKS_S = 0.3  # how long to wait for a process to print its threads' stacks

GUARD = ["/bin/sh", "-c", "trap '' HUP; read line; kill -9 0"]
"""A command that kills its process group when its stdin closes, which happens even if the checker is killed."""


class Process(Protocol):
    """The part of the `subprocess.Popen` interface that the checker uses."""

    def poll(self) -> int | None: ...
    def wait(self) -> int | None: ...
    def kill(self) -> None: ...
    def send_signal(self, number: int, /) -> None: ...


class Machine(Protocol):
    """The operations that differ between real and simulated processes."""

    def set_node_count(self, count: int) -> None:
        """Set the cluster size for processes that start after this call."""

    def free_address(self) -> str:
        """Return an address that no other process will use."""

    def start(self, name: str, arguments: Sequence[str], directory: Path, disk: Disk | None) -> Process:
        """Start the program. If `disk` is given, use it to track the program's fsync calls."""

    def stuck_threads(self, name: str) -> list[str]:
        """Describe the threads that may be preventing a process from responding."""

    def close(self) -> None:
        """Stop any remaining processes."""


def environment() -> dict[str, str]:
    """Return the environment variables for the program. PYTHONPATH lets it import ddb and the course."""
    return {**os.environ, "PYTHONPATH": str(LAUNCH.parents[2]), NODE_COUNT: "3"}


class RealMachine:
    """A `Machine` that runs operating system processes in real time."""

    def __init__(self, program: str, output: Output) -> None:
        self._program = program
        self._output = output
        self._environment = environment()
        self._processes: dict[str, Process] = {}
        self._reservations: list[socket.socket] = []
        self._guard = subprocess.Popen(GUARD, stdin=subprocess.PIPE, process_group=0)

    def set_node_count(self, count: int) -> None:
        """Set the cluster size for processes that start after this call."""
        self._environment[NODE_COUNT] = str(count)

    def free_address(self) -> str:
        """Reserve a free TCP port and return its address.

        The UDP port with the same number stays bound, so that no other checker takes the port while the node is down.
        """
        while True:
            address = ("127.0.0.1", random.choice(PORTS))
            reservation = socket.socket(type=socket.SOCK_DGRAM)
            try:
                reservation.bind(address)
                socket.create_server(address).close()
            except OSError:
                reservation.close()
                continue
            self._reservations.append(reservation)
            return f"{address[0]}:{address[1]}"

    def start(self, name: str, arguments: Sequence[str], directory: Path, disk: Disk | None) -> Process:
        """Start the program in the guard's process group."""
        self._processes[name] = subprocess.Popen(
            [*PYTHON, *(["-m"] if self._program == DDB else [str(LAUNCH), self._program]), *arguments],
            cwd=directory,
            env=self._environment | ({"COURSE_SYNCED": str(disk.synced)} if disk else {}),
            stdin=subprocess.DEVNULL,
            stdout=self._output.file_of(name),
            stderr=self._output.file_of(name),
            process_group=self._guard.pid,
        )
        return self._processes[name]

    def stuck_threads(self, name: str) -> list[str]:
        """Describe where every thread is, since a real process doesn't reveal what its threads are waiting for."""
        size = len(self._output.printed_by(name))
        self._processes[name].send_signal(signal.SIGUSR1)  # launch.py handles this signal by printing the stacks
        time.sleep(STACKS_S)
        file = re.escape(Path(self._program).name.encode("ascii", "backslashreplace").decode())
        stacks = self._output.printed_by(name)[size:].split("\n\n")
        places = {", called from ".join(re.findall(rf'{file}", (line \d+ in \S+)', stack)[:3]) for stack in stacks}
        return [f"A thread is at {place}." for place in sorted(places) if place]

    def close(self) -> None:
        """Kill all processes, including any that the program started itself, and release the ports."""
        self._guard.communicate()
        for reservation in self._reservations:
            reservation.close()
