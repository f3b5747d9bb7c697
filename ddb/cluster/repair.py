"""How a node whose data is damaged or outdated joins its cluster again, without that data."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import Any, Final

from ddb.errors import DdbError, StartupError
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.host_port import parse_address
from ddb.security import joining
from ddb.security.joining import CERTIFICATE
from ddb.security.tls import Certificate
from ddb.storage.data_directory import DataDirectory

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 10.0


def set_data_aside(
    data_dir: Path, why: str, system: OperatingSystem, id: str | None = None, leaves_cluster: bool = False
) -> None:
    """Move the data of a stopped node into a `set-aside-…` folder in its data directory. Nothing is deleted. At its
    next start, the node joins its cluster as the member `id`, or as a new member if `id` is None. If it
    `leaves_cluster`, it joins whichever cluster its registry serves."""
    data = DataDirectory(data_dir, disk=system.disk, new_id=system.new_id)
    try:
        if id is None:  # a new id; in a secured cluster it keeps the part before `+`, which the certificate names
            id = system.new_id()
            if system.disk.exists(data.path / CERTIFICATE):
                id = f"{data.identity.id.partition('+')[0]}+{id[:8]}"
        folder = data.set_aside(why, system.wall_ms(), id, leaves_cluster)
    except OSError as error:
        raise StartupError(f"Could not move the data in {data_dir} aside: {error.strerror}.") from error
    finally:
        data.close()
    log.warning(
        "%s The old data was moved to %s; nothing was deleted. This node is joining the cluster from scratch.",
        why,
        folder,
    )


def member_after_repair(
    data_dir: Path, registry: tuple[str, int] | None, damage: str, system: OperatingSystem
) -> str | None:
    """Decide how a node rejoins after giving up its damaged data: under the returned id, or as a new member if None.

    A new member can only be added by a cluster that has a majority without this node. A cluster of two voters has none.
    But there the other voter has every acknowledged write, and nobody can be elected without its vote. So this node may
    safely keep its old id with an empty log. Raises StartupError if the damaged data may be the only copy.
    """
    data = DataDirectory(data_dir, disk=system.disk, new_id=system.new_id)
    id = data.identity.id
    cluster = data.identity.cluster
    seen = data.identity.seen
    known = [address for _, address in seen.values()]
    data.close()
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        listed = ask(data_dir, registry, "nodes").get("nodes", []) if registry is not None else []
        for address in sorted({*known, *(node["address"] for node in listed)}):
            status = ask(data_dir, parse_address(address), "status")
            if status.get("cluster") != cluster:
                continue
            # `ready` succeeds only if a majority without this node confirms the leader, so a new member can be added.
            if ask(data_dir, parse_address(address), "ready"):
                return None
            voters = {member["id"] for member in status["members"] if member["role"] == "voter"}
            if seen.keys() == {status["id"]} and voters == {id, status["id"]} and status["leader"] is None:
                return id
        if not known and not listed:
            break
        time.sleep(0.2)
    raise StartupError(
        f"{damage} --repair replaces this data with the cluster's copy, but no reachable member has a majority "
        f"without this node. Start the other members first. If there are none, restore {data_dir} from a backup, or "
        "keep it and start the node with an empty data directory."
    )


def ask(data_dir: Path, address: tuple[str, int], op: str) -> dict[str, Any]:
    """Send the request `op` to the server at `address`, with the certificate in `data_dir` if there is one. Returns the
    reply, or an empty dict if the request fails."""
    path = data_dir / CERTIFICATE
    try:
        reply: dict[str, Any] = joining.ask(address, Certificate(path).client if path.exists() else None, {"op": op})
        return reply
    except OSError, DdbError:
        return {}
