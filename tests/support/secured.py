"""A simulated secured cluster, and users who ask its nodes. There is no TLS in the simulator, so a connection only says
that it is encrypted; who asks, and what they may do, is decided by the real code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from ddb import wire
from ddb.cluster.identity import NodeIdentity
from ddb.security.credentials import hash_token
from ddb.tools.sim.host import PORT, SimLoop
from ddb.tools.sim.server import ServedConnection
from tests.support.simulated import Simulated

Reply = dict[str, Any]


def always(value: object) -> property:
    """An attribute that ignores assignments."""
    return property(lambda self: value, lambda self, other: None)


@contextmanager
def secured() -> Iterator[None]:
    """Within it, the nodes of simulated clusters are secured."""
    with (
        mock.patch.object(NodeIdentity, "has_certificate", True),
        mock.patch.object(ServedConnection, "is_encrypted", always(True)),
        mock.patch.object(ServedConnection, "machine", ""),
        mock.patch("ddb.cluster.admission.machine_of", lambda id: ""),
    ):
        yield


class Talk:
    """One connection to the node `at`, of the user with the `token`, or through the Unix socket if that is None."""

    def __init__(self, simulated: Simulated, at: str, token: str | None) -> None:
        self._simulated = simulated
        self._host = simulated.cluster._operator
        self.received: list[Reply] = []
        self._channel = SimLoop(self._host).connect((at, PORT))
        self._channel.on_payload = lambda payload: self.received.append(wire.decode_trusted(payload))
        simulated.wait(lambda: self._channel.established or self.is_over)
        if token is None:
            self._channel.far.served.is_local = True
        elif token:
            self.greeting = self.ask(op="auth", token=token)

    @property
    def is_over(self) -> bool:
        """Whether the connection has ended."""
        return bool(self._channel.reason)

    def ask(self, **request: Any) -> Reply:
        """The reply to one request."""
        count = len(self.received)
        self.send(**request)
        self._simulated.wait(lambda: len(self.received) > count or self.is_over)
        return self.received[count] if len(self.received) > count else {"over": self._channel.reason}

    def send(self, **request: Any) -> None:
        """Send a request, and don't wait."""
        self._host.post(self._channel.send, wire.frame(wire.encode(request)))


def add_user(simulated: Simulated, name: str, allow: dict[str, str]) -> None:
    """Add a user, whose token is its name."""
    local = Talk(simulated, simulated.leader, None)
    assert local.ask(op="user_add", name=name, hash=hash_token(name), allow=allow)["ok"]
