"""A queue whose workers write results. Each item is a number of its own, so the history tells its whole life."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from typing import TYPE_CHECKING

from ddb import aio
from ddb.client.recipe_keys import prefix_of
from ddb.protocol.queue_keys import PLACE_LENGTH
from tests.tools.sim.programs.keys import Write
from tests.tools.sim.programs.mixed.feature import NAME, Feature
from tests.tools.sim.programs.mixed.history import Change, Command
from tests.tools.sim.programs.mixed.holds import Hold
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.queues.workload import WorkFailed
from tests.tools.sim.programs.recipes import IN_LINE

if TYPE_CHECKING:
    from tests.tools.sim.programs.mixed.workload import Mixed

NOT_REPLACED = "a put to a queue never replaces an item (docs/guarantees.md)"
STAYS = "an item stays queued until a consumer has it or the operator deletes it (docs/guarantees.md)"
ONCE = "an item is completed once, unless an import brings it back (docs/guarantees.md)"
WHOLE = "an undo leaves the results of a completed item, and says so (docs/guarantees.md)"
QUEUE = prefix_of("queue", NAME)
ITEMS = QUEUE + "item/"
LATER = QUEUE + "later/"
WITH_VALUE = (ITEMS, LATER, QUEUE + "dead/")
RESULTS = "result/"


class Queue(Feature):
    """Programs put, take or get a few items in a row. Some items are delayed, and some attempts fail."""

    prefixes = (QUEUE, ITEMS, QUEUE + "tickets", QUEUE + "claim/", RESULTS)

    def __init__(self, workload: Mixed) -> None:
        super().__init__(workload)
        self._queues: dict[aio.Client, aio.Queue] = {}
        self._puts: list[Write] = []
        self._put_after: dict[int, int] = {}  # for each item, the last revision before its put began
        self._first: dict[int, Change] = {}  # the put that has added each item
        self._consumed: dict[int, Change] = {}  # the items that a consumer has removed, and that have not come back
        self._imported = Counter[int]()
        self._done = Counter[int]()  # as the consumers were told

    async def step(self, me: Program) -> None:
        queue = self._queues.setdefault(me.db, me.db.queue(NAME, attempts_max=2, backoff_s=0.5))
        use = me.rng.choices([self._put, self._take, self._get], [4, 4, 1])[0]
        for _ in range(me.rng.choice([1, 1, 3])):
            with contextlib.suppress(WorkFailed):
                await use(me, queue)

    async def _put(self, me: Program, queue: aio.Queue) -> None:
        put = Write(len(self._puts))
        self._puts.append(put)
        self._put_after[put.number] = self.history.catch_up()
        with put.trying(), me.expecting(f"put {put.number}"):
            await queue.put(put.number, delay_s=me.rng.choice([0, 0, 1.0]))

    async def _get(self, me: Program, queue: aio.Queue) -> None:
        with me.expecting("get"):
            self._count_done(await queue.get(0))

    async def _take(self, me: Program, queue: aio.Queue) -> None:
        with me.expecting("take"):
            async with queue.take(me.rng.choice([0, 0.5]), self.workload.ttl_s) as task:
                number, claim = task.value, task.guard
                hold = Hold(me, f"item {number}", 1, claim["key"], task.token, claim["value"], lambda: task.lost)
                await self.workload.holders.keep(hold, me.rng.choice([0.0, 0.0, 0.0, 0.1, 0.1, 1.3]))
                task.put(f"{RESULTS}{number}", number)
                task.put(f"{RESULTS}last", number)
                if me.rng.random() < 0.3:
                    raise WorkFailed
        self._count_done(number)
        me.require(self.history.of[f"{RESULTS}{number}"], ONCE, f"{number} has no result")

    def _count_done(self, number: int) -> None:
        self.history.catch_up()
        self._done[number] += 1
        self.require(self._done[number] <= 1 + self._imported[number], ONCE, f"{number} is done again")

    def check_change(self, change: Change, revision: list[Change]) -> None:
        old = change.replaced
        if change.key.startswith(WITH_VALUE):
            if _is_move(change, revision):
                return
            if old:
                self._check_removal(change, old)
            if change.is_put:
                self._check_arrival(change)
        elif change.key.startswith(RESULTS) and change.by == "program":
            removed = [one.replaced.value for one in revision if one.key.startswith(ITEMS)]
            self.require(removed == [change.value], ONCE, revision)
        elif change.key.startswith(RESULTS) and change.by == "undo":
            self.require(not old or old.by != "program", WHOLE, (old, change))

    def _check_removal(self, change: Change, old: Change) -> None:
        if change.by == "program":
            self.require(not change.is_put, NOT_REPLACED, (old, change))
            self._consumed[old.value] = change
        elif change.by != "del":
            # An export replays the changes made while it ran. So it may remove an item that was removed before.
            is_replayed = change.by == "import" and old.by != "program"
            self.require(is_replayed or change.value == old.value, STAYS, (old, change))

    def _check_arrival(self, change: Change) -> None:
        number = change.value
        consumed = self._consumed.pop(number, None)
        if change.by == "import":
            self._imported[number] += 1
        elif change.by == "undo":
            self.require(not consumed, ONCE, (consumed, change))
            copies = [one for one in self._queued(WITH_VALUE) if one.value == number]
            self.require(len(copies) <= 1 + self._imported[number], ONCE, copies)
        elif self._first.setdefault(number, change) is change:
            for other in self._queued():
                is_earlier = self._first[other.value] is other and other.rev <= self._put_after[number]
                self.require(
                    other.key[-PLACE_LENGTH:] < change.key[-PLACE_LENGTH:] or not is_earlier, IN_LINE, (other, change)
                )
        else:  # only a failed `get` puts an item back
            self.require(consumed or self._imported[number], ONCE, change)

    def _queued(self, folders: str | tuple[str, ...] = ITEMS) -> list[Change]:
        return [self.history.live[key] for key in sorted(self.history.live) if key.startswith(folders)]

    def check_undo(self, undo: Command, chosen: list[Change]) -> None:
        for change in chosen:
            if change.key.startswith(RESULTS) and change.by == "program" and self.history.of[change.key][-1] is change:
                said = {one["key"]: one["action"] for one in json.loads(undo.result.stdout)["changes"]}
                self.require(said.get(change.key) == "skip", WHOLE, (change, said))

    async def check_end(self, db: aio.Client) -> None:
        for put in self._puts:
            self.require(put.outcome != ("refused" if put.number in self._first else "done"), STAYS, put)
        self.history.catch_up()
        await self.workload.run.sim.until(lambda: not self._queued(LATER))
        for first in self._queued()[:2]:
            self.require(await db.queue(NAME).get(0) == first.value, IN_LINE, first)


def _is_move(change: Change, revision: list[Change]) -> bool:
    """Whether `change` is one half of a step in which the cluster moves an item to another folder."""
    items = [one for one in revision if one.key.startswith(WITH_VALUE)]
    left = {one.replaced.value for one in items if not one.is_put}
    arrived = {one.value for one in items if one.is_put and one.by == "program"}
    return (change.replaced or change).value in left & arrived
