"""The replicated log as a member keeps it in memory: which batch holds an index, and in which term.

The log is a list of batches without gaps, and each batch is kept or dropped as a whole. The entries up to `base_index`
are *compacted*: a snapshot covers them, so the log has dropped them (Raft §7). It remembers only the term of the last
one, `base_term`, which the consistency check of the next append needs.

The bytes of the newest batches stay in memory, because followers need them now. Those of older batches are *evicted*,
and read back from the disk when a follower lags.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from dataclasses import replace
from operator import attrgetter
from typing import Final

from ddb.errors import invariant
from ddb.protocol.messages import Batch

HELD_BYTES_MAX: Final = 32 << 20
_TERM: Final = attrgetter("term")


class RaftLog:
    """The batches after the entry (`base_index`, `base_term`).

    `fetch(first)` reads the bytes of the batch that begins at `first` from the disk. The log keeps about
    `bytes_max` bytes in memory. The given `batches` up to `evicted_index` come without their bytes.
    """

    def __init__(
        self,
        fetch: Callable[[int], bytes],
        base_index: int = 0,
        base_term: int = 0,
        batches: Iterable[Batch] = (),
        bytes_max: int = HELD_BYTES_MAX,
        evicted_index: int = 0,
    ) -> None:
        self.base_index = self.last_index = base_index
        self.base_term = self.last_term = base_term
        self._fetch = fetch
        self._batches: list[Batch] = []
        self._first_indexes: list[int] = []  # the first index of each batch, for binary search
        self._bytes_max = bytes_max
        self._bytes_held = 0
        for batch in batches:
            self.append(batch)
        # The position in `_batches` of the oldest batch whose bytes are in memory.
        self._oldest_held = bisect_right(self._first_indexes, evicted_index)

    # --- changes ------------------------------------------------------------------------------------------------

    def append(self, batch: Batch) -> None:
        """Add `batch`, which must begin right after the last entry, and must not have a lower term."""
        invariant(batch.first == self.last_index + 1, "a batch begins right after the log's last entry")
        invariant(batch.term >= self.last_term, "terms never go back along the log")
        self._batches.append(batch)
        self._first_indexes.append(batch.first)
        self._bytes_held += len(batch.data)
        self.last_index = batch.last
        self.last_term = batch.term

    def truncate(self, first: int) -> None:
        """Drop the batch that begins at `first`, and all that follow."""
        position = self._position(first)
        invariant(self._first_indexes[position] == first, "a suffix is cut between two batches")
        self._bytes_held -= sum(len(b.data) for b in self._batches[max(position, self._oldest_held) :])
        del self._batches[position:]
        del self._first_indexes[position:]
        self._oldest_held = min(self._oldest_held, position)
        self._set_last()

    def compact(self, index: int) -> None:
        """Drop the batches that end at or before `index`."""
        position = bisect_right(self._first_indexes, index)
        if position and self._batches[position - 1].last > index:
            position -= 1
        if not position:
            return
        base = self._batches[position - 1]
        self._bytes_held -= sum(len(b.data) for b in self._batches[self._oldest_held : position])
        self.base_index = base.last
        self.base_term = base.term
        del self._batches[:position]
        del self._first_indexes[:position]
        self._oldest_held = max(0, self._oldest_held - position)

    def reset(self, index: int, term: int) -> None:
        """Drop everything. The log goes on after a snapshot of (`index`, `term`)."""
        self._batches.clear()
        self._first_indexes.clear()
        self._bytes_held = self._oldest_held = 0
        self.base_index = index
        self.base_term = term
        self._set_last()

    def release(self, durable_index: int) -> None:
        """Evict the bytes of the oldest batches until at most `bytes_max` are in memory. Batches after `durable_index`
        keep theirs, because the disk could not give them back yet."""
        while self._bytes_held > self._bytes_max and self._oldest_held < len(self._batches):
            batch = self._batches[self._oldest_held]
            if batch.last > durable_index:
                return
            self._batches[self._oldest_held] = replace(batch, data=b"", commands=None)
            self._bytes_held -= len(batch.data)
            self._oldest_held += 1

    def _set_last(self) -> None:
        last = self._batches[-1] if self._batches else None
        self.last_index = last.last if last else self.base_index
        self.last_term = last.term if last else self.base_term

    # --- questions ----------------------------------------------------------------------------------------------

    @property
    def last_entry(self) -> tuple[int, int]:
        """The term and index of the last entry. Of two logs, the one with the higher pair is more up to date
        (§5.4.1)."""
        return self.last_term, self.last_index

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`. None if `index` is before `base_index` or after the end of the log."""
        if index == self.last_index:
            return self.last_term
        if index == self.base_index:
            return self.base_term
        if not self.base_index < index <= self.last_index:
            return None
        return self._batches[bisect_right(self._first_indexes, index) - 1].term

    def batch_at(self, index: int) -> Batch:
        """The batch that holds `index`, which must be in the log. Its `data` is empty if it was evicted."""
        return self._batches[self._position(index)]

    def begin_at(self, index: int) -> int:
        """The first index of the batch that holds `index`. Beyond the end of the log, that of the next new batch."""
        return self.batch_at(index).first if index <= self.last_index else self.last_index + 1

    def bytes_of(self, first: int) -> bytes:
        """The bytes of the batch that begins at `first`."""
        return self.batch_at(first).data or self._fetch(first)

    def term_begin(self, index: int) -> int:
        """The first index in the log whose entry has the same term as the entry at `index`."""
        return self._first_indexes[bisect_left(self._batches, self.batch_at(index).term, key=_TERM)]

    def term_end(self, term: int, upto: int) -> int | None:
        """The last index of the last batch of `term` that ends at or before `upto`. None if there is no such batch."""
        position = min(bisect_right(self._batches, term, key=_TERM), bisect_right(self._first_indexes, upto)) - 1
        if position >= 0 and self._batches[position].last > upto:
            position -= 1
        if position < 0:
            return self.base_index if self.base_term == term and self.base_index <= upto else None
        return self._batches[position].last if self._batches[position].term == term else None

    def count_after(self, index: int) -> int:
        """How many batches begin after `index`."""
        return len(self._batches) - bisect_right(self._first_indexes, index)

    def batches(self, after: int = 0) -> list[Batch]:
        """All batches that begin after the index `after`. Evicted ones have an empty `data`."""
        return self._batches[bisect_right(self._first_indexes, after) :]

    def after(self, index: int, bytes_max: int, upto: int | None = None) -> list[Batch]:
        """The batches that begin after `index` and no later than `upto`, with evicted bytes read back from the disk.
        The list ends with the batch that reaches `bytes_max` bytes in total, so even a larger batch is returned."""
        found: list[Batch] = []
        size = 0
        position = bisect_right(self._first_indexes, index)
        end = len(self._batches) if upto is None else bisect_right(self._first_indexes, upto)
        while position < end and size < bytes_max:
            batch = self._batches[position]
            if not batch.data:
                batch = replace(batch, data=self._fetch(batch.first))
            found.append(batch)
            size += len(batch.data)
            position += 1
        return found

    @property
    def evicted_index(self) -> int:
        """The last index whose bytes are no longer in memory."""
        return self._batches[self._oldest_held - 1].last if self._oldest_held else self.base_index

    def _position(self, index: int) -> int:
        invariant(self.base_index < index <= self.last_index, "the index is in the log")
        return bisect_right(self._first_indexes, index) - 1
