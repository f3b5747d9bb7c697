"""The name by which a server or a client opens a Unix socket.

The kernel takes only about 100 bytes for that name, and the path of a data directory may be much longer. So a long path
is opened through a short link to its directory. The socket stays where it is, and its permissions still apply.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Final

NAME_BYTES_MAX: Final = 103  # on macOS and the BSDs; Linux allows 107
DESCRIPTORS: Final = "/proc/self/fd"
TEMPORARY: Final = "/tmp"


@contextlib.contextmanager
def short_name(path: str) -> Iterator[str]:
    """Yield a short name for the socket at `path`, to `bind` or `connect` to within the `with` block.

    Raises OSError if the socket's directory can't be opened.
    """
    with contextlib.suppress(FileNotFoundError):  # the working directory was deleted
        path = min(path, os.path.relpath(path), key=_size)
    with contextlib.ExitStack() as cleanup:
        if _size(path) > NAME_BYTES_MAX:
            directory, name = os.path.split(path)
            path = min(path, os.path.join(_link_to(directory or os.curdir, cleanup), name), key=_size)
        yield path


def _link_to(directory: str, cleanup: contextlib.ExitStack) -> str:
    """A link to `directory` that lasts until `cleanup` closes, or `directory` itself if no link can be created."""
    path_only = getattr(os, "O_PATH", None)
    if path_only is not None and os.path.isdir(DESCRIPTORS):  # works even if no file system is writable
        descriptor = os.open(directory, path_only)
        cleanup.callback(os.close, descriptor)
        return f"{DESCRIPTORS}/{descriptor}"
    for parent in filter(None, (TEMPORARY, os.environ.get("TMPDIR"))):  # TMPDIR is last, because it may be long too
        private = os.path.join(parent, f"ddb-{os.urandom(8).hex()}")  # `tempfile` is slow to import
        link = os.path.join(private, "d")
        with contextlib.suppress(OSError):
            os.mkdir(private, 0o700)  # other users can neither read the link nor replace it
            cleanup.callback(os.rmdir, private)
            os.symlink(os.path.realpath(directory), link)
            cleanup.callback(os.unlink, link)
            return link
    return directory


def _size(path: str) -> int:
    return len(os.fsencode(path))
