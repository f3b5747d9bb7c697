"""Grade a student's Raft on Gradescope. docs/course/teaching.md explains how to upload this.

    python3.15 grade.py SUBMISSION_DIRECTORY RESULTS_FILE

The handout's `course` directory must be next to this file. Each stage is checked in its own process, so a program
that runs out of time or memory keeps the stages that it has passed. This needs Linux.
"""

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

POINTS = {"voting": 25, "appending": 25, "committing": 25, "saving": 25}
PROGRAM = "mine.py"
TIME_S_MAX = 540  # for all stages; Gradescope's default limit is 600
MEMORY_MB_MAX = 500  # for all processes of the check; Gradescope's default limit is 768
POLL_S = 0.05
OUTPUT_CHARACTERS_MAX = 20_000
STOPPED = "The grader stopped early. Please tell your instructor."


class NotPassed(Exception):
    """The message tells the student why a stage gets no points."""


def find_program(submission: Path) -> Path:
    """The topmost file named PROGRAM, or else the only Python file. Raises NotPassed."""
    files = [path for path in submission.rglob("[!.]*.py") if path.is_file()]  # macOS adds ._mine.py to a zip
    named = [path for path in files if path.name == PROGRAM]
    topmost = [path for path in named if len(path.parts) == min(len(other.parts) for other in named)]
    if len(candidates := topmost or files) != 1:
        found = ", ".join(sorted(str(path.relative_to(submission)) for path in candidates)) or "no Python file"
        raise NotPassed(f"Submit exactly one file named {PROGRAM}. Your submission has {found}.")
    return candidates[0].resolve()


def memory_mb(session: int) -> float:
    """The memory that the processes of a session really use. `ulimit` would count the unused stack of each thread."""
    pages = 0
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # the process has just ended
            if os.getsid(int(pid)) == session:
                _, resident, shared, *_ = Path(f"/proc/{pid}/statm").read_text().split()
                pages += int(resident) - int(shared)
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def wait_within_limits(check: subprocess.Popen[bytes], deadline: float) -> str:
    """The output of a check. Raises NotPassed."""
    while time.monotonic() < deadline:
        with suppress(subprocess.TimeoutExpired):
            return check.communicate(timeout=POLL_S)[0].decode(errors="replace")
        if memory_mb(check.pid) > MEMORY_MB_MAX:
            raise NotPassed(f"The check of your program needed more than {MEMORY_MB_MAX} MB of memory.")
    raise NotPassed(f"Time ran out. All stages together may take {TIME_S_MAX} seconds.")


def check_stage(stage: str, program: Path, deadline: float) -> None:
    """Raises NotPassed."""
    command = [sys.executable, "-X", "utf8", str(Path(__file__).with_name("check_stage.py")), stage, str(program)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as check:
        try:
            output = wait_within_limits(check, deadline)
        finally:
            check.kill()  # its other processes end with it
    if check.returncode != 0:
        raise NotPassed(output[-OUTPUT_CHARACTERS_MAX:] or STOPPED)


def write_results(results: Path, failures: dict[str, str | None]) -> None:
    """Write Gradescope's results.json, with one test for each stage."""
    tests = [
        {"name": stage, "score": 0 if failure else POINTS[stage], "max_score": POINTS[stage], "output": failure or ""}
        for stage, failure in failures.items()
    ]
    results.write_text(json.dumps({"tests": tests}, indent=1))


def grade(submission: Path, results: Path) -> None:
    """Write the results at the start and after each stage, in case this process is killed."""
    deadline = time.monotonic() + TIME_S_MAX
    failures: dict[str, str | None] = dict.fromkeys(POINTS, STOPPED)
    write_results(results, failures)
    for stage in POINTS:
        try:
            check_stage(stage, find_program(submission), deadline)
            failures[stage] = None
        except NotPassed as reason:
            failures[stage] = str(reason)
        write_results(results, failures)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    grade(Path(sys.argv[1]), Path(sys.argv[2]))
