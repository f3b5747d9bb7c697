"""The requests with which a client cleans up: undos, and the last ones before it is closed or its process ends.

These requests wait for a slow cluster like any other. But a program should not hang at its end because the cluster is
down. So before a long wait, the client checks whether any node answers at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ddb.client.retrying import is_transient
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import brief_s
from ddb.client.undo import Request, Undo
from ddb.errors import DdbError
from ddb.util.clock import now

# Each request of an undo gets at least this timeout. The client's own `timeout_s` may be too short, because the call
# that needs the undo has probably just timed out.
UNDO_MIN_S: Final = 30.0


async def send_last(connections: Connections, requests: Sequence[Request], optional: int = 0) -> list[Outcome]:
    """Like `call_many`, but gives up after about two seconds if no node answers. Each request must be safe to repeat.
    The first `optional` ones are never retried."""
    step_s = brief_s(connections.cluster.round_trip_s())
    end_at = now() + 2 * step_s
    outcomes = await connections.call_many(requests, None, len(requests))  # first a single attempt, without retries
    left = [index for index in range(optional, len(requests)) if is_transient(outcomes[index])]
    if left and await _any_node_answers(connections, max(end_at - now(), step_s)):
        again = await connections.call_many([requests[index] for index in left], None)
        for index, outcome in zip(left, again, strict=True):
            outcomes[index] = outcome
    return outcomes


async def try_undo(connections: Connections, undo: Undo) -> None:
    """Send the requests of `undo`. It stays pending if the cluster does not serve them."""
    try:
        for request in undo.requests():
            undo.answered(request, await connections.call(request, None, max(undo.timeout_s, UNDO_MIN_S), True))
    except DdbError as error:
        undo.failed(error)


async def finish_undos(connections: Connections, undos: Sequence[Undo]) -> None:
    """Try the `undos` of one client a last time, and log a warning for each that fails. Data is at stake, so this waits
    a whole `timeout_s` for any node to answer, longer than `send_last` does."""
    timeout_s = max(connections.timeout_s, brief_s(connections.cluster.round_trip_s()))
    is_served = bool(undos) and await _any_node_answers(connections, timeout_s)
    for undo in undos:
        if is_served:
            await try_undo(connections, undo)
            is_served = not undo.is_pending
        undo.give_up("The cluster was still unavailable when the client closed.")


async def _any_node_answers(connections: Connections, timeout_s: float) -> bool:
    try:
        await connections.call({"op": "status"}, None, timeout_s)
    except DdbError:
        return False
    return True
