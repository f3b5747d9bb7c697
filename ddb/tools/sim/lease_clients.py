"""Simulated clients with sessions and leases.

A client with a session resends a write under the same sequence number until it knows the outcome. The history records
all attempts as one operation, so the checker notices if the write was applied twice. Keys with a lease disappear by
themselves, so they are left out of that history. Instead, lease_invariants.py checks the leases, and a LeaseClient
reads some of its keys back.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from ddb.client.transport.servers import ClusterView
from ddb.errors import DdbError, OutcomeUnknown, SessionExpired, Timeout
from ddb.tools.sim.clients import Caller, Client, Request
from ddb.tools.sim.host import Host, SimLoop
from ddb.tools.sim.invariants import Violation
from ddb.tools.sim.lease_invariants import HELD, LeaseInvariants
from ddb.tools.verify import hostile_values
from ddb.tools.verify.history import Operation

TTLS_S: Final = (0.3, 0.7, 1.5, 4.0)
TRIES_MAX: Final = 8  # a session client gives up on a write after this many attempts
READS: Final = frozenset({"get", "scan", "count"})
INVALID: Final = ("bad_request", "too_large")  # errors that mean: the write was not done, and never will be
LEASED: Final = "~leased."  # the prefix of all keys that have a lease


class SessionClient(Client):
    """A client that writes in a session, and retries each write until it knows the outcome. It also sends some writes
    again on purpose, to test that the cluster applies them only once."""

    def __init__(
        self,
        host: Host,
        addresses: list[str],
        keys: list[str],
        rng: random.Random,
        pace_s: float,
        record: Callable[[Operation], None],
        invariants: LeaseInvariants,
    ) -> None:
        super().__init__(host, addresses, keys, rng, pace_s, record)
        self._retries = False  # `_answered` does the retrying, with the same sequence number
        self._is_sticky = False
        self._invariants = invariants
        self._session = 0
        self._seq = 0
        self._repeater = Caller(host, ClusterView(list(addresses), discover=False), rng)
        self._repeating = False

    def _next(self) -> None:
        if self.stopped:
            return
        if self._session:
            super()._next()
        else:
            self._caller.call({"op": "session_open"}, None, self._timeout_s, self._opened)

    def _opened(self, reply: Request | DdbError) -> None:
        if not isinstance(reply, DdbError):
            self._session = reply["client"]
            self._seq = 0
        self._loop.call_later(self._pace_s * self._rng.random(), self._next)

    def _ask(self, request: Request) -> None:
        if request["op"] in READS:
            super()._ask(request)
            return
        self._seq += 1
        numbered = {**request, "client": self._session, "seq": self._seq}
        operation = self.pending = Operation(self.name, numbered, self._host.clock.now)
        self._send(operation, 0)
        if self._rng.random() < 0.2:
            self._repeat(numbered)  # send a duplicate at the same time, to a random node

    def _send(self, operation: Operation, tries: int) -> None:
        at = self._rng.choice(self._addresses) if self._rng.random() < 0.5 else None
        self._caller.call(
            operation.request, at, self._timeout_s, lambda reply: self._answered(operation, tries + 1, reply)
        )

    def _answered(self, operation: Operation, tries: int, reply: Request | DdbError) -> None:
        if not isinstance(reply, DdbError):
            self._invariants.answered(operation.request, reply)
            if self._rng.random() < 0.3:
                self._repeat(operation.request)
        elif isinstance(reply, SessionExpired):
            self._session = 0
            reply = OutcomeUnknown("An earlier attempt may have succeeded.")
        elif reply.code not in INVALID:
            if tries < (2 if self.stopped else TRIES_MAX):
                self._loop.call_later(self._rng.random() * self._pace_s, lambda: self._send(operation, tries))
                return
            reply = OutcomeUnknown("An earlier attempt may have succeeded.")
        self._ended(operation, reply)

    def _repeat(self, request: Mapping[str, Any]) -> None:
        """Send a write again with the same sequence number, to a random node. The cluster must apply it only once."""
        if not self._repeating and not self.stopped:
            self._repeating = True
            at = self._rng.choice(self._addresses)
            self._repeater.call(request, at, 1.0, lambda reply: self._repeated(request, reply))

    def _repeated(self, request: Mapping[str, Any], reply: Request | DdbError) -> None:
        self._repeating = False
        if not isinstance(reply, DdbError):
            self._invariants.answered(request, reply)


class LeaseClient:
    """A client that attaches keys to a lease, keeps it alive for a while, and then revokes it or falls silent."""

    def __init__(self, host: Host, addresses: list[str], rng: random.Random, invariants: LeaseInvariants) -> None:
        self.name = host.name
        self.stopped = False
        self._host = host
        self._addresses = addresses
        self._rng = rng
        self._invariants = invariants
        self._is_sticky = rng.random() < 0.5  # whether it keeps using the node that answered last
        self._served_by: str | None = None
        self._caller = Caller(host, ClusterView(list(addresses), discover=rng.random() < 0.5), rng)
        self._loop = SimLoop(host)
        self._lease = 0
        self._ttl_s = 0.0
        self._left = 0  # how many more keep-alives it will send for this lease
        self._count = 0
        self._own: Request | None = None  # its latest successful put of a key that nobody else writes
        self._seen: Request | None = None  # the reply to a get of that key since the last keep-alive
        self._loop.call_later(rng.random(), self._grant)

    def stop(self) -> None:
        """Send no more requests, so that the lease runs out."""
        self.stopped = True

    def _call(self, request: Request, done: Callable[[Request | DdbError, float], None]) -> None:
        asked = self._host.clock.now
        at = self._served_by if self._is_sticky else None
        if at is None and self._rng.random() < 0.6:
            at = self._rng.choice(self._addresses)

        def answered(reply: Request | DdbError) -> None:
            self._served_by = None if isinstance(reply, DdbError) else at
            if not self.stopped:
                done(reply, asked)

        self._caller.call(request, at, 1.0, answered)

    def _soon(self, fn: Callable[[], None], within_s: float = 0.3) -> None:
        self._loop.call_later(self._rng.random() * within_s, fn)

    def _grant(self) -> None:
        if not self.stopped:
            self._ttl_s = self._rng.choice(TTLS_S)
            self._left = self._rng.randrange(12)
            self._call({"op": "lease_grant", "ttl": self._ttl_s}, self._granted)

    def _granted(self, reply: Request | DdbError, asked: float) -> None:
        if isinstance(reply, DdbError):
            self._soon(self._grant)
        else:
            self._lease = reply["lease"]
            self._own = None
            self._seen = None
            self._attach()

    def _attach(self) -> None:
        """Attach keys to the lease with a put, a conditional put, a batch or a transaction, chosen at random."""
        self._count += 1
        rng = self._rng
        lease = self._lease
        keys = rng.sample([f"{LEASED}{self.name}.{n}" for n in range(4)], 2)
        value = hostile_values.marked("v", self._count)
        puts: list[Request] = [{"op": "put", "key": key, "value": value, "lease": lease} for key in keys]
        draw = rng.random()
        if draw < 0.25:
            request = {**puts[0], "key": f"{LEASED}{self.name}.own{self._count}"}
        elif draw < 0.45:
            request = {**puts[0], "if": {"version": rng.randrange(2)}}
        elif draw < 0.6:
            request = {"op": "batch", "ops": [*puts, {"op": "put", "key": f"~free.{self.name}", "value": value}]}
        elif draw < 0.8:
            request = {"op": "txn", "if": [{"key": keys[0], "exists": False}], "then": puts, "else": puts[1:]}
        else:  # the incr of a value that is no number fails, so the whole transaction must leave no trace
            delete = {"op": "delete", "key": keys[1]}
            incr = {"op": "incr", "key": keys[0]}
            request = {"op": "txn", "then": [*puts, delete, incr]}

        def attached(reply: Request | DdbError, asked: float) -> None:
            if draw < 0.25 and not isinstance(reply, DdbError):
                self._own = request
                self._seen = None
            self._soon(self._keep)

        self._call(request, attached)

    def _keep(self) -> None:
        if self.stopped:
            return
        if self._left > 0:
            self._left -= 1
            self._call({"op": "lease_keepalive", "lease": self._lease}, self._kept)
        elif self._rng.random() < 0.3:
            self._call({"op": "lease_revoke", "lease": self._lease}, lambda reply, asked: self._soon(self._grant))
        else:
            self._soon(self._grant, 2 * self._ttl_s)

    def _kept(self, reply: Request | DdbError, asked: float) -> None:
        if not isinstance(reply, DdbError):
            self._invariants.kept_alive(self._lease, asked)
            if self._own is not None and self._seen is not None and self._seen.get("value") != self._own["value"]:
                raise Violation(HELD, self.name, f"after {self._own}, a get was answered with {self._seen}")
            self._seen = None
        elif not isinstance(reply, Timeout) and reply.fields.get("lease") == self._lease:
            self._soon(self._grant)
            return
        if self._rng.random() < 0.2:
            self._attach()
        elif self._own is not None and self._rng.random() < 0.5:
            self._call({"op": "get", "key": self._own["key"]}, self._read_back)
        else:
            self._loop.call_later(self._ttl_s * self._rng.choice([0.2, 0.4, 0.8]), self._keep)

    def _read_back(self, reply: Request | DdbError, asked: float) -> None:
        # A missing key is a violation only if the lease was still alive. So `_kept` judges this reply after the next
        # keep-alive.
        self._seen = None if isinstance(reply, DdbError) else reply
        self._soon(self._keep)
