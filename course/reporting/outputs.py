"""Shows the last lines that the program printed in a scenario, and saves its output and files."""

import re
import shutil
import tempfile
from pathlib import Path

from course.checker.launch import THREAD_HAS_CRASHED
from course.checker.output import STEP, TRACEBACK
from course.checker.raft_peers import RaftPeersAndDisk
from course.checker.scenario import Record, needs
from course.runners.results import Result
from course.simulation.breakpoints import SKIPPED

LINES_SHOWN = 12  # shared among the processes
LINE_LENGTH_MAX = 200
DATA_DIRECTORY = "course-data"  # of the skeleton. A file elsewhere is probably for debugging

_NOT_THE_STUDENTS = (
    rf"{re.escape(STEP)}.*\n",
    re.escape(SKIPPED),
    re.escape(THREAD_HAS_CRASHED),
    r"^ddb 1\.0: (?:.*\n)*?(?=server )",  # the greeting of the first program
    r"^\w+ +[\d.]+:\d+ +pid \d+\n",  # a process listens
)


def has_met_a_breakpoint(record: Record) -> bool:
    """Whether a process has skipped a `breakpoint()`."""
    return any(SKIPPED in text for text in record.output.values())


def has_debugging_output(result: Result) -> bool:
    """Whether the program has printed or logged something of its own."""
    if issubclass(needs(result.scenario), RaftPeersAndDisk):  # a correct node complains when the check breaks its disk
        return False
    return bool(printed(result)) or any(DATA_DIRECTORY not in Path(name).parts for name in result.record.files)


def printed(result: Result) -> str:
    """The last lines of each process, with its name. It leaves out what the failure itself shows."""
    failure, lines_of = result.failure, {}
    for name, text in result.record.output.items():
        text = re.sub("|".join(_NOT_THE_STUDENTS), "", text, flags=re.MULTILINE)
        if failure and (failure.crash or failure.logged_errors):
            text = TRACEBACK.sub("", text)
        if text.strip():
            lines_of[name] = text.strip("\n").splitlines()
    shown = []
    for name, lines in lines_of.items():
        count = LINES_SHOWN // len(lines_of)
        if len(lines) > count + 1:
            lines = [f"… {len(lines) - count} earlier lines", *lines[-count:]]
        shown += [f"  {name}: {line[:LINE_LENGTH_MAX]}{'…' * (len(line) > LINE_LENGTH_MAX)}" for line in lines]
    return "\n".join(shown)


def keep(program: str, result: Result) -> str:
    """Write the output and the files into a directory beside the program. Return a sentence that names it."""
    directory = Path(program).with_name(f"{Path(program).stem}-output") / result.name
    try:
        _write(directory, result.record)
    except OSError:
        try:
            _write(directory := Path(tempfile.mkdtemp(prefix="course-output-")), result.record)
        except OSError as error:
            return f"Can't save the output: {error.strerror}."
    if directory.is_relative_to(Path.cwd()):
        directory = directory.relative_to(Path.cwd())
    sentence = f"The output of each process is in {directory}/"
    return (
        f"{sentence}\nThe files that the program wrote are in {directory}/files/" if result.record.files else sentence
    )


def _write(directory: Path, record: Record) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in record.output.items():
        (directory / f"{name}.txt").write_text(text, encoding="utf-8")
    shutil.rmtree(directory / "files", ignore_errors=True)  # of the last run, which would pass for this one's
    for name, content in record.files.items():
        path = directory / "files" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
