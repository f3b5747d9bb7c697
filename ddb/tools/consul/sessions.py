"""Sessions: they hold locks, and end when they are destroyed or not renewed in time.

A ddb lease can only delete keys, but the end of a session may have to modify the keys that it has locked. So the lease
deletes only `alive/ID`. Every gateway watches for that deletion, and the first to react releases
the session's locks.

Invariants:
- A session lasts at least twice its TTL after the last renewal, as in Consul. Patroni depends on the factor.
- The first step of ending a session deletes `alive/ID`, and the last one `session/ID`. So any gateway can finish the
  work of one that was killed.
- A key's *lock delay*, in which nobody may lock it, begins in the transaction that releases the key. If the cluster has
  no lease left to time the delay, the key stays locked for that long instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import random
import uuid
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any, Final

from ddb.aio import Attempt, BadRequest, Client, DdbError, Event, Forbidden, Item, Overloaded
from ddb.net.http import HttpError
from ddb.tools.consul.formats import SECOND_NS, Fields, duration_ns, json_of
from ddb.tools.consul.layout import ALIVE, SESSION, Entry, delay_of, marks_of
from ddb.tools.consul.verbs import Entries

log = logging.getLogger(__name__)

TTL_MAX_S: Final = 24 * 3600
DELAY_DEFAULT_S: Final = 15
# A lock delay up to this long counts as none. Patroni asks for 1 ms, because Consul takes 0 to mean the default.
DELAY_MIN_S: Final = 0.001
DELAY_MAX_S: Final = 60.0
NODE_CHECK: Final = "serfHealth"
# The most locks that one transaction releases. A ddb session stores the reply to each write, and a cluster that was not
# upgraded allows only small ones there.
STEP_KEYS_MAX: Final = 200
# A transaction that releases locks takes on no more once the values of their keys add up to this size.
STEP_BYTES_MAX: Final = 2 << 20
# Locked keys are read this many at a time, so that large values can't take a transaction far beyond STEP_BYTES_MAX.
READS_MAX: Final = 8
CHOICE_MAX: Final = 256  # the reaper picks the next session at random among this many of the latest to expire
SWEEP_EVERY_S: Final = 60.0
RETRY_S: Final = 1.0


def read_settings(body: bytes, node: str, ttl_min_s: float) -> dict[str, Any]:
    """The settings of the session that `body` asks for, as Consul shows them. Raises HttpError if they are invalid."""
    try:
        fields = Fields(json_of(body) if body else None)
        checks = [*fields.listed("Checks"), *fields.listed("NodeChecks")]
        checks += [Fields(check).get("ID", "") for check in fields.listed("ServiceChecks")]
        has_default_check = fields.given.keys().isdisjoint(("checks", "nodechecks"))
        settings = {
            "Name": fields.get("Name", ""),
            "Node": fields.get("Node", node),
            "LockDelay": _lock_delay_ns(fields.given.get("lockdelay")),
            "Behavior": fields.get("Behavior", "") or "release",
            "TTL": fields.get("TTL", ""),
            "NodeChecks": [NODE_CHECK] if has_default_check or checks else [],
            "ServiceChecks": None,
        }
    except ValueError as error:
        raise HttpError(400, f"Request decode failed: {error}") from None
    _check(settings, node, ttl_min_s)
    for check in checks:
        if check != NODE_CHECK:
            raise HttpError(500, f"Missing check '{check}' registration")
    return settings


def _lock_delay_ns(given: Any) -> int:
    if given is None:
        return DELAY_DEFAULT_S * SECOND_NS
    delay_ns = duration_ns(given) if isinstance(given, str) else given
    if type(delay_ns) not in (int, float) or abs(delay_ns) >= 1 << 63:
        raise ValueError("LockDelay must be a duration or a number")
    delay_ns = max(int(delay_ns), 0)
    return delay_ns * SECOND_NS if delay_ns < 1000 else delay_ns  # Consul takes small numbers for seconds


def _check(settings: dict[str, Any], node: str, ttl_min_s: float) -> None:
    if not settings["Node"]:
        raise HttpError(500, "Must provide Node")
    if settings["Behavior"] not in ("release", "delete"):
        raise HttpError(500, f"Invalid Behavior setting '{settings['Behavior']}'")
    try:
        ttl_ns = duration_ns(settings["TTL"] or "0")
    except ValueError as error:
        raise HttpError(500, f"Session TTL '{settings['TTL']}' invalid: {error}") from None
    if ttl_ns and not ttl_min_s <= ttl_ns / SECOND_NS <= TTL_MAX_S:
        raise HttpError(500, f"Invalid Session TTL '{ttl_ns}', must be between [{ttl_min_s:g}s=24h0m0s]")
    if settings["Node"].lower() != node.lower():
        raise HttpError(500, "Missing node registration")


def is_session(item: Item) -> bool:
    """Whether `item`, a key under `consul/session/`, holds a session's settings. Other keys there are ignored."""
    match item.value:
        case {"Node": str(), "LockDelay": int(), "Behavior": str()}:
            return True
    return False


@dataclass(frozen=True, slots=True)
class Step:
    """The result of one of the transactions that end a session. `delay_lease` is the lease that times the lock delay of
    the keys that it has released."""

    is_last: bool
    delay_lease: int | None


class Sessions:
    """Creates, renews and ends sessions. All methods raise a DdbError if the cluster does not answer."""

    def __init__(self, db: Client) -> None:
        self._db = db
        # A lock delay is normally timed by a lease. If the cluster had no lease left, this records when the session
        # ended, so that this process can time the delay itself.
        self._ended_at: dict[str, float] = {}

    async def create(self, settings: dict[str, Any]) -> str:
        """Create a session, and return its id."""
        session = str(uuid.uuid4())
        ttl_s = duration_ns(settings["TTL"] or "0") / SECOND_NS
        lease = await self._lease(2 * ttl_s) if ttl_s else None

        async def write(tx: Attempt) -> None:
            tx.put(ALIVE + session, lease, lease=lease)
            tx.put(SESSION + session, settings)

        await self._db.transact(write)
        return session

    async def renew(self, session: str) -> Item | None:
        """Restart the TTL of `session`, and return its item. Returns None if it has ended."""
        alive, item = await asyncio.gather(self._db.get(ALIVE + session), self._db.get(SESSION + session))
        if alive is not None and (alive.value is None or await self._keep_alive(alive)):
            return item
        await self.end(session)  # so that the caller never finds a lock that this session still holds
        return None

    async def _keep_alive(self, alive: Item) -> bool:
        with contextlib.suppress(BadRequest):
            await self._db.lease_keepalive(alive.value)
            return True
        with contextlib.suppress(BadRequest):
            await self._db.call({"op": "lease_list", "lease": alive.value})
            return False  # the lease has run out, and the leader is about to delete it
        if await self._db.get(alive.key) is not None:  # the lease exists, but the cluster hides it from this user
            raise Forbidden(
                "A gateway of another ddb user created this session. Give all gateways the same credentials."
            )
        return False

    async def end(self, session: str) -> None:
        """End `session` if it exists, and release or delete the keys that it has locked."""
        alive, item = await asyncio.gather(self._db.get(ALIVE + session), self._db.get(SESSION + session))
        if item is not None and is_session(item):
            await self._release_all(session, item.value)
            if alive is not None and alive.value is not None:
                # A failure is harmless: the lease has no keys left, and will expire.
                with contextlib.suppress(DdbError):
                    await self._db.lease_revoke(alive.value)
        self._ended_at.pop(session, None)

    async def _release_all(self, session: str, settings: dict[str, Any]) -> None:
        delay_s = min(settings["LockDelay"] / SECOND_NS, DELAY_MAX_S)
        if monotonic() - self._ended_at.get(session, math.inf) >= delay_s:
            delay_s = 0.0
        step = Step(False, None)
        while not step.is_last:
            try:
                step = await self._db.transact(partial(self._step, session, settings["Behavior"], delay_s))
            except Overloaded:
                # The cluster may have run out of leases, and the lock delay needs one. So mark the session as ended,
                # but keep its locks. A retry after the delay has passed can release them without a lease.
                await self._db.delete(ALIVE + session)
                self._ended_at.setdefault(session, monotonic())
                raise
            except BadRequest as error:
                if "lease" not in error.fields:
                    raise
                delay_s *= 2  # the delay's lease expired before the commit, so retry with a longer one
            else:
                if step.delay_lease is not None:  # renew the lease, so that the delay counts from the commit
                    with contextlib.suppress(DdbError):
                        await self._db.lease_keepalive(step.delay_lease)

    async def _lease(self, ttl_s: float) -> int:
        """Grant a lease, and return its id."""
        try:
            return (await self._db.lease(ttl_s)).id
        except Overloaded as error:
            raise Overloaded(f"A session's TTL and its lock delay each need a lease of ddb. {error.message}") from None

    async def _step(self, session: str, behavior: str, delay_s: float, tx: Attempt) -> Step:
        """Release as many locks of `session` as fit into one transaction."""
        prefix = marks_of(session)
        page = await self._db.scan(prefix, limit=STEP_KEYS_MAX, keys_only=True)
        # The last step lists the session's locks within the transaction. If the session takes another lock meanwhile,
        # the commit then fails and is retried, so no lock is left behind.
        marks = [item.key for item in page] if page.more else [mark async for mark, _ in tx.items(prefix)]
        entries = Entries(tx)
        released: list[Entry] = []
        size = 0
        # Limit the time for reading. With long round trips, the reads could otherwise use up the transaction's timeout.
        stop_at = monotonic() + self._db.timeout_s / 4
        while marks and size < STEP_BYTES_MAX and monotonic() < stop_at:
            some, marks = marks[:READS_MAX], marks[READS_MAX:]
            for mark in some:
                tx.delete(mark)
            found = await asyncio.gather(*(entries.get(mark.removeprefix(prefix)) for mark in some))
            size += sum(len(entry.value) for entry in found if entry)
            released += [entry for entry in found if entry and entry.session == session]
        for entry in released:
            if behavior == "delete":
                entries.delete(entry)
            else:
                entries.put(entry, replace(entry, session=""))
        await entries.save()
        lease = None
        if released and delay_s > DELAY_MIN_S:
            lease = await self._lease(delay_s)
            for entry in released:
                tx.put(delay_of(entry.key), entry.key, lease=lease)
        is_last = not marks and not page.more
        tx.delete(ALIVE + session)
        if is_last:
            tx.delete(SESSION + session)
        return Step(is_last, lease)


class Reaper:
    """Ends the sessions whose `alive/` key is gone."""

    def __init__(self, db: Client, sessions: Sessions) -> None:
        self._db = db
        self._sessions = sessions
        self._expired: dict[str, None] = {}  # oldest first
        self._has_work = asyncio.Event()
        self._must_sweep = asyncio.Event()

    def note(self, event: Event) -> None:
        """Handle an event of the watch: if it deletes a session's `alive/` key, queue that session to be ended."""
        if event.kind == "delete" and event.key.startswith(ALIVE):
            self._expired[event.key.removeprefix(ALIVE)] = None
            self._has_work.set()

    def sweep_soon(self) -> None:
        """Make `sweep` check all sessions at once, because the watch may have missed changes."""
        self._must_sweep.set()

    async def reap(self) -> None:
        """End one expired session after another. Several tasks may run this. Never returns."""
        while True:
            while not self._expired:
                self._has_work.clear()
                await self._has_work.wait()
            # Pick at random among the sessions that expired last. So a fresh one does not wait behind a backlog, and
            # several gateways rarely work on the same one.
            session = random.choice(list(itertools.islice(reversed(self._expired), CHOICE_MAX)))
            del self._expired[session]
            try:
                await self._sessions.end(session)
            except DdbError as error:
                log.warning("Failed to release the locks of expired session %s; retrying. %s", session, error.message)
                await asyncio.sleep(RETRY_S)
                self._expired[session] = None

    async def sweep(self) -> None:
        """Periodically search for sessions without an `alive/` key that the watch did not report, such as those from an
        import. Never returns."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SWEEP_EVERY_S):
                    await self._must_sweep.wait()
            self._must_sweep.clear()
            try:
                # List the sessions first and the `alive/` keys second. Otherwise a session that is created in between
                # would look expired.
                known = {key.removeprefix(SESSION) async for key in self._db.keys(SESSION)}
                alive = {key.removeprefix(ALIVE) async for key in self._db.keys(ALIVE)}
            except DdbError:
                await asyncio.sleep(RETRY_S)
                self.sweep_soon()
            else:
                self._expired |= dict.fromkeys(known - alive)
                self._has_work.set()
