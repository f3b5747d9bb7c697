"""The listening side of a simulated host. The production `ClientConnection` serves each client, on a simulated socket.

Unlike a real socket, this one never fills up, and reports at once that the client has closed it.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Collection
from selectors import EVENT_READ
from typing import Any, Final, cast
from weakref import WeakSet

from ddb.errors import DdbError, Fatal, InvariantError
from ddb.net.access import Access, HttpHosts
from ddb.net.addresses import Ends
from ddb.net.client_connection import ClientConnection, Responder, Service
from ddb.net.limits import Limiter, Limits
from ddb.tools.sim.network import Connection, Endpoint, Network

LIMITS: Final = Limits(output_bytes_max=1 << 20)


class Listener:
    """The listening port of a simulated host. It replaces the real `Server`."""

    def __init__(self, host: Endpoint, loop: Any, address: tuple[str, int]) -> None:
        self.address = address
        self.addresses = [address[0]]
        self.pages: Collection[str] = ()
        self.host = host
        self.loop = loop

    def serve(self, service: Service, access: object = None) -> None:
        self._service = service
        self.host.accept = lambda network: AcceptedEnd(network, self)

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        """Pass `request` to the service. A real server only logs a bug in a handler, but a simulation must fail."""
        try:
            self._service.request(request, responder)
        except DdbError, OSError, InvariantError, Fatal:
            raise
        except Exception as bug:
            self.host.post(_raise, bug)

    def stop_accepting(self) -> None:
        self.host.accept = None

    def end_network_clients(self) -> None:
        for end in list(self.host.ends.values()):
            if isinstance(end, AcceptedEnd) and end.served is not None:
                end.served.close()

    def end_anonymous(self) -> None:
        pass  # simulated clusters are not secured

    def close(self) -> None:
        self.stop_accepting()


class AcceptedEnd(Connection):
    """The server's end of a connection, and the socket of `served`. If another member has connected, `served` hands it
    over, and from then on it is a plain `Connection`."""

    family = socket.AF_INET

    def __init__(self, network: Network, listener: Listener) -> None:
        super().__init__(network, listener.host, dialled=False)
        self._unread: deque[bytes] = deque()
        self._interest = 0
        self.served: ServedConnection | None = ServedConnection(self, listener)

    def arrive(self, pieces: list[bytes]) -> None:
        if self.served is None:
            super().arrive(pieces)
        elif not self.closed:
            self._unread += pieces
            self._deliver()

    def watch(self, interest: int) -> None:
        """Report only the events in the mask `interest` from now on."""
        self._interest = interest
        if self._unread:
            self.host.post(self._deliver)

    def _deliver(self) -> None:
        while self._unread:
            if self.served is None:
                super().arrive([self._unread.popleft()])
            elif self._interest & EVENT_READ:
                self.served.on_events(EVENT_READ)
            else:
                return

    def _over(self, reason: str) -> None:
        super()._over(reason)
        if self.served is not None:
            self.served.end(reason)

    # -- as a socket

    def recv(self, size: int, flags: int) -> bytes:
        return self._unread.popleft()

    def send(self, data: bytes) -> Any:
        super().send(data)
        return len(data)

    def setblocking(self, blocking: bool) -> None:
        assert not blocking, "nothing may block on simulated time"

    def shutdown(self, how: int) -> None:
        self.close_when_flushed()


class ServedConnection(ClientConnection):
    """A `ClientConnection` on the simulated socket `accepted`."""

    def __init__(self, accepted: AcceptedEnd, listener: Listener) -> None:
        self.accepted = accepted
        super().__init__(
            listener.loop,
            cast(socket.socket, accepted),
            "",  # the simulated network has no IP addresses
            service=cast(Service, listener),
            access=Access(),
            hosts=HttpHosts(frozenset(), ()),
            limiter=Limiter(LIMITS, listener.loop.now),  # a shared one would make a run depend on `ulimit -n`
            plain_members=WeakSet(),
        )

    @property
    def ends(self) -> Ends:
        return self.accepted.ends

    def flush(self) -> None:
        super().flush()
        self.accepted.flush()

    def hand_over(self) -> Any:
        """Members use the simulated connection directly, so that faults can hit their messages one by one."""
        self.accepted.served = self.sock = None
        self.end("handed over")
        return self.accepted

    def _is_at_end_of_input(self) -> bool:
        return self.sock is None


def _raise(error: Exception) -> None:
    raise error
