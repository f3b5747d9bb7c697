"""The processes of the program that is checked: started, asked, frozen and killed."""

import json
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import cached_property
from pathlib import Path
from typing import Self, TypeVar

from course.checker.disk import Disk
from course.checker.machine import DDB, Machine, Process, RealMachine
from course.checker.output import Crash, Output
from course.checker.story import CLIENT, Message, Story, Wrong

NAMES = ("n1", "n2", "n3")
NEW_NAMES = ("n4", "n5")  # of the nodes that join
START_S = 20.0
DDB_START_S = 90.0  # it has much more code to load, which shows on a busy machine
STUCK_S = 5.0  # a node that takes longer for `status` is stuck
TRACEBACK_S = 3.0  # a thread that crashes closes its connection first, and prints its traceback a moment later
REPLY_S = 10.0
POLL_S = 0.03
POLL_S_MAX = 0.2  # a long wait looks less and less often

Found = TypeVar("Found")


class Processes:
    """Processes of one program, in a directory of their own. A `with` block starts `names`, and ends all."""

    names: tuple[str, ...]
    disk: Disk | None = None

    def __init__(self, program: str, directory: Path, version: str) -> None:
        self.program = program
        self.directory = directory / "work"
        self.directory.mkdir()
        self.version = version
        self.output = Output(directory, program)
        self.story = Story(self.output.add_step)
        self.addresses: dict[str, str] = {}
        self.processes: dict[str, Process] = {}
        self.frozen: set[str] = set()
        self._has_missed_a_reply = False
        self._starting = threading.Lock()
        self._is_cancelled = False

    @cached_property
    def machine(self) -> Machine:
        """The real one, unless another one is set before the start."""
        return RealMachine(self.program, self.output)

    def __enter__(self) -> Self:
        try:
            for name in self.names:
                self.move(name)
            self.start(*self.names)
        except BaseException:  # also Ctrl-C
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()
        self.output.close()
        self.machine.close()

    def cancel(self) -> None:
        """End all processes for good. Another thread may do this: the scenario then fails at its next step."""
        with self._starting:
            self._is_cancelled = True
            self.end(*self.processes)

    # --- starting and ending -------------------------------------------------------------------------------------

    def arguments(self, name: str) -> list[str]:
        """The arguments of one process."""
        return [name, self.addresses[name], self.registry_of(name)]

    def registry_of(self, name: str) -> str:
        """The address at which a node finds the registry."""
        return self.addresses["registry"]

    def move(self, name: str) -> None:
        """Give a process a free address for its next start."""
        self.addresses[name] = self.machine.free_address()

    def start(self, *names: str) -> None:
        """Start processes, and wait until they answer."""
        self.story.tell(f"{', '.join(names)} started.")
        is_restart = any(name in self.processes for name in names)
        with self.disk.watch_restart() if self.disk and is_restart else nullcontext():
            self._start(names)

    def _start(self, names: tuple[str, ...]) -> None:
        for name in names:
            with self._starting:
                self._raise_if_cancelled()
                self.output.file_of(name)  # from now on, it gets the steps
                self.processes[name] = self.machine.start(name, self.arguments(name), self.directory, self.disk)
            if name == "registry":  # the nodes need it
                self._wait_for_answer(name)
        for name in names:
            self._wait_for_answer(name)

    def _wait_for_answer(self, name: str) -> None:
        def answers() -> bool:
            if not self.is_running(name):
                raise Wrong(f"{name} exited instead of listening on {self.addresses[name]}.")
            return call(self.addresses[name], {"op": "hello"}) is not None

        if not self.poll(answers, START_S if self.program != DDB else DDB_START_S):
            threads = self.machine.stuck_threads(name) if self.program != DDB else []
            raise Wrong("\n".join([f"{name} did not respond at {self.addresses[name]}.", *threads]))

    def is_running(self, name: str) -> bool:
        """Whether a process has not ended."""
        return self.processes[name].poll() is None

    def kill(self, *names: str) -> None:
        """`kill -9`"""
        self.story.tell(f"{', '.join(names)} {'was' if len(names) == 1 else 'were'} killed.")
        self.end(*names)

    def end(self, *names: str) -> None:
        """The same, but it is no step of the story."""
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()
            self.frozen.discard(name)

    def freeze(self, name: str) -> None:
        """`kill -STOP`: the process pauses, and keeps its connections."""
        self.story.tell(f"{name} was frozen.")
        self.processes[name].send_signal(signal.SIGSTOP)
        self.frozen.add(name)

    def wake(self, name: str) -> None:
        """`kill -CONT`"""
        self.story.tell(f"{name} resumed.")
        self.processes[name].send_signal(signal.SIGCONT)
        self.frozen.discard(name)

    # --- finding the cause of a failure --------------------------------------------------------------------------

    def crash(self) -> Crash | None:
        """The first exception that a process has not handled. After a missing reply, wait for it."""
        deadline = time.monotonic() + (TRACEBACK_S if self._has_missed_a_reply else 0.0)
        while True:
            crash = self.output.crash(exited=self._exited())
            if crash or time.monotonic() >= deadline or self._is_cancelled:
                return crash
            time.sleep(POLL_S)

    def last_words(self) -> str:
        """The last lines of the processes that have ended by themselves."""
        return "\n".join(map(self.output.last_lines_of, self._exited()))

    def _exited(self) -> list[str]:
        return [name for name, process in self.processes.items() if process.poll() not in (None, -signal.SIGKILL)]

    def stuck_node(self) -> str:
        """A sentence about a node that runs but no longer answers, and the places of its threads. Empty if none."""
        for name in self.processes:
            began = time.monotonic()
            if name in self.frozen or self.call(name, {"op": "status"}, STUCK_S) is not None:
                continue
            if time.monotonic() - began < STUCK_S:
                continue  # it has ended, or hung up
            return "\n".join([f"{name} stopped responding.", *self.machine.stuck_threads(name)])
        return ""

    # --- asking and waiting --------------------------------------------------------------------------------------

    def call(self, name: str, request: Message, timeout_s: float = REPLY_S) -> Message | None:
        """The reply of a process. None if there is none."""
        reply = self.decode(name, request, _line_from(self.addresses[name], request, timeout_s))
        if "term" not in request:  # otherwise the check plays a node
            self.story.traffic.add(time.monotonic(), CLIENT, name, request, reply)
        if reply is None:
            self._has_missed_a_reply = True
        elif request.get("op") == "status":
            self.story.logs.saw_status(name, reply)
        return reply

    def decode(self, name: str, request: Message, line: bytes) -> Message | None:
        """The reply in a line from a process. None if it is no JSON object."""
        return _as_message(line)

    def poll(self, find: Callable[[], Found | None], limit_s: float) -> Found | None:
        """Call `find` until it returns something true. None if it has not after `limit_s`."""
        began_at = time.monotonic()
        while not (found := find()):
            self._raise_if_cancelled()
            waited_s = time.monotonic() - began_at
            if waited_s >= limit_s:
                return None
            time.sleep(min(max(POLL_S, waited_s / 20), POLL_S_MAX))
        return found

    def pause(self, seconds: float) -> None:
        """Give the program time for something that it need not, or must not, do."""
        self.poll(lambda: False, seconds)

    def _raise_if_cancelled(self) -> None:
        if self._is_cancelled:
            raise Wrong("The check was stopped.")


def send(address: str, request: Message, timeout_s: float = REPLY_S) -> socket.socket:
    """Send a request, and return the connection on which the reply will come."""
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)), timeout_s)
    try:
        connection.sendall(json.dumps(request).encode() + b"\n")
    except OSError:
        connection.close()
        raise
    return connection


def call(address: str, request: Message, timeout_s: float = REPLY_S) -> Message | None:
    """The reply to a request. None if there is none, or if it is no JSON object."""
    return _as_message(_line_from(address, request, timeout_s))


def _line_from(address: str, request: Message, timeout_s: float) -> bytes:
    try:
        with send(address, request, timeout_s) as connection, connection.makefile("rb") as lines:
            return lines.readline()
    except (OSError, ValueError):
        return b""


def _as_message(line: bytes) -> Message | None:
    try:
        reply = json.loads(line)
    except ValueError:
        return None
    return reply if isinstance(reply, dict) else None
