"""File arguments that name a stream: `-`, a pipe, a device, a descriptor such as /dev/stdout, or a link to one of them.

Commands write a regular file under another name, and rename it when it is complete. That would replace a stream with a
regular file, so they must use a stream in place.
"""

from __future__ import annotations

import os
import sys
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import BinaryIO, Final

from ddb.tools.cli.console import UsageError

LINKS_MAX: Final = 40  # Linux follows no more symbolic links than this


def is_stream(name: str | Path) -> bool:
    """Whether `name` is a stream. Only the string "-" is a standard stream, because Path turns `./-` into `-`."""
    if name == "-" or _descriptor(name) is not None:
        return True
    return os.path.exists(name) and not os.path.isfile(name) and not os.path.isdir(name)


def open_input(name: str) -> AbstractContextManager[BinaryIO]:
    """Open the stream `name` for reading. Raises OSError."""
    if name == "-" or _descriptor(name) == 0:
        return nullcontext(sys.stdin.buffer)
    return open(name, "rb")


def open_output(name: str, force: bool) -> AbstractContextManager[BinaryIO]:
    """Open the stream `name` for writing. Raises UsageError or OSError."""
    if name == "-":
        return nullcontext(sys.stdout.buffer)
    if (descriptor := _descriptor(name)) is not None:
        return open(descriptor, "wb", closefd=False)  # opening it by name would truncate the file behind `>>`
    if Path(name).is_block_device() or Path(name).is_socket():
        raise UsageError(f"{name} is a disk or a socket; name a file.")
    if not force:  # another user may have put a pipe there to read the data
        raise UsageError(f"{name} is a pipe or a device. Choose another name, or write into it with --force.")
    return open(name, "wb")


def _descriptor(name: str | Path) -> int | None:
    """The file descriptor that `name` leads to, such as 1 for /dev/stdout, even if that is redirected to a file."""
    path = Path(name)
    for _ in range(LINKS_MAX):
        if path.name.isdecimal() and os.path.realpath(path.parent) == os.path.realpath("/dev/fd"):
            return int(path.name)
        if not os.path.islink(path):
            break
        path = path.parent / path.readlink()
    return None
