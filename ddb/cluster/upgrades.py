"""Upgrades: how nodes of two versions work together, and when the new one's features begin.

A *feature level* stands for all that versions must agree on: the kinds of entries in the log, the formats of files, and
what members say to each other. The cluster's level is in the replicated configuration, and each node uses only what
belongs to it. So nodes can be upgraded one after the other, and can go back. `ddb upgrade` raises the level when every
member knows the new one. From then on, older versions can't take part.

If you add a feature that an older version would not understand, raise the second number of LEVELS
(protocol/grammar.py), and use the feature only once `Configuration.level` has reached that number.

Two rules keep the number of versions that must work together small:
- A node refuses the nodes of releases before OLDEST_PEER, as does a client (client/transport/handshake.py).
- So every node that a leader admits knows LEVEL_MIN, and the leader raises an older cluster to that level with its
  first entry (raft.py). It doesn't wait for absent members, which must be upgraded before they return.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ddb.errors import BadRequest
from ddb.protocol.messages import Configuration
from ddb.util.version import OLDEST_PEER, __version__


def is_too_old(introduction: Mapping[str, Any]) -> bool:
    """Whether `introduction` comes from a release before OLDEST_PEER. It names no release, but those lack a field."""
    return "log_end" not in introduction


def mixed_cluster(old_node: str) -> str:
    """The error message with which such a node is refused."""
    return (
        f"Node {old_node} runs a release before {OLDEST_PEER}, which can't share a cluster with ddb {__version__}: "
        "stop all older nodes, then restart them with the new version."
    )


def levels_of(introduction: Mapping[str, Any]) -> tuple[int, int]:
    """The lowest and the highest feature level that another node knows. Raises BadRequest if its `levels` are missing
    or malformed."""
    match introduction.get("levels"):
        case [int(first), int(last)]:
            return first, last
    raise BadRequest("Invalid peer handshake: `levels` must contain the lowest and highest supported feature levels.")


def check(name: str, levels: tuple[int, int], config: Configuration) -> None:
    """Raise BadRequest if the node `name`, which knows the range of feature `levels`, does not know the level of the
    cluster of `config`."""
    first, last = levels
    if config.members and not first <= config.level <= last:
        raise BadRequest(
            f"The ddb version on node {name!r} is too {'old' if last < config.level else 'new'} for its cluster, "
            f"which is at feature level {config.level}. Run the same version as on the other nodes."
        )


def upgraded(config: Configuration, introductions: Mapping[str, Mapping[str, Any]]) -> Configuration:
    """Return `config` raised to the highest level that any member knows. Raises BadRequest unless all members know
    it."""
    last = {m.name: levels_of(introductions[m.id])[1] if m.id in introductions else 0 for m in config.members}
    level = max(last.values())
    if behind := sorted(name for name in last if last[name] < level):
        raise BadRequest(
            f"These members are unreachable or run an older version: {', '.join(behind)}. Upgrading now would lock "
            "them out of the cluster. Restart them with the new version, or remove them."
        )
    return replace(config, level=level)
