"""Performs one run: starts the nodes, injects faults for a while, and then checks that the cluster recovers."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path

from course.checker.clients import COUNTER
from course.checker.cluster import get, incr
from course.checker.machine import NODE_COUNT
from course.checker.peers import KEY
from course.checker.processes import START_S, STUCK_S
from course.checker.scenario import Outcome, Scenario
from course.checker.story import Message, show
from course.schedules import guarantees
from course.schedules.actions import Action, TimeOut
from course.schedules.chance import Chance
from course.schedules.cluster import SimulatedCluster
from course.schedules.telling import tell
from course.schedules.trace import Call
from course.simulation.connections import LATENCY_S
from course.simulation.program import program
from course.simulation.scheduler import scheduler

FAULTS_S = {3: 1.0, 5: 0.5}  # keyed by cluster size; with clock jumps, one second is enough for a dozen elections
FAULTS_WITH_CHANGES_S = 0.8
RECOVERY_S = 30.0
RETRY_S = 0.1
STARTING_S = 0.01  # the interval between checks of whether the nodes are listening
START_COST, IDLE_COST_PER_S = 100, 50  # the cost of startup and of each virtual second, measured in events
FIVE_EVERY = 4  # every fourth seed uses five nodes
ROTATION_EVERY = 5  # for every fifth seed, each member gets a turn as leader after the recovery
ELECTING_S = 0.01


@dataclass(frozen=True)
class Job:
    """A job that performs one run in a `Simulator`. If `actions` is None, they are generated from the seed."""

    scenario: Scenario
    version: str
    seed: int
    actions: Sequence[Action] | None = None
    ends_at: float = inf  # lets a replay stop soon after the time of the original failure
    recovery_s: float = RECOVERY_S
    wants_story: bool = False

    def __call__(self, directory: Path) -> Report:
        run = Run(self, directory)
        self.scenario(run)
        trace = run.cluster.trace
        outcome = (
            tell(run.cluster, self.scenario, self.seed, directory) if self.wants_story or trace.violation else None
        )
        broken = trace.violation.guarantee if trace.violation else None
        actions = sorted(trace.actions, key=lambda action: action.at)
        elections = [
            TimeOut(call.sent_at - 2 * LATENCY_S, call.sender) for call in run.cluster.invariants.leaders.values()
        ]
        cost = START_COST + len(trace.events) + int(scheduler.now * IDLE_COST_PER_S)
        return Report(broken, actions, elections, scheduler.now, cost, outcome)


@dataclass
class Report:
    """The result of a run."""

    broken: str | None  # the violated guarantee, "" after a crash or a deadlock, or None if the run passed
    actions: list[Action]  # the actions that took effect
    elections: list[TimeOut]  # for each leader: an action that would elect it at the same time in a fresh cluster
    ended_at: float
    cost: int  # measured in events, because a budget in seconds would make the story depend on the machine
    outcome: Outcome | None


class _Over(Exception):
    """Raised when the run has failed or has reached its end time."""


class Run:
    """The object passed to each scenario in rules/schedules.py.

    `on_start` is called with the cluster before it runs.
    """

    cluster: SimulatedCluster

    def __init__(self, job: Job, directory: Path, on_start: Callable[[SimulatedCluster], object] = bool) -> None:
        self.ends_at = job.ends_at
        self._on_start = on_start
        self._job = job
        self._directory = directory
        self._deadline = inf  # the deadline for the recovery

    def play(
        self, crashes: bool = False, stale_reads: bool = True, more_ops: Sequence[str] = (), changes: bool = False
    ) -> None:
        """Run the cluster. Any violation is recorded in the cluster's trace."""
        has_five = changes or (NODE_COUNT in program.strings and self._job.seed % FIVE_EVERY == 0)
        self.cluster = SimulatedCluster(5 if has_five else 3, self._directory, has_disks=crashes, has_changes=changes)
        self.cluster.clients.stale_reads = stale_reads
        self._on_start(self.cluster)
        more_ops = more_ops or ["session"] * (self._job.version >= "3.3")
        try:
            self._start()
            self._strike(crashes, ["incr", "incr", "put", *["get"] * (1 if stale_reads else 4), *more_ops])
            self.cluster.clients.judge_history()
            self._recover(more_ops)
        except _Over:
            pass
        self.cluster.clients.judge_history()

    def _wait(self, limit_s: float, is_done: Callable[[], object] = bool) -> None:
        trace, left_s = self.cluster.trace, self.ends_at - scheduler.now
        scheduler.wait(lambda: trace.violation or is_done(), min(limit_s, left_s), trace.waiters)
        if trace.violation or scheduler.now >= self.ends_at:
            raise _Over

    def _start(self) -> None:
        for name in self.cluster.names:
            while not self.cluster.is_listening(name):
                if scheduler.now > START_S:
                    self._fail_as_stuck(name, f"{name} never started listening on its address.")
                self._wait(STARTING_S)

    def _strike(self, crashes: bool, ops: Sequence[str]) -> None:
        job, cluster = self._job, self.cluster
        faults_s = FAULTS_WITH_CHANGES_S if cluster.has_changes else FAULTS_S[len(cluster.names)]
        if job.actions is None:
            Chance(cluster, f"{job.scenario.__name__} {job.seed}", scheduler.now + faults_s, ops, crashes)
        for action in job.actions or ():
            cluster.plan(action)
        self._wait(faults_s)
        cluster.pauses.choose = cluster.messages.choose = None
        cluster.pauses.watched.clear()

    def _recover(self, ops: Sequence[str]) -> None:
        cluster = self.cluster
        self._deadline = scheduler.now + self._job.recovery_s
        for name in cluster.names:
            if cluster.machine.processes[name].stuck_threads():
                self._call(name, {"op": "status"})
        for name in cluster.names:
            self._insist(name, incr(COUNTER))
        self._expect_agreement()
        self._try_each_request(cluster.leader() or cluster.names[0], ops)
        # State left over from an earlier term may cause trouble only when the node becomes the leader again.
        for name in cluster.names if self._job.seed % ROTATION_EVERY == 0 else ():
            if self._is_member(name) and name != cluster.leader():
                cluster.time_out(name)
                self._deadline = scheduler.now + self._job.recovery_s
                self._wait(ELECTING_S)
                self._try_each_request(name, ops)

    def _is_member(self, name: str) -> bool:
        """Return whether a node is currently a member. A delayed change can still take effect during the recovery."""
        return name in self.cluster.invariants.configurations.committed()

    def _try_each_request(self, name: str, ops: Sequence[str]) -> None:
        if self.cluster.has_changes:
            self._insist(name, {"op": "member_add", "name": name})
        if "snapshot" in ops:
            self._insist(name, {"op": "snapshot"})
        session = self._insist(name, {"op": "session_open"}) if "session" in ops else {}
        if "client" in session:
            self._insist(name, incr("recoveries", client=session["client"], seq=1))
        self._insist(name, self.cluster.clients.new_put)
        self._insist(name, get(COUNTER))

    def _insist(self, name: str, request: Message | Callable[[], Message]) -> Message:
        """Retry a request until the reply is `ok`, and return that reply.

        Return {} for a non-member, which needn't answer.
        """
        while self._is_member(name):
            call = self._call(name, request() if callable(request) else request)
            if call.reply and call.reply.get("ok"):
                return call.reply
            self._retry(f"`{call.request['op']}` still failed at {name}.", call)
        return {}

    def _expect_agreement(self) -> None:
        for key in (COUNTER, KEY):
            while True:
                first, *others = (self._call(name, get(key)) for name in self.cluster.names if self._is_member(name))
                other = next((call for call in others if not _have_one_value(first, call)), None)
                if other is None:
                    break
                self._retry(f"{first.receiver} and {other.receiver} still disagreed.", first, other)

    def _retry(self, wrong: str, *calls: Call) -> None:
        if scheduler.now > self._deadline:
            wrong = f"The cluster ran without faults for {RECOVERY_S:.0f} seconds, but {wrong}"
            for name in self.cluster.names:
                wrong += f"\n{name}'s `status`: {show(self._call(name, {'op': 'status'}).reply)}"
            self.cluster.trace.fail(guarantees.PROGRESS, calls[-1].receiver, wrong, *calls)
        self._wait(max(RETRY_S, scheduler.now / 20))

    def _call(self, name: str, request: Message) -> Call:
        """Send a request and wait for it to finish. A node that answers neither the request nor `status` is stuck."""
        ended: list[Call] = []

        def wake(call: Call) -> None:
            ended.append(call)
            scheduler.wake(self.cluster.trace.waiters)

        call = self.cluster.clients.send(name, request, wake, origin="check")
        self._wait(STUCK_S, lambda: ended)
        if not ended and request["op"] == "status":
            self._fail_as_stuck(name, f"{name} stopped responding.")
        elif not ended:
            self._call(name, {"op": "status"})
        return call

    def _fail_as_stuck(self, name: str, sentence: str) -> None:
        wrong = "\n".join([sentence, *self.cluster.machine.stuck_threads(name)])
        self.cluster.trace.fail("", name, wrong, is_stuck=True)
        raise _Over


def _have_one_value(read: Call, other_read: Call) -> bool:
    one, other = read.reply or {}, other_read.reply or {}
    return bool(one.get("ok") and other.get("ok") and one.get("value") == other.get("value"))
