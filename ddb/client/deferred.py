"""Checks for calls that are sent later: those of a pipeline, a transaction or a task, and the value of a lock.

Such a call raises at once if its request can't be encoded, or if every node would refuse it. The checks are the node's
own (strict_json.py, protocol/commands.py), so the two can't disagree. The call keeps a copy of its value, so the
program may reuse the original (originals.py).
"""

from __future__ import annotations

from typing import Any, Final

from ddb import strict_json
from ddb.client.originals import Originals
from ddb.client.requests import explain
from ddb.client.values import from_wire, json_copy, to_wire
from ddb.errors import BadRequest, TooLarge
from ddb.protocol.commands import ENTRY_BYTES_MAX, OPERATIONS_MAX, SHORT_KEY_LENGTH_MAX, prepare, prepare_read
from ddb.protocol.grammar import READS

PLAIN_LENGTH_MAX: Final = ENTRY_BYTES_MAX // 8  # such a string fits even if each character needs an escape of 6 bytes
PLAIN_NUMBER_MAX: Final = 1e300
SHORT_JSON_BYTES: Final = strict_json.VALUES_MAX // 2  # such a value is far below each limit of size


def check(request: dict[str, Any], in_txn: bool = False) -> None:
    """Raise BadRequest or TooLarge if no node would accept `request`, which comes from requests.py."""
    key = request.get("key")
    has_plain_key = type(key) is str and 0 < len(key) <= SHORT_KEY_LENGTH_MAX and key.isascii()
    if has_plain_key and len(request) == (3 if "value" in request else 2) and _is_plain(request.get("value")):
        return  # the usual case: a put, get or delete without options
    try:
        if all(map(_is_plain, request.values())):
            received = {**request, "value": None} if "value" in request else request
        elif in_txn:  # there, the request is two levels deeper
            ((received,),) = strict_json.decode_value(strict_json.encode([[request]]))
        else:
            received = strict_json.decode(strict_json.encode(request))
        (prepare_read if received["op"] in READS else prepare)(received)
    except BadRequest as error:
        explain(error)
        raise


def checked_write(write: dict[str, Any]) -> dict[str, Any]:
    """Check a put or a delete for a later `txn`, and return a copy. Both have Python's values, such as bytes."""
    if "value" not in write:
        check(write, in_txn=True)
        return dict(write)
    value = write["value"]
    copied, size = json_copy(value) if isinstance(value, (dict, list)) else (None, 0)
    if copied is None:
        value = to_wire(value)
        check({**write, "value": value}, in_txn=True)
        return {**write, "value": from_wire(value)}
    check({**write, "value": copied if size > SHORT_JSON_BYTES else None}, in_txn=True)
    return {**write, "value": copied}


class Writes:
    """Collects puts and deletes for a later `txn`, which has `others` operations besides."""

    def __init__(self, others: int) -> None:
        self.operations: list[dict[str, Any]] = []
        self.originals = Originals()
        self._operations_max = OPERATIONS_MAX - others
        self._bytes = 0

    def add(self, write: dict[str, Any]) -> None:
        """Check `write`, and keep a copy. Raises TooLarge if the transaction has no room for it."""
        kept = checked_write(write)
        size = self._bytes + len(strict_json.encode(to_wire(list(kept.values()))))
        if len(self.operations) == self._operations_max or size > ENTRY_BYTES_MAX:
            raise TooLarge(
                f"This write would exceed the transaction limit of {self._operations_max} writes or {ENTRY_BYTES_MAX} "
                "bytes."
            )
        self.operations.append(kept)
        self.originals.note_write(kept, write.get("value"))
        self._bytes = size


def checked_value(value: Any) -> Any:
    """Check a value whose key is not known yet, and return a copy."""
    return checked_write({"op": "put", "key": "?", "value": value})["value"]


def _is_plain(value: Any) -> bool:
    """Whether `value` is sure to reach a node as it is. This is much faster than encoding it."""
    kind = type(value)
    if kind is str:
        return len(value) <= PLAIN_LENGTH_MAX and (value.isascii() or value.isprintable())  # no surrogate is either
    if kind is int or kind is float:
        return bool(-PLAIN_NUMBER_MAX < value < PLAIN_NUMBER_MAX)
    return value is None or kind is bool
