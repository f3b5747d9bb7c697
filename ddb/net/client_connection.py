"""A client's connection: requests come in as frames, lines or HTTP, and replies leave in the order of the requests.

The first bytes choose the dialect (dialects.py). A dialect has a parser, which cuts the input into messages, and a
kind of *responder*, which turns a reply into bytes (responders.py). If the first byte starts a TLS handshake, the
socket is wrapped in TLS and the first decrypted bytes choose.

Each request gets a responder in the queue `pending`, and the service gives it the reply, now or later. The finished
replies at the head of the queue are sent together at the end of the loop's iteration. Instead of replying, the service
may turn the connection into a stream (`Responder.open`), or take it over because a member has connected (`hand_over`).

Invariants:
- If the client has gone, a reply takes no memory.
- A connection that has ended schedules no more work.
- A connection is paused while its queue is full or its client doesn't read. TCP then slows the client (backpressure).
- A request that waits for its reply, for example while there is no leader, counts towards the server's memory limit.
- A client that asked for heartbeats (heartbeats.py) may give up on this node before its request times out. Once it has
  closed the connection, its writes that still wait are dropped. Otherwise they could overwrite newer values that the
  client has since written through another node.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, Protocol
from weakref import WeakSet

from ddb.errors import BadFrame, BadRequest, DdbError, Fatal, InvariantError, Overloaded, Unauthorized
from ddb.net import dialects, http
from ddb.net.access import Access, HttpHosts
from ddb.net.connection import LARGE_BYTES, PEER_FRAME_BYTES_MAX, Connection, prepare_for_peer
from ddb.net.dialects import Dialect
from ddb.net.http import HttpParser
from ddb.net.limits import Limiter
from ddb.net.loop import Loop
from ddb.net.responders import Api, BaseResponder, FrameResponder, HttpResponder, LineResponder, internal
from ddb.net.streams import Stream
from ddb.protocol.operations import Ordering
from ddb.protocol.phrases import CLOSED_BY_PEER, ONLY_ENCRYPTED, UNKNOWN_AUTHORITY
from ddb.protocol.request_size import LONG_BYTES, values_in
from ddb.strict_json import decode, encode
from ddb.wire import FrameBuffer, LineBuffer

PLAIN_REFUSED: Final = (
    f"This server {ONLY_ENCRYPTED} and requires credentials. With ddb, pass `--credentials FILE`. With curl, use an "
    "https:// address, `--cacert` and a token, as shown in docs/security.md."
)
INSTEAD_OF_NC: Final = (
    " With nc, run `nc -U DATA-DIR/ddb.sock` on the server's host. From elsewhere, use "
    "`openssl s_client -quiet -connect HOST:PORT` and send `help`."
)
# Another member's first request starts with these bytes. A server admits members even when it is full.
MEMBER: Final = b'{"op":"peer",'
REGISTRATION: Final = b'{"op":"register",'

TLS_HANDSHAKE: Final = 0x16  # the first byte that a TLS client sends
HELLO_HEAD_BYTES: Final = 9  # the TLS record header (5 bytes), and the ClientHello's type and length (4)
HELLO_BYTES_MAX: Final = 1 << 14
# A server that requires TLS refuses a client whose connection holds more memory than this before it has authenticated.
UNAUTHENTICATED_BYTES_MAX: Final = 64 << 10
ID_BYTES_MAX: Final = 8192  # the longest `id` of a request; it stays in memory until the reply is sent

# Long input is parsed in pieces of this size, so that the connection can pause between them. One piece takes a few
# milliseconds if the messages are tiny.
PIECE_BYTES: Final = 1 << 13
HTTP_PIECE_BYTES: Final = 1 << 10  # takes the place of PIECE_BYTES if the input is HTTP
REQUEST_BYTES: Final = 500  # the estimated memory of a waiting request, not counting its message
VALUE_BYTES: Final = 100  # the estimated memory of each decoded JSON value in a request
# A connection reports its memory to the limiter again once its waiting requests exceed the last report by this much.
UNCOUNTED_BYTES: Final = 16 << 10

Parser = FrameBuffer | LineBuffer | HttpParser

type Responder = BaseResponder[ClientConnection]
"""The responder that a service gets, in any dialect."""


class Service(Api, Protocol):
    """The application behind a server."""

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        """Handle `request`, and give `responder` the reply, now or later. A DdbError raised here becomes the reply."""


class ClientConnection(Connection):
    """The server's side of a connection with one client: it parses requests, and sends their replies in order."""

    __slots__ = (
        "_awaited",
        "_finishing",
        "_interrupted",
        "_is_arriving",
        "_long_bytes",
        "_long_cost",
        "_make_responder",
        "_member",
        "_output_bytes_max",
        "_plain_members",
        "_recv_flags",
        "_start",
        "_unread",
        "_waiting_bytes",
        "accepted_at",
        "access",
        "arrived_at",
        "has_heartbeats",
        "held_bytes",
        "hosts",
        "idle_sweeps",
        "is_encrypted",
        "is_local",
        "limiter",
        "limits",
        "ordering",
        "pending",
        "service",
        "stream",
        "user",
    )

    loop: Loop

    def __init__(
        self,
        loop: Loop,
        sock: socket.socket,
        peer: str,
        *,
        service: Service,
        access: Access,
        hosts: HttpHosts,
        limiter: Limiter[ClientConnection],
        plain_members: WeakSet[Connection],
    ) -> None:
        super().__init__(loop, sock, peer, limiter.limits.frame_bytes_max)
        self.service = service
        self.access = access
        self.hosts = hosts
        self.limiter = limiter
        self.limits = limiter.limits

        # The client
        self.is_local = sock.family == socket.AF_UNIX
        self.is_encrypted = self.is_local  # nobody can eavesdrop on the Unix socket
        self.user: int | None = None  # the id of the authenticated user
        self.ordering: Ordering | None = None  # the kind of the request that began last (request_order.py)
        self.accepted_at = loop.now()
        self._member: Connection | None = None  # the connection that has replaced this one, after `hand_over`
        self._plain_members = plain_members  # the server's set of member connections without TLS

        # Input. OpenSSL must see a handshake from its first byte. So if the client may use TLS, the first `recv` only
        # peeks, and leaves the bytes in the socket.
        may_encrypt = access.encrypt is not None and not self.is_local
        self._recv_flags = socket.MSG_PEEK if may_encrypt else 0
        self.parser: Parser | None = None  # chosen by the client's first bytes
        self._start = b""  # those bytes, while they are too few to choose
        self.arrived_at = loop.arrived_at  # the earliest time at which the current requests may have arrived
        self._unread: Iterator[Any] = iter(())  # the messages of the last recv that wait while the connection is paused
        self._long_bytes = 0  # the length of the first of those, if it is a long one that waits for its turn
        self._long_cost = 0  # its estimated size after decoding
        self._awaited: Responder | None = None  # later requests are not handled until this one has its reply
        self._is_arriving = False  # part of a request has arrived since the last heartbeat was due
        self._interrupted = False  # `_handle` must stop after the current message
        self._finishing = False  # the connection takes no more requests, and closes after the last reply

        # Output
        self._make_responder: type[Responder] = FrameResponder
        self.pending: deque[Responder] = deque()
        self.stream: Stream | None = None  # set by `Responder.open`
        self.has_heartbeats = False
        self._output_bytes_max = self.limits.output_bytes_max

        # Accounting
        self.held_bytes = 0  # this connection's memory, as last reported to the limiter
        self._waiting_bytes = 0  # the memory of the requests in `pending`
        self.idle_sweeps = 0  # how often the server has called `sweep` since the last input or output

    # -- the first bytes

    def _open(self, data: bytes) -> bytes:
        """Choose the dialect and its parser from the client's first bytes. Returns the input for that parser. There is
        none if `data` was only peeked at, if more is needed to choose, or if the client is refused."""
        if self._recv_flags:  # `data` was only peeked at, so it will be read again
            if data[0] == TLS_HANDSHAKE:
                self._check_hello(data)
            else:
                self._recv_flags = 0
            return b""
        data = (self._start + data).lstrip(dialects.BLANK)
        dialect = dialects.choose(data, self.ended)
        self._start = data if dialect is None else b""
        if dialect is None:
            self._make_responder = HttpResponder  # for the error, if the rest of the line never comes
            return b""
        if dialect is Dialect.UNKNOWN:
            if data[0] == TLS_HANDSHAKE:
                self.access.on_mismatch(self.peer)
            self.send(dialects.UNKNOWN)
            self.close_when_flushed()
            return b""
        self._speak(dialect)
        if not self.is_encrypted and self.access.requires_tls():
            if REGISTRATION in data[:32]:
                self.access.on_mismatch(self.peer)
            if refusal := self.access.refusal():
                self._refuse(Unauthorized(refusal))
            elif dialect is Dialect.HTTP and (redirect := http.redirect_to_https(data, self.hosts.names)):
                self.send(redirect)
                self.close_when_flushed()
            else:
                advice = {Dialect.LINES: INSTEAD_OF_NC, Dialect.HTTP: http.BEHIND_PROXY}.get(dialect, "")
                self._refuse(Unauthorized(PLAIN_REFUSED + advice))
            return b""
        is_member = dialect is Dialect.FRAMES and MEMBER in data[:32]
        if not is_member and not self.limiter.admit(self, self.is_local):
            self._refuse(Overloaded("Too many connections; try again later or use another node."))
            return b""
        return data

    def _check_hello(self, data: bytes) -> None:
        """Start TLS, unless the client announces an oversized ClientHello. OpenSSL would allocate as much memory as is
        announced, before the client has authenticated."""
        assert self.sock is not None
        if len(data) >= HELLO_HEAD_BYTES:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            record_bytes = int.from_bytes(data[3:5], "big")
            # This length is valid only if the first record holds the 4-byte header of the ClientHello.
            hello_bytes = int.from_bytes(data[6:9], "big")
            if record_bytes >= 4 and hello_bytes <= HELLO_BYTES_MAX:
                self._start_tls()
            else:
                self.end("TLS ClientHello too large")
        elif self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1:
            # The header is incomplete. Tell the kernel not to report the socket as readable until all of it has
            # arrived.
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, HELLO_HEAD_BYTES)
        else:  # the kernel has reported an incomplete header anyway, so the client has closed the connection
            self.end(CLOSED_BY_PEER)

    def _start_tls(self) -> None:
        """Replace the plain socket with one that encrypts."""
        assert self.sock is not None and self.access.encrypt is not None
        self._recv_flags = 0
        plain = self.sock
        self.loop.watch(plain, self._interest, 0, self)
        self._interest = 0
        self.sock = None
        try:
            self.sock = self.access.encrypt(plain)
        except OSError:
            self.end(CLOSED_BY_PEER)
            return
        self.is_encrypted = True
        self.watch()

    def _speak(self, dialect: Dialect) -> None:
        limit = self.limits.frame_bytes_max
        if dialect is Dialect.FRAMES:
            self.parser = FrameBuffer(limit)
            self._make_responder = FrameResponder
        elif dialect is Dialect.LINES:
            self.parser = LineBuffer(limit)
            self._make_responder = LineResponder
        else:
            self.parser = HttpParser(limit, self.hosts.names)
            self._make_responder = HttpResponder

    # -- requests

    def receive(self, data: bytes) -> None:
        self.idle_sweeps = 0
        if self.stream is not None:
            return
        parser = self.parser
        if parser is None:
            data = self._open(data)
            if not data:
                return
            parser = self.parser
            assert parser is not None
        self.arrived_at = self.loop.arrived_at
        piece_bytes = HTTP_PIECE_BYTES if type(parser) is HttpParser else PIECE_BYTES
        self._handle(iter(parser.feed(data)) if len(data) <= piece_bytes else _piecewise(parser, data, piece_bytes))
        if self.has_heartbeats:
            self._is_arriving = len(parser) > 0
            # If this process was paused, the client may have sent a write, given up, and closed the connection in the
            # meantime. Check for that now: by the next iteration of the loop, the write would have begun.
            if self.arrived_at < self.loop.turned_at and self._is_at_end_of_input():
                self.receive_end()

    def receive_part(self) -> None:
        self._is_arriving = True

    def _is_at_end_of_input(self) -> bool:
        """Whether the client has closed the connection, and all its input was read."""
        try:
            # Peek at the raw socket, bypassing TLS.
            return self.sock is None or not socket.socket.recv(self.sock, 1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)

    def receive_end(self) -> None:
        """Handle the end of the client's input.

        A client that has only shut down its sending side (`echo … | nc`) still gets its replies and events. For a
        client with heartbeats, the end of input means that it has given up, so the connection ends at once.
        """
        if self.closed:  # the connection is already closing, and ends when its output has been sent
            return
        if self._start and (data := self._open(b"")):  # the input has ended inside its first line
            self.receive(data)
        if self.parser is None or self.has_heartbeats:
            self.end(CLOSED_BY_PEER)
            return
        if self.stream is not None:
            return
        self._handle(iter(self.parser.finish()))
        self.finish()

    def _handle(self, messages: Iterator[Any]) -> None:
        """Pass `messages` to the service. Pause, and keep the rest for later, if too many requests are unanswered, too
        much output waits, a request must finish first, or this client has used up its time slice."""
        # Every request runs through this loop, so these attributes are looked up only once.
        pending = self.pending
        request = self.service.request
        make_responder = self._make_responder
        in_flight_max = self.limits.in_flight_max
        for message in messages:
            if message is not None:
                body = message.body if type(message) is http.Request else message
                # A long request may be slow to decode, so it waits for its turn (`Loop.defer`).
                if len(body) > LONG_BYTES and not self._long_bytes and not self.ended:
                    self._long_bytes = len(body)
                    self._long_cost = len(body) + VALUE_BYTES * values_in(body)
                    self._pause(chain([message], messages))
                    self._account()
                    return
                self._long_bytes = 0
                responder = make_responder(self)
                pending.append(responder)
                try:
                    content = decode(message) if make_responder is FrameResponder else responder.translate(message)
                    if content is not None:
                        if "id" in content:
                            id = encode(content["id"])
                            if len(id) > ID_BYTES_MAX:
                                raise BadRequest(f"`id` exceeds the limit of {ID_BYTES_MAX} bytes.")
                            responder.added = b'"id":%b' % id
                        request(content, responder)
                except DdbError as error:
                    responder.fail(error)
                except InvariantError, Fatal:
                    raise
                except Exception:
                    responder.fail(internal())
                if responder.out is None:
                    self._hold(responder, message)
            if self._interrupted or len(pending) >= in_flight_max or self.loop.slice_is_over:
                self._pause(messages)
                return
        assert self.parser is not None
        if self.parser.error is not None:
            self._refuse(self.parser.error)
        elif self.held_bytes or len(self.parser):
            self._account()

    # -- backpressure

    def await_reply(self, responder: Responder) -> None:
        """Handle no other request until `responder` has its reply."""
        self._awaited = responder
        self._interrupted = True

    @property
    def _awaits_reply(self) -> bool:
        return self._awaited is not None and self._awaited.out is None

    @property
    def takes_more(self) -> bool:
        """Whether the output is below its limit, so that a reply of any size may be added."""
        return self.output_bytes <= self._output_bytes_max

    def _pause(self, unread: Iterator[Any]) -> None:
        """Stop reading, and keep the `unread` messages for `_resume`."""
        self._interrupted = False
        # A member has taken the socket over (`hand_over`), so the remaining messages go to its connection.
        if self._member is not None:
            for payload in filter(None, unread):
                if self._member.on_payload is not None:
                    self._member.on_payload(payload)
            self._member.receive(b"")
        if self.sock is None or self._finishing:
            return
        self._unread = unread
        self._paused = True
        self.watch()
        self.mark_dirty()  # `flush` decides when to resume

    def _can_resume(self) -> bool:
        """Whether a paused connection may handle requests again: its unanswered requests and its unsent output are at
        most half of their limits, and it awaits no reply (`await_reply`)."""
        return (
            not self._awaits_reply
            and len(self.pending) <= self.limits.in_flight_max // 2
            and self.output_bytes <= self._output_bytes_max // 2
        )

    def _resume(self) -> None:
        """Handle the messages that have waited, and start reading again."""
        if self._can_resume() and self._paused and not self._finishing and self.sock is not None:
            self._paused = False
            if self._long_bytes and self.has_heartbeats and self._is_at_end_of_input():
                self.receive_end()  # the client has given up while its request waited
            elif self.stream is None:
                self._handle(self._unread)
            self.watch()
        if self.stream is not None:
            self.stream.resume()
            self.flush()  # at once, so that sending counts towards this client's time slice and no output piles up

    # -- replies

    def replied(self, out_bytes: int) -> None:
        """Add the length of a finished reply to `output_bytes`, and schedule a flush. Stop handling requests if too
        much output waits."""
        if self.sock is None:
            return
        self.output_bytes += out_bytes
        if not self._dirty:  # `mark_dirty`, inlined
            self._dirty = True
            self.loop.dirty.append(self)
        if self.output_bytes > self._output_bytes_max or (out_bytes > LARGE_BYTES and self.loop.slice_is_over):
            self._interrupted = True

    def send(self, data: bytes) -> None:
        """Send `data`, which is not a reply, after the replies to all earlier requests."""
        self._collect()
        if self.pending:
            placeholder = FrameResponder(self)
            placeholder.out = data
            self.pending.append(placeholder)
            self.replied(len(data))
        else:
            super().send(data)

    def send_if_client_waits(self, heartbeat: bytes, is_unserved: bool) -> None:
        """Send `heartbeat` if the client is waiting for this node: a request of it is unanswered or still arriving,
        or the connection `is_unserved`. The heartbeat skips the queue of pending replies."""
        is_arriving = self._is_arriving
        self._is_arriving = False
        if (self.pending or is_arriving or is_unserved) and not self._blocked:
            super().send(heartbeat)

    def flush(self) -> None:
        self._collect()
        if self._finishing and not self.pending and self.stream is None:
            self.closed = True
        before = self.output_bytes
        Connection.flush(self)  # quicker than `super()`
        if self.sock is None:  # it has ended, so nothing can resume it
            return
        if self.output_bytes < before or not before:
            self.idle_sweeps = 0
        if (self._paused and not self._finishing and self._can_resume()) or (self.stream and self.stream.is_ready):
            self.loop.defer(self, self._resume, self._long_cost if self._long_bytes else 0)
        if self._blocked or self.held_bytes or self.output_bytes > LARGE_BYTES:
            self._account()

    def _collect(self) -> None:
        """Move the finished replies at the head of the queue to the output."""
        pending = self.pending
        while pending:
            out = pending[0].out
            if out is None:
                return
            responder = pending.popleft()
            self._waiting_bytes -= responder.request_bytes
            if responder is self._awaited:
                self._awaited = None
            self._out.append(out)

    # -- users and members

    @property
    def machine(self) -> str:
        """The name in the client's certificate, or an empty string."""
        return getattr(self.sock, "machine", "")

    @property
    def is_unauthenticated(self) -> bool:
        """Whether the client has yet to prove who it is."""
        if self.is_local:
            return False
        head = self.parser.head if isinstance(self.parser, HttpParser) else None
        if head is not None and head.token is not None and self.access.is_known(head.token):
            return False  # an HTTP request with a valid token, whose body is still arriving
        if not self.is_encrypted:
            return True
        return self.user is None and not self.access.admits(self.machine)

    def set_user(self, user: int | None) -> None:
        """Record that `user` has authenticated here. Raises Overloaded, and closes this connection, if that user has
        more connections than the server still has free."""
        if user != self.user:
            self.user = user
            if not self.is_local and self.limiter.has_too_many(user):
                self.finish()
                raise Overloaded(
                    "This user has too many open connections, leaving too few for other users. Close some of them."
                )

    def hand_over(self) -> Connection:
        """Turn this connection into one between members, because the client has introduced itself as a member. Returns
        the new `Connection`, which takes over the socket."""
        sock = self.sock
        parser = self.parser
        assert sock is not None and isinstance(parser, FrameBuffer)
        self.sock = None  # so that `end` doesn't close it
        if self._interest:
            self.loop.watch(sock, self._interest, 0, self)
        self.end("handed over")

        member = Connection(self.loop, sock, self.peer, PEER_FRAME_BYTES_MAX)
        self._member = member
        parser.raise_limit(PEER_FRAME_BYTES_MAX)
        member.parser = parser
        prepare_for_peer(sock)
        if not self.is_encrypted:
            self._plain_members.add(member)
        return member

    # -- memory and timeouts

    def _hold(self, responder: Responder, message: Any) -> None:
        """Count the memory of the request in `message`, which has to wait for its reply."""
        size = REQUEST_BYTES
        if type(responder) is HttpResponder:
            size += 2 * len(message.target)
            size += sum([VALUE_BYTES + len(name) + len(value) for name, value in message.headers.items()])
            message = message.body
        size += len(message)
        # A request that has not begun is kept as decoded JSON, so estimate the memory of its values.
        if self._awaited is responder:
            size += VALUE_BYTES * values_in(message)
        responder.request_bytes = size
        self._waiting_bytes += size
        if self._waiting_bytes > self.held_bytes + UNCOUNTED_BYTES:
            self._account()

    def _account(self) -> None:
        """Report this connection's memory to the limiter. If all connections together hold more than `held_bytes_max`,
        and this one more than its fair share, close others or refuse this client."""
        if self.sock is None:
            return
        limiter = self.limiter
        limits = self.limits
        held = (0 if self.parser is None else len(self.parser)) + self._waiting_bytes + self.stuck_bytes
        held += self._long_bytes
        limiter.held_bytes += held - self.held_bytes
        self.held_bytes = held
        if self._exceeds_unauthenticated_limit:
            self._refuse(Unauthorized("Too much data for an unauthenticated connection. Authenticate first."))
        fair_share = limits.held_bytes_max // limits.connections_max
        if held > fair_share and limiter.held_bytes > limits.held_bytes_max and not limiter.evict_for(self):
            self._refuse(Overloaded("The server's input buffers are full. Retry later or use another node."))

    @property
    def _exceeds_unauthenticated_limit(self) -> bool:
        # Don't refuse a client while one of its requests holds up the others: that request may be the `auth` that
        # authenticates it. A long request that waits for its turn has passed this check while it arrived.
        if self.held_bytes - self._long_bytes <= UNAUTHENTICATED_BYTES_MAX or self._awaits_reply:
            return False
        return self.access.requires_tls() and self.is_unauthenticated

    @property
    def stuck_bytes(self) -> int:
        """How much output can't be sent, because the socket is full or an earlier request has no reply yet."""
        is_stuck = self._blocked or (bool(self.pending) and self.pending[0].out is None)
        return self.output_bytes if is_stuck else 0

    @property
    def is_idle(self) -> bool:
        """Whether the client has sent nothing since the last call of `sweep`, and waits for no reply or event."""
        return self.idle_sweeps > 0 and not (self.pending or self._long_bytes) and self.stream is None

    def sweep(self, timeout_sweeps: int) -> None:
        """Close the connection if a half-received request or an unread reply has made no progress for more than
        `timeout_sweeps` calls. The server calls this at regular intervals."""
        self.idle_sweeps += 1
        if self.idle_sweeps <= timeout_sweeps:
            return
        if self.closed or (self._blocked and self.stuck_bytes):
            self.end("client is not reading replies")
        elif (self._start or (self.parser is not None and len(self.parser))) and not self._paused:
            self._refuse(BadFrame("Timed out waiting for the rest of the message."))

    # -- closing

    def _refuse(self, error: DdbError) -> None:
        """Send `error` after all other replies, and then close."""
        if not self._finishing and self.stream is None and self.sock is not None:
            responder = self._make_responder(self)
            self.pending.append(responder)
            responder.fail(error)
            self.finish()

    def finish(self) -> None:
        """Take no more requests, and close after the last reply."""
        self._finishing = True
        self._interrupted = True
        self._paused = True
        self.watch()
        self.mark_dirty()

    def end_stream(self) -> None:
        """Close after the last event."""
        self.stream = None
        self.finish()

    def end(self, reason: str) -> None:
        if not self.reason:
            if reason == UNKNOWN_AUTHORITY:
                self.access.on_mismatch(self.peer)
            self.limiter.remove(self)
            self.held_bytes = 0
            self._interrupted = True
            for responder in self.pending:
                # Mark the request as answered, so that nobody spends time on a reply.
                responder.out = responder.out or b""
                if self.has_heartbeats:
                    # The client has given up, so let its writes that have not begun time out.
                    responder.reply_by = 0.0
            # A connection, its responders and its stream refer to each other. Free their data now, because the garbage
            # collector counts objects and not bytes.
            self.pending.clear()
            self._unread = iter(())
            self._awaited = None
            self.parser = None
        # After `hand_over`, this object still delivers the messages that came with the member's introduction. Handling
        # one of them has failed, so end the member's connection.
        elif self._member is not None:
            self._member.end(reason)
        super().end(reason)


def _piecewise(parser: Parser, data: bytes, size: int) -> Iterator[Any]:
    """The messages that the long input `data` completes.

    It is parsed lazily, `size` bytes at a time, so that the connection can pause between pieces. A piece that completes
    no message yields None. The rest of a long frame is one piece, because it completes only one message.
    """

    def pieces() -> Iterator[bytes]:
        start = 0
        while start < len(data):
            stop = start + (max(size, parser.missing_bytes) if type(parser) is FrameBuffer else size)
            yield data[start:stop]
            start = stop

    return chain.from_iterable(parser.feed(piece) or [None] for piece in pieces())
