"""The recorded lists of ddb's public surface, in `surface/`: one name, parameter, flag, route or field on a line.

A list may only grow. `DDB_TEST_RECORD=1` adds what is new, and never takes a line out.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

SURFACE = Path(__file__).with_name("surface")


def recorded(name: str) -> set[str]:
    """The lines of `surface/NAME.txt`."""
    return set((SURFACE / f"{name}.txt").read_text(encoding="utf-8").splitlines())


def assert_recorded(name: str, offered: Iterable[str]) -> None:
    """Fail unless the list has each line that is `offered`, today or by an earlier release."""
    lines = recorded(name)
    new = set(offered) - lines
    if os.environ.get("DDB_TEST_RECORD"):
        text = "".join(f"{line}\n" for line in sorted(lines | new))
        (SURFACE / f"{name}.txt").write_text(text, encoding="utf-8")
        return
    assert not new, f"surface/{name}.txt lacks these; DDB_TEST_RECORD=1 adds them:\n" + "\n".join(sorted(new))


def assert_kept(name: str, offered: Iterable[str]) -> None:
    """Fail unless each line of the list is still `offered` today."""
    gone = recorded(name) - set(offered)
    assert not gone, "Programs rely on these, and they are gone:\n" + "\n".join(sorted(gone))
