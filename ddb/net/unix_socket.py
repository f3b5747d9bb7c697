"""The name by which a server or a client opens a Unix socket.

The kernel takes only about 100 bytes for that name, and the path of a data directory may be much longer.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Final

LINUX_NAME_BYTES_MAX: Final = 107
DESCRIPTORS: Final = "/proc/self/fd"


@contextlib.contextmanager
def short_name(path: str) -> Iterator[str]:
    """A name of the socket at `path`, for `bind` or `connect` inside the `with` block. Raises OSError.

    On Linux, it fits however deep the socket's directory is.
    """
    shortest = min(path, os.path.relpath(path), key=len)
    path_only = getattr(os, "O_PATH", None)
    if len(os.fsencode(shortest)) <= LINUX_NAME_BYTES_MAX or path_only is None or not os.path.isdir(DESCRIPTORS):
        yield shortest
        return
    directory, name = os.path.split(shortest)
    descriptor = os.open(directory or os.curdir, path_only)
    try:
        yield f"{DESCRIPTORS}/{descriptor}/{name}"
    finally:
        os.close(descriptor)
