"""A discrete-event scheduler that runs one thread at a time in virtual time.

Each simulated thread is a `Task`, which runs on a real thread. Only one task may run at a time; it is said to hold the
baton. When that task has to wait, it pops the earliest event from the queue, advances the clock to the event's time,
and passes the baton to the task that the event wakes. As a result, computation takes no virtual time, and waiting takes
no real time.

Invariants:
- One task runs at a time, so the simulation itself needs no locks.
- Events fire in time order. Events with the same time fire in the order in which they were added.
- A task of a killed process never runs again. Its `finally` blocks don't run, just as after `kill -9`.

Apart from a little seeded jitter in timers, the scheduler makes no choices. Other modules shape a run by adding events
and by delaying tasks or messages.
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
from typing import Any, NoReturn

OVERSLEEP_S = 1e-6  # added to every timeout, so that rounding errors never make it seem to expire early
JITTER = 0.01  # a process's timers fire late by up to this fraction of their duration
JITTERED_S_MAX = 1.0  # a longer timer gets only as much jitter as a timer of this duration


_start_real_thread, _real_lock = _thread.start_new_thread, _thread.allocate_lock


@cache
def _draw(seed: str, second: int) -> float:
    return random.Random(f"{seed} {second}").random()


class Owner:
    """A group of tasks with its own clock and random generator: a process, or the driver that controls the run."""

    def __init__(self, name: str, seed: object) -> None:
        self.name = name
        self.random = random.Random(str(seed))
        self.ahead_s = 0.0  # how far its clock is ahead of the scheduler's
        self.tasks: list[Task] = []
        self.busy_tasks: list[Task] = []  # tasks in a busy loop (see loops.py); any incoming data wakes them
        self.returncode: int | None = None
        self.parked: list[Task] | None = None  # the tasks that became runnable while the process was frozen
        self._seed = str(seed)

    def lateness(self, at: float) -> float:
        """Return the fraction by which this owner's timers fire late.

        Without this jitter, two nodes could stay in lockstep forever. The value changes once a second, like the load on
        a machine. Drawing a new value for each timer would make shrinking harder, because removing one action would
        change all later timers.
        """
        return JITTER * _draw(self._seed, int(at))

    def enter(self) -> None:
        """Prepare for one of this owner's tasks to run. `Process` overrides this."""


class Carrier:
    """A real thread that runs one task after another.

    It is reused because starting a thread costs more than most tasks.
    """

    def __init__(self) -> None:
        self.ident = _thread.get_ident()
        self.baton = _real_lock()  # the thread blocks on this lock until another thread releases it
        self.baton.acquire()


class Task:
    """A simulated thread."""

    def __init__(self, owner: Owner, work: Callable[[], object], carrier: Carrier) -> None:
        self.owner = owner
        self.work = work
        self.carrier = carrier
        self.turn = 0  # incremented each time the task runs, which invalidates its other pending wake-ups
        self.is_done = False
        self.joiners: list[Task] = []
        self.thread: Any = None  # threads.py maintains this attribute and the next two
        self.locks: list[Any] = []  # the locks that the task holds
        self.wanted_lock: Any = None
        self.rounds: dict[int, int] = {}  # iterations per loop since the task last waited; see loops.py
        self.busy_loop: int | None = None
        self.cause: object = None  # the label of the packet it just read, or else the `cause` of the task that woke it

    def frame(self) -> FrameType:
        """Return the task's innermost stack frame."""
        return sys._current_frames()[self.carrier.ident]


class Scheduler:
    """Keeps the virtual clock, the event queue and the currently running task."""

    def __init__(self) -> None:
        self.now = 0.0
        self.has_jitter = True
        self.driver = Owner("", 0)
        self.current = self._between_tasks = Task(self.driver, lambda: None, Carrier())
        self.abort: Callable[[BaseException], NoReturn]  # ends the run and raises the exception in the run's caller
        self.suspend: Callable[[object], Any]  # sends the caller a result; returns the argument of `resume`
        self.after_instant: Callable[[], object] | None = None  # called before the clock advances; must not wait
        self.before_waiting: Callable[[], object] | None = None  # called in a task just before it yields
        self.after_waiting_with_a_lock: Callable[[Task, float], object] = lambda task, waited_s: None
        self._events: list[tuple[float, int, Task | Callable[[], object], int]] = []
        self._numbers = itertools.count()
        self._idle: list[Carrier] = []

    def begin(self, work: Callable[[], object]) -> None:
        """Start the first task. The calling thread stays outside the simulation."""
        self.spawn(self.driver, work)
        self._next_task().carrier.baton.release()

    def call_at(self, due_at: float, callback: Callable[[], object]) -> None:
        """Schedule a callback for the virtual time `due_at`. The callback must not wait."""
        heapq.heappush(self._events, (due_at, next(self._numbers), callback, 0))

    def next_event_at(self) -> float:
        """Return the time of the earliest event."""
        return self._events[0][0]

    def wake(self, tasks: Sequence[Task]) -> None:
        """Wake each task, so that it rechecks the condition that it is waiting for."""
        for task in tasks:
            if task.cause is None and task.wanted_lock is None:
                task.cause = self.current.cause
            heapq.heappush(self._events, (self.now, next(self._numbers), task, task.turn))

    def spawn(self, owner: Owner, work: Callable[[], object]) -> Task:
        """Create a task. It starts after the current task begins to wait."""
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
            del task.work, task.thread  # these may hold the last reference to a socket
            task.is_done = True
            task.owner.tasks.remove(task)
            self.wake(task.joiners)
            self._idle.append(carrier)
            self.pass_baton()

    # --- waiting -------------------------------------------------------------------------------------------------

    def wait[Found](
        self, find: Callable[[], Found], timeout_s: float | None, *queues: list[Task], by_own_clock: bool = True
    ) -> Found:
        """Wait until `find` returns a truthy value or the timeout expires, and return the last result of `find`.

        The task joins each list in `queues`. Code that changes the condition must wake the tasks in one of those lists.
        """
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
        """Suspend the current task for `duration_s`, as an operating system may do at any moment."""
        due_at = self.now + duration_s
        while self.now < due_at:
            self.pass_baton(due_at)

    def pass_baton(self, due_at: float = inf) -> None:
        """Yield to other tasks until the current task is woken or the clock reaches `due_at`."""
        if self.before_waiting:
            self.before_waiting()
        task = self.current
        if due_at < inf:
            heapq.heappush(self._events, (due_at, next(self._numbers), task, task.turn))
        try:
            successor = self._next_task()
        except BaseException as error:  # this error isn't the program's fault, so the program must not see it
            self.abort(error)
        if successor.carrier is not task.carrier:
            successor.carrier.baton.release()
            task.carrier.baton.acquire()

    def _next_task(self) -> Task:
        """Process events until one of them wakes a task, and return that task."""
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
"""The scheduler is global because `time.sleep` can't take it as an argument. Each run has its own OS process."""
