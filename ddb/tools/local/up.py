"""`ddb up`: runs a local cluster until Ctrl-C, and tells a person or a program how to use it."""

from __future__ import annotations

import contextlib
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from ddb.local.child import FAULTS, Child
from ddb.tools.admin import cluster_status
from ddb.tools.local.faults_and_restarts import FaultInjector
from ddb.tools.local.interrupts import Interrupts
from ddb.tools.local.local_cluster import Say, Settings, addresses_of, cluster, views_of
from ddb.util.launcher import command_of
from ddb.util.terminal import runnable, safe_command, safe_for

POLL_S: Final = 0.1


def run(settings: Settings, say: Say, announce: Callable[[list[Child]], None]) -> int:
    """Run the cluster until Ctrl-C or SIGTERM, and return the exit code. `say` gets each line for the user.

    `announce` gets the registry and the nodes when they are ready. Raises StartupError or BadRequest if the cluster
    can't start, as `cluster` describes.
    """
    with Interrupts() as interrupts, contextlib.suppress(KeyboardInterrupt):
        with contextlib.suppress(KeyboardInterrupt), cluster(settings, say) as children:
            injector = FaultInjector(settings.directory.resolve() / FAULTS, children, say)
            announce(children)
            # Defer Ctrl-C. A KeyboardInterrupt inside `Popen.poll` can leave its internal lock held, and waiting for
            # that process would then hang.
            with interrupts.deferred():
                while not interrupts.requested:
                    injector.poll()
                    time.sleep(POLL_S)
        say(f"Stopped. The data is in {settings.directory}. Run the same command again to resume.")
    return 0


def description(settings: Settings, children: list[Child]) -> dict[str, Any]:
    """Describe the running cluster as JSON, for `ddb up --json`."""
    registry, *nodes = children
    leader = cluster_status.leader_of(views_of(settings, nodes))
    return {
        "ok": True,
        "servers": addresses_of(nodes),
        "nodes": [{"name": node.name, "address": node.address, "pid": node.pid} for node in nodes],
        "leader": leader.name if leader else None,
        "registry": registry.address,
        "credentials": settings.credentials or None,
        "data_dir": str(settings.directory.resolve()),
    }


def welcome(settings: Settings, children: list[Child], colour: bool) -> Iterator[str]:
    """Yield the lines that `ddb up` prints when the cluster is ready: its status, and commands to try."""
    registry, *nodes = children
    views = views_of(settings, nodes)
    leader = cluster_status.leader_of(views)
    leading = next((node for node in nodes if leader and node.name == leader.name), nodes[0])
    # Suggest the dashboard of a follower, because the commands below invite the user to kill the leader.
    watched = next((node for node in nodes if node is not leading), leading)
    yield from (runnable(sys.stdout, line) for line in cluster_status.status_lines(views, colour))
    yield ""
    yield safe_for(sys.stdout, f"The registry is at {registry.address}; data and logs are in {settings.directory}.")
    yield f"Open the dashboard at http{'s' if settings.credentials else ''}://{watched.address}/"
    survives_kill = len(nodes) >= 3
    if survives_kill:
        yield f"The leader, {leading.name}, is process {leading.pid}."
    yield "In another terminal, try:"
    yield ""
    yield f"  export DDB_SERVER={addresses_of(nodes)}"
    if settings.credentials:
        yield f"  export DDB_CREDENTIALS={safe_command(sys.stdout, shlex.quote(settings.credentials))}"
    ddb = safe_command(sys.stdout, command_of())
    yield f"  {ddb} put city Oslo"
    yield f"  {ddb} get city"
    if survives_kill:
        yield f"  kill -9 {leading.pid}"  # no comment may follow: at its prompt, zsh takes one for arguments
        yield f"  {ddb} get city"
    yield f"  {ddb} status"
    yield ""
    yield "Ctrl-C stops all of it."
