"""Work through the course. This shows your next task, and checks it whenever you save.

python3 -m course            start, or continue where you left off
python3 -m course raft       go straight to writing Raft
python3 -m course NAME       jump to a chapter or stage, such as 2.1, threads or saving
python3 -m course mine.py    continue in a file that you already have

Your files and progress are in my-course/. Without a terminal, this prints the current task and exits.
"""

import io
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

if not __package__:
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    from course.interpreter import python

    sys.exit(f"Add -m, and run this in the directory that contains course/: {python()} -m course")

from course import check
from course.guide import screens, terminal
from course.guide.checking import Verdict, judge
from course.guide.lessons import LESSONS, RAFT_FILE, Lesson
from course.guide.loop import Guide
from course.guide.workspace import DIRECTORY, Workspace
from course.interpreter import python, with_python

NAMES = ["raft", *dict.fromkeys(one.name if one.is_stage else one.chapter for one in LESSONS.values())]
COMMANDS = ("check", "play", "skeleton", "hint", "bug", "handout")


def _starting_point(workspace: Workspace, name: str | None) -> Lesson | None:
    """The lesson that the command line asks for. None on a first start without one. Raises Misuse."""
    if name and os.path.isfile(name):
        return workspace.adopt(Path(name))
    if workspace.is_new and os.path.isfile(RAFT_FILE) and not os.path.exists(DIRECTORY / RAFT_FILE):
        with suppress(check.Misuse):  # it has nothing to do with the course
            workspace.lesson = workspace.adopt(Path(RAFT_FILE))
            workspace.notice = f"Found your {RAFT_FILE}, and will use it for {workspace.lesson.title}."
            workspace.is_new = False
    if name is None:
        return None if workspace.is_new else workspace.lesson
    if os.path.isfile(DIRECTORY / name):
        return workspace.adopt(DIRECTORY / name)
    if workspace.is_new and not workspace.notice:
        workspace.notice = "New to Raft? First open docs/course/intro.html in a browser."
    try:
        return workspace.choose(name.lower())
    except KeyError:
        raise check.Misuse(f"There is no file, chapter or stage named {name}.\nTry: {', '.join(NAMES)}.") from None


def _print_task(workspace: Workspace) -> bool:
    """Check the current lesson once. Return whether it is finished."""
    messages: list[object] = []
    judge(workspace.lesson, workspace.file, None, messages.append, only_final=True)
    [verdict] = [message for message in messages if isinstance(message, Verdict)]
    workspace.record(verdict.is_finished)
    parts = [screens.title(workspace.lesson, verdict), screens.task(workspace, verdict), verdict.score]
    print(*filter(None, parts), sep="\n\n", end="\n\n", flush=True)
    return verdict.is_finished


def main(arguments: list[str]) -> int:
    """Run the guide. Returns the exit code."""
    name = arguments[0] if arguments else None
    if name in COMMANDS:
        print(f"That command needs a dot: {python()} -m course.{name}")
        return 2
    if len(arguments) > 1 or (name or "").startswith("-"):
        print(with_python(__doc__))
        return 0 if name in ("-h", "--help") else 2
    workspace = Workspace()
    try:
        lesson = _starting_point(workspace, name)
    except (check.Misuse, OSError) as error:
        print(error)
        return 2
    if lesson or not terminal.is_available():
        workspace.enter(lesson or workspace.lesson)
    if terminal.is_available():
        farewell = f"To continue, run:\n  cd {shlex.quote(os.getcwd())} && {python()} -m course"
        with suppress(KeyboardInterrupt):
            Guide(workspace).run()
        print(farewell)
        return 0
    if os.path.exists(workspace.file) and _print_task(workspace) and (following := workspace.following()):
        workspace.enter(following)
        _print_task(workspace)
    if not os.path.exists(workspace.file):
        print(workspace.notice or f"{workspace.file} is missing. If you moved it, run: {python()} -m course NEW_PATH")
        return 2
    if workspace.notice:
        print(workspace.notice)
    print("Run this again after each edit. In a terminal, it checks each save and offers hints.")
    if not workspace.lesson.is_stage:
        print(f"To go straight to Raft: {python()} -m course raft")
    return 0


if __name__ == "__main__":
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")
    check.run_command(main)
