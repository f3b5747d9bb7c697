"""The machine on which the program's processes run: a real one here, and a simulated one in virtual_machine.py."""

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

DDB = "ddb.node"  # in the place of a program's file: ddb itself
LAUNCH = Path(__file__).resolve().with_name("launch.py")
NODE_COUNT = "COURSE_NODES"  # the variable of the environment that tells a program how many nodes there are
PORTS = range(30_100, 32_700)  # below those that the system gives to outgoing connections
STACKS_S = 0.3  # for a process to print where its threads are

GUARD = ["/bin/sh", "-c", "trap '' HUP; read line; kill -9 0"]
"""Kills its process group when its input ends. That happens even if the check dies by `kill -9`."""


class Process(Protocol):
    """The part of `subprocess.Popen` that the check uses."""

    def poll(self) -> int | None: ...
    def wait(self) -> int | None: ...
    def kill(self) -> None: ...
    def send_signal(self, number: int, /) -> None: ...


class Machine(Protocol):
    """All that differs between real and simulated processes."""

    def set_node_count(self, count: int) -> None:
        """Tell the processes that start from now on how many nodes there are."""

    def free_address(self) -> str:
        """An address that nobody else will use."""

    def start(self, name: str, arguments: Sequence[str], directory: Path, disk: Disk | None) -> Process:
        """Start the program. `disk` watches its calls of fsync."""

    def stuck_threads(self, name: str) -> list[str]:
        """The places of the threads that may keep a process from answering."""

    def close(self) -> None:
        """End all that is left."""


def environment() -> dict[str, str]:
    """The variables for the program. PYTHONPATH says where ddb and the course are."""
    return {**os.environ, "PYTHONPATH": str(LAUNCH.parents[2]), NODE_COUNT: "3"}


class RealMachine:
    """A `Machine` with processes of the operating system, on real time."""

    def __init__(self, program: str, output: Output) -> None:
        self._program = program
        self._output = output
        self._environment = environment()
        self._processes: dict[str, Process] = {}
        self._reservations: list[socket.socket] = []
        self._guard = subprocess.Popen(GUARD, stdin=subprocess.PIPE, process_group=0)

    def set_node_count(self, count: int) -> None:
        """Tell the processes that start from now on how many nodes there are."""
        self._environment[NODE_COUNT] = str(count)

    def free_address(self) -> str:
        """The UDP port with the same number stays taken. So no other check chooses it while its process is dead."""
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
        """Start the program, in the process group of the guard."""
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
        """The places of all threads, because a real process does not tell what they wait for."""
        size = len(self._output.printed_by(name))
        self._processes[name].send_signal(signal.SIGUSR1)  # see launch.py
        time.sleep(STACKS_S)
        file = re.escape(Path(self._program).name.encode("ascii", "backslashreplace").decode())
        stacks = self._output.printed_by(name)[size:].split("\n\n")
        places = {", called from ".join(re.findall(rf'{file}", (line \d+ in \S+)', stack)[:3]) for stack in stacks}
        return [f"A thread is at {place}." for place in sorted(places) if place]

    def close(self) -> None:
        """End the processes that the program has started itself, too."""
        self._guard.communicate()
        for reservation in self._reservations:
            reservation.close()
