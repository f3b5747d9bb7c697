"""network.json stores a node's past addresses and network options.

The file holds only hints, so a node also works if it is missing or damaged. It is separate from identity.json, in which
older versions refuse unknown fields.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Sequence
from pathlib import Path

from ddb.config import NodeSettings
from ddb.protocol.host_port import format_address
from ddb.storage.disk import Disk, read_file, replace_durably

log = logging.getLogger("ddb.node")


class SavedNetwork:
    """The file in the data `directory`."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        self._path = directory / "network.json"
        self._disk = disk
        self._fields: dict[str, str] = {}
        with contextlib.suppress(OSError, ValueError, AttributeError):
            if disk.exists(self._path):
                self._fields = {name: str(value) for name, value in json.loads(read_file(disk, self._path)).items()}

    @property
    def external_ip(self) -> str:
        """The automatic address, if it belongs to a NAT gateway and not to this host. Otherwise ""."""
        return self._fields.get("external_ip", "")

    @property
    def lost_ips(self) -> list[str]:
        """The addresses that the node gave up because its host lost them, oldest first."""
        return self._fields.get("lost_ips", "").split()

    def set_ips(self, external_ip: str, lost_ips: Sequence[str]) -> None:
        """Save `external_ip` and `lost_ips`, after the address has changed."""
        self._change({"external_ip": external_ip, "lost_ips": " ".join(lost_ips), "unconfirmed_by": ""})

    @property
    def unconfirmed_by(self) -> set[str]:
        """The members that have only ever reached the node by a detour."""
        return set(self._fields.get("unconfirmed_by", "").split())

    def set_unconfirmed_by(self, ids: set[str]) -> None:
        """Save `unconfirmed_by`."""
        self._change({"unconfirmed_by": " ".join(sorted(ids))})

    @property
    def sources(self) -> dict[str, str]:
        """By member, the IP address from which it last connected (moves.py)."""
        return {id: ip for id, _, ip in (pair.rpartition("=") for pair in self._fields.get("sources", "").split())}

    def set_sources(self, sources: dict[str, str]) -> None:
        """Save `sources`."""
        self._change({"sources": " ".join(f"{id}={ip}" for id, ip in sorted(sources.items()) if ip)})

    def option(self, name: str) -> str:
        """The value of --host, --advertise or -ra when the node last listened on the network, or ""."""
        return self._fields.get(name, "")

    def set_options(self, settings: NodeSettings) -> None:
        """Save the options for advice after a restart without them. They are never applied automatically."""
        registry = format_address(*settings.registry) if settings.registry else self.option("-ra")
        if (settings.host, settings.advertise or "") != (self.option("--host"), self.option("--advertise")):
            self._fields.pop("lost_ips", None)  # the operator has chosen a network
        self._change({"--host": settings.host, "--advertise": settings.advertise or "", "-ra": registry})

    def _change(self, changes: dict[str, str]) -> None:
        fields = {name: value for name, value in (self._fields | changes).items() if value}
        if fields != self._fields:
            self._fields = fields
            try:
                replace_durably(self._disk, self._path, json.dumps(fields).encode())
            except OSError as error:
                log.warning("Could not write %s: %s.", self._path, error.strerror)
