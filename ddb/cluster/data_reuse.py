"""Whether a node may reuse the data from an earlier try, such as a start without -ra.

Invariant: a node gives up its own cluster only if nobody ever wrote to it or joined it. Even then, its files are kept.
"""

from __future__ import annotations

from ddb import strict_json
from ddb.cluster.advertising import Advertising
from ddb.cluster.repair import ask
from ddb.config import NodeSettings
from ddb.errors import Superseded
from ddb.protocol.messages import NOOP, Configuration
from ddb.raft import Raft
from ddb.storage.data_directory import DataDirectory


class Unused(Superseded):
    """This node leaves its own, unused cluster for that of its registry."""

    def __init__(self, why: str = "This node previously created its own cluster, which was never written to.") -> None:
        super().__init__(why)


def is_unused(raft: Raft, data: DataDirectory) -> bool:
    """Whether this node founded a cluster that has never had a write or a second member. The first
    administrator doesn't count, because the founder of a secured cluster adds that user by itself."""
    log = raft.log
    if log.base_index or data.identity.seen or raft.config.voters != (raft.id,):
        return False
    for summary in log.batches(0):
        batch = strict_json.decode_trusted(summary.data or log.bytes_of(summary.first))
        config = raft.config_at(summary.first)
        writes = [entry for entry in batch.get("entries", ()) if entry != NOOP]
        if len(config.members) > 1 or not all(config.secured and one[:2] == ["user_add", "admin"] for one in writes):
            return False
    return True


def check_reuse(
    settings: NodeSettings, data: DataDirectory, raft: Raft, advertising: Advertising, ips: list[str]
) -> None:
    """Raise Unused if a node that listens at `ips` joins a secured registry with an open, unused cluster of its own. A
    new registry would otherwise adopt that cluster, open as it is."""
    if advertising.needs_certificate and _is_open(raft, data) and is_unused(raft, data):
        advertising.certificate(ips)
        reply = ask(data.path, settings.registry, "nodes") if settings.registry else {}
        if reply and reply.get("cluster") != data.identity.cluster:
            raise Unused


def _is_open(raft: Raft, data: DataDirectory) -> bool:
    """Whether this node will start in a cluster that is not secured, despite its certificate."""
    founding = data.identity.founding or {}
    if data.identity.former and raft.config.cluster != data.identity.cluster:
        return False  # a restored node with a certificate founds a secured cluster
    config = Configuration.from_json(founding) if founding and not raft.log.last_index else raft.config
    return bool(config.members) and not config.secured and not data.is_marked_secured
