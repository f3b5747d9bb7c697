"""The syntax of HTTP/1.1: parsing requests from bytes, and rendering responses as bytes (RFC 9110, RFC 9112).

`HttpParser` does for HTTP what wire.FrameBuffer does for frames. http_api.py gives the requests their meaning.

Invariants:
- An ambiguous request gets a 400, and its connection is closed. If a proxy and this server read a request differently,
  a second request could be smuggled inside it (RFC 9112 §11.2). Examples are two lengths, a length together with
  `chunked`, a bare LF, a folded header, and a space before a colon. The standard library's `http.client.parse_headers`
  accepts such requests, so it is not used.
- A body that is too long is refused as soon as its length is declared. The head (the request line and the headers) has
  at most 64 KiB.
- No response may be cached. Otherwise browsers and proxies would reuse even a 404 or 410 unchecked (RFC 9111 §4.2.2).
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Generator, Iterator, Mapping
from dataclasses import dataclass, replace
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from ipaddress import ip_address
from typing import ClassVar, Final
from urllib.parse import parse_qsl, quote_from_bytes

from ddb.errors import DdbError, Forbidden
from ddb.net.addresses import ALL_ADDRESSES
from ddb.net.this_host import is_loopback
from ddb.wire import too_large

HEAD_BYTES_MAX: Final = 64 << 10
HEADERS_MAX: Final = 100
CHUNK_LINE_BYTES_MAX: Final = 4096
METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "TRACE", "CONNECT"})
JSON_TYPE: Final = "application/json"
TEXT_TYPE: Final = "text/plain; charset=utf-8"
EVENTS_TYPE: Final = "text/event-stream; charset=utf-8"
METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
# The parser returns this in place of a request if a client waits for permission to send its body (`Expect:
# 100-continue`).
CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
BEHIND_PROXY: Final = (
    " A reverse proxy must use https:// on both sides (in nginx, `listen … ssl` and `proxy_pass https://…`), and this "
    "server needs `--allow-host NAME,…` with the name under which browsers reach the proxy, and any `upstream` name."
)

_NO_REQUEST_LINE: Final = "Invalid request line: expected METHOD TARGET HTTP/1.1."
_REQUEST_LINE = re.compile(rb"([!#$%&'*+\-.^_`|~0-9A-Za-z]+) ([\x21-\x7e\x80-\xff]+) HTTP/([0-9])\.([0-9])")
_HEADER = re.compile(rb"([!#$%&'*+\-.^_`|~0-9A-Za-z]+):[ \t]*+([^\x00-\x08\x0a-\x1f\x7f]*)")
# A list is split at its commas, and each element at its semicolons, except inside quotes (RFC 9110 §5.6).
_ELEMENT, _PARAMETER = (re.compile(rf'(?:[^{mark}"]|"(?:[^"\\]|\\.)*+"?)++') for mark in ",;")
_WEIGHT = re.compile(r"0?\.[0-9]+|0\.?")  # any weight below 1; Java sends `q=.2`
_ASCII: Final = bytes(range(128))
_HEAD_END = re.compile(rb"\n\r?\n")
_HOST = re.compile(r"(\[[^\]]*\]|[^:]*)(?::[0-9]*)?")
_ABSOLUTE = re.compile(r"https?://([^/?#]+)(.*)", re.IGNORECASE)
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(?:;[^\x00-\x08\x0a-\x1f\x7f]*)?")


class HttpError(DdbError):
    """An error with an HTTP status of its own."""

    code: ClassVar[str] = "bad_request"

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class NotFound(HttpError):
    """There is nothing at this path, or no such key."""

    code: ClassVar[str] = "not_found"


@dataclass(frozen=True, slots=True)
class Request:
    """One HTTP request. Header names are in lower case. `path` is `target` up to the query, still percent-encoded."""

    method: str
    target: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes = b""
    keep_alive: bool = True
    minor: int = 1  # HTTP/1.minor

    @property
    def token(self) -> str | None:
        """The bearer token in the `Authorization` header, or None (RFC 6750 §2.1)."""
        kind, _, token = self.headers.get("authorization", "").partition(" ")
        return token.strip() if kind.lower() == "bearer" else None

    def preference(self, media_type: str) -> tuple[float, bool]:
        """The weight from 0 to 1 that `Accept` gives to `media_type`, and whether it names that type. The most specific
        range counts (RFC 9110 §12.5.1)."""
        ranges = dict(elements(self.headers.get("accept", "")))
        for name in (media_type, media_type.partition("/")[0] + "/*", "*/*"):
            if name in ranges:
                weight = ranges[name].get("q", "1")
                return float(weight) if _WEIGHT.fullmatch(weight) else 1.0, name == media_type
        return 0.0, False

    def asks_for(self, media_type: str) -> bool:
        """Whether `Accept` names `media_type`, with a weight above 0."""
        return all(self.preference(media_type))


@dataclass(frozen=True, slots=True)
class Response:
    """One HTTP response. If `body` is None, the response is a stream, after which the connection closes. It comes in
    chunks, except for an HTTP/1.0 client, which does not know them (RFC 9112 §6.1)."""

    status: int
    body: bytes | None = b""
    content_type: str = JSON_TYPE
    headers: tuple[tuple[str, str], ...] = ()


# ---------------------------------------------------------- bytes to requests


type Steps[T] = Generator[None, None, T]


class HttpParser:
    """Cuts a stream of bytes into HTTP requests.

    `host_names` are the names, in lower case, that the `Host` header may have. A PUT or POST that declares no length is
    refused if `needs_length` is set, and otherwise has an empty body.
    """

    def __init__(
        self,
        body_bytes_max: int,
        host_names: Collection[str] = ("localhost",),
        needs_length: bool = True,
    ) -> None:
        self.error: DdbError | None = None
        self._needs_length = needs_length
        self._body_bytes_max = body_bytes_max
        self._host_names = host_names
        self._input = bytearray()
        self._chunks = bytearray()  # the body so far, if it comes in chunks
        self._out: list[Request | bytes] = []
        self.head: Request | None = None  # the request whose headers are parsed, and whose body is still arriving
        self._steps = self._parse()  # a generator, which yields when it needs more input

    def __len__(self) -> int:
        # Count at least one byte while a body is missing, so that the connection sees an unfinished request and can
        # time it out.
        is_in_body = self.head is not None
        return len(self._input) + len(self._chunks) + is_in_body

    def feed(self, data: bytes) -> list[Request | bytes]:
        if self.error is not None:
            return []
        self._out = []
        self._input += data
        try:
            next(self._steps)
        except DdbError as error:
            self.error = error
            self._input.clear()
            self._chunks.clear()
        return self._out

    def finish(self) -> list[Request | bytes]:
        if self.error is None and (self.head or self._input.strip(b"\r\n")):
            self.error = HttpError(400, "The connection was closed in the middle of a request.")
        return []

    def _parse(self) -> Steps[None]:
        while True:
            head = yield from self._head()
            self.head = head
            body = yield from self._body(head)
            self.head = None
            self._out.append(replace(head, body=body) if body else head)

    def _head(self) -> Steps[Request]:
        rest = self._input
        searched = 0  # the blank line that ends the headers is not before this offset
        has_request_line = False
        while True:
            while rest[:2] == b"\r\n":  # empty lines before a request are ignored (RFC 9112 §2.2)
                del rest[:2]
                searched = 0
            found = _HEAD_END.search(rest, searched)
            end = found.start() - 1 if found else len(rest)
            if end > HEAD_BYTES_MAX:
                raise HttpError(431, f"The request headers exceed the limit of {HEAD_BYTES_MAX} bytes.")
            if found:
                break
            # A malformed request line is refused at once, because its sender may never send a blank line.
            if not has_request_line and (line_end := rest.find(b"\n", searched)) >= 0:
                has_request_line = True
                if b" HTTP/" not in rest[:line_end]:
                    raise HttpError(400, _NO_REQUEST_LINE)
            searched = max(0, len(rest) - 2)
            yield
        if rest[max(0, end) : end + 4] != b"\r\n\r\n":
            raise HttpError(400, "HTTP header lines must end with CRLF, not a bare LF.")
        head = parse_head(bytes(rest[:end]))
        _refuse_foreign_host(head, self._host_names)
        del rest[: end + 4]
        return head

    def _body(self, head: Request) -> Steps[bytes]:
        """Read the body of the request `head`. Its headers say where the body ends (RFC 9112 §6.3)."""
        length = head.headers.get("content-length")
        coding = head.headers.get("transfer-encoding")
        body_bytes = 0
        if coding is not None:
            if length is not None or head.minor == 0:
                raise HttpError(400, "Transfer-Encoding requires HTTP/1.1 and can't be combined with Content-Length.")
            if coding.lower() != "chunked":
                raise HttpError(501, "Unsupported Transfer-Encoding; only chunked is supported.")
        elif length is not None:
            if not (length.isascii() and length.isdigit() and len(length) < 20):
                raise HttpError(400, "Content-Length must be a single decimal number.")
            body_bytes = int(length)
            if body_bytes > self._body_bytes_max:
                raise too_large(body_bytes, self._body_bytes_max)
        elif self._needs_length and head.method in ("PUT", "POST", "PATCH"):
            raise HttpError(411, f"A {head.method} request requires Content-Length or Transfer-Encoding: chunked.")
        if head.minor > 0 and not self._input and "100-continue" in dict(elements(head.headers.get("expect", ""))):
            self._out.append(CONTINUE)
        return (yield from self._chunked() if coding is not None else self._take(body_bytes))

    def _take(self, count: int) -> Steps[bytes]:
        """The next `count` bytes."""
        while len(self._input) < count:
            yield
        data = bytes(self._input[:count])
        del self._input[:count]
        return data

    def _chunked(self) -> Steps[bytes]:
        """A body in chunks (RFC 9112 §7.1)."""
        while True:
            matched = _CHUNK_SIZE.fullmatch((yield from self._line()))
            if matched is None:
                raise HttpError(400, "Invalid chunk size: expected a hexadecimal number.")
            size = int(matched[1], 16)
            if len(self._chunks) + size > self._body_bytes_max:
                raise too_large(None, self._body_bytes_max)
            if not size:
                yield from self._skip_trailers()
                body = bytes(self._chunks)
                self._chunks.clear()
                return body
            chunk = yield from self._take(size + 2)
            if not chunk.endswith(b"\r\n"):
                raise HttpError(400, "Missing CRLF after the chunk data.")
            self._chunks += memoryview(chunk)[:-2]

    def _skip_trailers(self) -> Steps[None]:
        """Read and discard the trailers, which are header fields after the last chunk (RFC 9112 §7.1.2)."""
        size = 0
        while line := (yield from self._line()):
            size += len(line)
            if size > HEAD_BYTES_MAX:
                raise HttpError(431, f"The trailers exceed the limit of {HEAD_BYTES_MAX} bytes.")
            if _HEADER.fullmatch(line) is None:
                raise HttpError(400, "Invalid trailer: expected NAME: VALUE.")

    def _line(self) -> Steps[bytes]:
        """The next line between chunks, without its CR LF."""
        while (end := self._input.find(b"\r\n", 0, CHUNK_LINE_BYTES_MAX)) < 0:
            if len(self._input) >= CHUNK_LINE_BYTES_MAX or b"\n" in self._input:
                raise HttpError(
                    400, f"A chunk header or trailer must end with CRLF within {CHUNK_LINE_BYTES_MAX} bytes."
                )
            yield
        line = bytes(self._input[:end])
        del self._input[: end + 2]
        return line


def parse_head(head: bytes) -> Request:
    """Parse the request line and the headers in `head`, which lacks the final blank line. Raises HttpError if they are
    malformed, or the method or version is unknown."""
    request_line, *lines = head.split(b"\r\n")
    matched = _REQUEST_LINE.fullmatch(request_line)
    if matched is None:
        raise HttpError(400, _NO_REQUEST_LINE)
    method = matched[1].decode()
    try:
        target = matched[2].decode("ascii")
    except UnicodeDecodeError:  # curl and some libraries send UTF-8 as it was typed
        target = quote_from_bytes(matched[2], _ASCII)
    if matched[3] != b"1":
        raise HttpError(505, "Only HTTP/1.1 and HTTP/1.0 are supported.")
    if method not in METHODS:
        raise HttpError(501, f"Unknown HTTP method {method[:40]}.")
    minor = min(int(matched[4]), 1)
    headers = _parse_headers(lines)
    if minor and "host" not in headers:
        raise HttpError(400, "HTTP/1.1 requires a Host header.")
    # The target is a full URL, so its host overrides the `Host` header (RFC 9112 §3.2.2).
    if absolute := _ABSOLUTE.fullmatch(target):
        headers["host"] = absolute[1]
        target = "/" + absolute[2].removeprefix("/")
    path, query = _split_target(target)
    tokens = {token.strip() for token in headers.get("connection", "").lower().split(",")}
    keep_alive = "close" not in tokens and (minor > 0 or "keep-alive" in tokens)
    return Request(method, target, path, query, headers, b"", keep_alive, minor)


def _parse_headers(lines: list[bytes]) -> dict[str, str]:
    if len(lines) > HEADERS_MAX:
        raise HttpError(431, f"Too many headers; the limit is {HEADERS_MAX}.")
    headers: dict[str, str] = {}
    for line in lines:
        matched = _HEADER.fullmatch(line)
        if matched is None:
            raise HttpError(400, "Invalid header: expected NAME: VALUE.")
        name = matched[1].decode().lower()
        value = matched[2].decode("latin-1").rstrip(" \t")
        if name not in headers:
            headers[name] = value
        elif name in ("content-length", "transfer-encoding", "host"):
            raise HttpError(400, f"Duplicate {name.title()} header.")
        else:
            headers[name] += ", " + value
    return headers


def elements(header: str) -> Iterator[tuple[str, dict[str, str]]]:
    """The elements of a list such as `text/plain;q=0.5, */*`, each with its parameters, all in lower case."""
    for element in _ELEMENT.findall(header.lower()):
        name, _, rest = element.partition(";")
        pairs = (parameter.partition("=") for parameter in _PARAMETER.findall(rest))
        if name := name.strip():
            yield name, {key.strip(): value.strip(' \t"') for key, _, value in pairs}


def _refuse_foreign_host(request: Request, host_names: Collection[str]) -> None:
    """Refuse a request that was sent to another host name than this server's.

    The owner of a web page can point the page's host name at this machine (DNS rebinding). The browser then thinks that
    page and server are one origin, and lets the page read and write here. But it still sends the page's name as `Host`.
    HTTP/1.0 clients may leave `Host` out, because browsers never do.
    """
    host = request.headers.get("host")
    if host is not None and not _is_own(host, host_names):
        raise Forbidden(f"Host {host[:260]!r} is not allowed. To allow it, start the server with --allow-host NAME.")


def _is_own(host: str, host_names: Collection[str]) -> bool:
    """Whether `host`, with or without a port, is an IP address or one of `host_names`."""
    matched = _HOST.fullmatch(host)
    if matched is None:
        return False
    name = matched[1].lower().removesuffix(".")
    if name in host_names:
        return True
    try:
        return bool(ip_address(name.strip("[]")))
    except ValueError:
        return False


def _split_target(target: str) -> tuple[str, dict[str, str]]:
    """Split a request target like `/kv?prefix=a` into its path and its decoded query (RFC 9112 §3.2)."""
    path, _, query = target.partition("?")
    if "#" in target or not (path.startswith("/") or path == "*"):
        raise HttpError(400, "The request target must start with a slash and contain no fragment. Encode # as %23.")
    try:
        return path, dict(parse_qsl(query, keep_blank_values=True, errors="strict", max_num_fields=100))
    except UnicodeDecodeError:
        raise HttpError(400, "The query string is not UTF-8. Use percent-encoded UTF-8.") from None
    except ValueError:
        raise HttpError(400, "Invalid query string: expected NAME=VALUE&… in percent-encoded UTF-8.") from None


# ------------------------------------------------------ responses to bytes


_date = lru_cache(1)(formatdate)


def redirect_to_https(start: bytes, host_names: Collection[str]) -> bytes | None:
    """The response that sends a browser to the same URL with https://, if `start` begins its request for a page.

    Programs get None. One that followed a redirect would keep sending its token unencrypted, and a health check would
    count it as success. A browser behind a proxy gets advice instead, here or in the caller's refusal.
    """
    head, blank_line, _ = start.partition(b"\r\n\r\n")
    try:
        request = parse_head(head if blank_line else head.rpartition(b"\r\n")[0])  # long cookies may arrive later
    except HttpError:
        return None
    headers = request.headers
    host = headers.get("host", "")
    is_page = "upgrade-insecure-requests" in headers or (request.path == "/" and request.asks_for("text/html"))
    # If `host` is a proxy's own name, https:// would lead to another port, or in a circle.
    may_redirect = re.fullmatch(r"[\w.:\[\]-]+:\d+", host) and "x-forwarded-proto" not in headers
    if request.method != "GET" or request.token or not (is_page and may_redirect and _is_own(host, host_names)):
        return None
    location = f"https://{host}/{request.target.removeprefix('/')}"
    if not _is_proxied(request):
        # The redirect is temporary, because an unsecured node may use this port later.
        return render(Response(307, b"", TEXT_TYPE, (("Location", location),)), None)
    # `host` is the proxy's address for this server. The browser may reach it too, unless it means "my own machine".
    name = host.rpartition(":")[0].strip("[]")
    onward = () if is_loopback(name) or name in ALL_ADDRESSES else (("Refresh", f"5; url={location}"),)
    return render(Response(400, f"This server requires HTTPS.{BEHIND_PROXY}\n".encode(), TEXT_TYPE, onward), None)


def _is_proxied(request: Request) -> bool:
    """Whether a proxy has passed on this request for a page.

    By default, nginx adds no header that says so. But every browser sends `Connection: keep-alive`, and nginx removes
    that, or replaces it with `close` and speaks HTTP/1.0.
    """
    headers = request.headers
    connection = headers.get("connection", "").lower()
    return (
        "x-forwarded-host" in headers
        or (request.minor == 0 and connection == "close")
        or (headers.get("user-agent", "").startswith("Mozilla/") and "keep-alive" not in connection)
    )


def render(response: Response, request: Request | None) -> bytes:
    """The bytes of `response`. `request` is None if it could not be read; then the connection closes."""
    status = response.status
    body = response.body
    lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", f"Date: {_date(int(time.time()), usegmt=True)}"]
    if status not in (204, 304):
        lines += [f"Content-Type: {response.content_type}", "X-Content-Type-Options: nosniff"]
        if body is not None:
            lines.append(f"Content-Length: {len(body)}")
        elif request is not None and request.minor:
            lines.append("Transfer-Encoding: chunked")
    lines.append("Cache-Control: no-store")
    lines += [f"{name}: {value}" for name, value in response.headers]
    if request is None or not request.keep_alive or body is None:
        lines.append("Connection: close")
    elif request.minor == 0:
        lines.append("Connection: keep-alive")
    head = "\r\n".join([*lines, "", ""]).encode("latin-1", "replace")
    return head if not body or status in (204, 304) or (request and request.method == "HEAD") else head + body
