"""`ddb doctor`: what is wrong with a cluster, or soon will be, and what to do about it.

Every member is asked for its `status` and its metrics. Each check is a function in `CHECKS` that looks at all answers,
and yields a sentence or two for each thing that it finds: what is wrong, then the remedy.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from ddb.client.generated.client import connect
from ddb.errors import DdbError, Forbidden, WrongCluster
from ddb.tools.admin import cluster_status, links
from ddb.tools.admin.cluster_status import View

CLOCKS_S: Final = 1.0  # two members are reported if their clocks differ by more than this
FSYNC_S: Final = 0.1  # an fsync of the log counts as slow if it takes longer than this
# A disk is reported as slow if more than this many fsyncs were slow, and also more than 1 in 100.
FSYNCS_SLOW: Final = 10
# A disk is reported if its free space is less than this, plus room for a copy of the node's snapshot.
FREE_BYTES: Final = 256 << 20
EXPIRY_LAG_S: Final = 1.0  # expiry is reported as behind if a key has waited longer for its deletion
BACKUP_S: Final = 48 * 3600.0  # the last backup is reported as too old after this time
RECENT_S: Final = 24 * 3600.0  # an outage is mentioned for this long after it has ended
SCRUB_TIMEOUT_S: Final = 1.0 + cluster_status.TIMEOUT_S  # a node waits up to a second for its scrub

_SAMPLE = re.compile(r"^(\w+(?:\{.*\})?) (\S+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Member:
    """The status and the metrics of one member, which the checks examine."""

    name: str
    status: Mapping[str, Any]
    metrics: Mapping[str, float]  # keyed by the metric's name with its labels, as in `name{label="x"}`
    ahead_s: float  # how far the member's clock is ahead of this host's
    refusal: str = ""  # the error message, if the request for the metrics failed


Finding = tuple[str, str]
"""The name of the check, and what it has found."""


def examine(views: Sequence[View]) -> list[Finding]:
    """Fetch the metrics of each member in `views` that has answered, and return what the checks find."""
    with ThreadPoolExecutor(cluster_status.ASKED_AT_ONCE_MAX, "examine") as pool:
        members = list(pool.map(ask, [view for view in views if view.status is not None]))
    return findings(views, members)


def findings(views: Sequence[View], members: Sequence[Member]) -> list[Finding]:
    """Run all checks on the answers that were collected, and return what they find."""
    found = [("quorum", sentence) for sentence in _quorum(views)]
    found += [(name, sentence) for name, check in CHECKS.items() for sentence in check(members)]
    return found + [("warnings", sentence) for sentence in cluster_status.warnings(views)]


def ask(view: View) -> Member:
    """Ask a member for its metrics, and compare its clock with ours. If the request fails, the metrics are empty."""
    text = ""
    refusal = ""
    began_at = time.time()
    with connect(view.address, discover=False) as client:
        try:
            text = client.call({"op": "metrics"}, timeout_s=cluster_status.TIMEOUT_S)["text"]
        except Forbidden:
            pass  # these credentials may not read metrics, and the check `_metrics` tells the user so
        except DdbError as error:
            refusal = error.message
    local_time = (began_at + time.time()) / 2
    metrics = samples(text)
    return Member(
        view.name, view.status or {}, metrics, metrics.get("ddb_time_seconds", local_time) - local_time, refusal
    )


def scrub(views: Sequence[View]) -> tuple[list[str], list[str]]:
    """Have the members verify their snapshots. Returns their reports of damage, and the names of those that continue
    in the background."""

    def scrub_one(view: View) -> dict[str, Any]:
        with connect(view.address, discover=False, unreachable_s=0) as client:
            try:
                return client.call({"op": "scrub"}, timeout_s=SCRUB_TIMEOUT_S)
            except DdbError:
                return {}  # other checks report a node that can't answer

    asked = [view for view in views if "digest" in (view.status or {})]  # only administrators see the digest
    with ThreadPoolExecutor(cluster_status.ASKED_AT_ONCE_MAX, "scrub") as pool:
        replies = list(pool.map(scrub_one, asked))
    unfinished = [view.name for view, reply in zip(asked, replies, strict=True) if reply.get("finished") is False]
    return [reply["damage"] for reply in replies if reply.get("damage")], unfinished


def recent_outages(views: Sequence[View]) -> list[dict[str, Any]]:
    """The timeline's entries for the outages of the last day, newest first. Members share their events, so one answer
    is enough, preferably from a member that has a leader."""
    asked = [view for view in views if "digest" in (view.status or {})]  # only administrators see the digest
    for view in sorted(asked, key=lambda view: (not view.leads, not (view.status or {}).get("leader"))):
        with connect(view.address, discover=False, unreachable_s=0) as client, suppress(DdbError):
            timeline = client.call({"op": "health", "timeline": True}, timeout_s=cluster_status.TIMEOUT_S)["timeline"]
            now_ms = timeline["now"]
            outages = [entry for entry in timeline["entries"] if entry["kind"] == "outage"]
            return [entry for entry in outages if now_ms - (entry["until"] or now_ms) < 1000 * RECENT_S]
    return []


def lost_versions(views: Sequence[View]) -> Iterator[str]:
    """Name the folders in which members have dropped versions that had not expired."""
    members: dict[str, list[str]] = {}
    latest_ms = 0
    for view in views:
        for folder, at_ms in (view.status or {}).get("lost_versions", {}).items():
            members.setdefault(folder, []).append(view.name)
            latest_ms = max(latest_ms, at_ms)
    if members:
        folders = ", ".join(
            f"{repr(folder) if folder else 'any folder'} (on {', '.join(its)})"
            for folder, its in sorted(members.items())
        )
        yield (
            f"Earlier versions of keys were dropped in {folders}, most recently at "
            f"{time.strftime('%Y-%m-%d %H:%M %Z', time.localtime(latest_ms / 1000))}, so `ddb undo` may not reach back "
            "that far. If the writes came as a sustained flood, rely on backups. Otherwise, free disk space or raise "
            "--versions-bytes."
        )


def samples(text: str) -> dict[str, float]:
    """Parse the output of `GET /metrics`. Returns each value under the metric's name with its labels."""
    return {name: float(value) for name, value in _SAMPLE.findall(text)}


# ------------------------------------------------------------------ checks


def _quorum(views: Sequence[View]) -> Iterator[str]:
    if trouble := cluster_status.trouble(views):
        yield trouble
        return
    reached = {m["address"] for view in views for m in (view.status or {}).get("members") or () if m.get("reached")}
    for view in views:
        if view.is_hidden or view.is_too_old or isinstance(view.error, WrongCluster):
            continue  # `cluster_status.warnings` reports these
        if view.lacks_leader:
            yield f"{view.name} at {view.address} is running but has no leader. Check its log for the reason."
        elif view.status is None and view.address in reached:
            yield (
                f"{view.name} at {view.address} is not responding to this host, but other members are connected to "
                "it. It may still be downloading its data. Otherwise, check whether it has hung, and check the "
                "firewalls and routes from this host."
            )
        elif view.status is None:
            # No command to paste: the member may only be restarting, and a removal is permanent.
            yield (
                f"{view.name} at {view.address} is not responding. Restart it. If it is permanently lost, see "
                "`ddb remove --help`."
            )
    if cluster_status.survives(cluster_status.leader_of(views)) == 0:
        if cluster_status.cuts(views):
            yield "The cluster cannot survive another failure. Make sure that all members can reach each other."
        elif names := cluster_status.catching_up(cluster_status.leader_of(views)):
            yield f"The cluster cannot survive another failure yet. Wait for {' and '.join(names)} to catch up."
        else:
            yield "The cluster cannot survive another failure. Run three nodes to survive one, or five to survive two."


def _metrics(members: Sequence[Member]) -> Iterator[str]:
    if any("digest" not in member.status for member in members):
        yield "Some checks were skipped because they require an administrator's credentials."
    for member in members:
        if member.refusal:
            yield f"Most checks were skipped for {member.name} because its metrics are unavailable. {member.refusal}"


def _digests(members: Sequence[Member]) -> Iterator[str]:
    groups: dict[tuple[Any, int], dict[str, list[str]]] = {}
    for member in members:
        if "digest" not in member.status:
            continue
        place = member.status["cluster"], member.status["log"]["applied"]
        groups.setdefault(place, {}).setdefault(member.status["digest"], []).append(member.name)
    for names in groups.values():
        if len(names) > 1:
            yield (
                f"The data on {' and on '.join(map(', '.join, names.values()))} differs at the same revision. Run "
                "`ddb export` on each node, compare the results, and remove the node with the incorrect data."
            )


def _versions(members: Sequence[Member]) -> Iterator[str]:
    versions = {member.status["version"] for member in members}
    if len(versions) > 1:
        each = ", ".join(f"{member.name} {member.status['version']}" for member in members)
        yield f"The members run different versions: {each}. Upgrade the older ones."


def _clocks(members: Sequence[Member]) -> Iterator[str]:
    by_clock = sorted((member for member in members if member.metrics), key=lambda member: member.ahead_s)
    if by_clock and (apart_s := by_clock[-1].ahead_s - by_clock[0].ahead_s) > CLOCKS_S:
        yield (
            f"The clock on {by_clock[-1].name} is {apart_s:.0f} s ahead of the clock on {by_clock[0].name}. "
            "Synchronize both hosts with NTP, for example with chrony."
        )


def _expiry(members: Sequence[Member]) -> Iterator[str]:
    for member in members:
        if (lag_s := member.metrics.get("ddb_expiry_lag_seconds", 0.0)) > EXPIRY_LAG_S:
            yield (
                f"{member.name} is {lag_s:.0f} s behind on deleting expired keys, so requests that touch those keys "
                "may be delayed or fail. If this persists, check disk space and latency, or spread out the expiry "
                "times."
            )


def _fsync(members: Sequence[Member]) -> Iterator[str]:
    for member in members:
        buckets = [(n, c) for n, c in member.metrics.items() if n.startswith("ddb_log_fsync_seconds_bucket")]
        quick = max((count for name, count in buckets if float(name.split('"')[1]) <= FSYNC_S), default=0.0)
        count = member.metrics.get("ddb_log_fsync_seconds_count", 0.0)
        if count - quick > max(FSYNCS_SLOW, count / 100):
            yield (
                f"The disk on {member.name} is slow: {count - quick:.0f} of {count:.0f} fsyncs took more than "
                f"{1000 * FSYNC_S:.0f} ms. Use an SSD, or move other work off this disk."
            )


def _space(members: Sequence[Member]) -> Iterator[str]:
    for member in members:
        free_bytes = member.metrics.get("ddb_disk_free_bytes", float("inf"))
        needed_bytes = FREE_BYTES + 1.25 * member.metrics.get("ddb_snapshot_bytes", 0.0)
        if free_bytes < needed_bytes:
            yield (
                f"The disk on {member.name} has only {free_bytes / 2**20:,.0f} MiB left. It needs "
                f"{needed_bytes / 2**20:,.0f} MiB to send its data to a new member. Free some space, or delete keys."
            )


def _backup(members: Sequence[Member]) -> Iterator[str]:
    last_at = max(((member.status.get("backup") or {"at": 0})["at"] / 1000 for member in members), default=0.0)
    age_s = time.time() - last_at
    if not last_at:
        yield "No reachable member has a record of a backup. Run `ddb backup` daily."
    elif age_s > BACKUP_S:
        yield f"The last backup is {age_s / 86400:.0f} days old. Run `ddb backup` daily."


def _files(members: Sequence[Member]) -> Iterator[str]:
    for member in members:
        if member.metrics.get("ddb_data_exposed"):
            yield f"{member.name}'s data is readable by other users on its host. Run `chmod 700` on its --data-dir."


def _certificates(members: Sequence[Member]) -> Iterator[str]:
    without = [member.name for member in members if member.metrics.get("ddb_has_certificate") == 0]
    if without and any(member.metrics.get("ddb_has_certificate") for member in members):
        yield (
            f"Some members have no certificate: {', '.join(without)}. The cluster accepts unencrypted connections "
            "until every member has one. See docs/security.md for how to issue certificates."
        )


def _ports(members: Sequence[Member]) -> Iterator[str]:
    for member in members:
        if member.metrics.get("ddb_port_exposed"):
            yield (
                f"Anyone who can reach {member.status['address']} can read and change everything. Secure the "
                "cluster as described in docs/security.md. Until then, keep it behind a firewall."
            )


def _connections(members: Sequence[Member]) -> Iterator[str]:
    return map(str, links.cuts([member.status for member in members]))


CHECKS: Final[dict[str, Callable[[Sequence[Member]], Iterator[str]]]] = {
    "metrics": _metrics,
    "digests": _digests,
    "versions": _versions,
    "clocks": _clocks,
    "fsync": _fsync,
    "space": _space,
    "expiry": _expiry,
    "backup": _backup,
    "files": _files,
    "certificates": _certificates,
    "ports": _ports,
    "connections": _connections,
}
