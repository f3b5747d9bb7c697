"""Prints the surface of the command line and of the servers' options, a line for each thing that they offer.

It runs as a script, with the ddb of any release on its path. Its arguments are the address of a node n1 that leads,
and a directory for files. A command line that a release refuses prints nothing there, and so adds no line.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import io
import json
import re
import shlex
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import ddb

IS_4 = ddb.__version__.startswith("4.")
CLI = "ddb.tools.cli" if importlib.util.find_spec("ddb.tools") else "ddb.cli"
DATA = {"value", "old", "new", "command", "errors", "events", "met", "asked", "allow", "latency_ms"}
"""The names within these fields depend on the data."""

# LEASE stands for a lease, FIRST and LAST for revisions.
WITH_JSON = (
    "put k 1", "put k 2 --if-absent", "get k", "get k --stale", "scan", "count", "incr n", "del k",
    """txn '{"then":[{"op":"get","key":"n"}]}'""", "watch --from FIRST --limit 1", "history --from FIRST", "diff FIRST LAST",
    "undo LAST --dry-run", "elect e --observe --limit 1", "lease grant 60", "lease keepalive LEASE --once", "lease list", "lease revoke LEASE",
    "del --prefix n", "backup DIRECTORY/backup --force", "status", "members", "ping", "transfer n1", "promote n1",
    "snapshot", "log --from 1", "upgrade", "once job --every 1w -- true", "once job", "once",
    "queue put q 1", "queue", "queue show q", "queue retry q --all", "queue clear q --yes", "locks",
    "status --server 127.0.0.1:1 --timeout 0.2",  # a node that does not answer has other fields
)  # fmt: skip
SLOW = ("bench --seconds 0.5 --clients 2 --keys 2", "verify --seconds 0.1", "sim --seed 1 --until 50")


def fields(value: Any, path: str = "") -> Iterator[str]:
    """The paths of all fields in `value`, like `.members[].name`."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")
    elif isinstance(value, dict):
        for name, inner in value.items():
            yield f"{path}.{name}"
            yield from () if name in DATA else fields(inner, f"{path}.{name}")


def of_argument(name: str, flags: Any, position: int, choices: Any) -> Iterator[str]:
    for flag in flags or [f"argument {position}"]:
        yield f"{name} {flag}"
        yield from (f"{name} {flag} {choice}" for choice in choices)


def of_argparse(name: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    yield name
    position = 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command, inner in action.choices.items():
                yield from of_argparse(f"{name} {command}", inner)
        elif name != "ddb" and action.dest != "help":
            position += not action.option_strings
            listed = str(action.metavar).split("|")
            yield from of_argument(name, action.option_strings, position, action.choices or listed * (len(listed) > 1))
            yield from (f"{name} ${variable}" for variable in re.findall(r"\[(DDB_\w+)\]", action.help or ""))


def of_commands() -> Iterator[str]:
    if IS_4:
        yield from of_argparse("ddb", importlib.import_module(CLI).parser())
        return
    arguments = importlib.import_module(f"{CLI}.arguments")
    yield "ddb"
    for name in arguments.COMMANDS:
        command = arguments.find(name)
        yield f"ddb {name}"
        for position, one in enumerate([*command.positionals, *command.options], 1):
            yield from of_argument(f"ddb {name}", one.flags, position, one.choices)


def of_server(name: str) -> Iterator[str]:
    """The options of a server. It is stopped when it wants to parse them."""
    with (
        mock.patch.object(argparse.ArgumentParser, "parse_args", autospec=True, side_effect=SystemExit) as parse,
        contextlib.suppress(SystemExit),
    ):
        importlib.import_module(f"ddb.{name}").main([])
    return of_argparse(f"ddb-{name}", parse.call_args.args[0])


def run_here(*argv: str, stdin: str = "") -> tuple[int, str, str]:
    """The exit code of a command line, its output, and its messages."""
    out, err = (io.TextIOWrapper(io.BytesIO()) for _ in range(2))
    with mock.patch.multiple(sys, stdin=io.StringIO(stdin), stdout=out, stderr=err):
        code = importlib.import_module(CLI if IS_4 else f"{CLI}.main").main(argv)
    out.seek(0)
    err.seek(0)
    return code, out.read(), err.read()


def of_choices_in_lists() -> Iterator[str]:
    """An option that takes a list names its choices when it refuses a word."""
    _, _, said = run_here("sim", "--faults", "?")
    kinds = re.split(r"there are |Choose from ", said)[1]
    yield from (f"ddb sim --faults {kind}" for kind in re.findall(r"([a-z-]+)[,.]", kinds))


def of_shell(server: str) -> Iterator[str]:
    _, said, _ = run_here("--server", server, "shell", stdin="help\n")
    yield from (f"ddb shell {name}" for name in re.findall(r"^ *(\\\w+)", said, re.MULTILINE))


def of_outputs(server: str, directory: str) -> Iterator[str]:
    """The fields of JSON, and the columns of CSV."""
    for options in ("-o json", "-o csv", "--json"):
        with ddb.connect(server) as client:
            known = {"DIRECTORY": directory, "FIRST": client.put("changed", 1).rev}
            known["LEASE"] = client.call({"op": "lease_grant", "ttl": 60})["lease"]
            client.put("added", 1)
            known["LAST"] = client.put("changed", 2).rev
        for line in WITH_JSON + SLOW * (options == "--json"):
            words = shlex.split(re.sub("|".join(known), lambda found: str(known[found[0]]), line))  # noqa: B023
            asking = () if words[0] == "sim" else ("--server", server, "--timeout", "30")
            name = " ".join(words[: 2 if words[0] == "lease" else 1])
            said = re.findall(".+", run_here(*asking, *words, *options.split())[1])
            if options == "-o csv":
                yield from (f"ddb {name} {options} has the columns {heading}" for heading in said[:1])
            else:
                yield from (f"ddb {name} {options} prints {path}" for one in said for path in fields(json.loads(one)))


if __name__ == "__main__":
    server, directory = sys.argv[1:]
    lines = {*of_commands(), *of_server("node"), *of_server("registry"), *of_choices_in_lists(), *of_shell(server)}
    print("\n".join(sorted({*lines, *of_outputs(server, directory)})))
