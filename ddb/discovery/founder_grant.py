"""The registry decides which node may found its cluster.

1. A node that has no cluster asks the registry whether it may found one (cluster/founding.py).
2. The registry says yes to one node, and never to another (`Bootstrap`). That node becomes the first voter, or, with
   `--expect N`, one of the first N. Without a registry, a node founds a cluster of its own at once.
3. All others only introduce themselves to the members, and the leader adds them (cluster/voters.py).

A registry lets at most one cluster be founded, and its answer is on disk before it is sent. It may lose its data. Nodes
of a cluster register five times a second until they succeed, so a registry without a file first listens for a moment,
and learns of the cluster that there is.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from ddb import wire
from ddb.errors import ReadOnly, StartupError, WrongCluster
from ddb.storage.data_directory import lock_directory
from ddb.storage.disk import Disk, fsync_directory, read_file, replace_durably

log = logging.getLogger("ddb.bootstrap")  # the registry prints this name, and people filter by it

LISTEN_S: Final = 0.75


@dataclass(frozen=True, slots=True)
class Grant:
    """What the registry must never forget: its cluster, which node may found that, and whether a member has
    registered.

    `admin` is the hash of the token that the first administrator of a secured cluster has. An `open` registry is
    secured, but its cluster is not yet. The nodes and machines that were `removed` from a secured cluster are refused.
    The clusters that were `replaced` by new ones with their data are over.
    """

    cluster: str | None = None
    founder: str | None = None
    seen: bool = False
    admin: str | None = None
    open: bool = False
    removed: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()


class GrantFile:
    """The file `registry.json` in the registry's data directory, which one process at a time uses."""

    def __init__(self, directory: Path, disk: Disk | None = None) -> None:
        """Make and lock `directory`. Raises StartupError if it can't be written, or is in use."""
        self.path = directory / "registry.json"
        self._disk = disk or Disk()
        self._lock: int | None = lock_directory(directory, self._disk, self.path.name)

    def load(self) -> Grant | None:
        """What was saved, if anything was. Raises StartupError if the file is damaged."""
        try:
            saved = json.loads(read_file(self._disk, self.path))
            lists = {name: tuple(saved.get(name, ())) for name in ("removed", "replaced")}
            grant = Grant(**{**saved, **lists})
            if not isinstance(grant.cluster, (str, type(None))):
                raise ValueError("no cluster id")
            fsync_directory(self._disk, self.path.parent)  # the process before may have been killed before it did
            return grant
        except FileNotFoundError:
            return None
        except (OSError, AttributeError, TypeError, ValueError) as error:
            raise StartupError(
                f"{self.path} can't be read ({error}). Restore it, or remove it while the cluster's nodes are "
                "running: they tell the registry again which cluster there is."
            ) from error

    def save(self, grant: Grant) -> None:
        """Make `grant` durable. Raises ReadOnly."""
        try:
            replace_durably(self._disk, self.path, wire.encode(asdict(grant)) + b"\n")
        except OSError as error:
            log.error("%s can't be written: %s", self.path, error.strerror)
            raise ReadOnly("The registry's disk refuses to write; free some space there, then try again.") from None

    def close(self) -> None:
        """Let another process use the directory. May be called twice."""
        if self._lock is not None:
            self._disk.close(self._lock)
            self._lock = None


class Bootstrap:
    """Which node may found the registry's cluster. The registry's decisions are saved in `file` first; if that
    fails, nothing changes."""

    def __init__(self, file: GrantFile, now_s: float) -> None:
        saved = file.load()
        self.grant = self._saved = saved or Grant()
        self._file = file
        self._listens_until_s = now_s + LISTEN_S if saved is None else now_s

    def has_registered(self, cluster: str, replaces: bool = False) -> None:
        """A member of `cluster` has registered, which `replaces` the one that there was. Raises WrongCluster or
        ReadOnly."""
        grant = self.grant
        if grant.cluster is None or replaces:
            over = tuple(one for one in (*grant.replaced, grant.cluster) if one not in (None, cluster))
            self.change(cluster=cluster, founder=None, seen=True, replaced=over)
        elif cluster in grant.replaced:
            raise WrongCluster(
                f"The cluster {cluster} is over. The cluster {grant.cluster} has taken its place at the registry.",
                replaced=True,
            )
        elif grant.cluster != cluster:
            raise WrongCluster(
                f"This registry serves the cluster {grant.cluster}, not {cluster}; "
                "give the node its own registry, or start it with an empty data directory to join."
            )
        elif not grant.seen:
            self.change(seen=True)

    def may_found(self, id: str, proposed: str, expect: int, waiting: Collection[str], now_s: float) -> bool:
        """Whether the node `id` may found the cluster, which is called `proposed` if it is the first to ask.

        `waiting` are the registered nodes that have no cluster. There must be `expect` of them if that is more than
        one. The founder may ask again, because a reply may get lost, until a member has registered. A founder that asks
        after that has lost its data, and joins like any other node.
        """
        if self.grant.cluster is None:
            if now_s < self._listens_until_s:
                return False
        elif self.grant.seen or self.grant.founder != id:
            return False
        if expect > 1 and (len(waiting) < expect or id not in waiting):
            return False
        if self.grant.cluster is None:
            self.change(cluster=proposed, founder=id)
        return True

    def waits_for_founder(self, registered: Collection[str]) -> bool:
        """Whether a node may found the cluster, has not done so, and is not among the `registered` ones.

        Nobody else may found it then: if the founder was only stopped, there would be two clusters once it goes on. So
        a person has to decide, by removing the file.
        """
        return self.grant.cluster is not None and not self.grant.seen and self.grant.founder not in registered

    def change(self, **fields: Any) -> None:
        """Change these fields of the grant, durably. Raises ReadOnly."""
        grant = replace(self.grant, **fields)
        self._file.save(grant)
        self.grant = self._saved = grant

    def learn(self, grant: Grant) -> None:
        """Members have told this. It counts at once, and if it can't be saved now, the next call tries that again."""
        self.grant = grant
        if grant != self._saved:
            with contextlib.suppress(ReadOnly):
                self.change()
