"""The requests that the clients of `ddb verify` send.

- Every put writes a unique value, so a read shows which write it saw.
- Keys come in *families* of three, and no request touches two families. So each family can be checked by itself, which
  is fast.
- A condition that always or never holds tests little. So a client's conditions compare with what it last saw of the
  key. They hold unless another client has written in between.
- The same random numbers and replies give the same requests.
"""

from __future__ import annotations

import random
from argparse import ArgumentTypeError
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from ddb.tools.verify.hostile_values import KEYS, marked

MIX: Final[Mapping[str, int]] = {
    "get": 34,
    "put": 20,
    "if": 14,
    "incr": 8,
    "txn": 8,
    "batch": 5,
    "delete": 5,
    "scan": 3,
    "stale": 3,
}
"""How often each kind of request is sent by default, in percent."""

KEYS_OF_FAMILY: Final = 3
REMEMBERED_KEYS_MAX: Final = 64

Request = dict[str, Any]
Seen = Mapping[str, Any]
"""The facts that a reply has revealed about a key: `found`, and if that is true, `value`, `rev` and `version`."""


class Fault(Enum):
    """The faults of `ddb verify --faults`: KILL sends SIGKILL, STOP sends SIGSTOP and later SIGCONT, and RESTART sends
    SIGTERM. The node always comes back."""

    KILL = "kill"
    STOP = "stop"
    RESTART = "restart"


@dataclass(frozen=True, slots=True)
class Family:
    """Three keys with one prefix: two that hold arbitrary values (registers), and a counter. No request touches two
    families, so each can be checked by itself."""

    prefix: str

    @property
    def registers(self) -> tuple[str, str]:
        """The two keys that hold arbitrary values."""
        return f"{self.prefix}{KEYS[0]}", f"{self.prefix}{KEYS[1]}"

    @property
    def counter(self) -> str:
        """The key that holds an integer, for `incr`."""
        return f"{self.prefix}n"

    @property
    def keys(self) -> tuple[str, ...]:
        """All three keys."""
        return (*self.registers, self.counter)


class Script:
    """Generates the random requests of one client. `mix` has the weight of each kind of request."""

    def __init__(self, client: str, mix: Mapping[str, int], rng: random.Random) -> None:
        self._client = client
        self._rng = rng
        self._kinds = [kind for kind, weight in mix.items() if weight]
        self._weights = [mix[kind] for kind in self._kinds]
        self._count = 0
        self._seen: dict[str, Seen] = {}
        self._builders: dict[str, Callable[[Family], Request]] = {
            "get": self._get,
            "put": self._put,
            "if": self._if,
            "incr": self._incr,
            "txn": self._txn,
            "batch": self._batch,
            "delete": self._delete,
            "scan": self._scan,
            "stale": self._stale,
        }

    def next(self, family: Family) -> Request:
        """Draw a random request that touches only the three keys of `family`."""
        (kind,) = self._rng.choices(self._kinds, self._weights)
        return self._builders[kind](family)

    def remember(self, request: Request, reply: Mapping[str, Any]) -> None:
        """Remember what a successful `reply` reveals about the request's key, for use in later conditions."""
        key = request.get("key")
        if key is None or request.get("read") == "stale":
            return
        if request["op"] == "put" and reply.get("applied", True):
            reply = {**reply, "found": True, "value": request["value"]}
        elif request["op"] == "delete" and reply.get("applied", True):
            reply = {"found": False}
        self._seen.pop(key, None)
        self._seen[key] = reply
        if len(self._seen) > REMEMBERED_KEYS_MAX:
            del self._seen[next(iter(self._seen))]

    def _value(self) -> Any:
        self._count += 1
        return marked(f"{self._client}.{self._count}", self._count)

    def _register(self, family: Family) -> str:
        return self._rng.choice(family.registers)

    def _get(self, family: Family) -> Request:
        return {"op": "get", "key": self._rng.choice(family.keys)}

    def _put(self, family: Family) -> Request:
        return {"op": "put", "key": self._register(family), "value": self._value()}

    def _delete(self, family: Family) -> Request:
        return {"op": "delete", "key": self._rng.choice(family.keys)}

    def _incr(self, family: Family) -> Request:
        return {"op": "incr", "key": family.counter, "by": self._rng.choice((1, 1, 2, -1))}

    def _if(self, family: Family) -> Request:
        key = self._register(family)
        condition: Request | list[Request] = self._condition(key)
        if self._rng.random() < 0.25:
            other = self._register(family)
            condition = [self._condition(key), {"key": other, "exists": self._rng.random() < 0.5}]
        if self._rng.random() < 0.2:
            return {"op": "delete", "key": key, "if": condition}
        return {"op": "put", "key": key, "value": self._value(), "if": condition}

    def _condition(self, key: str) -> Request:
        seen = self._seen.get(key)
        if seen is None:
            return {"exists": self._rng.random() < 0.5}
        if not seen.get("found"):
            return self._rng.choice([{"rev": 0}, {"exists": False}])
        conditions = [{name: seen[name]} for name in ("rev", "version", "value") if name in seen]
        return self._rng.choice([*conditions, {"exists": True}])

    def _txn(self, family: Family) -> Request:
        """A transaction with a condition on one key. If that holds, it writes another key, and either deletes the first
        or increments the counter."""
        one, other = self._rng.sample(family.registers, 2)
        condition = {"key": one, **self._condition(one)}
        get = {"op": "get", "key": other}
        put = {"op": "put", "key": other, "value": self._value()}
        if self._rng.random() < 0.5:
            return {"op": "txn", "if": [condition], "then": [get, put, {"op": "delete", "key": one}], "else": [get]}
        count = {"op": "incr", "key": family.counter, "by": 1}
        return {"op": "txn", "if": [condition], "then": [put, count], "else": [count, get]}

    def _batch(self, family: Family) -> Request:
        return {"op": "batch", "ops": [{"op": "put", "key": key, "value": self._value()} for key in family.registers]}

    def _scan(self, family: Family) -> Request:
        if self._rng.random() < 0.3:
            return {"op": "count", "prefix": family.prefix}
        return {"op": "scan", "prefix": family.prefix, "reverse": self._rng.random() < 0.5}

    def _stale(self, family: Family) -> Request:
        return {**self._get(family), "read": "stale"}


# ---------------------------------------------------------------- options


def parse_mix(text: str) -> dict[str, int]:
    """Parse weights like `get=5,put=3`. A kind without a number has the weight 1. Raises argparse.ArgumentTypeError for
    an unknown kind, a weight that is not a whole number, or if all weights are 0."""
    found = {}
    for part in text.split(","):
        name, given, weight = part.strip().partition("=")
        if name not in MIX or (given and not (weight.isascii() and weight.isdigit())):
            raise ArgumentTypeError(f"{part!r} must be OP=N, such as get=5, where OP is one of {', '.join(MIX)}")
        found[name] = int(weight[:6]) if given else 1
    if not any(found.values()):
        raise ArgumentTypeError(f"{text!r} gives every operation a weight of 0")
    return found


def mix_shown(mix: Mapping[str, int]) -> str:
    """Format the weights as `get=5, put=3`, which `parse_mix` can read."""
    return ", ".join(f"{name}={weight}" for name, weight in mix.items())


def parse_faults(text: str) -> tuple[Fault, ...]:
    """Parse a list of faults like `kill,stop`. Raises argparse.ArgumentTypeError for an unknown name."""
    try:
        return tuple(dict.fromkeys(Fault(name.strip()) for name in text.split(",")))
    except ValueError:
        names = ", ".join(fault.value for fault in Fault)
        raise ArgumentTypeError(f"{text!r} must be a comma-separated list of faults ({names})") from None
