"""The commands that the manual shows and ddb prints can be pasted on a Mac too, into zsh and with Apple's tools."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator

import pytest

from ddb.process.commands import join_command, own_command
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY

PAGES = [page for pattern in ("*.md", "docs/**/*.md", "bench/*.md") for page in sorted(REPOSITORY.glob(pattern))]
PROGRAMS = r"(?:\./|bin/|(?:python3?|ddb[\w-]*|curl|nc|echo|kill|export|sudo|podman|systemctl|git|grep|cd|cp|rm) )"
QUOTED = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\""""
MISTAKES = {
    r"(^|\s)#": "at its prompt, zsh has no comments: say it in the text",
    r"(?<!\$)\?|\[[^\s\[]|\*(?!\S*\.\w)": "zsh refuses a pattern that matches no file: quote it",
    r"\bnc [^|]*-\w*[Nq]": "Apple's nc has no -q, and another -N: write -w 1",
    r"^python ": "macOS has only python3",
    r"\b(mapfile|readarray)\b": "macOS has bash 3.2",
    r"\b127\.(?!0\.0\.1\b)\d+\.\d": "macOS has only 127.0.0.1",
}


def commands(text: str) -> Iterator[str]:
    """The lines after a prompt, those of scripts, and indented ones that begin with a program and are no synopsis."""
    yield from re.findall(r"^ *\S*\$ ((?:\\\n|\n> |.)*)", text, re.MULTILINE)
    for _, script in blocks(text, "(?:bash|shell|sh)"):
        if not script.startswith("$ "):
            yield from script.splitlines()
    for line in re.findall(rf"^  +({PROGRAMS}(?:\\\n|.)*)", text, re.MULTILINE):
        if not re.search(r" \[[A-Z]+[ \]]", line):
            yield line


def mistakes(text: str) -> list[str]:
    found = []
    for command in commands(text):
        bare = re.sub(QUOTED, "_", re.sub(r"<<.*", "", command, flags=re.DOTALL))
        found += [f"{command}: {why}" for pattern, why in MISTAKES.items() if re.search(pattern, bare)]
    return found


def test_no_command_in_the_manual_is_only_for_bash_on_linux() -> None:
    assert [f"{page.name}: {one}" for page in PAGES for one in mistakes(page.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "command",
    [
        "kill -9 7  # n1",
        "curl http://127.0.0.1:8050/kv?prefix=a",
        "ddb scan user/*",
        "ddb --server [::1]:8050 status",
        "echo 'get a' | nc -N 127.0.0.1 8050",
        "python -m ddb up",
        "ddb node --host 127.0.0.2",
    ],
)
def test_a_non_portable_command_is_detected_in_every_kind_of_code_block(command: str) -> None:
    for block in ("```console\n$ {}\n```", "   host1$ {}", "```bash\n{}\n```", "    {}"):
        assert len(mistakes(block.format(command))) == 1, block
        assert not mistakes(block.format(f"echo {shlex.quote(command)}"))


@pytest.mark.parametrize("shell", ["bash", "zsh"])
@pytest.mark.parametrize(
    ("message", "argument"),
    [
        (join_command("[::1]:8080", "CODE"), "[::1]:8080"),
        (own_command("node", ["--data-dir", "/Ada's data [1]"]), "/Ada's data [1]"),
    ],
    ids=["join", "repair"],
)
def test_commands_suggested_in_messages_are_quoted_correctly_for_bash_and_zsh(
    shell: str, message: str, argument: str
) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"there is no {shell}")
    arguments = message.partition(" -m ")[2]
    ran = subprocess.run([shell, "-fc", f"printf '%s\\n' {arguments}"], capture_output=True, text=True, timeout=60)
    assert argument in ran.stdout.splitlines(), ran.stderr
