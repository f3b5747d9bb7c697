"""The decisions about opening a connection that the blocking and the asyncio client share: which IP address of a host
name to try, and when to replace an open connection. Each client does the I/O itself."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from typing import Final

from ddb.client.transport.dns import Target
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import LATE, Failed, unconnected
from ddb.util import real_time as time

FIRST_POLL_SHARE: Final = 0.75
"""A client waits for input in two parts: this share of the timeout, and then the rest. The client's own process may be
paused, for example by a debugger. A single wait would run out during the pause, and the client would blame the node.
With two waits, the node still gets the second one to answer in."""

_UNTRUSTED: Final = ("CERTIFICATE_VERIFY_FAILED", "WRONG_VERSION_NUMBER")  # OpenSSL's: a wrong certificate, or no TLS


class ConnectAttempt:
    """One attempt to connect to `address` before `deadline_at`. It tries the IP addresses in `targets` one by one."""

    def __init__(self, cluster: ClusterView, address: str, targets: Sequence[Target], deadline_at: float) -> None:
        self._cluster = cluster
        self._address = address
        self._targets = sorted(targets, key=lambda target: cluster.failed_at.get(str(target), 0.0))
        self._deadline_at = deadline_at
        self._reasons: dict[Target, str] = {}
        self._is_untrusted = False

    def __iter__(self) -> Iterator[tuple[Target, float]]:
        """Yield each target with its timeout: half of the time that is left, or all of it for the last target. Targets
        that failed recently come last."""
        for target in self._targets:
            left_s = self._deadline_at - time.monotonic()
            if left_s <= 0 and self._reasons:
                return
            if len(self._targets) > 1:
                self._cluster.dialed[self._address] = str(target)
            yield target, max(left_s if target is self._targets[-1] else left_s / 2, 0.001)

    def failed(self, target: Target, error: OSError) -> None:
        """Note why there is no connection to `target`."""
        self._reasons[target] = reason_of(error)
        self._is_untrusted |= getattr(error, "reason", None) in _UNTRUSTED
        self._cluster.failed_at[str(target)] = time.monotonic()

    def failure(self) -> Failed:
        """Return the failure to raise when no target has accepted the connection."""
        reasons = set(self._reasons.values())
        each = ", ".join(f"at {target.address[0]} {reason}" for target, reason in self._reasons.items())
        return unconnected(reasons.pop() if len(reasons) == 1 else each, self._is_untrusted)


class ChosenServer:
    """The server at the other end of one connection. A host name or a load balancer may lead to several servers, so a
    new connection to the same address may reach a healthier one."""

    def __init__(self, cluster: ClusterView, address: str) -> None:
        self._cluster = cluster
        self._address = address
        self._target = cluster.dialed.get(address)
        self._connected_at = time.monotonic()

    @property
    def has_failed(self) -> bool:
        """Whether a request to this address has timed out, or its IP address has failed, since the connection was
        opened. The client then prefers a new connection."""
        if self._cluster.timed_out_at.get(self._address, 0.0) > self._connected_at:
            return True
        return self._target is not None and self._cluster.failed_at.get(self._target, 0.0) > self._connected_at


def reason_of(error: OSError | UnicodeError) -> str:
    """Describe an error in a few words, without its number."""
    if isinstance(error, TimeoutError):
        return LATE
    if hasattr(error, "library") and not sys.is_finalizing():  # it is an ssl.SSLError, and imports still work
        from ddb.security import tls

        reason = tls.reason_of(error)  # type: ignore[arg-type]
        return f"{reason}; check the address, or use its Unix socket" if reason == tls.NO_TLS else reason
    if isinstance(error, OSError):
        text = error.strerror or str(error) or type(error).__name__
        if text.startswith("Connect call failed") and error.errno:  # asyncio uses this text whatever the cause
            text = os.strerror(error.errno)
        return text[0].lower() + text[1:]
    return "unknown host"
