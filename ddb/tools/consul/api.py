"""Consul's HTTP API: what each request asks for, and how its result is shown.

Client programs match on the status codes and the wording of Consul's errors, so this module uses the same ones. A
failure of the ddb cluster is always a 500, because that is the only status that Consul's clients retry.
"""

from __future__ import annotations

import base64
import contextlib
import json
import posixpath
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

from ddb.aio import Client, DdbError, Item, NoLeader, TooLarge, Unauthorized
from ddb.net.http import JSON_TYPE, TEXT_TYPE, HttpError, Request, Response
from ddb.tools.consul.formats import SECOND_NS, Fields, duration_ns, json_of, quoted, session_id, unsigned
from ddb.tools.consul.layout import KEY_BYTES_MAX, KV, ROOT, SESSION, Entry
from ddb.tools.consul.queries import Queries, Scope, Snapshot
from ddb.tools.consul.sessions import Sessions, is_session, read_settings
from ddb.tools.consul.verbs import WRITES, Operation, Refused, RolledBack, Transactions

# A transaction with more operations than this is refused with status 413.
OPERATIONS_MAX: Final = 128
WAIT_DEFAULT_S: Final = 300.0
WAIT_MAX_S: Final = 600.0
FROM_LEADER: Final = (("X-Consul-Knownleader", "true"), ("X-Consul-Lastcontact", "0"))
NOT_OFFERED: Final = "ddb offers Consul's keys, sessions and transactions, and no services, checks, ACLs or other APIs."
UNKNOWN: Final = "The outcome is unknown."
KV_FIELDS: Final = ("verb", "key", "value", "flags", "index", "session", "namespace", "partition")
# The characters that a path may not hold. Consul refuses all that are unprintable. But that set shrinks with each
# version of Unicode, so `str.isprintable` would let a gateway write a key that one on an older Python can't read.
CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")

Headers = tuple[tuple[str, str], ...]
Handler = Callable[[Request, str], Awaitable[Response]]
"""A function that serves one route. It gets the request and the rest of the path, such as the key after /v1/kv/."""


@dataclass(frozen=True, slots=True)
class Agent:
    """The settings that a Consul agent has, and that `ddb consul` needs in order to act as one."""

    node: str
    datacenter: str
    session_ttl_min_s: float


class Api:
    """Routes each request of Consul's HTTP API to its handler, and builds the response."""

    def __init__(self, db: Client, agent: Agent, queries: Queries, sessions: Sessions) -> None:
        self._db = db
        self._agent = agent
        self._queries = queries
        self._sessions = sessions
        self._transactions = Transactions(db)
        # A route that ends with a slash matches every path that begins with it.
        self._routes: dict[str, dict[str, Handler]] = {
            "/v1/kv/": {"GET": self._get, "PUT": self._put, "DELETE": self._delete},
            "/v1/txn": {"PUT": self._txn},
            "/v1/session/create": {"PUT": self._create_session},
            "/v1/session/renew/": {"PUT": self._renew_session},
            "/v1/session/destroy/": {"PUT": self._destroy_session},
            "/v1/session/info/": {"GET": self._session_info},
            "/v1/session/node/": {"GET": self._sessions_of_node},
            "/v1/session/list": {"GET": self._list_sessions},
            "/v1/status/leader": {"GET": self._leader},
            "/v1/status/peers": {"GET": self._peers},
            "/v1/agent/self": {"GET": self._agent_self},
        }

    async def answer(self, request: Request) -> Response:
        """The response to `request`. An invalid request or a failure of the cluster becomes an error response."""
        pairs = parse_qsl(request.target.partition("?")[2], keep_blank_values=True)
        try:
            # If a parameter is repeated, its first value wins, as in Consul.
            return await self._route(replace(request, query=dict(reversed(pairs))))
        except HttpError as error:
            return text(error.status, error.message)
        except TooLarge as error:
            return text(413, f"The transaction is too large for ddb. {error.message}")
        except DdbError as error:
            is_unknown = not error.definite and request.method != "GET"
            return text(500, f"{UNKNOWN} {explained(error)}" if is_unknown else explained(error))

    async def _route(self, request: Request) -> Response:
        path = _path_of(request)
        clean = _cleaned(path)
        if f"{clean}/" in self._routes:
            clean += "/"
        if clean != path:
            query = request.target.removeprefix(request.path)
            return Response(301, b"", TEXT_TYPE, (("Location", quote(clean, "/$&+,:;=@") + query),))
        route = next((one for one in self._routes if path == one or (one.endswith("/") and path.startswith(one))), None)
        if route is None:
            raise HttpError(501, NOT_OFFERED)
        handlers = self._routes[route]
        if request.method not in handlers:
            allow = (("Allow", ",".join(["OPTIONS", *handlers])),)
            if request.method == "OPTIONS":
                return Response(200, b"", TEXT_TYPE, allow)
            return replace(text(405, f"method {request.method} not allowed"), headers=allow)
        for name, header in (("ns", "x-consul-namespace"), ("partition", "x-consul-partition")):
            _refuse_enterprise(name, request.query.get(name, ""))
            _refuse_enterprise(header, request.headers.get(header, ""))
        if request.query.get("dc", "") not in ("", self._agent.datacenter):
            raise HttpError(500, "No path to datacenter")
        return await handlers[request.method](request, path.removeprefix(route))

    async def _query(self, request: Request, scope: Scope) -> tuple[Snapshot, Headers]:
        """Read the keys in `scope`, and return them with the headers for the response. If the request has an `index`,
        it is a blocking query, which first waits for a change."""
        query = request.query
        if "stale" in query and "consistent" in query:
            raise HttpError(400, "Cannot specify ?stale with ?consistent, conflicting semantics.")
        try:
            wait_s = duration_ns(query.get("wait") or "0") / SECOND_NS
        except ValueError:
            raise HttpError(400, "Invalid wait time") from None
        try:
            after = unsigned(query.get("index") or "0")
        except ValueError:
            raise HttpError(400, "Invalid index") from None
        wait_s = min(wait_s, WAIT_MAX_S) if wait_s > 0 else WAIT_DEFAULT_S
        read, index = await self._queries.ask(scope, after, wait_s)
        return read, (("X-Consul-Index", str(index)), *FROM_LEADER)

    # --- keys -------------------------------------------------------------------------------------------------------

    async def _get(self, request: Request, key: str) -> Response:
        query = request.query
        keys_only = "keys" in query
        is_prefix = keys_only or "recurse" in query
        read, headers = await self._query(request, Scope(KV + _key(key, is_prefix), is_prefix, keys_only))
        if not read.items and (key or not keys_only):
            return Response(404, b"", TEXT_TYPE, headers)
        if "raw" in query and not is_prefix:
            sandbox = ("Content-Security-Policy", "sandbox")
            value = Entry.of(read.items[0]).value
            return Response(200, value, _raw_type(value), (*headers, sandbox))
        separator = query.get("separator", query.get("seperator", ""))  # Consul knows both spellings
        form = separator, "pretty" in query
        if form not in read.bodies:
            shown = _names(read.items, key, separator) if keys_only else [_shown(Entry.of(one)) for one in read.items]
            read.bodies[form] = _encoded(request, shown)
        return Response(200, read.bodies[form], JSON_TYPE, headers)

    async def _put(self, request: Request, key: str) -> Response:
        query = request.query
        _key(key)
        chosen = _one_of(query, "cas", "acquire", "release")
        verb = {"": "set", "cas": "cas", "acquire": "lock", "release": "unlock"}[chosen]
        session = query.get("acquire", query.get("release", ""))
        operation = Operation(verb, key, request.body, _number(query, "flags"), _number(query, "cas"), session)
        return await self._write(request, operation)

    async def _delete(self, request: Request, key: str) -> Response:
        chosen = _one_of(request.query, "recurse", "cas")
        if chosen == "recurse":
            await self._transactions.delete_tree(_key(key, is_prefix=True))
            return _json(request, True)
        verb = "delete-cas" if chosen else "delete"
        return await self._write(request, Operation(verb, _key(key), index=_number(request.query, "cas")))

    async def _write(self, request: Request, operation: Operation) -> Response:
        try:
            await self._transactions.run([operation])
        except RolledBack as failure:
            if isinstance(failure.errors[0], Refused):
                return _json(request, False)
            raise failure.errors[0] from None
        return _json(request, True)

    async def _txn(self, request: Request, _: str) -> Response:
        operations = _read_operations(request.body)
        content: dict[str, Any] = {"Results": None, "Errors": None}
        try:
            content["Results"] = [{"KV": _shown(entry)} for entry in await self._transactions.run(operations)]
        except RolledBack as failure:
            content["Errors"] = [{"OpIndex": place, "What": str(error)} for place, error in failure.errors.items()]
        only_reads = not any(op.verb in WRITES for op in operations)
        if only_reads:
            content |= {"Index": 0, "LastContact": 0, "KnownLeader": True, "ConsistencyLevel": ""}
        response = _json(request, content, FROM_LEADER if only_reads else ())
        return replace(response, status=409) if content["Errors"] else response

    # --- sessions ---------------------------------------------------------------------------------------------------

    async def _create_session(self, request: Request, _: str) -> Response:
        settings = read_settings(request.body, self._agent.node, self._agent.session_ttl_min_s)
        return _json(request, {"ID": await self._sessions.create(settings)})

    async def _renew_session(self, request: Request, session: str) -> Response:
        item = await self._sessions.renew(_session(session))
        if item is None:
            raise HttpError(404, f"Session id '{session}' not found")
        return _json(request, [_shown_session(item)])

    async def _destroy_session(self, request: Request, session: str) -> Response:
        await self._sessions.end(_session(session))
        return _json(request, True)

    async def _session_info(self, request: Request, session: str) -> Response:
        return await self._show_sessions(request, Scope(SESSION + _session(session)))

    async def _sessions_of_node(self, request: Request, node: str) -> Response:
        if not node:
            raise HttpError(400, "Missing node name")
        return await self._show_sessions(request, Scope(SESSION, is_prefix=True), node.lower())

    async def _list_sessions(self, request: Request, _: str) -> Response:
        return await self._show_sessions(request, Scope(SESSION, is_prefix=True))

    async def _show_sessions(self, request: Request, scope: Scope, node: str = "") -> Response:
        read, headers = await self._query(request, scope)
        form = node, "pretty" in request.query
        if form not in read.bodies:
            sessions = [_shown_session(item) for item in read.items if is_session(item)]
            read.bodies[form] = _encoded(request, [one for one in sessions if node in ("", one["Node"].lower())])
        return Response(200, read.bodies[form], JSON_TYPE, headers)

    # --- the cluster ------------------------------------------------------------------------------------------------

    async def _leader(self, request: Request, _: str) -> Response:
        return _json(request, await self._leader_address())

    async def _leader_address(self) -> str:
        """The leader's address, or an empty string if there is none. A linearizable read first makes sure that a
        majority still follows the leader."""
        try:
            await self._db.get(ROOT)
            leader = (await self._db.status()).get("leader")
        except DdbError:
            return ""
        return str(leader["address"]) if leader else ""

    async def _peers(self, request: Request, _: str) -> Response:
        return _json(request, [member.address for member in await self._db.members() if member.role == "voter"])

    async def _agent_self(self, request: Request, _: str) -> Response:
        agent = self._agent
        config = {
            "Datacenter": agent.datacenter,
            "NodeName": agent.node,
            "Server": False,
            "SessionTTLMin": round(agent.session_ttl_min_s * SECOND_NS),
        }
        stats = {"consul": {"leader_addr": await self._leader_address()}}
        return _json(request, {"Config": config, "Member": {"Name": agent.node}, "Stats": stats})


# --- requests -------------------------------------------------------------------------------------------------------


def _path_of(request: Request) -> str:
    try:
        path = unquote(request.path, errors="strict")
    except UnicodeDecodeError:
        raise HttpError(400, "The path is not UTF-8. In ddb, all keys are.") from None
    if CONTROL_CHARACTER.search(path) or re.search("%(?![0-9A-Fa-f]{2})", request.path):
        raise HttpError(400, "The path has an unprintable character, or a % that is not written as %25.")
    return path


def _cleaned(path: str) -> str:
    """`path` without `//`, `.` and `..`."""
    clean = posixpath.normpath("/" + path.lstrip("/"))
    return clean + "/" if path.endswith("/") and clean != "/" else clean


def _key(key: str, is_prefix: bool = False) -> str:
    if not key and not is_prefix:
        raise HttpError(400, "Missing key name")
    if len(key.encode()) > KEY_BYTES_MAX:
        raise HttpError(400, f"The key is too long. In ddb, it may have {KEY_BYTES_MAX} bytes.")
    return key


def _session(given: str) -> str:
    if not given:
        raise HttpError(400, "Missing session")
    return session_id(given)


def _one_of(query: Mapping[str, str], *names: str) -> str:
    """Return which of the mutually exclusive parameters `names` the query has, or an empty string for none. Raises
    HttpError if it has several."""
    given = [name for name in names if name in query]
    if len(given) > 1:
        shown = sorted((name, value) for name, value in query.items() if name != "token")
        raise HttpError(400, f"Conflicting flags: {urlencode(shown)}")
    return given[0] if given else ""


def _number(query: Mapping[str, str], name: str) -> int:
    try:
        return unsigned(query.get(name, "0"))
    except ValueError as error:
        raise HttpError(500, str(error)) from None


def _refuse_enterprise(name: str, value: str) -> None:
    """Refuse a namespace or a partition. Ignoring it would mix the keys of different tenants."""
    if value not in ("", "default"):
        raise HttpError(400, f"Bad request: {quoted(name)} is a Consul Enterprise feature, which ddb does not offer.")


def _read_operations(body: bytes) -> list[Operation]:
    try:
        listed = json_of(body)
        if not isinstance(listed, list | None):
            raise ValueError("a list is expected")
        if listed and len(listed) > OPERATIONS_MAX:
            raise HttpError(413, f"Transaction contains too many operations ({len(listed)} > {OPERATIONS_MAX})")
        parts = [Fields(one, ("kv", "node", "service", "check")).given for one in listed or ()]
        if any(value is not None for part in parts for kind, value in part.items() if kind != "kv"):
            raise HttpError(501, NOT_OFFERED)
        return [_read_operation(Fields(part["kv"], KV_FIELDS)) for part in parts if part.get("kv") is not None]
    except ValueError as error:
        raise HttpError(400, f"Failed to parse body: {error}") from None


def _read_operation(fields: Fields) -> Operation:
    for name in ("Namespace", "Partition"):
        _refuse_enterprise(name, fields.get(name, ""))
    try:
        value = base64.b64decode(re.sub("[\r\n]", "", fields.get("Value", "")), validate=True)
    except ValueError:
        raise ValueError("Value must be a string in base64") from None
    return Operation(
        fields.get("Verb", ""),
        _key(fields.get("Key", ""), is_prefix=True),
        value,
        unsigned(str(fields.get("Flags", 0))),
        unsigned(str(fields.get("Index", 0))),
        fields.get("Session", ""),
    )


# --- responses ------------------------------------------------------------------------------------------------------


def text(status: int, message: str) -> Response:
    """Build an error response in plain text, as Consul sends it."""
    return Response(status, message.encode(), TEXT_TYPE)


def explained(error: DdbError) -> str:
    """The message to show a Consul client for the cluster's `error`. Messages whose advice makes sense only for ddb's
    own clients are replaced."""
    if isinstance(error, NoLeader):
        return "No cluster leader. A majority of ddb's nodes must run, and reach each other."
    if isinstance(error, Unauthorized):
        return "The cluster does not accept this gateway's --credentials."
    return error.message


def _json(request: Request, content: Any, headers: Headers = ()) -> Response:
    return Response(200, _encoded(request, content), JSON_TYPE, headers)


def _raw_type(value: bytes) -> str:
    """The content type of a raw value. Consul names no charset, but without one, libraries read UTF-8 as Latin-1."""
    if not value.isascii():
        with contextlib.suppress(UnicodeDecodeError):
            value.decode()
            return TEXT_TYPE
    return "text/plain"


def _encoded(request: Request, content: Any) -> bytes:
    if "pretty" in request.query:
        return json.dumps(content, ensure_ascii=False, indent=4).encode() + b"\n"
    return json.dumps(content, ensure_ascii=False, separators=(",", ":")).encode()


def _shown(entry: Entry) -> dict[str, Any]:
    return {
        "LockIndex": entry.lock_index,
        "Key": entry.key,
        "Flags": entry.flags,
        "Value": base64.b64encode(entry.value).decode() or None,
        **({"Session": entry.session} if entry.session else {}),
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    }


def _shown_session(item: Item) -> dict[str, Any]:
    return {"ID": item.key.removeprefix(SESSION), **item.value, "CreateIndex": item.created, "ModifyIndex": item.rev}


def _names(items: Iterable[Item], prefix: str, separator: str) -> list[str]:
    """The names for a `?keys` listing, without duplicates. Each key is cut after the first `separator` that follows
    `prefix`, so that `a/b/c` is listed as `a/b/` under the prefix `a/`."""
    names = [item.key.removeprefix(KV + prefix) for item in items]
    if separator:
        names = ["".join(name.partition(separator)[:2]) for name in names]
    return [prefix + name for name in dict.fromkeys(names)]
