"""A simulated secured cluster, and users who send requests to its nodes.

The simulator has no TLS, so connections merely claim to be encrypted. Authentication and authorization use the real
code.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from ddb import strict_json, wire
from ddb.cluster.identity import NodeIdentity
from ddb.security.credentials import hash_token
from ddb.tools.sim.host import PORT, SimLoop
from ddb.tools.sim.server import ServedConnection
from tests.support.simulated import Simulated

Reply = dict[str, Any]


def always(value: object) -> property:
    """Return a property that always evaluates to `value` and ignores assignments."""
    return property(lambda self: value, lambda self, other: None)


@contextmanager
def secured() -> Iterator[None]:
    """Make the nodes of simulated clusters act as secured nodes for the duration of the block."""
    with (
        mock.patch.object(NodeIdentity, "has_certificate", True),
        mock.patch.object(ServedConnection, "is_encrypted", always(True)),
        mock.patch.object(ServedConnection, "machine", ""),
        mock.patch("ddb.cluster.admission.machine_of", lambda id: ""),
        mock.patch("ddb.service.status.is_exposed", lambda host: False),  # would look up "n1" in the real DNS
    ):
        yield


class Talk:
    """A connection to the node `at`, authenticated with `token`.

    If `token` is None, the node treats the connection as if it came through its Unix socket.
    """

    def __init__(self, simulated: Simulated, at: str, token: str | None) -> None:
        self._simulated = simulated
        self._host = simulated.cluster._operator
        self.received: list[Reply] = []
        self._channel = SimLoop(self._host).connect((at, PORT))
        self._channel.on_payload = lambda payload: self.received.append(strict_json.decode_trusted(payload))
        simulated.wait(lambda: self._channel.established or self.is_over)
        if token is None:
            self._channel.far.served.is_local = True
        elif token:
            self.greeting = self.ask(op="auth", token=token)

    @property
    def is_over(self) -> bool:
        """Whether the connection has closed."""
        return bool(self._channel.reason)

    def ask(self, **request: Any) -> Reply:
        """Send one request and return its reply."""
        count = len(self.received)
        self.send(**request)
        self._simulated.wait(lambda: len(self.received) > count or self.is_over)
        return self.received[count] if len(self.received) > count else {"over": self._channel.reason}

    def send(self, **request: Any) -> None:
        """Send a request without waiting for the reply."""
        self._host.post(self._channel.send, wire.frame(strict_json.encode(request)))

    def close(self) -> None:
        self._host.post(self._channel.close)


def add_user(simulated: Simulated, name: str, allow: dict[str, str]) -> None:
    """Add a user whose token is the same as their name."""
    local = Talk(simulated, simulated.leader, None)
    assert local.ask(op="user_add", name=name, hash=hash_token(name), allow=allow)["ok"]
