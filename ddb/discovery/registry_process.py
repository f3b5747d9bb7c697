"""The registry's process: it reads the options, opens the data directory and the port, and runs the event loop."""

from __future__ import annotations

import argparse
import contextlib
import logging
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from ddb import strict_json
from ddb.config import end_on_signals, registry_settings
from ddb.discovery.founder_grant import GrantFile
from ddb.discovery.gatekeeper import Gatekeeper
from ddb.discovery.instructions import say
from ddb.discovery.missing_files import MissingFiles
from ddb.discovery.registered_node import RegisteredNode
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.errors import StartupError
from ddb.net.access import Access
from ddb.net.addresses import ALL_ADDRESSES
from ddb.net.client_connection import Service
from ddb.net.limits import Limits, raise_descriptor_limit
from ddb.net.loop import Loop
from ddb.net.server import SOCKET, Server
from ddb.net.this_host import own_ips
from ddb.process import logs, own_code, parent, systemd
from ddb.protocol.host_port import format_address
from ddb.protocol.phrases import LISTENING_ON
from ddb.security.joining import AUTHORITY, hosts_of, is_exposed
from ddb.storage.rescue import CHECK_EVERY_S
from ddb.util.plural import plural
from ddb.util.terminal import AWAITED, DETAIL, plainly

log = logging.getLogger("ddb.registry")


class RegistryService(Service, Protocol):
    """The members of `Registry` that its process uses. registry.py imports this file, so it can't be imported here."""

    nodes: dict[str, RegisteredNode]
    security: SecuredRegistry
    gatekeeper: Gatekeeper

    @property
    def cluster(self) -> str | None: ...

    def tick(self) -> None: ...

    def watch_files(self) -> MissingFiles: ...


def run(new_registry: Callable[[GrantFile, float], RegistryService], arguments: list[str] | None) -> int:
    """Run the registry until SIGTERM or SIGINT. Returns the exit code."""
    settings = registry_settings(arguments)
    logs.begin(settings.log_level, "%(asctime)s %(levelname)s %(name)s: %(message)s")
    sys.set_int_max_str_digits(strict_json.DIGITS_MAX)
    raise_descriptor_limit()
    try:
        with contextlib.ExitStack() as stack:
            loop = stack.enter_context(Loop())
            end_on_signals(lambda *_: loop.stop())
            parent.follow()
            own_code.keep()
            file = GrantFile(settings.data_dir)
            stack.callback(file.close)
            registry = new_registry(file, settings.ttl)
            limits = Limits(frame_bytes_max=settings.frame_bytes_max, allow_hosts=settings.allow_hosts)
            server = Server(loop, settings.host, settings.port, limits, settings.data_dir / SOCKET)
            stack.callback(server.close)
            instructions = registry.security.instructions
            instructions.listens_on(settings.host, server.address[1], arguments)
            if not parent.exists() and not file.path.exists():
                instructions.starts_empty()
            access = _secure(registry, settings, server, loop)
            if not parent.exists():
                instructions.started(access.encrypt is not None, settings.insecure, registry.cluster is None)
            files = registry.watch_files()
            server.serve(registry, replace(access, on_mismatch=registry.gatekeeper.on_mismatch))
            where = format_address(settings.host or server.address[0], server.address[1])
            listening = f"registry {LISTENING_ON} {where}, data in {settings.data_dir}"
            log.info("%s", listening, extra=AWAITED)
            if registry.cluster is not None:
                log.info("serving cluster %s", registry.cluster, extra=DETAIL)
            if parent.exists():
                log.info("%s", parent.started_message(instructions.address, "serves nodes"), extra=AWAITED)
            loop.every(min(0.1, settings.ttl / 10), registry.tick)
            loop.every(CHECK_EVERY_S, files.check)
            systemd.Notifier().follow(loop, lambda: f"{plural(len(registry.nodes), 'node')} registered")
            loop.run()
            if settings.data_dir.is_dir():  # `kill PID; rm -r DIR` must leave nothing behind
                files.check(is_last=True)
    except StartupError as error:
        say(f"ddb-registry: {error.message}")
        return error.exit_code
    log.info("stopped", extra=plainly("The registry has stopped."))
    return 0


def _secure(registry: RegistryService, settings: argparse.Namespace, server: Server, loop: Loop) -> Access:
    """Secure the registry if it was secured before, has --secure, or listens beyond loopback without --insecure."""
    security = registry.security
    if not settings.secure and not (settings.data_dir / AUTHORITY).exists():
        if settings.insecure or not is_exposed(settings.host):
            return Access()
        if registry.cluster is not None:
            raise StartupError(security.instructions.not_secured())
    issuer = security.begin(hosts_of(*security.instructions.hosts, *server.addresses, *settings.allow_hosts))
    if settings.host in ALL_ADDRESSES:  # a network may come up later
        loop.every(CHECK_EVERY_S, lambda: issuer.cover(own_ips(settings.host)))
    return Access(encrypt=issuer.certificate.accept, requires_tls=lambda: security.requires_tls, admits=security.admits)
