"""Fake peers that deliver a message while one of the node's threads is in a gap between critical sections.

A gap is a line that uses the node's state without holding a lock, or that reacquires a lock right after using the
state. Even a correct program has a few harmless gaps, so a scenario tries each gap once and judges only the messages
that follow. Real processes can't be paused at a chosen line, so no gaps are tested in them.
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Self

from course.checker.peers import WAIT_S
from course.checker.processes import POLL_S
from course.checker.raft_peers import RaftPeers
from course.checker.story import Interrupted, Message
from course.checker.virtual_machine import VirtualMachine
from course.simulation.process import current
from course.simulation.program import Statement, is_of_program, program
from course.simulation.scheduler import Task, scheduler

PAUSE_S = 0.02  # long enough for a message to arrive, but much shorter than any timeout
NOT_RAFT = {"addresses"}  # attributes that the skeleton can use without a lock


class PausingPeers(RaftPeers):
    """Impersonates n1 and n2, and can pause a thread of the real node, n3, in a gap."""

    paused_in: Sequence[str] = ()  # the call stack at this round's gap, outermost function first
    _gap: Statement | None = None

    def __enter__(self) -> Self:
        self._tried: set[Statement] = set()
        self._used_state_at: dict[Task, float] = {}
        self._has_paused = threading.Event()
        self._has_paused.set()  # a thread can pause only while this event is clear
        if isinstance(self.machine, VirtualMachine):
            other_hook = program.hook

            def arrive(number: int) -> None:
                if not self._has_paused.is_set():
                    self._pause_if_in_a_gap(program.statements[number], scheduler.current)
                other_hook(number)

            program.before_each_statement(arrive)
        return super().__enter__()

    def _pause_if_in_a_gap(self, statement: Statement, task: Task) -> None:
        uses_state = bool((statement.uses & program.state) - NOT_RAFT)
        locks_again = statement.may_lock and self._used_state_at.get(task) == scheduler.now
        if uses_state:
            self._used_state_at[task] = scheduler.now
        if (uses_state or locks_again) and not (task.locks or statement in self._tried or current().imports):
            self._tried.add(statement)
            frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if is_of_program(frame)]
            self._gap, self.paused_in = statement, [frame.f_code.co_name for frame in reversed(frames)]
            self._has_paused.set()
            scheduler.pause(PAUSE_S)

    def next_round(self) -> int:
        """Start a new story. Return a term that the node can't have reached on its own."""
        self.story.steps.clear()
        self._gap, self.paused_in = None, ()
        self.term = max(self.term, self.status()["term"])
        return self.term + 10

    def pause_a_thread(self, is_over: Callable[[], object] = bool, limit_s: float = WAIT_S) -> bool:
        """Pause the next thread that reaches an untried gap.

        Return False if no thread reaches one before `is_over()` becomes true or `limit_s` elapses.
        """
        self._has_paused.clear()
        deadline, was_over = time.monotonic() + limit_s, False
        while not (self._has_paused.wait(POLL_S) or was_over):
            was_over = bool(is_over()) or time.monotonic() > deadline
        self._has_paused.set()
        if gap := self._gap:
            self.tell(f"A thread of n3 paused without a lock, before {gap.place} in `{gap.function}`:\n{gap.text}")
        return bool(gap)

    def let_it_continue(self) -> None:
        """Wait until the paused thread has finished its work."""
        self.tell("The paused thread continued.")
        self.pause(2 * PAUSE_S)

    def race(self, request: Message) -> Future[Message]:
        """Send a peer's message without waiting. The future's result is empty if the node has started an election."""
        future: Future[Message] = Future()

        def offer() -> None:
            reply = None
            with suppress(Interrupted):
                reply = self.offer(request)
            future.set_result(reply or {})

        threading.Thread(target=offer, daemon=True).start()
        return future
