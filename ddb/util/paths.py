"""Paths that people write where no shell expands them: in Python, in a variable, or in `ddb shell`."""

from __future__ import annotations

import os


def expanded(path: str | os.PathLike[str]) -> str:
    """`path` with the home directory in place of a leading `~`. If a file really has the name `path`, that stays, so
    data in a directory called `~` is still found."""
    return os.fspath(path) if os.path.lexists(path) else os.path.expanduser(path)
