"""Writes the commands that messages advise, so that a pasted one reaches the same cluster and the same names."""

from __future__ import annotations

import argparse
import shlex
import sys
from collections.abc import Sequence

from ddb.tools.cli.arguments import default_server, servers_in
from ddb.util.terminal import safe_command


def command_line(args: argparse.Namespace, command: str, words: Sequence[str], options: Sequence[str] = ()) -> str:
    """The shell's line for `ddb COMMAND`, in a message of the command that had `args`."""
    flags = [*options, *_connection(args)]
    rest = [*flags, "--", *words] if any(word.startswith("-") for word in words) else [*words, *flags]
    return safe_command(sys.stderr, " ".join(["ddb", command, *map(quoted, rest)]))


def program(args: argparse.Namespace) -> str:
    """The start of such a line, up to COMMAND."""
    return " ".join(["ddb", *map(quoted, _connection(args))])


def _connection(args: argparse.Namespace) -> list[str]:
    is_usual = args.server == (servers_in(args.credentials) or default_server())
    flags = option("--server", None if is_usual else args.server) + option("--credentials", args.credentials)
    return [*flags, "--no-discover"] if args.no_discover else flags


def option(flag: str, value: str | None) -> list[str]:
    """The words that give `flag` its `value`, or none without a value."""
    if not value:
        return []
    return [f"{flag}={value}"] if value[0] in "-=" else [flag, value]  # ddb would take a word like -h for an option


def quoted(word: str) -> str:
    """`word`, quoted for a shell if necessary."""
    text = shlex.quote(word)
    return f"'{word}'" if text.startswith("=") else text  # zsh expands a word that begins with =
