"""The runs of one program that wait for their next order.

A run can't go back, and its threads can't be copied. So a move in the past needs a replay from the start, which is slow
in a long run. Therefore a thread prepares *spare* runs, which wait at earlier times.
"""

import threading
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate

from course.checker.machine import environment
from course.player.game import Game, Progress, Setup
from course.player.moves import Move, Order
from course.simulation.simulator import Simulator
from course.simulation.unsimulated import Unsimulated
from course.simulation.worker import Died

SPARE_EVERY_S = 10
SPARES_S_MAX = 700  # the length of all spare runs together, with which their memory grows. The latest ones stay


def simulator_for(program: str) -> Simulator:
    """A simulator that can run a `Game`."""
    return Simulator(program, ["course.check", "course.player.game"], environment())


@dataclass(eq=False)
class _Waiting:
    simulator: Simulator
    setup: Setup
    moves: tuple[Move, ...]  # that it has done
    until: float

    def fits(self, setup: Setup, order: Order) -> bool:
        return self.setup == setup and self.moves == order.moves_until(self.until)


class Games:
    """One thread at a time may use it."""

    def __init__(self, program: str) -> None:
        self._program = program
        self._changed = threading.Condition()
        self._unused = simulator_for(program)
        self._simulators = {self._unused}
        self._waiting: list[_Waiting] = []
        self._latest = Setup(), Order((), 0.0)
        self._is_closed = False
        threading.Thread(target=self._prepare_spares, daemon=True).start()

    def run(self, setup: Setup, order: Order) -> Progress:
        """Let the run that is nearest to it carry out an order. Raises Died or Unsimulated."""
        with self._changed:
            begins_at = min(order.until, order.step_after)
            usable = [game for game in self._waiting if game.fits(setup, order) and game.until <= begins_at]
            game = max(usable, key=lambda game: game.until, default=None)
            if game:
                self._waiting.remove(game)
        progress = self._advance(game, setup, order)
        with self._changed:
            self._latest = setup, Order(order.moves, progress.until)
            spare_times = self._spare_times()
            for other in list(self._waiting):
                if not other.fits(setup, order) or other.until not in (progress.until, *spare_times):
                    self._waiting.remove(other)
                    self._discard(other.simulator)
            self._changed.notify()
        return progress

    def close(self) -> None:
        """End all runs."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
            for simulator in list(self._simulators):
                self._discard(simulator)

    def _advance(self, game: _Waiting | None, setup: Setup, order: Order) -> Progress:
        with self._changed:
            if self._is_closed:
                raise Died("The simulation was stopped.")
            simulator = game.simulator if game else self._take_simulator()
        try:
            progress: Progress = simulator.resume(order) if game else simulator.run(Game(setup, order), setup.seed)
        except Died, Unsimulated:
            self._discard(simulator)
            raise
        with self._changed:
            self._waiting.append(_Waiting(simulator, setup, order.moves_until(progress.until), progress.until))
        return progress

    def _take_simulator(self) -> Simulator:
        """A simulator is slow to start, so the next one always starts ahead of its use."""
        simulator, self._unused = self._unused, simulator_for(self._program)
        self._simulators.add(self._unused)
        return simulator

    def _discard(self, simulator: Simulator) -> None:
        simulator.close()
        self._simulators.discard(simulator)

    def _spare_times(self) -> list[int]:
        if self._latest[0].is_traced:  # these are slow, and no move waits for them
            return []
        times = range(SPARE_EVERY_S, int(self._latest[1].until), SPARE_EVERY_S)[::-1]
        return [at for at, total_s in zip(times, accumulate(times), strict=True) if total_s <= SPARES_S_MAX]

    def _missing_times(self) -> set[int]:
        return {*self._spare_times()} - {game.until for game in self._waiting if game.fits(*self._latest)}

    def _prepare_spares(self) -> None:
        with suppress(Died, Unsimulated):  # the page hears of it when a run of its own gets there
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self._is_closed or self._missing_times())
                    (setup, order), until = self._latest, max(self._missing_times(), default=0.0)
                if self._advance(None, setup, Order(order.moves, until, known=None)).until != until:
                    return  # the file has changed meanwhile
