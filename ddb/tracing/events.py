"""The cluster's recent events, in memory. event_monitor.py records them, and timeline.py explains them.

Members send each other all the events that they know, so the record survives as long as one of them keeps running.

Hosts' clocks may differ, and a message may wait for hours in a frozen member's socket. So the sender first reads the
receiver's clock in a quick round trip, and converts each event's time to that clock.

Invariant: no decision of the cluster depends on an event.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, NamedTuple

from ddb import strict_json
from ddb.errors import BadRequest
from ddb.net.calls import Calls
from ddb.protocol.waiter import Continuation, Waiter

SHARE_OP: Final = "share_events"  # only members can send this
EVENTS_MAX: Final = 1000  # an election takes about ten
PER_MESSAGE_MAX: Final = 50
RETRY_TIMEOUTS: Final = 3
CLOCK_VALID_S: Final = 60.0  # clocks drift apart, so an older reading is not used


class Event(NamedTuple):
    """Something that happened to the member whose id is `member`, at the time `at` on this node's monotonic clock.

    kind         the member
    started      started with the data of an earlier run
    elected      became the leader of `term`
    led          is in contact with the `leader` of `term`, or with a majority if it leads
    lost         lost that contact; `detail` says how
    no_majority  can't hold an election; `detail` names the voters that didn't respond
    responding   responds to the leader
    silent       stopped responding to the leader
    stopping     is shutting down
    membership   joined or left, or gained or lost its vote; `detail` is the sentence
    """

    at: float = 0.0
    kind: str = ""
    member: str = ""
    name: str = ""
    detail: str = ""
    term: int = 0
    leader: str = ""  # a name
    voters: int = 0  # how many voters there are, or 0 if the member is not one of them
    # The term and timestamp of the last entry in the member's log, or of the last one before it was `elected`.
    log_term: int = 0
    log_ms: int = 0


@dataclass
class _Peer:
    unsent: set[str]  # the ids of the events that it has not acknowledged
    ahead_s: float = 0.0  # how far its clock is ahead of this node's
    measured_at: float = float("-inf")
    in_flight: Continuation | None = None


class RecentEvents:
    """The latest EVENTS_MAX events. `run_id` must differ at each start, and a round trip is slow after `timeout_s`."""

    def __init__(self, run_id: int, calls: Calls, now: Callable[[], float], timeout_s: float) -> None:
        self._ids = (f"{run_id:x}.{number}" for number in count())
        self._calls = calls
        self._now = now
        self._timeout_s = timeout_s
        self._events: dict[str, Event] = {}
        self._peers: dict[str, _Peer] = {}

    def in_order(self) -> list[Event]:
        return sorted(self._events.values(), key=lambda event: event.at)

    def add(self, event: Event) -> None:
        self._keep({next(self._ids): event})

    def _keep(self, events: dict[str, Event]) -> None:
        new = {id: event for id, event in events.items() if id not in self._events}
        self._events |= new
        dropped = sorted(self._events, key=lambda id: self._events[id].at)[:-EVENTS_MAX]
        for id in dropped:
            del self._events[id]
        for peer in self._peers.values():
            peer.unsent.update(new)
            peer.unsent.difference_update(dropped)

    def receive(self, request: dict[str, Any], waiter: Waiter) -> None:
        """Keep the events that another member has sent, and reply with this node's clock."""
        try:
            events = {id: _decoded(fields) for id, fields in request["events"].items()}
        except AttributeError, KeyError, TypeError, ValueError, OverflowError:
            raise BadRequest("The events are malformed.") from None
        self._keep(events)
        waiter.reply(strict_json.encode({"ok": True, "clock": self._now()}))

    def share(self, members: Collection[str]) -> None:
        """Send the connected `members` the next events that they may lack."""
        for member in members:
            if member not in self._peers:
                self._peers[member] = _Peer(set(self._events))
            peer = self._peers[member]
            if peer.unsent and (peer.in_flight is None or peer.in_flight.done):
                self._send(member, peer)

    def _send(self, member: str, peer: _Peer) -> None:
        sent_at = self._now()
        events = {}
        if sent_at - peer.measured_at < CLOCK_VALID_S:
            for id in sorted(peer.unsent, key=self._events.__getitem__)[-PER_MESSAGE_MAX:]:  # the newest go first
                event = self._events[id]
                events[id] = event._replace(at=event.at + peer.ahead_s)._asdict()

        def answered(body: bytes) -> None:
            clock = strict_json.decode_trusted(body).get("clock")
            now = self._now()
            if type(clock) is not float:  # the member is shutting down
                peer.unsent.clear()
            elif events:
                peer.unsent.difference_update(events)
            elif now - sent_at < self._timeout_s:
                peer.ahead_s, peer.measured_at = clock - (sent_at + now) / 2, now

        peer.in_flight = Continuation(sent_at + RETRY_TIMEOUTS * self._timeout_s, answered)
        self._calls.ask(member, {"op": SHARE_OP, "events": events}, 0, peer.in_flight)

    def disconnected(self, member: str) -> None:
        """Send `member` all events again when it returns, because it may have restarted."""
        self._peers.pop(member, None)


def _decoded(fields: dict[str, Any]) -> Event:
    """Ignores the fields that a later version may add."""
    return Event(*(type(empty)(fields[name]) for name, empty in Event._field_defaults.items()))
