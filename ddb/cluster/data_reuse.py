"""Whether a node may reuse the data from an earlier try, such as a start without -ra.

That data must neither split a cluster nor open it to the network.

Invariants:
- A node gives up its own cluster only if nobody ever wrote to it or joined it. Even then, its files are kept.
- A database that only its own host could reach is never served to the network unsecured, except with --insecure.
"""

from __future__ import annotations

from typing import Final

from ddb import strict_json
from ddb.cluster import advice
from ddb.cluster.advertising import Advertising
from ddb.cluster.repair import ask
from ddb.config import NodeSettings
from ddb.errors import StartupError, Superseded
from ddb.net.addresses import ALL_ADDRESSES
from ddb.net.this_host import is_loopback, resolve
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import NOOP, Configuration
from ddb.raft import Raft
from ddb.storage.data_directory import DataDirectory
from ddb.storage.disk import Disk, fsync_directory

# An empty file that marks the data of a node on loopback, if the node's address doesn't reveal that.
PRIVATE: Final = "private"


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
    settings: NodeSettings, data: DataDirectory, disk: Disk, raft: Raft, advertising: Advertising, ips: list[str]
) -> None:
    """Raise Unused or StartupError if a node that listens at `ips` would serve its data unsecured by mistake."""
    is_private = all(map(is_loopback, ips))
    _remember_privacy(settings, data, disk, is_private)
    if not advertising.needs_certificate or not (config := _unsecured_config(raft, data)):
        return
    if is_unused(raft, data):
        advertising.certificate(ips)
        _expect_own_registry(settings, data)
    if not is_private and not settings.insecure:
        _refuse_if_private(settings, data, disk, config)


def _unsecured_config(raft: Raft, data: DataDirectory) -> Configuration | None:
    """The configuration with which this node will start, if that allows plain connections despite a certificate."""
    founding = data.identity.founding or {}
    if data.identity.former and raft.config.cluster != data.identity.cluster:
        return None  # a restored node with a certificate founds a secured cluster
    config = Configuration.from_json(founding) if founding and not raft.log.last_index else raft.config
    return config if config.members and not config.secured and not data.is_marked_secured else None


def _expect_own_registry(settings: NodeSettings, data: DataDirectory) -> None:
    """Raise Unused if the registry does not serve this node's cluster. A new secured registry would otherwise adopt
    that cluster, open as it is."""
    reply = ask(data.path, settings.registry, "nodes") if settings.registry else {}
    if reply and reply.get("cluster") != data.identity.cluster:
        raise Unused


def _remember_privacy(settings: NodeSettings, data: DataDirectory, disk: Disk, is_private: bool) -> None:
    """Create or remove the file PRIVATE. `is_private` says that the node listens only on loopback."""
    path = data.path / PRIVATE
    if is_private and (settings.advertise or not is_loopback(settings.host)) and not disk.exists(path):
        disk.close(disk.open(path))
        fsync_directory(disk, data.path)
    elif not is_private and settings.insecure and disk.exists(path):
        disk.remove(path)


def _refuse_if_private(settings: NodeSettings, data: DataDirectory, disk: Disk, config: Configuration) -> None:
    """Raise StartupError if this node used to listen only on loopback. It is about to listen on the network, and its
    cluster is not secured. A node that was open before may continue, because its cluster is being secured."""
    if not disk.exists(data.path / PRIVATE) and not _had_private_address(settings, data.identity.id, config):
        return
    raise StartupError(
        f"{data.path} contains a database that was reachable only from this host. A join code alone does not secure "
        "it, so anyone on the network could read and change it.\n"
        "To move that database aside and join as a new node:\n"
        f"  {advice.start_over(settings)}\n"
        "Databases can't be merged, but if the registry has no other cluster yet, you can keep this database by "
        "securing it first. Start each of its nodes on loopback:\n"
        f"  {advice.restart(settings, '--host', '127.0.0.1', without=['--advertise'])}\n"
        "Then run this in another terminal, and restart the node with the command that just failed:\n"
        f"  {advice.secure(data.path)}"
    )


def _had_private_address(settings: NodeSettings, id: str, config: Configuration) -> bool:
    hosts = {member.id: parse_address(member.address)[0] for member in config.members}
    own = hosts.get(id, "")
    if settings.advertise and own == parse_address(settings.advertise)[0]:
        return False  # with a forwarded port, an open node may advertise a loopback address
    if is_loopback(own):
        return True
    if own and settings.host in ALL_ADDRESSES:
        return False  # an open node on 0.0.0.0 advertises its host name, even if that resolves to loopback here
    return all((ips := resolve(host)) and all(map(is_loopback, ips)) for host in hosts.values())
