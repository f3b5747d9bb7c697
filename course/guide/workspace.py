"""The student's directory: their programs, which only a reset ever changes, and their progress."""

import json
import re
import shlex
from contextlib import suppress
from pathlib import Path

from course.check import Misuse
from course.checker.source import Source
from course.checker.tasks import TASKS, is_unwritten
from course.guide.files import create_file
from course.guide.lessons import LESSONS, Lesson
from course.guide.watching import fingerprint
from course.interpreter import python
from course.runners.stages import stages_before
from course.skeleton import PROGRAM

DIRECTORY = Path("my-course")
PROGRESS = DIRECTORY / "progress.json"


class Workspace:
    """Methods that change the progress also save it. If they can't, they set `notice` and continue."""

    def __init__(self) -> None:
        self.lesson = next(iter(LESSONS.values()))
        self.finished: set[str] = set()
        self.is_raft_only = False
        self.is_new = True
        self.notice = ""
        self.port = 0  # of the browser's page. It stays the same, so that an SSH tunnel keeps working
        self._own_files: dict[str, str] = {}  # by a lesson's file name: the path of the file to use instead
        try:
            saved = json.loads(PROGRESS.read_bytes())
            self.finished = set(map(str, saved["finished"]))
            self._own_files = {name: str(path) for name, path in saved["files"].items()}
            self.is_raft_only = bool(saved["raft_only"])
            self.lesson = LESSONS[saved["lesson"]]
            self.is_new = False
            if saved.get("port") in range(2**16):
                self.port = int(saved["port"])
        except FileNotFoundError, NotADirectoryError:
            pass
        except OSError, ValueError, LookupError, TypeError, AttributeError:
            self.notice = f"Can't read {PROGRESS}. Your programs are untouched; press l to choose where to continue."

    @property
    def file(self) -> Path:
        """The program to edit now."""
        return self._file_of(self.lesson)

    def _file_of(self, lesson: Lesson) -> Path:
        return Path(self._own_files.get(lesson.file, DIRECTORY / lesson.file))

    def enter(self, lesson: Lesson) -> None:
        """Switch to a lesson, and create its file if that is missing."""
        self.lesson, self.is_new = lesson, False
        if not lesson.is_stage and lesson.chapter != "threads":
            self.is_raft_only = False
            stages = {one.name for one in LESSONS.values() if one.is_stage and one.chapter == lesson.chapter}
            if stages - self.finished - {"reading"}:
                self.notice = "Spoilers: this exercise's file solves a Raft stage that you haven't finished."
        self._save()
        try:
            if lesson.file not in self._own_files:
                with suppress(FileExistsError):
                    create_file(self.file, lesson.template().encode())
        except OSError as error:
            self.notice = f"Can't create {self.file}: {error.strerror}."

    def adopt(self, file: Path) -> Lesson:
        """Use a program that the student already has. Return the lesson that it has reached. Raises Misuse."""
        lesson = _lesson_of(file, self.lesson)
        old = self._file_of(lesson)
        if old.exists() and not old.samefile(file):  # the earlier results are about another program
            self.notice = f"To switch back to your other file: {python()} -m course {shlex.quote(str(old))}"
            self.finished -= {name for name, one in LESSONS.items() if one.file == lesson.file}
        elif self.lesson.file == lesson.file:
            lesson = self.lesson
        self._own_files[lesson.file] = str(file)
        return lesson

    def forget_own_file(self) -> None:
        """Go back from an adopted program to the one in the guide's directory."""
        self._own_files.pop(self.lesson.file, None)

    def needs_prediction(self) -> bool:
        """Whether the lesson asks what its program will do, and the student hasn't changed that program yet."""
        with suppress(OSError):
            return bool(self.lesson.exercise.question) and self.file.read_bytes() == self.lesson.template().encode()
        return False

    def summary(self) -> str:
        """Such as "2 of 9 stages finished"."""
        route = {name for name, lesson in LESSONS.items() if lesson.is_stage or not self.is_raft_only}
        return f"{len(route & self.finished)} of {len(route)} {'stages ' if self.is_raft_only else ''}finished"

    def record(self, has_passed: bool) -> None:
        """Note the result of a full check. That of a stage includes the stages it builds on."""
        if has_passed:
            self.finished.update([self.lesson.name], stages_before(self.lesson.name) if self.lesson.is_stage else [])
        else:
            self.finished.discard(self.lesson.name)
        self._save()

    def keep_port(self, port: int) -> None:
        """Use this port for the next pages."""
        self.port = port
        if not self.is_new:  # saved progress would skip the welcome screen next time
            self._save()

    def choose(self, name: str) -> Lesson:
        """The place to continue in a lesson, a chapter, or "raft". Raises KeyError."""
        named = [one for one in LESSONS.values() if name in (one.name, one.chapter, one.version)]
        if not named:
            raise KeyError(name)
        self.is_raft_only |= name == "raft"
        if self.lesson in named and (name == "raft" or self.lesson.name not in self.finished):
            return self.lesson
        return min(named, key=lambda one: one.name in self.finished)

    def following(self) -> Lesson | None:
        """The next unfinished lesson on the student's route."""
        lessons = list(LESSONS.values())
        for one in lessons[lessons.index(self.lesson) + 1 :]:
            is_on_route = one.is_stage or one.chapter == "threads" or not self.is_raft_only
            if is_on_route and one.name not in self.finished:
                return one
        return None

    def _save(self) -> None:
        progress = {
            "lesson": self.lesson.name,
            "finished": sorted(self.finished),
            "raft_only": self.is_raft_only,
            "files": self._own_files,
            "port": self.port,
        }
        draft = PROGRESS.with_suffix(".tmp")
        try:
            DIRECTORY.mkdir(exist_ok=True)
            draft.write_text(json.dumps(progress, indent=1), encoding="utf-8")
            draft.replace(PROGRESS)
        except OSError as error:
            self.notice = f"Can't save your progress in {PROGRESS}: {error.strerror}."


def _lesson_of(file: Path, current: Lesson) -> Lesson:
    """Recognize an exercise by its file name or first line, and Raft by its votes. Raises Misuse."""
    if file.resolve().is_relative_to(PROGRAM.resolve().parent):
        raise Misuse(f"{file} belongs to the course. Make a copy, or run this without a file name to get one.")
    texts = [content for _, content in fingerprint(file).values()] if file.suffix == ".py" else []
    is_raft = any(re.search(rb"""["']vote["']""", text) for text in texts)
    exercises = [one for one in (current, *LESSONS.values()) if not one.is_stage]
    matches = [one for one in exercises if one.file == file.name]
    # A copy of a finished Raft counts as the student's own, unless they are doing its chapter's exercise.
    matches += [
        one
        for one in exercises
        if texts and (one is current or not is_raft) and one.template().partition("\n")[0].encode() in texts[0]
    ]
    if matches:
        return matches[0]
    if not is_raft:
        raise Misuse(f"{file} doesn't look like Raft or one of the exercises. Run this without a file name.")
    return _stage_of(file)


def _stage_of(file: Path) -> Lesson:
    """The last stage for which a new method is written."""
    source, reached = Source(str(file)), "voting"
    for stage in dict.fromkeys(task.stage for task in TASKS):
        methods = [task.method for task in TASKS if task.stage == stage and not task.word]
        if all(method not in source.methods or is_unwritten(source, method) for method in methods):
            break
        reached = stage
    return LESSONS[reached]
