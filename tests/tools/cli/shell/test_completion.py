"""`ddb completion`: the scripts complete what the parser knows and the database holds, in the shells themselves."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb.client.generated.client import Client, connect
from ddb.tools.cli import main
from ddb.tools.cli.shell import completion
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb, environment
from tests.support.proving import few, size
from tests.support.terminal import Terminal
from tests.tools.cli.closed_ports import NOBODY

BASH = shutil.which("bash")
ZSH = shutil.which("zsh")
PATIENCE_S = 30  # a busy machine needs longer than a person would wait
MORE_IN_BASH = [
    ("ddb ver\t", "ddb verify"),
    ("ddb get user/8\t", "ddb get user/8/"),
    ("ddb get a:\t", "ddb get a:b:"),
    ("ddb get a:b:d\t", "ddb get a:b:d=e"),
    ("ddb get cit\\ \t", "cit\\ y"),
]
HOSTILE = ("bad/$(touch x)", "bad/'$(touch x)'", "bad/`touch x`", 'bad/";touch x;"', "bad/!!", "bad/\\")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, registry=False) as cluster, connect(cluster.addresses) as one:
        plain = ("user/7/name", "user/7/age", "user/8/name", "city", "cit y", "$HOME", "über", "a:b:c", "a:b:d=e")
        for key in (*plain, *HOSTILE):
            one.put(key, "x")
        for n in range(0, 9000, 3000):
            one.batch([{"op": "put", "key": f"many/{m:05}/x", "value": m} for m in range(n, n + 3000)])
        yield one


@pytest.fixture(scope="module")
def scripts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with what `ddb completion` prints for each shell, in a file called like that."""
    directory = tmp_path_factory.mktemp("scripts")
    for shell in ("bash", "zsh"):
        (directory / shell).write_text(ddb(NOBODY, "completion", shell).stdout)
    return directory


@pytest.fixture
def place(client: Client, scripts: Path, tmp_path: Path) -> tuple[Path, dict[str, str]]:
    """A directory with files, and an environment where `ddb` is this checkout's, and `SCRIPTS` has the `scripts`."""
    programs, files = tmp_path / "bin", tmp_path / "files"
    programs.mkdir()
    files.mkdir()
    (files / "data.jsonl").touch()
    (programs / "ddb").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m ddb --timeout {PATIENCE_S} "$@"\n')
    (programs / "ddb").chmod(0o755)
    path = f"{programs}:{os.environ['PATH']}"
    settings = {"PATH": path, "DDB_SERVER": client.servers[0], "HOME": str(tmp_path), "LC_ALL": "C.UTF-8"}
    return files, environment(SCRIPTS=str(scripts), SHELL="/bin/sh", **settings)  # tmux runs its command with SHELL


def in_bash(place: tuple[Path, dict[str, str]], *words: str) -> list[str]:
    """What bash would offer for the last of `words`."""
    assert BASH is not None
    text = """
        source "$SCRIPTS/bash" || exit 9
        COMP_LINE="$*" COMP_POINT=${#COMP_LINE}
        _ddb ddb
        printf '%s\\n' "${COMPREPLY[@]}"
    """
    argv = [BASH, "--norc", "-c", text, "bash", *words]
    ran = subprocess.run(argv, cwd=place[0], env=place[1], capture_output=True, timeout=30, check=True)
    assert ran.stderr == b""
    return [line.rstrip() for line in ran.stdout.decode().split("\n") if line]


def for_bash(client: Client, *words: str) -> list[str]:
    """The completions that the script for bash gets for the last of `words`."""
    ran = ddb(client.servers[0], "completion", "bash", "--timeout", str(PATIENCE_S), "--", " ".join(words))
    assert ran.stderr == ""
    return [line.rstrip() for line in ran.stdout.splitlines()]


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        (["ddb", "sc"], ["scan"]),
        (["ddb", "--server", NOBODY, "tra"], ["transfer"]),
        (["ddb", "get", "user/"], ["user/7/", "user/8/"]),
        (["ddb", "get", "user/7/"], ["user/7/age", "user/7/name"]),
        (["ddb", "get", "city", "user/8"], ["user/8/"]),
        (["ddb", "get", "cit"], ["cit\\ y", "city"]),
        (["ddb", "get", "$"], ["\\$HOME"]),
        (["ddb", "get", '"cit'], ['"cit y', '"city']),
        (["ddb", "get", '"bad/'], []),
        (["ddb", "get", "'bad/"], []),
        (["ddb", "get", "'bad'\"/"], []),
        (["ddb", "get", "--j"], ["--json"]),
        (["ddb", "put", "--type", "b"], ["bytes", "base64"]),
        (["ddb", "put", "a", "-t", "js"], ["json"]),
        (["ddb", "put", "--if-a"], ["--if-absent"]),
        (["ddb", "scan", "--start", "user/8/"], ["user/8/name"]),
        (["ddb", "scan", "--limit", "5", "user/8/"], ["user/8/name"]),
        (["ddb", "put", "city", "u"], []),
        (["ddb", "put", "--key", "user/8"], ["user/8/"]),
        (["ddb", "put", "--key", "city", "u"], []),
        (["ddb", "put", "--file", "notes", "user/8"], ["user/8/"]),
        (["ddb", "get", "--key", "city", "user/8"], ["user/8/"]),
        (["ddb", "import", "da"], []),
        (["ddb", "completion", "b"], ["bash"]),
        (["ddb", "nonsense", "x"], []),
    ],
)
def test_bash_completion_offers_the_expected_candidates(client: Client, words: list[str], offered: list[str]) -> None:
    assert for_bash(client, *words) == offered


@pytest.mark.slow
@pytest.mark.skipif(BASH is None, reason="there is no bash")
def test_bash_offers_every_command_and_every_option(place: tuple[Path, dict[str, str]]) -> None:
    assert in_bash(place, "ddb", "") == sorted(main.COMMANDS)
    assert in_bash(place, "ddb", "put", "--") == [option.flags[-1] for option in main.find("put").options]


@pytest.mark.slow
@pytest.mark.skipif(BASH is None, reason="there is no bash")
@pytest.mark.parametrize(
    ("typed", "shown"),
    [("ddb get a:b:d=\t", "ddb get a:b:d=e"), ("ddb --server SERVER get cit\\ \t", "cit\\ y"),
     ("ddb import da\t", "ddb import data.jsonl"), *size([], MORE_IN_BASH)],
)  # fmt: skip
@pytest.mark.proof
def test_bash_completes(place: tuple[Path, dict[str, str]], typed: str, shown: str) -> None:
    assert BASH is not None
    files, env = place
    (files.parent / "rc").write_text('PS1="ready> "\nsource "$SCRIPTS/bash"\n')
    address = env["DDB_SERVER"]
    if "SERVER" in typed:
        env["DDB_SERVER"] = NOBODY  # so that the one that is named counts
    with Terminal([BASH, "--rcfile", str(files.parent / "rc"), "-i"], files, env) as terminal:
        terminal.wait_for("ready>")
        terminal.type(typed.replace("SERVER", address))
        terminal.wait_for(shown)


@pytest.mark.slow
@pytest.mark.skipif(BASH is None, reason="there is no bash")
def test_bash_completes_without_the_builtins_that_3_2_lacks(place: tuple[Path, dict[str, str]]) -> None:
    files, env = place
    (files.parent / "rc").write_text('enable -n mapfile readarray compopt\nPS1="ready> "\nsource "$SCRIPTS/bash"\n')
    with Terminal([BASH, "--rcfile", str(files.parent / "rc"), "-i"], files, env) as terminal:
        terminal.wait_for("ready>")
        terminal.type("ddb sca\tuser/8\tn\t")
        terminal.wait_for("ddb scan user/8/name")


@pytest.mark.slow
@pytest.mark.skipif(BASH is None, reason="there is no bash")
def test_completion_silently_offers_no_keys_if_the_server_is_unreachable(place: tuple[Path, dict[str, str]]) -> None:
    files, env = place
    (files.parent / "bin" / "ddb").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m ddb --timeout 0.1 "$@"\n')
    assert in_bash((files, {**env, "DDB_SERVER": NOBODY}), "ddb", "get", "") == []


@pytest.mark.skipif(ZSH is None, reason="there is no zsh")
@pytest.mark.parametrize(
    ("typed", "shown"),
    few([("ddb ver\t", "ddb verify"), ("ddb get user/8\t\t", "ddb get user/8/name"), ("ddb put --if-a\t", "ddb put --if-absent"),
     ("ddb get --j\t", "ddb get --json"), ("ddb import da\t", "ddb import data.jsonl"),
     ("ddb get cit\t\t", "cit\\ y")]),
)  # fmt: skip
def test_zsh_completes(place: tuple[Path, dict[str, str]], typed: str, shown: str) -> None:
    assert ZSH is not None
    files, env = place
    (files.parent / ".zshrc").write_text('autoload -Uz compinit; compinit -u\nPS1="ready> "\nsource "$SCRIPTS/zsh"\n')
    with Terminal([ZSH, "-i"], files, env) as terminal:
        terminal.wait_for("ready>")
        terminal.type(typed)
        wait(lambda: shown in terminal.screen(), what=f"{shown!r} on the screen")


def test_keys_are_offered_level_by_level(client: Client) -> None:
    assert list(completion.levels(client, "", PATIENCE_S)) == [
        "$HOME",
        "a:b:c",
        "a:b:d=e",
        "bad/",
        "cit y",
        "city",
        "many/",
        "user/",
        "über",
    ]
    assert list(completion.levels(client, "user/7/", PATIENCE_S)) == ["user/7/age", "user/7/name"]
    assert list(completion.levels(client, "nothing", PATIENCE_S)) == []


def test_a_truncated_candidate_list_has_the_same_common_prefix_as_the_full_list(client: Client) -> None:
    found = list(completion.levels(client, "many/", PATIENCE_S))
    assert len(found) == completion.CANDIDATES_MAX + 1
    assert all(level.startswith("many/0") for level in found)
    assert found[-1] == "many/08999/"
