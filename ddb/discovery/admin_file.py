"""The registry lists the members in admin.ddb, so that a copy of that file still works when the registry is down.

They go into `members` and not `servers`, because a client must ask the registry first: it would otherwise send the
administrator's token to a machine that has since been removed.

The file belongs to the operator. Its `checksum` reveals any edit, after which the registry leaves it alone.
"""

from __future__ import annotations

import json
import logging
import os
import stat
from collections.abc import Collection, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final
from zlib import crc32

from ddb.discovery.registered_node import RegisteredNode
from ddb.errors import BadRequest
from ddb.security.credentials import Credentials
from ddb.security.tls import machine_of
from ddb.storage.disk import Disk, replace_durably

log = logging.getLogger("ddb.registry")

MEMBERS_MAX: Final = 9  # the file lists the members that joined last


class AdminFile:
    """The file at `path`, which a registry with the given `addresses` creates and updates."""

    def __init__(self, path: Path, addresses: Sequence[str]) -> None:
        self._path = path
        # Clients try the last address first.
        self._servers = tuple(f"registry={address}" for address in reversed(addresses))
        self._recorded: dict[str, object] = {}  # by node id; most registrations change nothing

    def create(self, authority: str, token: str) -> None:
        """Write the first administrator's credentials. Raises OSError."""
        self._path.unlink(missing_ok=True)  # an interrupted start may have left this file
        credentials = Credentials(self._servers, authority, token)
        credentials.save(self._path)
        self._rewrite(credentials)  # with a checksum, the file is recognized even if the registry's addresses change

    def add(self, member: RegisteredNode, removed: Collection[str]) -> None:
        """List `member`, and drop the `removed` nodes and machines."""
        facts = member.cluster, member.address, removed
        if self._recorded.get(member.id) == facts:
            return
        self._recorded[member.id] = facts
        try:
            old = Credentials.load(self._path)
            members = {
                id: address
                for id, address in old.members.items()
                if old.cluster == member.cluster
                and (id == member.id or address != member.address)
                and {id, machine_of(id)}.isdisjoint(removed)
            }
            members[member.id] = member.address
            new = replace(old, cluster=member.cluster, members=dict(list(members.items())[-MEMBERS_MAX:]))
            if new != old and self._is_untouched(old):
                self._rewrite(new)
        except BadRequest:
            pass  # the operator has deleted or replaced the file
        except OSError as error:
            log.warning("Could not add %s to %s: %s.", member.name, self._path, error.strerror)

    def _is_untouched(self, found: Credentials) -> bool:
        if self._path.is_symlink() or not self._path.stat().st_mode & stat.S_IWUSR:
            return False
        is_as_created = found.servers in (self._servers, self._servers[-1:])  # before 5.6.0, it had one address
        content = self._path.read_bytes()
        return content == _with_members(found) or (is_as_created and content == found.as_json().encode())

    def _rewrite(self, credentials: Credentials) -> None:
        """Replace the file atomically, and keep its owner and permissions."""
        before = self._path.stat()
        beside = self._path.with_suffix(".new")  # `replace_durably` writes this file first
        beside.touch(0o600)
        os.chown(beside, before.st_uid, before.st_gid)
        beside.chmod(stat.S_IMODE(before.st_mode))
        replace_durably(Disk(), self._path, _with_members(credentials))


def _with_members(credentials: Credentials) -> bytes:
    fields = asdict(credentials)
    return json.dumps({**fields, "checksum": crc32(json.dumps(fields).encode())}, indent=1).encode() + b"\n"
