"""The event loop: one thread that does all the work of a process, except for disk I/O and long checks.

The simulator replaces it with a loop that runs on virtual time (tools/sim/host.py).

One iteration of the loop is a *turn*. It handles the input from the sockets, then posted calls and due timers, then
`on_turn`. Finally, it flushes each connection that has output. So all writes of one turn share one fsync and one
message to each follower. A busy turn also takes the input that arrives while it runs.

Invariants:
- One thread owns all state. Other threads may only post calls, and `stop`.
- Clients get a limited time slice in each turn, and their remaining work is deferred. Members and timers never wait,
  so heartbeats continue whatever clients send. Long requests are decoded last (long_requests.py).
- An exception in the handler of a connection is logged, and ends only that connection. An exception in a timer, a
  posted call or `on_turn` ends the loop, because the state may be half changed. So do `InvariantError` and `Fatal`,
  wherever they are raised.
"""

from __future__ import annotations

import contextlib
import heapq
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from selectors import EVENT_READ
from typing import Any, Final

from ddb.errors import Fatal, InvariantError
from ddb.net.addresses import Encrypt
from ddb.net.connection import PEER_FRAME_BYTES_MAX, Connection, Watched, log_exception
from ddb.net.long_requests import LongRequests
from ddb.protocol.host_port import format_address
from ddb.util.clock import now
from ddb.util.turn_order import turn_order

PAUSE_S: Final = 0.25
"""A node's timers fire more often than this. So a longer gap between two loop iterations means that the process was
paused, for example by SIGSTOP or by swapping."""

SETTLE_S: Final = 1.0
"""For this long after a pause, the loop assumes that its input arrived when the pause began.

A write without a `deadline` may have waited in a socket all that time, and must not begin after its `timeout`. One
second is enough to read everything that a socket can have buffered.
"""

# The time slice for clients: in each iteration, the loop spends about this long on their new input and defers the rest.
# Deferred work then gets a slice of the same length.
SLICE_S: Final = 0.005
# If several clients share a time slice, each may use this much of it, so that busy ones don't hold up a new one.
SHARE_S: Final = 0.001
# If at least BUSY_EVENTS sockets are ready at once, the loop keeps polling for more input (`_gather`), so that more
# writes share one fsync. It stops when no socket is ready, or GATHER_S after the iteration began.
BUSY_EVENTS: Final = 3
GATHER_S: Final = 0.004
# After a long iteration, the next one may gather for this share of its duration. A message of megabytes needs many
# reads, and would otherwise wait for one large request after each of them.
GATHER_SHARE: Final = 0.25
TURN_KEPT_S: Final = 3600.0  # how long `longest_turn_s` remembers its maximum


class Timer:
    """A call in the future, repeated every `interval_s` seconds if that is given."""

    __slots__ = ("due_at", "fn", "interval_s", "posted")

    def __init__(self, due_at: float, fn: Callable[[], None], interval_s: float | None) -> None:
        self.due_at = due_at
        self.fn: Callable[[], None] | None = fn
        self.interval_s = interval_s
        self.posted = False  # the call is waiting in the loop's queue

    def __lt__(self, other: Timer) -> bool:
        return self.due_at < other.due_at

    def cancel(self) -> None:
        """Cancel the call. May be called at any time, more than once."""
        self.fn = None

    def run(self) -> None:
        self.posted = False
        if self.fn is not None:
            self.fn()


class TimerThread:
    """Waits for the next timer that is due, and posts its call to the loop.

    If the loop itself waited with a timeout, the kernel would have to set a timer in each iteration, which makes a lone
    request slower. Only the loop's thread runs and cancels timers. So a timer that was cancelled never runs, even if it
    was due already.
    """

    def __init__(self, post: Callable[..., None]) -> None:
        self._post = post
        self._added: deque[Timer] = deque()  # new timers, on their way to the thread
        # The thread waits for this lock, and releasing it wakes the thread. An Event would cost an idle node more, and
        # a SimpleQueue waits for ever if it is interrupted and resumes after its timeout (seen in CPython 3.11).
        self._bell = threading.Lock()
        self._heap: list[Timer] = []  # belongs to the thread; the earliest timer is first
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="timers", daemon=True)

    def add(self, timer: Timer) -> Timer:
        self._added.append(timer)
        self._ring()
        if self._thread.ident is None and not self._closed:
            self._thread.start()
        return timer

    def close(self) -> None:
        self._closed = True
        self._ring()
        if self._thread.ident is not None:
            self._thread.join()

    def _ring(self) -> None:
        with contextlib.suppress(RuntimeError):  # it has been rung already
            self._bell.release()

    def _run(self) -> None:
        heap = self._heap
        while not self._closed:
            while self._added:
                heapq.heappush(heap, self._added.popleft())
            if not heap:
                self._bell.acquire()
            elif (left_s := heap[0].due_at - now()) > 0:
                self._bell.acquire(timeout=left_s)
            else:
                self._fire(heapq.heappop(heap))

    def _fire(self, timer: Timer) -> None:
        if timer.fn is None:
            return
        if timer.interval_s is not None:
            timer.due_at = max(timer.due_at + timer.interval_s, now())
            heapq.heappush(self._heap, timer)
        if not timer.posted:  # if the loop is stalled, one waiting call is enough
            timer.posted = True
            self._post(timer.run)


class Loop:
    """The event loop. Other threads may only call `post`, `post_lazily` and `stop`."""

    def __init__(self) -> None:
        self.now = now
        self.on_turn: list[Callable[[], None]] = []
        self.turned_at = now()  # when the current iteration of the loop (a "turn") began
        # The earliest time at which the input that is being handled may have arrived. It is before `turned_at` only if
        # the process was paused recently (see SETTLE_S).
        self.arrived_at = self.turned_at
        self.dirty: list[Connection] = []  # the connections to flush at the end of this iteration
        self.longest_turn_s = 0.0  # the duration of the longest iteration in about the last TURN_KEPT_S
        self.long_requests = LongRequests()
        self._longest_expires_at = 0.0
        self._selector = selectors.DefaultSelector()
        self._timers = TimerThread(self.post)
        self._posted: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        # Work for clients that has to wait for a later time slice, oldest first.
        self._deferred: dict[Connection, Callable[[], None]] = {}
        self._deferred_long: dict[Connection, Callable[[], None]] = {}  # the same for long requests
        self._long_costs: dict[Connection, int] = {}
        self._long_turn = 0
        self._turn_s = 0.0  # the duration of the previous iteration
        self._slice_ends_at = 0.0
        self._settled_at = 0.0  # by this time, all input that piled up during the last pause has been read
        self._stopped = False
        self._closed = False
        self._awake = True  # False while the loop may be blocked in `select`, so that `post` must wake it
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self.watch(self._wake_in, 0, EVENT_READ, self)

    # -- for any thread

    def post(self, fn: Callable[..., None], *args: Any) -> None:
        """Call `fn(*args)` soon, in the order of posting."""
        self._posted.append((fn, args))
        if not self._awake:
            self._wake()

    def post_lazily(self, is_urgent: Callable[[], bool], fn: Callable[..., None], *args: Any) -> None:
        """Call `fn(*args)` in the loop's next iteration, but wake the loop for that only if `is_urgent()`."""
        # Queue the call before asking `is_urgent`. The answer only turns true while the loop is awake. So if that
        # happens just after the question, the loop finds the call in the queue before it sleeps again.
        self._posted.append((fn, args))
        if not self._awake and is_urgent():
            self._wake()

    def stop(self) -> None:
        """Make `run` return after the current iteration. A signal handler may call it, too."""
        self._stopped = True
        if not self._awake:
            self._wake()

    def _wake(self) -> None:
        self._awake = True
        # A full socket will wake the loop anyway, and a closed one means that the loop has ended.
        with contextlib.suppress(OSError):
            self._wake_out.send(b"\0")

    # -- for the loop's thread

    def call_later(self, delay_s: float, fn: Callable[[], None]) -> Timer:
        """Call `fn` after `delay_s` seconds."""
        return self._timers.add(Timer(now() + delay_s, fn, None))

    def every(self, interval_s: float, fn: Callable[[], None]) -> Timer:
        """Call `fn` every `interval_s` seconds. After a pause it is called once, however many calls were missed."""
        return self._timers.add(Timer(now() + interval_s, fn, interval_s))

    def watch(self, sock: socket.socket, before: int, after: int, who: Watched) -> None:
        """Change the events of `sock` that are reported to `who` from the mask `before` to `after`. 0 means none."""
        if not before:
            self._selector.register(sock, after, who)
        elif not after:
            self._selector.unregister(sock)
        else:
            self._selector.modify(sock, after, who)

    def connect(
        self,
        address: tuple[str, int],
        timeout_s: float = 1.0,
        bind_host: str | None = None,
        encrypt: Encrypt | None = None,
    ) -> Connection:
        """Open a connection to `address`, from `bind_host` if given. `encrypt` wraps it in TLS. Returns at once.

        If it opens, its `on_open` is called, then `on_payload` for each frame, and `on_close` at the end. If it does
        not open within `timeout_s`, only `on_close` is called, and `reason` says why.
        """
        connection = Connection(self, None, format_address(*address), PEER_FRAME_BYTES_MAX)
        connection.dial(address, timeout_s, bind_host, encrypt)
        return connection

    def run(self) -> None:
        """Handle sockets, timers and posted calls until `stop` is called."""
        while not self._stopped:
            self.turn()

    def turn(self, timeout_s: float | None = None) -> None:
        """Run one iteration of the event loop: handle the ready sockets, the posted calls and timers, the deferred work
        and `on_turn`, and then send the buffered output.

        If there is nothing to do, first wait for at most `timeout_s` seconds (None: no limit).
        """
        self._awake = False
        posted = self._posted
        if posted or self._deferred or self.dirty or self._stopped:
            timeout_s = 0
        elif self._deferred_long:
            wait_s = self.long_requests.wait_s(now())
            timeout_s = wait_s if timeout_s is None else min(timeout_s, wait_s)
        events = self._selector.select(timeout_s)
        self._awake = True
        began_at = now()
        previous_at = self.turned_at
        self.turned_at = began_at
        if began_at - previous_at > PAUSE_S:
            self._settled_at = began_at + SETTLE_S
            self.arrived_at = previous_at
        elif began_at > self._settled_at:
            self.arrived_at = began_at
        if events:
            self._dispatch(events)
            if GATHER_SHARE * self._turn_s > GATHER_S:
                self._gather(began_at + GATHER_SHARE * min(self._turn_s, PAUSE_S))
            elif len(events) >= BUSY_EVENTS:
                self._gather(began_at + GATHER_S)
        if posted:
            for _ in range(len(posted)):
                fn, args = posted.popleft()
                fn(*args)
        if self._deferred:
            self._run_deferred(self._deferred, list(self._deferred))
        for fn in self.on_turn:
            fn()
        if self.dirty:
            self.flush()
        if self._deferred_long:
            self._run_long()
        turn_s = self._turn_s = now() - began_at
        if turn_s > self.longest_turn_s or began_at > self._longest_expires_at:
            self.longest_turn_s = turn_s
            self._longest_expires_at = began_at + TURN_KEPT_S

    def _dispatch(self, events: list[tuple[selectors.SelectorKey, int]]) -> None:
        """Handle the socket `events`: all those from members, and those from clients until SLICE_S has passed. The
        remaining clients are deferred."""
        checked_at = time.monotonic()
        ends_at = checked_at + SLICE_S
        share_s = SLICE_S if len(events) == 1 else SHARE_S
        for key, mask in events:
            who: Watched = key.data
            # Time is up, so clients must wait. Only the connection of a member has an `on_payload`.
            if checked_at > ends_at and isinstance(who, Connection) and who.on_payload is None:
                # If other work is already deferred for it, the event is not lost: the selector reports it again.
                self._deferred.setdefault(who, partial(who.on_events, mask))
                continue
            self._slice_ends_at = checked_at + share_s
            try:
                who.on_events(mask)
            except Exception as error:
                self._failed(who, error)
            checked_at = time.monotonic()

    def _gather(self, stop_at: float) -> None:
        """Handle the input that has arrived during this iteration, so that its writes join the same batch and share its
        fsync. Never blocks."""
        # The selector reports events that are skipped here again in the next iteration.
        while (events := self._selector.select(0)) and now() < stop_at:
            self._dispatch(events)

    def defer(self, connection: Connection, fn: Callable[[], None], long_cost: int = 0) -> None:
        """Call `fn`, which continues the work for `connection`, once older deferred work has had its time. A long
        request gives its `long_cost`. It has its own queue, so that short work never waits for all long requests."""
        if long_cost:
            self._deferred_long[connection] = fn
            self._long_costs[connection] = long_cost
        else:
            self._deferred[connection] = fn

    def unserved(self) -> set[object]:
        """The connections whose input waits for the loop: it is deferred, or has not been read yet."""
        unread = [key.data for key, mask in self._selector.select(0) if mask & EVENT_READ]
        return {*self._deferred, *self._deferred_long, *unread}

    @property
    def slice_is_over(self) -> bool:
        """Whether the client that is being served has used up its time (SHARE_S, or SLICE_S if it is alone), and must
        let the loop go on."""
        return time.monotonic() > self._slice_ends_at

    def _run_long(self) -> None:
        """Decode the next long request, unless small ones must finish first."""
        began_at = now()
        self.long_requests.worked(self.turned_at, began_at)
        if not self.long_requests.wait_s(began_at):
            waiting = self._deferred_long
            self._run_deferred(waiting, turn_order(self._long_turn, waiting, self._long_costs.__getitem__))
            self._long_costs = {connection: self._long_costs[connection] for connection in waiting}
            self._long_turn += 1
            self.long_requests.decoded(began_at, now())
            self.post(lambda: None)  # the request needs another iteration, for `on_turn`

    def _run_deferred(self, deferred: dict[Connection, Callable[[], None]], order: list[Connection]) -> None:
        """Do deferred work in this `order`, for about SLICE_S. The rest waits for the next iteration."""
        checked_at = time.monotonic()
        ends_at = checked_at + SLICE_S
        share_s = SLICE_S if len(deferred) == 1 else SHARE_S
        for connection in order:
            self._slice_ends_at = checked_at + share_s
            try:
                deferred.pop(connection)()
            except Exception as error:
                self._failed(connection, error)
            checked_at = time.monotonic()
            if checked_at > ends_at:
                return

    def flush(self) -> None:
        """Send the buffered output of all connections. If that takes longer than SLICE_S, the remaining event
        streams wait for the next flush. Replies and messages to members never wait."""
        connections = self.dirty
        self.dirty = []
        slice_ends_at = time.monotonic() + SLICE_S
        for connection in connections:
            if connection.stream is not None and time.monotonic() > slice_ends_at:
                self.dirty.append(connection)
                continue
            try:
                connection.flush()
            except Exception as error:
                self._failed(connection, error)

    def _failed(self, who: Watched, error: Exception) -> None:
        """The handler of `who` has raised `error`. End only that connection, unless the whole state may be wrong."""
        if isinstance(error, InvariantError | Fatal):
            raise error
        log_exception("unhandled exception in the handler for %s", who)
        if isinstance(who, Connection):
            who.end("internal error")

    def on_events(self, mask: int) -> None:
        """Another thread has woken the loop."""
        with contextlib.suppress(BlockingIOError):
            self._wake_in.recv(4096)

    def close(self) -> None:
        """Close all connections and listeners. May be called twice."""
        if self._closed:
            return
        self._closed = True
        self._stopped = True
        self._timers.close()
        for key in list(self._selector.get_map().values()):
            if key.data is not self:
                key.data.close()
        self._selector.close()
        self._wake_in.close()
        self._wake_out.close()
        self._posted.clear()

    def __enter__(self) -> Loop:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
