#!/usr/bin/env python3
"""Generate the reference pages of the manual from the code: `python3 bin/reference.py`.

A test fails if a page is out of date.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import io
import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(REPOSITORY))

from bin.python_reference import Reference  # noqa: E402
from ddb import config  # noqa: E402
from ddb.protocol.help import Help  # noqa: E402
from ddb.protocol.operations import REGISTRY_TOPICS, TOPICS  # noqa: E402
from ddb.tools.cli.arguments import TIMEOUT_S, Argument, Command, find  # noqa: E402
from ddb.tools.cli.formats import ALL_FORMATS  # noqa: E402
from ddb.tools.cli.help_text import page, wrapped  # noqa: E402

Lines = Iterator[str]


def pages() -> dict[Path, str]:
    """The text of each page, by its path."""
    makers = {"reference": operations, "settings": settings, "metrics": metrics}
    note = "<!-- Generated from the code by bin/reference.py; do not edit. -->"
    made = {REPOSITORY / "docs" / f"{name}.md": "\n".join([note, "", *make()]) for name, make in makers.items()}
    paths = sorted(REPOSITORY.glob("docs/python*.md"))
    reference = Reference({path.name: path.read_text(encoding="utf-8") for path in paths})
    made |= {path: reference.page(path.name) for path in paths}
    cli = REPOSITORY / "docs" / "cli.md"
    return made | {cli: with_help(cli.read_text(encoding="utf-8"))}


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> Lines:
    """A table, or nothing if it has no rows."""
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in (head, *rows)]
    if len(lines) > 1:
        yield from (lines[0], "|" + "---|" * len([*head]), *lines[1:], "")


# --- the operations -------------------------------------------------------------------------------------------------

OPERATIONS_HEAD = """\
# Requests and their fields

Each operation that has fields has an example in [words](protocol.md#words), and the same in JSON. A question mark means
that a field is optional. A server tells you the same if you send it `help`. [The protocol](protocol.md) describes the
replies.
"""
SHARED_FROM = 3  # a field is explained only once if this many operations have it


def operations() -> Lines:
    """The page that says what `help` says."""
    node = Help(TOPICS).reply({})
    uses = Counter((one["name"], one["meaning"]) for entry in node["operations"] for one in entry["fields"])
    shared = {name: meaning for (name, meaning), count in reversed(uses.most_common()) if count >= SHARED_FROM}
    yield from (OPERATIONS_HEAD, "## Common fields", "", *_fields(node["common"]))
    yield from ("These fields have the following meanings, unless an operation's own table says otherwise:", "")
    yield from table(("field", "meaning"), ((f"`{name}`", meaning) for name, meaning in sorted(shared.items())))
    topic = ""
    for entry in node["operations"]:
        if entry["topic"] != topic:
            topic = entry["topic"]
            yield from (f"## {topic}", "")
        yield from _operation(entry, shared)
    yield from ("## The registry", "")
    for entry in Help(REGISTRY_TOPICS).entries.values():
        yield from _operation(entry, {})


def _operation(entry: dict[str, Any], shared: dict[str, str]) -> Lines:
    own = [one for one in entry["fields"] if shared.get(one["name"]) != one["meaning"]]
    yield from (f"### `{entry['usage']}`", "", entry["summary"], "", *_fields(own))
    unnamed = [one for one in entry["fields"] if one not in own and one["name"].upper() not in entry["usage"]]
    if unnamed:
        yield from (f"[Common fields](#common-fields): {', '.join(map(_name, unnamed))}", "")
    if entry["fields"]:
        yield from (f"    {entry['words']}", f"    {json.dumps(entry['example'], separators=(',', ':'))}", "")


def _fields(fields: list[dict[str, Any]]) -> Lines:
    return table(("field", "meaning"), ((_name(one), one["meaning"]) for one in fields))


def _name(field: dict[str, Any]) -> str:
    return f"`{field['name']}`{'' if field['required'] else '?'}"


# --- the commands and the servers -----------------------------------------------------------------------------------

SETTINGS_HEAD = """\
# Server settings

An option on the command line overrides its environment variable. [Install](install.md#settings) says
where to put both under systemd.
"""

METRICS_HEAD = """\
# Metrics

Each server exposes these Prometheus metrics, with their types, at `/metrics`. A metric with no known value is omitted.
[Monitoring](monitoring.md) has alerts and dashboards.
"""


def with_help(text: str) -> str:
    """Refresh the plain fenced blocks that directly follow each heading `ddb NAME` in the command line's page."""
    seen: dict[Argument, str] = {}
    pattern = r"(?ms)^(### ddb (\w+)\n)(?:(?:\n\*\*ddb [a-z ]+\*\*\n)?\n```\n.*?^```\n)*"
    return re.sub(pattern, lambda found: found[1] + "".join(_help_blocks(find(found[2]), seen)), text)


def _help_blocks(command: Command, seen: dict[Argument, str]) -> Lines:
    """One labelled block per action. `seen` maps each option to the first command that described it."""
    for number, action in enumerate(command.actions or [None]):
        subject = action or command
        own, shared = [], {}
        for one in subject.arguments:
            if one.flags and one in seen:
                shared.setdefault(seen[one], []).append(one.flags[-1])
            else:
                own.append(one)
                seen[one] = f"{command.name} {action.name}" if action else command.name
        notes = [f"Also {', '.join(flags)} (see {name})." for name, flags in shared.items()]
        notes += _deviations(command) if number == 0 else []
        if action:
            yield f"\n**ddb {command.name} {action.name}**\n"
        yield f"\n```\n{page(command, action, subject.description, own, wrapped(' '.join(notes)))}\n```\n"


def _deviations(command: Command) -> Lines:
    """How the command differs from the page's table of common options."""
    if command.json and tuple(command.formats) != ALL_FORMATS:
        yield f"Formats: {', '.join(command.formats)}."
    if command.timeout_s != TIMEOUT_S:
        yield f"Default timeout: {command.timeout_s:g}s."


def settings() -> Lines:
    """The page with the options of both servers."""
    yield SETTINGS_HEAD
    for name, parser in (("node", config.node_parser()), ("registry", config.registry_parser())):
        options = [one for one in parser._actions if one.dest != "help" and one.help != argparse.SUPPRESS]
        yield from (f"## ddb {name}", "", *table(("option", "variable", "meaning"), map(_option, options)))


def _option(option: argparse.Action) -> tuple[str, str, str]:
    meaning, _, variable = (option.help or "").partition(" [DDB_")
    value = "" if option.nargs == 0 else f" {option.metavar or option.dest.upper()}"
    return f"`{', '.join(option.option_strings)}{value}`", variable and f"`DDB_{variable[:-1]}`", meaning


def metrics() -> Lines:
    """The page with the name and the help text of each metric, which the code yields as the start of a tuple."""
    yield METRICS_HEAD
    files = {"A node": "service/metrics.py", "The registry": "registry.py", "Both": "tracing/prometheus.py"}
    for title, file in files.items():
        rows = []
        for node in ast.walk(ast.parse((REPOSITORY / "ddb" / file).read_text(encoding="utf-8"))):
            match node:
                case ast.Tuple([ast.Constant(str(name)), ast.Constant(str(meaning)), _]):
                    rows.append((f"`{name}`", meaning))
        yield from (f"## {title}", "", *table(("metric", "meaning"), sorted(rows)))


if __name__ == "__main__":
    with contextlib.redirect_stdout(io.StringIO()):  # at a terminal, the help would name this Python instead of `ddb`
        generated = pages()
    for path, text in generated.items():
        path.write_text(text, encoding="utf-8")
