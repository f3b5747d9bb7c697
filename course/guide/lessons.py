"""The path through the course. An exercise on a finished Raft comes after the stages that it would give away."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from course import bug, skeleton
from course.guide.exercises import BUGS, BUILDS, THREADS, Exercise
from course.runners.stages import STAGES, Groups, groups_of, stages_up_to

RAFT_FILE = "mine.py"


@dataclass(frozen=True)
class Lesson:
    """An exercise or a Raft stage."""

    name: str  # saved in the student's progress, so it must never change
    chapter: str
    title: str
    exercise: Exercise
    pages: tuple[str, ...]  # under docs/course/. The last one describes the task
    file: str
    template: Callable[[], str]  # the file's first content
    version: str  # as `course.check` takes it
    groups: Groups

    @property
    def is_stage(self) -> bool:
        """Whether the student works on their own Raft."""
        return self.name in STAGES


def _chapter(version: str) -> list[Lesson]:
    """The exercises of a chapter. A handout has none after 3.0."""
    number = version.replace(".", "_")
    program = skeleton.PROGRAM.with_name(f"v{number}.py")
    kinds = [
        ("build", BUILDS, f"build_{number}.py", partial(program.read_text, "utf-8")),
        ("bug", BUGS, f"buggy_{number}.py", partial(bug.buggy, version)),
    ]
    return [
        Lesson(
            name=f"{version}-{kind}",
            chapter=version,
            title=f"Chapter {version}: {exercises[version].title}",
            exercise=exercises[version],
            pages=(f"v{number}.md",),
            file=file,
            template=template,
            version=version,
            groups=groups_of(version, extension=kind == "build"),
        )
        for kind, exercises, file, template in kinds
        if version in exercises
    ]


def _threads(name: str) -> Lesson:
    exercise = THREADS[name]
    return Lesson(
        name=name,
        chapter="threads",
        title=f"Threads: {exercise.title}",
        exercise=exercise,
        pages=("threads.md",),
        file=f"{name}.py",
        template=partial(bug.buggy, name),
        version=name,
        groups=groups_of(name),
    )


def _stage(name: str, chapter: str, *pages: str, task: str = "", function: str = "") -> Lesson:
    """Most stages need no `task`, because course/checker/tasks.py has one for each of their methods."""
    return Lesson(
        name=name,
        chapter=chapter,
        title=f"Raft, stage {list(STAGES).index(name) + 1}: {name}",
        exercise=Exercise(name, task, function, hints=()),
        pages=pages,
        file=RAFT_FILE,
        template=skeleton.blank,
        version="raft",
        groups=stages_up_to(name),
    )


_PATH = [
    *_chapter("1.0"),
    *map(_threads, THREADS),
    *_chapter("2.0"),
    *_chapter("2.1"),
    *_chapter("2.2"),
    *_chapter("3.0"),
    _stage("voting", "3.1", "v3_1.md#the-idea", "write.md#get-started", "write.md#stage-1-voting"),
    _stage("appending", "3.1", "write.md#stage-2-appending"),
    _stage("committing", "3.1", "write.md#stage-3-committing"),
    _stage("saving", "3.2", "v3_2.md#the-idea", "write.md#stage-4-saving"),
    _stage(
        "reading",
        "3.1",
        "write.md#an-optional-fifth-stage-reading",
        task="This stage is optional. A read must see every acknowledged write, but a follower can lag. Start with the "
        "obvious version: only the leader calls `read`. A follower passes `get` on with `self.ask`, and fails with "
        "`no_leader` if there is no reply.",
        function="answer",
    ),
    *_chapter("3.1"),
    *_chapter("3.2"),
    _stage("sessions", "3.3", "v3_3.md#the-idea", "finish.md#stage-6-sessions"),
    *_chapter("3.3"),
    _stage("snapshots", "3.4", "v3_4.md#the-idea", "finish.md#stage-7-snapshots"),
    *_chapter("3.4"),
    _stage("members", "3.5", "v3_5.md#the-idea", "finish.md#stage-8-members"),
    *_chapter("3.5"),
    _stage(
        "speed",
        "speed",
        "speed.md",
        task="This stage is optional. Meet the budgets for time, messages and fsyncs by backing up a whole term at "
        "once and adding group commit. Press d to see all your measurements.",
        function="replicate",
    ),
]
LESSONS = {lesson.name: lesson for lesson in _PATH}
