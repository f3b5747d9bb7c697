"""Workloads of writes, pipelines, transactions, watches and replicated objects."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from ddb import aio
from ddb.tools.verify import hostile_values
from tests.tools.sim.programs.faults import LATE_BYTES, Conditions, Scenario
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import END, FAR_FAILOVER, Workload

IN_ORDER = (
    "a program's writes take effect once and in order, and none comes back after it was given up (docs/client.md)"
)
DONE = "an acknowledged write is applied, and one that failed definitely is not (docs/client.md)"
SENT_ONCE = "large writes that share a thin line are not all sent twice (client/transport/deadlines.py)"
SEEN = "a read sees all writes that were acknowledged before it began (docs/client.md)"
SETTLED = "a write that has failed is seen by the next read, or is never applied (docs/guarantees.md)"
WATCHED = "a watch delivers every change exactly once and in order (docs/client.md)"
ATOMIC = "a transaction sees and changes its keys atomically (docs/client.md)"
ONE_HISTORY = "all copies of a replicated object have one history, with each call once (docs/embedding.md)"


@dataclass
class Write:
    """A write of a program. Its `outcome` is "done", "refused" or "unknown"."""

    number: int
    is_delete: bool = False
    may_repeat: bool = False
    outcome: str = "unknown"
    has_failed: bool = False  # if it was cancelled instead, its deadline may still be ahead

    def failed(self, error: aio.DdbError) -> None:
        self.has_failed = True
        if error.definite and not self.is_delete:  # `delete_prefix` may have deleted some keys
            self.outcome = "refused"

    @contextlib.contextmanager
    def trying(self) -> Iterator[None]:
        try:
            yield
        except aio.DdbError as error:
            self.failed(error)
            raise
        self.outcome = "done"


class Writes(Workload):
    """Each program writes rising numbers to a key of its own, and one also watches all keys."""

    programs = 2
    pauses_s = (0.0, 0.05, 0.4)
    sizes = (0, 0, 0, 20_000)
    aims = (
        Scenario(kinds=(LATE_BYTES,)),
        Scenario(kinds=(LATE_BYTES,), cancels=True, closes=True),
        Scenario(Conditions(line_bytes_per_s=125_000), timeouts_s=(30.0,)),
        Scenario(kinds=("outage",), timeouts_s=(1.0, 5.0)),
        FAR_FAILOVER,
        Scenario(kinds=("slow disks",), timeouts_s=(1.0,)),
        Scenario(kinds=("outage",), timeouts_s=(1.0,), discovering=0.0),
    )

    def begin(self) -> None:
        self._writes: dict[str, list[Write]] = {program.name: [] for program in self.run.programs}
        self._settled: list[tuple[Program, Write, int | None]] = []  # failed writes, and what the next read saw
        self._watched: list[aio.Event] = []
        watcher = self.run.programs[0]
        self.run.sim.start(self._watch(watcher), on=watcher.name).add_done_callback(self.run.ended)

    async def _watch(self, me: Program) -> None:
        db = self.run.sim.connect()
        while True:
            with contextlib.suppress(aio.DdbError):
                watch = await db.watch(prefix="k/", from_rev=1)
                break
        async for event in watch:
            if not event.key.endswith(END):
                self._watched.append(event)

    def _next(self, me: Program, **kind: bool) -> Write:
        writes = self._writes[me.name]
        writes.append(Write(len(writes), **kind))
        return writes[-1]

    def _value(self, write: Write, size: int) -> list[Any]:
        return [write.number, hostile_values.marked("w", write.number), "x" * size]

    async def step(self, me: Program) -> None:
        key = _key(me.name)
        kind = me.rng.choice(["put", "put", "repeat", "delete_prefix", "get"])
        size = me.rng.choice(self.sizes)
        if kind == "put" and self._unsettled(me):
            kind = "get"  # as the manual advises; other writes go ahead, so that an outage still sees some
        if not self.run.scenario.kinds and me.rng.random() < 0.1:
            await self._burst(me)
        elif kind == "get":
            with me.expecting("get", limited=True, size=max(self.sizes)):
                item = await me.db.get(key)
            self._check_read(me, item, len(self._writes[me.name]))
            if write := self._unsettled(me):
                self._settled.append((me, write, None if item is None else item.value[0]))
        elif kind == "delete_prefix":
            with self._next(me, is_delete=True).trying(), me.expecting(kind, retried=me.exactly_once, limited=True):
                await me.db.delete_prefix(key)
        else:
            write = self._next(me, may_repeat=kind == "repeat")
            retried = me.exactly_once or write.may_repeat
            with write.trying(), me.expecting(f"{kind} {write.number}", retried=retried, limited=True, size=size):
                await me.db.put(key, self._value(write, size), repeat=write.may_repeat)

    def _unsettled(self, me: Program) -> Write | None:
        """The program's last put, if its outcome is unknown and no read has followed it."""
        for write in self._writes[me.name][-1:]:
            is_read = any(write is settled for _, settled, _ in self._settled)
            if write.has_failed and write.outcome == "unknown" and not (write.is_delete or is_read):
                return write
        return None

    async def _burst(self, me: Program) -> None:
        count, size = 6, 60_000
        line = self.run.sim.line(me.name)
        before = line.sent_bytes
        with me.expecting("large puts", limited=True, size=count * size):
            await _all([me.db.put(f"large/{number}", "x" * size) for number in range(count)])
        me.require(line.sent_bytes - before < 1.6 * count * size, SENT_ONCE, f"{line.sent_bytes - before} bytes")

    def _check_read(self, me: Program, item: aio.Item | None, before: int) -> None:
        """The read came behind the first `before` writes."""
        writes = self._writes[me.name][:before]
        last = max((write.number for write in writes if write.outcome == "done"), default=None)
        possible = [None if one.is_delete else one.number for one in writes[last:] if one.outcome != "refused"]
        seen = None if item is None else item.value[0]
        me.require(seen in possible or (seen, last) == (None, None), SEEN, f"{seen}, and not one of {possible}")

    async def check(self, db: aio.Client) -> None:
        changes = await self.changes(db, "k/")
        for me in self.run.programs:
            numbers = [change.value and change.value[0] for change in changes if change.key == _key(me.name)]
            self._check_order(me, numbers)
            for write in self._writes[me.name]:
                if not write.is_delete and write.outcome != "unknown":
                    me.require((write.number in numbers) == (write.outcome == "done"), DONE, write)
        for me, write, seen in self._settled:
            is_applied = any(one.key == _key(me.name) and one.value and one.value[0] == write.number for one in changes)
            me.require(is_applied == (seen == write.number), SETTLED, f"the read after {write} saw {seen}")
        wanted = [(change.rev, change.kind, change.key, change.value) for change in changes]
        with contextlib.suppress(AssertionError):
            await self.run.sim.until(lambda: len(self._watched) >= len(wanted), within_s=30)
        watched = [(event.rev, event.kind, event.key, event.value) for event in self._watched]
        self.require(watched == wanted, WATCHED, f"{[one[0] for one in watched]} for {[one[0] for one in wanted]}")

    def _check_order(self, me: Program, numbers: list[int | None]) -> None:
        """`numbers` are the key's changes, with None for a delete. That counts as the earliest one that fits."""
        writes = self._writes[me.name]
        last = -1
        for number in numbers:
            if number is None:
                number = next((write.number for write in writes[last + 1 :] if write.is_delete), -1)
            me.require(number > last or (number == last and writes[last].may_repeat), IN_ORDER, numbers)
            last = number


class Pipelines(Writes):
    """The same in pipelines, which end with a read. A long one needs many sessions."""

    pauses_s = (0.0, 0.0, 1.0)
    aims = (
        Scenario(Conditions(round_trip_s=0.5)),
        Scenario(Conditions(line_bytes_per_s=125_000), ("pause", "isolate"), discovering=0.0),
    )

    async def step(self, me: Program) -> None:
        many = 600 if self.run.conditions.round_trip_s > 0.1 else 70  # a near program would send too many of those
        count, size = me.rng.choice([(3, 0), (10, 0), (10, 20_000), (10, 20_000), (many, 0)])
        key = _key(me.name)
        writes = [self._next(me) for _ in range(count)]
        pipe = me.db.pipeline(timeout_s=me.timeout_s)
        puts = [pipe.put(key, self._value(write, size)) for write in writes]
        read = pipe.get(key)
        what = f"pipeline {writes[0].number} to {writes[-1].number}"
        try:
            with me.expecting(what, retried=me.exactly_once, limited=True, size=(count + 1) * (size + 200)):
                await pipe.send()
        finally:
            for write, put in zip(writes, puts, strict=True):
                if put.error is not None:
                    write.failed(put.error)
                elif put._outcome is not None:
                    write.outcome = "done"
        self._check_read(me, read.result, writes[-1].number + 1)


async def _all(calls: list[Any]) -> None:
    """Await all `calls` together, and then raise the first error."""
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


def _key(name: str) -> str:
    return f'k/{name} "\\😀'


class Transfers(Workload):
    """Programs move money between accounts with `transact`, and each transfer leaves a receipt."""

    accounts = ("bank/a", 'bank/"b"', "bank/😀")

    def begin(self) -> None:
        self._transfers: list[Write] = []

    async def step(self, me: Program) -> None:
        transfer = Write(len(self._transfers))
        self._transfers.append(transfer)
        source, target = me.rng.sample(self.accounts, 2)
        reads_singly = transfer.number % 2
        requests = 1 + (len(self.accounts) if reads_singly else 1)

        async def pay(tx: aio.Attempt) -> int:
            if reads_singly:
                money = {key: await tx.get(key, 0) for key in self.accounts}
            else:
                money = {key: value async for key, value in tx.items("bank/")}
            tx.put(source, money.get(source, 0) - 10**30)
            tx.put(target, money.get(target, 0) + 10**30)
            tx.put(f"receipt/{transfer.number}", transfer.number)
            return sum(money.values())

        began_at = self.run.sim.now
        try:
            with transfer.trying(), me.expecting("transact", retried=me.exactly_once, limited=True, requests=requests):
                me.require(await me.db.transact(pay) == 0, ATOMIC, "the accounts do not sum to 0")
        except aio.Conflict:
            me.require(self.run.sim.now > began_at + me.timeout_s / 2, ATOMIC, "it raised Conflict early")
            raise

    async def check(self, db: aio.Client) -> None:
        money = [value async for value in db.values("bank/")]
        self.require(sum(money) == 0, ATOMIC, money)
        receipts = [change.value for change in await self.changes(db, "receipt/")]
        _check_once(self, self._transfers, receipts)


def _check_once(workload: Workload, writes: list[Write], applied: list[int]) -> None:
    for write in writes:
        allowed = {"done": [1], "refused": [0], "unknown": [0, 1]}[write.outcome]
        workload.require(applied.count(write.number) in allowed, DONE, f"{write} in {applied}")


@dataclass
class Journal:
    numbers: list[int] = field(default_factory=list)

    @aio.command
    def append(self, number: int, note: Any) -> int:
        self.numbers.append(number)
        return len(self.numbers) - 1


class Objects(Workload):
    """Programs append numbers to a replicated object, and read it."""

    def begin(self) -> None:
        self._calls: list[Write] = []
        self._places: dict[int, int] = {}  # the result of each call
        self._reads: list[list[int]] = []
        self._copies: dict[aio.Client, aio.Replicated[Journal]] = {}

    async def step(self, me: Program) -> None:
        if me.db not in self._copies:
            self._copies[me.db] = me.db.replicated("journal", Journal, timeout_s=me.timeout_s)
        journal = self._copies[me.db]
        if me.rng.random() < 0.3:
            before = set(self._places)
            with me.expecting("read"):
                numbers = (await journal.read()).numbers
            me.require(before <= set(numbers), SEEN, f"{numbers} lacks one of {before}")
            self._reads.append(numbers)
            return
        call = Write(len(self._calls))
        self._calls.append(call)
        with call.trying(), me.expecting(f"append {call.number}"):
            note = hostile_values.marked("n", call.number)
            self._places[call.number] = await journal.call(Journal.append, call.number, note)

    async def check(self, db: aio.Client) -> None:
        numbers = (await db.replicated("journal", Journal).read()).numbers
        _check_once(self, self._calls, numbers)
        for number, place in self._places.items():
            self.require(numbers.index(number) == place, ONE_HISTORY, f"{number} is not at {place} in {numbers}")
        for read in self._reads:
            self.require(numbers[: len(read)] == read, ONE_HISTORY, f"{numbers} does not begin with {read}")
