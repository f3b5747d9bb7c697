"""Find the test files that are the same in a release and in this checkout, apart from their tiers."""

import re
from pathlib import Path

TIER = re.compile(rb"^(@pytest\.mark\.(slow|release|proof|ci_cases\(.*)|import pytest|)\n", re.MULTILINE)


def unchanged(old: Path, new: Path) -> list[Path]:
    """The test files of the checkout `old` that are unchanged in `new`, as relative paths."""
    files = sorted(path.relative_to(old) for path in old.glob("tests/**/test_*.py"))
    return [file for file in files if (new / file).exists() and _content(old / file) == _content(new / file)]


def _content(path: Path) -> bytes:
    return TIER.sub(b"", path.read_bytes())
