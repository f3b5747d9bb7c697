"""The lists and dictionaries that a program has passed to a transaction or a task, which keep copies of them.

A later change to such an *original* is not written, so the commit warns of it:

    items = tx["cart"] = []
    items.append("milk")

A program that passes the changed original again under another key *reuses* it, as a loop does that fills one
dictionary for many keys. That program relies on the copies, and gets no warning.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from ddb.client.copies import SCALARS, copy_like, is_same

_log = logging.getLogger("ddb.client")
REPLACED_MAX: Final = 20  # of the puts that were read back and replaced, older ones are compared early and forgotten

_Part = tuple[int, int]
"""A container within an original: its id, and its depth there."""


class _Put(NamedTuple):
    """At this `place` in its code, the program has put `original` under `key`, or into a queue if that is None. `kept`
    is the copy, which never changes."""

    key: str | None
    original: Any
    kept: Any
    place: str


class Originals:
    """The originals of one transaction or task."""

    def __init__(self) -> None:
        self._latest: dict[str, _Put] = {}
        self._read: dict[str, Any] = {}  # by key: what the program has got when it read the latest put back
        # Such a put still counts when another one replaces it, because that may build on it.
        self._replaced: deque[_Put] = deque()
        self._others: list[_Put] = []  # enqueues, and replaced puts that were found changed

    def note(self, key: str | None, original: Any, kept: Any) -> None:
        """Note a put, a delete or an enqueue that has passed its check."""
        if key is None:
            self._others.append(_Put(key, original, kept, ""))
            return
        earlier = self._latest.pop(key, None)
        if earlier is not None and key in self._read:
            read = self._read.pop(key)
            if earlier.original is not original:
                self._replaced.append(earlier)
            elif not is_same(read, kept):  # the original replaces a copy, which the program may have changed
                self._replaced.append(earlier._replace(original=read))
            if len(self._replaced) > REPLACED_MAX:
                self._others += _changed([self._replaced.popleft()])
        if type(original) not in SCALARS:
            self._latest[key] = _Put(key, original, kept, _place_in_program())

    def read_back(self, key: str, value: Any) -> Any:
        """Return what the program shall get for `key`, under which `value` is to be written. The first read gets a new
        copy, with the original's classes, such as `Counter`."""
        put = self._latest.get(key)
        if put is None or key in self._read:
            return value
        self._read[key] = copy_like(put.original, value)
        return self._read[key]

    def warn_of_changes(self) -> None:
        """Log a warning for each key whose original has changed since its put."""
        puts = [*self._others, *self._replaced, *self._latest.values()]
        if not (changed := _changed(put for put in puts if put.key is not None)):
            return
        passed_again = _passed_again(puts)
        places = {}
        for put in changed:
            with contextlib.suppress(Exception):  # an original may be unreadable by now, as a closed view is
                if _loses_change(put.original, put.kept, 0, passed_again):
                    places[put.key] = put.place
        for key, place in places.items():
            _log.warning(
                "%s: the value for the key %r was changed after this put copied it, so the change will not be "
                "written. Call `put` after the last modification.",
                place,
                key,
            )


def _place_in_program() -> str:
    """The file and the line from which the program has called the client."""
    frame = sys._getframe(2)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("ddb.client."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _changed(puts: Iterable[_Put]) -> list[_Put]:
    return [put for put in puts if not is_same(put.original, put.kept)]


def _passed_again(puts: list[_Put]) -> set[_Part]:
    """The containers that the program has reused for another key, or has passed again after their last change."""
    first: dict[_Part, tuple[str | None, Any]] = {}
    found: set[_Part] = set()

    def visit(key: str | None, original: Any, kept: Any, depth: int) -> None:
        part = id(original), depth
        if type(original) in SCALARS or part in found:
            return
        first_key, first_kept = first.setdefault(part, (key, kept))
        differs = first_kept is not kept and not is_same(first_kept, kept)
        # Even equal rows show reuse, if the loop empties its container after each put.
        is_reused = key != first_key and (differs or not original)
        if is_reused or (differs and is_same(original, kept)):
            found.add(part)
        for inner, inner_kept in _pairs(original, kept):
            visit(key, inner, inner_kept, depth + 1)

    for put in puts:
        with contextlib.suppress(Exception):  # the original is unreadable
            visit(put.key, put.original, put.kept, 0)
    return found


def _loses_change(original: Any, kept: Any, depth: int, passed_again: set[_Part]) -> bool:
    """Whether `original` differs from `kept`, apart from the containers that were `passed_again`."""
    if (id(original), depth) in passed_again or is_same(original, kept):
        return False
    pairs = _pairs(original, kept)
    return not pairs or any(_loses_change(inner, inner_kept, depth + 1, passed_again) for inner, inner_kept in pairs)


def _pairs(original: Any, kept: Any) -> list[tuple[Any, Any]]:
    """Each value in `original` with its copy in `kept`. Empty unless both have the same names, or the same length."""
    if isinstance(kept, dict) and isinstance(original, Mapping) and [*original] == [*kept]:
        return [*zip(original.values(), kept.values())]
    if isinstance(kept, list) and isinstance(original, list | tuple) and len(original) == len(kept):
        return [*zip(original, kept)]
    return []
