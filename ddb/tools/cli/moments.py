"""Reads a point in the past from the command line: a revision, or a time."""

from __future__ import annotations

import argparse
import time
from datetime import UTC, datetime

from ddb.tools.cli.arguments import positive
from ddb.util.ranges import seconds_in


def revision_or_time(text: str) -> int | datetime:
    """Parse `12`, `2h` or `2027-01-05T09:00`. A time without an offset is local. Use it as an Argument's `kind`."""
    if text.strip().lstrip("+-").isdigit():
        return positive(text)
    try:
        if (ago_s := seconds_in(text.removesuffix("ago"))) is not None:
            return datetime.fromtimestamp(time.time() - ago_s, UTC).astimezone()
        given = datetime.fromisoformat(text)
        moment, other = (given if given.tzinfo else given.replace(fold=fold).astimezone() for fold in (0, 1))
        is_past = 0 <= moment.timestamp() <= time.time()
    except ValueError, OverflowError, OSError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is neither a revision like 12 nor a time like 2h (ago) or 2027-01-05T09:00"
        ) from None
    if moment != other:
        raise argparse.ArgumentTypeError(
            f"{text!r} is ambiguous or was skipped, because the clocks changed then; "
            f"add an offset, as in {moment.isoformat()}"
        )
    if not is_past:
        raise argparse.ArgumentTypeError(f"{shown(moment)} is not between 1970 and now")
    return moment


def shown(moment: datetime) -> str:
    """The time with its zone, such as `2027-01-05 09:00:00+01:00 (CET)`."""
    return f"{moment.isoformat(' ', 'seconds')} ({moment.tzname()})"
