"""Repeats a run that has met a `breakpoint()`, this time with pdb on the terminal.

The verdict comes from the first run, so nothing that the student types can change it. A random schedule is repeated in
its shrunk form, which is the one that the story tells.
"""

import importlib
import sys
import textwrap
from collections.abc import Collection
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from course.checker.machine import environment
from course.checker.output import STEP
from course.checker.processes import Processes
from course.checker.scenario import Record, Scenario
from course.checker.story import Story
from course.measuring.budget import Budget
from course.measuring.lab import measure
from course.runners.attempt import attempt_in_simulation
from course.schedules.run import Job
from course.schedules.search import is_random
from course.simulation.simulator import Simulator
from course.simulation.unsimulated import Unsimulated
from course.simulation.worker import Died

WELCOME = """
Stopped at breakpoint(). Time stands still on all nodes.
`p self.term` prints a value, `n` runs one line, `c` continues, and `q` shows the verdict. `help` lists all commands.
"""


def debug(program: str, version: str, scenario: Scenario, record: Record) -> None:
    """Pass prompts and commands back and forth until the run or the input ends."""
    if sys.stdout.isatty():
        with suppress(ImportError):
            importlib.import_module("readline")  # gives `input` its history
    seed = record.seed or 0
    job = Job(scenario, version, seed, record.actions)
    with closing(
        Simulator(program, [__name__, "course.runners.stages", "course.simulation.debugger"], environment())
    ) as simulator:
        try:
            prompt = simulator.run(partial(_repeat, job, record.skipped), seed)
            if prompt:
                print(WELCOME)
            while prompt:
                text, newline, question = prompt.rpartition("\n")
                print(text, end=newline)
                prompt = simulator.resume(input(question))
        except EOFError:
            print()
        except Died as death:
            print(f"The debugger exited. {death}")
        except Unsimulated as thing:
            print(f"The debugger exited because the checker can't simulate {thing}.")


def _repeat(job: Job, skipped: Collection[int], directory: Path) -> str | None:
    """Each prompt leaves as a result of this job, and the last result is None."""
    from course.simulation import debugger  # only the worker needs pdb

    console = debugger.attach()

    def show_steps(processes: Processes) -> None:
        processes.story = Story(lambda step: console.add_news(textwrap.indent(step, STEP)))

    if is_random(job.scenario):
        job(directory)
    elif isinstance(job.scenario, Budget):
        measure(job.scenario.situation, directory)
    else:
        attempt_in_simulation(job.scenario, job.version, directory, show_steps, skipped)
    return None
