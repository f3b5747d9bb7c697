"""ddb's own path, and paths that people write where no shell expands them: in Python, a variable or `ddb shell`."""

from __future__ import annotations

import os
from typing import Final

ROOT: Final = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
"""ddb.pyz, or the directory that holds the package. Links are not resolved, because an upgrade may change them."""


def expanded(path: str | os.PathLike[str]) -> str:
    """`path` with the home directory in place of a leading `~`. If a file really has the name `path`, that stays, so
    data in a directory called `~` is still found."""
    return os.fspath(path) if os.path.lexists(path) else os.path.expanduser(path)
