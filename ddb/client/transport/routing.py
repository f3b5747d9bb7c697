"""Which server a call or a watch tries next. The choice rests on what the client knows of the cluster (servers.py)."""

from __future__ import annotations

import math
import random
from typing import Final

from ddb.client.transport import timeouts
from ddb.client.transport.availability import is_answer
from ddb.client.transport.call_state import CallState
from ddb.client.transport.servers import FIRST_CONTACT, ClusterView

# Switching to another server takes about this many round trips: TCP, TLS, the handshake, and a commit. A call with less
# time left stays with a server that is known to answer.
SWITCH_ROUND_TRIPS: Final = 6
ELECTION_SAVES: Final = 3  # an election takes this many saves in a row: two votes, and the new leader's first entry


def next_server(call: CallState) -> str | None:
    """Return the server that `call` should try next, or None if the call must back off first or its time is up.

    The first choice is the address that the program has given, or else the leader. A request that needs no leader goes
    to the node that the client already uses instead (`sticky_node`). The other servers follow, and the one that failed
    most recently comes last.
    """
    left_s = (call.last_attempt_at() if call.failures else call.deadline_at) - call.now()
    if left_s <= 0:
        return None
    cluster = call.cluster
    preferred = call.at or (cluster.sticky_node if call.is_node_local else cluster.leader)
    may_stay = preferred not in cluster.answering and call.at is None and cluster.sticky_node in cluster.answering
    if may_stay and left_s < SWITCH_ROUND_TRIPS * cluster.round_trip_s():
        # There is no time left to connect to the leader. The sticky node has answered before, and forwards the request.
        preferred = cluster.sticky_node
    if preferred is not None and preferred not in call.tried:
        return preferred
    others = () if call.at is not None else (cluster.sticky_node, *cluster.servers)
    left = [address for address in others if address is not None and address not in call.tried]
    if call.now() < call.began_at + timeouts.PROBE_TIMEOUT_S and any(map(is_answer, call.failures.values())):
        # A server has answered with an error such as "no leader", which usually passes within moments. So for the first
        # second, skip the silent addresses that the user did not give. Waiting for one would only delay the retry.
        left = [one for one in left if not (cluster.is_learnt(one) and cluster.should_back_off(one, call.now()))]
    if call.is_node_local:  # during an outage, the node that has last failed a call may be the only one alive
        failures = cluster.availability.failures(call.now())
        left = [one for one in left if one in failures and is_answer(failures[one])] or left
    return min(left, key=lambda address: cluster.failed_at.get(address, 0.0), default=None)


def fair_share_s(call: CallState, address: str) -> float:
    """How long `call` may wait for the first answer of `address`. If a new client has met a silent address, it shares
    its time among the other given addresses and the registry, and keeps one share for the request. A call that
    has time for only two addresses doesn't, because its shares would be too short for a distant node."""
    cluster, left_s = call.cluster, call.deadline_at - call.now()
    untried = [one for one in cluster.given if one not in call.failures]
    is_searching = cluster.timed_out_at and not cluster.round_trips_s and call.at is None and address in untried
    if not is_searching or call.deadline_at - call.began_at < 2 * FIRST_CONTACT * timeouts.PROBE_TIMEOUT_S:
        return math.inf
    return left_s / (len(untried) + len(cluster.registries) + 1) / FIRST_CONTACT


def servers_for_watch(cluster: ClusterView, last: str | None) -> list[str]:
    """Return all servers in the order in which a watch tries them.

    Any node can serve a watch, so a random order spreads the watches over the cluster. Addresses that are not known to
    work come after the others. The server that the watch used `last` comes at the very end, because it has just failed.
    """
    servers = list(cluster.servers)
    random.shuffle(servers)
    return sorted(servers, key=lambda address: (address == last, cluster.is_unverified(address)))


def unverified_timeout_s(waited_s: float) -> float:
    """Return the timeout for an address that is not known to work, if the caller has already waited for `waited_s`. The
    timeout starts short, because the address may lead nowhere. It grows, because the node may only be far away."""
    return min(max(waited_s / 3, timeouts.UNVERIFIED_TIMEOUT_S), timeouts.PROBE_TIMEOUT_S)


def failover_s(cluster: ClusterView) -> float:
    """How long a failover may take: `silence_s` to notice a frozen leader, another `silence_s` for the election, and
    extra time on slow links and disks."""
    round_trip_s = cluster.round_trip_s(cluster.availability.served_by)
    return 2 * cluster.silence_s + SWITCH_ROUND_TRIPS * round_trip_s + ELECTION_SAVES * cluster.pace.write_s
