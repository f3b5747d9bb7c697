"""A model of queues. It follows the commands in the log, and says what the cluster must reply and store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ddb import strict_json
from ddb.node import Node
from ddb.protocol.grammar import WRAPPERS, Command
from ddb.protocol.messages import Batch
from ddb.protocol.queue_keys import (
    CLAIM,
    DEAD,
    ITEM,
    LATER,
    QUEUES,
    WITH_VALUE,
    folder_end,
    parse,
    place_of,
    queue_prefix,
)
from ddb.state.kv import StateMachine
from ddb.state.queues import CLAIM_LOST
from ddb.state.table import VALUE
from ddb.tracing.observer import hook

if TYPE_CHECKING:
    from tests.tools.sim.programs.run import Run

KEPT = "each item is completed once, waiting, failed or explicitly removed (docs/queues.md)"
NUMBERED = "no number is used twice (docs/queues.md)"
IN_ORDER = "a take gets the free item with the lowest priority and number (docs/queues.md)"
NEVER_EARLY = "an item stays delayed until its delay or its backoff is over (docs/queues.md)"
ATTEMPTS = "each claim counts as an attempt, and an item fails with the last of `attempts_max` (docs/queues.md)"

FOLDERS = {"waiting": ITEM, "running": ITEM, "delayed": LATER, "failed": DEAD}


@dataclass
class Item:
    """An item whose `state` is one of FOLDERS, "completed" or "removed"."""

    queue: str
    number: int
    priority: int
    value: str
    state: str = "waiting"
    attempts: int = 0
    error: str | None = None  # as its last worker has reported it
    lease: int = 0  # this and the next two come from the last take
    attempts_max: int | None = None
    backoff_s: float = 0.0
    ends_ms: int = 0  # the end of its delay, by the logged clock
    due_at: float = 0.0  # and in simulated time

    @property
    def place(self) -> str:
        return place_of(self.priority, self.number)

    def key(self, folder: str | None = None) -> str:
        return queue_prefix(self.queue) + (folder or FOLDERS[self.state]) + self.place


class Model:
    """`items` has all items that there ever were, by their values, which all differ. `on_batch` gets the state machine
    that is the first to apply a batch."""

    def __init__(self, run: Run, on_batch: Callable[[StateMachine], None]) -> None:
        self.items: dict[str, Item] = {}
        self.claims: dict[int, tuple[str, int, int]] = {}  # revision -> value, number and attempt
        self._run = run
        self._require = run.workload.require
        self._on_batch = on_batch
        self._numbers = Counter[str]()
        self._clock_ms = 0
        self._proposals: dict[tuple[int, int], float] = {}  # (term, first index) -> when a leader proposed that batch
        self._proposed_at = 0.0  # of the batch that is being applied
        self._entries: list[tuple[int, Command, bytes]] = []
        # The checks of sessions see each command once, with each of its wrappers, and skip the repeated ones.
        checks = run.sim.cluster.lease_invariants
        hook(checks, "_apply", before=lambda *entry: self._entries.append(entry))
        hook(checks, "applied", after=self._applied)
        hook(checks, "watch", before=self._watch)
        for node in run.sim.cluster.running:
            self._watch(node)

    def having(self, *states: str, queue: str | None = None) -> list[Item]:
        return [item for item in self.items.values() if item.state in states and queue in (None, item.queue)]

    def _watch(self, node: Node) -> None:
        def proposed(batch: Batch, *_: object) -> None:
            self._proposals[batch.term, batch.first] = self._run.sim.now

        hook(node.engine.replica.raft, "propose", after=proposed)

    def _applied(self, _: None, machine: StateMachine, batch: Batch, replies: list[bytes]) -> None:
        entries, self._entries = self._entries, []
        self._proposed_at = self._proposals.get((batch.term, batch.first), 0.0)
        for rev, command, reply in entries:
            if command[0] in ("timed", "expire"):
                self._clock_ms = command[1]
            if command[0] not in WRAPPERS:
                self._run.note("the cluster", f"applies {rev}: {command} {reply.decode()}")
                if (fields := strict_json.decode_trusted(reply))["ok"]:
                    self._apply(command, fields)
        if entries:
            self._compare(machine)
            self._on_batch(machine)

    def _apply(self, command: Command, reply: dict[str, Any]) -> None:
        match command:
            case ["txn", _, then, otherwise]:
                for part, result in zip(then if reply["succeeded"] else otherwise, reply["results"], strict=True):
                    self._apply(part, result)
            case ["queue_put", queue, values, priority, delay_s]:
                for number, value in enumerate(values, reply["number"] - len(values) + 1):
                    self._add(Item(queue, number, priority, value), delay_s)
            case ["queue_take", queue, lease, _, attempts_max, backoff_s]:
                if item := self._take(queue, reply):
                    item.lease, item.attempts_max, item.backoff_s = lease, attempts_max, backoff_s
            case ["queue_complete", queue, number, lease]:
                for item in self._claimed(queue, number, lease):
                    item.state = "completed"
            case ["queue_give_back", queue, number, lease, error, *_]:
                for item in self._claimed(queue, number, lease):
                    self._fail(item, error)
            case ["queue_release", queue, lease]:
                for item in self.having("running", queue=queue):
                    if item.lease == lease:
                        item.state = "waiting"
                        item.attempts -= 1
            case ["lease_revoke", *leases] | ["lease_expire", leases]:
                for item in self.having("running"):
                    if item.lease in leases:
                        self._fail(item, None)
            case ["expire", _, keys]:
                for item in self.having("delayed"):
                    if item.key() in keys and item.ends_ms < self._clock_ms:
                        self._require(self._run.sim.now >= item.due_at, NEVER_EARLY, item)
                        item.state = "waiting"
            case _:
                self._operate(command, reply)

    def _operate(self, command: Command, reply: dict[str, Any]) -> None:
        match command:
            case ["queue_retry", queue, number]:
                found = [item for item in self.having("failed", "delayed", queue=queue) if item.number == number]
                found = [item for item in found if item.state == "failed" or item.attempts]
                self._require(reply["found"] == bool(found), KEPT, (command, found))
                for item in found:
                    item.state, item.attempts, item.due_at = "waiting", 0, 0.0
            case ["queue_drop", queue, number]:
                found = [item for item in self.having(*FOLDERS, queue=queue) if item.number == number]
                self._remove(found, reply["found"])
            case ["queue_clear", queue, start, upto]:
                idle = self.having("waiting", "delayed", "failed", queue=queue)
                older = [item for item in idle if upto is None or item.number <= upto]
                self._remove([item for item in older if start <= item.place < (reply["next"] or "~")], reply["dropped"])
            case ["delete", key, *_] if reply.get("applied", True):
                self._delete(key, key + "\0")
            case ["delete_range", start, end]:
                self._delete(start, end)

    def _add(self, item: Item, delay_s: float) -> None:
        self._require(item.number > self._numbers[item.queue], NUMBERED, item)
        self._require(item.value not in self.items, KEPT, f"{item} is put again")
        self._numbers[item.queue] = item.number
        self.items[item.value] = item
        self._delay(item, delay_s)

    def _delay(self, item: Item, wait_s: float) -> None:
        item.state = "delayed" if wait_s else "waiting"
        item.ends_ms = self._clock_ms + round(1000 * wait_s)
        item.due_at = self._proposed_at + wait_s

    def _take(self, queue: str, reply: dict[str, Any]) -> Item | None:
        item = min(self.having("waiting", queue=queue), key=lambda one: (one.priority, one.number), default=None)
        self._require(reply.get("value") == (item and item.value), IN_ORDER, f"{reply} instead of {item}")
        if item:
            item.state = "running"
            item.attempts += 1
            self._require(reply.get("attempt") == item.attempts, ATTEMPTS, (reply, item))
            self.claims[reply["rev"]] = item.value, item.number, item.attempts
        return item

    def _claimed(self, queue: str, number: int, lease: int) -> list[Item]:
        found = [item for item in self.having("running", queue=queue) if (item.number, item.lease) == (number, lease)]
        self._require(found, KEPT, f"lease {lease} has no claim on item {number}")
        return found

    def _fail(self, item: Item, error: str | None) -> None:
        item.error = error
        if item.attempts_max and item.attempts >= item.attempts_max:
            item.state = "failed"
        else:
            self._delay(item, item.backoff_s * 2 ** (item.attempts - 1))

    def _remove(self, items: list[Item], count: int) -> None:
        self._require(count == len(items), KEPT, f"{count} are removed instead of {items}")
        for item in items:
            item.state = "removed"

    def _delete(self, start: str, end: str) -> None:
        for item in self.having(*FOLDERS):
            if start <= item.key() < end:
                item.state = "removed"
            elif item.state == "running" and start <= item.key(CLAIM) < end:
                if item.attempts_max and item.attempts >= item.attempts_max:
                    self._fail(item, CLAIM_LOST)
                else:
                    item.state = "waiting"  # without a backoff

    def _compare(self, machine: StateMachine) -> None:
        rows = machine.table.rows(QUEUES, folder_end(QUEUES))
        stored = {key: row[VALUE] for key, row in rows if (parts := parse(key)) and parts.folder in WITH_VALUE}
        for item in self.having(*FOLDERS):
            if item.state in ("delayed", "failed"):
                is_set_aside = item.key(ITEM) not in stored
                self._require(is_set_aside, NEVER_EARLY if item.state == "delayed" else ATTEMPTS, item)
            self._require(stored.pop(item.key(), None) == strict_json.encode(item.value), KEPT, item)
        self._require(not stored, KEPT, stored)
