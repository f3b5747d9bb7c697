"""Names Python in the commands that the course prints. The student's `python3` may be too old, or missing."""

import os
import shlex
import shutil
import sys
from pathlib import Path


def python() -> str:
    """The word that starts this interpreter in the student's terminal, quoted for the shell."""
    if "UV_RUN_RECURSION_DEPTH" in os.environ:
        # `uv run` extends PATH only for this process, and an environment outside the project may be temporary.
        path = os.path.relpath(sys.executable)
        return shlex.quote(path if path.startswith(".venv/") else os.path.realpath(sys.executable))
    # pyenv and macOS's framework builds replace the typed name with a path, but `sys.executable` still ends with it.
    for word in (os.path.basename(sys.executable), sys.orig_argv[0]):
        if (found := shutil.which(word)) and _identity(found) == _identity(sys.executable):
            return shlex.quote(word)
    return shlex.quote(sys.executable)


def with_python(text: str | None) -> str:
    """A fixed text, such as a docstring, with `python()` in place of each `python3`."""
    return (text or "").replace("python3 ", f"{python()} ")


def _identity(executable: str) -> tuple[Path, Path | None]:
    """The program and its virtual environment, if any. Several environments can link to the same program."""
    prefix = Path(executable).parent.resolve().parent
    return Path(executable).resolve(), prefix if (prefix / "pyvenv.cfg").exists() else None
