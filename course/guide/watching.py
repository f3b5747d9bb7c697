"""Notices a save by polling. File events get lost under WSL, and when an editor saves by renaming."""

import re
from contextlib import suppress
from pathlib import Path

IMPORT = re.compile(rb"^[ \t]*(?:from|import) +([\w, .]+)", re.MULTILINE)

Fingerprint = dict[Path, tuple[int, bytes]]


def fingerprint(program: Path) -> Fingerprint:
    """The modification time and content of a program, and of the modules beside it that it imports."""
    found: Fingerprint = {}
    waiting = [program]
    while waiting:
        path = waiting.pop()
        with suppress(OSError):  # it is part of Python, or an editor is replacing it
            if path not in found:
                content = path.read_bytes()
                found[path] = path.stat().st_mtime_ns, content
                for name in re.findall(rb"\w+", b" ".join(IMPORT.findall(content))):
                    module = program.parent / name.decode()
                    waiting += [module.with_suffix(".py"), *module.rglob("*.py")]
    return found
