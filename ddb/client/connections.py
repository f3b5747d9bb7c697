"""The blocking client's connections. aio_connections.py has the same names for asyncio.

retry.py decides what a call does next, and yields one step after another. `Connections` carries them out. Each call
borrows a connection of its own, so any number of threads may call at the same time.

Invariants:
- A request counts as sent, unless the server can't have received the whole of it.
- A connection on which a reply is missing is never used again, for example after Ctrl-C.
- No step takes longer than its deadline, which moves on while bytes come and go.
- A forked process shares no connection with its parent, because each would read the other's replies. That holds
  for green threads, too, which go on after a fork.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import select
import socket
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from ddb import wire
from ddb.client.clock import seconds
from ddb.client.connecting import (
    UNKNOWN,
    WHICH_CLUSTER,
    Choice,
    Tries,
    check_accepted,
    check_cluster,
    reason_of,
    unconnected,
)
from ddb.client.heartbeats import FIRST_LOOK, Heartbeats
from ddb.client.names import LOOK_UP_LATE, Target, looking_up, numeric
from ddb.client.retry import CONNECT_TIMEOUT_S, Answer, Call, Exchange, Failed, Outcome, Steps, run_together
from ddb.client.runtime import renewed_after_fork
from ddb.client.servers import Knowledge, is_local
from ddb.errors import DdbError
from ddb.net.unix_socket import short_name
from ddb.security.credentials import Credentials

if TYPE_CHECKING:
    from ddb.client.encryption import Encryption

T = TypeVar("T")
REPLY_BYTES_MAX: Final = 1 << 30
IDLE_MAX: Final = 16  # connections kept open to one server
RECEIVE_BYTES: Final = 1 << 16


class Link:
    """A connection in the frames dialect."""

    def __init__(self, known: Knowledge, address: str, deadline_s: float) -> None:
        """Connect, and say who the client is. Raises Failed, or the error with which the server refuses that."""
        self.idle = True  # no reply is missing
        self.heartbeats = Heartbeats(known, address)
        self._parser = wire.FrameBuffer(REPLY_BYTES_MAX)
        self._process = os.getpid()
        self._cluster: object = UNKNOWN  # until the node has said it
        credentials = known.credentials_for(address)
        until_s = min(time.monotonic() + CONNECT_TIMEOUT_S, deadline_s)
        try:
            self._socket, self._encryption = _dial(known, address, credentials, until_s)
        except (OSError, UnicodeError) as error:
            raise unconnected(reason_of(error)) from None
        self._choice = Choice(known, address)
        self._socket.setblocking(False)
        self._poll = select.poll() if hasattr(select, "poll") else None
        if self._poll is not None:
            self._poll.register(self._socket, select.POLLIN)
        if credentials is not None and credentials.token:
            try:
                (answer,) = self.exchange([credentials.introduction], deadline_s, deadline_s)
                check_accepted(address, answer)
            except BaseException:
                self.close()
                raise
        self.heartbeats.ask()

    def check(self, known: Knowledge, address: str, deadline_s: float) -> None:
        """Make sure that the node is of the client's cluster. Else close, and raise Failed or the node's refusal."""
        if self._cluster not in known.ids:
            try:
                (answer,) = self.exchange([WHICH_CLUSTER], deadline_s, deadline_s)
                self._cluster = check_cluster(known, address, answer)
            except BaseException:
                self.close()
                raise

    def usable(self) -> bool:
        """Whether a new request may be sent: no reply is missing, and the server has neither sent anything nor closed
        the connection."""
        return self.idle and self._process == os.getpid() and not self._choice.has_failed and not self._readable(0)

    def _readable(self, timeout_s: float) -> bool:
        """Wait until there is something to read. Returns whether there is. Faster than `ready`."""
        if self._poll is None:
            return ready(self._socket, False, timeout_s)[0]
        return bool(self._poll.poll(math.ceil(max(timeout_s, 0) * 1000)))

    def _wait(self, writing: bool, patience_s: float, end_s: float) -> tuple[bool, bool]:
        """Like `ready`, but raises TimeoutError after `patience_s`, or at `end_s`."""
        for share in (FIRST_LOOK, 1 - FIRST_LOOK):
            wait_s = min(share * patience_s, end_s - time.monotonic())
            readable, writable = ready(self._socket, True, wait_s) if writing else (self._readable(wait_s), False)
            if readable or writable:
                return readable, writable
        raise TimeoutError

    def exchange(
        self, payloads: Sequence[bytes], deadline_s: float, end_s: float, silence_s: float | None = None
    ) -> list[Answer]:
        """Send all `payloads`, each as a frame, and return the answer to each. `Exchange` explains the times.

        It reads while it writes, because the server stops reading if nobody takes its replies.
        """
        frames = [self._framed(payload) for payload in payloads]
        unsent = memoryview(b"".join(frames))
        answers: list[Answer] = []
        self.idle = False
        timeout_s = deadline_s - time.monotonic()
        try:
            unsent = unsent[self._send(unsent) :]  # nearly always all
            while len(answers) < len(frames):
                patience_s = silence_s if silence_s is not None and self.heartbeats.expected else timeout_s
                readable, writable = self._wait(bool(unsent), patience_s, end_s)
                if writable:
                    self._check_process()
                    unsent = unsent[self._send(unsent) :]
                if readable:
                    answers += self._receive()
        except OSError as error:
            sent_bytes = sum(map(len, frames)) - len(unsent)
            ends = itertools.accumulate(map(len, frames))
            missing = [Failed(reason_of(error), sent=end <= sent_bytes) for end in ends]
            return answers + missing[len(answers) :]
        self.idle = len(answers) == len(frames) and not unsent and not self._parser  # nobody asked for more
        return answers[: len(frames)]

    def _framed(self, payload: bytes) -> bytes:
        """The bytes to send for `payload`."""
        frames = self.heartbeats.frames(payload)
        return b"".join(frames if self._encryption is None else map(self._encryption.encrypt, frames))

    def _check_process(self) -> None:
        """Raise OSError if the process was forked while this green thread waited."""
        if self._process != os.getpid():
            raise ConnectionAbortedError("the connection is that of the parent process")

    def _send(self, data: bytes | memoryview) -> int:
        """Send as much as the socket accepts, and return how much that was."""
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0

    def _receive(self) -> list[bytes]:
        """Read once, and return the payloads that are complete."""
        self._check_process()
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return []
        if not data:
            raise ConnectionResetError("it closed the connection")
        payloads = self._parser.feed(data if self._encryption is None else self._encryption.decrypt(data))
        if self._parser.error is not None:
            raise ConnectionAbortedError("it does not speak ddb's protocol")
        return self.heartbeats.others(payloads)

    def close(self) -> None:
        """Close the socket."""
        self.idle = False
        self._socket.close()


class Stream(Link):
    """A connection that tells the changes of a watch."""

    @classmethod
    def open(cls, known: Knowledge, address: str, payload: bytes, deadline_s: float) -> Stream:
        """Connect to `address`, and send the request `payload`. Raises Failed, or the server's refusal."""
        stream = cls(known, address, deadline_s)
        if known.is_learnt(address):
            stream.check(known, address, deadline_s)
        frame = stream._framed(payload)
        try:
            if stream._send(frame) < len(frame):
                raise ConnectionError("it takes no request")
        except OSError as error:
            stream.close()
            raise Failed(reason_of(error), sent=False) from None
        return stream

    def receive(self, timeout_s: float) -> list[bytes]:
        """Return the payloads of the next messages, at least one. Raises Failed if no byte comes for `timeout_s`."""
        payloads: list[bytes] = []
        try:
            while not payloads:
                self._wait(False, timeout_s, math.inf)
                payloads = self._receive()
        except OSError as error:
            raise Failed(reason_of(error), sent=True) from None
        return payloads

    def interrupt(self) -> None:
        """Let the thread that receives fail. A forked process leaves the connection to its parent."""
        with contextlib.suppress(OSError):  # it was over by itself
            self._check_process()
            self._socket.shutdown(socket.SHUT_RDWR)


def _dial(
    known: Knowledge, address: str, credentials: Credentials | None, deadline_s: float
) -> tuple[socket.socket, Encryption | None]:
    """Connect to `address`, with TLS if there are `credentials`. Raises Failed, OSError and UnicodeError."""
    if is_local(address):
        with short_name(address) as name:
            return _connected(socket.AF_UNIX, name, max(deadline_s - time.monotonic(), 0.001)), None
    context = None if credentials is None else credentials.context()
    tries = Tries(known, address, numeric(address) or _look_up(address, deadline_s), deadline_s)
    for target, timeout_s in tries:
        with contextlib.ExitStack() as unless_used:
            try:
                sock = unless_used.enter_context(_connected(*target, timeout_s))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                encryption = None
                if context is not None:
                    from ddb.client.encryption import Encryption  # others need no ssl, which takes long to import

                    encryption = Encryption(context, wire.parse_address(address)[0])
                    encryption.shake_hands(sock, deadline_s)
            except OSError as error:
                tries.failed(target, error)
            else:
                unless_used.pop_all()
                return sock, encryption
    raise tries.failure()


def _look_up(address: str, deadline_s: float) -> list[Target]:
    """The targets of a name. Raises Failed, OSError and UnicodeError."""
    with looking_up(address) as future:
        try:
            return future.result(deadline_s - time.monotonic())
        except TimeoutError:
            raise unconnected(LOOK_UP_LATE) from None


def _connected(family: int, address: Any, timeout_s: float) -> socket.socket:
    """A socket that is connected to `address`. Raises OSError."""
    sock = socket.socket(family)
    try:
        sock.settimeout(timeout_s)
        sock.connect(address)
        return sock
    except BaseException:
        sock.close()
        raise


def ready(sock: socket.socket, writing: bool, timeout_s: float) -> tuple[bool, bool]:
    """Wait until there is something to read, or buffer space to write if `writing`. Returns which."""
    timeout_s = max(timeout_s, 0)
    if not hasattr(select, "poll"):
        readable, writable, _ = select.select([sock], [sock] if writing else [], [], timeout_s)
        return bool(readable), bool(writable)
    poll = select.poll()
    poll.register(sock, select.POLLIN | select.POLLOUT if writing else select.POLLIN)
    happened = sum(event for _, event in poll.poll(math.ceil(timeout_s * 1000)))
    return bool(happened & ~select.POLLOUT), bool(happened & select.POLLOUT)


class Connections:
    """All connections of one client, for any number of threads."""

    def __init__(self, known: Knowledge, timeout_s: float) -> None:
        self.known = known
        self.timeout_s = timeout_s  # for a call that doesn't say otherwise
        self.idle: dict[str, list[Link]] = {}
        self._rng = random.Random()
        renewed_after_fork.add(self)

    def call(
        self, request: Mapping[str, Any], at: str | None, timeout_s: float | None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send `request` to the leader, or only to the address `at`, until it is served or `timeout_s` is over. Returns
        the reply. Raises a DdbError. A write is sent again after an unknown outcome only if `repeat` allows that."""
        timeout_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        return self._drive(Call(self.known, request, at, timeout_s, time.monotonic, self._rng, repeat).run())

    def call_many(
        self, requests: Sequence[Mapping[str, Any]], timeout_s: float | None, optional: int = 0
    ) -> list[Outcome]:
        """Send all `requests` together. Returns the outcome of each. The first `optional` ones are never retried."""
        timeout_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        calls = [Call(self.known, request, None, timeout_s, time.monotonic, self._rng) for request in requests]
        return self._drive(run_together(calls, optional))

    def close(self) -> None:
        """Close all idle connections. Calls that other threads have under way still end normally."""
        self.known.closed = True
        self._forget(list(self.idle))

    def _renew(self) -> None:
        """After a fork, leave all connections to the parent, and pause for other times than it does."""
        self._forget(list(self.idle))
        self._rng.seed()

    def _drive(self, steps: Steps[T]) -> T:
        """Carry out the `steps` of a call, and return its result."""
        answers: list[Answer] | None = None
        try:
            while True:
                step = steps.send(answers)
                if isinstance(step, Exchange):
                    answers = self._exchange(step)
                else:
                    time.sleep(step.seconds)
        except StopIteration as end:
            done: T = end.value
            return done
        finally:
            steps.close()

    def _exchange(self, step: Exchange) -> list[Answer]:
        """Return the answer to each request."""
        connected_by_s = step.connected_by_s(time.monotonic())
        try:
            link = self._borrow(step.address, connected_by_s)
            if step.check:
                link.check(self.known, step.address, connected_by_s)
        except (Failed, DdbError) as error:
            return [error] * len(step.payloads)
        try:
            return link.exchange(step.payloads, step.deadline_s, step.end_s, step.silence_s)
        finally:
            self._give_back(step.address, link)

    def _borrow(self, address: str, deadline_s: float) -> Link:
        """Take an idle connection to `address`, or open one. `list.pop` is atomic and needs no lock."""
        idle = self.idle.get(address)
        while idle:
            try:
                link = idle.pop()
            except IndexError:
                break  # another thread was faster
            if link.usable():
                return link
            link.close()
            self.known.learn_due = self.known.discover  # the node may be back from a restore
        self._forget([other for other in list(self.idle) if not self.known.is_known(other)])
        return Link(self.known, address, deadline_s)

    def _give_back(self, address: str, link: Link) -> None:
        """Keep `link` for the next call, unless a reply is missing on it, as after an error or Ctrl-C."""
        idle = self.idle.setdefault(address, [])
        if link.idle and len(idle) < IDLE_MAX:
            idle.append(link)
        else:
            link.close()
        if self.known.closed:
            self._forget(list(self.idle))

    def _forget(self, addresses: Sequence[str]) -> None:
        """Close idle connections to `addresses`."""
        for address in addresses:
            for link in self.idle.pop(address, []):
                link.close()
