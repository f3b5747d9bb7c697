"""Cleans up at the end of the process, for the clients that the program has not closed.

It finishes their undos (undo.py). It also closes their sessions, because many short programs could otherwise use up the
cluster's limit of sessions. It does not revoke their leases, because a daemon thread may still be working under a lock.

It uses blocking connections of its own, because no thread can start at that point, and the event loop may be gone. A
forked child does not clean up what its parent has begun.

A generator's `with` block ends even later, when Python can't import any more. So nothing that ends a block may import.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import os
import sys
import weakref
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from ddb.client.runtime.imported import imported
from ddb.client.runtime.owner import Owner
from ddb.client.transport import dns
from ddb.client.transport.availability import Availability
from ddb.client.transport.connections import Connections
from ddb.client.transport.servers import ClusterView
from ddb.client.undo import Request, Undo, pending

# At most this many unclosed clients get their sessions closed at exit. The sessions of older ones are left to expire.
FORGOTTEN_MAX: Final = 100

dns.preload()


class Pool(Protocol):
    """The sessions of a client."""

    def _forget(self) -> None:
        """Stop using the sessions, and pass the requests that close them to `close_later`."""


class Cleanup(Protocol):
    """The interface of the module generated/cleanup.py, which sends the requests."""

    def finish_undos(self, connections: Connections, undos: Sequence[Undo]) -> None:
        """Send the `undos` a last time, and log a warning for each that fails."""

    def send_last(self, connections: Connections, requests: Sequence[Request]) -> object:
        """Send the `requests`, unless no node answers."""


def clean_up_with(cleanup: Cleanup) -> None:
    """Register the module that sends the requests. This file can't import it, because the clients import this file."""
    global _cleanup
    _cleanup = cleanup


def close_at_exit(pool: Pool) -> None:
    """Close the sessions that `pool` has when this process ends."""
    _pools.add(pool)
    register()


def close_later(cluster: ClusterView, timeout_s: float, requests: Iterable[Request]) -> None:
    """Send the `requests` that close a client's sessions when this process ends."""
    _forgotten.append((Owner(), cluster, timeout_s, list(requests)))


_cleanup: Cleanup
_pools: Final[weakref.WeakSet[Pool]] = weakref.WeakSet()
_forgotten: Final[deque[tuple[Owner, ClusterView, float, list[Request]]]] = deque(maxlen=FORGOTTEN_MAX)
_registered: Final[set[int]] = set()  # the processes in which `multiprocessing` knows of `_at_exit`


def register() -> None:
    """Let `multiprocessing` call `_at_exit`, because its children end with `os._exit`, which skips `atexit`."""
    util = imported("multiprocessing.util")
    if util is None or os.getpid() in _registered:
        return
    _registered.add(os.getpid())

    def finalize(function: object) -> None:
        if util.process.parent_process() is not None:
            util.Finalize(None, function, exitpriority=-sys.maxsize)  # last, because other finalizers may write

    finalize(_at_exit)
    # A child of `multiprocessing` may reach this point while it imports the main module. It clears all finalizers after
    # that, so ask it to register this one again.
    util.register_after_fork(_at_exit, finalize)


@atexit.register
def _at_exit() -> None:
    """Finish the undos, and close the sessions of the clients that the program has not closed."""
    while undos := pending():
        with _connect(undos[0].cluster, undos[0].timeout_s) as connections:
            _cleanup.finish_undos(connections, pending(undos[0].cluster))
    for pool in list(_pools):
        pool._forget()
    _close_forgotten()


def _close_forgotten() -> None:
    """Close the sessions of all unclosed clients, with one batch of requests for each cluster and user. Stop at the
    first cluster that does not answer, so that the exit is not delayed again and again."""
    groups: dict[object, tuple[ClusterView, float, list[Request]]] = {}
    while _forgotten:
        owner, cluster, timeout_s, requests = _forgotten.pop()
        if not owner.is_inherited:
            user = (cluster.cluster_id, tuple(cluster.given), cluster.credentials and cluster.credentials.token)
            _, _, of_user = groups.setdefault(user, (cluster, timeout_s, []))
            of_user.extend(requests)
    for cluster, timeout_s, requests in groups.values():
        with _connect(cluster, timeout_s) as connections:
            _cleanup.send_last(connections, requests)
        if connections.cluster.state != "connected":
            break


def _connect(cluster: ClusterView, timeout_s: float) -> contextlib.closing[Connections]:
    """Return new connections that use a copy of `cluster`. Closing them marks only the copy as closed, so other exit
    handlers can still use the client."""
    copy = dataclasses.replace(cluster, closed=False, on_state=[], availability=Availability())
    return contextlib.closing(Connections(copy, timeout_s))
