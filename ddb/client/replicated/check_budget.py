"""Decides which calls and reads of a replicated object are checked against the rules.

A check copies and encodes the whole state, which can take twenty times as long as the call. So each command, and each
function that reads, has a budget (a token bucket): every use earns a little time, and a check spends what it takes.
The first uses are all checked. After that, the larger the state, the fewer are.
"""

from __future__ import annotations

import math
from typing import Final

SAVED_MAX_S: Final = 0.03
EARNED_S: Final = 100e-6  # by each use
BYTE_S: Final = 1e-6  # about what a check takes for each byte of the state's JSON


class CheckBudget:
    """The time that the checks of one command or one read may still take."""

    def __init__(self) -> None:
        self._left_s = SAVED_MAX_S

    def earn(self) -> bool:
        """Count one use, and return whether it may be checked."""
        if self._left_s < SAVED_MAX_S:
            self._left_s += EARNED_S
        return self._left_s > 0

    def spend(self, state_bytes: int, command_s: float = 0.0) -> None:
        """Pay for a check of a state of this size, in which the command itself has run for `command_s`."""
        self._left_s -= state_bytes * BYTE_S + command_s

    def lift(self) -> None:
        """Check every use from now on, because one has broken a rule."""
        self._left_s = math.inf
