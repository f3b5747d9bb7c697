"""Renders `--help` from the descriptions in arguments.py. It is imported only when help is shown.

Paragraphs and option help are wrapped to WIDTH columns. Examples and indented lines are never wrapped, so they can be
pasted; their authors keep them short.
"""

from __future__ import annotations

import itertools
import re
import sys
import textwrap
from collections.abc import Iterable, Sequence
from typing import Final

from ddb.tools.cli.arguments import DEFAULT_SERVER, GROUPS, Action, Argument, Command, find
from ddb.util.terminal import runnable
from ddb.util.version import __version__

WIDTH: Final = 80
TERM_MAX: Final = 22  # a longer option gets a line of its own
_UNBROKEN: Final = re.compile(r"`[^`]*`|\[[^]]*\]|\(default: [^)]{,20}\)")
_GLUE: Final = "\N{NO-BREAK SPACE}"

_AFTER_COMMANDS: Final = f"""\
Run `ddb COMMAND --help` for details, or `ddb up` to try a local cluster. In production, start the servers with
`ddb registry` and `ddb node`.

Commands connect to {DEFAULT_SERVER} unless you set --server or $DDB_SERVER. For a secured cluster, pass --credentials
FILE or set $DDB_CREDENTIALS.

Exit codes:
  0 ok, 1 error, 2 invalid arguments, 3 not found, 4 condition not met,
  5 no leader or no connection, 6 outcome unknown (the write may or may not
  have been applied)"""


def overview() -> str:
    """The text of `ddb --help`."""
    groups = [_columns((f"{name:10}", find(name).summary) for name in itertools.chain(*one.values())) for one in GROUPS]
    title = f"ddb {__version__}, a replicated key/value database"
    return _joined(title, wrapped("Usage: ddb COMMAND [OPTION …]"), *groups, wrapped(_AFTER_COMMANDS))


def explain(command: Command, words: Sequence[str] = ()) -> str:
    """The text of `ddb COMMAND WORDS --help`. If the `words` name an action, it describes only that action."""
    action = _action_in(command, words)
    common = _section("Common options", _arguments(command.common_options))
    if command.actions and action is None:
        return _joined(
            wrapped(command.description),
            _usage(command, None),
            _section("Actions", "\n".join(map(_synopsis, command.actions))),
            wrapped(command.note),
            common,
            _examples(command.examples),
            wrapped(f"Run `ddb {command.name} ACTION --help` for details."),
        )
    subject = action or command
    return page(command, action, subject.help, subject.arguments, common)


def page(command: Command, action: Action | None, text: str, arguments: Sequence[Argument], common: str) -> str:
    """Lay out the help for a command or one of its actions. The manual uses this to omit what commands share."""
    exit_codes = (action or command).exit_codes
    usage = _usage(command, action)
    # An example without an action shows the default one.
    examples = [one for one in command.examples if _action_in(command, one.split()[2:] or ["list"]) is action]
    return _joined(
        wrapped(text),
        usage,
        _arguments(sorted(arguments, key=lambda one: bool(one.flags))),
        common,
        _examples(examples),
        exit_codes and wrapped(f"Exit code: {exit_codes}."),
    )


def wrapped(text: str) -> str:
    """Refill the paragraphs of `text`, leaving indented lines as they are."""
    runs = itertools.groupby(text.split("\n"), lambda line: line[:1] in ("", " "))
    return "\n".join("\n".join(lines) if is_verbatim else _filled(" ".join(lines)) for is_verbatim, lines in runs)


def _action_in(command: Command, words: Sequence[str]) -> Action | None:
    """The action that the first positional word names. The rest of the line need not be valid."""
    left = iter(words)
    for word in left:
        if not word.startswith("-"):
            return next((one for one in command.actions if one.name == word), None)
        if (option := command.option(word)) and option.value:
            next(left, None)
    return None


def _usage(command: Command, action: Action | None) -> str:
    has_options = any(one.flags for one in (action or command).arguments)
    operands = [action.operands] if action else [one.usage for one in command.positionals]
    words = ["Usage: ddb", command.name, action.name if action else "", "[OPTION …]" * has_options, *operands]
    return _filled(" ".join(filter(None, words)), indent=len("Usage: ddb "))


def _synopsis(action: Action) -> str:
    words = [action.name, *(f"[{one.usage}]" for one in action.arguments), action.operands]
    summary = action.description.partition("\n")[0]
    return f"{_filled(' '.join(words), '  ', len(action.name) + 3)}\n{_filled(summary, '    ', 4)}"


def _arguments(arguments: Iterable[Argument]) -> str:
    return _columns((one.usage, one.help) for one in arguments)


def _columns(rows: Iterable[tuple[str, str]]) -> str:
    listed = list(rows)
    width = max((len(term) for term, _ in listed if len(term) <= TERM_MAX), default=TERM_MAX)
    lines = []
    for term, meaning in listed:
        fits = len(term) <= width
        if not fits:
            lines.append(f"  {term}")
        indent = min(width + 4, WIDTH - max(map(len, meaning.split())))  # a very long word moves left
        lines.append(_filled(meaning, f"  {term if fits else '':{width}}  ", indent))
    return "\n".join(lines)


def _examples(examples: Iterable[str]) -> str:
    return _section("Examples", "\n".join(runnable(sys.stdout, f"  {example}") for example in examples))


def _filled(text: str, first: str = "", indent: int = 0) -> str:
    """Wrap `text` after the prefix `first`. A quoted command stays on one line if it fits."""
    text = runnable(sys.stdout, text)
    glued = _UNBROKEN.sub(lambda one: one[0].replace(" ", _GLUE) if len(one[0]) < WIDTH - indent - 2 else one[0], text)
    wrapper = textwrap.TextWrapper(WIDTH, first, " " * indent, break_on_hyphens=False, break_long_words=False)
    return wrapper.fill(glued).replace(_GLUE, " ")


def _section(title: str, body: str) -> str:
    return body and f"{title}:\n{body}"


def _joined(*parts: str) -> str:
    return "\n\n".join(filter(None, parts))
