"""Views: a read-only mapping of the keys of a prefix, in the program's memory. view_follower.py keeps it current.

Invariants:
- A read never waits for the network. It takes its answer from one snapshot, so a transaction appears whole or not at
  all.
- Python builds `dict(view)` from many reads: it lists the keys, and then looks each one up. A loop `for key in view`
  does much the same. So an iteration *pins* its snapshot, and that answers the caller's lookups of the very string
  objects that the iteration has yielded. No other read is affected. A pin ends at `wait`, and after about PIN_S.
- No reader gets a list or dict that a snapshot holds, only a copy of it.
- A view that can't be kept current says so. Without a cluster, `age_s` grows. If the cluster refuses the view, or the
  view is closed, reads raise an error.
"""

from __future__ import annotations

import copy
import math
import threading
import weakref
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from dataclasses import dataclass
from typing import Any, Final

from ddb.client.aio.core import Core
from ddb.client.aio.recipe_support import RecipeSupport
from ddb.client.aio.views.view_follower import Follower
from ddb.client.keywords import explains_keywords
from ddb.client.requests import Consistency
from ddb.client.runtime.aio import resume_after_fork, this_task
from ddb.client.transport.timeouts import Deadline
from ddb.errors import BadRequest
from ddb.util import real_time as time
from ddb.util.clock import now

PIN_S: Final = 1.0
PIN_PER_KEY_S: Final = 5e-5  # a pin lasts this much longer for each key, because its caller must look all of them up
CHECK_S: Final = 1.0  # how often a read checks that the background task still runs
WATCH_S: Final = 0.01  # `wait` gives the watch this long to send a revision, before it has the view ask for it
SHORT_LENGTH: Final = 16  # in a longer list or dict, it pays to check in C whether anything is nested
_CONTAINERS: Final = frozenset({list, dict})


@dataclass(slots=True)
class Pin:
    """The `values` that an iteration has seen, for lookups until `ends_at`. `key_ids` has the `id` of each key that it
    answers for."""

    values: dict[str, Any]
    key_ids: set[int]
    ends_at: float

    def covers(self, key: object) -> bool:
        """Whether this pin answers a lookup of `key` now."""
        return id(key) in self.key_ids and time.monotonic() < self.ends_at


@explains_keywords
class View(Mapping[str, Any]):
    """The read-only mapping that `Client.view` returns. Any task can read it, without waiting for the network. Each
    read of a list or dict returns a new copy. Keys include the prefix.

    Reads raise `TooLarge` while the prefix exceeds the size limit, `Forbidden` or `Unauthorized` while access is
    denied, and `BadRequest` once the view is closed.
    """

    def __init__(self, db: Core, prefix: str) -> None:
        self._follower = Follower(RecipeSupport(db).connections, prefix)
        self._db = db
        self._prefix = prefix
        # By caller: the pin of a loop, for its current key, and the pin of a finished listing of all keys.
        self._loops: dict[object, Pin] = {}
        self._listings: dict[object, Pin] = {}
        # The follower's count of changes when `wait` last reported one: to anybody, and to each task.
        self._reported = 0
        self._reported_to: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

    async def _open(
        self, timeout_s: float | None, read: Consistency = "linearizable", fallback: Mapping[str, Any] | None = None
    ) -> View:
        """Load the keys, and start to follow them."""
        follower = self._follower
        if not isinstance(follower.prefix, str):
            raise BadRequest(f"The prefix must be a string, not {type(follower.prefix).__name__}.")
        if read not in ("linearizable", "stale"):
            raise BadRequest('`read` must be "linearizable" or "stale".')
        if not isinstance(fallback, Mapping | None):
            raise BadRequest(f"`fallback` must be a dictionary, such as {{}}, not {type(fallback).__name__}.")
        if outside := [key for key in fallback or () if not (isinstance(key, str) and key.startswith(follower.prefix))]:
            raise BadRequest(f"The key {outside[0]!r} in `fallback` must begin with the prefix {follower.prefix!r}.")
        self._db.enter(follower)
        await follower.open(timeout_s, read == "stale", None if fallback is None else _copy(dict(fallback)))
        resume_after_fork(follower)
        return self

    # The three lookups repeat the test for the usual case, because a call would cost as much as the whole lookup.

    def __getitem__(self, key: str) -> Any:
        """Return the value, or raise `KeyError`."""
        follower = self._follower
        if time.monotonic() < follower.check_at and not (self._loops or self._listings):
            values = follower.snapshot.values
        else:
            values = self._values_for(key)
        try:
            value = values[key]
        except KeyError:
            if isinstance(key, str) and not key.startswith(self._prefix):
                raise KeyError(self._outside(key, "view[{}]")) from None
            raise
        return value if value is True or value is False or type(value) not in _CONTAINERS else _copy(value)

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if there is no such key."""
        follower = self._follower
        if time.monotonic() < follower.check_at and not (self._loops or self._listings):
            value = follower.snapshot.values.get(key, ...)
        else:
            value = self._values_for(key).get(key, ...)
        if value is True or value is False:  # a flag is the most common value, and the quickest to recognize
            return value
        if value is not ...:
            return _copy(value) if type(value) in _CONTAINERS else value
        if isinstance(key, str) and not key.startswith(self._prefix):
            raise BadRequest(self._outside(key, "view.get({}, {!r:.60})", default))
        return default

    def __contains__(self, key: object) -> bool:
        """Whether the key exists."""
        follower = self._follower
        if key in (follower.snapshot.values if time.monotonic() < follower.check_at else self._values()):
            return True
        if isinstance(key, str) and not key.startswith(self._prefix):
            raise BadRequest(self._outside(key, "{} in view"))
        return False

    def _outside(self, key: str, line: str, *arguments: object) -> str:
        """The message for a lookup of `key`, which lacks the prefix. `line` is the lookup, with a gap for the key."""
        meant = line.format(repr(self._prefix + key), *arguments)
        return f"The view of {self._prefix!r} can never have {key!r}, because keys include the prefix. Write `{meant}`."

    def __len__(self) -> int:
        """The number of keys."""
        return len(self._values())

    def __iter__(self) -> Iterator[str]:
        """Iterate over a snapshot of the keys."""
        values = self._values()
        caller = _caller()
        self._listings.pop(caller, None)
        outer = self._loops.get(caller)  # the body of a loop may iterate over the view again
        has_looked_up = False
        pin = Pin(values, set(), math.inf)
        try:
            for key in values:
                pin.key_ids, pin.ends_at = {id(key)}, math.inf
                self._loops[caller] = pin
                yield key
                has_looked_up |= pin.ends_at < math.inf
        finally:
            self._loops.pop(caller, None)
            if outer is not None and outer.key_ids:
                self._loops[caller] = outer
            pin.key_ids.clear()  # so that an iteration that began later does not put it back
        if values and not has_looked_up:  # the caller may look the keys up now, as `dict(view)` does
            ends_at = time.monotonic() + PIN_S + PIN_PER_KEY_S * len(values)
            self._listings[caller] = Pin(values, set(map(id, values)), ends_at)

    def items(self) -> ItemsView[str, Any]:
        """Return a consistent snapshot of the (key, value) pairs."""
        return self.copy().items()

    def values(self) -> ValuesView[Any]:
        """Return a consistent snapshot of the values."""
        return self.copy().values()

    def copy(self) -> dict[str, Any]:
        """Return a snapshot as a plain `dict`. Use it to read several keys consistently.

        >>> _ = await db.put("limits/low", 1), await db.put("limits/high", 9)
        >>> async with db.view("limits/") as limits:
        ...     limits.copy()
        {'limits/high': 9, 'limits/low': 1}
        """
        values: dict[str, Any] = _copy(self._values())
        return values

    @property
    def rev(self) -> int:
        """The view's current revision."""
        self._follower.resume()
        return self._follower.snapshot.rev

    @property
    def age_s(self) -> float:
        """An upper bound on staleness, in seconds. The view includes every write acknowledged longer ago than this. It
        is infinite if the age is unknown, for example while the view holds its `fallback`."""
        self._follower.resume()
        return now() - self._follower.snapshot.fresh_at

    async def wait(self, rev: int | None = None, *, wait_s: float | None = None) -> bool:
        """Wait until the view reaches revision `rev`, for example to read your own write. Returns False if `wait_s`
        elapses or the view is closed.

        Without `rev`, wait for any change since the previous `wait()` or since the view was opened.
        """
        if rev is not None and (not isinstance(rev, int) or isinstance(rev, bool)):
            raise BadRequest(
                f"`rev` must be a revision number, not {type(rev).__name__}. Pass a write's `rev`, or use `wait_s` to "
                "set a timeout."
            )
        deadline = Deadline(wait_s)
        follower = self._follower
        follower.resume()
        for pins in (self._loops, self._listings):
            pins.pop(_caller(), None)
        if rev is not None:
            if await self._wait_for(lambda: follower.snapshot.rev >= rev, Deadline(min(deadline.wait_s, WATCH_S))):
                return True
            follower.hurry()
            return await self._wait_for(lambda: follower.snapshot.rev >= rev, deadline)
        # Each task has its own count, so that several can wait. A new one goes on from the last report to anybody,
        # because a loop may make each of its calls in a new task.
        task = this_task()
        reported = self._reported_to.setdefault(task, self._reported)
        if not await self._wait_for(lambda: follower.changes > reported, deadline):
            return False
        self._reported = self._reported_to[task] = follower.changes
        return True

    async def _wait_for(self, is_reached: Callable[[], bool], deadline: Deadline) -> bool:
        follower = self._follower
        with follower.state.lock:
            while not follower.closed:
                if follower.error is not None:
                    raise copy.copy(follower.error)
                if is_reached():
                    return True
                if not deadline.wait_s:
                    break
                await follower.state.wait_for(
                    lambda: is_reached() or follower.error or follower.closed, deadline.wait_s
                )
        return False

    async def close(self) -> None:
        """Close the view and wake any waiting tasks. Safe to call more than once."""
        await self._follower.close()

    async def __aenter__(self) -> View:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        self._follower.closed = True  # the background task sees this within a second

    def __reduce__(self) -> str:
        # A second object with the same follower would end it when it is dropped.
        raise TypeError("A view can't be copied or pickled. Use its `copy` method to get a plain dictionary.")

    def __repr__(self) -> str:
        follower = self._follower
        snapshot = follower.snapshot
        if follower.closed or follower.error is not None:
            return f"<View of {follower.prefix!r}: {'closed' if follower.closed else follower.error}>"
        age_s = now() - snapshot.fresh_at
        return f"<View of {follower.prefix!r}: len={len(snapshot.values)} rev={snapshot.rev} age_s={age_s:.1f}>"

    def _values(self) -> dict[str, Any]:
        """The latest keys and values. Raises a DdbError if the view can't be read."""
        self._check()
        return self._follower.snapshot.values

    def _values_for(self, key: str) -> dict[str, Any]:
        """The keys and values in which to look up `key`: those of the iteration that has yielded it, or the latest."""
        latest = self._values()
        caller = _caller()
        if (pin := self._listings.get(caller)) is not None and pin.covers(key):
            pin.key_ids.remove(id(key))
            if not pin.key_ids:
                self._listings.pop(caller, None)
            return pin.values
        if (pin := self._loops.get(caller)) is not None and pin.covers(key):
            # The loop's body may be slow before its first lookup. But a body that polls the key must see it change.
            pin.ends_at = min(pin.ends_at, time.monotonic() + PIN_S)
            return pin.values
        return latest

    def _check(self) -> None:
        """Raise a DdbError if the view can't be read. Every CHECK_S, also make sure that its background task runs, and
        drop the listings that have ended."""
        follower = self._follower
        checked_at = time.monotonic()
        if checked_at >= follower.check_at:
            for caller, pin in self._listings.copy().items():
                if pin.ends_at <= checked_at:
                    self._listings.pop(caller, None)
            if follower.resume():
                follower.check_at = checked_at + CHECK_S
        error = BadRequest("This view is closed, or its client has been closed.") if follower.closed else follower.error
        if error is not None:
            follower.check_at = -math.inf
            raise copy.copy(error)  # each raise would add to the traceback of a shared error


def _copy(value: Any) -> Any:
    """Copy the list or dict `value`, and all lists and dicts in it."""
    is_dict = type(value) is dict
    if len(value) > SHORT_LENGTH and _CONTAINERS.isdisjoint(map(type, value.values() if is_dict else value)):
        return value.copy()
    if is_dict:
        return {name: _copy(inner) if type(inner) in _CONTAINERS else inner for name, inner in value.items()}
    return [_copy(inner) if type(inner) in _CONTAINERS else inner for inner in value]


def _caller() -> object:
    """Identifies the caller of a read, which need not run in an event loop."""
    return this_task() or threading.get_ident()
