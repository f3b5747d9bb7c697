"""Another program's command line within ddb's, as in `ddb lock NAME -- COMMAND`.

flock passes on every word from COMMAND on, but ddb's own options may stand anywhere before `--`. So an option or a `--`
after COMMAND could be meant for either program. ddb refuses such a line, unless `--` comes before COMMAND.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Collection, Sequence
from typing import Any
lazy from subprocess import Popen

from ddb.tools.cli.advice import quoted
from ddb.tools.cli.arguments import OPTION, Command, option_parts, parse
from ddb.util.system import IS_UNIX
from ddb.util.terminal import safe_command


def refusal(command: Command, words: Sequence[str]) -> list[str]:
    """The lines of an error if `words` leave open what COMMAND is or which arguments it gets, and otherwise none."""
    operands, owners = _sort(command, words)
    end = next((place for place, flag in owners.items() if flag == "--"), len(words))
    # These come before COMMAND: `work QUEUE`, or a name. One may be given as an option, as in `--queue mail`.
    names = [one.value for one in command.positionals[:-1] if f"--{one.name}" not in owners.values()]
    start = operands[len(names)] if len(operands) > len(names) else end
    early = [flag for place, flag in owners.items() if place < start]
    late = [flag for place, flag in owners.items() if place > start]
    takes_command = not command.actions or [words[place] for place in operands[:1]] == ["work"]
    if not takes_command or start == len(words) or "-h" in early or "--help" in early:
        return []
    if not all(map(command.option, early)):  # the value of an unknown option may look like COMMAND
        parse(command, words)  # raises the error about that option
    # An unset shell variable leaves no word, or an empty one.
    if len(operands) < len(names) and not "".join(words[end + 1 :]).startswith("-"):  # a queue may be called -q
        return [f"{names[len(operands)]} is missing. Try: ddb {command.name} --help"]
    if not any(words[start + (start == end) :][:1]):
        return [f"COMMAND is missing or empty. Try: ddb {command.name} --help"]
    if not late:
        return []

    def line(own: Collection[str]) -> str:
        """The corrected line, in which only the options `own` move in front of COMMAND."""
        moved = [place for place in range(start, len(words)) if owners.get(place) in own]
        job = [word for place, word in enumerate(words) if place >= start and place not in moved]
        ddb = [*words[:start], *(words[place] for place in moved if place != end)]
        return safe_command(sys.stderr, " ".join(["  ddb", command.name, *map(quoted, [*ddb, "--", *job])]))

    needed = {"--every"} - {*early}  # `once` can't do without it
    choices = [flag for flag in dict.fromkeys(late) if flag not in needed]
    program = words[start]
    if not choices:
        return [f"Nothing was run, because --every could be meant for {program}. Put it first:", line(needed)]
    lines = [f"Nothing was run. To pass {choices[0]} to {program}, put -- before {program}:", line(needed)]
    if known := [flag for flag in choices if flag == "--" or command.option(flag)]:
        lines += [f"To keep {' and '.join(known)} for ddb, write:", line({*known, *needed})]
    return lines


def _sort(command: Command, words: Sequence[str]) -> tuple[list[int], dict[int, str]]:
    """Sort the `words` up to `--` as the parser would. Returns the places of the operands, and by the place of any
    other word, the option to which it belongs."""
    operands: list[int] = []
    owners: dict[int, str] = {}
    places = iter(range(len(words)))
    for place in places:
        flag, equals, _ = option_parts(command, words[place])
        if words[place] == "--":
            return operands, owners | {place: "--"}
        if option := command.option(flag):
            owners[place] = flag
            if option.value and not equals:
                owners[next(places, place)] = flag
        elif re.match(OPTION, flag) and " " not in words[place]:
            owners[place] = flag
        else:
            operands.append(place)
    return operands, owners


def start(words: Sequence[str], **options: Any) -> Popen[bytes]:
    """Find and start a program as execvp(3) does, so /bin/sh runs a script without `#!`. The program gets the file
    descriptors that ddb has inherited. ddb's own descriptors are closed on exec (PEP 446). Raises OSError."""
    # Don't leave the search to Popen: it skips a script without `#!`, and runs a later program of the same name.
    for path in _candidates(words[0]) if IS_UNIX else ():
        try:
            return Popen(words, executable=path, close_fds=False, **options)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            continue  # the file isn't executable, or its interpreter is missing
        except OSError as error:
            if error.errno != errno.ENOEXEC or _is_binary(path):
                raise
            return Popen(["/bin/sh", "--", path, *words[1:]], close_fds=False, **options)
    return Popen(words, close_fds=False, **options)  # on Unix, this raises the error that explains the failure


def _candidates(program: str) -> list[str]:
    """The files that the name `program` may stand for, in the order of PATH."""
    if "/" in program:
        return [program]
    return list(filter(os.path.isfile, (os.path.join(folder or ".", program) for folder in os.get_exec_path())))


def _is_binary(path: str) -> bool:
    with open(path, "rb") as file:
        return b"\0" in file.read(80)
