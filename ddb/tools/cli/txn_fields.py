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

from ddb.protocol.foreign_fields import ddb_word
from ddb.state.commands import CONDITION_FIELDS, OPERATION_FIELDS
from ddb.tools.cli.console import UsageError, parse_json, printable_json

BRANCHES: Final = ("then", "else")
TRANSACTION: Final = ("if", *BRANCHES)
ANY_REQUEST: Final = ("op", "id", "timeout", "forward", "client", "seq")
RANGE: Final = ("prefix", "start", "end")
OPERATIONS: Final = {
    "put": ("op", "key", "value", "lease", "ttl"),
    "delete": ("op", "key"),
    "delete_range": ("op", *RANGE),
    "incr": ("op", "key", "by", "ttl"),
    "get": ("op", "key"),
    "scan": ("op", *RANGE, "limit", "reverse", "keys_only"),
    "count": ("op", *RANGE),
}

SYNONYMS: Final = {
    "then": ("ops", "operations", "do"),
    "op": ("verb", "result", "type", "action", "operation", "operator"),
    "rev": ("revision", "modrevision", "mod", "index", "modifyindex", "previndex", "cas"),
    "exists": ("exist", "prevexist", "prevexists", "createrevision", "absent"),
    "end": ("rangeend",),
    "lease": ("session",),
    "ttl": ("ttls", "ex", "expire", "expires", "expiresin", "expiry"),
    "by": ("amount", "delta"),
}
"""For each of our fields, the names that users may try instead, in lower case and without underscores. They are used
for "Did you mean …?". `ddb_word` knows more names for `if`, `then` and `else`."""
CONDITIONAL: Final = ("if", "rev", "version", "value", "prevvalue", "exists")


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
        raise UsageError('A transaction is a JSON object like {"if":[…],"then":[…],"else":[…]}.')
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
    if op in OPERATIONS:
        _check(operation, f"The {op} {place}", OPERATIONS[op], unlisted=absent)
    else:  # an unknown operation is left to the server, whose error lists the valid ones
        _check(operation, f"The operation {place}", sorted(OPERATION_FIELDS))


def _check(fields: _Fields, what: str, known: Sequence[str], unlisted: Sequence[str] = ()) -> None:
    """Raise UsageError if a field is unknown or appears twice. The fields in `unlisted` are accepted like those in
    `known`, but the error message does not suggest them."""
    seen = set()
    for name, _ in fields:
        if name in seen:
            raise UsageError(f"{what} has the field `{name}` twice, so nothing was done. Merge the two.")
        if name not in known and name not in unlisted:
            shown = printable_json(name)[1:-1]
            raise UsageError(f"{what} has the unknown field `{shown}`, so nothing was done. {_advice(name, known)}")
        seen.add(name)


def _advice(name: str, known: Sequence[str]) -> str:
    word = name.lower().replace("_", "").replace("-", "").strip()
    word = next((ours for ours, theirs in SYNONYMS.items() if word in theirs), word)
    if word not in known and word not in CONDITIONAL:
        word = ddb_word(name) or word
    if word in known:
        return f"Did you mean `{word}`?"
    if word in CONDITIONAL:
        return 'A condition belongs in the `if` of the transaction, like {"if":[{"key":"a","rev":12}],"then":[…]}.'
    import difflib  # imported here because it is slow to load, and needed only after a typo

    close = difflib.get_close_matches(word, known, 1, 0.5)
    return f"Did you mean `{close[0]}`?" if close else f"Valid fields: {', '.join(f'`{one}`' for one in known)}."
