"""Watches: a task follows the changes at one node after another, and keeps them until the program takes them.

A program that waits for a lock needs that task only if the leader fails (`DirectWatch`).

Invariants:
- The program gets each change once and in order, whichever nodes send it, even after an interrupt.
- `Compacted` is raised only if no node that answers has the changes, and the others had time to answer.
- A node that is silent for `Knowledge.silence_s` is left. It may be frozen, or cut off from its cluster. A node of
  5.0.0, or one that is alone, gets SILENCE_S.
- At most BUFFER_BYTES_MAX wait for the program. Then the client reads no more, and resumes later.
- The program gets nothing of a revision before all its changes have arrived. So every node can be asked to go on with a
  whole revision.
"""

from __future__ import annotations

import contextlib
import logging
import random
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

from ddb import wire
from ddb.client import results
from ddb.client.results import Event
from ddb.client.runtime.aio import INTERRUPTS, Background, Closing, Monitor, close_with, tell
from ddb.client.transport.aio_connections import Connections, Stream
from ddb.client.transport.failover import (
    ASIDE_S,
    BACKOFF_FIRST_S,
    BACKOFF_MAX_S,
    CLOSED,
    Failed,
    decoded,
    doubtful_s,
    error_of,
)
from ddb.client.transport.timeouts import SECONDS_MAX, seconds
from ddb.errors import BadRequest, Compacted, DdbError, Internal, Unreachable

_log = logging.getLogger("ddb.client")
FAR_S: Final = 0.5  # the round trip that a client allows for, until it has measured one
HEAD_FIRST_S: Final = 1.0
HEAD_MAX_S: Final = 8.0
SILENCE_S: Final = 8.0  # a node says something every 5 s, or every second if it sends heartbeats
BUFFER_BYTES_MAX: Final = 8 << 20


class Watch:
    """An iterator over changes that ends only when it is closed. Made by `Client.watch`."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed
        self._telling: Background | None = None

    async def start(self, timeout_s: float) -> Watch:
        """Wait until a node serves the watch. Raises a DdbError if none does."""
        feed = self._feed
        try:
            feed.start()
            with feed.state.lock:
                await feed.state.wait_for(lambda: feed.begun or feed.error or feed.closed, timeout_s)
            if feed.closed:
                raise BadRequest(CLOSED)  # meanwhile, by another thread or task
            if not feed.begun:
                feed.known.turn("lost")
                raise feed.error or feed.trouble()
        except BaseException:
            feed.end()  # without waiting for its task, because the time may be over
            raise
        return self

    @property
    def rev(self) -> int:
        """The revision up to which you have received every change."""
        with self._feed.state.lock:
            waiting = self._feed.told
            return (waiting[0][0].rev if waiting else self._feed.next_rev or 1) - 1

    @property
    def closed(self) -> bool:
        """Whether it was closed. In a forked child, a watch with a callback counts as closed, because nothing would
        call it."""
        if self._telling is not None and self._telling.gone:
            self._feed.end()
        return self._feed.closed

    def tell(self, callback: Callable[[Event], object], on_end: Callable[[DdbError], object] | None) -> Watch:
        """Call `callback` with each change, in a background task, until the watch is closed. If an error ends it,
        `on_end` receives the error."""
        self._telling = Background(lambda background: self._tell(callback, on_end), "ddb-on-change")
        return self

    async def _tell(self, callback: Callable[[Event], object], on_end: Callable[[DdbError], object] | None) -> None:
        try:
            async for event in self:
                await tell("on_change", callback, event)
        except DdbError as error:
            _log.warning("on_change ends: %s", error)
            if on_end is not None:
                await tell("on_end", on_end, error)

    def __aiter__(self) -> AsyncIterator[Event]:
        return self

    async def __anext__(self) -> Event:
        while not self.closed:
            event = await self.wait(SECONDS_MAX)
            if event is not None:
                return event
        raise StopAsyncIteration

    async def wait(self, timeout_s: float) -> Event | None:
        """Return the next change, or None if there is none within `timeout_s` or the watch is closed.

        >>> async with db.watch("city") as watch:
        ...     await watch.wait(0.01)
        """
        feed = self._feed
        timeout_s = seconds(timeout_s, "timeout_s")
        if self.closed:
            return None
        event = None
        try:
            with feed.state.lock:
                if not feed.told:
                    if feed.background is None or feed.background.gone:
                        feed.start()
                    await feed.state.wait_for(lambda: feed.told or feed.error or feed.closed, timeout_s)
                event = feed.take()
        except INTERRUPTS:
            if event is not None:  # the program will not get it now
                feed.told.appendleft((event, 0))
            raise
        if event is None and feed.error is not None and not feed.closed:
            await self.close()
            raise feed.error
        return event

    def close(self) -> Closing:
        """End the watch at once, and wake any task that waits for it. Safe to call more than once."""
        return close_with(self._feed.end, self._feed.background, self._telling)

    async def __aenter__(self) -> Watch:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        self._feed.end()  # the program has forgotten to close it


class DirectWatch(Watch):
    """A watch for one task that waits for its turn. That task reads the changes itself, and from the leader, because
    the others learn of a change later. If anything goes wrong there, a background task takes over, as in any watch.

    Use it in an `async with` statement.
    """

    def __init__(self, feed: Feed) -> None:
        super().__init__(feed)
        self._address = ""
        self._stream: Stream | None = None
        self._heard_s = 0.0
        self._incomplete: list[tuple[Event, int]] = []

    async def start(self, timeout_s: float) -> Watch:
        """Wait until a node serves the watch. Raises a DdbError if none does."""
        feed = self._feed
        leader = feed.known.leader
        if leader is None:
            return await super().start(timeout_s)
        # For each step of connecting, and again to answer. Other nodes may need the rest.
        step_s = min(HEAD_FIRST_S + 2 * feed.known.round_trip_s(), timeout_s / 4)
        began_s = time.monotonic()
        self._address = leader
        try:
            with self._trying():
                stream = await Stream.open(feed.known, leader, feed._payload(HEAD_FIRST_S), step_s)
                self._stream = feed._stream = stream
                head, *payloads = await stream.receive(step_s)
                feed._begin(leader, decoded(head))
                self._tell_feed(payloads)
        except BaseException:
            self._hang_up()
            raise
        return self if feed.begun else await super().start(began_s + timeout_s - time.monotonic())

    async def wait(self, timeout_s: float) -> Event | None:
        """Return the next change, or None if there is none within `timeout_s` or the watch is closed."""
        feed = self._feed
        end_s = time.monotonic() + timeout_s
        while self._stream is not None and not (feed.told or feed.closed):
            silent_s = self._heard_s + feed._silence_s(self._stream)
            with self._trying():
                try:
                    self._tell_feed(await self._stream.receive(min(end_s, silent_s) - time.monotonic()))
                except Failed as failure:
                    if failure.late and end_s < silent_s:
                        return None
                    raise
        return await super().wait(max(end_s - time.monotonic(), 0.0))

    def _tell_feed(self, payloads: list[bytes]) -> None:
        self._heard_s = time.monotonic()
        self._feed._tell(self._address, payloads, self._incomplete)

    @contextlib.contextmanager
    def _trying(self) -> Iterator[None]:
        """Hang up if the leader fails or refuses. The background task meets a lasting error again, and reports it."""
        try:
            yield
        except (Failed, DdbError, KeyError, TypeError, ValueError) as error:
            if isinstance(error, Failed) and error.late:
                self._feed.known.missed(self._address, time.monotonic(), late=True)
            self._hang_up()

    def _hang_up(self) -> None:
        stream = self._stream
        if stream is not None:
            with self._feed.state.lock:
                self._stream = self._feed._stream = None
            stream.close()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._hang_up()
        await self.close()


class Feed:
    """What the background task and the watch share. It does not refer to the watch, so that a forgotten one ends."""

    def __init__(
        self, connections: Connections, request: dict[str, Any], from_rev: int | None, timeout_s: float
    ) -> None:
        self.known = connections.known
        self.state = Monitor()
        self.told: deque[tuple[Event, int]] = deque()  # the changes that wait for the program, and their sizes
        self.next_rev = from_rev  # from which on changes are missing in `told`
        self.begun = False
        self.closed = False
        self.error: DdbError | None = None
        self.background: Background | None = None
        self._connections = connections
        self._request = request
        self._timeout_s = timeout_s  # for a node that may still have compacted changes
        self._failures: dict[str, DdbError] = {}  # the last one of each server
        self._unlearnt: DdbError | None = None  # why nobody told where the nodes are
        self._stream: Stream | None = None
        self._waiting_bytes = 0

    def start(self) -> None:
        """Start following, or resume after a fork or in another event loop."""
        self._stream = None  # the old one is the parent's
        self.background = Background(self._run, "ddb-watch")

    def end(self) -> None:
        """End the watch."""
        with self.state.lock:
            self.closed = True
            self.state.notify()
            if self._stream is not None and not (self.background is not None and self.background.gone):
                self._stream.interrupt()
        if self.background is not None:
            self.background.end()

    def take(self) -> Event | None:
        """Return the next change, if there is one and the watch is open."""
        if not self.told or self.closed:
            return None
        event, size = self.told[0]
        if self._waiting_bytes - size < BUFFER_BYTES_MAX <= self._waiting_bytes:
            self.state.notify()  # the buffer has space again
        # From here on there is no call: Ctrl-C could come within one, and the change would be lost.
        del self.told[0]
        self._waiting_bytes -= size
        return event

    def trouble(self) -> DdbError:
        """The error if no node has served the watch in time."""
        compacted = [error for error in self._failures.values() if isinstance(error, Compacted)]
        if compacted:
            return min(compacted, key=lambda error: int(error.fields.get("oldest") or 0))
        failures = list(self._failures.values())
        if not failures:
            return self._unlearnt or Unreachable("No node has answered in time.")
        answered = (error for error in failures if not isinstance(error, Unreachable))
        return next(answered, Unreachable(" ".join(error.message for error in failures)))

    # ------------------------------------------------------ in the background

    async def _run(self, background: Background) -> None:
        try:
            await self._follow_all(background)
        except Exception as error:
            with self.state.lock:
                self.error = error if isinstance(error, DdbError) else Internal(f"The watch has ended: {error!r}.")
                self.state.notify()

    async def _follow_all(self, background: Background) -> None:
        """Follow at one node after another. Raises a DdbError if none will serve the watch."""
        last = None
        pause_s = BACKOFF_FIRST_S
        head_s = HEAD_FIRST_S
        lost_s = time.monotonic()
        while not self.closed:
            await self._learn(head_s, again=last is not None)
            for address in self._order(last):
                if self.closed or self.known.closed or background.gone:  # the client closes one watch after another
                    return
                last = address
                if await self._follow(address, head_s, time.monotonic() - lost_s):
                    lost_s = time.monotonic()
                    pause_s = BACKOFF_FIRST_S
                    head_s = HEAD_FIRST_S
                    self._failures.clear()
                    break
            else:
                everywhere = all(isinstance(error, Compacted) for error in self._failures.values())
                if everywhere or time.monotonic() - lost_s > self._timeout_s:
                    error = self.trouble()
                    if isinstance(error, Compacted):
                        raise error
                self.known.turn("suspended")
                await background.sleep(random.uniform(0, pause_s))
                pause_s = min(2 * pause_s, BACKOFF_MAX_S)
                head_s = min(2 * head_s, HEAD_MAX_S)
            if not self.closed:  # a node has failed
                self.known.learn_due = self.known.discover

    def _order(self, last: str | None) -> list[str]:
        """All servers in random order, but the doubtful ones after the others, and the last one used at the end."""
        servers = list(self.known.servers)
        random.shuffle(servers)
        return sorted(servers, key=lambda address: (address == last, self.known.is_doubtful(address)))

    async def _learn(self, head_s: float, again: bool) -> None:
        """Ask any node, or the registry, for the addresses of the others, if that seems useful."""
        known = self.known
        if known.learn_due or (known.registry is not None and (again or not known.servers)):
            round_trip_s = known.round_trip_s() if known.round_trips_s else FAR_S
            timeout_s = (ASIDE_S if known.servers else head_s) + 4 * round_trip_s  # TCP, TLS, handshake, question
            if not self.begun:  # leave time to tell the cause
                timeout_s = min(timeout_s, self._timeout_s / 2)
            try:
                await self._connections.call({"op": "ping"}, None, timeout_s)
            except DdbError as error:
                _log.debug("nobody tells where the nodes are: %s", error)
                self._unlearnt = error
                if not (error.retry or known.servers):
                    raise

    async def _follow(self, address: str, head_s: float, waited_s: float) -> bool:
        """Follow at one node until it fails. Returns whether it served the watch at all."""
        served = False
        incomplete: list[tuple[Event, int]] = []  # changes of a revision that has more of them
        travel_s = 2 * self.known.round_trip_s(address)
        connect_s = travel_s + (doubtful_s(waited_s) if self.known.is_doubtful(address) else head_s)
        head_s += travel_s  # a follower asks its leader first
        try:
            stream = await Stream.open(self.known, address, self._payload(head_s), self.known.connecting_s(connect_s))
            try:
                with self.state.lock:
                    self._stream = None if self.closed else stream
                payloads = [] if self.closed else await stream.receive(head_s + travel_s)
                if payloads:
                    self._begin(address, decoded(payloads.pop(0)))
                    served = True
                while not self.closed:
                    self._tell(address, payloads, incomplete)
                    with self.state.lock:
                        await self.state.wait_for(
                            lambda: self._waiting_bytes < BUFFER_BYTES_MAX or self.closed, SECONDS_MAX
                        )
                    payloads = await stream.receive(self._silence_s(stream))
            finally:
                if self._stream is stream:  # after a fork, it may be a new one
                    self._stream = None
                stream.close()
        except Failed as failure:
            if not self.closed and (failure.late or not served):
                self.known.missed(address, time.monotonic(), failure.late)
            self._failures[address] = Unreachable(f"{address} does not serve a watch ({failure.reason}).")
        except (KeyError, TypeError, ValueError):
            self._failures[address] = Unreachable(f"{address} told something that is no change.")
        except DdbError as error:
            if not (error.retry or isinstance(error, Compacted)):
                raise
            self._failures[address] = error
        return served

    def _payload(self, head_s: float) -> bytes:
        """The request for the changes that are missing, to a node that has `head_s` to answer."""
        request = {**self._request, "timeout": round(0.9 * head_s, 3)}
        if self.next_rev is not None:
            request["from"] = self.next_rev
        return wire.encode(request)

    def _silence_s(self, stream: Stream) -> float:
        """How long the node at `stream` may be silent."""
        return self.known.silence_s if stream.handshake.has_heartbeats and self.known.has_choice else SILENCE_S

    def _begin(self, address: str, head: dict[str, Any]) -> None:
        """Read the first message. The revision in it counts only if the watch had none yet."""
        if not head["ok"]:
            raise error_of(address, head)
        with self.state.lock:
            if self.next_rev is None:
                self.next_rev = int(head["rev"]) + 1
            self.begun = True
            self.state.notify()
        self.known.heard(address)
        self.known.turn("connected")

    def _tell(self, address: str, payloads: list[bytes], incomplete: list[tuple[Event, int]]) -> None:
        """Keep the changes of complete revisions for the program, and the others in `incomplete`."""
        with self.state.lock:
            for payload in payloads:
                message = decoded(payload)
                if "error" in message:
                    raise error_of(address, message)
                rev = int(message["rev"])
                assert self.next_rev is not None, "the first message has told it"
                if rev < self.next_rev:
                    continue
                if message["event"] != "progress":
                    incomplete.append((results.event(message), len(payload)))
                    if message.get("more"):
                        continue
                self._waiting_bytes += sum(size for _, size in incomplete)
                self.told += incomplete
                self.next_rev = rev + 1
                incomplete.clear()
            self.state.notify()
