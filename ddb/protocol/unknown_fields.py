"""Ignores or refuses a field that its operation does not have.

A server ignores such a field, so that newer clients can talk to it, and its reply names the field in `ignored`. But a
typo must never change what a write does: `{"op":"delete_range","start":"a","ned":"b"}` would delete everything from `a`
on. Nor must a read answer another question, as `{"op":"count","prefx":"a"}` would. So both are refused if an unknown
field is a near miss of one of their own fields that is absent.

Only requests are checked, never entries of the log. So these rules may change without a new feature level.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final

from ddb.errors import BadRequest
from ddb.protocol.foreign_fields import NAME_MAX, refuse_foreign
from ddb.protocol.operations import SESSION_FIELDS, Action, Operation, Ordering, Retry, Who
from ddb.protocol.spelling import near_miss, nearest
from ddb.strict_json import encode

IGNORED_MAX: Final = 10  # a reply names at most this many ignored fields
# The search for near misses is slow, so a request with more unknown fields than this is refused.
UNKNOWN_MAX: Final = 1000
# A client may put back a whole item that it has read. The item has these fields, besides those of a put.
_OF_AN_ITEM: Final = frozenset({"ok", "found", "rev", "created", "version", "leader", "lag"})
# These resemble `end` and `rev`, but don't change what a read means. Web pages add `rnd` to defeat caches.
_HARMLESS_IN_READS: Final = ("rnd", "cas")

Request = dict[str, Any]


def check_unknown(request: Request, operation: Operation) -> list[str]:
    """Return the fields of `request` that its `operation` ignores. Raises BadRequest if it must not ignore one of
    them."""
    known = operation.known_fields
    if request["op"] == "put" and "created" in request:
        known |= _OF_AN_ITEM
    # A field that is null counts as absent. A tuple can't come from JSON, so the server has added that field itself.
    names = [name for name, value in request.items() if name not in known and not isinstance(value, tuple | None)]
    if not names:
        return names
    if _is_checked(operation) and len(names) > UNKNOWN_MAX:
        raise BadRequest(
            f"The request has over {UNKNOWN_MAX} unknown fields, so nothing was done; put data in `value`."
        )
    if operation.action is Action.WRITE:
        refuse_foreign(request, names)
    if found := find_near_miss(names, request, operation):
        name, meant = found
        raise BadRequest(
            f"The {request['op']} operation has no field `{name}`, so nothing was done. Did you mean `{meant}`?"
        )
    return names


def _is_checked(operation: Operation) -> bool:
    """Whether `operation` changes something or reads data. Servers of different releases send each other the rest."""
    return operation.action is not Action.QUERY or operation.ordering is Ordering.READ or operation.who is Who.BY_KEYS


def find_near_miss(names: Collection[str], request: Request, operation: Operation) -> tuple[str, str] | None:
    """Find one of the unknown `names` that stands for a field that `request` lacks. Returns that name and the field."""
    if not _is_checked(operation):
        return None
    if operation.action is Action.QUERY:
        names = [name for name in names if name not in _HARMLESS_IN_READS]
    own = (*operation.fields, *(SESSION_FIELDS if operation.retry is Retry.IN_SESSION else ()))
    absent = [field for field in own if request.get(field) is None and not (field == "value" and field in request)]
    return next(((name, meant) for name in names if (meant := near_miss(name, absent))), None)


def shortened(names: Sequence[str]) -> list[str]:
    """As much of the ignored `names` as a reply shows."""
    return [name[:NAME_MAX] for name in names[:IGNORED_MAX]]


def report(names: Sequence[str], operation: Operation) -> bytes:
    """The encoded fields of a reply that tell of the ignored `names`: `ignored`, and `hint` if one looks like a
    typo."""
    shown = shortened(names)
    fields: dict[str, Any] = {"ignored": shown}
    known = (*operation.fields, "timeout", "forward")
    for name in shown:
        if (meant := nearest(name, known)) not in (None, name):
            fields["hint"] = f"Did you mean `{meant}` instead of `{name}`?"
            break
    return encode(fields)[1:-1]
