"""Virtual time: a list of events, and a baton.

Each simulated thread is a `Task`, and a real thread carries it. But only the task that holds the baton runs. When it
has to wait, it takes the earliest event from the list, sets the clock to the time of that event, and passes the baton
to the task that the event wakes. So computing takes no virtual time, and waiting takes no real time.

Invariants:
- One task runs at a time, so the simulation itself needs no locks.
- Events happen in the order of their times, and at equal times in the order in which they were added.
- A task of a killed process never gets the baton again. It runs no `finally`, just as after `kill -9`.

Apart from a little seeded jitter in timers, the scheduler chooses nothing. Others shape a run by adding events, and by
making a task or a message wait.
"""

import _thread
import contextvars
import heapq
import itertools
import random
import sys
from collections.abc import Callable, Sequence
from functools import cache
from math import inf
from types import FrameType
from typing import Any, NoReturn, TypeVar

OVERSLEEP_S = 1e-6  # a timeout ends so much late, so that no rounding makes it seem early
JITTER = 0.01  # the timers of a process are late by up to this share of their duration
JITTERED_S_MAX = 1.0  # a longer timer is no later than one of this duration

Found = TypeVar("Found")

_start_real_thread, _real_lock = _thread.start_new_thread, _thread.allocate_lock


@cache
def _draw(seed: str, second: int) -> float:
    return random.Random(f"{seed} {second}").random()


class Owner:
    """A group of tasks with a clock and random numbers of its own: a process, or the code that drives the run."""

    def __init__(self, name: str, seed: object) -> None:
        self.name = name
        self.random = random.Random(str(seed))
        self.ahead_s = 0.0  # of its clock
        self.tasks: list[Task] = []
        self.busy_tasks: list[Task] = []  # see loops.py; all that arrives for the process wakes them
        self.returncode: int | None = None
        self.parked: list[Task] | None = None  # while it is frozen: the tasks that would have run
        self._seed = str(seed)

    def lateness(self, at: float) -> float:
        """The share by which its timers are late. Without it, two nodes could stay in step forever.

        It changes each second, like the load of a machine. A new number for each timer would make shrinking harder,
        because removing one action would change all later timers.
        """
        return JITTER * _draw(self._seed, int(at))

    def enter(self) -> None:
        """One of its tasks is about to run."""


class Carrier:
    """A real thread. It carries one task after the other, because a new thread costs more than most tasks."""

    def __init__(self) -> None:
        self.ident = _thread.get_ident()
        self.baton = _real_lock()  # the thread sleeps on this lock until another one releases it
        self.baton.acquire()


class Task:
    """A simulated thread."""

    def __init__(self, owner: Owner, work: Callable[[], object], carrier: Carrier) -> None:
        self.owner = owner
        self.work = work
        self.carrier = carrier
        self.turn = 0  # grows when it runs, which voids the other events that would have woken it
        self.is_done = False
        self.joiners: list[Task] = []
        self.thread: Any = None  # see threads.py, also for the next two
        self.locks: list[Any] = []  # that it holds
        self.wanted_lock: Any = None
        self.rounds: dict[int, int] = {}  # by loop, since the task last waited; see loops.py
        self.busy_loop: int | None = None
        self.cause: object = None  # the label of the bytes that it has just read, or the cause of the task that woke it

    def frame(self) -> FrameType:
        """Its innermost call."""
        return sys._current_frames()[self.carrier.ident]


class Scheduler:
    """The clock, the events, and the task that runs."""

    def __init__(self) -> None:
        self.now = 0.0
        self.has_jitter = True
        self.driver = Owner("", 0)
        self.current = self._between_tasks = Task(self.driver, lambda: None, Carrier())
        self.abort: Callable[[BaseException], NoReturn]  # ends the run, and raises this in the one who asked for it
        self.suspend: Callable[[object], Any]  # hands that one a result, and returns the argument of its `resume`
        self.after_instant: Callable[[], object] | None = None  # is called before the clock moves, and must not wait
        self.before_waiting: Callable[[], object] | None = None  # is called in the task that passes the baton
        self.after_waiting_with_a_lock: Callable[[Task, float], object] = lambda task, waited_s: None
        self._events: list[tuple[float, int, Task | Callable[[], object], int]] = []
        self._numbers = itertools.count()
        self._idle: list[Carrier] = []

    def begin(self, work: Callable[[], object]) -> None:
        """Let the first task run. The caller stays outside the simulation."""
        self.spawn(self.driver, work)
        self._next_task().carrier.baton.release()

    def call_at(self, due_at: float, callback: Callable[[], object]) -> None:
        """Add an event that calls a function. The function must not wait."""
        heapq.heappush(self._events, (due_at, next(self._numbers), callback, 0))

    def next_event_at(self) -> float:
        """The time of the earliest event."""
        return self._events[0][0]

    def wake(self, tasks: Sequence[Task]) -> None:
        """Add an event for each task, at which it looks again whether its wait is over."""
        for task in tasks:
            if task.cause is None and task.wanted_lock is None:
                task.cause = self.current.cause
            heapq.heappush(self._events, (self.now, next(self._numbers), task, task.turn))

    def spawn(self, owner: Owner, work: Callable[[], object]) -> Task:
        """Add a task. It begins when the present one waits."""
        if self._idle:
            carrier = self._idle.pop()
        else:
            carrier = Carrier()
            carrier.ident = _start_real_thread(self._carry, (carrier,))
        task = Task(owner, work, carrier)
        owner.tasks.append(task)
        self.wake([task])
        return task

    def _carry(self, carrier: Carrier) -> None:
        carrier.baton.acquire()
        while True:
            task = self.current
            try:
                contextvars.Context().run(task.work)
            except BaseException as error:
                self.abort(error)
            del task.work, task.thread  # they may hold the last reference to a socket
            task.is_done = True
            task.owner.tasks.remove(task)
            self.wake(task.joiners)
            self._idle.append(carrier)
            self.pass_baton()

    # --- waiting -------------------------------------------------------------------------------------------------

    def wait(
        self, find: Callable[[], Found], timeout_s: float | None, *queues: list[Task], by_own_clock: bool = True
    ) -> Found:
        """Wait until `find` returns something true, or the time is up. A change wakes the tasks in one of `queues`."""
        task, began_at = self.current, self.now
        clock = task.owner if by_own_clock else self.driver
        if timeout_s and self.has_jitter and clock is not self.driver:
            timeout_s += min(timeout_s, JITTERED_S_MAX) * clock.lateness(self.now)
        due_at = inf if timeout_s is None else self.now + clock.ahead_s + timeout_s
        while not (found := find()) and self.now + clock.ahead_s < due_at:
            for queue in queues:
                queue.append(task)
            if task.wanted_lock is None:
                task.cause = None
            self.pass_baton(due_at - clock.ahead_s + OVERSLEEP_S)
            for queue in queues:
                queue.remove(task)
        if self.now > began_at:
            task.rounds.clear()
            task.busy_loop = None
            if task.locks:
                self.after_waiting_with_a_lock(task, self.now - began_at)
        return found

    def pause(self, duration_s: float) -> None:
        """Keep the present task from running, as an operating system may do at any moment."""
        due_at = self.now + duration_s
        while self.now < due_at:
            self.pass_baton(due_at)

    def pass_baton(self, due_at: float = inf) -> None:
        """Let others run, until somebody wakes the present task, or until `due_at`."""
        if self.before_waiting:
            self.before_waiting()
        task = self.current
        if due_at < inf:
            heapq.heappush(self._events, (due_at, next(self._numbers), task, task.turn))
        try:
            successor = self._next_task()
        except BaseException as error:  # it is none of the program's business
            self.abort(error)
        if successor.carrier is not task.carrier:
            successor.carrier.baton.release()
            task.carrier.baton.acquire()

    def _next_task(self) -> Task:
        """Let events happen until one wakes a task."""
        self.current = self._between_tasks
        while True:
            if self.after_instant and self.next_event_at() > self.now:
                self.after_instant()
            self.now, _, event, turn = heapq.heappop(self._events)
            if not isinstance(event, Task):
                event()
            elif turn == event.turn and event.owner.returncode is None:
                event.turn += 1
                if event.owner.parked is None:
                    self.current = event
                    event.owner.enter()
                    return event
                event.owner.parked.append(event)


scheduler = Scheduler()
"""There is one, because `time.sleep` takes no scheduler as an argument. Each run has a process of its own."""
