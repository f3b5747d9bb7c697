"""Describes the threads of simulated nodes. The verdict and the web page show the same descriptions.

The descriptions state facts without assigning blame, because a thread may have a good reason to wait or exit. Unusual
threads are listed first. Threads that only serve connections or talk to the registry are omitted, unless a lock is
involved.
"""

import ast
import traceback
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from types import CoroutineType, FrameType
from typing import NamedTuple

from course.checker.source import Source
from course.checker.story import listed
from course.checker.tasks import is_unwritten
from course.simulation import activity
from course.simulation.activity import Job, Wait
from course.simulation.probes import is_endless, name_in
from course.simulation.process import Process
from course.simulation.program import Line, is_of_program, program
from course.simulation.scheduler import Task, scheduler

SHOWN_MAX = 8
DETAILS_MAX = 3  # the maximum number of detail lines under one sentence
RECENT_S = 15.0  # longer than the 10 seconds that the checker waits before it gives up
JUST_NOW_S = 0.5
CARRIERS = ("<module>", "serve", "talk", "answer", "ask", "call")  # supplied functions that only relay a message
PERMANENT = ("replicate", "watch_leader", "stay_registered")  # the skeleton's threads that must never exit
STARTUP = {"start", "stay_registered"}  # the methods that start each permanent thread exactly once
VERBS = {
    "sleep": "is sleeping",
    "pause": "is paused",
    "_begin_round": "is spinning in a loop that never waits",
    "join": "is waiting for another thread",
    "result": "is waiting for another thread",
    "readinto": "is waiting for the network",
    "recv": "is waiting for the network",
    "connect": "is waiting for the network",
    "accept": "",
    "serve_forever": "",
    "run_forever": "",
}
"""Maps a library function to the description of a thread that is inside it. An empty string marks an idle server."""

UNUSUAL, BLOCKED, ORDINARY, MINOR = range(4)  # MINOR facts are omitted if any fact is UNUSUAL


class _Fact(NamedTuple):
    rank: int
    function: str
    state: str
    argument: str = ""
    source: str = ""
    values: str = ""


def describe(processes: Iterable[Process]) -> list[str]:
    """Return one description for each group of threads that are doing the same thing."""
    nodes = _nodes_among(processes)
    groups: dict[tuple[int, str, str], list[tuple[str, _Fact]]] = {}
    for node in nodes:
        for fact in (*_present(node), *_past(node), *_unstarted(nodes)):
            groups.setdefault(fact[:3], []).append((node.name, fact))
    is_calm = all(rank != UNUSUAL for rank, _, _ in groups)
    texts = [_in_words(groups[key]) for key in sorted(groups) if is_calm or key[0] != MINOR]
    return texts if len(texts) <= SHOWN_MAX + 1 else [*texts[:SHOWN_MAX], f"… and {len(texts) - SHOWN_MAX} more."]


def lost_threads(processes: Iterable[Process]) -> dict[str, str]:
    """Describe each thread that exited but should run for as long as its node does. The keys are method names."""
    return {
        job.function: f"`{job.function}` {job.ending}, and nothing started its thread again. It must loop for as "
        "long as the node runs. To skip the rest of a round, use `continue`. Fix this first."
        for node in _nodes_among(processes)
        for job in _ended(node)
        if _is_permanent(job.function) and not job.has_failed
    }


def _nodes_among(processes: Iterable[Process]) -> list[Process]:
    return [one for one in processes if one.name != "registry" and one.poll() is None]


def _in_words(group: list[tuple[str, _Fact]]) -> str:
    nodes, first = sorted({node for node, _ in group}), group[0][1]
    arguments = sorted({fact.argument for _, fact in group} - {""})
    which = f" ({len(group)} threads)" if len(group) > len(nodes) else ""
    if len(nodes) == 1 and len(arguments) == len(group) <= activity.KEYS_MAX:
        which = f" (for {listed(arguments)})"
    elif which and len({fact.argument for _, fact in group}) == len(arguments) == 1:
        which = f" ({len(group)} threads, all for {arguments[0]})"
    values = {fact.values: node + (fact.argument and f", for {fact.argument}") for node, fact in group if fact.values}
    details = [f"{who}: {text}" if len(values) > 1 else text for text, who in values.items()]
    details.sort(key=len, reverse=True)  # leaders first: their conditions evaluate more operands than a follower's
    sentence = f"{', '.join(nodes)}: `{first.function}`{which} {first.state}{':' if first.source else '.'}"
    return "\n".join(filter(None, [sentence, first.source and f"  {first.source}", *details[:DETAILS_MAX]]))


# --- running threads ------------------------------------------------------------------------------------------------


def _present(node: Process) -> Iterator[_Fact]:
    for task in node.tasks:
        if task.turn:
            yield from _waiting(node, [frame for frame, _ in traceback.walk_stack(task.frame())], task)
    for job in activity.notes[node].running.values():
        frames: list[FrameType] = []
        coroutine = job.coroutine
        while type(coroutine) is CoroutineType and coroutine.cr_frame:
            frames.insert(0, coroutine.cr_frame)
            coroutine = coroutine.cr_await
        if frames and not job.coroutine.cr_running:  # a running coroutine is already covered by its thread's stack
            yield from _waiting(node, frames, None)


def _waiting(node: Process, frames: list[FrameType], task: Task | None) -> Iterator[_Fact]:
    """Describe a waiting thread or coroutine.

    `frames` starts at the innermost call. For a coroutine, `task` is None.
    """
    own = [frame for frame in frames if is_of_program(frame) and not frame.f_code.co_name.startswith("<")]
    if not own:  # an idle pool worker or a timer
        return
    library = [frame.f_code.co_name for frame in frames[: frames.index(own[0])] if not is_of_program(frame)]
    verb = next((VERBS[name] for name in library if name in VERBS), "is waiting")
    lines = list(map(Line.of, own))
    telling = [line for line in lines if line.function not in CARRIERS]
    line, *callers = telling or lines[:1]
    job = activity.notes[node].running.get(id(own[-1]), Job(""))
    place = line.place() + "".join(f", called from `{one.function}` at {one.place()}" for one in callers[:2])
    rank, state, values = ORDINARY, f"{verb} at {place}", ""
    if task and task.wanted_lock and task.wanted_lock.locked():
        rank, state = BLOCKED, f"is blocked at {place}, on {_wanted_lock(task)}"
    elif task and (wait := activity.waits.get(task)):
        values = _last_check(wait)
        if wait.timeout_s is None:
            state += ", with no timeout"
            values += "" if wait.was_notified else " No `notify` has come during this wait."
    if task and task.locks and (taken := task.locks[0].taken()):
        rank = UNUSUAL
        if task.wanted_lock not in task.locks:
            state += f", while holding {_lock_from(taken)}"
    if rank != ORDINARY or (verb and telling and line.function != "stay_registered"):
        yield _Fact(rank, line.function, state, job.argument, line.source(), values)


def _wanted_lock(task: Task) -> str:
    lock = task.wanted_lock
    remark = " in the same thread" if lock.holder is task else " and never released" if lock.holder.is_done else ""
    return _lock_from(taken) + remark if (taken := lock.taken()) else "a lock"


def _lock_from(line: Line) -> str:
    return f"the lock that `{line.function}` took at {line.place()}"


def _last_check(wait: Wait) -> str:
    return f"At its last check, {wait.seen() or f'the condition was {wait.is_met}'}."


# --- past events, and threads that never started --------------------------------------------------------------------


def _past(node: Process) -> Iterator[_Fact]:
    notes, since = activity.notes[node], scheduler.now - RECENT_S
    for job in _ended(node):
        rank = ORDINARY if _has_a_loop(job.function) or job.ended_at > scheduler.now - JUST_NOW_S else MINOR
        if job.has_failed or _is_permanent(job.function):
            rank = UNUSUAL
        yield _Fact(rank, job.function, job.ending + (job.reason and f", because {job.reason}"), job.argument)
    for line, wait in notes.timeouts.items():
        if wait.ended_at > since and not _is_a_timer(wait, node):
            state = f"timed out after {round(wait.timeout_s or 0, 2):g} s at {line.place()}"
            missed = " The condition had become true, but no `notify` woke the thread." * wait.is_met
            yield _Fact(UNUSUAL, line.function, state, "", line.source(), _last_check(wait) + missed)
    held = [lock.taken() for task in node.tasks for lock in task.locks]
    for taken, (lines, at) in notes.holds.items():
        if at > since and taken not in held:
            line = next((line for line in lines if line.function not in CARRIERS), lines[0])
            state = f"waited earlier at {line.place()}, while holding {_lock_from(taken)}"
            yield _Fact(UNUSUAL, line.function, state, "", line.source())


def _is_a_timer(wait: Wait, node: Process) -> bool:
    """Return whether a wait is in a thread's main loop, such as the heartbeat loop, where timeouts are routine."""
    notes = activity.notes[node]
    jobs = {job.function for job in (*notes.running.values(), *notes.ended.values())}
    return wait.line.function in jobs and _has_a_loop(wait.line.function)


def _ended(node: Process) -> Iterator[Job]:
    """Yield the jobs that have exited and have not been restarted."""
    notes = activity.notes[node]
    running = {(job.function, job.argument) for job in notes.running.values()}
    for key, job in notes.ended.items():
        if key not in running and job.function not in CARRIERS and not _is_a_todo(job.function):
            yield job


def _unstarted(nodes: Collection[Process]) -> Iterator[_Fact]:
    for name in _expected_threads():
        if not any(name in activity.notes[node].begun for node in nodes):
            yield _Fact(
                UNUSUAL if _is_permanent(name) else ORDINARY if _has_a_loop(name) else MINOR,
                name,
                "has never been started",
            )


# --- source analysis ------------------------------------------------------------------------------------------------


@cache
def _source() -> Source:
    return Source(program.path)


@cache
def _has_a_loop(name: str) -> bool:
    return any(one.function == name and one.text.startswith("while ") for one in program.statements)


@cache
def _is_a_todo(name: str) -> bool:
    return name in _source().methods and is_unwritten(_source(), name)


@cache
def _is_permanent(name: str) -> bool:
    """Return whether this method's thread must run for as long as the node does.

    That is true only if the thread is started once, at startup. A different design may start a new `replicate` in each
    term and correctly let the old one exit.
    """
    users = {user for user, method in _source().methods.items() if name in map(name_in, ast.walk(method))}
    return name in PERMANENT and name in _source().methods and users <= STARTUP


@cache
def _expected_threads() -> list[str]:
    """Return the methods that loop forever or are a thread's target. `join` is excluded, as only new nodes run it."""
    source = _source()
    keywords = [node for node in ast.walk(source.tree) if isinstance(node, ast.keyword)]
    targets = {name_in(keyword.value) for keyword in keywords if keyword.arg == "target"}
    names = [name for name, method in source.methods.items() if name in targets or is_endless(method)]
    return [name for name in names if name != "join" and not _is_a_todo(name)]
