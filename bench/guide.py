"""The time from a save until `python3 -m course` shows a verdict on the current task.

python -m bench.guide    # 2 minutes

The guide runs in a pseudo-terminal. It gets each correct edit from the skeleton through `saving`, and some of them
first with a mistake. Each save waits for the previous check to end, and Python may cache bytecode, as it does by
default. The goal is a median of one second.
"""

from __future__ import annotations

import argparse
import json
import os
import pty
import select
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from bench.cluster import table
from bench.servers import run_command

ROOT = Path(__file__).resolve().parents[1]
PRINT_EDITS = "import json; from tests.course.student import edits; print(json.dumps(edits('saving')))"
MISTAKES = {
    ("voting", "give_vote"): ('request["term"] == self.term and ', ""),
    ("voting", "ask_for_vote"): ('reply["term"]', 'reply["Term"]'),
    ("appending", "append"): (' or self.term_before(start) != request["term_before"]', ""),
    ("appending", "give_vote"): (">= own_log", ">= (0, 0)"),
    ("committing", "append"): ("start + len(entries)))", "len(self.log)))"),
    ("saving", "store"): ('"start": start, "entries": entries', '"start": start, "entries": []'),
}
CHECKING, JUDGED, IDLE = "Checking…", "Running the other scenarios", "Save to check again"
SILENCE_S_MAX = 300


class Screen:
    """The output of a pseudo-terminal."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.unread = b""

    def skip_to(self, *texts: str) -> str:
        """Wait for one of the texts, and return the output before it."""
        while not (places := [self.unread.index(text.encode()) for text in texts if text.encode() in self.unread]):
            if not select.select([self._descriptor], [], [], SILENCE_S_MAX)[0]:
                raise RuntimeError(f"the guide did not show {texts}: {self.unread[-2000:]!r}")
            self.unread += os.read(self._descriptor, 2**16)
        skipped, self.unread = self.unread[: min(places)], self.unread[min(places) :]
        return skipped.decode()


def time_save(screen: Screen, file: Path, text: str, mark: str) -> float:
    """Save a program, and return the seconds until its verdict, which must have this mark."""
    began_at = time.monotonic()
    file.write_text(text, encoding="utf-8")
    screen.skip_to(CHECKING)
    verdict = screen.skip_to(JUDGED, IDLE).rpartition(CHECKING)[2]
    if mark not in verdict:
        raise RuntimeError(f"the verdict has no {mark}: {verdict}")
    return time.monotonic() - began_at


def measure(directory: Path, count: int | None = None) -> dict[str, list[float]]:
    """The seconds for each kind of save, in the first `count` edits."""
    edits = json.loads(subprocess.check_output([sys.executable, "-c", PRINT_EDITS], cwd=ROOT))
    variables = {"PYTHONPYCACHEPREFIX": str(directory), **os.environ, "PYTHONPATH": str(ROOT), "TERM": "xterm"}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "course", "raft"]
    guide = subprocess.Popen(command, cwd=directory, env=variables, stdin=theirs, stdout=theirs)
    os.close(theirs)
    figures, screen, file = defaultdict(list), Screen(ours), directory / "my-course" / "mine.py"
    try:
        for stage, method, text in edits[:count]:
            if "Press n to continue" in screen.skip_to(IDLE):
                os.write(ours, b"n")
                screen.skip_to(CHECKING)
                screen.skip_to(IDLE)
            if mistake := MISTAKES.get((stage, method)):
                figures["a mistake"].append(time_save(screen, file, text.replace(*mistake), "✗"))
                screen.skip_to(IDLE)
            figures["a correct edit"].append(time_save(screen, file, text, "✓"))
    finally:
        guide.terminate()
        guide.wait()
        os.close(ours)
    return figures


def main() -> None:
    """Measure, and print the table."""
    argparse.ArgumentParser(prog="python -m bench.guide", description=(__doc__ or "").split("\n")[0]).parse_args()
    with tempfile.TemporaryDirectory() as directory:
        figures = measure(Path(directory))
    rows = [
        (kind, str(len(times)), f"{statistics.median(times):.2f}", f"{max(times):.2f}")
        for kind, times in figures.items()
    ]
    print(table(("save", "count", "median seconds", "longest"), rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.guide", main))
