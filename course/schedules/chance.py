"""Chooses random actions from a seed.

Uniformly random faults would rarely expose a race, because one thread must pause at a particular line while something
else happens at just that moment. The choices are therefore biased in four ways:

- Each seed has its own mix of faults, and omits some kinds entirely (swarm testing, Groce et al. 2012).
- Threads pause most often in a gap: they have just used the node's state, don't hold the lock, and are about to use the
  state again. A line that runs once per election gets as many pauses as one that runs on every heartbeat.
- While a thread is paused or a message is delayed, something else happens to its node: an election, a write or a power
  cut.
- Many runs start with an opening: a short scripted sequence during which other faults are postponed, so that they can't
  disrupt it. In an opening, a follower receives a snapshot, a leader is reelected before its first `append` arrives, or
  a leader is asked for a membership change before its `noop` commits.
"""

import random
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

from course.checker.network import LOSS_S
from course.checker.processes import NAMES
from course.checker.raft_messages import Message, is_install
from course.schedules.actions import Ask, Cut, Mishap, Pause, Repeat, Restart, Route, TimeOut
from course.schedules.cluster import SimulatedCluster
from course.schedules.pauses import IN_FSYNC
from course.schedules.traps import Offer
from course.simulation.program import Statement, program
from course.simulation.scheduler import Owner, Task, scheduler

STEP_S = 0.008  # long enough for an election and its first entry
AT_ONCE_S = 0.0004  # shorter than the latency of a message
ACTIONS_MAX = 200  # a limit is needed because actions cause messages, which in turn trigger more actions
SHARE_MAX = 0.5  # the maximum probability that a thread pauses when it reaches a given line

VOTES_OF_FIVE_SHARE = 0.25  # the fraction of vote messages that are dropped or delayed in a five-node cluster
WATCHED_SHARE = 0.4  # the fraction of statements that can be pause points even though they don't use the node's state
ANYWHERE_SHARE = 0.0005  # the probability that a thread pauses at a statement whose weight is zero

# Relative weights for choosing a statement as a pause point:
AT_AN_UNLOCKED_FILE = 24.0
IN_A_GAP = 6.0
AT_AN_EDGE = 1.0


class Chance:
    """Schedules random actions on a cluster until `ends_at`. Clients choose their requests from `ops`."""

    def __init__(self, cluster: SimulatedCluster, seed: str, ends_at: float, ops: Sequence[Any], crashes: bool) -> None:
        self._cluster = cluster
        self._random = random.Random(seed)
        self._began_at, self._ends_at = scheduler.now, ends_at
        self._ops = ops
        self._crashes = crashes
        choice = self._random.choice
        self._moves = {
            self._elect: 2,
            self._elect_again: 1,
            self._repeat: choice((0, 2)),
            self._elect_two: choice((1, 3)),
            self._ask: choice((2, 6)),
            self._strand: choice((0, 1, 3)),
            self._cut: choice((0, 0, 1)),
            self._restart: choice((1, 3)) if crashes else 0,
            self._leave_behind: choice((1, 3)) if "snapshot" in ops else 0,
            self._change: choice((3, 8)) if cluster.has_changes else 0,
            self._read_everywhere: 0 if cluster.clients.stale_reads else 3,
        }
        staying = self._random.sample(NAMES, 2) if cluster.has_changes else ()  # a one-member cluster sends no messages
        self._changeable = [name for name in cluster.names if name not in staying]
        self._moves_per_s = choice((5, 15))
        self._pauses_per_s = choice((0, 20, 20, 40, 40, 40, 80, 80))
        self._mishap_share = choice((0, 0.02, 0.06)) if self._pauses_per_s else 0.2
        self._visits: defaultdict[tuple[Statement, float], int] = defaultdict(int)
        self._weights = 0.0  # the total weight of all statements visited so far
        self._lock_uses: defaultdict[object, int] = defaultdict(int)  # faster than a Counter
        self._main_locks: dict[Owner, object] = {}
        self._used_state_at: dict[Task, float] = {}
        self._with_state = {IN_FSYNC, *(one for one in program.statements if one.uses & program.state)}
        for statement in (IN_FSYNC, *program.statements) if self._pauses_per_s else ():
            # Seed each draw separately, so that adding a statement to the program doesn't change the other draws.
            draw = random.Random(f"{seed} {statement.text}").random()
            if statement in self._with_state or statement.may_lock or draw < WATCHED_SHARE:
                cluster.pauses.watched.add(statement.place)
        cluster.pauses.choose, cluster.messages.choose = self._choose_pause, self._choose_mishap
        self._calm_until = 0.0
        self._awaits_install = False
        openings = {
            self._elect: 3,
            self._open_with_comeback: 1,
            self._open_with_install: 4 if "snapshot" in ops else 0,
            self._open_with_change: 2 if cluster.has_changes else 0,
        }
        [opening] = self._random.choices(list(openings), list(openings.values()))
        opening(scheduler.now + self._random.uniform(0, STEP_S), choice(NAMES))
        scheduler.call_at(max(scheduler.now + STEP_S, self._calm_until), self._go_on)

    def _go_on(self) -> None:
        if scheduler.now < self._ends_at:
            self._move(scheduler.now, self._random.choice(self._cluster.names))
            scheduler.call_at(scheduler.now + self._random.expovariate(self._moves_per_s), self._go_on)

    def _move(self, at: float, node: str) -> None:
        if len(self._cluster.trace.actions) > ACTIONS_MAX:
            return
        [move] = self._random.choices(list(self._moves), list(self._moves.values()))
        move(self._just_after(at), node)

    def _provoke(self, node: str) -> float:
        """Schedule a few random moves that affect a node. Return how long they take."""
        count = self._random.choice((0, 1, 1, 2, 3))
        for step in range(count):
            self._move(scheduler.now + step * STEP_S, node)
        return count * STEP_S + self._random.uniform(0.001, self._random.choice((STEP_S, STEP_S, 0.12)))

    def _overtake(self, node: str) -> float:
        """Like `_provoke`, but for a node that is installing a snapshot.

        A new leader sends the node newer entries, and the node then takes a snapshot of its own.
        """
        self._awaits_install = False
        at = scheduler.now + LOSS_S  # by then, no sender is still waiting on a message that the node missed
        successor = self._elect_other_than(at, node)
        self._cluster.plan(Ask(self._just_after(at + STEP_S), successor, "incr"))
        self._cluster.plan(Ask(self._just_after(at + 2 * STEP_S), node, "snapshot"))
        return LOSS_S + 3 * STEP_S

    def _just_after(self, at: float) -> float:
        """Return a time slightly after `at`.

        This gives every action a distinct time, so their order doesn't depend on when they were scheduled.
        """
        return at + self._random.uniform(0, AT_ONCE_S)

    # --- openings: each one elects the first leader --------------------------------------------------------------

    def _open_with_comeback(self, at: float, node: str) -> None:
        route = Route(node, self._random.choice(self._others(node)), "append", False, False)
        self._cluster.plan(Mishap(at, route, "late", 2 * STEP_S))
        for step, name in enumerate((node, self._random.choice(self._others(node)), node)):
            self._cluster.plan(TimeOut(self._just_after(at + step * STEP_S / 2), name))
        self._calm_until = at + 3 * STEP_S

    def _open_with_install(self, at: float, node: str) -> None:
        self._cluster.plan(TimeOut(at, node))
        scheduler.call_at(at + STEP_S, lambda: self._leave_behind(scheduler.now, node))
        self._calm_until, self._awaits_install = at + LOSS_S + 6 * STEP_S, True

    def _open_with_change(self, at: float, node: str) -> None:
        elected_at = at + 2 * AT_ONCE_S
        self._cluster.plan(TimeOut(at, node))
        self._cluster.plan(Cut(elected_at, (node,), tuple(self._others(node)), STEP_S))
        self._cluster.plan(Ask(self._just_after(elected_at), node, "member_remove", self._changeable[0]))
        self._cluster.plan(TimeOut(at + LOSS_S + STEP_S, node))  # makes the node send its entries again
        self._calm_until = at + LOSS_S + 2 * STEP_S

    # --- moves: each one schedules actions that stress a node ----------------------------------------------------

    def _elect(self, at: float, node: str) -> None:
        self._cluster.plan(TimeOut(at, self._random.choice(self._others(self._cluster.leader() or ""))))

    def _elect_other_than(self, at: float, node: str) -> str:
        successor = self._random.choice([name for name in self._others(node) if name != self._cluster.leader()])
        self._cluster.plan(TimeOut(self._just_after(at), successor))
        return successor

    def _elect_two(self, at: float, node: str) -> None:
        for name in self._random.sample(self._others(self._cluster.leader() or node), 2):
            self._cluster.plan(TimeOut(self._just_after(at), name))

    def _elect_again(self, at: float, node: str) -> None:
        """Make the node start an election. If it is the leader, have another node depose it first."""
        if node == self._cluster.leader():
            self._elect(at, node)
            at += STEP_S / 2
        self._cluster.plan(TimeOut(at, node))

    def _repeat(self, at: float, node: str) -> None:
        self._cluster.plan(Repeat(at, node, self._random.choice((0, 0, 1, 1, 2, 4))))

    def _ask(self, at: float, node: str) -> None:
        name = self._random.choice((node, self._cluster.leader() or node))
        for _ in range(self._random.randint(1, 3)):
            self._cluster.plan(Ask(self._just_after(at), name, self._random.choice(self._ops)))

    def _read_everywhere(self, at: float, node: str) -> None:
        """Read from every node just after a write, while most nodes don't yet know that the write is committed."""
        self._cluster.plan(Ask(at, self._cluster.leader() or node, "incr"))
        for name in self._cluster.names:
            self._cluster.plan(Ask(self._just_after(at + STEP_S / 2), name, "get"))

    def _strand(self, at: float, node: str) -> None:
        """Make the logs diverge: the leader accepts writes in a minority partition while the rest hold an election."""
        leader = self._cluster.leader() or node
        others = self._random.sample(self._others(leader), len(self._cluster.names) // 2 + 1)
        minority = tuple(name for name in self._cluster.names if name not in others)
        self._cluster.plan(Cut(at, minority, tuple(sorted(others)), self._random.choice((STEP_S / 2, STEP_S / 2, 0.1))))
        self._ask(at, leader)
        self._cluster.plan(TimeOut(self._just_after(at + STEP_S / 2), others[0]))

    def _leave_behind(self, at: float, node: str) -> None:
        """Cut off a follower so that it misses some writes, and have the other nodes compact them into snapshots."""
        leader = self._cluster.leader() or node
        absent = self._random.choice(self._others(leader))
        self._cluster.plan(Cut(at, (absent,), tuple(self._others(absent)), STEP_S))
        for step in (0, 1):  # the second write tells the followers that the first is committed
            self._cluster.plan(Ask(self._just_after(at + step * STEP_S / 4), leader, "incr"))
        for name in self._others(absent):
            self._cluster.plan(Ask(self._just_after(at + STEP_S / 2), name, "snapshot"))
        self._elect_other_than(at + STEP_S, absent)  # a new leader sends its snapshot immediately

    def _change(self, at: float, node: str) -> None:
        """Request one or two membership changes, often from a leader that is cut off or newly elected."""
        leader, members = self._cluster.leader() or node, self._cluster.invariants.configurations.committed()
        draw = self._random.random()
        if draw < 0.25:
            self._strand(at, node)
        elif draw < 0.5 and node != leader:
            self._cluster.plan(TimeOut(at, node))
            leader, at = node, at + 2 * AT_ONCE_S
        for name in self._random.sample(self._changeable, self._random.choice((1, 1, 2))):
            ask = Ask(self._just_after(at), leader, "member_remove" if name in members else "member_add", name)
            self._cluster.plan(ask)

    def _cut(self, at: float, node: str) -> None:
        others = self._random.sample(self._others(node), self._random.randint(1, len(self._cluster.names) - 1))
        self._cluster.plan(Cut(at, (node,), tuple(sorted(others)), self._random.uniform(0.01, 0.3)))

    def _restart(self, at: float, node: str) -> None:
        choice = self._random.choice
        down_s, is_power_cut = choice((0.001, 0.001, 0.05)), choice((True, False))
        self._cluster.plan(Restart(at, node, down_s, is_power_cut, choice((0.0, self._random.random()))))

    def _others(self, node: str) -> list[str]:
        return [name for name in self._cluster.names if name != node]

    # --- faults triggered by a message or a statement ------------------------------------------------------------

    def _choose_mishap(self, route: Route) -> Offer | None:
        if scheduler.now < self._calm_until:
            return None
        is_miscountable = route.op == "vote" and len(self._cluster.names) > 3  # with three nodes, one vote is enough
        share = VOTES_OF_FIVE_SHARE if is_miscountable else self._mishap_share
        return partial(self._plan_mishap, route) if self._random.random() < share else None

    def _plan_mishap(self, route: Route, at: float) -> None:
        draw = self._random.random()
        if draw < 0.4:
            self._cluster.plan(Mishap(at, route, "lost"))
        elif draw < 0.6 and route.is_reply:  # deliver the reply during or just after its receiver's next election
            self._elect_again(self._just_after(scheduler.now), route.receiver)
            self._cluster.plan(Mishap(at, route, "late", self._random.uniform(AT_ONCE_S, STEP_S)))
        else:
            # Delayed votes provoke moves less often. Otherwise, each election would cause more than one new election.
            is_provoking = draw > 0.8 or route.op != "vote"
            delay_s = self._provoke(route.receiver) if is_provoking else self._random.uniform(0, 2 * STEP_S)
            self._cluster.plan(Mishap(at, route, "late", delay_s))

    def _choose_pause(self, statement: Statement) -> Offer | None:
        share = ANYWHERE_SHARE
        if weight := self._weight_of(statement, scheduler.current):
            visits = self._visits[statement, weight] = self._visits[statement, weight] + 1
            if visits == 1:
                self._weights += weight
            visits_per_s = visits / (scheduler.now - self._began_at + STEP_S)
            share = min(SHARE_MAX, self._pauses_per_s * weight / self._weights / visits_per_s)
        if scheduler.now < self._calm_until:
            is_awaited = self._awaits_install and is_install(self._request_at_hand())
            share = SHARE_MAX if is_awaited and weight >= IN_A_GAP else 0.0
        return partial(self._plan_pause, statement, weight) if self._random.random() < share else None

    def _request_at_hand(self) -> Message:
        """Return the request that arrived at this instant and hasn't been answered yet, or {} if there is none."""
        last = self._cluster.trace.events[-1]
        return last.call.request if last.call and last.kind == "arrived" and last.at == scheduler.now else {}

    def _plan_pause(self, statement: Statement, weight: float, at: float) -> None:
        node = scheduler.current.owner.name
        request = self._request_at_hand()
        duration_s = self._overtake(node) if is_install(request) else self._provoke(node)
        self._cluster.plan(Pause(at, node, statement.place, duration_s))
        if weight == AT_AN_UNLOCKED_FILE:  # a new leader will cause another thread to write to the file
            self._elect_other_than(scheduler.now, node)
        if request and self._random.random() < 0.5:
            twin_at = self._just_after(scheduler.now)  # send a second thread down the same code path
            if "term" in request:
                self._repeat(twin_at, node)
            else:
                self._cluster.plan(Ask(twin_at, node, self._random.choice(self._ops)))
        crash_share = 0.6 if statement.touches_file else 0.1  # the file is read only after a restart
        if self._crashes and self._random.random() < crash_share:
            self._restart(scheduler.now + duration_s + self._random.uniform(-0.001, 0.0015), node)

    def _weight_of(self, statement: Statement, task: Task) -> float:
        """Return the weight of a statement as a pause point for this task.

        A program may have several locks. Its main lock is taken to be the one that it most often holds while using its
        state.
        """
        uses_state, has_used_it = statement in self._with_state, self._used_state_at.get(task) == scheduler.now
        main_lock = self._main_locks.get(task.owner)
        if uses_state:
            self._used_state_at[task] = scheduler.now
            for lock in task.locks:
                self._lock_uses[lock] += 1
                if lock is not main_lock and self._lock_uses[lock] > self._lock_uses[main_lock]:
                    main_lock = self._main_locks[task.owner] = lock
        if main_lock in task.locks or len(task.owner.tasks) == 1:
            is_edge = statement.may_lock or statement.touches_file
            return AT_AN_EDGE if is_edge and self._cluster.is_listening(task.owner.name) else 0.0
        if self._crashes and has_used_it and statement.touches_file and statement.changes:
            return AT_AN_UNLOCKED_FILE
        if uses_state or statement.may_lock:
            return IN_A_GAP if has_used_it or task.locks else AT_AN_EDGE
        return AT_AN_EDGE if has_used_it else 0.0
