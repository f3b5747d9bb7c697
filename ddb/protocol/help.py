"""The operation `help`: the table of operations as JSON for programs, and as text for a person at `nc`.

Help is the same in every cluster of one version, so it reveals nothing, and anybody may ask for it. Each example is
declared in words, and the parser of words turns it into JSON. So the two forms always agree.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable
from functools import cached_property
from typing import Any, Final

from ddb import strict_json
from ddb.errors import BadRequest
from ddb.protocol import hints, words
from ddb.protocol.fields import meaning
from ddb.protocol.operations import COMMON_FIELDS, ORDER_FIELDS, SESSION_FIELDS, Topics
from ddb.protocol.phrases import NO_OPERATION
from ddb.protocol.spelling import suggestion

INTRODUCTION: Final = "Send one request per line, as words or JSON. Add optional fields as name=value."
SECURED: Final = (
    "This cluster is secured. Send `auth TOKEN` within 10 seconds of connecting. The token is in your credentials file."
)
COLUMNS: Final = 80  # only examples may be wider, because a request must be pasted as one line

Entry = dict[str, Any]


class Help:
    """Explains the operations of one kind of server."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self._operations = {op: one for topic in topics.values() for op, one in topic.items() if one.summary}

    @cached_property
    def entries(self) -> dict[str, Entry]:
        """The description of each operation, as the reply to `help` has it."""
        return {op: self._entry(op, name) for name, topic in self._topics.items() for op in topic if topic[op].summary}

    def _entry(self, op: str, topic: str) -> Entry:
        operation = self._operations[op]
        example = f"{op} {operation.example}".strip()
        return {
            "op": op,
            "topic": topic,
            "summary": operation.summary,
            "usage": words.usage(op, operation),
            "fields": _fields(op, operation.fields, operation.required),
            "words": example,
            "example": words.parse(example.encode(), self._operations),
        }

    def reply(self, request: dict[str, Any], needs_token: bool = False) -> dict[str, Any]:
        """The fields of the reply to the `help` in `request`. Raises BadRequest if it is about no known operation."""
        about = request.get("about")
        if about is None:
            entries = list(self.entries.values())
        elif type(about) is not str:
            raise BadRequest('`about` must be the name of an operation, like "status".')
        elif (op := words.ALIASES.get(about, about)) in self.entries:
            entries = [self.entries[op]]
        else:
            raise self.unknown(about)
        known = set[str]().union(*[self._operations[entry["op"]].known_fields for entry in entries])
        common = _fields("", [name for name in (*COMMON_FIELDS, *SESSION_FIELDS, *ORDER_FIELDS) if name in known])
        return {"operations": entries, "common": common, **({"hint": SECURED} if needs_token else {})}

    def suggestion(self, op: str) -> str:
        """A sentence that names the operation nearest to the unknown `op`, or "" if none is near."""
        return suggestion(op, self._operations)

    def unknown(self, op: object) -> BadRequest:
        """The error for a request whose `op` is not known."""
        if type(op) is not str:
            return BadRequest('The request needs an `op`, a string like "get". {"op":"help"} lists the operations.')
        if op.lower() in ("quit", "exit"):
            return BadRequest("To quit, close the connection: in `nc`, press Ctrl-C.")
        case = " Operation names are lowercase." if op != op.lower() else ""
        hint = hints.for_name("words", op[:60]) if "put" in self._operations else ""  # the registry stores no keys
        advice = f" {hint}" if hint and op.lower() not in self._operations else self.suggestion(op)
        return BadRequest(f"{NO_OPERATION} {op[:60]!r}.{advice}{case} `help` lists them all.")


def as_text(reply: dict[str, Any]) -> str:
    """The reply to `help`, for a person to read."""
    entries = reply["operations"]
    lines = _explanation(entries[0]) if len(entries) == 1 else _overview(entries)
    if "hint" in reply:
        lines += ["", *textwrap.wrap(reply["hint"], COLUMNS)]
    return "".join(f"{line}\n" for line in lines)


def _overview(entries: list[Entry]) -> list[str]:
    """Show the operations of the first topic with their examples. Only name the others, so that all fits on a
    screen."""
    first, *others = dict.fromkeys(entry["topic"] for entry in entries)
    lines = [INTRODUCTION, ""]
    for entry in entries:
        if entry["topic"] == first:
            lines += [f"  {entry['usage']:<16}{entry['summary']}", f"  {'':<16}{_example(entry)}"]
    lines.append("")
    for topic in others:
        names = " ".join(entry["op"] for entry in entries if entry["topic"] == topic)
        lines += textwrap.wrap(names, COLUMNS, initial_indent=f"  {topic + ':':<16}", subsequent_indent=" " * 18)
    return [*lines, "", f"For an operation's fields and an example, add its name: `help {entries[0]['op']}`."]


def _explanation(entry: Entry) -> list[str]:
    lines = [entry["usage"], entry["summary"], ""]
    for field in entry["fields"]:
        lines.append(f"  {field['name']:<12} {field['meaning']}")
    if entry["fields"]:
        lines.append("")
    return [*lines, "Example, as words and as JSON:", f"  {entry['words']}", f"  {_example(entry)}"]


def _example(entry: Entry) -> str:
    return strict_json.encode(entry["example"]).decode()


def _fields(op: str, names: Iterable[str], required: tuple[str, ...] = ()) -> list[dict[str, Any]]:
    return [{"name": name, "required": name in required, "meaning": meaning(op, name)} for name in names]
