"""The operations `status`, `members` and `log`: a node describes itself and its cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from ddb import strict_json
from ddb.cluster import advice
from ddb.cluster.cluster import Cluster
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.voters import MemberHealth, failures_survived, is_spare
from ddb.engine.engine import Engine
from ddb.net.loop import Loop
from ddb.protocol.commands import whole
from ddb.protocol.grammar import LEVELS
from ddb.protocol.messages import Member
from ddb.security.joining import is_exposed
from ddb.service.removed_users import no_administrator
from ddb.service.watchers import Watchers
from ddb.tracing.health import Health
from ddb.util.version import __version__

# `status` warns of a slow disk if the mean fsync time in the last health sample (tracing/health.py) is above this.
SLOW_MS: Final = 500.0
LOG_LIMIT: Final = 100
LOG_LIMIT_MAX: Final = 10_000
LOG_BYTES_MAX: Final = 4 << 20

ADMIN_ONLY_FIELDS: Final = frozenset(
    {"keys", "sessions", "leases", "watchers", "digest", "longest_turn", "warnings", "lost_versions"}
)
"""The fields of `status` that only administrators see, because they reveal something about other users' data."""

Answer = dict[str, Any]


class Status:
    """Reports on the engine and the cluster, and changes nothing. The node listens at the address `host`."""

    def __init__(
        self,
        identity: NodeIdentity,
        engine: Engine,
        cluster: Cluster,
        watchers: Watchers,
        health: Health,
        host: str,
        loop: Loop,
    ) -> None:
        self._identity = identity
        self._engine = engine
        self._state = engine.replica.state
        self._autopilot = cluster.autopilot
        self._pending = cluster.renewal.pending
        self._moves = cluster.moves.pending
        self._cluster_warnings = cluster.warnings
        self._watchers = watchers
        self._health = health
        self._host = host
        self._loop = loop

    def status_for(self, request: dict[str, Any], user: int = 0) -> Answer:
        """The fields of `status` that `user` may see. User 0 means that the client needs no credentials, and sees
        all."""
        shown = self.status()
        if user:
            known = self._engine.replica.machine.users.require(user)
            shown["user"] = known.name
            if not known.rights.is_admin:
                shown["allow"] = known.rights.by_prefix
                return {name: value for name, value in shown.items() if name not in ADMIN_ONLY_FIELDS}
        return shown

    def status(self) -> Answer:
        """The reply to `status`: the state of this node, and its view of the cluster."""
        identity = self._identity
        engine = self._engine
        machine = engine.replica.machine
        state = self._state
        raft = state.raft
        leader = state.leader
        now = self._loop.now()
        lag_s = engine.replica.reads.lag_s(now)
        return {
            "node": identity.name,
            "id": identity.id,
            "cluster": identity.cluster_id,
            "address": identity.address,
            "role": raft.role_shown.value,
            "term": raft.term,
            "leader": {"name": leader.name, "address": leader.address} if leader else None,
            "leader_age": round(now - state.led_since, 3),
            "election": raft.election.name,
            "log": {
                "first": raft.log.base_index + 1,
                "last": raft.log.last_index,
                "commit": raft.commit,
                "applied": machine.applied,
                "persisted": raft.durable,
            },
            "snapshot": {"rev": engine.store.meta.applied},
            "backup": engine.backup.last,
            "history": {"oldest": engine.history.floor + 1},
            "lost_versions": engine.store.versions.losses(),
            "watchers": self._watchers.count,
            **self.members(),
            "moves": [{"name": one.name, "id": one.id, "address": one.address} for one in self._moves()],
            "lag": None if lag_s == float("inf") else round(lag_s, 3),
            "uptime": round(now - identity.started_at, 3),
            "version": __version__,
            "level": raft.config.level,
            "newest_level": LEVELS[-1],
            "keys": engine.store.key_count,
            "sessions": len(machine.sessions),
            "leases": len(machine.leases),
            "digest": f"{engine.store.digest:016x}",
            "read_only": state.read_only,
            "warnings": self.warnings(),
            "longest_turn": round(self._loop.longest_turn_s, 3),
        }

    # --- members ------------------------------------------------------------------------------------------------

    def members(self) -> Answer:
        """The members, and how many of them may fail."""
        health = self._autopilot.health()
        shown = [self._member(member, health.get(member.id)) for member in self._state.raft.config.members]
        return {"members": shown, "survives": self.survives()}

    def _member(self, member: Member, health: MemberHealth | None) -> Answer:
        """Describe one member for `status`. Only the leader knows how the members are doing, so at a follower those
        fields are None. `health` is None for the leader itself."""
        state = self._state
        timeouts = self._autopilot.timeouts
        shown: Answer = {
            "name": member.name,
            "id": member.id,
            "address": member.address,
            "role": "voter" if member.voter else "learner",
            "reached": member.id == self._identity.id or state.reaches(member.id),
            "spare": None,
            "alive": None,
            "catching_up": None,
            "match": None,
            "last_heard": None,
            "stalled": member.id in state.stalled_members,
        }
        if state.is_leader:
            silent_s = health.silent_s if health else 0.0
            shown["spare"] = is_spare(member, health, timeouts)
            shown["alive"] = silent_s < timeouts.dead_after_s
            shown["catching_up"] = bool(health and shown["alive"] and health.connected and not health.has_applied)
            shown["match"] = state.raft.progress[member.id].match if health else state.raft.durable
            shown["last_heard"] = round(silent_s, 3)
        return shown

    def survives(self) -> int | None:
        """How many more voters may fail before clients can no longer write. Only the leader knows."""
        state = self._state
        if not state.is_leader:
            return None
        able = {id: one for id, one in self._autopilot.health().items() if one.has_applied and not one.leaving}
        survived = failures_survived(state.raft.config, self._identity.id, able, self._autopilot.timeouts)
        own_failures = 1 if state.stalled or state.read_only else 0
        # Clients also need a node whose certificate they accept.
        timeouts = self._autopilot.timeouts
        alive = {self._identity.id, *(id for id, health in able.items() if health.silent_s < timeouts.dead_after_s)}
        return max(0, min(survived - own_failures, len(alive.difference(self._pending())) - 1))

    # --- warnings -----------------------------------------------------------------------------------------------

    def warnings(self) -> list[str]:
        """The warnings for operators. Each says what is wrong, and what to do about it."""
        found = (*self._cluster_warnings(), *self._engine.warnings(), *self._own_warnings())
        return [strict_json.printable(warning) for warning in found]

    @property
    def is_port_exposed(self) -> bool:
        """Whether everybody on the network may read and change everything."""
        return is_exposed(self._host) and not self._identity.requires_tls(self._state.raft.config)

    def _own_warnings(self) -> Iterator[str]:
        name = self._identity.name
        if refusal := advice.half_secured(self._identity, self._state.raft.config):
            yield refusal
        if warning := no_administrator(self._identity, self._engine.replica):
            yield warning
        if self._identity.has_certificate and self.is_port_exposed:
            yield (
                "Anyone on the network can still read and modify all data. When all nodes and clients are ready, run "
                "`ddb secure`."
            )
        samples = self._health.samples
        fsync_ms = samples[-1]["fsync_ms"] if samples else None
        if fsync_ms is not None and fsync_ms > SLOW_MS:
            yield (
                f"The disk on {name} is slow: a recent fsync took {fsync_ms:.0f} ms. Use an SSD, or move other "
                "workloads off the disk."
            )
        longest_s = self._loop.longest_turn_s
        timeout_s = self._state.raft.timing.election_timeout_s
        if longest_s > timeout_s:
            yield (
                f"{name} was blocked for {longest_s:.1f} s at one point, which delayed its clients. If large writes "
                "were the cause, split them up. If the leader keeps changing, start all nodes with an "
                f"--election-timeout above {timeout_s:g} s."
            )

    # --- the log ------------------------------------------------------------------------------------------------

    def log(self, request: dict[str, Any]) -> Answer:
        """The entries of the log that `request` asks for, or the latest ones. Raises BadRequest if `limit` or `from` is
        not a whole number in its range."""
        raft = self._state.raft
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
            batch = strict_json.decode_trusted(data)
            common = {"term": batch["term"], "at": batch["at"]}
            if "config" in batch:
                entries.append({"index": batch["first"], **common, "config": batch["config"]})
            for index, command in enumerate(batch.get("entries", []), batch["first"]):
                if index >= start and len(entries) < limit:
                    entries.append({"index": index, **common, "command": command})
        return {"entries": entries, "first": first, "last": raft.log.last_index, "commit": raft.commit}
