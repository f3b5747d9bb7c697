"""Watchers get the same as a filter over all changes, however slowly their connections take it."""

from __future__ import annotations

import json
import random
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from ddb.config import CheckpointPolicy
from ddb.errors import BadRequest, Compacted, DdbError, NoLeader, ShuttingDown
from ddb.net import streams
from ddb.net.streams import Event, Stream, as_frame, as_line, as_sse
from ddb.service import history_index, watchers
from ddb.service.watchers import DELIVERY_S, PROGRESS_S, Watchers, WatchIndex
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.changes import KEYS, batch_of, both, delete, put, requests
from tests.support.proving import examples
from tests.support.watching import FakeConnection, FakeResponder

# --------------------------------------------------------------- the index

NAMES = ["", "a", "ab", "abc", "b", "é", "é€", "a\0"]


@given(
    st.lists(st.tuples(st.booleans(), st.sampled_from(NAMES)), max_size=12),
    st.lists(st.integers(0, 11), max_size=6),
    st.lists(st.text(alphabet="abcé€\0", max_size=5), min_size=1, max_size=8),
)
@example([(True, "a"), (True, "ab"), (True, "abc")], [], ["ab"])  # keys as long as a prefix, and shorter
def test_the_index_finds_the_same_watchers_as_a_full_search(
    added: list[tuple[bool, str]], removed: list[int], keys: list[str]
) -> None:
    index: Any = WatchIndex()
    there = dict(enumerate(added))
    for number, (prefix, name) in there.items():
        index.add(number, name, prefix)
    for number in removed:
        if number in there:
            prefix, name = there.pop(number)
            index.remove(number, name, prefix)
    for key in [*keys, *NAMES]:
        wanted = [n for n, (prefix, name) in there.items() if (key.startswith(name) if prefix else key == name)]
        assert sorted(index.find(key)) == wanted
    assert bool(index) is bool(there)


def test_the_index_is_empty_after_all_watchers_are_removed() -> None:
    index: Any = WatchIndex()
    for i in range(100):
        index.add(i, "k" * i, bool(i % 2))
    for i in range(100):
        index.remove(i, "k" * i, bool(i % 2))
    assert not index and not index._lengths


# ------------------------------------------------------------------ events


def test_an_event_is_encoded_once_for_each_dialect() -> None:
    made: list[bool] = []

    def show(event: Event, body: bytes, last: bool) -> bytes:
        made.append(last)
        return body

    event = Event(b"put", b'{"n":1}', 5)
    assert event.encoded(show, True) is event.encoded(show, True)
    assert event.encoded(show, False) == b'{"n":1,"more":true}'
    assert made == [True, False]


def test_only_the_last_event_of_a_revision_carries_its_id() -> None:
    events = [Event(b"put", b'{"n":%d}' % n, rev) for n, rev in enumerate((3, 3, 4))]
    connection = FakeConnection()
    Stream(connection, as_sse).send(events)  # type: ignore[arg-type]
    assert b"".join(connection.sent) == (
        b'event: put\ndata: {"n":0,"more":true}\n\n'
        b'event: put\nid: 3\ndata: {"n":1}\n\nevent: put\nid: 4\ndata: {"n":2}\n\n'
    )


def test_an_event_is_encoded_correctly_in_each_wire_format() -> None:
    event = Event(b"error", b'{"event":"error"}', None)
    assert event.encoded(as_frame, True) == b'17\n{"event":"error"}\n'
    assert event.encoded(as_line, True) == b'{"event":"error"}\n'
    assert event.encoded(as_sse, True) == b'event: error\ndata: {"event":"error"}\n\n'


# ---------------------------------------------------------------- watchers


class Node:
    """A state machine with watchers, and a fake replica."""

    def __init__(self, policy: CheckpointPolicy | None = None) -> None:
        self.table = MemoryTable()
        self.machine = StateMachine(self.table)
        self.history = History(0, policy)
        self.machine.on_changes = self._take
        self.replica = SimpleNamespace(
            machine=self.machine, state=SimpleNamespace(corrupt=False), reads=SimpleNamespace(confirm=self._read)
        )
        self.now = 0.0
        self.slow_s = 0.0  # how far the clock advances each time that it is read
        self.reads: list[Any] = []
        self.all: list[dict[str, Any]] = []
        self.watching = Watchers(self.replica, self.history, self._look_at_clock)  # type: ignore[arg-type]

    def _look_at_clock(self) -> float:
        self.now += self.slow_s
        return self.now

    def _take(self, batch: Any, changes: list[Any]) -> None:
        for rev, key, row, *_ in changes:
            if row is None:
                self.all.append({"event": "delete", "key": key, "rev": rev})
            else:
                value = json.loads(row[0])
                self.all.append({"event": "put", "key": key, "value": value, "rev": rev, "version": row[3]})
        self.history.take(batch, changes)

    def _read(self, responder: Any, then: Any) -> None:
        self.reads.append((responder, then))

    def confirm(self) -> None:
        reads, self.reads = self.reads, []
        for responder, then in reads:
            try:
                then()
            except DdbError as error:
                responder.fail(error)

    def apply(self, *requests: dict[str, Any]) -> None:
        self.machine.apply_batch(batch_of(self.machine.applied + 1, list(requests)))

    def watch(self, has_heartbeats: bool = False, **request: Any) -> FakeResponder:
        responder = FakeResponder()
        responder.connection.has_heartbeats = has_heartbeats
        try:
            self.watching.watch({"op": "watch", **request}, responder)  # type: ignore[arg-type]
        except DdbError as error:
            responder.fail(error)
        return responder

    def wanted(self, after: int, key: str | None = None, prefix: str | None = None) -> list[dict[str, Any]]:
        return [
            event for event in self.all
            if event["rev"] > after
            and (event["key"] == key if prefix is None else event["key"].startswith(prefix))
        ]  # fmt: skip


def changes(responder: FakeResponder) -> list[dict[str, Any]]:
    """The changes that the watcher got, without their field `more`. Asserts that `more` is set exactly if another
    change of the same revision follows."""
    told = [event for event in responder.connection.events() if event["event"] in ("put", "delete")]
    revs = [event["rev"] for event in told]
    assert [event.pop("more", False) for event in told] == [a == b for a, b in pairwise([*revs, None])]
    return told


def test_a_watch_without_from_begins_at_the_confirmed_revision() -> None:
    node = Node()
    node.apply(put("a", 1))
    responder = node.watch(key="a")
    assert not responder.done
    node.apply(put("a", 2))
    node.confirm()
    assert responder.first == {"ok": True, "watch": True, "rev": 2}
    node.apply(put("a", 3))
    node.watching.turn()
    responder.connection.drain()
    assert [event["value"] for event in changes(responder)] == [3]


def test_a_watch_from_a_revision_begins_at_once_and_includes_it() -> None:
    node = Node()
    for i in range(5):
        node.apply(put("a", i))
    responder = node.watch(key="a", **{"from": 3})
    assert responder.first == {"ok": True, "watch": True, "rev": 2}
    responder.connection.drain()
    assert [event["rev"] for event in changes(responder)] == [3, 4, 5]


def test_keys_only_omits_values_without_affecting_other_watchers() -> None:
    node = Node()
    node.apply(both(put('a"', "old"), put("b", None)))
    bare, whole = (node.watch(prefix="", keys_only=flag, **{"from": 1}) for flag in (True, False))
    bare.connection.drain()
    whole.connection.drain()
    node.apply(put("a", "new"), delete("b"))
    node.watching.turn()
    assert changes(whole) == node.all
    assert changes(bare) == [{name: one[name] for name in one if name != "value"} for one in node.all]
    with pytest.raises(BadRequest, match="keys_only"):
        watchers.prepare_watch({"key": "a", "keys_only": []})


def test_a_watch_from_a_future_revision_gets_nothing_before_it() -> None:
    node = Node()
    responder = node.watch(prefix="", **{"from": 4})
    responder.connection.drain()
    node.watching.tick(node.now + PROGRESS_S)
    for i in range(5):
        node.apply(put("a", i))
    node.watching.turn()
    assert [(event["event"], event["rev"]) for event in responder.connection.events()] == [
        ("progress", 3), ("put", 4), ("put", 5),
    ]  # fmt: skip


def test_a_watch_from_a_compacted_revision_fails_and_reports_the_oldest_available() -> None:
    node = Node(CheckpointPolicy(retain_entries=2))
    for i in range(5):
        node.apply(put("a", i))
    responder = node.watch(key="a", **{"from": 3})
    assert isinstance(responder.error, Compacted) and responder.error.fields == {"oldest": 4}
    assert node.watch(key="a", **{"from": 4}).first is not None


def test_a_watch_is_refused_while_the_data_is_being_replaced_and_while_the_node_leaves() -> None:
    node = Node()
    node.replica.state.corrupt = True
    assert isinstance(node.watch(key="a", **{"from": 1}).error, NoLeader)
    node.replica.state.corrupt = False
    node.watching.leave()
    assert isinstance(node.watch(key="a", **{"from": 1}).error, ShuttingDown)
    assert isinstance(node.watch(**{"from": 1}).error, BadRequest)


def test_a_lagging_watcher_gets_an_error_instead_of_events_from_corrupt_data() -> None:
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    node.apply(put("a", 1))
    node.replica.state.corrupt = True
    responder.connection.drain()
    assert [event["error"] for event in responder.connection.events()] == ["shutting_down"]


def test_a_connection_closed_before_its_watch_is_confirmed_is_not_registered() -> None:
    node = Node()
    responder = node.watch(key="a")
    responder.connection.sock = None
    node.confirm()
    assert responder.first is None and node.watching.count == 0


def test_events_come_after_the_replies_to_earlier_requests() -> None:
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.pending.append("an earlier request")
    for i in range(3):
        node.apply(put("a", i))
        node.watching.turn()
        node.now += PROGRESS_S
        node.watching.tick(node.now)
    responder.connection.drain()
    assert not responder.connection.sent
    responder.connection.pending.clear()
    responder.connection.drain()
    assert [event["value"] for event in changes(responder)] == [0, 1, 2]


def test_changes_of_one_revision_come_together_and_in_order() -> None:
    node = Node()
    responder = node.watch(prefix="", **{"from": 1})
    node.apply(both(put("a", 1), put("b", 2), delete("a"), put("a", 3)))
    node.watching.turn()
    responder.connection.drain()
    assert changes(responder) == node.wanted(0, prefix="") and len(changes(responder)) == 4


@pytest.mark.slow
def test_progress_events_reach_every_watcher_on_time_and_never_overtake_changes() -> None:
    node = Node()
    responders = [node.watch(key=f"k{i % 3}", **{"from": 1}) for i in range(1000)]
    for responder in responders:
        responder.connection.drain()
    last = [0.0] * len(responders)
    told = [0] * len(responders)
    for tick in range(800):
        node.now += 0.025
        if tick % 7 == 0:
            node.apply(put("other", tick), put("k0", tick))
        node.watching.tick(node.now)
        for i, responder in enumerate(responders):
            connection = responder.connection
            connection.waiting.clear()
            sent, connection.sent = connection.sent, []
            for piece in sent:
                event = json.loads(piece.partition(b"\n")[2])
                assert event["rev"] >= told[i]
                told[i], last[i] = event["rev"], node.now
                if event["event"] == "progress":
                    assert event["rev"] <= node.machine.applied
            assert node.now - last[i] < 5.0
    at_once = sum(1 for at in last if at == node.now)
    assert at_once < 500, "they don't come all at once"


def test_a_slow_watcher_gets_everything_late_and_others_are_served(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAM_BYTES_MAX", 1000)
    monkeypatch.setattr(watchers, "STREAM_BYTES_MAX", 1000)
    node = Node()
    slow, quick = (node.watch(prefix="", **{"from": 1}) for _ in range(2))
    for _ in range(200):
        node.apply(put("a", "v" * 50))
        node.watching.turn()
        quick.connection.drain()
    assert changes(quick) == node.all
    slow.connection.drain()
    assert changes(slow) == node.all
    assert slow.connection.most_bytes < 1500


def test_changes_that_overflow_the_send_buffer_are_sent_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAM_BYTES_MAX", 200)
    monkeypatch.setattr(watchers, "STREAM_BYTES_MAX", 200)
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.drain()
    for _ in range(3):
        for i in range(20):
            node.apply(put("a", i))
            node.watching.turn()
        assert responder.connection.most_bytes < 300
        responder.connection.drain()
        node.apply(put("a", "live again"))
        node.watching.turn()
        responder.connection.drain()
    assert changes(responder) == node.all


def test_watchers_skipped_when_a_turn_runs_out_of_time_catch_up_later() -> None:
    node = Node()
    responders = [node.watch(key="a", **{"from": 1}) for _ in range(10)]
    for responder in responders:
        responder.connection.drain()
    node.apply(put("a", 1))
    node.slow_s = DELIVERY_S / 5
    node.watching.turn()
    assert 0 < sum(len(changes(responder)) for responder in responders) < 6
    node.apply(*[put("a", i) for i in range(10)])  # so much that there is no time to find out who wants it
    node.watching.turn()
    for responder in responders:
        responder.connection.drain()
        assert changes(responder) == node.all


def test_a_live_watcher_gets_the_changes_that_a_snapshot_brings() -> None:
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.drain()
    assert node.history.on_reset is not None
    node.history.on_reset(node.machine.applied)
    node.history.on_page = None  # the next change comes with the snapshot's history, not as a page
    node.apply(put("a", 1))
    responder.connection.drain()
    assert changes(responder) == node.all


def test_changes_that_were_read_from_the_history_are_not_sent_again() -> None:
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    node.apply(put("a", 1))
    responder.connection.drain()
    node.watching.turn()
    assert changes(responder) == node.all and len(node.all) == 1


def test_a_progress_event_follows_the_changes_applied_in_the_same_turn() -> None:
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.drain()
    node.apply(put("a", 1))
    node.watching.tick(PROGRESS_S)
    assert [event["event"] for event in responder.connection.events()] == ["put", "progress"]


@pytest.mark.parametrize(("count", "least", "most"), [(1, 5, 6), (40, 3, 3)])
def test_watchers_with_heartbeats_get_progress_events_at_least_every_second(
    count: int, least: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchers, "QUICK_PER_S", 10)
    node = Node()
    usual, *quick = [node.watch(n > 0, key="a", **{"from": 1}).connection for n in range(1 + count)]
    for tick in range(121):
        node.watching.tick(tick * 0.025)
    assert not usual.events() and all(least <= len(connection.events()) <= most for connection in quick)


def test_a_watcher_receives_progress_events_while_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchers, "CHANGES_A_TURN", 2)
    node = Node()
    for i in range(5):
        node.apply(put("other", i))
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.drain(0)
    node.watching.tick(PROGRESS_S)
    assert responder.connection.events() == [{"event": "progress", "rev": 2}]


def test_the_changes_of_one_revision_are_never_split_across_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchers, "CHANGES_A_TURN", 2)
    node = Node()
    for i in range(3):
        node.apply(put("a", i), both(*[put(f"k{j}", i) for j in range(5)]))
    responder = node.watch(prefix="", **{"from": 1})
    for _ in range(20):
        responder.connection.drain(1)
    assert changes(responder) == node.all and len(node.all) == 18


def test_a_watcher_that_falls_behind_the_retained_history_is_disconnected() -> None:
    node = Node(CheckpointPolicy(retain_entries=5))
    responder = node.watch(key="a", **{"from": 1})
    for i in range(20):
        node.apply(put("a", i))
    node.watching.turn()
    responder.connection.drain()
    assert [event["event"] for event in responder.connection.events()] == ["error"]
    assert responder.connection.closing


def test_a_stopping_node_flushes_applied_changes_and_closes_its_watches() -> None:
    node = Node()
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.drain()
    node.apply(put("a", 1))
    node.watching.leave()
    assert [event["event"] for event in responder.connection.events()] == ["put", "error"]
    assert responder.connection.events()[-1]["error"] == "shutting_down" and responder.connection.closing


def test_a_closed_watch_is_forgotten() -> None:
    node = Node()
    responders = [node.watch(prefix="a", **{"from": 1}) for _ in range(3)]
    for responder in responders:
        assert responder.connection.on_close is not None
        responder.connection.on_close()
    assert node.history.on_page is None
    node.apply(put("a"))
    node.watching.turn()
    assert not any(responder.connection.sent for responder in responders)


def test_a_long_history_is_read_incrementally_over_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchers, "CHANGES_A_TURN", 10)
    node = Node()
    for i in range(100):
        node.apply(put("a" if i % 50 == 0 else "b", i))
    responder = node.watch(key="a", **{"from": 1})
    turns = 0
    while responder.connection.stream is not None and responder.connection.stream.is_ready:
        responder.connection.stream.resume()
        turns += 1
    assert turns == 10 and changes(responder) == node.wanted(0, key="a")


@pytest.mark.parametrize("spread", [1, 1000])
def test_watchers_of_different_keys_share_the_reading_of_the_history(spread, monkeypatch) -> None:
    monkeypatch.setattr(watchers, "CHANGES_A_TURN", 100)
    node = Node()
    node.apply(*[put(f"k{i % 200}", i) for i in range(1000)])
    read = []
    records = node.history.records
    node.history.records = lambda after: (read.append(record) or record for record in records(after))
    chance = random.Random(1)
    for i in range(200):
        seen = chance.randrange(spread)
        responder = node.watch(key=f"k{i}", **{"from": seen + 1})
        responder.connection.drain()
        assert changes(responder) == node.wanted(seen, key=f"k{i}")
        node.now += 0.025
        node.watching.tick(node.now)
    assert len(read) < 3000


@pytest.mark.parametrize("reason", ["time", "snapshot", "no watcher"])
def test_the_index_of_the_history_is_bounded_and_is_freed(reason, monkeypatch) -> None:
    monkeypatch.setattr(history_index, "STRETCH_BYTES_MAX", 100)
    node = Node()
    node.apply(*[put(f"k{i}", "v" * 100) for i in range(100)])
    responder = node.watch(key="a", **{"from": 1})
    responder.connection.drain()
    stretches = node.watching._history_index._stretches
    assert [stretch.count_after(0) for stretch in stretches] == [1] * history_index.STRETCHES_MAX
    if reason == "time":
        node.watching.tick(history_index.UNUSED_S)
    elif reason == "snapshot":
        node.history.reset(100, 100)
    else:
        responder.connection.on_close()
    assert not stretches


# --------------------------------------------------------------- all at random


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_watchers_sharing_the_history_index_each_receive_only_their_own_changes(seed, monkeypatch) -> None:
    chance = random.Random(seed)
    monkeypatch.setattr(watchers, "STREAM_BYTES_MAX", chance.choice([60, 600]))
    monkeypatch.setattr(watchers, "CHANGES_A_TURN", chance.randint(1, 20))
    monkeypatch.setattr(history_index, "STRETCHES_MAX", chance.choice([2, 64]))
    keys = [*NAMES[1:], '"\\', "😀", "\U0010ffff"]
    script = []
    for rev in range(1, 30):
        writes = [chance.choice([put(key, 10**30 + rev), delete(key)]) for key in chance.sample(keys, 4)]
        script += [
            ("apply", [both(*writes)]),
            ("watch", chance.random() < 0.7, chance.choice(["", *keys]), chance.randint(1, rev + 2)),
            ("drain", chance.randrange(30), chance.choice([None, 1])),
            *chance.choices([("turn",), ("tick", 0.4), ("reset",)], [20, 20, 1]),
        ]
    play(script, Node(CheckpointPolicy(retain_entries=20)))


names = st.sampled_from([*KEYS, "", "abcd"])
script_steps = st.one_of(
    st.tuples(st.just("apply"), st.lists(requests, min_size=1, max_size=3)),
    st.tuples(st.just("turn")),
    st.tuples(st.just("turn")),
    st.tuples(st.just("tick"), st.floats(0.0, 4.0)),
    st.tuples(st.just("watch"), st.booleans(), names, st.none() | st.integers(0, 30)),
    st.tuples(st.just("confirm")),
    st.tuples(st.just("drain"), st.integers(0, 5), st.none() | st.integers(1, 3)),
    st.tuples(st.just("gone"), st.integers(0, 5)),
    st.tuples(st.just("reset")),
    st.tuples(st.just("slow"), st.sampled_from([0.0, DELIVERY_S / 4, 2 * DELIVERY_S])),
)


@given(st.lists(script_steps, max_size=40), st.integers(0, 30), st.integers(40, 400), st.integers(1, 6))
@examples(300)
def test_each_watcher_gets_each_change_once_in_order_or_an_error(
    script: list[Any], entries: int, room: int, a_turn: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streams, "STREAM_BYTES_MAX", room)
        patch.setattr(watchers, "STREAM_BYTES_MAX", room)
        patch.setattr(watchers, "CHANGES_A_TURN", a_turn)
        play(script, Node(CheckpointPolicy(retain_entries=entries)))


def play(script: list[Any], node: Node) -> None:
    responders: list[tuple[FakeResponder, dict[str, str]]] = []
    for step, *parts in script:
        if step == "apply":
            node.apply(*parts[0])
        elif step == "turn":
            node.watching.turn()
        elif step == "tick":
            node.now += parts[0]
            node.watching.tick(node.now)
        elif step == "watch":
            prefix, name, first = parts
            if prefix or name:
                what = {"prefix" if prefix else "key": name}
                responders.append((node.watch(**what, **({} if first is None else {"from": first})), what))
        elif step == "confirm":
            node.confirm()
        elif step == "slow":
            node.slow_s = parts[0]
        elif step == "reset":  # a snapshot of the same state is installed, without a history
            node.history.reset(node.machine.applied, node.machine.applied)
        elif responders:
            responder, _ = responders[parts[0] % len(responders)]
            if step == "drain":
                responder.connection.drain(parts[1])
            elif responder.connection.on_close is not None:
                responder.connection.sock = None
                responder.connection.on_close()
                responder.connection.on_close = None
        for responder, what in responders:
            check(node, responder, what, at_end=False)
    node.confirm()
    node.watching.turn()
    for responder, what in responders:
        responder.connection.drain()
        check(node, responder, what, at_end=True)


def check(node: Node, responder: FakeResponder, what: dict[str, str], *, at_end: bool) -> None:
    if responder.first is None:
        assert not responder.connection.sent
        return
    wanted = node.wanted(responder.first["rev"], **what)
    told = changes(responder)
    assert told == wanted[: len(told)]
    ended = responder.connection.closing or responder.connection.sock is None
    if at_end and not ended:
        assert told == wanted
    place = 0
    for event in responder.connection.events():
        if event["event"] == "progress":
            assert all(one["rev"] > event["rev"] for one in wanted[place:]), "progress ahead of the events"
        elif event["event"] != "error":
            place += 1


def test_ten_thousand_watchers_of_other_keys_cost_a_write_little() -> None:
    index: Any = WatchIndex()
    chance = random.Random(1)
    for i in range(10_000):
        index.add(i, f"user/{chance.randrange(10**6)}" + "/" * (i % 5), bool(i % 2))
    looks = 0

    class Counting(dict[Any, Any]):
        def get(self, key: Any, default: Any = None) -> Any:
            nonlocal looks
            looks += 1
            return super().get(key, default)

    index._watchers = Counting(index._watchers)
    assert index.find("order/77") == []
    assert looks <= 9
