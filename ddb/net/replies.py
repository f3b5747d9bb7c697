"""Replies: how the answer to a request looks as a frame, as a line and in HTTP, and streams of events.

Each request gets a *responder*, which has its place in the queue of its connection, so replies leave in the order of
the requests. The service may answer later. It gives an encoded JSON object, and knows nothing else of connections.

If the service *opens* a responder instead, as for a watch, the connection becomes a stream, and serves only that.
Whatever else the client sends is ignored. A client that has shut down its sending side (`echo … | nc`) still gets its
events.

Invariants:
- Only the first reply to a request counts.
- If the client has gone, its reply takes no memory.
- Little output waits in a stream. If there is too much, the sender waits for `on_room`.
- An event is encoded once for each dialect, and all its readers share the bytes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from ddb.errors import DdbError, Fatal, Internal, InvariantError
from ddb.net import http, http_api
from ddb.net.connection import log_exception
from ddb.wire import decode_trusted, failure, splice

if TYPE_CHECKING:
    from ddb.net.client_connection import ClientConnection

STREAM_BYTES_MAX: Final = 1 << 20  # of output that waits, before the stream is full
JOINED_BYTES_MAX: Final = 1 << 14  # events that are small together are joined, and sent as one piece
TRUE: Final = ord("t")  # of `{"ok":true`, with which a reply begins unless it is a failure


Tally = Counter[str]
"""How many requests for one operation failed with each error, and under "", how many succeeded."""

_UNREAD: Final = Tally()
"""Counts the replies to requests that named no operation. Nobody looks at it."""


class Event:
    """One event: its `kind`, its JSON in `body`, and its revision, if it has one."""

    __slots__ = ("_encoded", "body", "kind", "rev")

    def __init__(self, kind: bytes, body: bytes, rev: int | None) -> None:
        self.kind = kind
        self.body = body
        self.rev = rev
        self._encoded: dict[tuple[Encoding, bool], bytes] = {}

    def encoded(self, encoding: Encoding, last: bool) -> bytes:
        """The event in this `encoding`. Without `last`, more events of the same revision follow, and it says so."""
        out = self._encoded.get((encoding, last))
        if out is None:
            body = self.body if last else splice(self.body, b'"more":true')
            out = self._encoded[encoding, last] = encoding(self, body, last)
        return out


Encoding = Callable[[Event, bytes, bool], bytes]


def as_frame(event: Event, body: bytes, last: bool) -> bytes:
    """As a frame."""
    return b"%d\n%b\n" % (len(body), body)


def as_line(event: Event, body: bytes, last: bool) -> bytes:
    """As a line."""
    return body + b"\n"


def as_sse(event: Event, body: bytes, last: bool) -> bytes:
    """As a server-sent event (HTML Living Standard §9.2). A client that resumes after an `id` must have all events of
    that revision, so only the last one has an `id`."""
    id = b"id: %d\n" % event.rev if last and event.rev is not None else b""
    return b"event: %b\n%bdata: %b\n\n" % (event.kind, id, body)


class Stream:
    """The events of one connection."""

    __slots__ = ("_connection", "_encoding", "_wants_room", "on_room")

    def __init__(self, connection: ClientConnection, encoding: Encoding) -> None:
        self.on_room: Callable[[], None] = lambda: None
        self._wants_room = False
        self._connection = connection
        self._encoding = encoding

    @property
    def has_room(self) -> bool:
        """Whether events may be sent now: the replies before them have left, and little output waits."""
        connection = self._connection
        return not connection.pending and connection.output_bytes <= STREAM_BYTES_MAX

    @property
    def is_ready(self) -> bool:
        """Whether `on_room` is due. The stream must be half empty for that, so that it is not full again at once."""
        return self._wants_room and self.has_room and self._connection.output_bytes <= STREAM_BYTES_MAX // 2

    def want_room(self) -> None:
        """Call `on_room` once when there is room, in the next turn at the soonest, so that others get their turn."""
        self._wants_room = True
        self._connection.mark_dirty()

    def resume(self) -> None:
        """Call `on_room` if it is due. The connection does so in a new turn."""
        if self.is_ready:
            self._wants_room = False
            self.on_room()

    def send(self, events: Sequence[Event]) -> None:
        """Send `events` in order. All events of their last revision must be among them."""
        encoding, connection = self._encoding, self._connection
        pieces = []
        for number, event in enumerate(events, 1):
            last = number == len(events) or events[number].rev != event.rev
            pieces.append(event.encoded(encoding, last))
        if len(pieces) > 1 and sum(map(len, pieces)) <= JOINED_BYTES_MAX:
            pieces = [b"".join(pieces)]
        for piece in pieces:
            connection.send(piece)

    def close(self) -> None:
        """End the stream once all replies and events have been sent."""
        self._connection.stream = None
        self._connection.finish()


class Responder:
    """Answers one request on a connection that speaks frames."""

    __slots__ = ("connection", "deadline", "id", "out", "request_bytes", "tally")
    encoding = staticmethod(as_frame)

    def __init__(self, connection: ClientConnection) -> None:
        self.connection = connection
        self.id: bytes | None = None  # the request's "id", encoded
        self.out: bytes | None = None  # the reply as it is sent
        self.deadline = connection.arrived_at  # the service adds the timeout of the request
        self.request_bytes = 0  # of memory, while the request waits for its reply
        self.tally = _UNREAD  # the service says where the reply is counted

    @property
    def done(self) -> bool:
        return self.out is not None

    @property
    def has_room(self) -> bool:
        """Whether a reply of any size may be given now. A read can wait until the client has taken earlier replies."""
        return self.connection.takes_more

    def reply(self, body: bytes) -> None:
        """Answer with the encoded JSON object `body`."""
        if self.out is None:
            if body[6] == TRUE and self.id is None:  # the same as `_counted`, but quicker
                self.tally[""] += 1
            else:
                body = self._counted(body)
            out = self.out = b"%d\n%b\n" % (len(body), body)
            self.connection.replied(len(out))

    def _counted(self, body: bytes) -> bytes:
        """Count the reply `body`, and give it the `id` of the request."""
        self.tally["" if body[6] == TRUE else decode_trusted(body)["error"]] += 1
        return body if self.id is None else splice(body, b'"id":%b' % self.id)

    def _finish(self, out: bytes) -> None:
        self.out = out
        self.connection.replied(len(out))

    def fail(self, error: DdbError) -> None:
        self.reply(failure(error))

    def open(self, body: bytes, rev: int | None, kind: bytes = b"watch") -> Stream:
        """Answer with `body`, and make the connection a stream: of what comes after the revision `rev`, if it is a
        watch."""
        stream = self.connection.stream = Stream(self.connection, self.encoding)
        self.reply(body)
        return stream


class LineResponder(Responder):
    """Answers a request on a connection that speaks lines."""

    __slots__ = ()
    encoding = staticmethod(as_line)

    def reply(self, body: bytes) -> None:
        if self.out is None:
            self._finish(self._counted(body) + b"\n")


class HttpResponder(Responder):
    """Answers an HTTP request."""

    __slots__ = ("message", "show")

    def __init__(self, connection: ClientConnection) -> None:
        super().__init__(connection)
        self.message: http.Request | None = None
        self.show: Callable[[bytes], http.Response] | None = None  # makes the response from the reply

    @property
    def token(self) -> str | None:
        return None if self.message is None else self.message.token

    def translate(self, message: http.Request | bytes) -> dict[str, Any] | None:
        """The native request for `message`; None if it has been answered here."""
        if isinstance(message, bytes):  # 100 Continue
            self._finish(message)
            return None
        self.message = message
        if not message.keep_alive:
            self.connection.finish()
        server = self.connection.server
        answer = http_api.translate(server.service.routes, message, (*server.limits.allow_hosts, *server.pages))
        if isinstance(answer, http.Response):
            self._respond(answer)
            return None
        self.show = answer.show
        return answer.request

    def reply(self, body: bytes) -> None:
        if self.out is None:
            body = self._counted(body)
            assert self.show is not None
            try:
                response = self.show(body)
            except Exception:
                response = http_api.refusal(internal())
            self._respond(response)

    def fail(self, error: DdbError) -> None:
        if self.show is None:  # the request could not be read
            self._respond(http_api.refusal(error))
        else:
            self.reply(failure(error))

    def open(self, body: bytes, rev: int | None, kind: bytes = b"watch") -> Stream:
        stream = self.connection.stream = Stream(self.connection, as_sse)
        if self.out is None:
            self.tally[""] += 1
            headers = (("Cache-Control", "no-store"), ("X-Accel-Buffering", "no"))  # or nginx keeps the events
            head = http.Response(200, None, http.EVENTS_TYPE, headers)
            self._respond(head, Event(kind, body, rev).encoded(as_sse, last=True))
        return stream

    def _respond(self, response: http.Response, more: bytes = b"") -> None:
        if self.out is None:
            origin = "" if self.message is None else self.message.headers.get("origin", "")
            if http_api.host_of(origin) in self.connection.server.pages:  # a browser may show the reply to that page
                response = replace(response, headers=(*response.headers, *http_api.readable_by(origin)))
            self._finish(http.render(response, self.message) + more)


def attempt(work: Callable[[], object], waiter: Responder) -> None:
    """Do `work`. If it fails, `waiter` is told why, unless the process can't go on."""
    try:
        work()
    except DdbError as error:
        waiter.fail(error)
    except (InvariantError, Fatal):
        raise
    except Exception:
        waiter.fail(internal())


def internal() -> Internal:
    """Log the exception that is being handled. Returns the error for the client."""
    reference = log_exception("a request failed")
    return Internal(f"A bug was met; the server's log tells more under the reference {reference}.")
