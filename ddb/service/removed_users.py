"""Removed users stay removed, even if a restored backup brings them back.

The state machine forgets a user that was removed. So each node notes the user's *mark*, and reports it to the registry,
which outlives the cluster. A leader that finds a listed mark among its users removes that user in the ordinary way.

Invariants:
- A mark names one user: it combines the id, which no other user gets, with the start of the token's hash.
- A restored node accepts no token until it has asked the registry.
"""

from __future__ import annotations

import json
import logging
import shlex
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from ddb.cluster.identity import NodeIdentity
from ddb.discovery.registration import USER_MARK, Discovery
from ddb.errors import NoLeader, Unauthorized
from ddb.net.server import SOCKET
from ddb.protocol.commands import prepare
from ddb.protocol.waiter import Continuation
from ddb.replica.replica import Replica
from ddb.state.users import REVOKED, User
from ddb.storage.disk import Disk, read_file, replace_durably

log = logging.getLogger(__name__)

REMOVE_TIMEOUT_S: Final = 5.0


class RemovedUsers:
    """Follows the users of one node. `discovery` is its connection to the registry, if it has one."""

    def __init__(self, identity: NodeIdentity, replica: Replica, discovery: Discovery | None, disk: Disk) -> None:
        self._identity = identity
        self._replica = replica
        self._discovery = discovery
        self._disk = disk
        self._path = identity.data.path / "removed.json"  # the registry may be down until after a restart
        self._is_restored = identity.data.identity.former is not None  # until the users that came back are logged
        self._users: Mapping[int, User] = {}
        self._by_mark: dict[str, User] = {}
        self._remove_at = 0.0
        if discovery is not None:
            with suppress(OSError, ValueError, TypeError):
                discovery.removed_users.update(map(str, json.loads(read_file(disk, self._path))))
            self._note_changes(discovery)

    @property
    def _awaits_registry(self) -> bool:
        return self._is_restored and self._discovery is not None and not self._discovery.was_asked

    def check(self, user: User) -> None:
        """Raise Unauthorized if the registry lists `user` as removed, and NoLeader if this node can't tell yet."""
        if self._awaits_registry:
            raise NoLeader("This node was restored, and is asking the registry which users were removed; try again.")
        if self._discovery is not None and _mark(user) in self._discovery.removed:
            raise Unauthorized(REVOKED)

    def tick(self, now: float) -> None:
        """Report the users that were removed, and remove those that have come back."""
        replica = self._replica
        revived: list[User] = []
        if self._discovery is not None:
            self._note_changes(self._discovery)
            revived = [self._by_mark[mark] for mark in sorted(self._discovery.removed.intersection(self._by_mark))]
        # Until a leader has applied its predecessors' entries, one of them may give the name to another user.
        if not replica.state.is_leader or not _has_caught_up(replica):
            return
        if revived and now >= self._remove_at:
            self._remove_at = now + REMOVE_TIMEOUT_S
            for user in revived:
                log.warning("Removing the user %r again, because it was removed after this data was saved.", user.name)
                replica.writes.add(*prepare({"op": "user_remove", "name": user.name}), Continuation(self._remove_at))
        elif not revived and self._is_restored and not self._awaits_registry:
            self._is_restored = False
            users = replica.machine.users.by_id.values()
            if names := ", ".join(sorted(repr(one.name) + " (administrator)" * one.rights.is_admin for one in users)):
                log.warning("These users came back with their old rights: %s. Check them with `ddb user list`.", names)
            if warning := no_administrator(self._identity, replica):
                log.warning("%s", warning)

    def _note_changes(self, discovery: Discovery) -> None:
        machine = self._replica.machine
        if machine.users.by_id is self._users:
            return
        self._users = machine.users.by_id
        before, self._by_mark = self._by_mark, {_mark(user): user for user in self._users.values()}
        # A damaged member may go back to a snapshot from before a user was added. That is no removal.
        if gone := [mark for mark in before.keys() - self._by_mark if before[mark].id <= machine.applied]:
            discovery.report_removed(gone)
            with suppress(OSError):  # removing a user must work on a full disk
                replace_durably(self._disk, self._path, json.dumps(sorted(discovery.removed_users)).encode())


def no_administrator(identity: NodeIdentity, replica: Replica) -> str:
    """A warning if this node's cluster was restored and has no administrator, and otherwise ""."""
    config = replica.raft.config
    if not (config.ancestors and identity.is_secured(config)) or not _has_caught_up(replica):
        return ""
    if any(user.rights.is_admin for user in replica.machine.users.by_id.values()):
        return ""
    socket = shlex.quote(str(identity.data.path.absolute() / SOCKET))
    return (
        f"The cluster has no administrator. On {identity.name}'s host, run: ddb --server {socket} user add NAME --admin"
    )


def _has_caught_up(replica: Replica) -> bool:
    return replica.raft.log.term_at(replica.machine.applied) == replica.raft.term


def _mark(user: User) -> str:
    return f"{USER_MARK}{user.id}:{user.token_hash[:16]}"
