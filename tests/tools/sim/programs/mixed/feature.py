"""The base class of the features that the programs use."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ddb import aio
from tests.tools.sim.programs.mixed.history import Change, Command
from tests.tools.sim.programs.program import Program

if TYPE_CHECKING:
    from tests.tools.sim.programs.mixed.workload import Mixed

NAME = 'a "name" \\ 😀'  # of each recipe


class Feature:
    """A step for the programs, and its invariants. Its keys have `prefixes`, at which the operator aims."""

    prefixes: tuple[str, ...]

    def __init__(self, workload: Mixed) -> None:
        self.workload = workload
        self.run = workload.run
        self.history = workload.history
        self.require = workload.require

    async def step(self, me: Program) -> None:
        """Use the feature once. This may be cancelled, and may raise a DdbError."""
        raise NotImplementedError

    def check_change(self, change: Change, revision: list[Change]) -> None:
        """One of its keys has changed. `revision` has all changes that were made together."""

    def check_undo(self, undo: Command, chosen: list[Change]) -> None:
        """An `undo` has neither failed nor been refused. It was asked to undo the `chosen` changes of its keys."""

    def check_time(self) -> None:
        """A moment has passed."""

    async def check_end(self, db: aio.Client) -> None:
        """The programs and the operator have stopped, and the faults are over."""
