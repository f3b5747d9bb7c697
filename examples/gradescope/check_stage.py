"""Check one stage alone, as strictly as `course.check --strict`. grade.py runs this:

    python3.15 check_stage.py STAGE PROGRAM

The exit code is 0 if the stage passes. Otherwise, the output says why not.
"""

import shlex
import sys
from contextlib import closing
from pathlib import Path

from course.reporting.text import why_skipped
from course.runners.runner import Runner
from course.runners.stages import STAGES, in_running_order


def main(stage: str, program: str) -> int:
    """Stop at the first scenario that fails or is skipped. Returns the exit code."""
    runner = Runner(program, "3.2")  # the version that the skeleton is made from
    with closing(runner.run_all(in_running_order(STAGES[stage]))) as results:
        for scenario, failure in results:
            if failure or runner.records[scenario].is_skipped:
                print(failure or why_skipped(scenario, runner.records[scenario], runner.unsimulated))
                file = shlex.quote(Path(program).name)
                print(f"\nTry it yourself: python3 -m course.check raft {file} --only {scenario.__name__} --strict")
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
