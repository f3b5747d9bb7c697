"""The text format of Prometheus, and the metrics that every process of ddb has."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from ddb.process.standard_error import dropped_lines
from ddb.util.histogram import BOUNDS_S, Histogram
from ddb.util.version import __version__

STARTED_AT: Final = time.time()

Metric = tuple[str, str, Any]
"""A metric's name, help text and value. The value is a number, a Histogram, a dict from labels to numbers, or None if
it is unknown."""


def text(metrics: Iterable[Metric]) -> str:
    """Render `metrics` and the standard process metrics in the text format of Prometheus. Metrics whose value is None
    are left out."""
    known = [(name, help, value) for name, help, value in (*metrics, *_of_process()) if value is not None]
    return "".join(line + "\n" for metric in known for line in _lines(*metric))


def label(name: str, value: str) -> str:
    """A label whose `value` may be any text."""
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'{name}="{escaped}"'


def memory_bytes() -> int | None:
    """The resident memory of this process, or None on a system without /proc."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return None


def _of_process() -> Iterator[Metric]:
    """The standard metrics of a process, and the version."""
    yield "ddb_info", "The version of ddb.", {f'version="{__version__}"': 1}
    yield "ddb_time_seconds", "Current system time, in Unix seconds.", time.time()
    yield "ddb_stderr_dropped_lines_total", "Log lines dropped because stderr was blocked.", dropped_lines()
    yield "process_start_time_seconds", "Process start time, in Unix seconds.", STARTED_AT
    yield "process_cpu_seconds_total", "CPU time used, in seconds.", time.process_time()
    yield "process_resident_memory_bytes", "Memory in use.", memory_bytes()


def _lines(name: str, help: str, value: Any) -> Iterator[str]:
    kind = "counter" if name.endswith("_total") else "histogram" if isinstance(value, Histogram) else "gauge"
    yield f"# HELP {name} {help}"
    yield f"# TYPE {name} {kind}"
    if isinstance(value, Histogram):
        counts = value.counts.copy()  # another thread may be counting
        for n, bound_s in enumerate(BOUNDS_S):
            yield f'{name}_bucket{{le="{bound_s:g}"}} {sum(counts[: n + 1])}'
        yield f'{name}_bucket{{le="+Inf"}} {sum(counts)}'
        yield f"{name}_sum {value.sum_s}"
        yield f"{name}_count {sum(counts)}"
    elif isinstance(value, dict):
        for labels, number in value.items():
            yield f"{name}{{{labels}}} {number}"
    else:
        yield f"{name} {'+Inf' if value == float('inf') else +value}"
