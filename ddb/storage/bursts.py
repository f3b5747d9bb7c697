"""Tells a *burst* of versions, such as an import's, from sustained load.

A checkpoint normally adds only a few versions, because writing them all would halve a busy node's speed. But a burst is
worth a checkpoint of its own, which draws on a reserve (a token bucket). The reserve refills slowly, so sustained load
soon uses it up. *Bulk* writes have a larger allowance after each pause, because imports are what people need to undo.
"""

from __future__ import annotations

from typing import Final

ADDED_BYTES_MAX: Final = 8 << 20  # under sustained load, one checkpoint adds at most this many bytes of versions
RESERVE_BYTES: Final = 20 << 20  # enough for all that can arrive between two thinnings (versions.py)
REFILL_BYTES_PER_S: Final = 128 << 10
BULK_KEYS: Final = 100  # bulk writes change more keys than this in each revision
BULK_BYTES_MAX: Final = 64 << 20  # between two pauses
PAUSE_MS: Final = 1000


def is_burst(size_bytes: int) -> bool:
    """Whether versions of this size deserve a checkpoint. Sustained load always finds a little in the reserve, so there
    is a margin. Otherwise it would cause one checkpoint after another."""
    return size_bytes > 1.25 * ADDED_BYTES_MAX


class Bursts:
    """Decides how many bytes of versions a checkpoint may add."""

    def __init__(self) -> None:
        self._reserve_bytes = RESERVE_BYTES
        self._refilled_at_ms = 0
        self._bulk_at_ms = 0
        self._since_pause_bytes = 0
        self._unsaved_bulk_bytes = 0

    def note_bulk(self, size_bytes: int, now_ms: int) -> None:
        """Note a bulk write whose versions have this size."""
        if abs(now_ms - self._bulk_at_ms) >= PAUSE_MS:
            self._since_pause_bytes = 0
        self._bulk_at_ms = now_ms
        self._since_pause_bytes += size_bytes
        if self._since_pause_bytes <= BULK_BYTES_MAX:
            self._unsaved_bulk_bytes += size_bytes

    def allowed_bytes(self, now_ms: int) -> int:
        """How many bytes a checkpoint may add now."""
        refill_bytes = abs(now_ms - self._refilled_at_ms) * REFILL_BYTES_PER_S // 1000
        self._reserve_bytes = min(self._reserve_bytes + refill_bytes, RESERVE_BYTES)
        self._refilled_at_ms = now_ms
        # A flood in another folder may get an equal share (fair_shares.py), so bulk writes count twice.
        return ADDED_BYTES_MAX + self._reserve_bytes + min(2 * self._unsaved_bulk_bytes, BULK_BYTES_MAX)

    def note_written(self, size_bytes: int) -> None:
        """Note that a checkpoint adds versions of this size."""
        if size_bytes > ADDED_BYTES_MAX:
            self._reserve_bytes = max(self._reserve_bytes - size_bytes, 0)
        self._unsaved_bulk_bytes = 0

    def note_dropped(self) -> None:
        """Note that more versions have arrived than were allowed, so the load is no burst."""
        self._reserve_bytes = 0
