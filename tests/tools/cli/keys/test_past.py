"""`ddb get --rev`, `ddb revert --prefix` and `ddb undo` against a model that remembers every revision.

The commands run on a real state machine and snapshot file, which lose versions in every way that a node can.
"""

import json
import random
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from ddb import strict_json
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import END_OF_KEY, prepare, prepare_read
from ddb.protocol.grammar import timed
from ddb.storage import bursts, sqlite_versions, versions
from ddb.tools.admin import cluster_status
from ddb.tools.cli import main
from ddb.tools.cli.keys.undo_plan import GAP, HELD, UNKNOWN, UNPROVED
from tests.support import stored_state
from tests.support.changes import both, delete, put
from tests.support.proving import few

FOLDER = 'c"\\/'
KEYS = [f"{FOLDER}{name}" for name in ("hot", "a", "a/b", "🦉", "7", "8", "rare")]
VALUES = ['"\\🦉', 1, True, 1.0, None, 10**30, ["x" * 900]]
LOSSES = ["none", "surplus", "space", "flood", "expiry", "off", "older release", "unmarked", "purge", "damage"]


class Node(stored_state.Db):
    """Stands in for both the node and its client. One revision is one second."""

    given = servers = ("127.0.0.1:1",)

    def __init__(self, path, **policy):
        self.log = []
        self.now_ms = 0
        self.completions = set()
        self.written = set()  # revisions with keys
        self.model = {0: {}}  # by revision and key: the JSON of the value, and whether it is permanent
        super().__init__(path, **policy)

    def open(self):
        super().open()
        kept = self.store.versions
        kept.policy, kept.wall_ms = self.policy, lambda: self.now_ms
        self.history.versions, self.history.version_gaps = kept.records, kept.gaps
        self.history.trimmed = kept.trimmed

        def take(batch, changes):
            self.written |= {change[:2] for change in changes}
            kept.take(self.history.take(batch, changes), self.machine.leases.of)

        self.machine.on_changes = take
        for batch in self.log[self.machine.applied :]:
            self.machine.apply_batch(batch)

    def write(self, request):
        self.now_ms += 1000
        entry = prepare(request)[0] if request else timed(0, b'["noop"]', ["noop"])[0]
        self.log.append(encode_batch(self.machine.applied + 1, 1, self.now_ms, [entry]))
        (reply,) = self.machine.apply_batch(self.log[-1])
        self.model[self.machine.applied] = self.folder()
        return strict_json.decode(reply)

    def folder(self):
        rows = [(key, row) for key in KEYS if (row := self.store.row(key))]
        return {key: (row[0], not row[-1] and key not in self.machine.leases.of) for key, row in rows}

    def crash(self):
        self.store.close()
        self.open()

    def call(self, request, **_):
        if request["op"] == "lease_list" and "key" in request:
            return {"leases": [1] if request["key"] in self.machine.leases.of else []}
        if request["op"] == "lease_list":
            return {"leased": [key for key in request["among"] if key in self.machine.leases.of]}
        if request["op"] == "history" or "rev" in request:
            return self.read(**request)
        return strict_json.decode(self.history.answer(self.store, prepare_read(request), self.machine.applied))

    call_once = write

    def status(self):
        return {"level": 99}

    def complete(self, results):
        """Complete a queue's item as a worker does, together with the operations `results`."""
        item, claim = (f"ddb/queue/q/{folder}/{self.machine.applied:016x}" for folder in ("item", "claim"))
        self.write(both(put(item), put(claim)))
        self.completions.add(self.write({"op": "txn", "then": [delete(item), delete(claim), *results]})["rev"])


def random_write(rng, lease, is_lossless):
    def one():
        key = rng.choice(KEYS if is_lossless else [KEYS[0]] * 5 + KEYS[:-1] * 3 + KEYS)
        plain = put(key, rng.choice(VALUES[: rng.choice([1, 7])]))
        temporary = [] if is_lossless else [{**plain, "ttl": 3600}, {**plain, "lease": lease}]
        return rng.choice([*[plain] * 8, delete(key), delete(key), *temporary])

    return rng.choice([one, one, lambda: {"op": "txn", "then": [one() for _ in range(4)]}])()


def lose_versions(node, loss, rng, patch):
    if loss == "space":
        patch.setattr(node.store.versions, "policy", replace(node.policy, versions_bytes=rng.randrange(4000, 20_000)))
        patch.setattr(sqlite_versions, "SHRUNK_AT_ONCE", rng.choice([15, 999]))
        node.checkpoint()
    elif loss == "flood":
        patch.setattr(bursts, "ADDED_BYTES_MAX", 20_000)
        patch.setattr(bursts.Bursts, "allowed_bytes", lambda *_: 20_000)
        patch.setattr(versions, "FLOOD_KEYS", 1)
        folder = rng.choice([FOLDER, "other/"])
        flood = [f"{folder}{n}" for n in range(100, 300)]
        node.write(both(*map(put, flood), *map(delete, flood)))
    elif loss == "expiry":
        node.now_ms += rng.randrange(10, 25) * 86_400_000
    elif loss == "off":
        patch.setattr(node.store.versions, "policy", replace(node.policy, versions_s=0))
        node.write(delete(rng.choice(KEYS)))
    elif loss == "older release":
        patch.setattr(sqlite_versions, "write", lambda *_: None)
        node.restart()
    elif loss == "unmarked":  # as 5.9.0 writes them
        patch.setattr(sqlite_versions, "MARKS", dict.fromkeys(sqlite_versions.MARKS, b""))
        node.checkpoint()
    elif loss == "purge":
        key = rng.choice(KEYS)
        node.history.forget(node.machine.applied)
        node.store.versions.add_gap(key + END_OF_KEY, node.machine.applied)
        begun = node.begin()
        begun.write_without((key, key + "\0"))
        node.store.finish_checkpoint(begun)
    elif loss == "damage":
        node.checkpoint()
        with node.store._file.connect_to_write() as connection:
            column = rng.choice(["facts", "value", "old_value"])
            connection.execute(f"UPDATE versions SET {column} = 7 WHERE id % 13 = {rng.randrange(13)}")
        connection.close()


@pytest.fixture
def run(capsys, monkeypatch):
    monkeypatch.setattr(cluster_status, "ask_all_of", lambda *_, **__: [])
    monkeypatch.setattr(main, "follow_registry", lambda *_: None)

    def run_at(node, *words):
        code = main.guarded(lambda: main.run([*map(str, words), "--json"], node))
        return code, json.loads(capsys.readouterr().out or "null")

    return run_at


def check_get(run, node, rev, seen):
    for key in KEYS:
        code, reply = run(node, "get", key, "--rev", rev)
        value, is_permanent = node.model[rev].get(key, (None, False))
        if reply is None:
            assert code == 1
            seen["unknown value" if is_permanent else "no permanent value"] += 1
        else:
            assert (strict_json.encode(reply["value"]) if reply["found"] else None) == value, (key, rev)
            seen["value"] += 1


def check_revert(run, node, rev, seen, by_time):
    before, then = node.folder(), node.model[rev]
    to = datetime.fromtimestamp(node.log[rev - 1].at_ms / 1000 + 0.5, UTC).isoformat() if by_time else rev
    words = ["revert", "--prefix", FOLDER, "--to", to, "--yes"]
    code, reply = run(node, *words)
    if by_time and reply is None:
        assert code == 3 and node.folder() == before
        return
    changes = reply["changes"] if reply else []
    if refused := [one for one in changes if one["action"] == "refuse"]:
        assert code == 4 and node.folder() == before
        run(node, *words, "--skip-unknown")
    seen["refusal" if refused else "revert"] += 1
    gaps = tuple(one["key"] for one in refused if one["reason"] == GAP)
    reasons = {one["key"]: one.get("reason") for one in changes if one.get("reason") != GAP}
    after = node.folder()
    for key in KEYS:
        if reasons.get(key) in (UNPROVED, HELD):
            assert after.get(key) == before.get(key), (key, rev)
        elif key.startswith(gaps) and key not in reasons and key not in before:
            assert key not in after, (key, rev)
        else:  # a value that had a TTL or a lease may be gone
            assert after.get(key) == then.get(key) or (key not in after and not then[key][1]), (key, rev)


def check_undo(run, node, chosen, seen):
    before, latest = node.folder(), node.machine.applied
    words = ["undo", ",".join(map(str, chosen)), "--prefix", FOLDER, "--yes"]
    code, reply = run(node, *words)
    changes = reply["changes"] if reply else []
    assert reply or code == 3
    if refused := [one for one in changes if one["action"] == "refuse"]:
        assert code == 4 and node.folder() == before
        run(node, *words, "--skip-changed", "--skip-unknown")
    seen["refusal"] += any(one["reason"] in UNKNOWN for one in refused)
    gaps = tuple(one["key"] for one in refused if one["reason"] == GAP)
    named = {one["key"] for one in changes if one["action"] in ("refuse", "skip")}
    after = node.folder()

    def permanent(rev, key):
        value, is_permanent = node.model[rev].get(key, (None, False))
        return value if is_permanent else None

    for key in KEYS:
        revs = [rev for rev in range(chosen[0], latest + 1) if permanent(rev, key) != permanent(rev - 1, key)]
        results = [rev for rev in chosen if rev in node.completions and (rev, key) in node.written]
        mistakes = [rev for rev in revs if rev in chosen and rev > max(results, default=0)]
        if after.get(key) != before.get(key):
            seen["undone"] += 1
            own = [rev for rev in chosen if (rev, key) in node.written and rev > max(results, default=0)]
            assert own and key not in named, (key, chosen)
            starts = [
                rev for rev in own if rev <= min(mistakes, default=latest)
            ]  # earlier ones changed no lasting value
            olds = [node.model[rev - 1].get(key) for rev in starts]
            is_gone = key not in after and permanent(starts[0] - 1, key) is None  # as a temporary value may be
            assert after.get(key) in olds or is_gone, (key, chosen)
            assert all(rev in chosen for rev in revs if rev > starts[-1]), (key, chosen)
        elif mistakes and key not in named and not (key.startswith(gaps) and key not in before):
            assert permanent(latest, key) == permanent(mistakes[0] - 1, key), (key, chosen)


@pytest.mark.parametrize("seed", few(range(40), 2))
@pytest.mark.parametrize("loss", LOSSES)
def test_the_past_is_as_the_model_remembers_it_or_is_said_to_be_unknown(tmp_path, run, loss, seed):
    rng = random.Random(f"{loss} {seed}")
    node = Node(tmp_path / "state.db", retain_entries=rng.choice([0, 0, 3, 8]))
    seen = Counter()
    with pytest.MonkeyPatch.context() as always:
        if loss == "none":
            always.setattr(versions, "VERSIONS_MAX", 999)
            always.setattr(sqlite_versions, "DROP_SURPLUS", "SELECT ?")
        node.write(None)
        lease = node.write({"op": "lease_grant", "ttl": 3600})["lease"]
        for step in range(1, 121):
            request = random_write(rng, lease, loss == "none")
            node.write(request) if rng.random() < 0.9 else node.complete(request.get("then", [request]))
            if rng.random() < 0.15:
                rng.choice([node.checkpoint, node.restart, node.crash])()
            if step % 24 == 18:
                with pytest.MonkeyPatch.context() as patch:
                    lose_versions(node, loss, rng, patch)
            if step % 8 == 0:
                rev = max(node.machine.applied - rng.randrange(rng.choice([12, 40])), 1)
                check_get(run, node, rev, seen)
                check_revert(run, node, rev, seen, by_time=rng.random() < 0.4)
            if step % 8 == 5:
                first = max(node.machine.applied - rng.randrange(rng.choice([6, 25])), 1)
                revs = range(first, min(first + rng.choice([1, 3, 9]), node.machine.applied + 1))
                check_undo(run, node, [rev for rev in revs if rev == first or rng.random() < 0.8], seen)
    node.store.close()
    assert seen["value"] > 20 and seen["revert"]
    assert loss != "none" or (seen["undone"] and not (seen["unknown value"] or seen["refusal"]))
