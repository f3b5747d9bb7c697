"""docs/cli.md covers the whole command line."""

from __future__ import annotations

import re

import pytest

from ddb.tools.cli.arguments import COMMANDS, find
from tests.support.processes import REPOSITORY

REFERENCE = (REPOSITORY / "docs" / "cli.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_appears_in_the_reference(name: str) -> None:
    assert f"\n### ddb {name}\n" in REFERENCE


def test_the_reference_lists_the_common_options_and_which_commands_lack_them() -> None:
    section = REFERENCE.partition("## Common options")[2].partition("\n#")[0]
    assert all(flag in section for option in find("put").common_options for flag in option.flags)
    connecting, printing = (set(re.findall(r"`(\w+)`", names)) for names in re.findall(r"except ([^:.]*)", section))
    assert connecting == {name for name in COMMANDS if not find(name).online}
    assert printing == {name for name in COMMANDS if not find(name).json}
