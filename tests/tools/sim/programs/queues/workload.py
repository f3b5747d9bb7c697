"""A producer, two workers and an operator share the queue JOBS. Each completion writes a result, and may add an item to
RECEIPTS, for which an idle worker waits. One more worker comes to each queue only to be killed."""

from __future__ import annotations

import asyncio
import contextlib
import math

from ddb import aio
from ddb.protocol.queue_keys import CLAIM, ITEM, PRIORITY, TICKETS, folder_end
from ddb.state.kv import StateMachine
from ddb.state.queues import WORKER_LOST
from tests.tools.sim.programs.faults import LATE_BYTES, Scenario
from tests.tools.sim.programs.keys import Write
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.queues.model import ATTEMPTS, FOLDERS, IN_ORDER, KEPT, NEVER_EARLY, NUMBERED, Model
from tests.tools.sim.programs.workload import Workload

ATOMIC = "an enqueue is atomic with its transaction or its completion (docs/queues.md)"
REACHES = "a free item reaches an idle worker (docs/queues.md)"
GOES_ON = "a delay ends, and so does the claim of a dead worker (docs/queues.md)"

JOBS = 'the "jobs"/😀'
RECEIPTS = "receipts\\%"
ORDERS = "order/"
RESULTS = "result/"
RECEIPT = "receipt for "
LOOK_EVERY_S = 0.25
CALLED_S = 1.0  # for a node to call past the dead workers in its line


class WorkFailed(Exception):
    pass


class FailingWork(Workload):
    """The model judges the cluster. This class holds what the programs have asked and were told against the model."""

    programs = 4
    span_s = 4.0
    pauses_s = (0.0, 0.2, 0.5, 1.0)
    aims = (
        Scenario(),
        Scenario(kinds=("kill", "power", "transfer")),
        Scenario(kinds=(LATE_BYTES,), cancels=True, closes=True),
        Scenario(kinds=("pause program", "hold requests")),
    )

    def begin(self) -> None:
        run, rng, sim = self.run, self.run.rng, self.run.sim
        self._ttl_s = 1.5 + 2 * run.conditions.commit_s + 2 * run.conditions.round_trip_s
        self._options = {"attempts_max": rng.choice([1, 2, 3, None]), "backoff_s": rng.choice([None, 0.125, 0.5])}
        run.note("all workers", f"use ttl_s={self._ttl_s} and {self._options}")
        self._model = Model(run, self._check_atomic)
        self._puts: dict[str, Write] = {}
        self._asked: dict[str, tuple[int, float]] = {}  # value -> its priority, and when it may be taken
        self._ordered: set[str] = set()  # the values that a transaction enqueues
        self._done: set[str] = set()  # as the workers were told
        self._served_at = sim.now  # when RECEIPTS last had no free item, or an idle worker got one
        sim.start(self._idle(), on="idle").add_done_callback(run.ended)
        for number, name in enumerate([JOBS, RECEIPTS]):
            host = f"victim{number + 1}"
            sim.start(self._die(host, name), on=host).add_done_callback(run.ended)
        self._look()

    async def step(self, me: Program) -> None:
        role = (self._produce, self._work, self._work, self._operate)[self.run.programs.index(me)]
        await role(me, me.db.queue(JOBS, **self._options))

    # --- the producer

    async def _produce(self, me: Program, queue: aio.Queue) -> None:
        put = Write(len(self._puts))
        values = [f'"{put.number + n}\\🦉' for n in range(me.rng.choice([1, 1, 3]))]
        self._puts |= dict.fromkeys(values, put)
        priority, delay_s = me.rng.choice([0, PRIORITY, PRIORITY, 255]), me.rng.choice([0, 0, 0, 0.25, 2.0])
        self._asked |= dict.fromkeys(values, (priority, self.run.sim.now + delay_s))
        is_order = me.rng.random() < 0.3
        retried = me.exactly_once or not is_order
        # One `timeout_s` covers both attempts of an order's transaction.
        with put.trying(), me.expecting(f"put {values}", retried=retried, requests=2 if is_order else 1):
            if is_order:
                await self._order(me.db, values, priority=priority, delay_s=delay_s)
            else:
                number = await queue.put_all(values, priority=priority, delay_s=delay_s)
                me.require(number == self._model.items[values[-1]].number, NUMBERED, number)

    async def _order(self, db: aio.Client, values: list[str], **options: float) -> None:
        """Enqueue `values` in a transaction whose first attempt may meet a conflict."""
        self._ordered.update(values)
        conflicts = self.run.rng.random() < 0.5
        counter = db.counter("stock")

        async def order(tx: aio.Attempt) -> None:
            nonlocal conflicts
            await tx.get(counter.key)
            for value in values:
                tx.put(ORDERS + value, True)
                tx.enqueue(db.queue(JOBS), value, **options)
            if conflicts:
                conflicts = False
                await counter.incr()

        await db.transact(order)

    # --- the workers

    async def _work(self, me: Program, queue: aio.Queue) -> None:
        wait_s = me.rng.choice([0, 1.0, 1.0])
        with contextlib.suppress(WorkFailed), me.waiting(wait_s), me.expecting("take"):
            async with queue.take(wait_s, self._ttl_s) as task:
                value = self._begin(me.db, task)
                await asyncio.sleep(me.rng.choice([0.0, 0.1, 0.5]))
                if me.rng.random() < 0.5:
                    raise WorkFailed(value)
            self._count_done(value)

    async def _idle(self) -> None:
        async with self.run.sim.connect(timeout_s=30) as db:
            while True:
                with contextlib.suppress(aio.LockLost):
                    async with db.queue(RECEIPTS).take(ttl_s=30) as task:
                        self._served_at = self.run.sim.now
                        value = self._begin(db, task)
                    self._count_done(value)

    async def _die(self, host: str, name: str) -> None:
        """Be killed while waiting for an item of the queue `name`, or while working on it."""
        run, rng = self.run, self.run.rng
        await asyncio.sleep(rng.uniform(0, self.span_s / 2))
        run.sim.clock.after(rng.uniform(0, run.conditions.request_s()), None, run.kill, host, rng.random() < 0.7)
        async with run.sim.connect(timeout_s=30) as db, db.queue(name, **self._options).take(None, self._ttl_s) as task:
            self._begin(db, task)
            await asyncio.Event().wait()

    def _begin(self, db: aio.Client, task: aio.Task) -> str:
        """Check what a worker has got, and prepare the writes of its completion. Returns the item's value."""
        value = task.value
        got = value, task.number, task.attempt
        self.require(got == self._model.claims.get(task.token), ATTEMPTS, got)
        priority, due_at = self._asked[value]
        self.require(priority == self._model.items[value].priority, IN_ORDER, got)
        self.require(self.run.sim.now >= due_at, NEVER_EARLY, got)
        task.put(RESULTS + value, task.attempt)
        if self._has_receipt(value):
            delay_s = 0.5 if task.number % 3 == 0 else 0
            self._asked.setdefault(RECEIPT + value, (7, self.run.sim.now + delay_s))
            task.enqueue(db.queue(RECEIPTS), RECEIPT + value, priority=7, delay_s=delay_s)
        return value

    def _has_receipt(self, value: str) -> bool:
        return value in self._puts and self._model.items[value].number % 2 == 1

    def _count_done(self, value: str) -> None:
        item = self._model.items[value]
        self.require(item.state == "completed" and value not in self._done, KEPT, item)
        self._done.add(value)

    # --- the operator

    async def _operate(self, me: Program, queue: aio.Queue) -> None:
        rng = me.rng
        await asyncio.sleep(0.3)
        kind = rng.choice(["retry", "retry", "retry", "drop", "clear", "delete", "delete", "delete all", "snapshot"])
        states = ["failed"] if kind == "retry" else [rng.choice(list(FOLDERS))]
        items = self._model.having(*states, queue=JOBS) or self._model.having(*FOLDERS, queue=JOBS)
        if kind == "snapshot":
            await me.db.snapshot(at=self.run.sim.address(rng.choice(self.run.sim.cluster.nodes)))
        elif items:
            item = rng.choice(items)
            with me.expecting(f"{kind} {item.number}", retried=me.exactly_once or "delete" not in kind):
                if kind == "retry":
                    await queue.retry(item.number)
                elif kind == "drop":
                    await queue.drop(item.number)
                elif kind == "clear":
                    await queue.clear()
                elif kind == "delete":
                    await me.db.delete(rng.choice([item.key(), item.key(CLAIM), queue.prefix + TICKETS]))
                else:
                    await me.db.delete_prefix(queue.prefix + rng.choice(["", "", ITEM, CLAIM]))

    # --- checks

    def _check_atomic(self, machine: StateMachine) -> None:
        items = self._model.items
        completed = {item.value for item in self._model.having("completed")}
        for folder, expected in ((ORDERS, self._ordered & items.keys()), (RESULTS, completed)):
            stored = {key.removeprefix(folder) for key, _ in machine.table.rows(folder, folder_end(folder))}
            self.require(stored == expected, ATOMIC, (folder, stored ^ expected))
        receipts = {RECEIPT + value for value in completed if self._has_receipt(value)}
        self.require(receipts == items.keys() - self._puts.keys(), ATOMIC, receipts)

    def _look(self) -> None:
        run = self.run
        free = self._model.having("waiting", queue=RECEIPTS)
        if not free:
            self._served_at = run.sim.now
        calm_at = max((one.over_at for one in run.faults.troubles if one.program is None), default=-math.inf)
        waited_s = run.sim.now - max(self._served_at, calm_at)
        self.require(waited_s < CALLED_S + run.conditions.request_s(), REACHES, free)
        run.sim.clock.after(LOOK_EVERY_S, None, self._look)

    async def check(self, db: aio.Client) -> None:
        """Complete all items that have not failed."""
        model, sim, queue = self._model, self.run.sim, db.queue(JOBS)
        began_at = sim.now
        while (left := model.having("waiting", "running", "delayed")) and not self.run.violation:
            if model.having("waiting", queue=JOBS):
                with contextlib.suppress(aio.NotInTime):
                    async with queue.take(0) as task:
                        value = self._begin(db, task)
                    self._count_done(value)
            else:
                self.require(sim.now < max(began_at, *(item.due_at for item in left)) + 70, GOES_ON, left)
                await asyncio.sleep(0.1)
        failed = [(one.number, one.value, one.attempts, one.error) for one in await queue.failed()]
        dead = model.having("failed", queue=JOBS)
        expected = [(one.number, one.value, one.attempts, one.error or WORKER_LOST) for one in dead]
        self.require(failed == expected, KEPT, f"{failed} instead of {expected}")
        for value, put in self._puts.items():
            self.require(put.outcome != ("refused" if value in model.items else "done"), KEPT, put)
