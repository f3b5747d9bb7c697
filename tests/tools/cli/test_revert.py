"""`ddb history` with versions, and `ddb revert`, against a node whose history is always empty."""

import json

import pytest

from ddb.tools.cli import main
from tests.support.harness import Cluster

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
    assert "(not kept)" not in run("history", "edited", "--reverse", "--limit", 2)[1]
    assert run("history", "--prefix", "edit", "--versions")[1] == listed
    assert "use --prefix" in run("history", "edit/")[2]
    assert "add --versions" in run("history", "--prefix", "edit")[2]
    assert "compacted" in run("history", "edited", "--from", revs[5])[2]
    assert json.loads(run("history", "edited", "--json")[1])["changes"] == []
    assert len(json.loads(run("history", "edited", "--json", "--versions")[1])["changes"]) == 10
    assert run("history", "edited", "-o", "raw")[1] == ""
    assert run("history", "edited", "-o", "raw", "--versions")[1:] == ("".join(f"{n}\n" for n in range(2, 12)), note)
    assert [change.value for change in db.history(key="edited", versions=True)] == [*range(2, 12)]

    assert "ddb revert" in run("undo", revs[-1])[2]
    assert "ddb history KEY" in run("get", "edited", "--rev", revs[5])[2]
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
        (["ddb/counter/c/value", "--to", other], 2, "belong to recipes"),
    ]:
        found, _, complaint = run("revert", *words)
        assert found == code and message in complaint
    assert db.get("mine").rev == latest
