"""Starts, queries, freezes and kills the processes of the program under test."""

import json
import signal
import socket
import threading
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import cached_property
from pathlib import Path
from typing import Self

from course.checker.disk import Disk
from course.checker.machine import DDB, Machine, Process, RealMachine
from course.checker.output import Crash, Output
from course.checker.story import CLIENT, Message, Story, Wrong

NAMES = ("n1", "n2", "n3")
NEW_NAMES = ("n4", "n5")  # the nodes that join later
START_S = 20.0
DDB_START_S = 90.0  # ddb has much more code to load, which is noticeable on a busy machine
STUCK_S = 5.0  # a node that takes longer than this to answer `status` is stuck
TRACEBACK_S = 3.0  # a crashing thread closes its connection first and prints its traceback a moment later
REPLY_S = 10.0
POLL_S = 0.03
POLL_S_MAX = 0.2  # the polling interval grows up to this limit during a long wait


class Processes:
    """The processes of one program, running in their own directory.

    Entering a `with` block starts the processes in `names`, and leaving it kills every process.
    """

    names: tuple[str, ...]
    disk: Disk | None = None
    remark = ""  # advice for a program that passes
    skipped: Collection[int] = ()  # the numbers of the steps to leave out; see trials.py
    step_count = 0  # the number of the last step that was reached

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
        """The machine that runs the processes. It is a `RealMachine` unless another is assigned before they start."""
        return RealMachine(self.program, self.output)

    def __enter__(self) -> Self:
        try:
            for name in self.names:
                self.move(name)
            self.start(*self.names)
        except BaseException:  # including Ctrl-C
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()
        self.output.close()
        self.machine.close()

    def cancel(self) -> None:
        """Kill all processes and prevent restarts.

        If called from another thread, the scenario fails at its next step.
        """
        with self._starting:
            self._is_cancelled = True
            self.end(*self.processes)

    # --- starting and stopping -----------------------------------------------------------------------------------

    def arguments(self, name: str) -> list[str]:
        """Return the command-line arguments for a process."""
        return [name, self.addresses[name], self.registry_of(name)]

    def registry_of(self, name: str) -> str:
        """Return the registry address to give to a node."""
        return self.addresses["registry"]

    def move(self, name: str) -> None:
        """Assign a process a free address to use the next time it starts."""
        self.addresses[name] = self.machine.free_address()

    def start(self, *names: str) -> None:
        """Start processes and wait until they respond."""
        self.story.tell(f"{', '.join(names)} started.")
        is_restart = any(name in self.processes for name in names)
        with self.disk.watch_restart() if self.disk and is_restart else nullcontext():
            self._start(names)

    def _start(self, names: tuple[str, ...]) -> None:
        for name in names:
            with self._starting:
                self._raise_if_cancelled()
                self.output.file_of(name)  # create the file now, so that it receives the story's steps
                self.processes[name] = self.machine.start(name, self.arguments(name), self.directory, self.disk)
            if name == "registry":  # the nodes need the registry to be up first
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
        """Return whether a process is still running."""
        return self.processes[name].poll() is None

    def kill(self, *names: str) -> None:
        """Kill processes as `kill -9` does, and add a step to the story."""
        self.story.tell(f"{', '.join(names)} {'was' if len(names) == 1 else 'were'} killed.")
        self.end(*names)

    def end(self, *names: str) -> None:
        """Kill processes without adding a step to the story."""
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()
            self.frozen.discard(name)

    def freeze(self, name: str) -> None:
        """Suspend a process with SIGSTOP. Its connections stay open."""
        self.story.tell(f"{name} was frozen.")
        self.processes[name].send_signal(signal.SIGSTOP)
        self.frozen.add(name)

    def wake(self, name: str) -> None:
        """Resume a frozen process with SIGCONT."""
        self.story.tell(f"{name} resumed.")
        self.processes[name].send_signal(signal.SIGCONT)
        self.frozen.discard(name)

    # --- finding the cause of a failure --------------------------------------------------------------------------

    def crash(self) -> Crash | None:
        """Return the first unhandled exception in any process.

        If a reply went missing, wait briefly for a traceback.
        """
        deadline = time.monotonic() + (TRACEBACK_S if self._has_missed_a_reply else 0.0)
        while True:
            crash = self.output.crash(exited=self._exited())
            if crash or time.monotonic() >= deadline or self._is_cancelled:
                return crash
            time.sleep(POLL_S)

    def last_words(self) -> str:
        """Return the last lines printed by the processes that exited on their own."""
        return "\n".join(map(self.output.last_lines_of, self._exited()))

    def _exited(self) -> list[str]:
        return [name for name, process in self.processes.items() if process.poll() not in (None, -signal.SIGKILL)]

    def stuck_node(self) -> str:
        """Describe a node that is running but not responding, and where its threads are. Return "" if there is none."""
        for name in self.processes:
            began = time.monotonic()
            if name in self.frozen or self.call(name, {"op": "status"}, STUCK_S) is not None:
                continue
            if time.monotonic() - began < STUCK_S:
                continue  # the process exited or closed the connection
            return "\n".join([f"{name} stopped responding.", *self.machine.stuck_threads(name)])
        return ""

    # --- requests and waiting ------------------------------------------------------------------------------------

    def call(self, name: str, request: Message, timeout_s: float = REPLY_S) -> Message | None:
        """Send a request to a process. Return the reply, or None if there isn't one."""
        reply = self.decode(name, request, _line_from(self.addresses[name], request, timeout_s))
        if "term" not in request:  # a request with a term comes from a fake peer, not from a client
            self.story.traffic.add(time.monotonic(), CLIENT, name, request, reply)
        if reply is None:
            self._has_missed_a_reply = True
        elif request.get("op") == "status":
            self.story.logs.saw_status(name, reply)
        return reply

    def decode(self, name: str, request: Message, line: bytes) -> Message | None:
        """Parse a line from a process as a reply. Return None if it isn't a JSON object."""
        return _as_message(line)

    def poll[Found](self, find: Callable[[], Found | None], limit_s: float) -> Found | None:
        """Call `find` until it returns a truthy value, and return that value. Return None after `limit_s`."""
        began_at = time.monotonic()
        while not (found := find()):
            self._raise_if_cancelled()
            waited_s = time.monotonic() - began_at
            if waited_s >= limit_s:
                return None
            time.sleep(min(max(POLL_S, waited_s / 20), POLL_S_MAX))
        return found

    def pause(self, seconds: float) -> None:
        """Wait for a fixed time. Use this to watch for an event that is optional or must not happen."""
        self.poll(lambda: False, seconds)

    def _raise_if_cancelled(self) -> None:
        if self._is_cancelled:
            raise Wrong("The check was stopped.")


def send(address: str, request: Message, timeout_s: float = REPLY_S) -> socket.socket:
    """Send a request and return the connection on which the reply will arrive."""
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)), timeout_s)
    try:
        connection.sendall(json.dumps(request).encode() + b"\n")
    except OSError:
        connection.close()
        raise
    return connection


def call(address: str, request: Message, timeout_s: float = REPLY_S) -> Message | None:
    """Send a request and return the reply. Return None if there is no reply or it isn't a JSON object."""
    return _as_message(_line_from(address, request, timeout_s))


def _line_from(address: str, request: Message, timeout_s: float) -> bytes:
    try:
        with send(address, request, timeout_s) as connection, connection.makefile("rb") as lines:
            return lines.readline()
    except OSError, ValueError:
        return b""


def _as_message(line: bytes) -> Message | None:
    try:
        reply = json.loads(line)
    except ValueError:
        return None
    return reply if isinstance(reply, dict) else None
