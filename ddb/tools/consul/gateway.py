"""Runs `ddb consul`: its HTTP server, its watch on the cluster, and the tasks that end expired sessions."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from ddb.aio import Client, Compacted, DdbError, Forbidden, Unauthorized, Watch
from ddb.net.addresses import BACKLOG
from ddb.tools.consul.api import Agent, Api, explained
from ddb.tools.consul.layout import ROOT
from ddb.tools.consul.queries import Queries
from ddb.tools.consul.server import Connection, Guard, Limiter
from ddb.tools.consul.sessions import Reaper, Sessions

log = logging.getLogger(__name__)

PROBE_EVERY_S: Final = 2.0
RETRY_S: Final = 0.5
REAPING_TASKS: Final = 16


async def serve(
    db: Client,
    listeners: Sequence[socket.socket],
    agent: Agent,
    guard: Guard,
    on_ready: Callable[[], None],
    report: Callable[[str], None],
) -> None:
    """Serve at the `listeners` until SIGTERM or Ctrl-C. Raises a DdbError if the cluster refuses the credentials.
    Once the gateway serves, `report` is told whether the cluster answers."""
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    async with db:
        await _check_rights(db)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopped.set)
        queries = Queries(db)
        sessions = Sessions(db)
        reaper = Reaper(db, sessions)
        connect = partial(Connection, Api(db, agent, queries, sessions).answer, guard, Limiter())
        async with asyncio.TaskGroup() as group:
            works = [reaper.sweep(), *(reaper.reap() for _ in range(REAPING_TASKS))]
            tasks = [group.create_task(work) for work in works]
            servers = [await loop.create_server(connect, sock=listener, backlog=BACKLOG) for listener in listeners]
            tasks.append(group.create_task(_follow(db, queries, reaper, report)))
            on_ready()
            await stopped.wait()
            for server in servers:
                server.close()
            for task in tasks:
                task.cancel()


async def _check_rights(db: Client) -> None:
    """Raise an error if the cluster refuses our credentials or our right to write. An unreachable cluster is no error,
    because it may come back."""
    try:
        # This writes nothing: without conditions, the `else` branch never runs. But the cluster still checks the rights
        # for it.
        await db.txn(else_={"op": "put", "key": ROOT, "value": None}, timeout_s=PROBE_EVERY_S)
    except Unauthorized, Forbidden:
        raise
    except DdbError:
        pass  # `_follow` logs that the cluster is unreachable


async def _follow(db: Client, queries: Queries, reaper: Reaper, report: Callable[[str], None]) -> None:
    """Tell the `queries` and the `reaper` of every change, and `report` whether the cluster answers. Never returns."""
    report("waiting for the cluster")
    is_failing = False
    while True:
        try:
            async with db.watch(prefix=ROOT) as watch:
                if is_failing:
                    log.warning("The cluster is available again.")
                is_failing = False
                queries.wake_all()
                reaper.sweep_soon()
                while True:
                    report("serving the Consul API")
                    event = await watch.wait(PROBE_EVERY_S)
                    if event is not None:
                        queries.wake(event.key)
                        reaper.note(event)
                    elif not await _is_current(db, watch):
                        break
        except Compacted:
            pass  # the watch fell behind the cluster's history, so start a new one
        except DdbError as error:
            if not is_failing:
                log.warning("Can't access the cluster; retrying. %s", explained(error))
            is_failing = True
            report(f"waiting for the cluster. {explained(error)}")
            queries.wake_all(error)
            await asyncio.sleep(RETRY_S)


async def _is_current(db: Client, watch: Watch) -> bool:
    """Check that a `watch` without events is only idle, and not stuck.

    A watch also stays silent if the cluster is unreachable: then this raises a DdbError. And it stays silent if a new
    cluster with lower revisions has taken over the addresses: then this returns False.
    """
    watched_rev = watch.rev
    return (await db.scan(ROOT, limit=1, keys_only=True)).rev >= watched_rev
