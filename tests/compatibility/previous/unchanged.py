"""Find the test files that are the same in a release and in this checkout, apart from their tiers and test names."""

import ast
import re
from pathlib import Path

TIER = re.compile(rb"^(@pytest\.mark\.(slow|release|proof|ci_cases\(.*)|import pytest|)\n", re.MULTILINE)
TEST_NAME = re.compile(rb"(?<=def test_)\w+")


def unchanged(old: Path, new: Path) -> list[Path]:
    """The test files of the checkout `old` that are unchanged in `new`, as relative paths."""
    files = sorted(path.relative_to(old) for path in old.glob("tests/**/test_*.py"))
    return [file for file in files if (new / file).exists() and _content(old / file) == _content(new / file)]


def _content(path: Path) -> str:
    # Compare syntax trees, because a longer name can change how the formatter wraps a signature.
    return ast.dump(ast.parse(TEST_NAME.sub(b"", TIER.sub(b"", path.read_bytes()))))
