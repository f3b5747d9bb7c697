"""Chooses the error that a call raises when no server has served it in time.

The last failure is usually the least helpful, because the last attempt has almost no time. So a call keeps the most
telling error of each server, and builds its message from all of them. If it had no time for a server, it uses what the
client's other calls have seen there (availability.py). These keys in an error's `fields` guide that:

    reached   the server answered, but only to report its own timeout
    silent    the request was sent, and no reply came
    late      the client's time for the attempt ran out
    resend    the server refused a write that arrived after its deadline
    untrusted the server is too old, or lacks a certificate that the client's credentials accept
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ddb.client.transport import timeouts
from ddb.client.transport.availability import is_answer
from ddb.client.transport.call_state import CallState
from ddb.client.transport.steps import (
    Failed,
)
from ddb.errors import (
    DdbError,
    NoLeader,
    Unreachable,
)
from ddb.protocol.phrases import NO_SERVER
from ddb.util.version import TOO_OLD


def final_error(call: CallState) -> DdbError:
    """Return the error that best explains why no server has served `call`."""
    by_address = dict(call.failures)
    for address, error in call.cluster.availability.failures(call.now()).items() if call.needs_majority else ():
        if address not in by_address or not by_address[address].fields.keys().isdisjoint(("late", "resend")):
            by_address[address] = error
    candidates = call.tried.union(call.cluster.servers)
    if failures := [error for address, error in by_address.items() if address in candidates]:
        return cause(failures, call.registry_failures.values())
    if call.registry_failures:
        reasons = "; ".join(error.message for error in call.registry_failures.values())
        return Unreachable(f"Could not discover any nodes: {reasons}.")
    if call.at is None and call.cluster.registry and not call.cluster.servers:
        return Unreachable(f"The registry at {call.cluster.registries[0]} names no nodes. Check that they are running.")
    return Unreachable("Time ran out before any server was asked. Increase the timeout.")


def cause(failures: Sequence[DdbError], of_registry: Iterable[DdbError] = ()) -> DdbError:
    """Sum up the `failures` of the nodes. An error that a node has sent is preferred to a failure to connect."""
    if failures and all(TOO_OLD in error.message for error in failures):
        return Unreachable(f"{failures[0].message.rstrip('.')}.")
    reached = [error for error in failures if is_answer(error) or "silent" in error.fields]
    # Put "the write missed its deadline" last, because that error says least about the cause.
    reached.sort(key=lambda error: "resend" in error.fields)
    reasons = "; ".join(error.message for error in failures if error not in reached)
    # Half of the nodes or more are unreachable. That is the cause, and a node's "no leader" is only the symptom.
    if reached and isinstance(reached[0], NoLeader | Unreachable) and 2 * len(reached) <= len(failures):
        return NoLeader(
            f"Only {len(reached)} of {len(failures)} nodes can be reached, and without a majority ddb neither "
            f"reads nor writes: {reasons}."
        )
    for error in reached:
        if not isinstance(error, Unreachable):
            return error
    reasons = "; ".join(error.message for error in (*failures, *of_registry))
    has_answer = any(map(is_answer, reached))  # a server that reports a timeout has answered
    return Unreachable(f"{reasons}." if has_answer else f"{NO_SERVER}{reasons}.")


def clearer(call: CallState, earlier: DdbError | None, latest: DdbError) -> DdbError:
    """Return the more telling of two errors from the same server.

    For example, a node answers "no leader" for five seconds, and the last attempt times out because it has only 10 ms
    left. The program should see "no leader".
    """
    if earlier is not None and "resend" in latest.fields:
        return earlier
    cut_short = "late" in latest.fields and call.deadline_at - call.now() < timeouts.PROBE_TIMEOUT_S
    if not cut_short or earlier is None or "resend" in earlier.fields:
        return latest
    # If no server has sent an error for two probe timeouts, `earlier` is out of date. This server has stopped answering
    # since then, so report the timeout.
    is_outdated = is_answer(earlier) and call.now() > call.refused_at + 2 * timeouts.PROBE_TIMEOUT_S
    return latest if is_outdated else earlier


def unreachable(address: str, failure: Failed) -> Unreachable:
    """Return the error for a request to `address` that got no reply, and is safe to retry."""
    what = "did not answer" if failure.connected else "can't be reached"
    what = TOO_OLD if TOO_OLD in failure.reason else f"{what} ({failure.reason})"
    facts = {"silent": failure.sent, "late": failure.late, "untrusted": failure.untrusted}
    marks = {name: True for name, holds in facts.items() if holds}
    return Unreachable(f"{address} {what}", **marks)


def trusts_nobody(call: CallState) -> bool:
    """Whether all servers of this round and the registry are there, but the client refuses each of them."""
    failures: list[DdbError | None] = [call.failures[address] for address in call.tried]
    failures += map(call.registry_failures.get, call.cluster.registries)
    return all(error is not None and "untrusted" in error.fields for error in failures)
