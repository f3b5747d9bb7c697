"""The interactive shell: the same commands, one after another, with one client.

The history of typed lines is kept in $XDG_STATE_HOME/ddb/history, which only the user can read. The shell reads and
writes that file itself, because GNU readline and macOS's libedit use different formats and functions for it. If Python
has neither library, the shell works without history and completion.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NoReturn, TextIO

import ddb.util.text
from ddb.client.generated.client import Client
from ddb.errors import DdbError
from ddb.tools.cli import main
from ddb.tools.cli.arguments import COMMANDS, command, find, split
from ddb.tools.cli.console import INTERRUPTED, OK, USAGE, UsageError, complain, say, say_verbatim
from ddb.tools.cli.formats import ALL_FORMATS
from ddb.tools.cli.shell.completion import last_word, offers
from ddb.tools.cli.shell.shell_words import Unfinished, words_of
from ddb.util.plural import plural
from ddb.util.ranges import seconds
from ddb.util.terminal import CONTROL, dimmed, safe_for, wants_colour

try:
    import readline
except ImportError:  # this Python was built without readline
    readline = None  # type: ignore[assignment]

HISTORY_LINES: Final = 10_000
LINE_CHARACTERS_MAX: Final = 64 << 20

OWN_HELP: Final = r"""
Shell commands:

  \timing           toggle command timing
  \watch S COMMAND  repeat COMMAND at interval S (e.g. 2 or 500ms) until Ctrl-C
  \o [FORMAT]       set or reset the output format (table, json, csv or raw)
  help [COMMAND]    list commands, or show help for one (alias: ?)
  exit, \q          exit the shell (or press Ctrl-D)"""
_OWN: Final = re.compile(r"\s*(\\watch\s+\S+|\\(?:timing|watch|o|q|\?)(?!\S)|)")
"""Matches one of the shell's own backslash commands at the start of a line. For any other line, the match is empty."""

Execute = Callable[[Sequence[str]], int]
"""Runs the words of one command, prints its result, and returns its exit code."""


class Script:
    """Replaces `sys.stdin` while the shell reads a script from it. A command with the argument `-` then gets an error,
    instead of swallowing the rest of the script."""

    def __init__(self, stream: TextIO) -> None:
        self.isatty = stream.isatty
        self._lines = ddb.util.text.stream(stream.buffer, "surrogateescape") if hasattr(stream, "buffer") else stream

    def readline(self, size: int = LINE_CHARACTERS_MAX) -> str:
        """Read the script's next line. Raises UsageError if it is longer than `size`, or not valid in its encoding."""
        try:
            line = self._lines.readline(size + 1)
        except UnicodeDecodeError as error:
            raise UsageError(f"The script is not valid {error.encoding.upper()}, so the rest was not run.") from None
        if len(line) > size:
            raise UsageError(f"A line of the script has more than {size:,} characters.")
        return line.removeprefix("\ufeff")  # scripts that were joined with `cat` may have this mark in any line

    @property
    def buffer(self) -> NoReturn:
        """Always raises UsageError. A command would read its `-` argument from this stream."""
        raise UsageError("Standard input is the script itself. Read a file instead.")


class Shell:
    """Runs the commands on standard input. `client` is for completion."""

    def __init__(self, client: Client, execute: Execute) -> None:
        self.interactive = sys.stdin.isatty()
        self._client = client
        self._execute = execute
        self._begun = ""  # the lines so far of a command that isn't finished
        self._candidates: list[str] = []
        self._last_kept = ""  # the line that was last added to the history
        self._is_timing = False
        self._format: str | None = None

    def run(self) -> int:
        """Run commands until the end of the input. Returns the exit code of the last failed command, or 0 on a
        terminal."""
        code, number, first_line = OK, 0, 0  # the exit code, the current line, and the command's first line
        reason = ""  # what that command has left open: a quote, a bracket or a backslash
        self._greet()
        self._prepare_editing()
        while self.interactive or code != INTERRUPTED:
            try:
                line = self._begun + input(("...> " if self._begun else "ddb> ") if self.interactive else "")
                number += 1
                first_line = first_line if self._begun else number
                if line.lstrip().startswith("#"):
                    continue
                try:
                    own, words = _read(line)
                except Unfinished as unfinished:
                    reason = unfinished.reason
                    self._begun = line[:-1] if reason == "backslash" else f"{line}\n"
                    continue
                except UsageError as error:
                    self._keep(line)
                    complain(error.message)
                    self._begun, code = "", USAGE
                    continue
                self._begun = ""
                if [*own, *words] in (["exit"], ["quit"], [r"\q"]):
                    break
                if own or words:
                    self._keep(line)
                    code = self._run(own, words) or code
            except EOFError:
                break
            except KeyboardInterrupt:
                self._begun, code = "", INTERRUPTED
                sys.stdout.flush()
                sys.stderr.write("\n")
                sys.stderr.flush()
        if self.interactive:
            say("")
            return OK
        if self._begun:
            mark = "bracket" if reason == "bracket" else "quote"
            complain(f"A {mark} on line {first_line} is not closed, so the rest of the script was not run.")
            return USAGE
        return code

    def _run(self, own: Sequence[str], words: Sequence[str]) -> int:
        """Run one line, and return its exit code. `own` is its backslash command, like `\\watch 2`, and is empty for an
        ordinary command. `words` is the rest of the line."""
        match [*own, *words]:
            case ["help" | "?" | r"\?"]:
                say_verbatim(f"{main.overview()}\n{OWN_HELP}")
            case ["help" | "?" | r"\?", "timing" | "o" | "q" | "exit"]:
                say_verbatim(OWN_HELP.lstrip())
            case ["?" | r"\?", *about]:
                return self._execute(["help", *about])
            case _ if not own:
                return self._timed(words)
            case [r"\timing"]:
                self._is_timing = not self._is_timing
                say(f"timing is {'on' if self._is_timing else 'off'}")
            case [r"\o"]:
                self._format = None
            case [r"\o", form] if form in ALL_FORMATS:
                self._format = form
            case [r"\watch", pause, _, *_]:
                return self._repeat(pause, words)
            case _:
                complain(f"{own[0]} can't be used like this. See `help`.")
                return USAGE
        return OK

    def _timed(self, words: Sequence[str]) -> int:
        """Run a command, and print its duration if timing is on. It gets the shell's output format if it supports
        that."""
        name, _ = split(words)
        has_format = name in COMMANDS and find(name).json and self._format in find(name).formats
        began_at = time.perf_counter()
        code = self._execute([f"--output={self._format}", *words] if has_format else words)
        if self._is_timing:
            say_verbatim(dimmed(f"took {(time.perf_counter() - began_at) * 1000:.1f} ms", wants_colour(sys.stdout)))
        return code

    def _repeat(self, pause: str, words: Sequence[str]) -> int:
        """Run a command every `pause` seconds. Only Ctrl-C ends that."""
        try:
            pause_s = seconds(0.05, 86400)(pause)
        except argparse.ArgumentTypeError as error:
            complain(rf"\watch: {error}.")
            return USAGE
        while True:
            heading = f"{time.strftime('%H:%M:%S')}, every {pause_s:g} s; Ctrl-C to stop: {' '.join(words)}"
            say_verbatim(dimmed(safe_for(sys.stdout, heading), wants_colour(sys.stdout)))
            self._timed(words)
            sys.stdout.flush()
            time.sleep(pause_s)

    def _greet(self) -> None:
        """On a terminal, print the cluster's version, size and leader, and how to get help."""
        if not self.interactive:
            return
        try:
            status = self._client.status(timeout_s=1.0)
            leader = (status.get("leader") or {}).get("name", "nobody")
            members = plural(len(status.get("members", ())), "member")
            say(f"ddb {status['version']}, {members}, led by {leader}. Type help, or press Tab.")
        except DdbError as error:
            complain(f"No server has answered yet. {error.message}")

    # ---------------------------------------------------------- completion

    def complete(self, text: str, state: int) -> str | None:
        """Return the candidate number `state` for `text`, as readline asks for it."""
        if state == 0:
            self._candidates = []
            assert readline is not None
            with contextlib.suppress(DdbError):
                self._candidates = self.candidates(readline.get_line_buffer(), readline.get_begidx(), len(text))
        return self._candidates[state] if state < len(self._candidates) else None

    def candidates(self, line: str, begin: int, length: int) -> list[str]:
        """The completions for the word of `line` that starts at `begin` and has this `length`.

        readline splits words at every space, even inside quotes. So this completes the whole quoted word, and then cuts
        off the part before `begin`, which readline does not replace.
        """
        whole = self._begun + line[: begin + length]
        if re.fullmatch(r"\\\w*", whole):
            return [f"{name} " for name in (r"\o", r"\timing", r"\watch") if name.startswith(whole)]
        given, typed, start = last_word(whole)
        if whole.startswith(r"\watch"):
            given = given[2:]
        skip = len(self._begun) + begin - start  # the length of the word's part before `begin`
        mark = '"' if whole[start : start + 1] == '"' else "'"
        # readline shows the control characters of ASCII like ^[, but may send the others to the terminal.
        found = [one for one in offers(self._client, given, typed) if "".join(re.findall(CONTROL, one[0])).isascii()]
        return [(quoted(text, mark) + " " * is_whole)[max(skip, 0) :] for text, is_whole in found if text]

    # ------------------------------------------------------------- history

    def _prepare_editing(self) -> None:
        """On a terminal, bind Tab to completion, and load the history of typed lines into readline."""
        if readline is None or not self.interactive:
            return
        readline.set_completer(self.complete)
        readline.set_completer_delims(" \t\n")
        is_libedit = getattr(readline, "backend", "") == "editline" or "libedit" in (readline.__doc__ or "")
        readline.parse_and_bind("bind ^I rl_complete" if is_libedit else "tab: complete")
        if hasattr(readline, "set_auto_history"):  # the readline replacements for Windows lack this function
            readline.set_auto_history(False)
        with contextlib.suppress(OSError, ValueError):  # ValueError: the locale can't encode a line
            for line in _read_history():
                self._last_kept = line
                readline.add_history(line)

    def _keep(self, line: str) -> None:
        """Add a line to the history, unless it begins with a blank, spans several lines or repeats the last one."""
        if readline is None or not self.interactive or line[0].isspace() or "\n" in line:
            return
        if line != self._last_kept:
            self._last_kept = line
            readline.add_history(line)
            with contextlib.suppress(OSError):
                _write_history([line], "a")


def _read(line: str) -> tuple[list[str], list[str]]:
    """Split `line` into the words of the shell's own backslash command, and the remaining words. Raises Unfinished if
    the command continues on the next line, and UsageError if it holds invalid JSON."""
    _, own, rest = _OWN.split(line, 1)
    return own.split(), words_of(rest)


def quoted(text: str, mark: str) -> str:
    """Put `text` in the quotation marks `mark`, if the shell would not read it as one word otherwise."""
    if mark == '"' and shlex.quote(text) != text:
        return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return shlex.quote(text)


def history_file() -> Path:
    """The file of the history, by the XDG Base Directory Specification."""
    place = os.environ.get("XDG_STATE_HOME", "")
    # The specification says to ignore a relative path.
    base = Path(place) if os.path.isabs(place) else Path.home() / ".local" / "state"
    return base / "ddb" / "history"


def _read_history() -> list[str]:
    """Read the last HISTORY_LINES lines of the history file, and shorten the file to those."""
    saved = [line for line in ddb.util.text.read(history_file(), "surrogateescape").split("\n") if line]
    lines = saved
    if saved[:1] == ["_HiStOrY_V2_"]:  # libedit's format, which earlier versions of ddb wrote
        lines = [line.replace(r"\040", " ").replace(r"\134", "\\") for line in saved[1:]]
    lines = lines[-HISTORY_LINES:]
    if lines != saved:
        _write_history(lines, "w")
    return lines


def _write_history(lines: Sequence[str], mode: str) -> None:
    file = history_file()
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    file.touch(0o600)
    with file.open(mode, encoding="utf-8", errors="surrogateescape") as out:
        out.writelines(f"{line}\n" for line in lines)


@command(
    examples=("ddb shell", "ddb shell < script"),
    json=False,
    exit_codes="that of the last command that failed, or 0 in interactive mode",
)
def shell(client: Client, args: argparse.Namespace) -> int:
    """Run commands interactively, with completion and history.

    Type commands without `ddb`, using normal shell quoting. JSON needs no quotes, and can span lines in a transaction
    or after -t json:

      put user/7 {"age": 41} -t json

    A # starts a comment if it stands alone or begins the line. Type `help` to list commands.

    Tab completes commands, options and keys. History is saved in ~/.local/state/ddb/history, except for lines that
    start with a space.
    """
    if not sys.stdin.isatty() and not isinstance(sys.stdin, Script):
        sys.stdin = Script(sys.stdin)
    timeout_s = args.timeout if args.waits else None
    return Shell(client, lambda words: main.guarded(lambda: main.run(words, client, timeout_s))).run()
