"""Requests and answers in a form that is the same for every server.

Each server picks its own indexes and session ids. A `Numbering` replaces them by the order in which they first appear,
so two servers agree only if the same indexes are equal. It also notes each new index's rank among the earlier ones, so
they agree only if the indexes have the same order.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from tests.support.consul import Reply

NO_SESSION = "00000000-0000-0000-0000-000000000000"
NO_INDEX = 2**64 - 1
UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
INDEXES_IN_ERROR = re.compile(r"(?<=current modify index )(\S+) != (\d+)$")
HEADERS = ("x-consul-knownleader", "x-consul-lastcontact", "location", "allow")


def shortened(value: Any) -> str:
    """`repr(value)`, with the start and a checksum in place of each long string."""
    return re.sub(r"[^']{300,}", lambda long: f"{long[0][:20]}…{zlib.crc32(long[0].encode()):08x}", repr(value))


@dataclass(frozen=True)
class Name:
    """Stands for a server's nth `index`, its nth `session`, or the X-Consul-Index of its nth `answer`."""

    kind: str
    number: int

    def __repr__(self) -> str:
        return f"<{self.kind} {self.number}>"


@dataclass(frozen=True)
class Request:
    """`path` is below /v1/ and already quoted. `session` ends it. A parameter whose value is None is a bare switch."""

    method: str
    path: str
    query: dict[str, Any] = field(default_factory=dict)
    body: Any = None
    session: Name | str = ""
    wait_ms: int = 0

    def __str__(self) -> str:
        body = "" if self.body is None else f" {shortened(self.body)}"
        return f"{self.method} {self.target(str, lambda text: text)}{body}"

    def target(self, resolve: Callable[[Any], Any], escape: Callable[[str], str] = quote) -> str:
        query = {**self.query, **({"wait": f"{self.wait_ms}ms"} if self.wait_ms else {})}
        parameters = [name if v is None else f"{name}={escape(str(resolve(v)))}" for name, v in query.items()]
        return f"/v1/{self.path}{resolve(self.session)}{'?' if query else ''}{'&'.join(parameters)}"

    @property
    def reads_one_key(self) -> bool:
        return self.method == "GET" and self.path.startswith("kv/") and not {"recurse", "keys"} & set(self.query)


@dataclass
class Answer:
    """The parts of a response that must be the same. `body` is decoded JSON, a text, or the bytes of a raw value."""

    status: int
    headers: dict[str, Any]
    body: Any
    notes: dict[str, Any]


class Numbering:
    """The indexes and session ids of one server."""

    def __init__(self) -> None:
        self.values: dict[str, list[Any]] = {"index": [], "session": [], "answer": []}

    def resolve(self, value: Any) -> Any:
        """This server's value for a `Name`. Everything else stands for itself."""
        return self.values[value.kind][value.number] if isinstance(value, Name) else value

    def encode(self, request: Request) -> tuple[str, str, bytes | None]:
        """The method, target and body to send to this server."""
        body = request.body
        if isinstance(body, list | dict):
            body = json.dumps(body, default=self.resolve, ensure_ascii=False).encode()
        return request.method, request.target(self.resolve), body

    def decode(self, request: Request, reply: Reply, taken_s: float) -> Answer:
        """Renumber a reply."""
        known = len(self.values["index"])
        headers: dict[str, Any] = {name: reply.headers[name] for name in HEADERS if name in reply.headers}
        if "location" in headers and request.query:
            query = request.target(self.resolve).partition("?")[2]
            headers["location"] = headers["location"].replace(f"?{query}", "?<the same query>")
        notes: dict[str, Any] = {}
        shown = [0]
        if request.reads_one_key and "raw" in request.query and reply.status == 200:
            body: Any = reply.body
        elif reply.headers.get("content-type") == "application/json":
            body = reply.json
            if request.path.startswith("session/") and isinstance(body, list):
                notes["sorted by id"] = body == sorted(body, key=lambda session: session["ID"])
                body.sort(key=lambda session: self._name("session", session["ID"]).number)
            body = self._renumber(body, "", shown)
        else:
            body = self._renumber_text(reply.body.decode(errors="backslashreplace"))

        index = reply.index if "x-consul-index" in reply.headers else None
        self.values["answer"].append(index)
        if index is not None and request.reads_one_key and reply.status == 200:
            headers["x-consul-index"] = self._name("index", index)
        elif index is not None:
            # Consul promises no more of the index of a list or of a missing key, but blocking queries must work with it.
            headers["x-consul-index"] = "covers the body" if index >= max(1, *shown) else "too low"
        if request.wait_ms and index is not None:
            given = self.resolve(request.query["index"])
            notes["index"] = "kept" if index == given else "higher" if index > given else "lower"
            notes["waited"] = 1000 * taken_s >= request.wait_ms
        indexes = self.values["index"]
        notes["ranks of new indexes"] = [sum(other < new for other in indexes) for new in indexes[known:]]
        return Answer(reply.status, headers, body, notes)

    def _name(self, kind: str, value: Any) -> Name:
        if value not in self.values[kind]:
            self.values[kind].append(value)
        return Name(kind, self.values[kind].index(value))

    def _renumber(self, value: Any, field_name: str, shown: list[int]) -> Any:
        if isinstance(value, dict):
            return {name: self._renumber(value[name], name, shown) for name in sorted(value)}
        if isinstance(value, list):
            return [self._renumber(item, field_name, shown) for item in value]
        if field_name in ("CreateIndex", "ModifyIndex") and type(value) is int and value > 0:
            shown.append(value)
            return self._name("index", value)
        if field_name in ("ID", "Session") and UUID.fullmatch(value):
            return self._name("session", value)
        return self._renumber_text(value) if field_name == "What" else value

    def _renumber_text(self, text: str) -> str:
        def session(found: re.Match[str]) -> str:
            return str(self._name("session", found[0])) if found[0] in self.values["session"] else found[0]

        def index(digits: str, otherwise: str) -> str:
            is_known = digits.isdigit() and int(digits) in self.values["index"]
            return str(self._name("index", int(digits))) if is_known else otherwise

        def indexes(found: re.Match[str]) -> str:
            # A failed transaction may name the index that its own writes would have had.
            return f"{index(found[1], '<not committed>')} != {index(found[2], found[2])}"

        return INDEXES_IN_ERROR.sub(indexes, UUID.sub(session, text))
