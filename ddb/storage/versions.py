"""Versions: the latest changes of each key, which people can still read after the history has dropped them.

A version is a record of the history (state/history.py). New versions wait in memory until a checkpoint adds them to
the snapshot file (sqlite_versions.py). After a crash, replaying the log restores the versions that were in memory.

Unlike the history, the versions have gaps (version_gaps.py), and may differ between members. So only a `history`
request with `versions` returns them. Watches and reads at a past revision never use versions.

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
from ddb.protocol.recipe_lines import ROOT
from ddb.state.history import NOT_KEPT, RECORD_AT, RECORD_KEY, RECORD_REV, VERSIONS_MAX, Page, Record, within
from ddb.state.table import ENDS, VALUE
from ddb.storage import version_gaps
from ddb.storage.fair_shares import fitting
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_snapshot import Meta
from ddb.storage.sqlite_versions import VERSION_BYTES, Update, sizes_of
from ddb.storage.version_gaps import VersionGaps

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
        self._gaps: VersionGaps = {}  # a checkpoint adds these to the gaps in the file
        self._is_flood: Callable[[str], object] | None = None
        self._flood_prefixes: list[str] = []
        self._flood_at_ms = 0

    def take(self, page: Page, leased: Container[str]) -> None:
        """Keep those changes in `page` that write or replace a permanent value. `leased` has the keys with a lease."""
        records = page.records
        if self._is_flood is not None:
            if abs(records[0][RECORD_AT] - self._flood_at_ms) > FLOOD_MS:
                self._is_flood = None
            else:
                records = tuple(compress(records, map(not_, map(self._is_flood, map(_key, records)))))
                if len(records) < len(page.records):
                    self._gaps |= dict.fromkeys(self._flood_prefixes, page.last)
        if not self.policy.versions_s:
            self._gaps[""] = page.last
        elif records and (taken := _permanent(records, leased)):
            self._new += taken
            self._added_bytes += max(page.size_bytes * len(taken) // len(page.records), VERSION_BYTES * len(taken))
            if self._added_bytes > 2 * ADDED_BYTES_MAX:
                self._thin(taken[0][RECORD_AT])

    def _thin(self, now_ms: int) -> None:
        kept = self._thinned(ADDED_BYTES_MAX)
        # Thinning costs about a tenth as much as a put. To save that cost, find floods, and drop their keys on arrival.
        sample = set(map(_key, self._new[::SAMPLED_EVERY])).difference(map(_key, kept))
        shapes = Counter(tuple(re.split(ID, key)) for key in sample)  # the text between the ids
        if floods := [shape for shape, count in shapes.items() if count >= FLOOD_KEYS]:
            self._is_flood = re.compile("|".join(ID.join(map(re.escape, shape)) for shape in floods)).fullmatch
            self._flood_prefixes = [shape[0] for shape in floods]
            self._flood_at_ms = now_ms
        self._new = kept
        self._added_bytes = 0

    def _thinned(self, bytes_max: int) -> list[Record]:
        """The latest VERSIONS_MAX versions of each key, except under prefixes that exceed their share of `bytes_max`.

        Such a prefix loses all its versions, not only the surplus, so that checkpoints need not write any of them. A
        single key that exceeds its share keeps its newest versions.
        """
        records = sorted(self._new, key=_key)
        keys = list(map(_key, records))
        is_latest = list(map(ne, keys, chain(keys[VERSIONS_MAX:], repeat(None))))
        records = list(compress(records, is_latest))
        keys = list(compress(keys, is_latest))

        def note(dropped: list[int]) -> None:
            self.add_gap([keys[dropped[0]], keys[dropped[-1]]], max(map(_rev, map(records.__getitem__, dropped))))

        kept = fitting(keys, sizes_of(records), bytes_max, drops_crowds=True, on_dropped=note)
        return [records[position] for position in kept]

    def add_gap(self, keys: list[str], rev: int) -> None:
        """Note that `keys`, and all keys between them, may lack versions up to the revision `rev`."""
        version_gaps.add(self._gaps, keys, rev)

    def update(self) -> Update:
        """The versions to write with a checkpoint that begins now."""
        bytes_max = self.policy.retain_bytes // 2
        with suppress(OSError):  # the directory may be gone, which engine/missing_files.py deals with
            free_bytes = self._file.disk.free_bytes(self._file.path.parent)
            bytes_max = min(bytes_max, max(free_bytes // FREE_SPACE_PART, BYTES_MIN))
        records = self._thinned(min(bytes_max, ADDED_BYTES_MAX))
        return Update(records, dict(self._gaps), self._expired_ms, bytes_max)

    def drop_written(self) -> None:
        """Drop the versions and gaps in memory that the file's last checkpoint covers."""
        applied = self._file.meta.applied
        self._new = [record for record in self._new if record[RECORD_REV] > applied]
        self._gaps = {prefix: rev for prefix, rev in self._gaps.items() if rev > applied}

    def clear(self) -> None:
        """Drop all versions in memory, because the state machine is being reset to the file's contents."""
        self._new = []
        self._gaps = {}

    @property
    def _expired_ms(self) -> int:
        """Versions from this time or earlier have expired."""
        return self.wall_ms() - round(1000 * self.policy.versions_s) if self.policy.versions_s else 1 << 62

    def note(self, verified: Meta) -> None:
        """Note whether the file's verification has found the versions damaged."""
        self._file.has_damaged_versions |= verified.has_damaged_versions

    def need_checkpoint(self, overdue_ms: int = OVERDUE_MS) -> bool:
        """Whether the file has damaged or expired versions, which need a checkpoint even if no key has changed."""
        try:
            return self._file.has_damaged_versions or self._file.newest_version_from(self._expired_ms - overdue_ms) > 0
        except CorruptStore:
            return True

    def records(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        """The versions with `after < revision <= upto` of the keys in the range, in order or backwards."""
        unsaved = self._new if upto > self._file.meta.applied else []
        new = sorted([one for one in within(iter(unsaved), start, end) if after < _rev(one) <= upto], key=_rev)
        # A damaged index could lead to other keys, which the user may not be allowed to read.
        stored = within(self._stored(after, min(upto, self._file.meta.applied), start, end, reverse), start, end)
        expired_ms = self._expired_ms
        both = chain(reversed(new), stored) if reverse else chain(stored, new)
        return (record for record in both if record[RECORD_AT] > expired_ms)

    def _stored(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        try:
            for record in self._file.versions(after, upto, start, end, reverse):
                if record is None:
                    self.add_gap([start, end or ""], upto)
                else:
                    yield record
        except CorruptStore as error:
            self.add_gap([start, end or ""], upto)
            log.warning("%s Some older versions of keys can't be read.", error.message)

    def gaps(self, start: str, end: str | None) -> list[tuple[str, int]]:
        """The gaps in the keys of the range, which is one key or one prefix. Call this after reading `records`, because
        a checkpoint may drop versions at any moment."""
        expired_ms = self._expired_ms
        expired = max([_rev(record) for record in self._new if record[RECORD_AT] <= expired_ms], default=0)
        try:
            expired = max(expired, self._file.newest_version_from(expired_ms, start, end))
            found = [("", expired), *self._gaps.items(), *self._file.version_gaps().items()]
        except CorruptStore:
            found = [("", 1 << 62)]
        inside = [(prefix, rev) for prefix, rev in found if start < prefix and (end is None or prefix < end)]
        return [(start, max(rev for prefix, rev in found if start.startswith(prefix))), *inside]


def _permanent(records: Sequence[Record], leased: Container[str]) -> list[Record]:
    """The `records` of a batch that write or replace a value without a TTL or lease, and really change the key.

    Values with a TTL or lease become NOT_KEPT. Recipes' keys are left out.
    """
    found: list[Record] = []
    # `leased` describes the end of the batch. If a key changes again within the batch, the next record says whether the
    # value had a TTL or lease. So go through the records backwards, and save their `old_end` by key.
    ends: dict[str, int] = {}
    temporary_at: dict[str, int] = {}
    for record in reversed(records):
        rev, key, row, _, _, _, _, old, old_end = record
        if key.startswith(ROOT):
            continue
        # A transaction that deletes a key and then gives it a temporary value must not look like a deletion.
        if (row[ENDS] or ends.get(key, key in leased)) if row else temporary_at.get(key) == rev:
            temporary_at[key] = rev
            if old and not old_end:
                found.append((rev, key, NOT_KEPT, *record[3:]))
        elif old_end:
            if row:
                found.append((*record[:-2], NOT_KEPT, 0))
        elif not (row and old and row[VALUE] == old[VALUE]):
            found.append(record)
        ends[key] = old_end
    return found[::-1]
