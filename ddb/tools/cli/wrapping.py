"""Another program's command line within ddb's, as in `ddb lock NAME -- COMMAND`.

flock passes on every word from COMMAND on. ddb reads its own options anywhere before `--`, and scripts rely on that. So
an option after COMMAND is ambiguous unless `--` comes first. ddb warns about it, and refuses the line if a wrong guess
would skip or repeat the job.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple
lazy from subprocess import Popen

from ddb.tools.cli.advice import quoted
from ddb.tools.cli.arguments import OPTION, Command, option_parts
from ddb.util.system import IS_UNIX
from ddb.util.terminal import safe_command


class Ambiguity(NamedTuple):
    """The lines of a message, and whether it is an error."""

    lines: Sequence[str] = ()
    is_refused: bool = False


def ambiguity(command: Command, words: Sequence[str]) -> Ambiguity:
    """Check whether ddb would take any of the `words` that follow COMMAND for itself."""
    operands: list[int] = []  # the places of the words that are neither options nor their values
    end = words.index("--") if "--" in words else len(words)
    owners = {end: "--"} if "--" in words else {}  # by the place of any other word, its option
    places = iter(range(end))
    for place in places:
        flag, equals, _ = option_parts(command, words[place])
        if option := command.option(flag):
            owners[place] = flag
            if option.value and not equals:
                owners[next(places, place)] = flag
        elif re.match(OPTION, flag) and " " not in words[place]:
            owners[place] = flag
        else:
            operands.append(place)
    skipped = 2 if command.actions else 1  # `work QUEUE`, or a name
    if len(operands) <= skipped or (command.actions and words[operands[0]] != "work"):
        return Ambiguity()
    start = operands[skipped]
    early = [flag for place, flag in owners.items() if place < start]
    late = [flag for place, flag in sorted(owners.items()) if place > start]
    if not late or not all(map(command.option, early)):  # after an unknown option, its value may look like COMMAND
        return Ambiguity()

    program = words[start]
    unknown = [flag for flag in late if flag != "--" and not command.option(flag)]
    repeating = [flag for flag in late if flag == "--force" or (flag == "--every" and flag in early)]
    if refused := unknown + repeating:
        lines = [f"Nothing was run. To pass {refused[0]} to {program}, put -- before {program}:"]
    else:
        lines = [f"{late[0]} is not passed to {program}, because ddb takes it for itself. To pass it on, write:"]

    def line(own: Collection[str]) -> str:
        """The corrected line, in which only the options `own` move in front of COMMAND."""
        moved = [place for place in range(start, len(words)) if owners.get(place) in own]
        job = [word for place, word in enumerate(words) if place >= start and place not in moved]
        ddb = [*words[:start], *(words[place] for place in moved if place != end)]
        return safe_command(sys.stderr, " ".join(["  ddb", command.name, *map(quoted, [*ddb, "--", *job])]))

    needed = {"--every"} - {*early} if refused else set()  # `once` can't do without it
    lines.append(line(needed))
    if known := [flag for flag in dict.fromkeys(late) if flag not in (*unknown, *needed)]:
        lines += [f"To keep {' and '.join(known)} for ddb, write:", line({*known, *needed})]
    return Ambiguity(lines, bool(refused))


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
