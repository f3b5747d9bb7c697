"""Sends a write exactly once, and keeps trying beyond the client's `timeout_s`.

A write that was refused is sent anew. One whose outcome is unknown keeps its sequence number, so the cluster's next
answer says what has become of it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from ddb.client.aio.core import Core
from ddb.client.aio.recipe_support import RecipeSupport
from ddb.client.aio.sessions.numbering import Request, end, is_write
from ddb.client.retrying import may_pass
from ddb.client.runtime.aio import sleep
from ddb.client.transport.steps import Outcome
from ddb.errors import BadRequest, DdbError, TooLarge
from ddb.util.clock import now

PAUSE_S: Final = 0.2

Patience = Callable[[DdbError, float], float]
"""Gets an error, and the seconds since the first try. Returns for how many more seconds to try."""


class Insisting:
    """The tries of one write."""

    def __init__(self, db: Core, patience: Patience) -> None:
        self._db = db
        self._support = RecipeSupport(db)
        self._patience = patience
        self._began_at = now()
        self._timeout_s: float | None = None

    async def send(self, write: Request, *optional: Request) -> list[Outcome]:
        """Return the outcome of `write`. The `optional` writes go along with its first try if the sessions have room,
        and their outcomes then follow."""
        outcome, *others = await self._send([write, *optional])
        while isinstance(outcome, DdbError) and outcome.definite and await self._pause(outcome):
            (outcome,) = await self._send([write])
        return [outcome, *others]

    async def _send(self, writes: Sequence[Request]) -> list[Outcome]:
        numbering = self._support.numbering(writes[0], once=True)
        begun: list[Request] = []
        try:
            begun = list(writes) if numbering is None else await numbering.begin(writes, self._timeout_s)
            outcomes = await self._try(begun) if begun else []
            is_expired = [numbering and numbering._note(*sent) for sent in zip(begun, outcomes, strict=True)]
            outcomes = [await self._find_out(*sent) for sent in zip(begun, outcomes, strict=True)]
        except DdbError as error:  # nothing was sent
            return [error]
        finally:
            end(begun)
        if not begun or is_expired[0]:  # the session has ended, so the write gets another
            outcomes[:1] = await self._send(writes[:1])
        return outcomes

    async def _try(self, writes: list[Request]) -> list[Outcome]:
        if len(writes) > 1:
            return await self._support.connections.call_many(writes, self._timeout_s)
        try:  # a single call costs less
            return [await self._support.connections.call(writes[0], None, self._timeout_s)]
        except DdbError as error:
            return [error]

    async def _find_out(self, write: Request, outcome: Outcome) -> Outcome:
        """Repeat `write` while its `outcome` is unknown, unless it needs a sequence number and has got none."""
        if isinstance(outcome, dict) or outcome.definite or is_write(write):
            return outcome
        while await self._pause(outcome):
            try:
                return await self._support.connections.call(write, None, self._timeout_s)
            except DdbError as error:
                if isinstance(error, BadRequest | TooLarge) and not self._support.cluster.closed:
                    return error
                if not may_pass(error):  # such as an expired session, so nobody can tell any more
                    break
        return outcome

    async def _pause(self, error: DdbError) -> bool:
        """Wait for the next try after `error`. Returns False if there is none."""
        left_s = self._patience(error, now() - self._began_at) - PAUSE_S if may_pass(error) else 0.0
        if left_s > 0:
            await sleep(PAUSE_S)
            self._timeout_s = min(left_s, self._db.timeout_s)
        return left_s > 0
