"""Finds the changes to a program's lists and dictionaries that a transaction or a task would lose.

A commit writes the copies that the puts have made. It would miss both of these changes, so it fails instead:

    tx["cart"].append("milk")

    items = tx["cart"] = []
    items.append("milk")

A changed *original* is spared in these cases:
- The program has put or enqueued it afterwards, under any key.
- The program has deleted or replaced its key.
- The program *reuses* it, as a loop does that fills one dictionary for many keys. That program relies on the copies.
"""

from __future__ import annotations

import contextlib
import marshal
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from ddb.client.copies import SCALARS, copy_like, fingerprint, is_same
from ddb.client.values import as_dict
from ddb.errors import BadRequest

REPLACED_MAX: Final = 20  # of a key's replaced puts, older ones are compared early and forgotten

_Part = tuple[int, int]
"""A container within an original: its id, and its depth there."""


class _Put(NamedTuple):
    """The program has put `original` under `key`, or into a queue if that is None. `kept` is the copy, which never
    changes."""

    key: str | None
    original: Any
    kept: Any


class Originals:
    """The originals of one transaction or task."""

    def __init__(self) -> None:
        self._reads: list[tuple[dict[str, Any], bytes]] = []  # the containers of each read, and their fingerprint
        self._written_after: dict[str, int] = {}  # by key: the number of `_reads` at its latest write
        self._latest: dict[str, _Put] = {}
        self._read_back: dict[str, Any] = {}  # by key: what the program has got when it read the latest put back
        # Such a put still counts when another one replaces it, because that may build on it.
        self._replaced: dict[str, list[_Put]] = {}
        self._enqueued: list[_Put] = []

    def note_reads(self, values: Mapping[str, Any]) -> None:
        """Note the `values` that the program gets for these keys, before it can change them."""
        containers = {key: one for key, one in values.items() if isinstance(one, (dict, list))}
        if containers and (before := _fingerprint_of_all(containers)):
            self._reads.append((containers, before))

    def note_write(self, write: Mapping[str, Any], original: Any) -> None:
        """Note a put, a delete or an enqueue that has passed its check. `write` has the copy of the `original`."""
        key, kept = write.get("key"), write.get("value")
        if key is None:
            self._enqueued.append(_Put(key, original, kept))
            return
        self._written_after[key] = len(self._reads)
        earlier, read = self._latest.pop(key, None), self._read_back.pop(key, None)
        if write["op"] == "delete":
            self._replaced.pop(key, None)
        elif earlier is not None and read is not None:
            replaced = self._replaced.setdefault(key, [])
            if earlier.original is not original:
                replaced.append(earlier)
            elif not is_same(read, kept):  # the original replaces a copy, which the program may have changed
                replaced.append(earlier._replace(original=read))
            if len(replaced) > REPLACED_MAX and not _changed([replaced[-REPLACED_MAX]]):
                del replaced[-REPLACED_MAX]
        if type(original) not in SCALARS:
            self._latest[key] = _Put(key, original, kept)

    def read_back(self, key: str, value: Any) -> Any:
        """Return what the program shall get for `key`, under which `value` is to be written. The first read gets a new
        copy, with the original's classes, such as `Counter`."""
        put = self._latest.get(key)
        if put is None or key in self._read_back:
            return value
        self._read_back[key] = copy_like(put.original, value)
        return self._read_back[key]

    def check(self) -> None:
        """Raise BadRequest if the commit would lose a change."""
        for key, done in self._lost():
            raise BadRequest(
                f"The value of {key!r} was changed after it was {done}. That change would be lost, so nothing was "
                f"written. To store it, call `put({key!r}, value)` after the last change. Otherwise, change a copy."
            )

    def _lost(self) -> Iterator[tuple[str | None, str]]:
        """Each key whose change would be lost, and what the program had done with its value before the change."""
        changed_reads = [
            (key, value)
            for number, (containers, before) in enumerate(self._reads)
            if any(number >= self._written_after.get(key, 0) for key in containers)
            if before != _fingerprint_of_all(containers)
            for (key, value), old in zip(containers.items(), marshal.loads(before), strict=True)
            if number >= self._written_after.get(key, 0) and fingerprint(value) != fingerprint(old)
        ]
        replaced = [put for puts in self._replaced.values() for put in puts]
        changed_puts = _changed([*replaced, *self._latest.values()])
        if not (changed_reads or changed_puts):
            return
        written = [*self._enqueued, *self._latest.values()]
        passed_again = _passed_again([*replaced, *written]) if changed_puts else set()
        for put in changed_puts:
            latest = self._latest.get(put.key or "")
            with contextlib.suppress(Exception):  # an original may be unreadable by now, as a closed view is
                is_rewritten = latest is not None and is_same(put.original, latest.kept)
                if not is_rewritten and _loses_change(put.original, put.kept, 0, passed_again):
                    yield put.key, "put"
        unwritten = {id(value): key for key, value in changed_reads if (id(value), 0) not in passed_again}
        for put in written if unwritten else ():
            with contextlib.suppress(Exception):
                _drop_written(unwritten, put.original, put.kept)
        for key in unwritten.values():
            yield key, "read"


def _fingerprint_of_all(containers: dict[str, Any]) -> bytes | None:
    """One fingerprint for a whole range is much quicker than one for each of its values."""
    return fingerprint([*map(as_dict, containers.values())])


def _drop_written(unwritten: dict[int, str], original: Any, kept: Any) -> None:
    """Remove from `unwritten` the id of each container in `original` that has not changed since `kept` was copied."""
    if id(original) in unwritten and is_same(original, kept):
        del unwritten[id(original)]
    for inner, inner_kept in _pairs(original, kept) if unwritten else ():
        if type(inner) not in SCALARS:
            _drop_written(unwritten, inner, inner_kept)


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
