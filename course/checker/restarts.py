"""Describes a node's files before and after its restarts.

A node that forgot something didn't save it, didn't load it, or destroyed it during startup. Only the files from before
the restart can tell these apart. If startup destroys data after loading it, the loss shows one restart later.
"""

from collections.abc import Sequence
from typing import NamedTuple

LINES_SHOWN = 4  # at each end of a file, because a snapshot comes first and the latest records come last
BYTES_SHOWN = 80  # at each end of a line


class FileAtRestart(NamedTuple):
    """A file's contents before a node restarted, and once it responded again."""

    name: str
    before: bytes
    after: bytes | None  # None if it no longer existed

    def has_lost_data(self) -> bool:
        """Whether startup did more than append to the file."""
        return not (self.after or b"").startswith(self.before)


def describe(restarts: Sequence[Sequence[FileAtRestart]]) -> str:
    """The files at the last restart, and which code to check. Empty if there are no files to show."""
    if not restarts or not restarts[-1]:
        return ""
    last = [file for file in restarts[-1] if file.before or file.after] or restarts[-1]  # a lock file is always empty
    earlier = [file for files in restarts[:-1] for file in files if file.has_lost_data()][-1:]
    lines = [line for file in earlier for line in _history(file, "an earlier restart")]
    lines += [line for file in last for line in _history(file, "the last restart")]
    if any(file.has_lost_data() for file in (*earlier, *last)):
        advice = (
            "If startup removed or ignored data that the node needed, check the code that opens and loads the file."
        )
    else:
        advice = "If the node forgot something that was in the file, check the code that loads it."
    return "\n".join([*lines, advice, "If the data never reached the disk intact, check the code that saves it."])


def _history(file: FileAtRestart, restart: str) -> list[str]:
    lines = [f"Before {restart}, {file.name} {_contents(file.before)}"]
    if file.after is None:
        lines.append("The node deleted or renamed this file during startup.")
    elif file.after != file.before:
        lines.append(f"The node changed this file during startup. Afterwards, it {_contents(file.after)}")
    return lines


def _contents(data: bytes) -> str:
    if not data:
        return "was empty."
    lines = [_show(line) for line in data.splitlines(keepends=True)]
    if len(lines) > 2 * LINES_SHOWN + 1:
        lines[LINES_SHOWN:-LINES_SHOWN] = [f"… {len(lines) - 2 * LINES_SHOWN} more lines"]
    return "\n  ".join([f"had {len(data)} byte{'s' * (len(data) > 1)}:", *lines])


def _show(line: bytes) -> str:
    parts = [line] if len(line) <= 2 * BYTES_SHOWN else [line[:BYTES_SHOWN], line[-BYTES_SHOWN:]]
    return " … ".join(repr(part)[2:-1] for part in parts)
