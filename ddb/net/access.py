"""How clients may reach a server: with or without TLS, and under which host names."""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Access:
    """The TLS settings of a server, and the checks by which it decides that a client has authenticated."""

    encrypt: Callable[[socket.socket], socket.socket] | None = None  # wraps an accepted socket in TLS
    requires_tls: Callable[[], bool] = lambda: False  # whether the server requires TLS
    is_known: Callable[[str], bool] = lambda token: False  # whether this token belongs to a user
    admits: Callable[[str], bool] = lambda machine: False  # whether this machine's certificate authenticates it
    # Gets the HOST:PORT of a client that is set up for another cluster: it trusts another authority, uses TLS at an
    # open server, or tries to register without TLS at a secured one.
    on_mismatch: Callable[[str], None] = lambda peer: None
    refusal: Callable[[], str] = lambda: ""  # why TLS is required, if the usual explanation would mislead a client


@dataclass(slots=True)
class HttpHosts:
    """The hosts that a server accepts in the `Host` and `Origin` headers."""

    names: frozenset[str]  # this server's own host names, in lower case
    allowed: tuple[str, ...]  # the names in --allow-host
    pages: Collection[str] = ()  # HOST:PORT of the members, which serve the dashboard

    @property
    def origins(self) -> tuple[str, ...]:
        """The hosts whose web pages may read and write here."""
        return (*self.allowed, *self.pages)
