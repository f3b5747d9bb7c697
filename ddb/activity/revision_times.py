"""A table from revisions to times, which stays small because it gets coarser with age.

Each row of the database names the revision that created it, so this table gives the age of every key. A *span* is a run
of revisions with the earliest and the latest of their times. Ten years of writes need fewer than 1,500 spans.

Invariants:
- An age counts from the end of its span, so it is never too high.
- Spans only merge, and a new one begins only after all known revisions (census.py relies on that).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from ddb.util.age import Age

WIDTH_MS: Final = 250  # a span may be this wide, or WIDTH_SHARE of its age
WIDTH_SHARE: Final = 0.025
PROMISED_MS: Final = 1000  # an age counts as exact within this, or within PROMISED_SHARE
PROMISED_SHARE: Final = 0.05
THINNED_EVERY: Final = 64
UNKNOWN: Final = 0  # the time of revisions that an older version has applied, and dropped from its history


class Span(NamedTuple):
    """The revisions from `rev` up to the next span, and the leader's times of day between which they were proposed."""

    rev: int
    first_ms: int
    last_ms: int


class RevisionTimes:
    """The table, with the `saved` spans. All revisions without a known time are older than `started_ms`."""

    def __init__(self, saved: Iterable[Sequence[int]], started_ms: int) -> None:
        self._started_ms = started_ms
        self._use([Span(*span) for span in saved] or [Span(0, UNKNOWN, UNKNOWN)])

    def _use(self, spans: list[Span]) -> None:
        self.spans = spans
        self._revs = [span.rev for span in spans]
        self._spans_max = len(spans) + THINNED_EVERY

    def note(self, rev: int, at_ms: int) -> None:
        """Note that the revisions from `rev` on have the time `at_ms`."""
        first_rev, first_ms, last_ms = self.spans[-1]
        if not first_ms <= at_ms <= first_ms + WIDTH_MS:
            self.spans.append(Span(rev, at_ms, at_ms))
            self._revs.append(rev)
            if len(self.spans) > self._spans_max and at_ms != UNKNOWN:
                self._thin(at_ms)
        elif at_ms > last_ms:
            self.spans[-1] = Span(first_rev, first_ms, at_ms)

    def _thin(self, now_ms: int) -> None:
        kept = self.spans[:1]
        for span in self.spans[1:]:
            # Times need not grow, because each leader has its own clock, which somebody may set back.
            both = Span(kept[-1].rev, min(kept[-1].first_ms, span.first_ms), max(kept[-1].last_ms, span.last_ms))
            if both.last_ms - both.first_ms <= WIDTH_SHARE * abs(now_ms - both.last_ms):
                kept[-1] = both
            else:
                kept.append(span)
        self._use(kept)

    def span_start(self, rev: int) -> int:
        """The first revision that has the same age as `rev`."""
        return self._revs[bisect_right(self._revs, rev) - 1]

    def revision_before(self, at_ms: int, applied: int) -> int:
        """The last revision up to `applied` that is certainly no later than `at_ms`, or 0."""
        found = 0
        for span, following in zip(self.spans, [*self._revs[1:], applied + 1], strict=True):
            if span.last_ms > at_ms:
                break
            if span.last_ms != UNKNOWN:
                found = following - 1
        return found

    def age(self, rev: int, now_ms: int) -> Age:
        """How long before `now_ms` the revision `rev` was proposed."""
        after = bisect_right(self._revs, rev)
        _, first_ms, last_ms = self.spans[after - 1]
        if last_ms == UNKNOWN:
            last_ms = self.spans[after].first_ms if after < len(self.spans) else self._started_ms
        is_exact = last_ms - first_ms <= max(PROMISED_MS, PROMISED_SHARE * (now_ms - last_ms))
        return Age.between(last_ms, now_ms, is_exact)
