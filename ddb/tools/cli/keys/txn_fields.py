"""Checks the field names of a transaction that a user gives to `ddb txn`.

A server ignores fields that it does not know, so that newer clients can talk to it. But in a hand-written transaction
an unknown field is a typo, and a mistyped `if` would make the writes unconditional.

Invariant: a transaction is refused if it has a field that the server would not know. Stored values are not inspected,
and types are left to the server.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

from ddb.protocol.commands import CONDITION_FIELDS, NESTED_FIELDS, OPERATION_FIELDS, SUBJECTS
from ddb.protocol.foreign_fields import ddb_word
from ddb.protocol.operations import OPERATIONS, SESSION_FIELDS
from ddb.protocol.spelling import near_miss, suggestion
from ddb.tools.cli.console import UsageError, parse_json, printable_json

BRANCHES: Final = ("then", "else")
TRANSACTION: Final = OPERATIONS["txn"].fields
ANY_REQUEST: Final = ("op", "id", "timeout", "forward", *SESSION_FIELDS)


class _Fields(tuple[tuple[str, Any], ...]):
    """The names and values of a JSON object, as pairs. Unlike a dictionary, it keeps duplicate names."""


def request_in(text: str) -> dict[str, Any]:
    """Turn the JSON `text` into a `txn` request.

    Raises UsageError if it is no JSON object with `if`, `then` or `else`, or if a field is unknown or appears twice.
    """
    request = parse_json(text, "The transaction")
    if isinstance(request, dict):
        _check_transaction(json.loads(text, object_pairs_hook=_Fields))
    if not isinstance(request, dict) or request.keys().isdisjoint(TRANSACTION):
        raise UsageError('A transaction must be a JSON object like {"if":[…],"then":[…],"else":[…]}.')
    return {**request, "op": "txn"}


def _check_transaction(transaction: _Fields) -> None:
    _check(transaction, "The transaction", TRANSACTION, unlisted=ANY_REQUEST)
    for name, parts in transaction:
        for number, part in enumerate(parts if isinstance(parts, list) else [parts]):
            if name == "if" and isinstance(part, _Fields):
                _check(part, f"The condition `if`[{number}]", sorted(CONDITION_FIELDS))
            elif name in BRANCHES and isinstance(part, _Fields):
                _check_operation(part, f"`{name}`[{number}]")


def _check_operation(operation: _Fields, place: str) -> None:
    op = str(dict(operation).get("op"))
    absent = [name for name, value in operation if value is None and name in OPERATION_FIELDS]
    if op in NESTED_FIELDS:
        _check(operation, f"The {op} {place}", NESTED_FIELDS[op], unlisted=absent)
    else:  # an unknown operation is left to the server, whose error lists the valid ones
        _check(operation, f"The operation {place}", sorted(OPERATION_FIELDS))


def _check(fields: _Fields, what: str, known: Sequence[str], unlisted: Sequence[str] = ()) -> None:
    """Raise UsageError if a field is unknown or appears twice. The fields in `unlisted` are accepted like those in
    `known`, but the error message does not suggest them."""
    seen = set()
    for name, _ in fields:
        if name in seen:
            raise UsageError(f"{what} has the field `{name}` twice, so nothing was done. Merge the duplicates.")
        if name not in known and name not in unlisted:
            shown = printable_json(name)[1:-1]
            raise UsageError(f"{what} has the unknown field `{shown}`, so nothing was done. {_advice(name, known)}")
        seen.add(name)


def _advice(name: str, known: Sequence[str]) -> str:
    meant = near_miss(name, known)
    if meant is None and "if" not in known and (ddb_word(name) == "if" or near_miss(name, SUBJECTS)):
        return 'A condition belongs in the `if` of the transaction, like {"if":[{"key":"a","rev":12}],"then":[…]}.'
    return suggestion(name, known).strip() or f"Valid fields: {', '.join(f'`{one}`' for one in known)}."
