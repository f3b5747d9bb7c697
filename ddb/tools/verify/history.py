"""A history: the requests that clients sent, the replies that they got, and the times of both.

A history contains only what clients saw. An operation whose outcome its client does not know may take effect at any
moment after its call, or never. Only a *definite* error (errors.py) guarantees that an operation had no effect. If a
client tries again, that is another operation, and both may take effect.

All clients share one clock. An operation that returned at 5 came before one that was called at 6, but overlaps with one
that was called at 5.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from ddb.errors import BY_CODE, DdbError, SessionExpired

DEFINITE: Final = frozenset(code for code, kind in BY_CODE.items() if kind.definite) - {SessionExpired.code}
"""The error codes which guarantee that an operation had no effect. The code of `SessionExpired` is left out, because
`SessionLost` shares it, and then an earlier attempt of the write may have been applied."""


class BadHistory(DdbError):
    """A history has an operation that makes no sense."""

    code = "bad_history"


class Outcome(Enum):
    """The outcome of an operation, as far as its client knows it."""

    DONE = "done"
    UNKNOWN = "unknown"
    NOT_DONE = "not done"


@dataclass(frozen=True, slots=True)
class Operation:
    """One request of one client, as on the wire (docs/protocol.md).

    `reply` is None if none came. `returned` is then None, or the time at which the client gave up.
    """

    client: str
    request: Mapping[str, Any]
    called: float
    returned: float | None = None
    reply: Mapping[str, Any] | None = None

    @property
    def outcome(self) -> Outcome:
        """Whether the operation was done, was definitely not done, or has an unknown outcome, according to its
        reply."""
        if self.reply is None:
            return Outcome.UNKNOWN
        if self.reply.get("ok", True) is True:
            return Outcome.DONE
        return Outcome.NOT_DONE if self.reply.get("error") in DEFINITE else Outcome.UNKNOWN

    def to_json(self) -> dict[str, Any]:
        """The operation as JSON, for `ddb verify --json`."""
        asked = {"client": self.client, "call": self.called, "return": self.returned, "request": self.request}
        return {**asked, "reply": self.reply}

    def __str__(self) -> str:
        return printable(f"{self.client}: {request_text(self.request)} → {reply_text(self)}")


def validate(reply: Mapping[str, Any]) -> None:
    """Raise BadHistory if the items or results of `reply` have wrong types."""
    for name in ("items", "results"):
        parts = reply.get(name, ())
        if not isinstance(parts, list | tuple) or not all(isinstance(part, Mapping) for part in parts):
            raise BadHistory(f"`{name}` must be a list of objects.")
        if name == "items" and not all(isinstance(part.get("key"), str) for part in parts):
            raise BadHistory("Each item must have a string `key`.")
        for part in parts:
            validate(part)


# ------------------------------------------------------------ readable text


def printable(text: str) -> str:
    """`text` with control characters escaped."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "replace").decode() for c in text)


def request_text(request: Mapping[str, Any]) -> str:
    """Format a request as short readable text, like `put a=1 if rev=3`."""
    op, key = request.get("op"), request.get("key")
    match op:
        case "put":
            text = f"put {key}={_json(request.get('value'))}"
        case "incr":
            text = f"incr {key} by {request.get('by', 1)}"
        case "batch":
            text = f"batch {_parts(request.get('ops'))}"
        case "txn":
            text = f"txn {_parts(request.get('then'))}"
            if request.get("else"):
                text += f" else {_parts(request['else'])}"
        case "scan" | "count":
            where = request.get("prefix")
            text = (
                f"{op} {where}*" if where is not None else f"{op} {request.get('start', '')}…{request.get('end', '')}"
            )
        case _:
            text = f"{op} {key}"
    conditions = request.get("if") or []
    for condition in conditions if isinstance(conditions, list) else [conditions]:
        subjects = [name for name in ("rev", "version", "value", "exists") if name in condition]
        for name in subjects:
            of = f"{condition['key']}." if condition.get("key", key) != key else ""
            text += f" if {of}{name}{condition.get('op', '=')}{_json(condition[name])}"
    return text


def reply_text(operation: Operation, revisions: bool = True) -> str:
    """Format the reply of `operation` as short readable text, like `1 (rev 3)`, or just `1` without `revisions`."""
    reply = operation.reply
    if operation.outcome is not Outcome.DONE or reply is None:
        return operation.outcome.value
    return _reply_text(reply, revisions)


def _reply_text(reply: Mapping[str, Any], revisions: bool) -> str:
    if reply.get("found") is False and "applied" not in reply:
        text = "absent"
    elif "results" in reply:
        succeeded = "" if reply.get("succeeded", True) else "else "
        text = f"{succeeded}[{', '.join(_reply_text(result, revisions) for result in reply['results'])}]"
    elif "items" in reply:
        text = f"{{{', '.join(_item(item) for item in reply['items'])}}}{'…' if reply.get('more') else ''}"
    elif "count" in reply:
        text = str(reply["count"])
    elif reply.get("applied") is False:
        text = "not applied"
    elif "value" in reply:
        text = _json(reply["value"])
    elif "deleted" in reply:
        text = "deleted" if reply["deleted"] else "nothing to delete"
    else:
        text = "ok"
    marks = [f"{name} {reply[name]}" for name in ("rev", "version") if revisions and reply.get(name)]
    return f"{text} ({', '.join(marks)})" if marks else text


def _item(item: Mapping[str, Any]) -> str:
    return f"{item.get('key')}={_json(item['value'])}" if "value" in item else str(item.get("key"))


def _parts(operations: Any) -> str:
    return "[" + ", ".join(request_text(operation) for operation in operations or []) + "]"


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
