"""The running count equals a count of the keys, whatever happens while it is first taken."""

import random
from collections import defaultdict

import pytest

from ddb.activity import census
from ddb.activity.revision_times import RevisionTimes
from ddb.protocol.queue_keys import CLAIM, INFO, ITEM, info_from, parse
from ddb.state.table import CREATED, VALUE
from ddb.strict_json import decode_value, encode
from tests.support.proving import few
from tests.support.queue_machine import NAME, PREFIX, Db, key


def act(db, rng):
    number = rng.randint(1, 30)
    some_key = key(rng.choice(["item", "claim", "info", "later", "dead"]), number)
    refused = [
        {"op": "queue_put", "queue": NAME, "value": 1},
        {"op": "put", "key": "t", "value": ""},
        {"op": "incr", "key": "t"},
    ]

    def fail():
        taken = db("take", attempts_max=rng.choice([2, 5]), backoff=rng.choice([0, 1]))
        db("give_back", number=taken.get("number", 1), error="no")

    rng.choice(
        [
            *[fail] * 4,
            lambda: db("put", values=[1, 2], priority=rng.choice([0, 100]), delay=rng.choice([0, 1])),
            lambda: db(rng.choice(["take", "get"])),
            lambda: db(rng.choice(["complete", "retry", "drop"]), number=number),
            lambda: db.wait(3000),
            lambda: db.send(op="delete", key=some_key),
            lambda: db.send(op="put", key=some_key, value=rng.choice([None, {"attempts": 9}])),
            lambda: db.send(op="txn", then=refused),
            lambda: number == 1 and db.send(op="delete_range", prefix="ddb/"),
        ]
    )()


@pytest.mark.parametrize("seed", few(range(20), 2))
def test_incremental_queue_counts_match_a_full_scan_of_the_keys(seed, monkeypatch):
    monkeypatch.setattr(census, "READ_ROWS", 1)
    db, rng, times = Db(), random.Random(seed), RevisionTimes((), 0)
    db.machine.on_changes = lambda batch, changes: times.note(batch.first, 1000 * batch.first)
    db("put", values=[*range(20)])
    for _ in range(40):
        act(db, rng)
    counted = census.Census(db.table, times, {})
    note = db.machine.on_changes
    db.machine.on_changes = lambda batch, changes: (note(batch, changes), counted.take(changes, 0))
    while not counted.is_complete:
        counted.read_more()
        act(db, rng)
    for step in range(150):
        if step == 75:
            saved, counted = encode(counted.to_save()), census.Census(db.table, times, {})
            counted.load(decode_value(saved))
            assert counted.is_complete
        act(db, rng)
        rows = defaultdict(dict)
        for stored, row in db.table.rows():
            if item := parse(stored):
                rows[item.folder][item.place] = row
        tally = counted.queues.get(PREFIX, census.Tally(times))
        assert tally.folders == {folder: len(rows[folder]) for folder in tally.folders}
        assert tally.claims == {place: row[CREATED] for place, row in rows[CLAIM].items()}
        infos = [info_from(decode_value(row[VALUE])) for row in rows[INFO].values()]
        assert tally.failing == sum(info.attempts >= 3 and not info.is_used_up for info in infos)
        if rows[ITEM]:
            oldest = min(row[CREATED] for row in rows[ITEM].values())
            assert times.span_start(tally.arrivals.oldest()) == times.span_start(oldest)
