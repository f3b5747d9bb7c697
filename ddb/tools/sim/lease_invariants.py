"""The invariants of sessions and leases, which are checked after every entry that a member applies.

Clients rarely notice that a write was applied twice. So these checks compare the replies that all members compute, even
those that no client receives.

A lease must not end early. The checks record when each successful keep-alive was sent, and compare the lease's end with
that. A leader measures time on its own monotonic clock, which the simulator lets run up to 3 % fast and jump forward.
So a lease may end that much before its ttl, but no earlier.

A lease must not end late either, however often the leader changes. Only time in which a leader could have ended it
counts. For each term, that time runs up to the last moment when the leader had applied its whole log and was free to
propose, provided that an entry which it proposed after that moment was committed. Its pauses don't count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from zlib import crc32

from ddb import strict_json
from ddb.engine import lease_expiry
from ddb.errors import CorruptStore
from ddb.node import Node
from ddb.protocol.codec import decode_batch
from ddb.protocol.grammar import Command
from ddb.protocol.messages import Batch
from ddb.state.kv import StateMachine
from ddb.tools.sim.host import Host
from ddb.tools.sim.invariants import Violation
from ddb.tracing.observer import Observer, hook

ONCE: Final = "a write of a session is applied once (dissertation §6.3)"
SAME_REPLY: Final = "all replies to one write are the same (dissertation §6.3)"
NOT_EARLY: Final = "a lease lives for its ttl after the last keep-alive that was answered (engine/lease_expiry.py)"
NOT_LATE: Final = "a lease without keep-alives ends after about twice its ttl with a leader (engine/lease_expiry.py)"
COUNTED: Final = "a keep-alive that is answered counts with the current leader (dissertation §6.4)"
BY_LOG: Final = "sessions are used and leases end by entries of the log (state/leases.py)"
COVERED: Final = "the digest covers all rows, sessions and leases (state/system_records.py)"
ENDS: Final = "a lease ends when nobody keeps it alive, and its keys with it (engine/lease_expiry.py)"
HELD: Final = "a key stays as it is while its lease is alive (state/leases.py)"
# A host's clock runs at most this many times as fast as simulated time.
RATE_MAX: Final = 1.03
EPSILON_S: Final = 1e-6
# Each change of leader may delay a lease's end by this much. The old leader's time since it last logged the lease clock
# is lost (lease_expiry.STEP_MIN_S), and so is one tick.
TERM_LOSS_S: Final = 0.5
# A lease without keep-alives must end within twice its ttl plus this time, counting only time with a leader.
LATE_S: Final = 2.0


@dataclass(slots=True)
class _Lease:
    """A live lease. Its ttl counts from the simulated time `since` at the earliest. `jumped_s` is the sum of all
    forward jumps of the hosts' clocks up to that time. Only later jumps may shorten the lease."""

    ttl_s: float
    since: float
    jumped_s: float


class LeaseInvariants(Observer):
    """Checks on all nodes that a session's write is applied once, and that leases end neither early nor late. `now()`
    is the simulated time, which no program sees."""

    def __init__(self, count: Callable[[str], None], now: Callable[[], float], hosts: Mapping[str, Host]) -> None:
        self.leases: dict[int, _Lease] = {}
        self._count = count
        self._now = now
        self._hosts = hosts
        self._last = 0  # the highest index that was applied
        self._replies: dict[int, list[bytes]] = {}  # first index of a batch -> the replies to its entries
        self._first_replies: dict[tuple[int, int], bytes] = {}  # (session, seq) -> the reply to the write
        self._ended: dict[int, tuple[float, _Lease]] = {}  # lease -> when it expired, and its last state
        self._leads_since: list[tuple[float, int]] = []  # (time, term): when each leader began to time the leases
        # Term -> the last time when its leader had applied its whole log, and was free to propose.
        self._able_at: dict[int, float] = {}
        # For each proposed batch, by (term, first index): the leader's `_able_at` when it proposed the batch.
        self._proposed: dict[tuple[int, int], float] = {}
        # For each term, the time until which its leader could surely have ended a lease. This is the `_proposed` time
        # of its last committed batch.
        self._led_until: dict[int, float] = {}
        self._pauses: list[tuple[float, float]] = []  # when a leader's pause ended, and how much of it does not count
        self._renewed: dict[int, list[tuple[float, int, float]]] = {}
        """For each lease, its keep-alives: the time, the leader's term, and the sum of all clock jumps until then."""

    def watch(self, node: Node) -> None:
        """Hook into `node`, to record when it begins to time leases as leader, renews one, and proposes entries."""
        expiry = node.engine.lease_expiry
        replica = node.engine.replica
        raft = replica.raft
        was_idle = False
        ticked_at = self._now()

        def beginning(term: int, now: float) -> None:
            self._leads_since.append((self._now(), term))

        def renewed(ttl_ms: int, lease: int, now: float) -> None:
            self._renewed.setdefault(lease, []).append((self._now(), raft.term, self._jumped_s()))

        def ticked(_: None, now: float) -> None:
            if was_idle and expiry.leads(now) and expiry.may_propose(now):
                self._able_at[raft.term] = self._now()

        def ticking(now: float) -> None:
            nonlocal was_idle, ticked_at
            if replica.state.is_leader and (paused_s := self._now() - ticked_at - lease_expiry.LATE_S) > 0:
                self._pauses.append((self._now(), paused_s))
            ticked_at = self._now()
            was_idle = replica.machine.applied == raft.log.last_index

        def proposed(batch: Batch, *_: object) -> None:
            self._proposed[batch.term, batch.first] = self._able_at.get(batch.term, 0.0)

        hook(expiry, "_begin", before=beginning)
        hook(expiry, "keep_alive", after=renewed)
        hook(expiry, "tick", before=ticking, after=ticked)
        hook(raft, "propose", after=proposed)

    def check_digest(self, host: str, node: Node) -> None:
        """Recompute the digest of `node` from its rows, and raise a Violation if the node's running digest differs."""
        table = node.engine.replica.machine.table
        if node.engine.replica.state.corrupt:
            return
        try:
            rows = [
                b"%b\n%b\n%d %d %d%b" % (key.encode(), value, rev, created, version, b" %d" % ends if ends else b"")
                for key, (value, rev, created, version, _, ends) in table.rows()
            ]
        except CorruptStore:
            return  # the node will detect the damage by itself
        records = [b"%b\n%b" % (name.encode(), value) for name, value in table.system_records.by_name.items()]
        digest = sum(crc32(text) ** 2 for text in rows + records) % 2**64
        if digest != table.digest:
            raise Violation(COVERED, host, f"the digest is {digest:016x}, and {node!r} says {table.digest:016x}")

    # --- replies that clients receive

    def answered(self, request: Mapping[str, Any], reply: Mapping[str, Any]) -> None:
        """Check the successful `reply` that a client got for its session write `request`. It must equal the reply that
        the members computed when they first applied that write."""
        first = self._first_replies.get((request["client"], request["seq"]))
        fields = {name: value for name, value in reply.items() if name not in ("leader", "id")}
        if first is None:
            raise Violation(BY_LOG, "a client", f"{dict(request)!r} is answered with {fields!r}, and was never applied")
        if strict_json.encode(fields) != strict_json.encode(strict_json.decode(first)):
            raise Violation(SAME_REPLY, "a client", f"{dict(request)!r}: {fields!r}, and the first reply was {first!r}")

    def kept_alive(self, lease: int, asked: float) -> None:
        """Record a successful keep-alive for `lease` that a client sent at the time `asked`. Raises a Violation if no
        current leader renewed the lease after that time, or if the lease has ended too soon after it."""
        self._count("lease kept alive")
        current = max((term for at, term in self._leads_since if at < asked), default=0)
        renewed = self._renewed.get(lease, [])
        jumped_s = next((jumped_s for at, term, jumped_s in renewed if at >= asked and term >= current), None)
        if jumped_s is None:
            evidence = f"lease {lease}, asked for at {asked:.6f}, when term {current} counted: {renewed[-3:]}"
            raise Violation(COUNTED, "a client", evidence)
        if lease in self._ended:
            ended, known = self._ended[lease]
            self._check_end("a client", lease, known, max(asked, known.since), ended)
        live = self.leases.get(lease)
        if live is not None and asked > live.since:
            live.since = asked
            live.jumped_s = jumped_s  # a clock may have jumped before the answer arrived

    # --- what members apply

    def applied(self, machine: StateMachine, batch: Batch, replies: list[bytes]) -> None:
        if batch.config is not None:
            return
        first = self._replies.setdefault(batch.first, replies)
        if first != replies:
            found, other = next(both for both in zip(replies, first, strict=True) if both[0] != both[1])
            raise Violation(SAME_REPLY, "a member", f"{batch!r}: {found!r}, elsewhere {other!r}")
        if batch.first > self._last:
            self._last = batch.last
            commands = batch.commands or decode_batch(batch.data).commands or []
            for rev, (command, reply) in enumerate(zip(commands, replies, strict=True), batch.first):
                self._apply(rev, command, reply)
            if set(machine.leases.ttl_ms) != set(self.leases):
                evidence = f"it knows the leases {sorted(machine.leases.ttl_ms)}, and the log {sorted(self.leases)}"
                raise Violation(BY_LOG, "a member", evidence)
            self._led_until[batch.term] = self._proposed.pop((batch.term, batch.first), 0.0)
            for lease, known in self.leases.items():
                self._check_not_late(lease, known)

    def _check_not_late(self, lease: int, known: _Lease) -> None:
        renewed = self._renewed.get(lease)  # includes keep-alives whose replies never reached the client
        since = renewed[-1][0] if renewed else known.since
        most_s = 2 * known.ttl_s + LATE_S
        if self._now() - since > most_s:
            spans_s = [self._led_until.get(term, 0.0) - max(began, since) for began, term in self._leads_since]
            led_s = sum(max(0.0, span_s - TERM_LOSS_S) for span_s in spans_s)
            led_s -= sum(min(paused_s, at - since) for at, paused_s in self._pauses if at > since)
            if led_s > most_s:
                evidence = (
                    f"lease {lease} of {known.ttl_s:g} s lives, though leaders had {led_s:.3f} s since {since:.6f}"
                )
                raise Violation(NOT_LATE, "a member", evidence)

    def _apply(self, rev: int, command: Command, reply: bytes) -> None:
        op = command[0]
        ok = reply.startswith(b'{"ok":true')
        if op in ("level", "timed"):
            self._apply(rev, command[2], reply)
        elif op == "as":  # a user's write, whose inner command runs only if the user has the right
            if ok or b'"forbidden"' not in reply[:50]:
                self._apply(rev, command[2], reply)
        elif op == "once":
            _, session, seq, *_after, inner = command
            if not ok and b'"session_expired"' in reply[:50]:
                self._count("write of a forgotten session refused")
            elif not ok and b'"overloaded"' in reply[:50] and (session, seq) not in self._first_replies:
                self._count("write of a session refused for now")
            elif (session, seq) not in self._first_replies:
                self._first_replies[session, seq] = reply
                self._apply(rev, inner, reply)
            else:
                self._count("write of a session repeated")
                if self._first_replies[session, seq] != reply:
                    first = self._first_replies[session, seq]
                    raise Violation(ONCE, "a member", f"{command!r} at {rev}: {reply!r}, and first {first!r}")
        elif op == "session_expire" and ok and strict_json.decode(reply)["expired"]:
            self._count("session expired")
        elif op == "lease_grant" and ok:
            self.leases[rev] = _Lease(command[1] / 1000, self._now(), self._jumped_s())
        elif op == "lease_revoke" and ok:
            del self.leases[command[1]]
            self._count("lease revoked")
        elif op == "lease_time":
            for event, leases in (("lease overdue", command[2]), ("overdue lease renewed", command[3])):
                if leases:
                    self._count(event)
        elif op == "lease_expire":
            self._expire(command[1])

    def _expire(self, leases: Iterable[int]) -> None:
        now = self._now()
        for lease in leases:
            if lease in self.leases:
                known = self.leases.pop(lease)
                self._check_end("a member", lease, known, known.since, now)
                self._ended[lease] = (now, known)
                self._count("lease expired")

    def _check_end(self, host: str, lease: int, known: _Lease, since: float, ended: float) -> None:
        lived_s = ended - since
        least_s = known.ttl_s / RATE_MAX - (self._jumped_s() - known.jumped_s)
        if lived_s < least_s - EPSILON_S:
            evidence = f"lease {lease} of {known.ttl_s:g} s ended {lived_s:.6f} s after {since:.6f}"
            raise Violation(NOT_EARLY, host, evidence)

    def _jumped_s(self) -> float:
        """The sum of the forward jumps of all hosts' clocks so far."""
        return sum(host.jumped_s for host in self._hosts.values())
