"""docs/cli.md covers the whole command line."""

from __future__ import annotations

import re

import pytest

from ddb.tools.cli.arguments import COMMANDS
from tests.support.processes import REPOSITORY

REFERENCE = (REPOSITORY / "docs" / "cli.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_appears_in_the_reference(name: str) -> None:
    assert re.search(rf"(`|^\$ )ddb {name}\b", REFERENCE, re.MULTILINE), f"docs/cli.md does not show `ddb {name}`"
