"""The asyncio client's connections. connections.py has the same names for threads.

failover.py decides what a call does next. Many calls share a few connections. A call takes an idle connection, or opens
a new one. If a server already has LINKS_MAX connections, the call queues on the one with the fewest calls. Only
keep-alives may use one more connection, so that they don't wait behind the program's own large requests.

Invariants:
- The n-th reply of a connection belongs to its n-th request, even if the task that sent it was cancelled.
- A connection takes no new call while the reply to a cancelled call is missing.
- Ctrl-C may come between any two statements, and the event loop may run again afterwards. A connection that was
  sending or receiving at that moment is closed before it does either again.
- A request counts as sent, unless the server certainly did not receive the whole of it.
- A connection on which a reply did not come in time takes no new requests.
- At most UNDER_WAY_MAX calls are under way, and the others wait for a free slot. Urgent calls, such as keep-alives,
  don't count and never wait (protocol/operations.py).
- Connections belong to one event loop. When that has ended, the client opens new ones in another loop.
- A forked process does not touch its parent's connections. The two share one selector, so even closing a connection
  would unregister it from the parent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
import random
import socket
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ddb import wire
from ddb.client.runtime.owner import Owner
from ddb.client.transport.abandoned_writes import outwait_interrupted
from ddb.client.transport.availability import PROBE
from ddb.client.transport.connecting import FIRST_POLL_SHARE, ChosenServer, ConnectAttempt, reason_of
from ddb.client.transport.connections import NOT_PICKLED, REPLY_BYTES_MAX, ready
from ddb.client.transport.deadlines import Expiry
from ddb.client.transport.dns import LOOK_UP_LATE, Target, looking_up, numeric
from ddb.client.transport.failover import Call
from ddb.client.transport.handshake import Handshake
from ddb.client.transport.pipelines import run_together
from ddb.client.transport.servers import ClusterView, is_local
from ddb.client.transport.steps import LATE, Answer, Exchange, Failed, Outcome, Steps, is_success, unconnected
from ddb.client.transport.timeouts import seconds
from ddb.errors import BadRequest, DdbError, Overloaded
from ddb.net.aio_reads import SharedBufferProtocol
from ddb.net.unix_socket import short_name
from ddb.protocol.host_port import parse_address
from ddb.protocol.operations import HEARTBEAT, properties
from ddb.security.credentials import Credentials
from ddb.util import real_time as time

# The most connections that a client uses to one server. Further calls share them.
LINKS_MAX: Final = 8
_KEEPALIVE: Final = b'{"op":"lease_keepalive"'  # how a lease's renewal begins
# The most calls of one client that run at once. Further calls wait until one has ended.
UNDER_WAY_MAX: Final = 512


@dataclass(slots=True, eq=False)
class Request:
    """A request that waits for its reply. `end` is the offset of its end in the bytes written to the connection."""

    answer: asyncio.Future[Answer]
    end: int
    timeout_s: float
    end_at: float
    silence_s: float | None
    # The bytes in the connection's write buffer when `Link._poll` last checked on this request.
    unsent: int
    moved_at: float  # when the connection last received or sent bytes, as of that check
    # The deadline of a single write. It is None for a read, and for a write in a pipeline.
    expiry: Expiry | None
    alarm: asyncio.TimerHandle | None = None


async def dial(protocol: asyncio.BaseProtocol, address: str, credentials: Credentials | None) -> asyncio.Transport:
    """Connect a `protocol` of the caller's own to `address`, with TLS if there are `credentials`. Raises OSError."""
    cluster = ClusterView([address], credentials=credentials)
    try:
        return await _dial(protocol, cluster, address, cluster.unreachable_s, math.inf)
    except Failed as failure:
        raise ConnectionError(failure.reason) from None


async def _dial(
    protocol: asyncio.BaseProtocol, cluster: ClusterView, address: str, patience_s: float, end_at: float
) -> asyncio.Transport:
    """Connect `protocol` to `address`, with TLS if the client has credentials. Raises Failed."""
    loop = asyncio.get_running_loop()
    credentials = cluster.credentials_for(address)
    deadline_at = min(time.monotonic() + patience_s, end_at)
    try:
        if is_local(address):
            with short_name(address) as name:
                async with asyncio.timeout(deadline_at - time.monotonic()):
                    return (await loop.create_unix_connection(lambda: protocol, name))[0]
        host = parse_address(address)[0]
        tls: Any = {} if credentials is None else {"ssl": credentials.context(), "server_hostname": host}
        attempt = ConnectAttempt(
            cluster, address, numeric(address) or await _look_up(address, deadline_at), deadline_at
        )
        for target, timeout_s in attempt:
            try:
                sock = await _connected(target, timeout_s)
                async with asyncio.timeout(min(patience_s, end_at - time.monotonic()) if tls else None):
                    return (await loop.create_connection(lambda: protocol, sock=sock, **tls))[0]
            except OSError as error:
                attempt.failed(target, error)
    except (OSError, UnicodeError) as error:
        raise unconnected(reason_of(error)) from None
    raise attempt.failure()


async def _look_up(address: str, deadline_at: float) -> list[Target]:
    """Resolve the host name in `address`. Raises Failed, OSError and UnicodeError."""
    with looking_up(address) as future:
        try:
            async with asyncio.timeout(deadline_at - time.monotonic()):
                return await asyncio.wrap_future(future)
        except TimeoutError:
            raise unconnected(LOOK_UP_LATE) from None


async def _connected(target: Target, timeout_s: float) -> socket.socket:
    """A socket that is connected to `target`. Raises OSError."""
    sock = socket.socket(target.family, socket.SOCK_STREAM, socket.IPPROTO_TCP)  # so asyncio sets TCP_NODELAY
    try:
        sock.setblocking(False)
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(sock, target.address)
        return sock
    except BaseException:
        sock.close()
        raise


class Link(SharedBufferProtocol):
    """One connection to a server, with any number of requests under way. It sends and receives the frames of
    docs/protocol.md."""

    opening: asyncio.Task[None]  # the task that connects a pooled link; several calls may wait for it
    end_at: float  # when the `opening` task gives up connecting

    def __init__(self, cluster: ClusterView, address: str) -> None:
        self.handshake = Handshake(cluster, address)
        self.calls = 0  # the number of calls that use this link, or wait for it to connect
        self.waiting: deque[Request] = deque()
        self.retired = False  # if True, the connection takes no new requests
        self._parser = wire.FrameBuffer(REPLY_BYTES_MAX)
        self._transport: Any = None  # once connected, an asyncio.Transport or uvloop's equivalent
        self._loop = asyncio.get_running_loop()
        self._owner = Owner()
        self._chosen: ChosenServer | None = None  # set when the connection is open
        self._offered = 0  # bytes given to the transport so far
        self._abandoned_end = 0  # the value of `_offered` when a call was last cancelled or interrupted
        # True while `waiting` may disagree with the bytes sent and received. Only an interrupt leaves it true.
        self._is_midway = False
        self._received_at = 0.0
        self._reason = "it closed the connection"

    async def connect(self, cluster: ClusterView, address: str, patience_s: float, end_at: float) -> None:
        """Connect, or raise Failed. TCP and TLS may each take `patience_s`, but both must be done by `end_at`."""
        try:
            await _dial(self, cluster, address, patience_s, end_at)
        except BaseException:
            self.retired = True
            raise
        self._chosen = ChosenServer(cluster, address)

    async def shake_hands(
        self, questions: Sequence[bytes], piggybacked: Sequence[bytes], patience_s: float, end_at: float
    ) -> list[Answer]:
        """Send the handshake's `questions`, followed by the `piggybacked` requests, and return the answers to the
        latter. If the handshake fails, retire the connection, and raise Failed or the server's refusal."""
        asked_at = time.monotonic()
        answers = [self.request(payload, patience_s, end_at) for payload in (*questions, *piggybacked)]
        try:
            first = [await answer for answer in answers[: len(questions)]]
            # If the connection has failed, don't raise. The piggybacked requests have failures of their own, which tell
            # whether each may have reached the server.
            if not (piggybacked and isinstance(first[0], Failed)):
                self.handshake.learn(questions, first, asked_at, time.monotonic())
        except BaseException:
            for answer in answers:
                answer.cancel()
            self.retire()
            raise
        return [await answer for answer in answers[len(questions) :]]

    def abandon(self) -> None:
        """Note that a call has ended without waiting for its replies."""
        self._abandoned_end = self._offered

    @property
    def owes_abandoned(self) -> bool:
        """Whether the reply to a cancelled or interrupted call is missing. The connection stays open meanwhile, because
        the reply to a write spares later writes their wait (abandoned_writes.py)."""
        return bool(self.waiting) and self.waiting[0].end <= self._abandoned_end

    @property
    def usable(self) -> bool:
        """Whether the connection can take another request. An idle one is checked at the socket, because the event loop
        may not have noticed yet that the server has closed it."""
        idle = self._transport is not None and not self.waiting and not self.retired
        if self._is_midway or (idle and ready(self._transport.get_extra_info("socket"), False, 0)[0]):
            self.close()
        elif self._chosen is not None and self._chosen.has_failed:
            self.retire()
        return not self.retired

    def request(
        self,
        payload: bytes,
        timeout_s: float,
        end_at: float,
        silence_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> asyncio.Future[Answer]:
        """Send a request, and return a future for the answer. Give up if no byte comes or goes for `timeout_s`.
        `Exchange` explains the other arguments."""
        answer: asyncio.Future[Answer] = self._loop.create_future()
        if self._is_midway:
            self.close()
        if self.retired:
            answer.set_result(Failed("it closed the connection", sent=False))
            return answer
        self._is_midway = True
        self._send(payload)
        now = time.monotonic()
        unsent = self._transport.get_write_buffer_size()
        request = Request(answer, self._offered, timeout_s, end_at, silence_s, unsent, now, expiry)
        self._poll_later(request, now, FIRST_POLL_SHARE * self._patience_s(request), False)
        self.waiting.append(request)
        self._is_midway = False
        return answer

    def _send(self, payload: bytes) -> None:
        frame = wire.frame(payload)
        self._offered += len(frame)
        self._transport.write(frame)

    def _patience_s(self, request: Request) -> float:
        """How long `request` waits while no byte comes or goes."""
        if request.silence_s is not None and self.handshake.has_heartbeats:
            return request.silence_s
        return request.timeout_s

    def _poll_later(self, request: Request, now: float, wait_s: float, is_last: bool) -> None:
        request.alarm = self._loop.call_later(min(wait_s, request.end_at - now), self._poll, request, is_last)

    def _poll(self, request: Request, is_last: bool) -> None:
        """Check on a request that has no reply yet, and set the next timer. The request fails at its `end_at`, or if no
        byte has come or gone for its whole timeout. That timeout runs in two parts (see FIRST_POLL_SHARE), and
        `is_last` is true at the end of the second."""
        now = time.monotonic()
        before = request.unsent
        request.unsent = self._transport.get_write_buffer_size()
        # A shrinking write buffer is weak evidence, because the kernel also accepts bytes for a frozen node. So it
        # counts as progress only if the node sends no heartbeats.
        has_sent = request.unsent < before and not self.handshake.has_heartbeats
        moved_at = now if has_sent else max(self._received_at, request.moved_at)
        has_moved = moved_at > request.moved_at
        request.moved_at = moved_at
        patience_s = self._patience_s(request)
        if has_moved and now < request.end_at:
            self._poll_later(request, now, moved_at + FIRST_POLL_SHARE * patience_s - now, False)
        elif not is_last and now < request.end_at:
            self._poll_later(request, now, (1 - FIRST_POLL_SHARE) * patience_s, True)
        else:
            # With TLS, `unsent` counts encrypted bytes, while `request.end` counts plain ones. So assume that the
            # request was sent.
            secured = self._transport.get_extra_info("sslcontext") is not None
            sent = secured or request.end <= self._offered - request.unsent
            self._settle(request, Failed(LATE, sent=sent))
            self.retire()
            if not sent:
                self.close()  # so that the rest of the request never goes out

    def retire(self) -> None:
        """Take no new requests, and close when no reply is awaited."""
        self.retired = True
        if all(request.answer.done() for request in self.waiting):
            self.close()

    def close(self) -> None:
        """Close the connection, even if replies are awaited. Safe to call more than once."""
        self.retired = True
        if self._transport is not None and not self._loop.is_closed() and not self._owner.is_inherited:
            self._transport.abort()

    # --- callbacks of asyncio.Protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport of the new connection."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Give each complete reply to its request."""
        if self._is_midway:
            self.close()
            return
        self._is_midway = True
        self._received_at = time.monotonic()
        for payload in self._parser.feed(data):
            if payload == HEARTBEAT:
                continue
            if self.waiting:
                self._settle(self.waiting[0], payload)
                self.waiting.popleft()  # only now, so that an interrupt leaves no request without an answer
            else:
                self.on_unrequested(payload)
        self._is_midway = False
        if self._parser.error is not None:
            self._reason = "it does not speak ddb's protocol"
            self.close()
        elif self.retired:
            self.retire()

    def on_unrequested(self, payload: bytes) -> None:
        """Handle a message that answers no request. Only a `Stream` expects such messages, so close the connection."""
        self._reason = "it sent an unexpected reply"
        self.close()

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all requests that have no reply."""
        self.retired = True
        if isinstance(error, OSError):
            self._reason = reason_of(error)
        while self.waiting:
            self._settle(self.waiting.popleft(), Failed(self._reason, sent=True))

    def _settle(self, request: Request, answer: Answer) -> None:
        if not request.answer.done():
            request.answer.set_result(answer)
        elif request.expiry is not None and is_success(answer):
            # The caller was cancelled, but the write has now succeeded. So later writes need not wait for its deadline.
            request.expiry.at = -math.inf
        if request.alarm is not None:
            request.alarm.cancel()


class Stream(Link):
    """A connection on which the server streams the changes of a watch. After each read from the socket it pauses, until
    `receive` has taken the messages (backpressure)."""

    def __init__(self, cluster: ClusterView, address: str) -> None:
        super().__init__(cluster, address)
        self._payloads: list[bytes] = []
        self._changed = asyncio.Event()

    @staticmethod
    async def open(cluster: ClusterView, address: str, payload: bytes, patience_s: float) -> Stream:
        """Connect to `address`, and send the request `payload`. Each step may take `patience_s`. Raises Failed, or the
        server's refusal."""
        stream = Stream(cluster, address)
        await stream.connect(cluster, address, patience_s, math.inf)
        questions = stream.handshake.questions(cluster.is_learnt(address), False, time.monotonic())
        await stream.shake_hands(questions, (), patience_s, math.inf)
        try:
            stream.handshake.require_own_cluster()
        except Failed:
            stream.close()
            raise
        stream._send(payload)
        return stream

    async def receive(self, timeout_s: float) -> list[bytes]:
        """Return the payloads of the next messages, at least one. Raises Failed if no byte comes for `timeout_s`."""
        while not self._payloads:
            if self.retired:
                raise Failed(self._reason, sent=True)
            self._changed.clear()
            self._transport.resume_reading()
            for share in (FIRST_POLL_SHARE, 1 - FIRST_POLL_SHARE):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(share * timeout_s):
                        await self._changed.wait()
                    break
            if not self._changed.is_set():
                raise Failed(LATE, sent=True)
        payloads = self._payloads
        self._payloads = []
        return payloads

    def on_unrequested(self, payload: bytes) -> None:
        """Keep a message for `receive`."""
        self._payloads.append(payload)
        self._transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        """Parse `data`, and wake `receive`. Even a part of a message shows that the node is alive."""
        super().data_received(data)
        self._changed.set()

    def connection_lost(self, error: Exception | None) -> None:
        """Wake `receive`, which then raises Failed."""
        super().connection_lost(error)
        self._changed.set()

    def interrupt(self) -> None:
        """Close the connection, so that the task that waits in `receive` raises Failed."""
        self.close()


class Connections:
    """All connections of one client."""

    def __init__(self, cluster: ClusterView, timeout_s: float) -> None:
        self.cluster = cluster
        self.timeout_s = timeout_s  # the timeout of a call that has none of its own
        self.links: dict[str, list[Link]] = {}
        self._rng = random.Random()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._owner = Owner()
        self._slots = asyncio.Semaphore(UNDER_WAY_MAX)
        self._served = 0

    def __reduce__(self) -> str:
        raise TypeError(NOT_PICKLED)

    def __deepcopy__(self, memo: dict[int, Any]) -> Connections:  # the default would call `__reduce__`
        return Connections(copy.deepcopy(self.cluster, memo), self.timeout_s)

    async def call(
        self, request: Mapping[str, Any], at: str | None, timeout_s: float | None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send `request` to the leader, or only to the address `at`, until it is served or `timeout_s` is over. Returns
        the reply. Raises a DdbError. A write is sent again after an unknown outcome only if `repeat` allows that."""
        slots, left_s = await self._wait_for_slot([request], timeout_s)
        try:
            return await self._drive(Call(self.cluster, request, at, left_s, time.monotonic, self._rng, repeat).run())
        finally:
            slots.release()

    async def call_many(
        self, requests: Sequence[Mapping[str, Any]], timeout_s: float | None, optional: int = 0
    ) -> list[Outcome]:
        """Send all `requests` together. Returns the outcome of each. The first `optional` ones are never retried."""
        slots, left_s = await self._wait_for_slot(requests[optional:], timeout_s)
        try:
            calls = [Call(self.cluster, request, None, left_s, time.monotonic, self._rng) for request in requests]
            return await self._drive(run_together(calls, optional))
        finally:
            slots.release()

    async def close(self) -> None:
        """Wait until no node can begin an interrupted write any more, and then close all connections. Calls that are
        under way fail. Safe to call more than once."""
        self.cluster.closed = True
        try:
            # The connections stay open during this wait, because a write's reply ends the wait early.
            await self._drive(outwait_interrupted(self.cluster, time.monotonic))
        finally:
            self._close_all()
        await asyncio.sleep(0)  # let the event loop finish closing the sockets

    def _notice_fork(self) -> None:
        """In a forked child, forget the parent's connections and event loop. Also reseed, so that parent and child
        don't retry in lockstep."""
        if self._owner.is_inherited:
            self._owner = Owner()
            self._loop = None
            self.links = {}
            self._rng.seed()

    def _close_all(self) -> None:
        self._notice_fork()
        for links in self.links.values():
            for link in links:
                link.close()
                if not link.opening.done():
                    link.opening.cancel()
        self.links.clear()

    async def _wait_for_slot(
        self, requests: Sequence[Mapping[str, Any]], timeout_s: float | None
    ) -> tuple[asyncio.Semaphore, float]:
        """Wait until fewer than UNDER_WAY_MAX calls are under way. Returns the semaphore that the caller must release
        afterwards, and the timeout for the call.

        If the call has its own `timeout_s`, the wait counts against it. Otherwise the call waits as long as the queue
        moves, and raises Overloaded only if no call completes within the client's timeout.
        """
        loop = asyncio.get_running_loop()
        self._notice_fork()
        if loop is not self._loop:
            if self._loop is not None and self._loop.is_running():
                raise BadRequest("This client is in use in another event loop. Create a separate client for each loop.")
            self._slots = asyncio.Semaphore(UNDER_WAY_MAX)
            self._loop = loop
            self._close_all()
        left_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        are_urgent = not requests or any(one is PROBE or properties(one.get("op")).urgent for one in requests)
        slots = asyncio.Semaphore() if are_urgent else self._slots
        if not slots.locked():
            await slots.acquire()
            return slots, left_s
        began_at = time.monotonic()
        self.cluster.availability.require(began_at)
        while True:
            served = self._served
            try:
                async with asyncio.timeout(left_s):
                    await slots.acquire()
                return slots, left_s if timeout_s is None else max(began_at + left_s - time.monotonic(), 0)
            except TimeoutError:
                if timeout_s is not None or served == self._served:
                    raise Overloaded(
                        f"Too many concurrent requests: this client is already waiting for {UNDER_WAY_MAX} replies."
                    ) from None

    async def _drive[T](self, steps: Steps[T]) -> T:
        """Carry out the `steps` of a call, and return its result."""
        answers: list[Answer] | None = None
        try:
            while True:
                step = steps.send(answers)
                if isinstance(step, Exchange):
                    answers = await self._exchange(step)
                else:
                    await asyncio.sleep(step.seconds)
        except StopIteration as end:
            self._served += 1
            done: T = end.value
            return done
        finally:
            steps.close()

    async def _exchange(self, step: Exchange) -> list[Answer]:
        """Send the requests of `step`, after a handshake if one is needed, and return the answer to each. A failure is
        returned as an answer, and not raised."""
        now = time.monotonic()
        timeout_s = step.deadline_at - now
        connect_s = self.cluster.connecting_s(min(step.connect_s, timeout_s))
        links_max = LINKS_MAX + step.payloads[0].startswith(_KEEPALIVE)
        link = self._link(step.address, connect_s, step.end_at, links_max)
        link.calls += 1
        try:
            if not link.opening.done():
                left_s = step.end_at - time.monotonic() if step.end_at < link.end_at else None
                await asyncio.wait([link.opening], timeout=left_s)  # unlike a plain await, this never cancels it
                if not link.opening.done():
                    raise unconnected(LATE)
                if link.opening.cancelled():
                    raise Failed("this client was closed", sent=False)
                link.opening.result()
            piggybacked: list[Answer] = []
            if questions := link.handshake.questions(step.check_cluster, step.expiry is not None, now):
                early = step.payloads if step.piggyback else ()
                piggybacked = await link.shake_hands(questions, early, connect_s, step.end_at)
            if not step.chosen:
                link.handshake.require_own_cluster()
            if piggybacked:
                return piggybacked
            payloads = link.handshake.with_deadline(step.payloads, step.expiry, time.monotonic())
            expiry = step.expiry if len(payloads) == 1 else None
            answers = [link.request(payload, timeout_s, step.end_at, step.silence_s, expiry) for payload in payloads]
            return [await answer for answer in answers]
        except (Failed, DdbError) as error:
            return [error] * len(step.payloads)
        except BaseException:
            link.abandon()
            raise
        finally:
            link.calls -= 1

    def _link(self, address: str, patience_s: float, end_at: float, links_max: int) -> Link:
        """Return an idle connection to `address`, or else a new one. If `links_max` are busy, return the one with the
        fewest calls."""
        links = self.links.setdefault(address, [])
        while links:
            allowed = links[LINKS_MAX:links_max] or links[:LINKS_MAX]
            best = min(allowed, key=lambda link: link.calls)
            if best.owes_abandoned:
                best = min(allowed, key=lambda link: (link.owes_abandoned, link.calls))
            if (best.calls or best.owes_abandoned) and len(links) < links_max:
                break
            if best.owes_abandoned:  # all of them do, so make room for a new one
                best.retire()
            if best.usable:
                return best
            links.remove(best)
            # Ask for the members again, because the node may have restarted as part of a restored cluster.
            self.cluster.learn_due = self.cluster.discover
        for unknown in [other for other in self.links if other != address and not self.cluster.is_known(other)]:
            for link in self.links.pop(unknown):
                link.retire()
        link = Link(self.cluster, address)
        link.end_at = end_at
        link.opening = asyncio.create_task(link.connect(self.cluster, address, patience_s, end_at))
        # Retrieve the task's exception. If all calls have given up by then, asyncio would log it as never retrieved.
        link.opening.add_done_callback(lambda task: task.cancelled() or task.exception())
        links.append(link)
        return link
