"""The requests with which a client cleans up: undos, and the last ones before it is closed or its process ends.

They wait for a slow cluster like any other request. But nobody wants to wait long for a dead one. So before a long
wait, the client asks whether any node answers at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import brief_s
from ddb.client.undo import Request, Undo
from ddb.errors import DdbError
from ddb.util.clock import now

UNDO_MIN_S: Final = 30.0  # for a request of an undo, because the client's `timeout_s` may just have proved too short


async def send_last(connections: Connections, requests: Sequence[Request], optional: int = 0) -> list[Outcome]:
    """Like `call_many`, but gives up after about two seconds if no node answers. Each request must be repeatable."""
    step_s = brief_s(connections.cluster.round_trip_s())
    end_at = now() + 2 * step_s
    outcomes = await connections.call_many(requests, None, len(requests))  # one attempt is nearly always enough
    left = [index for index in range(optional, len(requests)) if _is_unserved(outcomes[index])]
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
    """Give the `undos` of one client a last try. Data is at stake, so the nodes get a whole `timeout_s` to answer."""
    timeout_s = max(connections.timeout_s, brief_s(connections.cluster.round_trip_s()))
    is_served = bool(undos) and await _any_node_answers(connections, timeout_s)
    for undo in undos:
        if is_served:
            await try_undo(connections, undo)
            is_served = not undo.is_pending
        undo.give_up("No node served the client before its end.")


async def _any_node_answers(connections: Connections, timeout_s: float) -> bool:
    try:
        await connections.call({"op": "status"}, None, timeout_s)
    except DdbError:
        return False
    return True


def _is_unserved(outcome: Outcome) -> bool:
    return isinstance(outcome, DdbError) and (outcome.retry or not outcome.definite)
