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
    """Yield a short name for the socket at `path`, to `bind` or `connect` to within the `with` block.

    On Linux, a path that is too long is replaced by one through /proc/self/fd, so any depth works. Raises OSError if
    the socket's directory can't be opened for that.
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
