"""Versions: the latest changes of each key, which people can still read after the history has dropped them.

A version is a record of the history (state/history.py). New versions wait in memory until a checkpoint adds them to
the snapshot file (sqlite_versions.py). After a crash, replaying the log restores the versions that were in memory.

Unlike the history, the versions have gaps, and may differ between members. So only a `history` request with
`versions` returns them. Watches and reads at a past revision never use versions.

Invariant: memory has only the versions after the last checkpoint's revision. A read takes versions from the file only
up to that revision, so it sees no version twice.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from itertools import chain, compress, repeat
from operator import itemgetter, ne, not_
from typing import Final

from ddb.config import CheckpointPolicy
from ddb.errors import CorruptStore
from ddb.state.history import NOT_KEPT, RECORD_AT, RECORD_KEY, RECORD_REV, Page, Record, within
from ddb.state.recipe_lines import ROOT
from ddb.state.table import ENDS
from ddb.storage.fair_shares import fitting
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_snapshot import Meta
from ddb.storage.sqlite_versions import VERSION_BYTES, VERSIONS_MAX, Update, sizes_of

log = logging.getLogger(__name__)

# One checkpoint adds at most this many bytes of versions. Whenever twice as many have arrived, the versions in memory
# are *thinned*: some are dropped, until the rest fit into this size.
ADDED_BYTES_MAX: Final = 8 << 20
FREE_SPACE_PART: Final = 16  # versions take at most 1/16 of the disk's free space, but may always take BYTES_MIN
BYTES_MIN: Final = 64 << 10
OVERDUE_MS: Final = 3600_000  # a version that expired this long ago makes a checkpoint due
# A *flood* is many keys that differ only in their ids, such as user/17 and user/18. Such keys count as a flood if
# thinning drops FLOOD_KEYS of them from a sample. Their changes are then ignored for FLOOD_MS.
ID: Final = "(?>[0-9a-f-]{16,}|[0-9]+)"
SAMPLED_EVERY: Final = 100
FLOOD_KEYS: Final = 20
FLOOD_MS: Final = 30_000

_key = itemgetter(RECORD_KEY)
_rev = itemgetter(RECORD_REV)


class Versions:
    """The versions in `file`, and the newer versions in memory. `wall_ms` reads the time of day."""

    def __init__(self, file: SnapshotFile) -> None:
        self.policy = CheckpointPolicy()
        self.wall_ms: Callable[[], int] = lambda: 0
        self._file = file
        self._new: list[Record] = []  # each key's versions are in order
        self._added_bytes = 0  # the size of the versions added since `_new` was last thinned
        self._is_flood: Callable[[str], object] | None = None
        self._flood_at_ms = 0

    def take(self, page: Page, leased: Container[str]) -> None:
        """Keep those changes in `page` that write or delete a permanent value. `leased` has the keys with a lease."""
        records = page.records
        if self._is_flood is not None:
            if abs(records[0][RECORD_AT] - self._flood_at_ms) > FLOOD_MS:
                self._is_flood = None
            else:
                records = tuple(compress(records, map(not_, map(self._is_flood, map(_key, records)))))
        if records and self.policy.versions_s and (taken := _permanent(records, leased)):
            self._new += taken
            self._added_bytes += max(page.size_bytes * len(taken) // len(page.records), VERSION_BYTES * len(taken))
            if self._added_bytes > 2 * ADDED_BYTES_MAX:
                self._thin(taken[0][RECORD_AT])

    def _thin(self, now_ms: int) -> None:
        kept = _thinned(self._new, ADDED_BYTES_MAX)
        # Thinning costs about a tenth as much as a put. To save that cost, find floods, and drop their keys on arrival.
        sample = set(map(_key, self._new[::SAMPLED_EVERY])).difference(map(_key, kept))
        shapes = Counter(ID.join(map(re.escape, re.split(ID, key))) for key in sample)
        if floods := [shape for shape, count in shapes.items() if count >= FLOOD_KEYS]:
            self._is_flood = re.compile("|".join(floods)).fullmatch
            self._flood_at_ms = now_ms
        self._new = kept
        self._added_bytes = 0

    def update(self) -> Update:
        """The versions to write with a checkpoint that begins now."""
        bytes_max = self.policy.retain_bytes // 2
        with suppress(OSError):  # the directory may be gone, which engine/missing_files.py deals with
            free_bytes = self._file.disk.free_bytes(self._file.path.parent)
            bytes_max = min(bytes_max, max(free_bytes // FREE_SPACE_PART, BYTES_MIN))
        return Update(_thinned(self._new, min(bytes_max, ADDED_BYTES_MAX)), self._expired_ms, bytes_max)

    def drop_written(self) -> None:
        """Drop the versions in memory that the file's last checkpoint covers."""
        applied = self._file.meta.applied
        self._new = [record for record in self._new if record[RECORD_REV] > applied]

    def clear(self) -> None:
        """Drop all versions in memory, because the state machine is being reset to the file's contents."""
        self._new = []

    @property
    def _expired_ms(self) -> int:
        """Versions from this time or earlier have expired."""
        return self.wall_ms() - round(1000 * self.policy.versions_s) if self.policy.versions_s else 1 << 62

    def note(self, verified: Meta) -> None:
        """Note whether the file's verification has found the versions damaged."""
        self._file.has_damaged_versions |= verified.has_damaged_versions

    def need_checkpoint(self) -> bool:
        """Whether the file has damaged or expired versions, which need a checkpoint even if no key has changed."""
        try:
            return self._file.has_damaged_versions or self._file.has_versions_from(self._expired_ms - OVERDUE_MS)
        except CorruptStore:
            return True

    def records(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        """The versions with `after < revision <= upto` of the keys in the range, in order or backwards."""
        new = sorted([one for one in within(iter(self._new), start, end) if after < _rev(one) <= upto], key=_rev)
        # A damaged index could lead to other keys, which the user may not be allowed to read.
        stored = within(self._stored(after, min(upto, self._file.meta.applied), start, end, reverse), start, end)
        expired_ms = self._expired_ms
        both = chain(reversed(new), stored) if reverse else chain(stored, new)
        return (record for record in both if record[RECORD_AT] > expired_ms)

    def _stored(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        try:
            yield from self._file.versions(after, upto, start, end, reverse)
        except CorruptStore as error:
            log.warning("%s Some older versions of keys can't be read.", error.message)


def _permanent(records: Sequence[Record], leased: Container[str]) -> list[Record]:
    """The `records` of a batch that write or delete a value without a TTL or lease. Recipes' keys are left out."""
    found = []
    # `leased` describes the end of the batch. If a key changes again within the batch, the next record says whether the
    # value had a TTL or lease. So go through the records backwards, and save their `old_end` by key.
    ends: dict[str, int] = {}
    for record in reversed(records):
        _, key, row, _, _, _, _, _, old_end = record
        is_temporary = (row[ENDS] or ends.get(key, key in leased)) if row else old_end
        if not is_temporary and not key.startswith(ROOT):
            found.append((*record[:-2], NOT_KEPT, 0) if old_end else record)
        ends[key] = old_end
    return found[::-1]


def _thinned(records: list[Record], bytes_max: int) -> list[Record]:
    """The latest VERSIONS_MAX `records` of each key, except under prefixes that exceed their share of `bytes_max`.

    Such a prefix loses all its versions, not only the surplus, so that checkpoints need not write any of them. A
    single key that exceeds its share keeps its newest versions.
    """
    records = sorted(records, key=_key)
    keys = list(map(_key, records))
    is_latest = list(map(ne, keys, chain(keys[VERSIONS_MAX:], repeat(None))))
    records = list(compress(records, is_latest))
    keys = list(compress(keys, is_latest))
    return [records[position] for position in fitting(keys, sizes_of(records), bytes_max, drops_crowds=True)]
