"""Watches: a background task receives the changes from a node, and buffers them until the program takes them. If the
node fails, the task resumes at another one.

A program that waits for a lock reads the changes itself, and starts that task only if the leader fails (`DirectWatch`).

Invariants:
- The program gets each change once and in order, whichever nodes send it, even after an interrupt.
- `Compacted` is raised only if no node that answers still has the changes, and the silent nodes have had time to
  answer.
- The watch leaves a node that is silent for `ClusterView.silence_s`, because it may be frozen or cut off from its
  cluster. A node that is the only one gets SILENCE_S.
- When BUFFER_BYTES_MAX of changes wait for the program, the client stops reading until there is room (backpressure).
- The program gets no change of a revision before all changes of that revision have arrived. So a watch never has to
  resume in the middle of a revision.
"""

from __future__ import annotations

import contextlib
import logging
import random
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

from ddb import strict_json
from ddb.client import results
from ddb.client.keywords import explains_keywords
from ddb.client.results import Event
from ddb.client.runtime.aio import INTERRUPTS, Background, Monitor, run_callback, stop_all
from ddb.client.transport.aio_connections import Connections, Stream
from ddb.client.transport.routing import servers_for_watch, unverified_timeout_s
from ddb.client.transport.steps import CLOSED, Failed, decoded, error_of
from ddb.client.transport.timeouts import BACKOFF_FIRST_S, BACKOFF_MAX_S, FAR_S, PROBE_TIMEOUT_S, SECONDS_MAX, seconds
from ddb.errors import BadRequest, Compacted, DdbError, Internal, Unreachable
from ddb.util import real_time as time

_log = logging.getLogger("ddb.client")
# A node gets this long to accept a watch. The time doubles whenever all nodes have failed, up to FIRST_REPLY_MAX_S.
FIRST_REPLY_S: Final = 1.0
FIRST_REPLY_MAX_S: Final = 8.0
# A watch reconnects if its node is silent for this long. A healthy node sends a message at least every 5 s. If the node
# sends heartbeats and there is another to switch to, `ClusterView.silence_s` applies instead.
SILENCE_S: Final = 8.0
# The watch stops reading from its node while this many bytes of changes wait for the program to take them.
BUFFER_BYTES_MAX: Final = 8 << 20


@explains_keywords
class Watch:
    """An iterator that yields an `Event` for each change until closed. Returned by `Client.watch`."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed
        self._callbacks: Background | None = None

    async def start(self, timeout_s: float) -> Watch:
        """Wait until a node serves the watch. Raises a DdbError if none does."""
        feed = self._feed
        try:
            feed.start()
            with feed.state.lock:
                await feed.state.wait_for(lambda: feed.begun or feed.error or feed.closed, timeout_s)
            if feed.closed:
                raise BadRequest(CLOSED)  # the client was closed while this call waited
            if not feed.begun:
                feed.cluster.set_state("lost")
                raise feed.error or feed.final_error()
        except BaseException:
            feed.end()  # don't wait for the background task, because the call's time may be up
            raise
        return self

    @property
    def rev(self) -> int:
        """The revision up to which you have received every change."""
        with self._feed.state.lock:
            waiting = self._feed.events
            if not waiting:
                return (self._feed.next_rev or 1) - 1
            event, _size = waiting[0]
            return event.rev - 1

    @property
    def closed(self) -> bool:
        """Whether the watch is closed."""
        if self._callbacks is not None and self._callbacks.gone:
            self._feed.end()
        return self._feed.closed

    def _start_callbacks(
        self, callback: Callable[[Event], object], on_end: Callable[[DdbError], object] | None
    ) -> Watch:
        """Call `callback` with each change, in a background task, until the watch is closed. If an error ends it,
        `on_end` receives the error."""
        self._callbacks = Background(lambda background: self._run_callbacks(callback, on_end), "ddb-on-change")
        return self

    async def _run_callbacks(
        self, callback: Callable[[Event], object], on_end: Callable[[DdbError], object] | None
    ) -> None:
        try:
            async for event in self:
                await run_callback("on_change", callback, event)
        except DdbError as error:
            _log.warning("on_change stopped: %s", error)
            if on_end is not None:
                await run_callback("on_end", on_end, error)

    def __aiter__(self) -> AsyncIterator[Event]:
        """Iterate over changes as they arrive."""
        return self

    async def __anext__(self) -> Event:
        while (event := await self._wait(SECONDS_MAX)) is None:
            if self.closed:
                raise StopAsyncIteration
        return event

    async def wait(self, timeout_s: float) -> Event | None:
        """Return the next change, or None on timeout or if the watch is closed.

        >>> async with db.watch("city") as watch:
        ...     await watch.wait(0.01)
        """
        return await self._wait(seconds(timeout_s, "timeout_s"))

    async def _wait(self, timeout_s: float) -> Event | None:
        feed = self._feed
        if self.closed:
            return None
        event = None
        try:
            with feed.state.lock:
                if not feed.events:
                    if feed.background is None or feed.background.gone:
                        feed.start()
                    await feed.state.wait_for(lambda: feed.events or feed.error or feed.closed, timeout_s)
                event = feed.take()
        except INTERRUPTS:
            if event is not None:  # the interrupt keeps this event from being returned, so put it back
                feed.events.appendleft((event, 0))
            raise
        if event is None and feed.error is not None and not feed.closed:
            await self.close()
            raise feed.error
        return event

    async def close(self) -> None:
        """Close the watch and wake any waiting tasks. Safe to call more than once."""
        self._feed.end()
        await stop_all(self._feed.background, self._callbacks)

    async def __aenter__(self) -> Watch:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # by then no task runs, and Python may have cleared the names of any module
            self._feed.end()  # in case the program has dropped the watch without closing it


@explains_keywords
class DirectWatch(Watch):
    """A faster watch for one task that waits for a lock or a barrier. That task reads the changes itself, without a
    background task. It reads from the leader, because followers learn of a change later. If anything goes wrong there,
    a background task takes over, as in any other watch.

    Use it in an `async with` statement.
    """

    def __init__(self, feed: Feed) -> None:
        super().__init__(feed)
        self._address = ""
        self._reader: Reader | None = None

    async def start(self, timeout_s: float) -> Watch:
        """Wait until a node serves the watch. Raises a DdbError if none does."""
        feed = self._feed
        leader = feed.cluster.leader
        if leader is None:
            return await super().start(timeout_s)
        # The timeout for each stage of connecting, and for the first reply. It is at most a quarter of the call's time,
        # so that some is left for other nodes.
        step_s = min(FIRST_REPLY_S + 2 * feed.cluster.round_trip_s(), timeout_s / 4)
        began_at = time.monotonic()
        self._address = leader
        try:
            with self._trying():
                stream = await Stream.open(feed.cluster, leader, feed._payload(FIRST_REPLY_S), step_s)
                self._reader = Reader(feed, leader, stream)
                feed._stream = stream
                await self._reader.read(step_s)
        except BaseException:
            self._hang_up()
            raise
        return self if feed.begun else await super().start(began_at + timeout_s - time.monotonic())

    async def _wait(self, timeout_s: float) -> Event | None:
        feed = self._feed
        end_at = time.monotonic() + timeout_s
        while (reader := self._reader) is not None and not (feed.events or feed.closed):
            silent_at = reader.heard_at + reader.silence_s
            with self._trying():
                try:
                    await reader.read(min(end_at, silent_at) - time.monotonic())
                except Failed as failure:
                    if failure.late and end_at < silent_at:
                        return None
                    raise
        return await super()._wait(max(end_at - time.monotonic(), 0.0))

    @contextlib.contextmanager
    def _trying(self) -> Iterator[None]:
        """Close the stream if the leader fails or refuses, and swallow the error. The background task then takes over.
        If the error is permanent, that task runs into it again and reports it."""
        try:
            yield
        except (Failed, DdbError, KeyError, TypeError, ValueError) as error:
            if isinstance(error, Failed) and error.late:
                self._feed.cluster.missed(self._address, time.monotonic(), late=True)
            self._hang_up()

    def _hang_up(self) -> None:
        reader = self._reader
        if reader is not None:
            with self._feed.state.lock:
                self._reader = self._feed._stream = None
            reader.stream.close()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._hang_up()
        await self.close()


class Feed:
    """The state that a `Watch` shares with its background task, and the code of that task.

    It holds no reference to the `Watch`. So a watch that the program has dropped is garbage collected, which ends the
    task.
    """

    def __init__(
        self, connections: Connections, request: dict[str, Any], from_rev: int | None, timeout_s: float
    ) -> None:
        self.cluster = connections.cluster
        self.state = Monitor()
        self.events: deque[tuple[Event, int]] = deque()  # the changes that wait for the program, and their sizes
        self.next_rev = from_rev  # the first revision that has not been received yet
        self.begun = False
        self.closed = False
        self.error: DdbError | None = None
        self.background: Background | None = None
        self._connections = connections
        self._request = request
        self._timeout_s = timeout_s  # how long to look for a node that still has changes which others have compacted
        self._failures: dict[str, DdbError] = {}  # the last error of each server, by address
        self._discovery_error: DdbError | None = None  # why the last request for the nodes' addresses failed
        self._stream: Stream | None = None
        self._waiting_bytes = 0
        self._cluster_id: object = None  # the cluster to which `next_rev` refers

    def start(self) -> None:
        """Start the background task that receives the changes, or restart it after a fork or in another event loop."""
        self._stream = None  # an earlier stream belongs to the parent process, or to a closed event loop
        self.background = Background(self._run, "ddb-watch")

    def end(self) -> None:
        """Mark the watch as closed, wake its waiters, and tell the background task to stop. Does not wait for that."""
        with self.state.lock:
            self.closed = True
            self.state.notify()
            if self._stream is not None and not (self.background is not None and self.background.gone):
                self._stream.interrupt()
        if self.background is not None:
            self.background.end()

    def take(self) -> Event | None:
        """Remove the next change from the buffer and return it. Returns None if there is none or the watch is
        closed."""
        if not self.events or self.closed:
            return None
        event, size = self.events[0]
        if self._waiting_bytes - size < BUFFER_BYTES_MAX <= self._waiting_bytes:
            self.state.notify()  # the buffer has space again
        # Call no function from here on. Python may raise KeyboardInterrupt at a call, and the change would be lost.
        del self.events[0]
        self._waiting_bytes -= size
        return event

    def final_error(self) -> DdbError:
        """Return the error that best explains why no node has served the watch in time."""
        compacted = [error for error in self._failures.values() if isinstance(error, Compacted)]
        if compacted:
            return min(compacted, key=lambda error: int(error.fields.get("oldest") or 0))
        failures = list(self._failures.values())
        if not failures:
            return self._discovery_error or Unreachable("No node responded in time.")
        answered = (error for error in failures if not isinstance(error, Unreachable))
        return next(answered, Unreachable(" ".join(error.message for error in failures)))

    # ------------------------------------------------------ in the background

    async def _run(self, background: Background) -> None:
        try:
            await self._follow_all(background)
        except Exception as error:
            with self.state.lock:
                self.error = (
                    error if isinstance(error, DdbError) else Internal(f"The watch stopped unexpectedly: {error!r}.")
                )
                self.state.notify()

    async def _follow_all(self, background: Background) -> None:
        """Receive changes from one node after another, until the watch is closed. Raises a DdbError if no node will
        ever serve it."""
        last = None
        pause_s = BACKOFF_FIRST_S
        first_reply_s = FIRST_REPLY_S
        lost_at = time.monotonic()
        while not self.closed:
            await self._learn(first_reply_s, is_retry=last is not None)
            for address in servers_for_watch(self.cluster, last):
                # A client that is closing marks itself as closed before it reaches this watch, so check both.
                if self.closed or self.cluster.closed or background.gone:
                    return
                last = address
                if await self._follow(address, first_reply_s, time.monotonic() - lost_at):
                    lost_at = time.monotonic()
                    pause_s = BACKOFF_FIRST_S
                    first_reply_s = FIRST_REPLY_S
                    self._failures.clear()
                    break
            else:
                everywhere = all(isinstance(error, Compacted) for error in self._failures.values())
                if everywhere or time.monotonic() - lost_at > self._timeout_s:
                    error = self.final_error()
                    if isinstance(error, Compacted):
                        raise error
                self.cluster.set_state("suspended")
                await background.sleep(random.uniform(0, pause_s))
                pause_s = min(2 * pause_s, BACKOFF_MAX_S)
                first_reply_s = min(2 * first_reply_s, FIRST_REPLY_MAX_S)
            if not self.closed:  # a node has failed, so the members may have changed
                self.cluster.learn_due = self.cluster.discover

    async def _learn(self, first_reply_s: float, is_retry: bool) -> None:
        """Ask any node, or the registry, for the nodes' addresses. It asks only if the client's list is due for a
        refresh, or if there is a registry and the watch is retrying or knows no node."""
        cluster = self.cluster
        if cluster.learn_due or (cluster.registry is not None and (is_retry or not cluster.servers)):
            round_trip_s = cluster.round_trip_s() if cluster.round_trips_s else FAR_S
            # Allow one round trip each for TCP, TLS, the handshake and the request.
            timeout_s = (PROBE_TIMEOUT_S if cluster.servers else first_reply_s) + 4 * round_trip_s
            if not self.begun:  # leave time to try the nodes, so that `start` can report why they fail
                timeout_s = min(timeout_s, self._timeout_s / 2)
            try:
                await self._connections.call({"op": "ping"}, None, timeout_s)
            except DdbError as error:
                _log.debug("node discovery failed: %s", error)
                self._discovery_error = error
                if not (error.retry or cluster.servers):
                    raise

    async def _follow(self, address: str, first_reply_s: float, waited_s: float) -> bool:
        """Receive changes from the node at `address` until it fails. Returns whether it accepted the watch at all."""
        reader = None
        travel_s = 2 * self.cluster.round_trip_s(address)
        connect_s = travel_s + (
            unverified_timeout_s(waited_s) if self.cluster.is_unverified(address) else first_reply_s
        )
        first_reply_s += travel_s  # a follower must ask its leader before it can reply
        try:
            stream = await Stream.open(
                self.cluster, address, self._payload(first_reply_s), self.cluster.connecting_s(connect_s)
            )
            try:
                reader = Reader(self, address, stream)
                with self.state.lock:
                    self._stream = None if self.closed else stream
                while not self.closed:
                    await reader.read(reader.silence_s if reader.is_served else first_reply_s + travel_s)
                    with self.state.lock:
                        await self.state.wait_for(
                            lambda: self._waiting_bytes < BUFFER_BYTES_MAX or self.closed, SECONDS_MAX
                        )
            finally:
                if self._stream is stream:  # in a forked child, a new task may have replaced the stream
                    self._stream = None
                stream.close()
        except Failed as failure:
            if not self.closed and (failure.late or reader is None or not reader.is_served):
                self.cluster.missed(address, time.monotonic(), failure.late)
            self._failures[address] = Unreachable(f"The watch on {address} failed ({failure.reason}).")
        except KeyError, TypeError, ValueError:
            self._failures[address] = Unreachable(f"{address} sent an invalid watch event.")
        except DdbError as error:
            if not (error.retry or isinstance(error, Compacted)):
                raise
            self._failures[address] = error
        return reader is not None and reader.is_served

    def _payload(self, first_reply_s: float) -> bytes:
        """Encode the request for the changes from `next_rev` on. The client will wait `first_reply_s` for the reply."""
        request = {**self._request, "timeout": round(0.9 * first_reply_s, 3)}
        if self.next_rev is not None:
            request["from"] = self.next_rev
        return strict_json.encode(request)

    def _begin(self, address: str, first_reply: dict[str, Any]) -> None:
        """Read the node's first reply, which accepts or refuses the watch. A new watch without `from_rev` starts after
        the revision in that reply. A watch that resumes keeps its own position."""
        if not first_reply["ok"]:
            raise error_of(address, first_reply)
        # A cluster that was wiped counts its revisions from 1 again, so resuming there would skip changes. A queue's
        # worker only waits for a call, which has no revision to resume from.
        if self._cluster_id not in (None, self.cluster.known.id) and "queue" not in self._request:
            raise Compacted("Another cluster has replaced the one that was watched. Read the keys again.", oldest=1)
        self._cluster_id = self.cluster.known.id
        with self.state.lock:
            if self.next_rev is None:
                self.next_rev = int(first_reply["rev"]) + 1
            self.begun = True
            self.state.notify()
        self.cluster.heard(address)
        self.cluster.set_state("connected")

    def _buffer(self, address: str, payloads: list[bytes], incomplete: list[tuple[Event, int]]) -> None:
        """Decode `payloads`, and add the changes to `events`. The changes of one revision are collected in `incomplete`
        until the last of them has arrived."""
        with self.state.lock:
            for payload in payloads:
                message = decoded(payload)
                if "error" in message:
                    raise error_of(address, message)
                rev = int(message["rev"])
                assert self.next_rev is not None, "the first message has told it"
                if message["event"] == "free":  # the call to a queue's worker, which has no place among the changes
                    self.events.append((Event("put", message["key"], None, rev, 0), 0))
                    continue
                if rev < self.next_rev:
                    continue
                if message["event"] != "progress":
                    incomplete.append((results.event(message), len(payload)))
                    if message.get("more"):
                        continue
                self._waiting_bytes += sum(size for _, size in incomplete)
                self.events += incomplete
                self.next_rev = rev + 1
                incomplete.clear()
            self.state.notify()


class Reader:
    """Reads the messages of a watch from the node at `address`, and passes them to `feed`."""

    def __init__(self, feed: Feed, address: str, stream: Stream) -> None:
        self.stream = stream
        self.is_served = False  # True once the node has accepted the watch
        self.heard_at = 0.0  # when the last message arrived
        self._feed = feed
        self._address = address
        self._incomplete: list[tuple[Event, int]] = []  # changes of a revision whose last change has not arrived yet

    @property
    def silence_s(self) -> float:
        """How many seconds the node may be silent before the watch drops the connection and looks for a node again."""
        cluster = self._feed.cluster
        return cluster.silence_s if cluster.has_choice else SILENCE_S

    async def read(self, timeout_s: float) -> None:
        """Wait for the next messages. Raises Failed if no byte comes for `timeout_s`, or the error that the node sends.
        A malformed message raises KeyError, TypeError or ValueError."""
        payloads = await self.stream.receive(timeout_s)
        if not self.is_served:
            self._feed._begin(self._address, decoded(payloads.pop(0)))
            self.is_served = True
        self.heard_at = time.monotonic()
        if not self._feed.closed:
            self._feed._buffer(self._address, payloads, self._incomplete)
