"""Missing connections between members, and how many failures a cluster survives in spite of them.

A leader knows only its own connections. If its two followers can't reach each other, all looks well to it, but they
couldn't elect its successor. That shows only when the members' replies to `status` are compared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any, NamedTuple

Status = Mapping[str, Any]


class Cut(NamedTuple):
    """The node with the status `source` has no connection to `target`, which is one of its `members`."""

    source: Status
    target: Mapping[str, Any]

    def __str__(self) -> str:
        source, target, address = self.source["node"], self.target["name"], self.target["address"]
        return (
            f"{source} can't reach {target} at {address}. Check the firewalls and routes between them: TCP port "
            f"{address.rpartition(':')[2]} on {target} must be open to {source}."
        )


def moves(statuses: Sequence[Status]) -> list[dict[str, Any]]:
    """The pending moves that the members report."""
    return [move for status in statuses for move in status.get("moves") or ()]


def cuts(statuses: Sequence[Status]) -> list[Cut]:
    """The missing connections to members that are running: they have answered, or the leader is in touch with them."""
    moving = {move["address"] for move in moves(statuses)}  # they are refused, which is no fault of the network
    statuses = [status for status in statuses if status.get("address") not in moving]
    links = [(status, member) for status in statuses for member in status.get("members") or ()]
    running = {status.get("id") for status in statuses}
    running |= {member["id"] for _, member in links if member.get("alive") and member.get("reached")}
    return [
        Cut(status, member) for status, member in links if member.get("reached") is False and member["id"] in running
    ]


def survives(leader: Status, found: Sequence[Cut]) -> int:
    """How many more voters may fail, whichever they are, so that one of the rest is still connected to a majority. A
    cut in one direction is as bad as in both, because a request and its reply use different connections."""
    voters = [member for member in leader["members"] if member["role"] == "voter"]
    able = {member["id"] for member in voters if member.get("alive") and not member.get("stalled")}
    apart = [{cut.source["id"], cut.target["id"]} for cut in found]

    def can_elect(rest: set[str]) -> bool:
        return any(2 * sum({one, other} not in apart for other in rest) > len(voters) for one in rest)

    for failures in range(leader["survives"], 0, -1):
        if all(can_elect(able.difference(failed)) for failed in combinations(able, failures)):
            return failures
    return 0
