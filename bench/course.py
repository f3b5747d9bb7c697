"""The processor time of the course's check, with all its processes.

python -m bench.course                        # 1 minute
python -m bench.course --beside ../ddb-5.3.0  # and the check of another checkout

Beside a check with real processes, the goals are 0.3 for the scenarios and at most 1 for the whole check. A broken
program should take no longer than a correct one.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.cluster import table
from bench.servers import run_command

ROOT = Path(__file__).resolve().parents[1]
PROGRAM = ROOT / "course" / "v3_2.py"
COLUMNS = ("check", "passed", "seconds", "processor seconds", "ratio")
BREAKS = {
    "a node that stays in term 0": ("if term > self.term:", "if False:"),
    "a deadlock": ("self.term = term\n", "self.lock.acquire()\n"),
    "an endless loop": ("self.replies.append(self.apply(", "(self.apply("),
    "a leader that never commits": ("self.committed = length", "pass"),
    "a race": ("            if granted:\n", "        with self.lock:\n            if granted:\n"),
}


def measure(checkout: Path, program: Path, *arguments: str) -> tuple[str, float, float]:
    """Check a program with `--json`. Return how much has passed, the time, and the processor time."""
    command = [sys.executable, "-m", "course.check", "raft", str(program), "--json", *arguments]
    began_at, before = time.monotonic(), os.times()
    ran = subprocess.run(command, cwd=checkout, capture_output=True, text=True)
    taken_s, after = time.monotonic() - began_at, os.times()
    if not ran.stdout.startswith("{"):
        raise RuntimeError(f"the check in {checkout} has failed: {ran.stdout}{ran.stderr}")
    report = json.loads(ran.stdout)
    used_s = after.children_user + after.children_system - before.children_user - before.children_system
    return f"{report['passed']} of {report['total']}", taken_s, used_s


def main() -> None:
    """Measure each check, and print a table. The ratio compares the processor time with that of the first row."""
    parser = argparse.ArgumentParser(prog="python -m bench.course", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--beside", type=Path, help="another checkout, whose check comes first")
    options = parser.parse_args()
    results = {"the other checkout": measure(options.beside, PROGRAM)} if options.beside else {}
    results["version 3.2"] = measure(ROOT, PROGRAM)
    results["its scenarios, and one seed"] = measure(ROOT, PROGRAM, "--seeds", "1")
    correct = PROGRAM.read_text(encoding="utf-8")
    with tempfile.TemporaryDirectory() as directory:
        for name, change in BREAKS.items():
            Path(directory, "mine.py").write_text(correct.replace(*change), encoding="utf-8")
            results[name] = measure(ROOT, Path(directory, "mine.py"))
    first_s = next(iter(results.values()))[2]
    rows = [
        (name, passed, f"{taken_s:.1f}", f"{used_s:.1f}", f"{used_s / first_s:.2f}")
        for name, (passed, taken_s, used_s) in results.items()
    ]
    print(table(COLUMNS, rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.course", main))
