"""A counter and a replicated object. After a deletion or an import, they must go on from what the operator has left."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ddb import aio
from ddb.client.recipe_keys import prefix_of
from ddb.tools.cli.console import NOT_FOUND, OK
from tests.tools.sim.programs.keys import ONE_HISTORY, Journal, Write
from tests.tools.sim.programs.mixed.feature import NAME, Feature
from tests.tools.sim.programs.mixed.history import Change
from tests.tools.sim.programs.program import Program

if TYPE_CHECKING:
    from tests.tools.sim.programs.mixed.workload import Mixed

COUNTED = "each increment of a counter is applied once (docs/guarantees.md)"
OBJECT = prefix_of("object", NAME)


class Counter(Feature):
    """Each increment adds another amount, by which the history knows it."""

    prefixes = (prefix_of("counter", NAME),)

    def __init__(self, workload: Mixed) -> None:
        super().__init__(workload)
        self._amount = 10**9
        self._sums: dict[int, int] = {}  # by the amount that has led to each

    async def step(self, me: Program) -> None:
        amount = self._amount = self._amount + 1
        with me.expecting(f"add {amount}"):
            value = await me.db.counter(NAME).incr(amount)
        self.history.catch_up()
        me.require(self._sums.get(amount) == value, COUNTED, f"adding {amount} gave {value}")

    def check_change(self, change: Change, revision: list[Change]) -> None:
        if change.by == "program":
            amount = change.value - (change.replaced.value if change.replaced else 0)
            self.require(amount not in self._sums, COUNTED, change)
            self._sums[amount] = change.value


class Object(Feature):
    """Programs append numbers to a replicated object and read it, except during an import."""

    prefixes = (OBJECT,)

    def __init__(self, workload: Mixed) -> None:
        super().__init__(workload)
        self._copies: dict[aio.Client, aio.Replicated[Journal]] = {}
        self._calls: list[Write] = []
        self._places: list[tuple[int, int, int]] = []  # the revision before a call or read, a place, and its number

    @property
    def _is_being_imported(self) -> bool:
        """Whether the last import is running, or has failed halfway."""
        imports = [one for one in self.history.commands if one.words[0] == "import" and OBJECT.startswith(one.prefix)]
        return any(one.result is None or one.result.code not in (OK, NOT_FOUND) for one in imports[-1:])

    async def step(self, me: Program) -> None:
        if self._is_being_imported:
            return
        journal = self._copies.setdefault(me.db, me.db.replicated(NAME, Journal))
        self.workload.object_users += 1
        try:
            if me.rng.random() < 0.4:
                with me.expecting("read"):
                    await self._read(journal)
            else:
                await self._append(me, journal)
        finally:
            self.workload.object_users -= 1

    async def _append(self, me: Program, journal: aio.Replicated[Journal]) -> None:
        call, rev = Write(len(self._calls)), self.history.catch_up()
        self._calls.append(call)
        with call.trying(), me.expecting(f"append {call.number}"):
            try:
                self._places.append((rev, await journal.call(Journal.append, call.number, NAME), call.number))
            except aio.ResultLost:
                if not self.history.was_operated_on(OBJECT, rev):
                    raise

    async def _read(self, journal: aio.Replicated[Journal]) -> None:
        """A read shows whatever any program has seen since the operator's last change."""
        known, rev = list(self._places), self.history.catch_up()
        numbers = (await journal.read()).numbers
        refused = [number for number in numbers if self._calls[number].outcome == "refused"]
        self.require(len(set(numbers)) == len(numbers) and not refused, ONE_HISTORY, numbers)
        for since, place, number in known:
            is_right = numbers[place : place + 1] == [number] or self.history.was_operated_on(OBJECT, since)
            self.require(is_right, ONE_HISTORY, f"{number} is not at {place} in {numbers}")
        self._places += [(rev, place, number) for place, number in enumerate(numbers)]

    async def check_end(self, db: aio.Client) -> None:
        if not self._is_being_imported:
            await self._read(db.replicated(NAME, Journal))
