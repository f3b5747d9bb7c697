"""Describes a node's files before and after its restarts.

If a node forgets something, it either didn't save it, didn't load it, or destroyed it during startup. Only the files
from before the restart can distinguish these cases. If startup destroys data after loading it, the loss shows up one
restart later.
"""

from collections.abc import Sequence
from typing import NamedTuple

LINES_SHOWN = 4  # lines shown from each end of a file, since a snapshot comes first and the latest records come last
BYTES_SHOWN = 80  # bytes shown from each end of a line


class FileAtRestart(NamedTuple):
    """A file's contents before a node restarted, and after the node began responding again."""

    name: str
    before: bytes
    after: bytes | None  # None if the file no longer existed

    def has_lost_data(self) -> bool:
        """Return whether startup removed or overwrote any of the file's contents."""
        return not (self.after or b"").startswith(self.before)


def describe(restarts: Sequence[Sequence[FileAtRestart]]) -> str:
    """Describe the files at the last restart and suggest which code to check. Return "" if there are no files."""
    if not restarts or not restarts[-1]:
        return ""
    last = [file for file in restarts[-1] if file.before or file.after] or restarts[-1]  # skip empty lock files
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
