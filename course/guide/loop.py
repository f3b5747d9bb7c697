"""The guide's event loop. It waits for a key, a save, or a message from the background, and redraws the screen."""

import os
import select
from dataclasses import replace
from functools import partial
from typing import Literal

from course import hint
from course.guide import background, browser, checkpoints, reset, screens, solutions
from course.guide.background import Background
from course.guide.checking import Rerun, Verdict, judge
from course.guide.lessons import LESSONS, Lesson
from course.guide.terminal import Terminal, wrap
from course.guide.watching import Fingerprint, fingerprint
from course.guide.workspace import Workspace

ROOMY_HEIGHT = screens.ROOMY_ROWS + 5  # with the title, a blank row, the rule, the status and the keys
POLL_S = 0.05
SETTLE_S = 0.02  # an editor may save in several steps, so the files must stay unchanged for this long
CONFIRMATION = "yes"  # a single key won't do: "try", typed into the wrong window, would reset the file

View = Literal["welcome", "question", "task", "hints", "details", "solutions", "list", "confirmation", "reset"]


class Guide:
    """The state behind the screen. At most one check runs, and it is always about the latest save."""

    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._view: View = "welcome"
        self._position = 0  # the first visible row; in the list, the selected lesson
        self._height = 1  # the number of visible rows
        self._verdict = Verdict()
        self._last_failure: Rerun | None = None
        self._percent: int | None = None  # of the full check, once the first pass is over
        self._hint_counts: dict[str, int] = {}  # by lesson or planned failure
        self._files: Fingerprint = {}
        self._is_check_due = False
        self._jobs: dict[str, Background] = {}  # the "check" and the "page"
        self._due_page: list[str] | None = None  # its arguments, while the previous page still holds the port
        self._reset: reset.Reset | None = None  # that awaits confirmation
        self._answer = ""  # typed so far
        self._reset_text = ""  # the question, and later the result

    def run(self) -> None:
        """Guide the student until they quit."""
        try:
            with Terminal() as terminal:
                if not self._workspace.is_new:
                    self._enter(self._workspace.lesson)
                while True:
                    self._draw(terminal)
                    for key in self._wait(terminal):
                        if key == "q":
                            return
                        self._press(key)
        finally:
            for job in self._jobs.values():
                job.cancel()
            background.wait_for_all()

    # --- saves and verdicts ------------------------------------------------------------------------------------------

    def _wait(self, terminal: Terminal) -> list[str]:
        """Wait until the screen may need redrawing. Return the keys that were pressed."""
        size = terminal.size()
        while True:
            pipes = [job.messages.fileno() for job in self._jobs.values() if not job.messages.closed]
            ready = select.select([0, *pipes], [], [], SETTLE_S if self._is_check_due else POLL_S)[0]
            self._watch()  # first, so that a verdict on an older save is never shown
            self._start_page()
            messages = [message for job in self._jobs.values() for message in job.receive()]
            for message in messages:
                self._receive(message)
            if "check" in self._jobs and self._jobs["check"].messages.closed and not self._verdict.is_final:
                self._verdict = Verdict(problem="The check was killed. Press Enter to run it again.", is_final=True)
            if ready or messages or self._is_check_due or size != terminal.size() or terminal.is_blank():
                return terminal.read_keys() if 0 in ready else []

    def _watch(self) -> None:
        workspace = self._workspace
        if workspace.is_new:
            return
        if fingerprint(workspace.file) != self._files:
            workspace.notice = ""
            self._check_again()
        elif self._is_check_due:
            self._is_check_due = False
            self._jobs["check"] = Background(partial(judge, workspace.lesson, workspace.file, self._last_failure))

    def _check_again(self) -> None:
        self._cancel("check")
        self._files, self._is_check_due, self._percent = fingerprint(self._workspace.file), True, None
        self._verdict = Verdict() if self._verdict.is_finished else replace(self._verdict, is_final=False)
        self._show("task")

    def _cancel(self, name: str) -> None:
        if job := self._jobs.pop(name, None):
            job.cancel()

    def _receive(self, message: object) -> None:
        match message:
            case Verdict(rerun=None) if message.problem:  # the program could not run, so the task is still the same
                old = self._verdict
                self._verdict = replace(message, stage=old.stage, task=old.task, passed=old.passed)
            case Verdict():
                if not message.is_final:
                    message = replace(message, passed=self._verdict.passed)
                self._verdict, self._percent = message, 0
                self._last_failure = message.rerun or self._last_failure
                if message.is_final:
                    self._workspace.record(message.is_finished)
                if seen := self._files.get(self._workspace.file):
                    checkpoints.note(self._workspace, message, seen[1])
            case browser.Page(port, notice):
                self._workspace.keep_port(port)
                self._workspace.notice = notice
            case int():
                self._percent = message
            case str():
                self._workspace.notice = message
            case RuntimeError():
                self._verdict = Verdict(problem=f"The course's own code failed:\n{message}", is_final=True)

    def _enter(self, lesson: Lesson) -> None:
        self._workspace.enter(lesson)
        self._verdict, self._last_failure = Verdict(), None
        self._check_again()
        if self._workspace.needs_prediction():
            self._show("question")

    # --- keys --------------------------------------------------------------------------------------------------------

    def _press(self, key: str) -> None:
        workspace = self._workspace
        moves = {"up": -1, "down": 1, "page up": -self._height, " ": self._height}
        if key in moves:
            self._position = max(0, self._position + moves[key])
            if self._view == "list":
                self._position = min(self._position, len(LESSONS) - 1)
            return
        workspace.notice = ""
        match self._view, key:
            case "question", _ if key != "enter":  # the letters of a typed answer are not commands
                workspace.notice = "There's no need to type your answer. Just press Enter."
            case "confirmation", _:
                self._confirm(key)
            case _, "paste":
                workspace.notice = "This window takes single keys. Run commands in another terminal."
            case _, "o":
                self._open_page()
            case "list", "enter":
                self._enter(list(LESSONS.values())[self._position])
            case (
                ("list", "l") | ("details", "d") | ("question" | "hints" | "details" | "reset", "enter") | (_, "escape")
            ):
                self._show("welcome" if workspace.is_new else "task")
            case "solutions", "s" | "enter":
                self._show("task")
            case _, "l":
                self._show("list")
            case "welcome", "enter" | "r":
                self._enter(workspace.choose("raft") if key == "r" else workspace.lesson)
            case "welcome" | "list", _:
                pass
            case _, "enter" if not os.path.exists(workspace.file):
                workspace.forget_own_file()
                self._enter(workspace.lesson)
            case _, "enter":
                self._check_again()
            case _, "h":  # coming back to the hints after a save doesn't reveal another one
                name = (self._verdict.planned or self._topic()).name
                self._hint_counts[name] = self._hint_counts.get(name, 1) + (self._view == "hints")
                self._show("hints")
            case _, "w" if self._verdict.discovered:
                names = [f"--only={one.name}" for one in self._verdict.discovered]
                self._serve([str(workspace.file.absolute()), "--check", "raft", *names])
            case _, "d":
                self._show("details")
            case _, "n":
                self._move_on()
            case _, "s" if solutions.is_available(self._verdict):
                self._show("solutions")
            case _, "s" if hint.HAS_SOLUTIONS:
                workspace.notice = "A task's sample solution appears once the task has passed and the check has ended."
            case _, "r":
                self._offer_reset()

    def _show(self, view: View) -> None:
        self._view = view
        self._position = list(LESSONS).index(self._workspace.lesson.name) if view == "list" else 0

    def _topic(self) -> Lesson:
        return LESSONS.get(self._verdict.stage, self._workspace.lesson)

    def _move_on(self) -> None:
        workspace = self._workspace
        if not (following := workspace.following()):
            self._show("list")
            return
        if workspace.lesson.name not in workspace.finished:
            workspace.notice = f"Skipped {workspace.lesson.title}. Press l to go back."
        self._enter(following)

    def _offer_reset(self) -> None:
        try:
            self._reset = reset.plan(self._workspace)
        except reset.Refused as refusal:
            self._workspace.notice = str(refusal)
            return
        self._answer, self._reset_text = "", reset.question(self._workspace, self._reset)
        self._show("confirmation")

    def _confirm(self, key: str) -> None:
        """Take a key of the answer. Anything but the next letter, or Enter after the last, cancels the reset."""
        if CONFIRMATION.startswith(self._answer + key):
            self._answer += key
            return
        self._show("task")
        if not (self._reset and self._answer == CONFIRMATION and key == "enter"):
            self._workspace.notice = "Nothing was reset." + " Type the answer; a paste is ignored." * (key == "paste")
            return
        try:
            self._reset_text = reset.carry_out(self._workspace, self._reset)
        except reset.Refused as refusal:
            self._workspace.notice = str(refusal)
            return
        self._verdict, self._last_failure = Verdict(), None
        self._check_again()
        self._show("reset")

    def _open_page(self) -> None:
        workspace, lesson, rerun = self._workspace, self._workspace.lesson, self._verdict.rerun
        file = str(workspace.file.absolute())
        if workspace.is_new:
            arguments = []
        elif rerun:
            arguments = [file, "--check", lesson.version, "--only", rerun.scenario, "--seed", str(rerun.seed)]
        elif self._verdict.is_finished and (lesson.is_stage or lesson.exercise.puzzle):
            arguments = [lesson.exercise.puzzle or file]
        else:
            workspace.notice = "No scenario has failed so far."
            return
        self._serve(arguments)

    def _serve(self, arguments: list[str]) -> None:
        if "page" in self._jobs:
            self._jobs["page"].cancel()
        self._workspace.notice, self._due_page = "Preparing the page…", arguments

    def _start_page(self) -> None:
        if self._due_page is not None and ("page" not in self._jobs or self._jobs["page"].has_ended()):
            self._jobs["page"] = Background(partial(browser.serve, self._due_page, self._workspace.port))
            self._due_page = None

    # --- the screen --------------------------------------------------------------------------------------------------

    def _text(self, width: int) -> str:
        workspace, verdict = self._workspace, self._verdict
        match self._view:
            case "welcome":
                return screens.WELCOME
            case "question":
                question = f"Predict: {workspace.lesson.exercise.question}"
                verdict = Verdict(notes=[question, "Answer out loud, then press Enter."])
            case "hints":
                count = self._hint_counts.get((verdict.planned or self._topic()).name, 1)
                return screens.hints(self._topic(), count, verdict.planned)
            case "details":
                return verdict.details or verdict.problem or "The check is still running."
            case "solutions" if solutions.is_available(verdict):  # the next verdict may withdraw them
                return solutions.text(workspace.lesson, verdict, width)
            case "confirmation":
                return f"{self._reset_text}\n\nType {CONFIRMATION} and press Enter: {self._answer}"
            case "reset":
                return self._reset_text
            case "list":
                return screens.progress(workspace, self._position)
        text = screens.task(workspace, verdict, width, self._height)
        return f"{text}\n\n{screens.onward(workspace)}" if verdict.is_finished else text

    def _footer(self) -> tuple[str, str]:
        """The status of the check, and the keys."""
        verdict = self._verdict
        if self._view == "welcome":
            return "", "l list   q quit"
        if self._view == "question":
            return "", "Enter see what happens   q quit"
        if self._view == "list":
            return "", "↑↓ select   Enter go there   Esc back   q quit"
        if self._view == "confirmation":
            return "", "Esc cancel   q quit"
        if self._view == "reset":
            return "", "Enter continue   q quit"
        status = "Checking…" if self._percent is None else f"Running the other scenarios… {self._percent}%"
        if verdict.is_final:
            status = f"{verdict.score} Save to check again."
        keys = [
            "Esc back" * (self._view != "task"),
            "h hint",
            "o browser" if verdict.is_finished else "o open failure",
            "d details",
            "s solution" * solutions.is_available(verdict),
            "r reset" * (self._view == "task"),
            "l list",
            "n next" if self._workspace.lesson.name in self._workspace.finished else "n skip",
            "q quit",
        ]
        return status.strip(), "  ".join(filter(None, keys))

    def _draw(self, terminal: Terminal) -> None:
        workspace, (width, height) = self._workspace, terminal.size()
        status, keys = self._footer()
        is_cramped = height < ROOMY_HEIGHT  # then the status moves into the rule, and the text starts below the title
        margin = [] if is_cramped else [""]
        footer = wrap("\n".join(filter(None, [workspace.notice, "" if is_cramped else status, keys])), width)
        self._height = max(1, height - len(margin) - len(footer) - 2)  # the title and the rule
        text = self._text(width)
        if self._view == "list":
            rows = [row[: width - 1] for row in text.split("\n")]
            top = max(0, min(self._position - self._height // 2, len(rows) - self._height))
        else:
            rows = wrap(text, width)
            if is_cramped and self._view in ("welcome", "question", "task"):
                rows = list(filter(None, rows))
            top = self._position = max(0, min(self._position, len(rows) - self._height))
        visible = (rows[top:] + [""] * self._height)[: self._height]
        labels = ["↓ or Space for more" * (len(rows) > top + self._height), status * is_cramped]
        rule = "".join(f"── {label} " for label in labels if label).ljust(width, "─")[: width - 1]
        title = screens.WELCOME_TITLE if workspace.is_new else screens.title(workspace.lesson, self._verdict)
        terminal.draw(
            f" {title}  {workspace.summary():>{max(1, width - len(title) - 4)}}", [*margin, *visible, rule, *footer]
        )
