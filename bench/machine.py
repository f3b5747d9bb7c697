"""The machine on which a benchmark runs, in one line. Figures mean little without it."""

from __future__ import annotations

import contextlib
import os
import platform
import re
import tempfile
import time
from pathlib import Path
from statistics import median

SYNCS = 200


def describe(directory: Path | None) -> str:
    """Processor, memory and system, and how long an fdatasync takes in `directory` (None: the temporary one)."""
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    return (
        f"{os.cpu_count()} cores ({_processor()}), {memory_gib:.0f} GiB of memory, {platform.system()}; "
        f"an fdatasync takes {1000 * _sync_s(directory):.2f} ms"
    )


def _processor() -> str:
    with contextlib.suppress(OSError):
        if found := re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
            return found[1]
    return platform.machine()


def _sync_s(directory: Path | None) -> float:
    if directory is not None:
        directory.mkdir(parents=True, exist_ok=True)
    sync = getattr(os, "fdatasync", os.fsync)
    times_s = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(SYNCS):
            began_s = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(256), 0)
            sync(file.fileno())
            times_s.append(time.perf_counter() - began_s)
    return median(times_s)
