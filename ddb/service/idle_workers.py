"""Tells the workers that wait for a queue, one at a time, that it has a free item.

If a new item woke 200 idle workers, each would log a take, and 199 would get nothing. So a node calls one worker
whenever another item is the first free one. That worker may hang. So while the same item stays free, the node calls
twice as many after each PATIENCE_S.

A call is only a hint. The take decides who gets the item.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from ddb.net.streams import Event, Stream
from ddb.protocol.queue_keys import ItemKey
from ddb.state.queues import Queues
from ddb.strict_json import encode

PATIENCE_S: Final = 0.25


@dataclass(slots=True)
class _Line:
    """The workers that wait for one queue, and the latest call: `count` of them were told of `item` at `called_at`."""

    streams: dict[Stream, None] = field(default_factory=dict)  # an ordered set
    item: ItemKey | None = None
    count: int = 0
    called_at: float = 0.0


class IdleWorkers:
    """The watches of queues at one node, by the queues' prefixes."""

    def __init__(self) -> None:
        self.lines: dict[str, _Line] = {}
        self._due: dict[str, None] = {}  # the queues to look at in the next turn

    def add(self, prefix: str, stream: Stream) -> None:
        """Let `stream` wait at the end of the line."""
        self.lines.setdefault(prefix, _Line()).streams[stream] = None

    def remove(self, prefix: str, stream: Stream) -> None:
        """Undo an `add`."""
        del self.lines[prefix].streams[stream]
        if not self.lines[prefix].streams:
            del self.lines[prefix]
            self._due.pop(prefix, None)

    def tick(self) -> None:
        """Let the next turn look again at the queues whose free item nobody has taken."""
        self._due |= {prefix: None for prefix, line in self.lines.items() if line.item is not None}

    def turn(self, queues: Queues, rev: int, now: float) -> None:
        """Call the workers whose turn it is. `rev` is the revision of `queues`. Raises CorruptStore."""
        if queues.on_change != self.look_at:  # at first, and after a snapshot has replaced the state
            queues.on_change = self.look_at
            self._due = dict.fromkeys(self.lines)
        due, self._due = self._due, {}
        for prefix, line in [(prefix, self.lines[prefix]) for prefix in due]:
            item = queues.fronts.first_free(prefix)
            if item != line.item:
                line.item, line.count = item, 0
            if item is not None and (not line.count or now >= line.called_at + PATIENCE_S):
                _call(line, Event(b"free", encode({"event": "free", "key": item.key, "rev": rev}), None), now)

    def look_at(self, prefix: str) -> None:
        """Let the next turn look at a queue, if workers wait for it."""
        if prefix in self.lines:
            self._due[prefix] = None


def _call(line: _Line, event: Event, now: float) -> None:
    called = list(islice((stream for stream in line.streams if stream.is_writable), 2 * line.count or 1))
    line.count, line.called_at = len(called), now
    for stream in called:
        line.streams[stream] = line.streams.pop(stream)  # to the end of the line
        stream.send([event])
