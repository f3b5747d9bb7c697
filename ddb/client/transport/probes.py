"""The requests that a call sends for the client's own needs: `ping`, `status`, and the registry's `nodes`.

They test whether a server answers, and discover the other nodes. Without discovery, a client that was given one address
would be lost when that node fails.
"""

from __future__ import annotations

from typing import Any, Final

from ddb import strict_json
from ddb.client.transport import timeouts
from ddb.client.transport.call_state import CallState
from ddb.client.transport.final_error import clearer, unreachable
from ddb.client.transport.steps import (
    Answer,
    Exchange,
    Failed,
    Steps,
    decoded,
    error_of,
)
from ddb.errors import (
    BadRequest,
    Overloaded,
    Unauthorized,
    Unreachable,
)

REGISTRY_ROUND: Final = 1.5  # all addresses of a registry together get this many times the timeout of one probe


def greet(call: CallState, address: str, timeout_s: float) -> Steps[None]:
    """Test whether the server at `address` answers at all. Raises Unreachable if not.

    Also raises the error of a server that refuses the connection. Such a server closes it, so a write that followed
    would get no answer, and its outcome would be unknown.
    """
    try:
        if call.cluster.learn_due and call.at is None:
            reply = yield from learn_members(call, address, timeout_s)
        else:
            reply = decoded((yield from _ask(call, address, "ping", timeout_s)))
    except Failed as failure:
        raise unreachable(address, failure) from None
    if isinstance(reply, dict) and reply.get("error") in (Unauthorized.code, Overloaded.code):
        raise error_of(address, reply)
    call.cluster.heard(address)


def learn_members(call: CallState, address: str, timeout_s: float) -> Steps[Any]:
    """Ask the node at `address` for the other members. Returns its reply. Raises Failed or a DdbError."""
    cluster = call.cluster
    cluster.learn_due = False  # cleared first, so that concurrent calls don't all ask
    try:
        answer = yield from _ask(call, address, "status", timeout_s)
    except BaseException:  # the call was interrupted, so another one must ask
        cluster.learn_due = True
        raise
    status = decoded(answer)
    if isinstance(status, dict):
        cluster.learn(status.get("cluster"), status.get("members"), from_member=True)
        leader = status.get("leader")
        if isinstance(leader, dict):
            cluster.follow(leader.get("address"), address, call.now())
    return status


def ask_registry(call: CallState) -> Steps[None]:
    """Ask the registry for the addresses of the nodes, if the client has a registry.

    Most failures are only recorded, because the known nodes may still serve. Raises BadRequest if the address is not a
    registry's, and Unauthorized if the registry refuses a client that knows no node.
    """
    cluster = call.cluster
    if cluster.registry is None or call.at is not None:
        return
    cluster.registry_due = False
    # Several addresses share the time, so that the silent ones don't use up the call.
    share = min(1.0, REGISTRY_ROUND / len(cluster.registries))
    timeout_s = max(share * max(timeouts.PROBE_TIMEOUT_S, call.attempt_s), timeouts.UNVERIFIED_TIMEOUT_S)
    failures = call.registry_failures
    for address in cluster.registries:
        name = f"the registry at {address}"
        try:
            reply = decoded((yield from _ask(call, address, "nodes", timeout_s)))
        except Failed as failure:
            # Don't blame a registry that has worked so far, just because the call's time is nearly up.
            if not (failure.late and cluster.listed_by == address and call.deadline_at - call.now() < timeout_s):
                failures[address] = clearer(call, failures.get(address), unreachable(name, failure))
            if call.now() >= call.deadline_at:
                break
            continue
        if isinstance(reply, dict) and reply.get("ok") is True:
            failures.clear()
            cluster.listed_by = address
            cluster.failed_at.pop(address, None)
            cluster.learn(reply.get("cluster"), reply.get("nodes"))
            # The members can't register if the registry's address has changed, but they still work.
            if cluster.credentials is not None and reply.get("cluster") in (None, cluster.credentials.cluster):
                cluster.recall_members()
            return
        error = error_of(address, reply)
        if isinstance(error, BadRequest):
            raise BadRequest(
                f"There is no registry at {address}. If that address is a node, specify it as a server instead."
            )
        if isinstance(error, Unauthorized) and not cluster.servers:
            raise error
        failures[address] = Unreachable(f"{name} failed to list the nodes ({error.message.rstrip('.')})")
    cluster.recall_members()


def _ask(call: CallState, address: str, op: str, timeout_s: float) -> Steps[Answer]:
    """Send the probe `op` to `address`, and return the answer. Give up if the server is silent for `timeout_s`, or for
    half of the call's remaining time, so that the real request still gets a chance."""
    silence_s = min((call.deadline_at - call.now()) / 2, timeout_s + 2 * call.cluster.round_trip_s(address))
    # A probe carries no data, so it does no harm if a node of another cluster gets it. It is therefore sent with the
    # handshake, before the node has said which cluster it belongs to.
    payloads = [strict_json.encode({"op": op})]
    step = Exchange(
        address, payloads, call.now() + silence_s, call.deadline_at, call.must_check_cluster(address), piggyback=True
    )
    (answer,) = yield from call.exchange(step)
    return answer
