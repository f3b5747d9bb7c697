"""A client's connection: requests come in as frames, lines or HTTP, and replies leave in the order of the requests.

The first byte chooses the dialect (docs/protocol.md). A dialect is a parser, which cuts the stream into messages, and a
kind of responder, which turns replies into bytes (net/replies.py). If the first byte begins a TLS handshake, the socket
is replaced by one that encrypts, and the first byte inside chooses.

Each request has its responder in the queue `pending`. Replies at the head of the queue leave together at the end of the
turn. If the queue is full, or the client does not read its replies, the connection is not read, and TCP makes the
client wait. A request that waits for its reply, for example because there is no leader, counts among what the server
holds for all connections. If that is too much, the connection takes no more requests.

Another member introduces itself like a client. The node then takes the connection over (`hand_over`).
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from ddb.errors import BadFrame, BadRequest, DdbError, Fatal, InvariantError, Overloaded, Unauthorized
from ddb.net.connection import LARGE_BYTES, PEER_FRAME_BYTES_MAX, RECV_BYTES, Connection, prepare_for_peer
from ddb.net.http import HttpParser
from ddb.net.replies import HttpResponder, LineResponder, Responder, Stream, internal
from ddb.wire import VALUES_MAX, FrameBuffer, LineBuffer, decode, encode

if TYPE_CHECKING:
    from ddb.net.server import Server

Parser = FrameBuffer | LineBuffer | HttpParser

DIALECTS: Final = b"This port speaks frames (LENGTH LF JSON LF), lines (one JSON object, LF) and HTTP/1.1.\n"
TLS_HANDSHAKE: Final = 0x16
GREETING_BYTES_MAX: Final = 1 << 14
PLAIN_REFUSED: Final = (
    "This server takes only encrypted connections, from clients that have credentials: give ddb `--credentials FILE`, "
    "and curl an https:// address, `--cacert FILE` and a token."
)
STRANGER_BYTES_MAX: Final = 64 << 10  # that a closed server holds for a client before it knows who that is
ID_BYTES_MAX: Final = 8192  # of a request's `id`, which stays in memory until the reply
PIECE_BYTES: Final = 1 << 13  # are parsed at once: if they are full of tiny messages, that takes some milliseconds
HTTP_PIECE_BYTES: Final = 1 << 10  # the same for HTTP
REQUEST_BYTES: Final = 500  # about what a request takes in memory besides its message
VALUE_BYTES: Final = 100  # the same for each JSON value in it, while it is kept decoded
UNCOUNTED_BYTES: Final = 16 << 10  # of requests that wait, before the server is told
MEMBER: Final = b'{"op":"peer",'  # the first word of another member, which clients can't lock out


class ClientConnection(Connection):
    """An accepted connection. `state` belongs to the service. One that `is_local` came through the Unix socket. `user`
    is the id of who uses it; None while that is not known."""

    __slots__ = (
        "_awaited", "_finishing", "_interrupted", "_make_responder", "_member", "_output_bytes_max", "_recv_flags",
        "_unread", "_waiting_bytes",
        "accepted_at", "arrived_at", "held_bytes", "idle_sweeps", "is_encrypted", "is_local", "pending", "server",
        "state", "stream", "user",
    )  # fmt: skip

    _recv_bytes = RECV_BYTES

    def __init__(self, server: Server, sock: socket.socket, peer: str) -> None:
        super().__init__(server.loop, sock, peer, server.limits.frame_bytes_max)
        self.server = server
        self.parser: Parser | None = None  # the first byte chooses it
        self.pending: deque[Responder] = deque()
        self.state: Any = None
        self.is_local = self.is_encrypted = sock.family == socket.AF_UNIX
        may_encrypt = server.access.encrypt is not None and not self.is_local
        self._recv_flags = socket.MSG_PEEK if may_encrypt else 0  # at first, because TLS reads the socket itself
        self.user: int | None = None
        self.stream: Stream | None = None  # what the connection serves alone, once a responder was opened
        self.idle_sweeps = 0  # since anything came or left
        self.accepted_at = server.loop.now()
        self.arrived_at = server.loop.arrived_at  # when the present requests arrived, at the earliest
        self._make_responder: type[Responder] = Responder
        self._unread: Iterator[Any] = iter(())  # messages that wait for room in `pending`, all from one recv
        self._awaited: Responder | None = None  # later requests must wait for this reply
        self._interrupted = False  # `_handle` must stop and call `_look_again`
        self._finishing = False  # no more requests are taken, and the connection ends after the last reply
        self._member: Connection | None = None  # what has taken the place of this connection
        self.held_bytes = 0  # this connection's part of server.held_bytes
        self._waiting_bytes = 0  # of the requests in `pending`
        self._output_bytes_max = server.limits.output_bytes_max

    # -- input

    def receive(self, data: bytes) -> None:
        self.idle_sweeps = 0
        if self.stream is not None:
            return
        parser = self.parser
        if parser is None:
            if self._recv_flags:  # `data` is still to be read
                if data[0] == TLS_HANDSHAKE:
                    self._await_greeting(data)
                else:
                    self._recv_flags = 0
                return
            parser = self._choose_dialect(data[0])
            if parser is None:
                return
            if not self.is_encrypted and self.server.access.is_closed():
                self._refuse(Unauthorized(PLAIN_REFUSED))
                return
            if MEMBER not in data[:32] and self.server.refuses(self):
                self._refuse(Overloaded("Too many connections are open here; try again later, or another node."))
                return
        self.arrived_at = self.loop.arrived_at
        self._handle(_messages(parser, data))

    def _await_greeting(self, data: bytes) -> None:
        """A TLS client has begun with `data`. Its first 9 bytes say how long its greeting will be, and OpenSSL takes
        memory for all of that."""
        assert self.sock is not None
        if len(data) >= 9:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            if int.from_bytes(data[3:5], "big") >= 4 and int.from_bytes(data[6:9], "big") <= GREETING_BYTES_MAX:
                self._speak_tls()
            else:
                self.end("sent too long a greeting")
        elif self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 9)
        else:
            self.end("closed by the other side")

    def _speak_tls(self) -> None:
        """Let a socket that encrypts take the place of the plain one."""
        self._recv_flags = 0
        sock, encrypt = self.sock, self.server.access.encrypt
        assert sock is not None and encrypt is not None
        self.loop.watch(sock, self._interest, 0, self)
        self.sock, self._interest = None, 0
        try:
            self.sock = encrypt(sock)
        except OSError:
            self.end("closed by the other side")
            return
        self.is_encrypted = True
        self.watch()

    def receive_end(self) -> None:
        """The client sends no more. Its requests are still answered, and a stream goes on."""
        if self.stream is not None:
            return
        if self.parser is None:
            self.end("closed by the other side")
            return
        self._handle(iter(self.parser.finish()))
        self.finish()

    def _choose_dialect(self, first: int) -> Parser | None:
        limit = self.server.limits.frame_bytes_max
        if 0x31 <= first <= 0x39:  # a digit
            self.parser = FrameBuffer(limit)
        elif first == 0x7B:  # an opening brace
            self.parser = LineBuffer(limit)
            self._make_responder = LineResponder
        elif 0x41 <= first <= 0x5A:  # a capital letter
            self.parser = HttpParser(limit, self.server.host_names)
            self._make_responder = HttpResponder
        else:
            self.send(DIALECTS)
            self.close_when_flushed()
        return self.parser

    def _handle(self, messages: Iterator[Any]) -> None:
        """Pass `messages` to the service, as far as the limits allow."""
        pending, request, make_responder = self.pending, self.server.service.request, self._make_responder
        in_flight_max = self.server.limits.in_flight_max
        for message in messages:
            if message is not None:
                responder = make_responder(self)
                pending.append(responder)
                try:
                    content = responder.translate(message) if type(responder) is HttpResponder else decode(message)
                    if content is not None:
                        if "id" in content:
                            if len(id := encode(content["id"])) > ID_BYTES_MAX:
                                raise BadRequest(f"`id` has over {ID_BYTES_MAX} bytes; use a shorter one.")
                            responder.id = id
                        request(content, responder)
                except DdbError as error:
                    responder.fail(error)
                except (InvariantError, Fatal):
                    raise
                except Exception:
                    responder.fail(internal())
                if responder.out is None:
                    self._hold(responder, message)
            if self._interrupted or len(pending) >= in_flight_max or self.loop.slice_is_over:
                self._look_again(messages)
                return
        assert self.parser is not None
        if self.parser.error is not None:
            self._refuse(self.parser.error)
        elif self.held_bytes or len(self.parser):
            self._account()

    def _hold(self, responder: Responder, message: Any) -> None:
        """The request in `message` has to wait for its reply. Count the memory that it takes."""
        size = REQUEST_BYTES
        if type(responder) is HttpResponder:
            size += 2 * len(message.target) + sum([VALUE_BYTES + len(k) + len(v) for k, v in message.headers.items()])
            message = message.body
        size += len(message)
        if self._awaited is responder:  # it has not begun
            size += VALUE_BYTES * min(message.count(b",") + message.count(b"["), VALUES_MAX)
        responder.request_bytes = size
        self._waiting_bytes += size
        if self._waiting_bytes > self.held_bytes + UNCOUNTED_BYTES:
            self._account()

    def _look_again(self, later: Iterator[Any]) -> None:
        """`_handle` has stopped before the messages `later`. Find out why, and go on accordingly."""
        self._interrupted = False
        if self._member is not None:
            for payload in filter(None, later):
                if self._member.on_payload is not None:
                    self._member.on_payload(payload)
            self._member.receive(b"")
        if self.sock is None or self._finishing:
            return
        self._unread = later
        self._paused = True
        self.watch()
        self.mark_dirty()

    def _go_on(self) -> None:
        """There is room and time again: handle the messages that wait, then read on. If this is a stream, let it send
        more at once, so that the slice counts that, too, and no output piles up."""
        if self._has_room() and self._paused and not self._finishing and self.sock is not None:
            self._paused = False
            if self.stream is None:
                self._handle(self._unread)
            self.watch()
        if self.stream is not None:
            self.stream.resume()
            self.flush()

    def _has_room(self) -> bool:
        return (
            not self._awaits_reply
            and len(self.pending) <= self.server.limits.in_flight_max // 2
            and self.output_bytes <= self._output_bytes_max // 2
        )

    # -- members

    @property
    def machine(self) -> str:
        """The name in the certificate that the other side has shown, or an empty text."""
        return getattr(self.sock, "machine", "")

    def hand_over(self) -> Connection:
        """Another member has introduced itself in a frame. Returns the connection that takes the place of this one, and
        may bring longer frames."""
        sock, parser, self.sock = self.sock, self.parser, None
        assert sock is not None and isinstance(parser, FrameBuffer)
        if self._interest:
            self.loop.watch(sock, self._interest, 0, self)
        self.end("handed over")
        self._member = member = Connection(self.loop, sock, self.peer, PEER_FRAME_BYTES_MAX)
        member.parser = parser
        member.parser.raise_limit(PEER_FRAME_BYTES_MAX)
        prepare_for_peer(sock)
        if not self.is_encrypted:
            self.server.plain_members.add(member)
        return member

    # -- users

    @property
    def is_stranger(self) -> bool:
        """Whether it is not known who is on the other side. It is never known on a plain connection."""
        head = self.parser.head if isinstance(self.parser, HttpParser) else None  # it may already tell who it is
        if self.is_local or (head is not None and head.token is not None and self.server.access.is_known(head.token)):
            return False
        return not self.is_encrypted or not (self.user is not None or self.server.access.admits(self.machine))

    @property
    def _takes_too_much(self) -> bool:
        """Whether a stranger makes a closed server hold too much."""
        is_much = self.held_bytes > STRANGER_BYTES_MAX and not self._awaits_reply
        return is_much and self.server.access.is_closed() and self.is_stranger

    def belong_to(self, user: int | None) -> None:
        """`user` uses this connection now. Raises Overloaded if they have too many."""
        if user != self.user:
            self.user = user
            if not self.is_local and self.server.has_too_many(user):
                self.finish()
                raise Overloaded("You have more connections here than are left for all others; close some.")

    # -- what responders need

    def await_reply(self, responder: Responder) -> None:
        """Handle no other request before `responder` has its reply, because it may open a stream."""
        self._awaited = responder
        self._interrupted = True

    @property
    def _awaits_reply(self) -> bool:
        return self._awaited is not None and self._awaited.out is None

    @property
    def takes_more(self) -> bool:
        """Whether there is room for a reply of any size."""
        return self.output_bytes <= self._output_bytes_max

    def replied(self, out_bytes: int) -> None:
        """A responder of this connection has its reply, of `out_bytes`."""
        if self.sock is None:
            return
        self.output_bytes += out_bytes
        if not self._dirty:
            self._dirty = True
            self.loop.dirty.append(self)
        if self.output_bytes > self._output_bytes_max or (out_bytes > LARGE_BYTES and self.loop.slice_is_over):
            self._interrupted = True

    # -- output

    def send(self, data: bytes) -> None:
        """Send `data`, which is no reply, after the replies to all earlier requests."""
        self._collect()
        if self.pending:
            self.pending.append(Responder(self))
            self.pending[-1].out = data
            self.replied(len(data))
        else:
            super().send(data)

    def flush(self) -> None:
        self._collect()
        if self._finishing and not self.pending and self.stream is None:
            self.closed = True
        waiting = self.output_bytes
        super().flush()
        if self.output_bytes < waiting or not waiting:
            self.idle_sweeps = 0
        if (self._paused and not self._finishing and self._has_room()) or (self.stream and self.stream.is_ready):
            self.loop.put_off(self, self._go_on)
        if self._blocked or self.held_bytes or self.output_bytes > LARGE_BYTES:
            self._account()

    def _collect(self) -> None:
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

    # -- limits

    def _account(self) -> None:
        """Update what the server holds for all connections, and make room if that is too much."""
        if self.sock is None:
            return
        server, limits = self.server, self.server.limits
        held = (0 if self.parser is None else len(self.parser)) + self._waiting_bytes + self.stuck_bytes
        server.held_bytes += held - self.held_bytes
        self.held_bytes = held
        if self._takes_too_much:
            self._refuse(Unauthorized("Say first who you are, and then send so much."))
        share = limits.held_bytes_max // limits.connections_max  # all connections together may hold so much each
        if held > share and server.held_bytes > limits.held_bytes_max and not server.make_room(self):
            self._refuse(Overloaded("Too much input waits here; send it again later, or to another node."))

    @property
    def stuck_bytes(self) -> int:
        """How much output can't leave, because the kernel does not take it, or an earlier request has no reply yet."""
        is_stuck = self._blocked or (bool(self.pending) and self.pending[0].out is None)
        return self.output_bytes if is_stuck else 0

    @property
    def is_idle(self) -> bool:
        """Whether this client has neither sent anything nor waited for anything since the last sweep."""
        return self.idle_sweeps > 0 and not self.pending and self.stream is None

    def sweep(self, patience: int) -> None:
        """The server calls this regularly. If a message or a reply has not moved for `patience` calls, end the
        connection."""
        self.idle_sweeps += 1
        if self.idle_sweeps <= patience:
            return
        if self.closed or (self._blocked and self.stuck_bytes):
            self.end("does not read its replies")
        elif self.parser is not None and len(self.parser) and not self._paused:
            self._refuse(BadFrame("The rest of the message did not come in time."))

    # -- the end

    def _refuse(self, error: DdbError) -> None:
        """Answer `error` after all other replies, and close."""
        if not self._finishing and self.stream is None and self.sock is not None:
            responder = self._make_responder(self)
            self.pending.append(responder)
            responder.fail(error)
            self.finish()

    def finish(self) -> None:
        """Take no more requests, and end the connection after the last reply."""
        self._finishing = self._interrupted = self._paused = True
        self.watch()
        self.mark_dirty()

    def end(self, reason: str) -> None:
        if not self.reason:
            self.server.connections.discard(self)
            self.server.held_bytes -= self.held_bytes
            self.held_bytes = 0
            self._interrupted = True
            for responder in self.pending:
                responder.out = responder.out or b""  # nobody needs to prepare a reply any more
            self.pending.clear()
            # A connection, its responders and its stream refer to each other. Their data must not wait for the garbage
            # collector, which counts objects and not bytes.
            self._unread, self._awaited, self.parser = iter(()), None, None
        elif self._member is not None:  # it could not take what came right behind the introduction
            self._member.end(reason)
        super().end(reason)


def _messages(parser: Parser, data: bytes) -> Iterator[Any]:
    """The messages that `data` completes. Each piece is parsed when its turn comes, so that the connection can pause
    before the next. None stands for a piece that completes no message."""
    size = HTTP_PIECE_BYTES if type(parser) is HttpParser else PIECE_BYTES
    if len(data) <= size:
        return iter(parser.feed(data))
    pieces = (data[start : start + size] for start in range(0, len(data), size))
    return chain.from_iterable(parser.feed(piece) or [None] for piece in pieces)
