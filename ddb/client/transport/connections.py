"""The blocking client's connections. aio_connections.py has the same names for asyncio.

failover.py decides what a call does next, and yields one step after another. `Connections` carries them out. Each call
borrows a connection of its own, so any number of threads may call at the same time.

Invariants:
- A request counts as sent, unless the server can't have received the whole of it.
- A connection whose exchange did not complete is never used again. Ctrl-C may come between any two statements, so an
  exchange marks the connection before it touches anything, and clears the mark last.
- A step that makes no progress times out. While bytes come or go it continues, but never beyond its `end_at`.
- A forked process shares no connection with its parent, because each would read the other's replies. That also holds
  for the green threads of gevent and eventlet, which keep running in the child.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import math
import random
import select
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from ddb import wire
from ddb.client.runtime.owner import Owner, renewed_after_fork
from ddb.client.transport.abandoned_writes import outwait_interrupted
from ddb.client.transport.connecting import FIRST_POLL_SHARE, ChosenServer, ConnectAttempt, reason_of
from ddb.client.transport.dns import LOOK_UP_LATE, Target, looking_up, numeric
from ddb.client.transport.failover import Call
from ddb.client.transport.handshake import Handshake
from ddb.client.transport.pipelines import run_together
from ddb.client.transport.servers import ClusterView, is_local
from ddb.client.transport.steps import LATE, Answer, Exchange, Failed, Outcome, Steps, unconnected
from ddb.client.transport.timeouts import seconds
from ddb.errors import DdbError
from ddb.net.unix_socket import short_name
from ddb.protocol.host_port import parse_address
from ddb.protocol.operations import HEARTBEAT
from ddb.util import real_time as time

if TYPE_CHECKING:
    from ddb.client.transport.tls import Encryption

REPLY_BYTES_MAX: Final = 1 << 30
# The most idle connections that are kept open to one server. Any further one is closed after its call.
IDLE_MAX: Final = 16
RECEIVE_BYTES: Final = 1 << 16
NOT_PICKLED: Final = (
    "A ddb client, or a lock, queue or other object made from one, can't be pickled or sent to another process. Pass "
    "its address (`db.servers`) and the object's name instead, and call `connect` in that process."
)


class Link:
    """One connection to a server. It sends and receives the frames of docs/protocol.md."""

    def __init__(self, cluster: ClusterView, address: str, patience_s: float, end_at: float) -> None:
        """Connect, or raise Failed. TCP and TLS may each take `patience_s`, but both must be done by `end_at`."""
        self.idle = True  # True if every request has had its reply, so the connection can be reused
        self.handshake = Handshake(cluster, address)
        self._parser = wire.FrameBuffer(REPLY_BYTES_MAX)
        self._owner = Owner()
        try:
            self._socket, self._encryption = _dial(cluster, address, patience_s, end_at)
        except (OSError, UnicodeError) as error:
            raise unconnected(reason_of(error)) from None
        self._chosen = ChosenServer(cluster, address)
        self._socket.setblocking(False)
        self._poll = select.poll() if hasattr(select, "poll") else None
        if self._poll is not None:
            self._poll.register(self._socket, select.POLLIN)

    def shake_hands(
        self, questions: Sequence[bytes], piggybacked: Sequence[bytes], patience_s: float, end_at: float
    ) -> list[Answer]:
        """Send the handshake's `questions`, followed by the `piggybacked` requests, and return the answers to the
        latter. If the handshake fails, close the connection, and raise Failed or the server's refusal."""
        asked_at = time.monotonic()
        answers = self.exchange([*questions, *piggybacked], patience_s, end_at)
        try:
            first = list(itertools.islice(answers, len(questions)))
            # If the connection has failed, don't raise. The piggybacked requests have failures of their own, which tell
            # whether each may have reached the server.
            if not (piggybacked and isinstance(first[0], Failed)):
                self.handshake.learn(questions, first, asked_at, time.monotonic())
            return list(answers)
        except BaseException:
            self.close()
            raise

    def usable(self) -> bool:
        """Whether a new request may be sent: no reply is missing, and the server has neither sent anything nor closed
        the connection."""
        return self.idle and not self._owner.is_inherited and not self._chosen.has_failed and not self._readable(0)

    def _readable(self, timeout_s: float) -> bool:
        """Wait at most `timeout_s` for something to read, and return whether it came. Faster than `ready`."""
        if self._poll is None:
            return ready(self._socket, False, timeout_s)[0]
        return bool(self._poll.poll(math.ceil(max(timeout_s, 0) * 1000)))

    def _wait(self, writing: bool, patience_s: float, end_at: float) -> tuple[bool, bool]:
        """Like `ready`, but raises TimeoutError after `patience_s`, or at `end_at`."""
        for share in (FIRST_POLL_SHARE, 1 - FIRST_POLL_SHARE):
            wait_s = min(share * patience_s, end_at - time.monotonic())
            readable, writable = ready(self._socket, True, wait_s) if writing else (self._readable(wait_s), False)
            if readable or writable:
                return readable, writable
        raise TimeoutError(errno.ETIMEDOUT, LATE)

    def exchange(
        self, payloads: Sequence[bytes], timeout_s: float, end_at: float, silence_s: float | None = None
    ) -> Iterator[Answer]:
        """Send all `payloads`, each as a frame, and yield the answer to each. Give up if no byte comes or goes for
        `timeout_s`. `Exchange` explains the other times.

        It reads while it writes, because the server stops reading if nobody takes its replies.
        """
        # This comes first, because TLS keeps a request whose encryption was interrupted, and sends it with the next.
        self.idle = False
        frames = [self._framed(payload) for payload in payloads]
        unsent = memoryview(b"".join(frames))
        missing = len(frames)
        try:
            unsent = unsent[self._send(unsent) :]  # usually this sends everything
            while missing > 0:
                patience_s = silence_s if silence_s is not None and self.handshake.has_heartbeats else timeout_s
                readable, writable = self._wait(bool(unsent), patience_s, end_at)
                if writable:
                    self._check_process()
                    unsent = unsent[self._send(unsent) :]
                if readable:
                    received = self._receive()
                    yield from received[:missing]
                    missing -= len(received)
        except OSError as error:
            if isinstance(error, TimeoutError) and error.errno is None:
                raise  # a signal's handler raised it, perhaps after a `send` that `unsent` does not show yet
            sent_bytes = sum(map(len, frames)) - len(unsent)
            ends = list(itertools.accumulate(map(len, frames)))
            yield from [Failed(reason_of(error), sent=end <= sent_bytes) for end in ends[-missing:]]
        else:
            # The connection can be reused only if all was sent, and the server has sent exactly the expected replies.
            self.idle = not missing and not unsent and not self._parser

    def _framed(self, payload: bytes) -> bytes:
        """The bytes to send for `payload`."""
        return wire.frame(payload) if self._encryption is None else self._encryption.encrypt(wire.frame(payload))

    def _check_process(self) -> None:
        """Raise OSError if the process was forked while this green thread waited."""
        if self._owner.is_inherited:
            raise ConnectionAbortedError("the connection belongs to the parent process")

    def _send(self, data: bytes | memoryview) -> int:
        """Send as much as the socket accepts, and return how much that was."""
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0

    def _receive(self) -> list[bytes]:
        """Read from the socket once, and return the payloads of the frames that are now complete. Heartbeats are
        dropped, so the list may be empty even though bytes came."""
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
        return [payload for payload in payloads if payload != HEARTBEAT] if HEARTBEAT in payloads else payloads

    def close(self) -> None:
        """Close the socket."""
        self.idle = False
        self._socket.close()


class Stream(Link):
    """A connection on which the server streams the changes of a watch."""

    @classmethod
    def open(cls, cluster: ClusterView, address: str, payload: bytes, patience_s: float) -> Stream:
        """Connect to `address`, and send the request `payload`. Each step may take `patience_s`. Raises Failed, or the
        server's refusal."""
        stream = cls(cluster, address, patience_s, math.inf)
        questions = stream.handshake.questions(cluster.is_learnt(address), False, time.monotonic())
        stream.shake_hands(questions, (), patience_s, math.inf)
        frame = stream._framed(payload)
        try:
            stream.handshake.require_own_cluster()
            if stream._send(frame) < len(frame):
                raise ConnectionError("it is not accepting requests")
        except Failed:
            stream.close()
            raise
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
        """Wake the thread that is blocked in `receive`, which then raises Failed. Does nothing in a forked child,
        because that would break the parent's connection, too."""
        with contextlib.suppress(OSError):  # the connection has already ended, or is the parent's
            self._check_process()
            self._socket.shutdown(socket.SHUT_RDWR)


def _dial(
    cluster: ClusterView, address: str, patience_s: float, end_at: float
) -> tuple[socket.socket, Encryption | None]:
    """Connect to `address`, with TLS if the client has credentials. Raises Failed, OSError and UnicodeError."""
    credentials = cluster.credentials_for(address)
    deadline_at = min(time.monotonic() + patience_s, end_at)
    if is_local(address):
        with short_name(address) as name:
            return _connected(socket.AF_UNIX, name, max(deadline_at - time.monotonic(), 0.001)), None
    context = None if credentials is None else credentials.context()
    attempt = ConnectAttempt(cluster, address, numeric(address) or _look_up(address, deadline_at), deadline_at)
    for target, timeout_s in attempt:
        with contextlib.ExitStack() as unless_used:
            try:
                sock = _connected(*target, timeout_s)
                unless_used.callback(sock.close)  # `enter_context` imports a module, which fails at shutdown
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                encryption = None
                if context is not None:
                    encryption = _encryption_class()(context, parse_address(address)[0])
                    encryption.shake_hands(sock, min(time.monotonic() + patience_s, end_at))
            except OSError as error:
                attempt.failed(target, error)
            else:
                unless_used.pop_all()
                return sock, encryption
    raise attempt.failure()


@functools.cache
def _encryption_class() -> type[Encryption]:
    """Import `Encryption` on first use. The result is cached, because imports fail while the interpreter shuts down."""
    from ddb.client.transport.tls import Encryption  # ssl is slow to import, and plain clients don't need it

    return Encryption


def _look_up(address: str, deadline_at: float) -> list[Target]:
    """Resolve the host name in `address`. Raises Failed, OSError and UnicodeError."""
    with looking_up(address) as future:
        try:
            return future.result(deadline_at - time.monotonic())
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
    """Wait at most `timeout_s` until the socket is readable or, if `writing`, writable. Returns the pair (readable,
    writable)."""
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

    def __init__(self, cluster: ClusterView, timeout_s: float) -> None:
        self.cluster = cluster
        self.timeout_s = timeout_s  # the timeout of a call that has none of its own
        self.idle: dict[str, list[Link]] = {}
        self._rng = random.Random()
        renewed_after_fork.add(self)

    def __reduce__(self) -> str:
        raise TypeError(NOT_PICKLED)  # a recipe, a lease or a pipeline reaches this through its client

    def call(
        self, request: Mapping[str, Any], at: str | None, timeout_s: float | None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send `request` to the leader, or only to the address `at`, until it is served or `timeout_s` is over. Returns
        the reply. Raises a DdbError. A write is sent again after an unknown outcome only if `repeat` allows that."""
        timeout_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        return self._drive(Call(self.cluster, request, at, timeout_s, time.monotonic, self._rng, repeat).run())

    def call_many(
        self, requests: Sequence[Mapping[str, Any]], timeout_s: float | None, optional: int = 0
    ) -> list[Outcome]:
        """Send all `requests` together. Returns the outcome of each. The first `optional` ones are never retried."""
        timeout_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        calls = [Call(self.cluster, request, None, timeout_s, time.monotonic, self._rng) for request in requests]
        return self._drive(run_together(calls, optional))

    def close(self) -> None:
        """Close all idle connections, and wait until no node can begin an interrupted write any more. Calls that other
        threads have under way still end normally."""
        self.cluster.closed = True
        self._forget(list(self.idle))
        self._drive(outwait_interrupted(self.cluster, time.monotonic))

    def _renew(self) -> None:
        """In a forked child, drop the parent's connections. Also reseed, so that parent and child don't retry in
        lockstep."""
        self._forget(list(self.idle))
        self._rng.seed()

    def _drive[T](self, steps: Steps[T]) -> T:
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
        """Send the requests of `step`, after a handshake if one is needed, and return the answer to each. A failure is
        returned as an answer, and not raised."""
        now = time.monotonic()
        timeout_s = step.deadline_at - now
        connect_s = self.cluster.connecting_s(min(step.connect_s, timeout_s))
        link = None
        try:
            link = self._borrow(step.address, connect_s, step.end_at)
            piggybacked: list[Answer] = []
            if questions := link.handshake.questions(step.check_cluster, step.expiry is not None, now):
                piggybacked = link.shake_hands(
                    questions, step.payloads if step.piggyback else (), connect_s, step.end_at
                )
                now = time.monotonic()
            if not step.chosen:
                link.handshake.require_own_cluster()
            if piggybacked:
                return piggybacked
            payloads = link.handshake.with_deadline(step.payloads, step.expiry, now)
            return list(link.exchange(payloads, timeout_s, step.end_at, step.silence_s))
        except (Failed, DdbError) as error:
            return [error] * len(step.payloads)
        finally:
            if link is not None:
                self._give_back(step.address, link)

    def _borrow(self, address: str, patience_s: float, end_at: float) -> Link:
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
            # Ask for the members again, because the node may have restarted as part of a restored cluster.
            self.cluster.learn_due = self.cluster.discover
        self._forget([other for other in list(self.idle) if not self.cluster.is_known(other)])
        return Link(self.cluster, address, patience_s, end_at)

    def _give_back(self, address: str, link: Link) -> None:
        """Keep `link` for the next call, unless a reply is missing on it, as after an error or Ctrl-C."""
        idle = self.idle.setdefault(address, [])
        if link.idle and len(idle) < IDLE_MAX:
            idle.append(link)
        else:
            link.close()
        if self.cluster.closed:
            self._forget(list(self.idle))

    def _forget(self, addresses: Sequence[str]) -> None:
        """Close idle connections to `addresses`."""
        for address in addresses:
            for link in self.idle.pop(address, []):
                link.close()
