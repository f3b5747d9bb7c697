"""Summarizes the recent messages of a stalled cluster.

In a stall, no single message is wrong. Instead, the same exchange keeps repeating, and a number that should grow stays
the same.
"""

from collections import deque
from typing import NamedTuple

from course.checker.raft_messages import Message

RECENT_S = 8.0  # long enough for several elections
KEPT_MAX = 5000  # the maximum number of exchanges to keep
KINDS_SHOWN = 7
NUMBERS = ("term", "length", "last_term", "start", "committed", "base")


class _Exchange(NamedTuple):
    at: float
    kind: str  # a description, shared by exchanges that differ only in their numbers
    numbers: dict[str, int]
    has_succeeded: bool


class Traffic:
    """Records recent requests and their replies. Several threads may add to it concurrently."""

    def __init__(self) -> None:
        self._exchanges: deque[_Exchange] = deque(maxlen=KEPT_MAX)

    def add(self, at: float, sender: str, receiver: str, request: Message, reply: Message | None) -> None:
        """Record a finished exchange. Its messages may be malformed."""
        if request.get("op") == "status":  # only the checker sends this request
            return
        snapshot, entries = request.get("snapshot"), request.get("entries")
        fields = {**request, **snapshot} if isinstance(snapshot, dict) else request
        numbers = {name: fields[name] for name in NUMBERS if type(fields.get(name)) is int}
        content = "" if entries is None else " with entries" if entries else " without entries"
        outcome = _outcome(reply)
        kind = f"{sender} to {receiver}, `{request.get('op')}`{content}: {outcome}"
        self._exchanges.append(_Exchange(at, kind, numbers, outcome in ("accepted", "ok")))

    def repetitions(self, now: float) -> list[str]:
        """Describe each kind of exchange that has repeated recently, with failures and elections first."""
        kinds: dict[str, list[_Exchange]] = {}
        for exchange in self._exchanges.copy():
            if exchange.at > now - RECENT_S:
                kinds.setdefault(exchange.kind, []).append(exchange)
        repeated = [same for same in kinds.values() if len(same) > 1]
        repeated.sort(key=lambda same: (same[0].has_succeeded, -len(same)))
        return [_in_words(same) for same in repeated[:KINDS_SHOWN]]


def _outcome(reply: Message | None) -> str:
    if not reply:
        return "no reply"
    if not reply.get("ok"):
        return f"error `{reply.get('error')}`"
    for field, agreement in (("granted", "granted"), ("matches", "accepted")):
        if field in reply:
            return agreement if reply[field] else "rejected"
    return "ok"


def _in_words(same: list[_Exchange]) -> str:
    trends = []
    for name in same[0].numbers:
        values = [exchange.numbers[name] for exchange in same if name in exchange.numbers]
        if min(values) == max(values):
            trends.append(f"`{name}` stayed at {values[0]}")
        elif values in (sorted(values), sorted(values, reverse=True)):
            trends.append(f"`{name}` went from {values[0]} to {values[-1]}")
        else:
            trends.append(f"`{name}` moved back and forth between {min(values)} and {max(values)}")
    count = f"{same[0].kind}, {len(same)} times in {same[-1].at - same[0].at:.1f} s."
    return f"{count}\n{', '.join(trends)}." if trends else count
