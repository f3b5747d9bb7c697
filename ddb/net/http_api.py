"""The HTTP API: which request stands for which operation, and how its reply becomes a response.

This is the table of routes in docs/http.md, in code. Each handler turns one HTTP request into a request of the
native protocol. The service knows nothing of HTTP.

- A string is shown as text, any other value as JSON. With `Accept: application/json` everything is JSON.
- `ETag` is "REV@CLUSTER", because another cluster at the same address would reuse the revisions. A string's two forms,
  text and JSON, need different tags too (RFC 9110 §8.8.3), so the tag of the JSON form has a leading zero.
- `If-Match` and `If-None-Match` become the condition of the write, so they are checked when the write is applied.
- An error has the native reply as its body, and a status from `STATUS`. If waiting helps, it has `Retry-After`. With
  `forward=false`, a follower answers `not_leader`, which becomes a redirect to the leader.
- 503 always means that nothing was done, because HTTP clients retry such a request automatically. A write that may have
  been applied gets 504.
- A write is refused if it has a part that ddb would ignore but that changes its meaning, such as a condition in the
  query string, or a misspelt parameter. So is a read with a misspelt parameter. Other unused parameters are named in
  the header `X-Ddb-Ignored`.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes

from ddb.errors import BadRequest, DdbError, Forbidden
from ddb.net import http
from ddb.net.http import EVENTS_TYPE, JSON_TYPE, METRICS_TYPE, TEXT_TYPE, HttpError, NotFound, Request, Response
from ddb.protocol.foreign_fields import ddb_word, refuse_restraint
from ddb.protocol.operations import OPERATIONS, Action, Operation
from ddb.protocol.unknown_fields import find_near_miss
from ddb.strict_json import decode, decode_trusted, decode_value, encode, failure
from ddb.util.ranges import A_TIME, seconds_in

_ETAG = re.compile(r'(W/)?("[^"]*")')
_REVISION = re.compile(r'"([0-9]{1,18})(@.*)?"')
_ANY_ETAGS = re.compile(r'(?>[ \t,]*+(?:W/)?"[^"]*+")++[ \t,]*')
_FIELD_NAME = re.compile(r'(?<![\w-])([\w-]++)(?:"\s*:|=)')  # matches a field name in JSON or in form data
# Matches the values of Content-Encoding that mean a compressed or encoded body. Unknown values are let through, because
# some clients wrongly put a charset in that header.
_CODING = re.compile(r"gzip|deflate|compress|zstd|\bbr\b|aes|base64", re.IGNORECASE)
ANY_REV: Final = "any_rev"
"""The internal request field for an `If-Match` header that lists several revisions.

The service reads the key, and makes the matching revision the write's first condition (service/writing.py). The field's
value is a tuple. Decoded JSON never contains tuples, so a client can't set this field itself.
"""
REFUSED_TYPES: Final = ("multipart/form-data", "application/merge-patch+json", "application/json-patch+json")
"""Content types that a PUT refuses: such a body wraps or patches a value, and is not the value itself."""

STATUS: Final = {
    "bad_frame": 400,
    "bad_request": 400,
    "unauthorized": 401,
    "forbidden": 403,
    "wrong_cluster": 409,
    "session_expired": 409,
    "compacted": 410,
    "too_large": 413,
    "not_leader": 503,
    "no_leader": 503,
    "overloaded": 503,
    "read_only": 503,
    "shutting_down": 503,
    "timeout": 504,
}
HEADERS: Final = {401: (("WWW-Authenticate", "Bearer"),), 503: (("Retry-After", "1"),)}


@dataclass(frozen=True, slots=True)
class NativeRequest:
    """An HTTP request, translated into ddb's own protocol.

    `source` is the HTTP request, and `request` is its translation. `succeeded` turns a successful reply into the HTTP
    response.
    """

    source: Request
    request: dict[str, Any]
    succeeded: Callable[[bytes], Response] = partial(Response, 200)

    def show(self, reply: bytes) -> Response:
        if reply.startswith(b'{"ok":true'):
            return self.succeeded(reply)
        content = decode_trusted(reply)
        if content["error"] == "not_leader" and content.get("leader") is not None:
            # The URL has no scheme, so the client keeps using http or https, as in its request (RFC 3986 §4.2).
            return Response(307, reply, headers=(("Location", f"//{content['leader']}{self.source.target}"),))
        status = STATUS.get(content["error"], 500)
        if status == 504 and self.source.method in ("GET", "HEAD"):
            status = 503  # a read that timed out has changed nothing, so the client may retry it
        if status == 503 and self.source.path == "/watch" and self.source.asks_for("text/event-stream"):
            # A browser's EventSource never reconnects after a status other than 200. So send the error as an event.
            return Response(200, b"event: error\ndata: %b\n\n" % reply, EVENTS_TYPE)
        return _failed(status, reply)


Handler = Callable[[Request], NativeRequest | Response]
Routes = Mapping[str, Mapping[str, Handler]]
"""The handlers by path and method. A path that ends with a slash also matches all paths below it."""
Suffix = Callable[[], str]
"""Returns the part of an ETag that follows the revision."""


# ------------------------------------------------------------------- routes


def node_routes(cluster_id: Callable[[], str | None]) -> Routes:
    """The paths of a node. `cluster_id` returns None until the node has joined a cluster."""

    def suffix() -> str:
        return f"@{(cluster_id() or '')[:8]}"

    return {
        "/kv": {
            "GET": operation("scan", *COMMON_FIELDS, *OPERATIONS["scan"].fields),
            "DELETE": partial(delete_range, suffix),
        },
        "/kv/": {"GET": partial(get, suffix), "PUT": partial(put, suffix), "DELETE": partial(delete, suffix)},
        "/watch": {"GET": watch},
        "/history": {"GET": operation("history", *COMMON_FIELDS, *OPERATIONS["history"].fields)},
        "/members": {"GET": operation("members")},
        "/trace": {"GET": operation("trace")},
        **_common_routes(),
    }


def registry_routes() -> Routes:
    """The paths of the registry."""
    return {"/nodes": {"GET": operation("nodes")}, **_common_routes()}


def _common_routes() -> Routes:
    return {
        "/rpc": {"POST": lambda request: NativeRequest(request, decode(request.body))},
        "/status": {"GET": operation("status")},
        "/metrics": {"GET": metrics},
        "/healthz": {"GET": lambda request: Response(200, b'{"ok":true}')},
        "/readyz": {"GET": operation("ready")},
    }


def operation(op: str, *fields: str) -> Handler:
    """Make a handler that requests the operation `op`, with these `fields` copied from the query string."""
    return lambda request: NativeRequest(request, {"op": op, **_query(request, *fields)})


def metrics(request: Request) -> NativeRequest:
    """Handle `GET /metrics`, whose response is in the text format of Prometheus."""

    def show(reply: bytes) -> Response:
        return Response(200, decode_trusted(reply)["text"].encode(), METRICS_TYPE)

    return NativeRequest(request, {"op": "metrics"}, show)


def translate(routes: Routes, request: Request, allow_hosts: Collection[str] = ()) -> NativeRequest | Response:
    """Find the handler for `request` and call it. Returns a request for the service, or a finished response.

    Web pages from `allow_hosts` may write. Raises a DdbError if the path is unknown, or the request is invalid or
    forbidden.
    """
    path = "/kv/" if request.path == "/kv" and "key" in request.query else request.path
    fits = [route for route in routes if path == route or (route[1:].endswith("/") and path.startswith(route))]
    methods = routes[max(fits, key=len)] if fits else {}
    if request.method == "OPTIONS":  # load balancers send OPTIONS as a health check, to any path
        return Response(204, headers=(("Allow", _allowed(methods)),))
    if not fits:
        raise NotFound(404, f"Unknown path {path[:200]}. Valid paths: {', '.join(sorted(routes))}. See docs/http.md.")
    method = "GET" if request.method == "HEAD" else request.method
    handler = methods.get(method)
    if handler is None:
        error = HttpError(
            405, f"Method {request.method} is not allowed for {path[:200]}. Allowed: {_allowed(methods)}."
        )
        return Response(405, failure(error), headers=(("Allow", _allowed(methods)),))
    if method != "GET":
        refuse_foreign_origin(request, allow_hosts)
        if _CODING.search(request.headers.get("content-encoding", "")):  # RFC 9110 §12.5.3
            error = HttpError(415, "Compressed bodies are not supported. Send the body without Content-Encoding.")
            return Response(415, failure(error), headers=(("Accept-Encoding", "identity"),))
        _refuse_ignored(request)
    elif request.method == "HEAD" and path in ("/watch", "/trace"):
        return Response(200, b"", EVENTS_TYPE)
    return handler(request)


def _allowed(methods: Collection[str]) -> str:
    """The header `Allow` of a path that has handlers for `methods`."""
    return ", ".join(sorted({*methods, *(("HEAD",) if "GET" in methods else ())}))


def refuse_foreign_origin(request: Request, allow_hosts: Collection[str]) -> None:
    """Refuse a write that a foreign web page has sent (cross-site request forgery).

    Otherwise any page that a user visits could write to a database on that user's machine. Browsers name the page in
    the `Origin` header (RFC 6454 §7), and other programs send none. The origin must match `Host` or one of
    `allow_hosts`. The latter is needed behind a proxy that rewrites `Host`.
    """
    origin = request.headers.get("origin")
    if origin is None or _is_among(origin, allow_hosts):
        return
    if origin.partition("://")[2].lower() != request.headers.get("host", "").lower():
        raise Forbidden(f"Pages from {origin[:260]!r} may not write here. To allow them, use --allow-host NAME.")


def _is_among(origin: str, hosts: Iterable[str]) -> bool:
    """Whether `origin` is at one of the `hosts`. One without a port stands for all ports."""
    host = origin.partition("://")[2].lower()
    return not {host, host.partition(":")[0]}.isdisjoint(map(str.lower, hosts))


def _refuse_ignored(request: Request) -> None:
    """Raise BadRequest if the write `request` has a condition that ddb would ignore, or tries to write only a part of a
    value. Carrying it out anyway would overwrite data that the client meant to keep."""
    headers = request.headers
    if "content-range" in headers:  # RFC 9110 §14.5
        raise BadRequest("Partial writes are not supported. Send the whole value without Content-Range.")
    is_rpc = request.path == "/rpc"
    # HTTP applies these conditions only to reads, so a write may ignore them (RFC 9110 §13.1.3, §13.1.5).
    harmless = {"if-modified-since", "if-range"}
    if not is_rpc:
        harmless |= {"if-match", "if-none-match"}
    if "if-match" in headers:
        # HTTP says to ignore this header if If-Match is present (RFC 9110 §13.1.4).
        harmless.add("if-unmodified-since")
    names = [name for name in headers.keys() - harmless if name.startswith("if")]
    ignored = [f"The header {name[:60]}" for name in names if ddb_word(name)]
    ignored += [f"`{name}` in the query" for name in request.query if ddb_word(name)]
    ignored += [f"`{name}` in the body" for name in _names_in_unused_body(request) if ddb_word(name)]
    if ignored:
        instead = "`if` in the body" if is_rpc else 'the header If-Match: "REV" or If-None-Match: *'
        raise BadRequest(
            f"{min(ignored)} is not supported for this request, so nothing was done. For a conditional write, use "
            f"{instead}."
        )


def _names_in_unused_body(request: Request) -> list[str]:
    """The names of the fields in the body of a DELETE, which ddb does not read (RFC 9110 §9.3.5)."""
    return _FIELD_NAME.findall(request.body[:4096].decode("latin-1")) if request.method == "DELETE" else []


def check_unused(native: NativeRequest, operation: Operation) -> list[str]:
    """Return the parameters that did not become fields of `native`, which is a request for `operation`.

    Raises BadRequest if it lacks a field that its sender has misspelt or put in the wrong place.
    """
    source, request = native.source, native.request
    is_rpc = source.path == "/rpc"
    unused = [name for name in source.query if is_rpc or name not in request or name not in FIELDS]
    if "key" in source.query and source.path.startswith("/kv/"):  # the key in the path counts
        unused.append("key")
    places = {name: f"`{name}` in the query" for name in unused}
    places |= {name: f"`{name}` in the body" for name in _names_in_unused_body(source)}
    if "x-ddb-ttl" in source.headers:  # only responses have this header
        places["ttl"] = "The header X-Ddb-Ttl"
    if not places:
        return []
    if operation.action is Action.WRITE:
        for name in unused:
            refuse_restraint(request["op"], name, source.query[name])
    if source.method == "PUT" and not source.body:  # `?value=5` must not store the empty string
        request = {name: value for name, value in request.items() if name != "value"}
    if source.path == "/watch" and "prefix" not in source.query:  # `watch` has filled in the default
        request = {**request, "prefix": None}
    if source.method in ("GET", "HEAD"):  # no parameter can stand for a field that a query can't have
        request = {**dict.fromkeys(set(operation.fields) - FIELDS.keys(), False), **request}
    if found := find_near_miss(places, request, operation):
        name, meant = found
        place = "query" if meant in FIELDS and not is_rpc else "body"
        instead = "the header If-Match" if meant == "if" and not is_rpc else f"`{meant}` in the {place}"
        raise BadRequest(
            f"{places[name]} is not supported for this request, so nothing was done. Did you mean {instead}?"
        )
    return unused


def ignored_header(names: Iterable[str]) -> tuple[str, str]:
    """The header that lists the ignored `names`. They are percent-encoded, so that none can break out of it."""
    return "X-Ddb-Ignored", ", ".join(quote(name, safe="") for name in names)


def cors_headers(request: Request, allow_hosts: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """The headers that let the page which sent `request` see the response, if it is from one of `allow_hosts`. A page
    that may write must see the result (Fetch Standard, "CORS protocol")."""
    origin = request.headers.get("origin")
    if origin is None or not _is_among(origin, allow_hosts):
        return ()
    return (
        ("Access-Control-Allow-Origin", origin),
        ("Access-Control-Allow-Methods", "PUT, DELETE"),
        ("Access-Control-Allow-Headers", "authorization, *"),
        ("Access-Control-Expose-Headers", "*"),
    )


# ------------------------------------------------------------------- errors


def refusal(error: DdbError) -> Response:
    """The response for `error`: its HTTP status, with the native error reply as the body."""
    return _failed(error.status if isinstance(error, HttpError) else STATUS.get(error.code, 500), failure(error))


def _failed(status: int, body: bytes) -> Response:
    return Response(status, body, headers=HEADERS.get(status, ()))


# ----------------------------------------------------------------- the keys


def get(suffix: Suffix, request: Request) -> NativeRequest:
    """Handle the GET of a key. Answers 304 if `If-None-Match` shows that the client has the current value."""

    def show(reply: bytes) -> Response:
        content = decode_trusted(reply)
        if not content["found"]:
            return refusal(_no_key(key))
        value = content["value"]
        is_text = isinstance(value, str)
        as_json = not is_text or _prefers_json(request)
        rev = f"{'0' if is_text and as_json else ''}{content['rev']}"
        tag = f'"{rev}{suffix()}"'
        facts = [(f"X-Ddb-{name.title()}", str(content[name])) for name in ("rev", "version", "ttl") if name in content]
        headers = (("ETag", tag), ("Vary", "Accept"), *facts)
        cached = request.headers.get("if-none-match", "")
        if cached == "*" or any(one in (tag, f'"{rev}"') for _, one in _ETAG.findall(cached)):
            return Response(304, headers=headers)
        if as_json:
            return Response(200, encode(value), JSON_TYPE, headers)
        return Response(200, value.encode(), TEXT_TYPE, headers)

    key = _key(request)
    return NativeRequest(request, {"op": "get", "key": key, **_query(request, *READ_FIELDS, "rev")}, show)


def put(suffix: Suffix, request: Request) -> NativeRequest:
    """Store the body. 201 if the key is new, otherwise 200. 412 if the condition does not hold."""

    def done(reply: bytes, content: dict[str, Any]) -> Response:
        headers = (("ETag", f'"{content["rev"]}{suffix()}"'), ("X-Ddb-Rev", str(content["rev"])))
        return Response(201 if content.get("version") == 1 else 200, reply, headers=headers)

    return _write(suffix, request, {"op": "put", "key": _key(request), "value": _value(request)}, done)


def delete(suffix: Suffix, request: Request) -> NativeRequest:
    """Delete the key. 204, or 404 if there was none. 412 if the condition does not hold."""

    def done(reply: bytes, content: dict[str, Any]) -> Response:
        if "deleted" not in content:
            # The client has reused a `seq` of its session, so this is the stored reply to another kind of write.
            return Response(200, reply)
        return Response(204) if content["deleted"] else refusal(_no_key(key))

    key = _key(request)
    return _write(suffix, request, {"op": "delete", "key": key}, done)


def delete_range(suffix: Suffix, request: Request) -> NativeRequest:
    """Delete all keys in a range. The operation takes no condition, so the service refuses a request with one."""
    content = {"op": "delete_range", **_query(request, *OPERATIONS["delete_range"].fields)}
    if content.get("prefix") == "" and "start" not in content:
        raise BadRequest("`prefix` must not be empty. If you really want to delete all keys, use `start=`.")
    if "end" in content and "" in (content.get("start"), content["end"]):
        raise BadRequest(
            "With `end`, neither `start` nor `end` may be empty. To delete from the first key, omit `start`."
        )
    return _write(suffix, request, content, lambda reply, _: Response(200, reply))


def watch(request: Request) -> NativeRequest:
    """Stream the changes of a `key`, or of all keys with a `prefix`, as server-sent events.

    The stream starts at the revision `from`. A browser that reconnects sends `Last-Event-ID`, and the stream then
    resumes after that revision.
    """
    content = {"op": "watch", **_query(request, *COMMON_FIELDS, *OPERATIONS["watch"].fields)}
    if "key" not in content and "queue" not in content:
        content.setdefault("prefix", "")
    last = request.headers.get("last-event-id")
    if last:
        content["from"] = _number(last, "Last-Event-ID") + 1
    return NativeRequest(request, content)


def _write(
    suffix: Suffix, request: Request, content: dict[str, Any], done: Callable[[bytes, dict[str, Any]], Response]
) -> NativeRequest:
    """Complete the write `content` with the conditions in the headers and the fields in the query string.

    If a condition fails, the response is 412. Otherwise `done` builds the response from the reply.
    """

    def show(reply: bytes) -> Response:
        content = decode_trusted(reply)
        return Response(412, reply) if content.get("applied") is False else done(reply, content)

    conditions: list[dict[str, Any]] = []
    if (tag := request.headers.get("if-match")) is not None:
        revisions = _revisions(tag, suffix())
        if tag != "*" and not revisions:
            status = 412 if _ANY_ETAGS.fullmatch(tag) else 400  # a malformed tag must not pass for a conflict
            raise HttpError(status, 'If-Match needs an ETag of this cluster, without W/, or a revision such as "7".')
        conditions.append({"exists": True} if tag == "*" else {"rev": revisions[0]})
        if len(revisions) > 1:
            content[ANY_REV] = tuple(revisions)
    if (tag := request.headers.get("if-none-match")) is not None:
        # If-None-Match also accepts weak tags like W/"7", so drop the W/ (RFC 9110 §13.1.2).
        revisions = _revisions(tag.replace('W/"', '"'), suffix())
        if tag != "*" and not (revisions and _ANY_ETAGS.fullmatch(tag)):
            raise BadRequest('On a write, If-None-Match needs *, ETags of this cluster, or revisions such as "7".')
        conditions += [{"exists": False}] if tag == "*" else [{"rev": rev, "op": "!="} for rev in revisions]
    if conditions:
        content["if"] = conditions
    options = _query(request, *COMMON_FIELDS, "client", "seq", "lease", "ttl", "keep_ttl")
    return NativeRequest(request, {**content, **options}, show)


def _value(request: Request) -> Any:
    """The value in the body: JSON if its Content-Type says so, otherwise text."""
    types = dict(http.elements(request.headers.get("content-type", "")))
    if len(types) > 1:
        raise BadRequest("The request has more than one Content-Type. Send only the type of its body.")
    kind, parameters = types.popitem() if types else ("", {})
    if kind in REFUSED_TYPES:
        raise HttpError(415, f"Content-Type {kind} is not supported. Send the value itself as the PUT body.")
    if kind == JSON_TYPE or kind.endswith("+json"):
        return decode_value(request.body)
    try:
        text = request.body.decode()
    except UnicodeDecodeError:
        raise BadRequest(
            'The body is not UTF-8. To store binary data, encode it in base64 and send {"$b64":"…"} with '
            "Content-Type: application/json."
        ) from None
    charset = parameters.get("charset", "utf-8")
    # Refuse UTF-16 and UTF-32: read as UTF-8, they would be stored with zero bytes between the letters. Ignore other
    # charsets, because some libraries label all text as ISO-8859-1.
    if charset not in ("utf-8", "utf8") and charset.startswith(("utf", "ucs")):
        raise HttpError(415, f"Unsupported charset {charset[:60]}. Send the text as UTF-8, with charset=utf-8.")
    return text


# ------------------------------------------------------- headers and queries


def _key(request: Request) -> str:
    """The key in the path or in the query. Raises BadRequest if the path is not percent-encoded UTF-8."""
    if request.path == "/kv":
        return request.query["key"]
    try:
        return unquote_to_bytes(request.path.removeprefix("/kv/")).decode()
    except UnicodeDecodeError:
        raise BadRequest("The path is not percent-encoded UTF-8.") from None


def _prefers_json(request: Request) -> bool:
    """Whether a string should be sent as JSON. If the weights are equal, it is enough that `Accept` names that type."""
    weight, is_named = request.preference(JSON_TYPE)
    return weight > 0 and (weight, is_named) > (request.preference("text/plain")[0], False)


def _revisions(tags: str, suffix: str) -> list[int]:
    """The revisions in a list of ETags, which may lack the `suffix`. Skips weak tags and those of other servers."""
    found = (_REVISION.fullmatch(tag) for weak, tag in _ETAG.findall(tags) if not weak)
    return [int(one[1]) for one in found if one and one[2] in (None, suffix)]


def _no_key(key: str) -> NotFound:
    return NotFound(404, f"Key {key!r} does not exist.")


def _query(request: Request, *names: str) -> dict[str, Any]:
    return {name: FIELDS[name](request.query[name], name) for name in names if name in request.query}


def _number(text: str, name: str) -> Any:
    """The number in `text`. It may be written in more ways than JSON allows, like `007` or `.5`."""
    if text.isascii() and "_" not in text:
        with contextlib.suppress(ValueError):
            return int(text)
        with contextlib.suppress(ValueError):
            if math.isfinite(number := float(text)):
                return number
    raise BadRequest(f"`{name}` must be a number.")


def _time(text: str, name: str) -> Any:
    """The seconds in `text`, which is a number or a time with units."""
    try:
        return _number(text, name)
    except BadRequest:
        if (time_s := seconds_in(text)) is None:
            raise BadRequest(f"`{name}` must be a number of seconds or {A_TIME}.") from None
        return time_s


def _flag(text: str, name: str) -> bool:
    try:
        return {"": True, "1": True, "true": True, "0": False, "false": False}[text.lower()]
    except KeyError:
        raise BadRequest(f"`{name}` must be true or false.") from None


COMMON_FIELDS: Final = ("timeout", "forward")
READ_FIELDS: Final = (*COMMON_FIELDS, "read", "max_lag")
FIELDS: Final[dict[str, Callable[[str, str], Any]]] = {
    **dict.fromkeys(("key", "prefix", "start", "end", "read", "queue"), lambda text, name: text),
    **dict.fromkeys(("rev", "from", "to", "limit", "client", "seq", "lease", "locate"), _number),
    **dict.fromkeys(("ttl", "timeout", "max_lag"), _time),
    **dict.fromkeys(
        ("forward", "reverse", "keys_only", "columns", "previous", "versions", "gaps", "completes", "keep_ttl"), _flag
    ),
}
"""For each parameter of a query string, the function that converts its text to the value of the request's field."""
