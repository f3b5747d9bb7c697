"""How to start ddb from a shell. Every printed command begins with `command_of`.

A bare host may have no `ddb` on its PATH, and its `python3` may be too old or unable to import ddb. But the way in
which this process was started is known to work, so printed commands repeat it.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import sys
from typing import Final

ROOT: Final = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
"""ddb.pyz, or the directory that holds the package. Links are not resolved, because an upgrade may change them."""

SCRIPTS: Final = {"": "ddb", "node": "ddb-node", "registry": "ddb-registry"}

# Matches the word `ddb` where a message begins a command. It also matches quoted names, so that they can be skipped.
MENTION: Final = re.compile(
    r"""(?<!\w)(?:'[^']*'|"[^"]*")|(?:(?<=`)|(?<=[:|&] )|(?<=\$\()|(?<=^  ))ddb(?= [A-Za-z-])""", re.MULTILINE
)


def command_of(server: str = "", same_shell: bool = False) -> str:
    """The command that starts a "node", a "registry", or by default the command line.

    It works in a new terminal in the current directory. If it only has to work in the `same_shell`, it may rely on an
    activated virtual environment.
    """
    called = sys.argv[0] if sys.argv else ""
    lacks_venv = sys.prefix != sys.base_prefix and not same_shell
    with contextlib.suppress(OSError):  # the script or the current directory may have been deleted
        if os.path.isfile(ROOT):
            return f"{_script(called if _is_same(called, ROOT) else ROOT, lacks_venv)} {server}".rstrip()
        for path in (called, os.path.realpath(called)):  # a link may have another name, or lack its siblings
            directory, name = os.path.split(path)
            sibling = os.path.join(directory, SCRIPTS[server])
            if name == "ddb":
                return f"{_script(path, lacks_venv)} {server}".rstrip()
            if name in SCRIPTS.values() and os.path.isfile(sibling):
                return _script(sibling, lacks_venv)
    module = f"-m ddb.{server}".rstrip(".")
    if _is_same(os.curdir, ROOT):
        return f"{_python()} {module}"
    if any(_is_same(one, ROOT) for one in os.environ.get("PYTHONPATH", "").split(os.pathsep)):
        # A script passes on its own environment, and may run the command without a shell.
        variable = f"PYTHONPATH={shlex.quote(ROOT)} " if os.isatty(2) else ""
        return f"{variable}{_python()} {module}"
    return f"{_python(lacks_venv)} {module}"


def spelled_out(message: str, same_shell: bool = False) -> str:
    """`message`, with `command_of` in place of the word `ddb` in each command that it mentions."""
    return MENTION.sub(lambda found: command_of("", same_shell) if found[0] == "ddb" else found[0], message)


def _script(path: str, lacks_venv: bool) -> str:
    """The command that runs the script at `path` with this interpreter. Raises OSError."""
    with open(path, "rb") as file:
        head = os.fsdecode(file.read(1024))
    picks_this_python = sys.executable in head or head.startswith(f"#!/usr/bin/env {_python()}\n")
    # A copy of ddb.pyz on another host may not be executable.
    if picks_this_python and os.access(path, os.X_OK) and os.sep in path and not path.endswith(".pyz"):
        return _shortest(path, lacks_venv)
    return f"{_python()} {shlex.quote(path)}"


def _python(lacks_venv: bool = False) -> str:
    typed = sys.orig_argv[0] if sys.orig_argv else ""
    is_relative = os.sep in typed and not os.path.isabs(typed)
    return _shortest(typed if is_relative else sys.executable, lacks_venv)


def _shortest(program: str, lacks_venv: bool) -> str:
    """The name of `program` if the user's PATH leads to it, and otherwise its path."""
    directory, name = os.path.split(program)
    # `uv run` and `uvx` put the interpreter's directory on the PATH for this process only.
    is_temporary = (lacks_venv or "UV" in os.environ) and _is_same(directory, os.path.dirname(sys.executable))
    # Compare directories, because the interpreters of different virtual environments are links to one file.
    is_found = _is_same(os.path.dirname(shutil.which(name) or ""), directory)
    return shlex.quote(name if is_found and not is_temporary else program)


def _is_same(path: str, other: str) -> bool:
    try:
        return os.path.samefile(path, other)
    except OSError:
        return False
