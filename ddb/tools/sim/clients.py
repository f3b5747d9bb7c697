"""The simulated clients: what they ask, and how their calls travel over the simulated network.

A client uses the production retry logic (client/transport/failover.py). Its requests and replies are recorded in a
history, which verify/checker.py checks at the end. There are few keys, so that clients often use the same one. No value
is written twice, so that a read shows which write it saw.

Some clients have short timeouts, some use only the nodes that they were given, and some reads are stale.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from ddb import strict_json, wire
from ddb.client.transport.failover import Call
from ddb.client.transport.handshake import Handshake
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Answer, Exchange, Failed, Sleep, Steps
from ddb.errors import DdbError, OutcomeUnknown, Timeout
from ddb.protocol.host_port import parse_address
from ddb.tools.sim.host import Host, SimAlarm, SimLoop
from ddb.tools.verify import hostile_values
from ddb.tools.verify.history import Operation

Request = dict[str, Any]
STALE_SHARE: Final = 0.15  # the fraction of reads that ask for stale data


class Caller:
    """Sends one request at a time, over simulated connections."""

    def __init__(self, host: Host, cluster: ClusterView, rng: random.Random) -> None:
        self._host = host
        self._loop = SimLoop(host)
        self._cluster = cluster
        self._rng = rng
        self._links: dict[str, _Link] = {}
        self._steps: Steps[Request] | None = None
        self._done: Callable[[Request | DdbError], None] | None = None

    def call(
        self, request: Mapping[str, Any], at: str | None, timeout_s: float, done: Callable[[Request | DdbError], None]
    ) -> None:
        """Begin a call. `done` gets the reply or the error."""
        self._done = done
        self._steps = Call(self._cluster, request, at, timeout_s, self._host.now, self._rng).run()
        self._continue(None)

    def _continue(self, answer: Answer | None) -> None:
        """Pass `answer`, the result of the last step, to the retry logic. Then carry out the step that it asks for
        next: a pause, or a request to a node."""
        steps = self._steps
        done = self._done
        assert steps is not None and done is not None
        try:
            step = steps.send(None if answer is None else [answer])
        except StopIteration as end:
            done(end.value)
        except DdbError as error:
            done(error)
        else:
            if isinstance(step, Sleep):
                self._loop.call_later(step.seconds, lambda: self._continue(None))
                return
            link = self._links.get(step.address)
            if link is None or link.is_closed:
                link = self._links[step.address] = _Link(self._loop, self._cluster, step)
            link.ask(step, self._continue)


class _Link:
    """A simulated client's connection to a server, with one request in flight at a time.

    Unlike the real client, it asks for no heartbeats. Like it, it reads the node's clock with a ping, so that a write
    can carry a deadline on that clock.
    """

    def __init__(self, loop: SimLoop, cluster: ClusterView, step: Exchange) -> None:
        self.is_closed = False
        self._loop = loop
        self._handshake = Handshake(cluster, step.address)
        self._open = False
        self._sent = False
        self._step: Exchange | None = None  # the request that is waiting to be sent
        self._pinged_at: float | None = None  # when the ping was sent, while its reply is outstanding
        self._answer: Callable[[Answer], None] | None = None
        self._alarm: SimAlarm | None = None
        timeout_s = max(min(step.connect_s, step.deadline_at - loop.now()), 0.001)
        self._channel = loop.connect(parse_address(step.address), timeout_s)
        self._channel.on_open = self._opened
        self._channel.on_close = self._closed
        self._channel.on_payload = self._received

    def ask(self, step: Exchange, answer: Callable[[Answer], None]) -> None:
        """Send the request as soon as the connection is open. `answer` gets the reply."""
        self._answer = answer
        self._sent = False
        self._step = step
        self._alarm = self._loop.call_later(max(step.deadline_at - self._loop.now(), 0.0), self._late)
        if self._open:
            self._begin()

    def _opened(self) -> None:
        self._open = True
        self._begin()

    def _begin(self) -> None:
        if self._step is not None and self._step.expiry and self._handshake.questions(False, True, self._loop.now()):
            self._pinged_at = self._loop.now()
            self._channel.send(wire.frame(strict_json.encode({"op": "ping"})))
        else:
            self._send()

    def _send(self) -> None:
        if self._step is not None:
            (payload,) = self._handshake.with_deadline(self._step.payloads, self._step.expiry, self._loop.now())
            self._channel.send(wire.frame(payload))
            self._step = None
            self._sent = True

    def _received(self, payload: bytes) -> None:
        if self._pinged_at is None:
            self._deliver(payload)
        else:
            self._handshake.read_clock(strict_json.decode(payload), self._loop.now())
            self._pinged_at = None
            self._send()

    def _closed(self) -> None:
        self.is_closed = True
        self._deliver(Failed(self._channel.reason.lower(), sent=self._sent, connected=self._open))

    def _late(self) -> None:
        self.close()
        self._deliver(Failed("no answer in time", sent=self._sent, connected=self._open))

    def _deliver(self, answer: bytes | Failed) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        then = self._answer
        self._answer = None
        if then is not None:
            then(answer)

    def close(self) -> None:
        """Close the connection, without calling the `answer` callback of a pending request."""
        self.is_closed = True
        self._channel.on_close = None
        self._channel.close()


class Client:
    """Sends a request, waits for the reply, pauses, and so on until `stop`. `record` is called with each operation
    that has ended. `addresses` are those of the nodes."""

    def __init__(
        self,
        host: Host,
        addresses: list[str],
        keys: list[str],
        rng: random.Random,
        pace_s: float,
        record: Callable[[Operation], None],
    ) -> None:
        self.name = host.name
        self.stopped = False
        self.pending: Operation | None = None
        self._host = host
        self._addresses = addresses
        self._keys = keys
        self._rng = rng
        self._pace_s = pace_s
        self._record = record
        self._count = 0
        self._retries = rng.random() < 0.5
        # A sticky client discovers no other nodes, and sends half of its requests to a node that it picks at random.
        self._is_sticky = rng.random() < 0.3
        self._timeout_s = rng.choice([0.3, 1.0, 5.0])
        first = rng.sample(addresses, len(addresses))
        self._caller = Caller(host, ClusterView(first[:2], discover=not self._is_sticky), rng)
        self._loop = SimLoop(host)
        self._loop.call_later(rng.random() * pace_s, self._next)

    def stop(self) -> None:
        """Send no more requests."""
        self.stopped = True

    def _next(self) -> None:
        if not self.stopped:
            self._ask(self._request())

    def _ask(self, request: Request) -> None:
        at = self._rng.choice(self._addresses) if self._is_sticky and self._rng.random() < 0.5 else None
        operation = self.pending = Operation(self.name, request, self._host.clock.now)
        self._caller.call(request, at, self._timeout_s, lambda reply: self._ended(operation, reply))

    def _ended(self, operation: Operation, reply: Request | DdbError) -> None:
        self.pending = None
        result = {"ok": False, "error": reply.code} if isinstance(reply, DdbError) else reply
        self._record(Operation(self.name, operation.request, operation.called, self._host.clock.now, result))
        retry = self._retries and isinstance(reply, Timeout | OutcomeUnknown) and self._rng.random() < 0.7
        pause_s = self._rng.random() * 2 * self._pace_s
        if retry and not self.stopped:
            self._loop.call_later(pause_s / 4, lambda: self._ask(self._with_new_values(operation.request)))
        else:
            self._loop.call_later(pause_s, self._next)

    # --- requests

    def _with_new_values(self, request: Mapping[str, Any]) -> Request:
        """Copy `request` for a retry, with fresh values in its puts. So the checker can tell which attempt took
        effect."""
        retry = dict(request)
        if retry.get("op") == "put":
            retry["value"] = self._value()
        for part in ("then", "ops"):
            if part in retry:
                retry[part] = [self._with_new_values(each) for each in retry[part]]
        return retry

    def _value(self) -> Any:
        self._count += 1
        return hostile_values.marked(f"{self.name}.{self._count}", self._count)

    def _request(self) -> Request:
        rng = self._rng
        key = rng.choice(self._keys)
        draw = rng.random()
        if draw < 0.38:
            return self._reading(key)
        if draw < 0.68:
            return self._writing(key)
        if draw < 0.76:
            return {"op": "incr", "key": f"n{key}"}
        if draw < 0.84:
            return {"op": "put", "key": key, "value": self._value(), "if": self._condition(key)}
        if draw < 0.92:
            other = rng.choice(self._keys)
            return {
                "op": "txn",
                "if": [self._condition(key)],
                "then": [self._writing(key), {"op": "get", "key": other}],
                "else": [{"op": "get", "key": key}],
            }
        return {"op": "batch", "ops": [self._writing(k) for k in rng.sample(self._keys, min(2, len(self._keys)))]}

    def _reading(self, key: str) -> Request:
        rng = self._rng
        draw = rng.random()
        request: Request = {"op": "get", "key": key if draw < 0.8 else f"n{key}"}
        if draw > 0.95:
            request = {"op": "scan", "prefix": key}
        if rng.random() < STALE_SHARE:
            request["read"] = "stale"
        return request

    def _writing(self, key: str) -> Request:
        if self._rng.random() < 0.15:
            return {"op": "delete", "key": key}
        return {"op": "put", "key": key, "value": self._value()}

    def _condition(self, key: str) -> Request:
        if self._rng.random() < 0.5:
            return {"key": key, "exists": self._rng.random() < 0.5}
        return {"key": key, "version": self._rng.randrange(3)}
