"""Standard input for a user's command, in a file that shows whether the command has read it."""

from __future__ import annotations

import contextlib
import functools
import os
import tempfile
import time
from collections.abc import Iterator
from typing import IO


@contextlib.contextmanager
def file_of(data: bytes) -> Iterator[IO[bytes]]:
    """Yield an unread file with `data`. Unlike a pipe, it lets the program seek, and can't block this process."""
    with tempfile.TemporaryFile(dir=_folder_that_records_reads()) as file:
        file.write(data)
        file.seek(0)
        os.utime(file.fileno(), (0, time.time()))
        yield file


@functools.cache
def _folder_that_records_reads() -> str | None:
    """None for the usual folder for temporary files, or the one in memory if the usual one is read-only or mounted
    with noatime."""
    for folder in (None, "/dev/shm"):
        with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
            os.pwrite(file.fileno(), b"x", 0)
            os.utime(file.fileno(), (0, time.time()))
            os.pread(file.fileno(), 1, 0)
            if was_read(file.fileno()):
                return folder
    return None


def was_read(descriptor: int) -> bool:
    """Whether a program has read from a `file_of`. The position alone can't tell, because on Linux, /dev/stdin opens
    the file again."""
    return os.lseek(descriptor, 0, os.SEEK_CUR) > 0 or os.fstat(descriptor).st_atime > 0
