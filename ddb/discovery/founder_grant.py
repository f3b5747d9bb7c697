"""The registry decides which node may found its cluster.

1. A node that has no cluster asks the registry whether it may found one (cluster/founding.py).
2. The registry says yes to one node, and never to another (`Bootstrap`). That node becomes the first voter, or, with
   `--expect N`, one of the first N. Without a registry, a node founds a cluster of its own at once.
3. All others only introduce themselves to the members, and the leader adds them (cluster/voters.py).

A Raft cluster begins with one server, whose log gets the first configuration (diss. §4.4). Somebody must choose it.
If A and B both founded a cluster, each would be a majority of its own, and they would accept conflicting writes.

Invariants:
- A registry lets at most one cluster be founded. Its permission, the *grant*, is on disk before it is sent.
- A registry that starts without its file grants nothing for LISTEN_S, because it may have lost the file while a cluster
  runs. The nodes of that cluster try to register five times a second, so the registry hears of them in time.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from ddb import strict_json
from ddb.errors import ReadOnly, StartupError
from ddb.storage.data_directory import lock_directory
from ddb.storage.disk import Disk, fsync_directory, read_file, replace_durably

log = logging.getLogger("ddb.bootstrap")  # the registry prints this name, and people filter by it

LISTEN_S: Final = 0.75


@dataclass(frozen=True, slots=True)
class Grant:
    """The facts that the registry keeps on disk, because it must not forget them in a restart."""

    cluster: str | None = None  # the id of the cluster that this registry serves
    founder: str | None = None  # the id of the node that was allowed to found that cluster
    seen: bool = False  # a member has registered, so the cluster exists
    admin: str | None = None  # in a secured cluster: the hash of the first administrator's token
    # The registry is secured, but still accepts plain connections until its cluster is secured, too.
    open: bool = False
    removed: tuple[str, ...] = ()  # the nodes, machines and users' marks that were removed from a secured cluster
    replaced: tuple[str, ...] = ()  # former clusters that a new one has replaced, for example after `ddb restore`


class GrantFile:
    """The file `registry.json` in the registry's data directory, which one process at a time uses."""

    def __init__(self, directory: Path, disk: Disk | None = None) -> None:
        """Make and lock `directory`. Raises StartupError if it can't be written, or is in use."""
        self.path = directory / "registry.json"
        self._disk = disk or Disk()
        self._lock: int | None = lock_directory(directory, self._disk, self.path.name)

    def load(self) -> Grant | None:
        """Return the saved grant, or None if there is no file. Raises StartupError if the file is damaged."""
        try:
            saved = json.loads(read_file(self._disk, self.path))
            lists = {name: tuple(saved.get(name, ())) for name in ("removed", "replaced")}
            grant = Grant(**{**saved, **lists})
            if not isinstance(grant.cluster, (str, type(None))):
                raise ValueError("invalid cluster id")
            # The previous process may have been killed after it renamed the file, but before the rename was durable.
            fsync_directory(self._disk, self.path.parent)
            return grant
        except FileNotFoundError:
            return None
        except (OSError, AttributeError, TypeError, ValueError) as error:
            raise StartupError(
                f"Could not read {self.path} ({error}). Restore the file, or delete it while the cluster's nodes are "
                "running; the registry will then recover the cluster id from them."
            ) from error

    def save(self, grant: Grant) -> None:
        """Make `grant` durable. Raises ReadOnly if the file can't be written."""
        try:
            replace_durably(self._disk, self.path, strict_json.encode(asdict(grant)) + b"\n")
        except OSError as error:
            log.error("Could not write %s: %s", self.path, error.strerror)
            raise ReadOnly("The registry can't write to its disk; free some space, then try again.") from None

    def close(self) -> None:
        """Let another process use the directory. May be called twice."""
        if self._lock is not None:
            self._disk.close(self._lock)
            self._lock = None


class Bootstrap:
    """Decides which node may found the registry's cluster. Each decision is saved in `file` before it takes effect. If
    the save fails, nothing changes."""

    def __init__(self, file: GrantFile, now: float) -> None:
        saved = file.load()
        self.grant = self._saved = saved or Grant()
        self._file = file
        self._may_grant_at = now + LISTEN_S if saved is None else now

    def postpone(self, until: float) -> None:
        """Let no node found a cluster before the time `until`, because one with data may be about to register."""
        self._may_grant_at = until

    def may_found(self, id: str, proposed: str, expect: int, waiting: Collection[str], now: float) -> bool:
        """Whether the node `id` may found the cluster. The first node that may do so gives the cluster the id
        `proposed`.

        `waiting` are the registered nodes that have no cluster. With `--expect N`, N of them must be there, because
        they all become the first voters.
        """
        if self.grant.cluster is None:
            # Say the registry has lost its file while A and B run a cluster. If a new node C asked first and got
            # permission at once, it would found a second cluster. So give A and B time to register.
            if now < self._may_grant_at:
                return False
        elif self.grant.seen or self.grant.founder != id:
            # Only the founder may ask again, because the reply to it may have been lost. Once a member has registered,
            # even the founder is refused: it must have lost its data, and would found the same cluster a second time.
            return False
        if expect > 1 and (len(waiting) < expect or id not in waiting):
            return False
        if self.grant.cluster is None:
            # Save before replying. A registry that granted A, restarted and forgot it would also grant B.
            self.change(cluster=proposed, founder=id)
        return True

    def waits_for_founder(self, registered: Collection[str]) -> bool:
        """Whether the chosen founder has not reported its cluster yet, and is missing from the `registered` nodes.

        The permission to found (the *grant*) never passes to another node. Say A got it, founded the cluster, and was
        paused before it registered again. If B got the grant now, there would be two clusters once A resumes. Only a
        person can know that A is gone for good, and says so by removing the registry's file.
        """
        return self.grant.cluster is not None and not self.grant.seen and self.grant.founder not in registered

    def change(self, **fields: Any) -> None:
        """Change these fields of the registry's saved state. If it can't be saved, nothing changes, and this raises
        ReadOnly."""
        grant = replace(self.grant, **fields)
        self._file.save(grant)
        self.grant = self._saved = grant

    def learn(self, grant: Grant) -> None:
        """Adopt `grant`, which holds facts that members have reported, such as removals. Unlike a decision, it takes
        effect even if it can't be saved. The next call then tries to save it again."""
        self.grant = grant
        if grant != self._saved:
            with contextlib.suppress(ReadOnly):
                self.change()
