"""Versions: the latest changes of each key, which people can still read after the history has dropped them.

A version is a record of the history (state/history.py). New versions wait in memory until a checkpoint adds them to
the snapshot file (sqlite_versions.py). After a crash, replaying the log restores the versions that were in memory.
A burst makes a checkpoint due early (bursts.py). Under sustained load, the versions in memory are *thinned* instead:
some are dropped, until the rest fit into one checkpoint.

Unlike the history, the versions have gaps (version_gaps.py), and may differ between members. So only a `history`
request with `versions` returns them. Watches and reads at a past revision never use versions.

Invariant: memory has only the versions after the last checkpoint's revision. A read takes versions from the file only
up to that revision, so it sees no version twice.
"""

from __future__ import annotations

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import suppress
from itertools import chain, compress, groupby, repeat
from operator import itemgetter, ne, not_
from typing import Final

from ddb.config import CheckpointPolicy
from ddb.errors import CorruptStore, DdbError
from ddb.protocol.queue_keys import QUEUES
from ddb.protocol.recipe_lines import ROOT
from ddb.state.history import (
    COMPLETES,
    NOT_KEPT,
    RECORD_AT,
    RECORD_KEY,
    RECORD_REV,
    VERSIONS_MAX,
    Page,
    Record,
    completes,
    within,
)
from ddb.state.table import ENDS, VALUE
from ddb.storage import bursts, version_gaps
from ddb.storage.fair_shares import fitting
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_snapshot import Meta
from ddb.storage.sqlite_versions import VERSION_BYTES, Update, sizes_of
from ddb.storage.version_gaps import VersionGaps

log = logging.getLogger(__name__)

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
        self.has_burst = False  # whether so many versions are waiting that a checkpoint should save them now
        self._file = file
        self._bursts = bursts.Bursts()
        self._saving: list[Record] = []  # the versions of a checkpoint that is running, or has failed
        self._new: list[Record] = []  # in both lists, each key's versions are in order
        self._added_bytes = 0  # the size of the versions added since `_new` was last thinned
        self._gaps: VersionGaps = {}  # a checkpoint adds these to the gaps in the file
        self._losses: VersionGaps = {}  # likewise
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
            size = max(page.size_bytes * len(taken) // len(page.records), VERSION_BYTES * len(taken))
            if len(taken) > bursts.BULK_KEYS * page.entries:
                self._bursts.note_bulk(size, taken[0][RECORD_AT])
            self._added_bytes += size
            if self._added_bytes > 2 * bursts.ADDED_BYTES_MAX:
                self._thin(taken[0][RECORD_AT])

    def _thin(self, now_ms: int) -> None:
        kept, size = self._thinned(self._new)
        self.has_burst = bursts.is_burst(size)
        # Thinning costs about a tenth as much as a put. To save that cost, find floods, and drop their keys on arrival.
        sample = set(map(_key, self._new[::SAMPLED_EVERY])).difference(map(_key, kept))
        shapes = Counter(tuple(re.split(ID, key)) for key in sample)  # the text between the ids
        if floods := [shape for shape, count in shapes.items() if count >= FLOOD_KEYS]:
            self._is_flood = re.compile("|".join(ID.join(map(re.escape, shape)) for shape in floods)).fullmatch
            self._flood_prefixes = [shape[0] for shape in floods]
            self._flood_at_ms = now_ms
        self._new = kept
        self._added_bytes = 0

    def _thinned(self, records: list[Record]) -> tuple[list[Record], int]:
        """The latest VERSIONS_MAX versions of each key, as far as one checkpoint may add them, and their size.

        A prefix that exceeds its share loses all its versions, not only the surplus, so that checkpoints need not write
        any of them. A single key that exceeds its share keeps its newest versions.
        """
        records = sorted(records, key=_key)
        keys = list(map(_key, records))
        is_latest = list(map(ne, keys, chain(keys[VERSIONS_MAX:], repeat(None))))
        records = list(compress(records, is_latest))
        keys = list(compress(keys, is_latest))

        def note(dropped: list[int]) -> None:
            gap = version_gaps.covering([keys[dropped[0]], keys[dropped[-1]]])
            self.add_gap(gap, max(map(_rev, map(records.__getitem__, dropped))))
            self._losses = version_gaps.losses(self._losses, {gap: self.wall_ms()})

        sizes = sizes_of(records)
        bytes_max = min(self._bursts.allowed_bytes(self.wall_ms()), self._bytes_max)
        kept = fitting(keys, sizes, bytes_max, drops_crowds=True, on_dropped=note)
        if len(kept) < len(records):
            self._bursts.note_dropped()
        return [records[position] for position in kept], sum(map(sizes.__getitem__, kept))

    def add_gap(self, gap: str, rev: int) -> None:
        """Note that the keys in the `gap` may lack versions up to the revision `rev`."""
        version_gaps.add(self._gaps, gap, rev)

    @property
    def _bytes_max(self) -> int:
        """The space for all versions."""
        try:
            free_bytes = self._file.disk.free_bytes(self._file.path.parent)
        except OSError:  # the directory may be gone, which engine/missing_files.py deals with
            return self.policy.versions_bytes
        return min(self.policy.versions_bytes, max(free_bytes // FREE_SPACE_PART, BYTES_MIN))

    def update(self) -> Update:
        """The versions to write with a checkpoint that begins now."""
        self._saving, size = self._thinned(self._saving + self._new)
        self._bursts.note_written(size)
        self._new, self._added_bytes, self.has_burst = [], 0, False
        return Update(self._saving, dict(self._gaps), self._losses, self.wall_ms(), self._expired_ms, self._bytes_max)

    def drop_written(self) -> None:
        """Drop the versions and gaps in memory that the file's last checkpoint covers."""
        applied = self._file.meta.applied
        self._saving = []
        self._gaps = {prefix: rev for prefix, rev in self._gaps.items() if rev > applied}

    def clear(self) -> None:
        """Drop all versions in memory, because the state machine is being reset to the file's contents."""
        self._saving, self._new, self._added_bytes, self.has_burst = [], [], 0, False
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
        unsaved = chain(self._saving, self._new) if upto > self._file.meta.applied else ()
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
                    self.add_gap(version_gaps.of_range(start, end), upto)
                else:
                    yield record
        except CorruptStore as error:
            self.add_gap(version_gaps.of_range(start, end), upto)
            log.warning("%s Some older versions of keys can't be read.", error.message)

    def gaps(self, start: str, end: str | None) -> list[tuple[str, int]]:
        """The gaps in the keys of the range, which is one key or one prefix. Call this after reading `records`, because
        a checkpoint may drop versions at any moment."""
        expired_ms = self._expired_ms
        expired = max([_rev(one) for one in chain(self._saving, self._new) if one[RECORD_AT] <= expired_ms], default=0)
        try:
            expired = max(expired, self._file.newest_version_from(expired_ms, start, end))
            found = [("", expired), *self._gaps.items(), *self._file.version_gaps().items()]
        except CorruptStore:
            found = [("", 1 << 62)]
        inside = [(prefix, rev) for prefix, rev in found if start < prefix and (end is None or prefix < end)]
        whole = version_gaps.of_range(start, end)
        return [(start, max(rev for prefix, rev in found if whole.startswith(prefix))), *inside]

    def trimmed(self, keys: Collection[str]) -> dict[str, int]:
        """Those of `keys` that have VERSIONS_MAX versions, each with the revision up to which it may lack earlier ones.
        As with `gaps`, call this after reading `records`."""
        unsaved = defaultdict(list)
        for record in chain(self._saving, self._new):
            if record[RECORD_KEY] in keys:
                unsaved[record[RECORD_KEY]].append(record[RECORD_REV])
        try:
            revs = {key: self._file.latest_versions(key) + unsaved[key] for key in keys}
        except CorruptStore:
            return dict.fromkeys(keys, 1 << 62)
        return {key: its[-VERSIONS_MAX] for key, its in revs.items() if len(its) >= VERSIONS_MAX}

    def losses(self) -> VersionGaps:
        """The folders that have lost versions before those would have expired, each with the time of the last loss."""
        stored: VersionGaps = {}
        with suppress(DdbError):
            stored = self._file.version_losses()
        return version_gaps.losses(stored, self._losses, after_ms=self._expired_ms)


def _permanent(records: Sequence[Record], leased: Container[str]) -> list[Record]:
    """The `records` of a batch that write or replace a value without a TTL or lease, and really change the key.

    Values with a TTL or lease become NOT_KEPT. Recipes' keys are left out. The results of a queue's item are marked,
    and kept even if they change nothing, because an undo must leave them alone.
    """
    completions = _completions(records) if QUEUES in "".join(map(_key, records)) else ()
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
        elif not (row and old and row[VALUE] == old[VALUE]) or rev in completions:
            found.append(record)
        ends[key] = old_end
    if completions:
        found = [(*record[:-1], COMPLETES) if _rev(record) in completions else record for record in found]
    return found[::-1]


def _completions(records: Sequence[Record]) -> set[int]:
    """The revisions in `records` that have completed a queue's item and written a result."""
    with_result = {record[RECORD_REV] for record in records if not record[RECORD_KEY].startswith(ROOT)}
    of_queues = [one for one in records if one[RECORD_REV] in with_result and one[RECORD_KEY].startswith(QUEUES)]
    return {rev for rev, revision in groupby(of_queues, _rev) if completes(revision)}
