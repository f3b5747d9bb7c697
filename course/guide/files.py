"""Writes files so that a full disk or an interruption leaves no half of one behind."""

import errno
import os
import shutil
import uuid
from pathlib import Path


def create_file(path: Path, content: bytes) -> None:
    """Write a new file to disk. Raises OSError, such as FileExistsError."""
    file = path.open("xb")
    try:
        with file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
    except BaseException:
        path.unlink()
        raise


def replace_file(path: Path, content: bytes) -> None:
    """Write a file atomically. It keeps its permissions, and a symlink keeps pointing to it. Raises OSError."""
    path = Path(os.path.realpath(path))
    if path.exists() and not os.access(path, os.W_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    draft = path.with_name(f".{uuid.uuid4().hex}.tmp")
    create_file(draft, content)
    try:
        if path.exists():
            shutil.copymode(path, draft)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
