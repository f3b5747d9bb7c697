"""One attempt of a call: the bytes that are sent, and how long the client and the server wait.

A call leaves a node that is silent, and waits for one that is busy. Heartbeats tell the two apart (handshake.py).

- A request that may be resent leaves a silent node after READ_ATTEMPT_S, and waits up to twice as long in each further
  round through the servers.
- Any other write ends with an unknown outcome if the call leaves the node. So it waits for the longer
  `ClusterView.silence_s`, or until its deadline if there is no other node.

The measured round trip is added to each of these limits. Otherwise a client far from its cluster would never succeed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ddb import strict_json
from ddb.client.transport.call_state import ANSWER_S, CallState
from ddb.client.transport.steps import (
    Exchange,
)

# The timeout of a pipeline's attempt grows by this much for each request after the first.
PER_EXTRA_CALL_S: Final = 0.002
SLOW_BYTES_PER_S: Final = 1_000_000  # a large request gets time to travel over a link this slow
# A read below this size may be sent together with the handshake, which saves a round trip. A larger one waits until the
# node has authenticated the user.
PIGGYBACK_BYTES_MAX: Final = 4096
SERVER_TIMEOUT_MAX_S: Final = 3600.0  # the largest `timeout` that a server accepts (docs/protocol.md)


def next_attempt(address: str, calls: Sequence[CallState]) -> Exchange:
    """Build the `Exchange` that sends `calls` to `address`. They are a single call, or the calls of one pipeline."""
    first = calls[0]
    cluster = first.cluster
    now = first.now()
    round_trip_s = cluster.round_trip_s(address)
    # `left_s` is the time that the server can have: the rest of the call's time, less the way there and back.
    left_s = max(first.deadline_at - now - round_trip_s, (first.deadline_at - now) / 2)
    patience_s = first.attempt_s + round_trip_s
    writes = [call for call in calls if not call.is_query]
    attempt_s = left_s
    silence_s = None
    if first.may_resend and (len(calls) == 1 or all(call.may_resend for call in calls)):
        # A retry is safe, so keep this attempt short, and leave time for other nodes. Add time for a follower to
        # forward the request: two more round trips, or longer if recent writes have been slow.
        passing_s = max(2 * round_trip_s, 2 * cluster.pace.write_s - first.attempt_s if writes else 0.0)
        attempt_s = min(left_s, first.attempt_s + passing_s + PER_EXTRA_CALL_S * (len(calls) - 1))
        silence_s = patience_s
    elif first.at is None and cluster.has_choice:
        silence_s = cluster.silence_s + round_trip_s
    payloads = _encoded(calls, _server_timeout_s(attempt_s))
    size = sum(map(len, payloads))
    deadline_at = first.deadline_at
    if attempt_s < left_s:
        deadline_at = min(deadline_at, now + attempt_s + round_trip_s + size // SLOW_BYTES_PER_S)
    check_cluster = first.must_check_cluster(address)
    if not writes:
        piggyback = first.is_harmless and not check_cluster and len(calls) == 1 and size < PIGGYBACK_BYTES_MAX
        return Exchange(
            address, payloads, deadline_at, first.deadline_at, check_cluster, silence_s, patience_s, piggyback
        )
    expiry = cluster.pace.expiry(len(calls), size, round_trip_s, min(first.deadline_at, now + SERVER_TIMEOUT_MAX_S))
    expiry.window_s = max(expiry.window_s, first.window_min_s)
    # Let a busy leader keep working beyond this attempt's timeout, or a slow disk would fail every attempt.
    # `timeout_max` is sent only together with a deadline, which keeps the write from being applied after the call has
    # ended.
    if attempt_s < left_s:
        expiry.fields = b',"timeout_max":%r' % _server_timeout_s(left_s)
    for call in writes:
        call.expiry = expiry
    return Exchange(
        address, payloads, deadline_at, first.deadline_at, check_cluster, silence_s, patience_s, False, expiry
    )


def _encoded(calls: Sequence[CallState], timeout_s: float) -> list[bytes]:
    """Encode the requests of `calls`, and give the server `timeout_s` for each."""
    payloads = []
    before = None  # the previous write that has a sequence number
    for call in calls:
        request = call.request
        request["timeout"] = timeout_s
        if call.is_in_session:
            # The cluster applies this write only after the one that it names. Otherwise, if only the first write of a
            # pipeline had to be retried, the second would overtake it.
            if before is not None:
                request = {**request, "after": (before["client"], before["seq"])}
            before = request
        payloads.append(strict_json.encode(request))
    return payloads


def _server_timeout_s(timeout_s: float) -> float:
    """Return the `timeout` field for the server, if the client waits for `timeout_s`. It is about a tenth shorter, so
    that the server's own error arrives while the client is still waiting."""
    if 10 * ANSWER_S <= timeout_s <= SERVER_TIMEOUT_MAX_S:  # the usual case
        return round(900 * timeout_s) / 1000
    left_s = max(timeout_s / 10, min(ANSWER_S, timeout_s / 2))
    return min(max(round(timeout_s - left_s, 3), 0.001), SERVER_TIMEOUT_MAX_S)
