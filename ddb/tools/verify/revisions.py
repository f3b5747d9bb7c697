"""Checks that the revisions in the replies are consistent with each other. This needs no search for an order.

A revision is an index in the one log that all keys share. The search looks at each group of keys by itself and skips
stale reads, so it can miss a violation of these rules:
- No two writes have the same revision.
- If some client has received revision R, then a write that is called later gets a higher revision. A scan or count that
  is called later sees at least R.
- At one revision, a key has one value, one version and one revision of creation, even in stale reads.
- A stale read of a key sees every write of it that was acknowledged `lag` seconds ago or earlier.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, NamedTuple

from ddb.tools.verify.history import Operation, Outcome

LAG_ROUNDED_S: Final = 0.001
_WRITES = frozenset({"put", "delete", "incr", "batch", "txn"})
_WHOLE = frozenset({"scan", "count"})


@dataclass(frozen=True, slots=True)
class Contradiction:
    """Two operations whose replies can't both be right, and the rule that says so."""

    rule: str
    one: Operation
    other: Operation

    def __str__(self) -> str:
        return f"{self.rule}: {self.one}, but {self.other}."


class _Acknowledged(NamedTuple):
    """An `operation` whose reply came at the time `at`, with the revision `rev`."""

    at: float
    rev: int
    operation: Operation


def contradictions(history: Sequence[Operation]) -> tuple[Contradiction, ...]:
    """The contradictions in `history`, one for each rule and operation at most."""
    done = [operation for operation in history if operation.outcome is Outcome.DONE]
    return (*_shared(done), *_against_the_clock(done), *_different_facts(done), *_older_than_lag(done))


def _shared(done: Sequence[Operation]) -> Iterator[Contradiction]:
    writers: dict[int, Operation] = {}
    for operation in done:
        rev = written_at(operation)
        if rev is not None and writers.setdefault(rev, operation) is not operation:
            yield Contradiction(f"two writes have revision {rev}", writers[rev], operation)


def _against_the_clock(done: Sequence[Operation]) -> Iterator[Contradiction]:
    replies = [
        _Acknowledged(operation.returned, rev, operation)
        for operation in done
        if operation.returned is not None and (rev := _rev(operation)) is not None
    ]
    replies.sort(key=attrgetter("at"))
    highest: _Acknowledged | None = None  # among the replies that came before the call of `operation`
    position = 0
    for operation in sorted(done, key=lambda operation: operation.called):
        while position < len(replies) and replies[position].at < operation.called:
            if highest is None or replies[position].rev > highest.rev:
                highest = replies[position]
            position += 1
        if highest is None:
            continue
        written, seen = written_at(operation), _whole_seen_at(operation)
        if written is not None and written <= highest.rev:
            yield Contradiction("a later write has no higher revision", highest.operation, operation)
        elif seen is not None and seen < highest.rev:
            yield Contradiction("a later read saw an older state", highest.operation, operation)


def _different_facts(done: Sequence[Operation]) -> Iterator[Contradiction]:
    known: dict[tuple[str, int, str], tuple[Any, Operation]] = {}
    for operation in done:
        for key, rev, name, value in _facts(operation):
            first, earlier = known.setdefault((key, rev, name), (value, operation))
            if first != value or isinstance(first, bool) is not isinstance(value, bool):
                yield Contradiction(f"at revision {rev}, {key} has two answers to its {name}", earlier, operation)
                break


def _older_than_lag(done: Sequence[Operation]) -> Iterator[Contradiction]:
    # For each key, the writes that raised its highest acknowledged revision, in the order of their replies.
    newest = defaultdict[Any, list[_Acknowledged]](list)
    for operation in sorted(done, key=lambda operation: operation.returned or 0.0):
        rev, known = written_at(operation), newest[operation.request.get("key")]
        if rev is not None and operation.returned is not None and (not known or rev > known[-1].rev):
            known.append(_Acknowledged(operation.returned, rev, operation))
    for operation in done:
        reply = operation.reply or {}
        if operation.request.get("op") == "get" and reply.get("found") and isinstance(reply.get("lag"), int | float):
            known = newest[operation.request["key"]]
            position = bisect_left(known, operation.called - reply["lag"] - LAG_ROUNDED_S, key=attrgetter("at"))
            if position and known[position - 1].rev > reply["rev"]:
                yield Contradiction(
                    "a stale read is older than its `lag` says", known[position - 1].operation, operation
                )


def _facts(operation: Operation) -> Iterator[tuple[str, int, str, Any]]:
    """Yield what the reply of `operation` reveals about keys, as (key, revision, field, value)."""
    request, reply = operation.request, operation.reply or {}
    op = request.get("op")
    rows: Sequence[Mapping[str, Any]] = ()
    if op == "get" or reply.get("applied") is False:
        rows = [{**reply, "key": request.get("key")}] if reply.get("found", True) else []
    elif op == "put":
        rows = [{**reply, "key": request.get("key"), "value": request.get("value")}]
    elif op == "incr":
        rows = [{**reply, "key": request.get("key")}]
    elif op == "scan":
        rows = reply.get("items", ())
    for row in rows:
        if isinstance(row.get("rev"), int):
            for name in ("value", "version", "created"):
                if name in row:
                    yield row["key"], row["rev"], name, row[name]


def _rev(operation: Operation) -> int | None:
    rev = (operation.reply or {}).get("rev")
    return rev if isinstance(rev, int) else None


def written_at(operation: Operation) -> int | None:
    """The revision at which `operation` wrote. None if it is no write, was not applied, or has no reply."""
    applied = (operation.reply or {}).get("applied", True)
    return (
        _rev(operation)
        if applied and operation.outcome is Outcome.DONE and operation.request.get("op") in _WRITES
        else None
    )


def _whole_seen_at(operation: Operation) -> int | None:
    """The revision of the state that a linearizable scan or count saw."""
    request = operation.request
    is_fresh = request.get("read", "linearizable") == "linearizable" and request.get("rev") is None
    return _rev(operation) if is_fresh and request.get("op") in _WHOLE else None
