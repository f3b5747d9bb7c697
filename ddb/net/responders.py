"""Responders: each one answers a single request, in the dialect in which the client has sent it.

A service gives every responder the same encoded JSON. The responder turns that into a frame, a line or an HTTP
response, and its connection sends the responses in the order of the requests (client_connection.py).

Invariant: only the first reply to a request counts.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol

from ddb.errors import BadRequest, DdbError, Fatal, Internal, InvariantError
from ddb.net import dialects, http, http_api
from ddb.net.access import HttpHosts
from ddb.net.connection import log_exception
from ddb.net.streams import LAST_CHUNK, Encoding, Event, Output, Stream, as_frame, as_line, as_sse, as_sse_chunk
from ddb.protocol import unknown_fields, words
from ddb.protocol.help import as_text
from ddb.protocol.operations import Action, Operation, properties
from ddb.strict_json import decode, decode_trusted, encode, failure, splice

TRUE: Final = ord("t")  # every successful reply starts with `{"ok":true`, so its seventh byte tells it from an error
BRACE: Final = ord("{")

Tally = Counter[str]
"""Counts the replies to one operation: failures by error code, and successes under ""."""

_IGNORED: Final = Tally()
"""A dummy tally for replies to requests that name no known operation. Nobody reads it."""


class Api(Protocol):
    """The requests that a service understands."""

    @property
    def routes(self) -> http_api.Routes:
        """The HTTP paths of this service."""

    @property
    def operations(self) -> Mapping[str, Operation]:
        """The operations of this service, which a client may also ask for in words."""


class Origin(Output, Protocol):
    """The connection on which a request has arrived, as far as its responder needs it."""

    arrived_at: float
    ended: bool
    hosts: HttpHosts
    stream: Stream | None

    @property
    def service(self) -> Api:
        """The application behind the server."""

    @property
    def takes_more(self) -> bool:
        """Whether a reply of any size may be added to the output."""

    def replied(self, out_bytes: int) -> None:
        """Note that a responder has finished its reply."""

    def finish(self) -> None:
        """Take no more requests, and close after the last reply."""


class BaseResponder[C: Origin]:
    """The state of one request, and the behaviour that all dialects share."""

    __slots__ = ("added", "begin_by", "connection", "out", "reply_by", "reply_by_max", "request_bytes", "tally")
    encoding: Encoding  # turns the events of a stream into bytes

    def __init__(self, connection: C) -> None:
        self.connection = connection
        self.added: bytes | None = None  # the encoded fields that are added to the reply: `id` and `ignored`
        self.out: bytes | None = None  # the reply as it is sent; None while the request is unanswered
        self.begin_by = math.inf  # a write must not begin after this time, which comes from the field `deadline`
        # The request must be answered by this time, if only with an error. The service sets it from `timeout`.
        self.reply_by = connection.arrived_at
        # A leader may extend `self.reply_by` up to this time (heartbeats.py). It comes from the field `timeout_max`.
        self.reply_by_max = 0.0
        self.request_bytes = 0  # the memory of the request while it waits for its reply
        self.tally = _IGNORED  # counts the reply; the service replaces it with the operation's own tally

    @property
    def done(self) -> bool:
        return self.out is not None

    @property
    def is_writable(self) -> bool:
        """Whether a reply of any size may be given now. If not, a read waits until the client has received more of its
        earlier replies."""
        return self.connection.takes_more

    def translate(self, message: Any) -> dict[str, Any] | None:
        """The request in `message`. Returns None if the service has nothing to do, because it is answered already."""
        return decode(message)

    def report_ignored(self, names: Sequence[str], operation: Operation) -> None:
        """Let the reply say that `operation` has ignored the fields `names`."""
        if names:
            report = unknown_fields.report(names, operation)
            self.added = report if self.added is None else b"%b,%b" % (self.added, report)

    def reply_with_help(self, fields: dict[str, Any]) -> None:
        """Answer a `help` with these fields."""
        self.reply(encode({"ok": True, **fields}))

    def reply(self, body: bytes) -> None:
        """Answer with the encoded JSON object `body`."""
        raise NotImplementedError

    def _counted(self, body: bytes) -> bytes:
        """Count the reply `body` for the metrics, and return it with the `added` fields."""
        self.tally["" if body[6] == TRUE else decode_trusted(body)["error"]] += 1
        return body if self.added is None else splice(body, self.added)

    def _finish(self, out: bytes) -> None:
        self.out = out
        self.connection.replied(len(out))

    def fail(self, error: DdbError) -> None:
        self.reply(failure(error))

    def open(self, body: bytes, rev: int | None, kind: bytes = b"watch") -> Stream:
        """Answer with `body`, and turn the connection into a stream of events.

        Only HTTP uses `kind` and `rev`. It sends `body` as an event of that kind with the id `rev`, so that a browser
        that reconnects resumes its watch after that revision.
        """
        stream = Stream(self.connection, self.encoding)
        self.connection.stream = stream
        self.reply(body)
        return stream


class FrameResponder[C: Origin](BaseResponder[C]):
    """Answers one frame with a frame."""

    __slots__ = ()
    encoding = staticmethod(as_frame)

    def reply(self, body: bytes) -> None:
        if self.out is None:
            # `_counted` and `_finish` are inlined for the common case.
            if body[6] == TRUE and self.added is None:
                self.tally[""] += 1
            else:
                body = self._counted(body)
            out = b"%d\n%b\n" % (len(body), body)
            self.out = out
            self.connection.replied(len(out))


class LineResponder[C: Origin](BaseResponder[C]):
    """Answers one line of JSON or of words with a line of JSON."""

    __slots__ = ("_is_words",)
    encoding = staticmethod(as_line)

    def translate(self, message: bytes) -> dict[str, Any]:
        self._is_words = False
        if message[0] == BRACE:
            return decode(message)
        connection = self.connection
        if dialects.is_other_protocol(message):
            connection.finish()
            raise BadRequest(dialects.OTHER_PROTOCOL)
        if not dialects.is_words(message):
            return decode(message)
        self._is_words = True
        operations = connection.service.operations
        request = words.parse(message, operations)
        # The input has ended, so this is a last line without a line feed. Unlike JSON, words that were cut off can
        # still be a request: `del user/12` would become `del user/1`.
        if connection.ended and request["op"] in operations and operations[request["op"]].action is not Action.QUERY:
            raise BadRequest("The line may have been cut off, so nothing was done. End each request with a line feed.")
        return request

    def reply_with_help(self, fields: dict[str, Any]) -> None:
        if self._is_words:  # a person has asked, who could not read one long line of JSON
            self.tally[""] += 1
            self._finish(as_text(fields).encode())
        else:
            super().reply_with_help(fields)

    def reply(self, body: bytes) -> None:
        if self.out is None:
            self._finish(self._counted(body) + b"\n")


class HttpResponder[C: Origin](BaseResponder[C]):
    """Answers one HTTP request."""

    __slots__ = ("_ignored", "_operation", "message", "show")

    def __init__(self, connection: C) -> None:
        super().__init__(connection)
        self.message: http.Request | None = None
        self.show: Callable[[bytes], http.Response] | None = None  # turns the reply into the response
        self._ignored: Sequence[str] = ()  # the ignored parameters, and the ignored fields in the body of `POST /rpc`

    @property
    def token(self) -> str | None:
        return None if self.message is None else self.message.token

    def translate(self, message: http.Request | bytes) -> dict[str, Any] | None:
        """Translate an HTTP request into a request of ddb's own protocol. Returns None if the service has nothing to
        do, because the response was already given here."""
        if isinstance(message, bytes):  # the parser asks for the interim response "100 Continue"
            self._finish(message)
            return None
        self.message = message
        if not message.keep_alive:
            self.connection.finish()
        answer = http_api.translate(self.connection.service.routes, message, self.connection.hosts.origins)
        if isinstance(answer, http.Response):
            self._respond(answer)
            return None
        self.show = answer.show
        if message.query or message.method != "GET":
            operation = properties(answer.request.get("op"))
            self.report_ignored(http_api.check_unused(answer, operation), operation)
        return answer.request

    def report_ignored(self, names: Sequence[str], operation: Operation) -> None:
        if names:
            self._ignored = unknown_fields.shortened([*self._ignored, *names])
            self._operation = operation

    def reply(self, body: bytes) -> None:
        if self.out is None:
            body = self._counted(body)
            if self._ignored:
                body = splice(body, unknown_fields.report(self._ignored, self._operation))
            assert self.show is not None
            try:
                response = self.show(body)
            except Exception:
                response = http_api.refusal(internal())
            self._respond(response)

    def fail(self, error: DdbError) -> None:
        if self.show is None:  # the request could not be translated
            self._respond(http_api.refusal(error))
        else:
            self.reply(failure(error))

    def open(self, body: bytes, rev: int | None, kind: bytes = b"watch") -> Stream:
        assert self.message is not None
        encoding, ending = (as_sse_chunk, LAST_CHUNK) if self.message.minor else (as_sse, b"")
        stream = Stream(self.connection, encoding, ending)
        self.connection.stream = stream
        if self.out is None:
            self.tally[""] += 1
            # Without X-Accel-Buffering, an nginx proxy would hold the events back in its buffer.
            head = http.Response(200, None, http.EVENTS_TYPE, (("X-Accel-Buffering", "no"),))
            self._respond(head, Event(kind, body, rev).encoded(encoding, last=True))
        return stream

    def _respond(self, response: http.Response, more: bytes = b"") -> None:
        if self.out is None:
            if self.message and (cors := http_api.cors_headers(self.message, self.connection.hosts.origins)):
                response = replace(response, headers=(*response.headers, *cors))
            if self._ignored:  # the body may be a bare value or empty, so a header names them too
                response = replace(response, headers=(*response.headers, http_api.ignored_header(self._ignored)))
            self._finish(http.render(response, self.message) + more)


def attempt[C: Origin](work: Callable[[], object], waiter: BaseResponder[C]) -> None:
    """Call `work`, and fail the request of `waiter` if it raises. Errors that must end the process are raised again."""
    try:
        work()
    except DdbError as error:
        waiter.fail(error)
    except InvariantError, Fatal:
        raise
    except Exception:
        waiter.fail(internal())


def internal() -> Internal:
    """Log the exception that is being handled. Returns the error for the client."""
    reference = log_exception("a request failed")
    return Internal(f"Internal error. For details, search the server's log for reference {reference}.")
