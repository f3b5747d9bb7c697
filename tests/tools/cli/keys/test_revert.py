"""`ddb history` with versions, and `ddb revert`, against a node whose history is always empty."""

import json
import re
import shlex
import time
from datetime import UTC, datetime

import pytest

from ddb.tools.cli import main
from tests.support.changes import both, delete, put
from tests.support.harness import Cluster, wait

VALUES = ['say "hi" \\n 🌊', b"\x00\xff", {"$b64": "no base64"}, None, 10**30, 1.0, "", "7"]


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("revert"), 1, registry=False, retain=0) as cluster:
        yield cluster.client()


@pytest.fixture
def run(db, capsys):
    return lambda *argv: (main.main(["--server", db.servers[0], *map(str, argv)]), *capsys.readouterr())


@pytest.mark.parametrize("value", VALUES)
def test_a_deleted_value_comes_back_unchanged(db, run, value):
    key = f'a "\\ 🗝 {value!r}'
    rev = db.put(key, value).rev
    deleted = db.call({"op": "delete", "key": key})["rev"]
    db.snapshot()
    code, _, advice = run("revert", key, "--to", deleted)
    assert code == 2 and f"use --to {rev}." in advice
    assert run("revert", key, "--to", rev)[0] == 0
    assert repr(db.get(key).value) == repr(value)


def test_the_listing_admits_its_gaps_and_scripts_get_versions_only_on_request(db, run):
    revs = [db.put("edited", number).rev for number in range(12)]
    db.snapshot()
    _, listed, note = run("history", "edited")
    assert [int(line.split()[0]) for line in listed.splitlines()[1:]] == revs[1:]
    assert listed.count("(not kept)") == 1 and "changes may be missing" in note
    assert "(not kept) means that ddb still has the value" in note
    assert "(not kept)" not in "".join(run("history", "edited", "--reverse", "--limit", 2)[1:])
    assert run("history", "--prefix", "edit", "--versions")[1] == listed
    assert "history --prefix edit/" in run("history", "edit/")[2]
    assert "add --versions" in run("history", "--prefix", "edit")[2]
    assert "compacted" in run("history", "edited", "--from", revs[5])[2]
    assert json.loads(run("history", "edited", "--json")[1])["changes"] == []
    assert len(json.loads(run("history", "edited", "--json", "--versions")[1])["changes"]) == 10
    assert run("history", "edited", "-o", "raw")[1] == ""
    _, raw, raw_note = run("history", "edited", "-o", "raw", "--versions")
    assert raw == "".join(f"{n}\n" for n in range(2, 12)) and raw_note == note.partition("\n")[2]
    assert [change.value for change in db.history(key="edited", versions=True)] == [*range(2, 12)]

    assert f"ddb undo {revs[-1]} --prefix edited" in run("undo", revs[-1])[2]
    assert run("get", "edited", "--rev", revs[5])[:2] == (0, "5\n")
    code, _, complaint = run("get", "edited", "--rev", revs[0])
    assert code == 1 and "compacted" in complaint and "don't prove" in complaint
    assert run("revert", "edited", "--to", revs[0])[0] == 3
    assert run("revert", "edited", "--to", revs[1])[0] == 0 and db.get("edited").value == 1


def test_a_revert_ends_a_mistaken_ttl_but_makes_nothing_temporary_permanent(run, db, client):
    right = db.put("setting", "right").rev
    db.put("setting", "wrong", ttl_s=3600)
    assert run("revert", "setting", "--to", right)[0] == 0
    assert (db.get("setting").value, db.get("setting").ttl_s) == ("right", None)

    lease = client.call({"op": "lease_grant", "ttl": 3600})["lease"]  # this node has a history
    for fields in ({"ttl": 3600}, {"lease": lease}):
        revs = [client.call({"op": "put", "key": "held", "value": 1, **fields})["rev"] for _ in range(2)]
        for rev in revs:
            assert "had a TTL or a lease" in run("revert", "held", "--to", rev, "--server", client.servers[0])[2]


def test_a_mistaken_revert_changes_nothing(db, run):
    db.put("mine", 1)
    other = db.put("other", 2).rev
    latest = db.put("mine", 3).rev
    for words, code, message in [
        (["mine", "--to", other], 3, "didn't change 'mine'"),
        (["mine", "--to", 10**15], 3, "ddb history mine"),
        (["mine", other], 2, "with --to"),
        ([other], 2, "use `ddb undo`"),
        (["mine", "--to", other, "--dry-run"], 2, "requires --prefix"),
        (["mine", "--prefix", "mi", "--to", other], 2, "either KEY or --prefix"),
        (["--prefix", "", "--to", other, "--yes"], 2, "--prefix is empty"),
        (["--prefix", "mi", "--yes"], 2, "last good revision"),
        (["--prefix", "mi", "--to", 10**15, "--yes"], 2, "There is no revision"),
        (["--prefix", "mi", "--to", other], 2, "add --yes"),
        (["--prefix", "typo/", "--to", other, "--yes"], 3, "No key that begins with 'typo/'"),
        (["--prefix", "ddb/queue/", "--to", other, "--yes"], 2, "belong to recipes"),
        (["ddb/counter/c/value", "--to", other], 2, "belong to recipes"),
    ]:
        found, _, complaint = run("revert", *words)
        assert found == code and message in complaint
    assert db.get("mine").rev == latest


def test_a_permanent_value_comes_back_although_the_key_is_leased_now(db, run):
    lease = db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    rev = db.put("taken", "permanent").rev
    db.call({**put("taken", "leased"), "lease": lease})
    assert "which is not kept" in run("history", "taken")[1]
    assert run("revert", "taken", "--to", rev)[0] == 0 and db.get("taken").value == "permanent"


@pytest.mark.parametrize("first", [put("twice", "unseen"), delete("twice")])
def test_a_value_that_its_own_batch_replaced_never_comes_back(db, run, first):
    db.put("twice", "before")
    temporary = db.call(both(first, {**put("twice", "temporary"), "ttl": 3600}))["rev"]
    permanent = db.call(both(first, put("twice", "seen")))["rev"]
    db.put("twice", "later")
    for command in (["revert", "twice", "--to"], ["get", "twice", "--rev"]):
        code, _, complaint = run(*command, temporary)
        assert code in (1, 2) and "had a TTL or a lease" in complaint
    assert run("revert", "twice", "--to", permanent)[0] == 0 and db.get("twice").value == "seen"


def test_history_says_how_to_see_long_values_and_shows_the_changed_lines(db, run, monkeypatch):
    text = "".join(f"setting {number} = 'on'\n" for number in range(20))
    rev = db.put("file", text).rev
    for value in (text.replace("12 = 'on'", "12 = \x1b[2J"), {"a": 1, "b": 10**30}, {"a": "1", "b": 10**30}):
        db.put("file", value)
    with monkeypatch.context() as patch:
        patch.setattr("sys.stdout.isatty", lambda: True)
        assert "ddb get KEY --rev" in run("history", "file")[2] and "are cut" not in run("history", "mine")[2]
    assert run("get", "file", "--rev", rev, "-o", "raw")[1] == text
    _, edit, _, retyped = run("history", "file", "--diff")[1].split("\nrevision ")
    assert re.findall("(?m)^[-+].*", edit) == ["-setting 12 = 'on'", '+"setting 12 = \\u001b[2J"']
    assert re.findall("(?m)^[-+].*", retyped) == ['-  "a": 1,', '+  "a": "1",']
    assert run("history", "file", "--diff", "--json")[0] == 2


def values_in(db, prefix):
    return {key: repr(value) for key, value in db.items(prefix=prefix)}


def test_undo_prints_the_command_that_works_from_the_versions(db, run):
    folder = "con fig's/"
    for number, value in enumerate(VALUES):
        db.put(f"{folder}{number}", value)
    before = values_in(db, folder)
    bad = both(put(f"{folder}0", "wrong"), delete(f"{folder}1"), put(f"{folder}added"), put(f"{folder}2", False))
    revs = [db.call(bad)["rev"] for _ in range(11)]
    db.snapshot()
    _, *words = shlex.split(re.search("`(ddb undo .*?)`", run("undo", f"{revs[0]}-{revs[-1]}")[2])[1])
    assert run(*words, "--dry-run")[1].count("\n") == 4 and values_in(db, folder) != before
    code, done, _ = run(*words, "--yes")
    assert code == 0 and "3 keys put back and 1 key deleted" in done and values_in(db, folder) == before
    assert run(*words, "--yes")[0] == 0 and values_in(db, folder) == before


def test_an_undo_from_the_versions_keeps_later_edits_and_the_results_of_items(db, run):
    db.call(both(*(put(f"old/{name}", "right") for name in ("a", "edited", "hot", "result"))))
    queue = db.queue("old")
    queue.put("item")
    first = db.call(both(*(put(f"old/{name}", "wrong") for name in ("a", "edited", "hot", "result", "new"))))["rev"]
    with queue.take(wait_s=30) as task:
        task.put("old/result", "wrong")
    last = db.put("old/a", "worse").rev
    db.put("old/edited", "edit")
    for number in range(10):
        db.put("old/hot", number)
    db.snapshot()
    words = ["undo", f"{first}-{last}", "--prefix", "old/", "--yes"]
    code, _, complaint = run(*words)
    assert code == 4 and "add --skip-changed --skip-unknown" in complaint and db.get("old/a").value == "worse"
    assert "(changed since): 'old/edited'." in complaint and "no longer known): 'old/hot'." in complaint
    assert run(*words, "--skip-changed", "--skip-unknown")[0] == 0
    assert dict(db.items(prefix="old/")) == {
        "old/a": "right",
        "old/edited": "edit",
        "old/hot": 9,
        "old/result": "wrong",
    }
    for prefix, message in (("ddb/queue/", "have no versions"), ("d", "--prefix d --skip-unknown")):
        code, _, complaint = run("undo", last, "--prefix", prefix)
        assert code == 1 and message in complaint


def test_an_old_undo_of_keys_without_a_common_prefix_needs_consent_to_skip_the_recipes(db, run):
    keys = ["HOST", "PORT", "SECRET", "MODE", "APP", "LOG"]
    rev = db.call(both(*map(put, keys)))["rev"]
    code, _, complaint = run("undo", rev, "--yes")
    assert code == 1 and f"`ddb undo {rev} --skip-unknown" in complaint and db.get("HOST") is not None
    code, _, complaint = run("undo", rev, "--skip-unknown", "--yes")
    assert code == 0 and "'ddb/'" in complaint and [db.get(key) for key in keys] == [None] * 6


def test_a_revert_goes_back_to_a_time_and_shows_its_revision_and_zone(db, run):
    def time_of(rev):
        (change,) = db.call({"op": "history", "from": rev, "to": rev, "versions": True})["changes"]
        return change["at"] / 1000

    good = db.put("timed/a", "right").rev
    wait(lambda: time.time() > time_of(good) + 0.003)
    then = datetime.fromtimestamp(time_of(good) + 0.002, UTC).isoformat()
    db.call(both(put("timed/a", "wrong"), put("timed/b")))
    assert "didn't exist then" in run("revert", "timed/b", "--to", then)[2]
    assert f"value from revision {good} as" in run("revert", "timed/a", "--to", then)[1]
    code, _, said = run("revert", "--prefix", "timed/", "--to", then, "--yes")
    assert code == 0 and "+00:00 (UTC)" in said and f"revision {good}." in said
    for to, code, message in (("20d", 3, "no write up to"), ("9999-01-01", 2, "and now"), ("9:00", 2, "neither")):
        found, _, complaint = run("revert", "--prefix", "timed/", "--to", to, "--yes")
        assert found == code and message in complaint
    assert values_in(db, "timed/") == {"timed/a": "'right'"}


def test_a_purge_of_one_key_leaves_longer_keys_revertible(db, run):
    rev = db.call(both(put("tenant/1", "secret"), put("tenant/12/plan", "right")))["rev"]
    db.call(both(delete("tenant/1"), put("tenant/12/plan", "wrong")))
    assert run("purge", "tenant/1", "--yes")[0] == 0
    assert run("revert", "--prefix", "tenant/12/", "--to", rev, "--yes")[0] == 0
    code, _, complaint = run("revert", "--prefix", "tenant/", "--to", rev, "--yes")
    assert code == 4 and "no longer known): 'tenant/1'." in complaint and "key range" not in complaint


def test_the_doctor_names_a_folder_that_has_lost_versions(tmp_path, run):
    with Cluster(tmp_path, 1, registry=False, versions_bytes=100_000) as cluster:
        db = cluster.client()
        db.call(both(put("config/a"), *(put(f"user/{n}") for n in range(500))))
        db.snapshot()
        cluster.nodes[0].restart()
        (finding,) = json.loads(run("doctor", "--json", "--server", cluster.addresses)[1])["work"]
        assert finding["check"] == "lost_versions" and "dropped in 'user/' (on " in finding["message"]


def test_unknown_keys_stop_a_revert_until_the_user_skips_them_and_leased_keys_stay(db, run):
    lease = db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    rev = db.call(both(put("mix/hot", "right"), put("mix/cold", "right")))["rev"]
    for number in range(11):
        db.put("mix/hot", number)
    db.put("mix/cold", "wrong")
    db.call({**put("mix/worker"), "lease": lease})
    db.snapshot()
    words = ["revert", "--prefix", "mix/", "--to", rev, "--yes"]
    code, _, complaint = run(*words, "--skip-changed")
    assert code == 4 and "'mix/hot'" in complaint and "add --skip-unknown" in complaint
    assert db.get("mix/cold").value == "wrong"
    code, printed, _ = run(*words, "--skip-unknown", "--json")
    assert code == 0 and [one["action"] for one in json.loads(printed)["changes"]] == ["put", "refuse", "skip"]
    assert values_in(db, "mix/") == {"mix/cold": "'right'", "mix/hot": "10", "mix/worker": "1"}
