"""The shell commands that servers print, ready to paste."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Collection, Sequence
from itertools import count
from pathlib import Path
from typing import Final

from ddb.config import node_parser, registry_parser
from ddb.util.launcher import ROOT, command_of

SWITCHES: Final = ("--insecure", "--secure", "--repair", "--accept-outdated", "--accept-new-address")  # without a value
ITS_ADDRESS: Final = "ITS-ADDRESS"


def at_terminal() -> bool:
    """Whether a person is watching standard error."""
    return os.isatty(2)


def own_command(server: str, arguments: Sequence[str] | None, *more: str, without: Collection[str] = ()) -> str:
    """The command that starts this "node" or "registry" again with the same options, including those from its
    environment. The options in `more` are added or replaced, and those in `without` are left out. So is the join code,
    because others may read the log."""
    dropped = {"--join", *without, *(word for word in more if word.startswith("--"))}
    parser = node_parser() if server == "node" else registry_parser()
    names = [name for name in parser.variables(but=dropped) if os.environ.get(name)]
    words = [f"{name}={shlex.quote(os.environ[name])}" for name in names]
    words.append(command_of(server))
    given = iter(sys.argv[1:] if arguments is None else arguments)
    for word in given:
        if word.partition("=")[0] not in dropped:
            words.append(shlex.quote(word))
        elif word in dropped and word not in SWITCHES:
            next(given, None)  # its value
    return " ".join([*words, *map(shlex.quote, more)])


def join_command(registry: str, code: str) -> str:
    """The template that `ddb invite` gives to scripts. They pick and replace its words, so these must never change."""
    root = Path(ROOT)
    node = "python3 -m ddb.node" if root.is_dir() else f"{'python3 ' if root.suffix else ''}{root.name} node"
    return f"{node} -ra {shlex.quote(registry)} --host {ITS_ADDRESS} --join {code}"


def starting_over(directory: Path, command: str) -> str:
    """`command`, preceded by one that moves the data `directory` out of its way. Nothing is deleted."""
    if directory.name in ("", ".."):
        directory = directory.resolve()
    names = (f"{directory}.old{number or ''}" for number in count())
    unused = next(name for name in names if not os.path.lexists(name))
    return f"{shlex.join(['mv', str(directory), unused])} && {command}"


def secure_or_not(server: str, arguments: Sequence[str] | None, *secure: str) -> str:
    """The two ways to start a server that other machines reach: with the options `secure`, or with --insecure."""
    return (
        f"\n  {own_command(server, arguments, *secure)}\n"
        f"Or, to give full access to anyone who can reach it:\n  {own_command(server, arguments, '--insecure')}"
    )
