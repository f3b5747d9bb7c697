"""The HTTP server of the Consul gateway: connections, their limits, and access control.

Invariants:
- A request with a wrong `Host`, `Origin` or token is refused as soon as its headers are in. Its body is not kept.
  Only a GET of the OPEN_PATHS needs no token.
- A connection handles one request at a time, and reads ahead only about AHEAD_BYTES_MAX.
- Idle connections can't lock others out. A full server closes the connection that has been idle the longest, and
  prefers those that never sent a valid request with the token.
- If a caller hangs up, its blocking query stops waiting. Its write is still completed, as in Consul.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import resource
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from ddb.errors import DdbError, Forbidden, TooLarge
from ddb.net.aio_reads import SharedBufferProtocol
from ddb.net.http import HttpError, HttpParser, Request, Response, render
from ddb.net.http_api import refuse_foreign_origin
from ddb.tools.consul.api import UNKNOWN, text

log = logging.getLogger(__name__)

BODY_BYTES_MAX: Final = 512 << 10
CONNECTIONS_MAX: Final = 4096
DESCRIPTORS_KEPT: Final = 128  # file descriptors reserved for connections to the cluster, and for accepting new ones
# The memory limit for the requests and unsent responses of all connections. Beyond it, callers get the error FULL.
HELD_BYTES_MAX: Final = 128 << 20
# A message up to this size is exempt from HELD_BYTES_MAX, so that sessions can always be renewed.
SMALL_BYTES: Final = 16 << 10
# While a request is handled, the server reads about this many bytes of the following requests, and then pauses. It must
# keep reading to notice that the caller has hung up.
AHEAD_BYTES_MAX: Final = 64 << 10
STALL_S: Final = 30.0  # close a connection that makes no progress for this long within a request or a response
# After a refusal, the server waits this long for the caller to hang up, and then drops the connection.
LINGER_S: Final = 10.0
# Consul asks for no token at these paths, so some of its clients send none.
OPEN_PATHS: Final = ("/v1/status/leader", "/v1/status/peers")
TLS_HELLO: Final = b"\x16\x03"
TOO_LARGE: Final = f"Request body is too large, max size: {BODY_BYTES_MAX} bytes."  # OpenTofu matches this wording
FULL: Final = "The gateway holds too much data for other connections. Try again later."

Answer = Callable[[Request], Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class Guard:
    """Admits callers with the `token`, if there is one. A web page from another origin may write only if its host is in
    `allow_hosts`."""

    token: str | None = None
    allow_hosts: tuple[str, ...] = ()

    @property
    def host_names(self) -> set[str]:
        """The host names that a request's `Host` header may have."""
        return {name.lower().removesuffix(".") for name in ("localhost", socket.gethostname(), *self.allow_hosts)}

    def check(self, request: Request) -> None:
        """Raise Forbidden unless `request` is allowed."""
        if request.method not in ("GET", "HEAD"):
            refuse_foreign_origin(request, self.allow_hosts)
        if not self.trusts(request) and not _is_open(request):
            cause = "The token is wrong" if _token_of(request) else "There is no token"
            raise Forbidden(f"Permission denied. {cause}. Put the one from the gateway's file in CONSUL_HTTP_TOKEN.")

    def trusts(self, request: Request) -> bool:
        """Whether `request` has the token, or the gateway has none."""
        return self.token is None or hmac.compare_digest(_token_of(request).encode(), self.token.encode())


def _token_of(request: Request) -> str:
    return request.query.get("token") or request.headers.get("x-consul-token") or request.token or ""


def _is_open(request: Request) -> bool:
    """Whether `request` needs no token. It may have no body, with which a stranger could fill the gateway's memory."""
    has_body = request.headers.get("content-length", "0") != "0" or "transfer-encoding" in request.headers
    return request.method == "GET" and request.path in OPEN_PATHS and not has_body


class Limiter:
    """Keeps the number of connections, and the memory that they hold, within the server's limits."""

    def __init__(self) -> None:
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.connections_max = CONNECTIONS_MAX
        if descriptors_max != resource.RLIM_INFINITY:
            self.connections_max = min(CONNECTIONS_MAX, max(descriptors_max - DESCRIPTORS_KEPT, descriptors_max // 2))
        self._held: dict[asyncio.Transport, int] = {}
        self._held_bytes = 0
        self._new: dict[asyncio.Transport, None] = {}  # connections without a trusted request yet, oldest first
        self._idle: dict[asyncio.Transport, None] = {}  # connections between two requests, oldest first

    def admit(self, connection: asyncio.Transport) -> bool:
        """Register a new `connection`. If the server is full, close an idle one to make room. Returns False if all are
        busy."""
        if len(self._held) >= self.connections_max:
            victim = next(iter(self._new or self._idle), None)
            if victim is None:
                return False
            self.remove(victim)
            victim.abort()
        self._held[connection] = 0
        self._new[connection] = None
        return True

    def remove(self, connection: asyncio.Transport) -> None:
        self.note_busy(connection)
        self._held_bytes -= self._held.pop(connection, 0)

    def note_busy(self, connection: asyncio.Transport) -> None:
        self._new.pop(connection, None)
        self._idle.pop(connection, None)

    def note_idle(self, connection: asyncio.Transport) -> None:
        if connection in self._held and connection not in self._new:
            self._idle[connection] = None

    def hold(self, connection: asyncio.Transport, size_bytes: int) -> bool:
        """Record that `connection` now uses `size_bytes` of memory. Returns False if the connection is closed, or if
        that is more than SMALL_BYTES while the other connections have used up HELD_BYTES_MAX."""
        if connection not in self._held:
            return False
        others_bytes = self._held_bytes - self._held[connection]
        self._held[connection] = size_bytes
        self._held_bytes = others_bytes + size_bytes
        return size_bytes <= SMALL_BYTES or others_bytes < HELD_BYTES_MAX


class Connection(SharedBufferProtocol):
    """One caller's connection. A task answers its requests in order."""

    def __init__(self, answer: Answer, guard: Guard, limiter: Limiter) -> None:
        self._answer = answer
        self._guard = guard
        self._limiter = limiter
        self._parser: HttpParser | None = HttpParser(BODY_BYTES_MAX, guard.host_names, needs_length=False)
        self._requests: deque[Request | bytes] = deque()
        # Wakes the task: set when input arrives or ends, when an answer is ready, and when the output has been sent.
        self._changed = asyncio.Event()
        self._has_hung_up = False
        self._ahead_bytes = 0  # bytes received since the queue of requests was last empty

    # --- what asyncio calls -----------------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport: asyncio.Transport = transport
        transport.set_write_buffer_limits(0)
        self._task = asyncio.create_task(self._serve(self._limiter.admit(transport)))

    def data_received(self, data: bytes) -> None:
        if self._parser is not None:
            if data.startswith(TLS_HELLO) and not len(self._parser):
                self._parser.error = HttpError(400, "The gateway speaks HTTP, not HTTPS.")
            self._requests += self._parser.feed(data)
            self._ahead_bytes += len(data)
            if self._requests and self._ahead_bytes > AHEAD_BYTES_MAX:
                self._transport.pause_reading()
            self._changed.set()

    def eof_received(self) -> bool:
        self._has_hung_up = True
        self._changed.set()
        return True  # a caller that only shuts down its sending side still gets its answers

    def connection_lost(self, error: Exception | None) -> None:
        self._limiter.remove(self._transport)
        self.eof_received()

    def resume_writing(self) -> None:
        self._changed.set()

    # --- the task ---------------------------------------------------------------------------------------------------

    async def _serve(self, is_admitted: bool) -> None:
        try:
            if is_admitted:
                await self._serve_requests()
            else:
                await self._refuse(HttpError(429, "The gateway has too many connections. Start another one for more."))
        except OSError:
            pass  # the caller has stalled, or is gone
        finally:
            self._transport.abort()

    async def _serve_requests(self) -> None:
        try:
            while await self._serve_one():
                self._limiter.note_idle(self._transport)
        except DdbError as error:
            await self._refuse(error)

    async def _serve_one(self) -> bool:
        """Answer the next request. Returns whether another may follow. Raises a DdbError to refuse the connection."""
        request = await self._receive()
        if request is None:
            return False
        if self._guard.trusts(request):  # a full server may close a stranger's connection even during a request
            self._limiter.note_busy(self._transport)
        try:
            response = await self._respond(request)
        except Exception:
            log.exception("Internal error while handling a request")
            response = text(500, f"{UNKNOWN} This is a bug in ddb, and the gateway's log has the details.")
        if not self._limiter.hold(self._transport, len(response.body or b"")):
            response = text(429, FULL) if request.method == "GET" else text(500, f"{UNKNOWN} {FULL}")
        self._transport.write(render(response, request))
        del response
        await self._flush()
        return request.keep_alive

    async def _respond(self, request: Request) -> Response:
        """The response to `request`. A blocking query gets it at once if its caller hangs up."""
        if request.method != "GET" or "index" not in request.query:
            return await self._answer(request)
        answering = asyncio.ensure_future(self._answer(request))
        answering.add_done_callback(lambda _: self._changed.set())
        while not (answering.done() or self._has_hung_up):
            await self._wait(None)
        # The caller has hung up, so ask again without waiting. The inserted `wait` wins because it comes first.
        if answering.cancel():
            return await self._answer(replace(request, target=request.target.replace("?", "?wait=1ns&", 1)))
        return answering.result()

    async def _receive(self) -> Request | None:
        """The next request, or None if the caller has hung up. Raises a DdbError if the request is malformed, forbidden
        or too large."""
        parser = self._parser
        assert parser is not None
        while True:
            if self._requests:
                request = self._requests.popleft()
                if isinstance(request, bytes):  # the parser asks us to send an interim "100 Continue"
                    self._transport.write(request)
                    continue
                self._check(request, len(request.body))
                self._resume()
                return request
            if parser.error is not None:
                raise parser.error
            if self._has_hung_up:
                return None
            self._check(parser.head, len(parser))
            self._resume()
            await self._wait(STALL_S if len(parser) else None)

    def _check(self, request: Request | None, size_bytes: int) -> None:
        if request is not None:
            self._guard.check(request)
        if not self._limiter.hold(self._transport, size_bytes):
            raise HttpError(429, FULL)

    def _resume(self) -> None:
        if not self._requests and not self._has_hung_up:
            self._ahead_bytes = 0
            self._transport.resume_reading()

    async def _wait(self, timeout_s: float | None) -> None:
        self._changed.clear()
        async with asyncio.timeout(timeout_s):
            await self._changed.wait()

    async def _flush(self) -> None:
        """Wait until the response is sent. Raises TimeoutError if the caller reads none of it for STALL_S."""
        while unsent := self._transport.get_write_buffer_size():
            try:
                await self._wait(STALL_S)
            except TimeoutError:
                if self._transport.get_write_buffer_size() == unsent:
                    raise

    async def _refuse(self, error: DdbError) -> None:
        """Answer with `error`, and discard the rest of the input. If the connection closed with unread input, the
        caller would get a reset instead of the answer."""
        self._parser = None
        self._requests.clear()
        self._limiter.hold(self._transport, 0)
        status = error.status if isinstance(error, HttpError) else 403
        response = text(413, TOO_LARGE) if isinstance(error, TooLarge) else text(status, error.message)
        self._transport.write(render(response, None))
        self._transport.write_eof()
        self._resume()
        async with asyncio.timeout(LINGER_S):
            while not self._has_hung_up:
                await self._wait(None)
