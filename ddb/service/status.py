"""The operations `status`, `members` and `log`: a node describes itself and its cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from ddb import __version__, wire
from ddb.cluster import upgrades
from ddb.membership import failures_survived, is_spare
from ddb.security.joining import is_exposed
from ddb.state.commands import whole

if TYPE_CHECKING:
    from ddb.node import Node

SLOW_MS: Final = 500.0  # for an fsync, on the average of ten seconds
LOG_LIMIT: Final = 100
LOG_LIMIT_MAX: Final = 10_000
LOG_BYTES_MAX: Final = 4 << 20

OF_ALL_DATA: Final = frozenset({"keys", "sessions", "leases", "watchers", "digest", "longest_turn", "warnings"})
"""Fields of `status` for those who may know of all keys."""

Answer = dict[str, Any]


def status_for(node: Node, user: int) -> Answer:
    """The part of `status` that `user` may see, or all of it if nobody has to say who asks (0)."""
    shown = status(node)
    if user and not node.engine.replica.machine.users.require(user).rights.is_admin:
        return {name: value for name, value in shown.items() if name not in OF_ALL_DATA}
    return shown


def status(node: Node) -> Answer:
    """How `node` is, and what it knows of its cluster."""
    replica, raft = node.engine.replica, node.engine.replica.raft
    leader = replica.leader
    now = node.now()
    table = replica.machine.table
    lag_s = replica.reads.lag_s(now)
    return {
        "node": node.name,
        "id": node.id,
        "cluster": node.cluster,
        "address": node.address,
        "role": raft.role_shown.value,
        "term": raft.term,
        "leader": {"name": leader.name, "address": leader.address} if leader else None,
        "leader_age": round(now - replica.writes.led_since, 3),
        "election": raft.election.name,
        "log": {
            "first": raft.log.base_index + 1,
            "last": raft.log.last_index,
            "commit": raft.commit,
            "applied": replica.machine.applied,
            "persisted": raft.durable,
        },
        "snapshot": {"rev": table.meta.applied},
        "backup": node.engine.backup.last,
        "history": {"oldest": node.engine.checkpoints.history.floor + 1},
        "watchers": node.service.watching.count,
        **members(node),
        "lag": None if lag_s == float("inf") else round(lag_s, 3),
        "uptime": round(now - node.started_at, 3),
        "version": __version__,
        "level": raft.config.level,
        "newest_level": upgrades.LEVELS[-1],
        "keys": table.key_count,
        "sessions": len(replica.machine.sessions),
        "leases": len(replica.machine.leases),
        "digest": f"{table.digest:016x}",
        "read_only": replica.read_only,
        "warnings": warnings(node),
        "longest_turn": round(node.loop.longest_turn_s, 3),
    }


def members(node: Node) -> Answer:
    """The members, and how many of them may fail. Only the leader knows how they are."""
    raft, standings = node.engine.replica.raft, node.standings()
    shown: list[Answer] = []
    for m in raft.config.members:
        known: Answer = dict.fromkeys(("spare", "alive", "match", "last_heard"))
        if node.engine.replica.is_leader:
            standing = standings.get(m.id)  # None for this node
            silent_s = standing.silent_s if standing else 0.0
            known = {
                "spare": is_spare(m, standing, node.timeouts),
                "alive": silent_s < node.timeouts.dead_after_s,
                "match": raft.progress[m.id].match if standing else raft.durable,
                "last_heard": round(silent_s, 3),
            }
        role, is_reached = "voter" if m.voter else "learner", m.id == node.id or node.engine.replica.reaches(m.id)
        known["stalled"] = m.id in node.engine.replica.stalled_members
        shown.append({"name": m.name, "id": m.id, "address": m.address, "role": role, "reached": is_reached, **known})
    return {"members": shown, "survives": survives(node)}


def survives(node: Node) -> int | None:
    """How many more voters may fail before writes stop. Only the leader knows."""
    replica = node.engine.replica
    if not replica.is_leader:
        return None
    able = {id: standing for id, standing in node.standings().items() if not standing.leaving}
    own_failures = 1 if replica.stalled or replica.read_only else 0
    return max(0, failures_survived(replica.raft.config, node.id, able, node.timeouts) - own_failures)


def warnings(node: Node) -> list[str]:
    """Tell the people who run `node` what is wrong, and what to do."""
    replica = node.engine.replica
    found = [why for why in (node.discovery and node.discovery.warning, node.engine.checkpoints.failure) if why]
    found += [*node.certificate_warnings, *node.admission.too_old().values()]
    for folder, loss in node.losses.items():
        if node.system.disk.exists(folder):
            found.append(
                f"{loss} Its old data is in {folder}. Take what you need from there, then move the folder away."
            )
    for member in replica.raft.config.members:
        if member.id in replica.stalled_members:
            found.append(
                f"The disk of {member.name} has stalled: it does not finish an fsync, so the node counts as failed. "
                "Look at the disk, or start another node to take its place."
            )
    found += node.admission.refused_as_outdated()
    refusals = node.peers.refusals()
    if not replica.raft.config.members:  # this node has not joined yet
        found += dict.fromkeys(str(reply.get("message")) for reply in refusals.values())
    for id, seen in node.peers.introduced().items():
        if replica.reaches(id) or node.now() - seen.at_s <= node.timeouts.dead_after_s:
            continue
        if id in refusals:
            why = refusals[id].get("message")
            found.append(f"Node {seen.name} at {seen.address} refuses this node's connections: {why}")
        else:
            found.append(
                f"Node {seen.name} can't join: it can't be reached at {seen.address} "
                f"({node.peers.failure(id) or 'no answer yet'}). Start it with another --advertise."
            )
    if node.is_secured and not node.is_closed and is_exposed(node.server.address[0]):
        found.append(
            "Everybody on the network may still read and change everything. When all nodes and clients are ready, run "
            "`ddb secure`."
        )
    if replica.read_only:
        found.append(f"The disk of {node.name} is full. Free some space for {node.data.path}, or delete keys.")
    if not replica.raft.may_apply:
        found.append(f"The checkpoints of {node.name} are slower than the writes, so it falls behind. Check its disk.")
    if node.engine.snapshots.lacks_room:
        found.append(
            f"The disk of {node.name} has no room for the leader's data. Free some space for {node.data.path}; what is "
            "called `set-aside` there is old data."
        )
    samples = node.service.health.samples
    fsync_ms = samples[-1]["fsync_ms"] if samples else None
    if fsync_ms is not None and fsync_ms > SLOW_MS:
        found.append(
            f"The disk of {node.name} is slow: lately, an fsync took {fsync_ms:.0f} ms. Use an SSD, or move away what "
            "else keeps the disk busy."
        )
    longest_s, timeout_s = node.loop.longest_turn_s, node.settings.timing.election_timeout_s
    if longest_s > timeout_s:
        found.append(
            f"{node.name} was once busy for {longest_s:.1f} s without a break. A leader that is silent for "
            f"{timeout_s:g} s is replaced. If this goes on, start all nodes with a longer --election-timeout."
        )
    if replica.digests.disputed:
        found.append(
            "The members' data differ, and no majority says whose are right. Compare `ddb export` of each node, "
            "and remove the one that is wrong."
        )
    return [wire.printable(warning) for warning in found]


def log(node: Node, request: dict[str, Any]) -> Answer:
    """The entries of the log that `request` asks for, or the latest ones. Raises BadRequest."""
    raft = node.engine.replica.raft
    limit = whole(request, "limit", 0, LOG_LIMIT_MAX, LOG_LIMIT)
    first = raft.log.base_index + 1
    start = whole(request, "from", 0, default=max(first, raft.log.last_index - limit + 1))
    entries: list[Answer] = []
    size = 0
    for summary in raft.log.batches(start - 1 if start <= first else raft.log.begin_at(start) - 1):
        data = summary.data or raft.log.bytes_of(summary.first)
        size += len(data)
        if len(entries) >= limit or (entries and size > LOG_BYTES_MAX):
            break
        batch = wire.decode_trusted(data)
        common = {"term": batch["term"], "at": batch["at"]}
        if "config" in batch:
            entries.append({"index": batch["first"], **common, "config": batch["config"]})
        for index, command in enumerate(batch.get("entries", []), batch["first"]):
            if index >= start and len(entries) < limit:
                entries.append({"index": index, **common, "command": command})
    return {"entries": entries, "first": first, "last": raft.log.last_index, "commit": raft.commit}
