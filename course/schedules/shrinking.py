"""Shrinks a failing run.

A run has about a hundred actions, and few of them matter. The shrinker replays the run without half of them, then
without a quarter, and so on. Whenever the run still fails, the removed actions stay out (delta debugging, Zeller and
Hildebrandt 2002). That alone would keep most elections, because later actions depend on the leaders that they produce.
So the shrinker also tries replacing everything before a leader's election with a single action that elects it.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from course.schedules import guarantees
from course.schedules.actions import Action, Ask, Cut, Mishap, Pause, Repeat, Restart, TimeOut
from course.schedules.run import Job, Report
from course.schedules.traps import SLACK_S
from course.simulation.simulator import Simulator

BUDGET = 35_000  # the limit on the total `cost` of all replays
OVERTIME_S = 0.15  # with fewer actions, the failure may come one heartbeat later
BRIEF_RECOVERY_S = 2.5


def shrink(simulator: Simulator, job: Job, failed: Report) -> Report:
    """Return a failing run with as few actions as can be found within the budget."""
    shrinker = _Shrinker(simulator, job, failed)
    before = None
    while shrinker.best is not before:
        before = shrinker.best
        shrinker.go_through()
    if shrinker.best.broken != guarantees.PROGRESS:
        return shrinker.best
    patient = simulator.run(replace(job, actions=shrinker.best.actions), job.seed)  # retry with the full recovery time
    return failed if patient.broken is None else patient


class _Shrinker:
    def __init__(self, simulator: Simulator, job: Job, failed: Report) -> None:
        self.best = failed
        self._simulator = simulator
        self._job = replace(job, recovery_s=BRIEF_RECOVERY_S, wants_story=False)
        self._budget = BUDGET
        self._tried: set[tuple[Action, ...]] = set()

    def go_through(self) -> None:
        for share in (0.0, 0.5, 0.8):  # the damage may have been done long before it was detected
            while self._try(self.best.actions[: int(share * len(self.best.actions))]):
                pass
        for election in reversed(self.best.elections):
            if self._try([election, *(action for action in self.best.actions if _lasts_until(action) > election.at)]):
                break
        size = len(self.best.actions)
        while size:
            for spare in _groups(self.best.actions, size):
                self._try(action for action in self.best.actions if action not in spare)
            size = min(size, len(self.best.actions)) // 2

    def _try(self, some: Iterable[Action]) -> bool:
        """Replay these actions. If the run still fails, keep it as the best so far and return True."""
        actions = tuple(some)
        if self._budget <= 0 or actions in self._tried or len(actions) >= len(self.best.actions):
            return False
        self._tried.add(actions)
        replay = replace(self._job, actions=actions, ends_at=self.best.ended_at + OVERTIME_S)
        report = self._simulator.run(replay, replay.seed)
        self._budget -= report.cost
        if report.broken is None or (report.broken == guarantees.PROGRESS and report.broken != self.best.broken):
            return False
        self.best = report
        return True


def _lasts_until(action: Action) -> float:
    if isinstance(action, Cut):
        return action.at + action.duration_s
    return action.at + SLACK_S if isinstance(action, Pause | Mishap) else action.at


def _groups(actions: Sequence[Action], size: int) -> Iterator[Sequence[Action]]:
    """Yield groups of actions to try removing: all actions of one kind, or actions that are adjacent in time."""
    if size == len(actions):
        for kind in (Repeat, Mishap, Ask, Cut, Restart, Pause):
            yield [action for action in actions if isinstance(action, kind)]
        for place in dict.fromkeys(action.place for action in actions if isinstance(action, Pause)):
            yield [action for action in actions if isinstance(action, Pause) and action.place == place]
    for start in reversed(range(0, len(actions), size)):  # removing late actions disturbs the rest of the run least
        group = actions[start : start + size]
        yield group
        if 4 * size >= len(actions):
            yield [action for action in group if not isinstance(action, TimeOut)]  # keep the same leaders
