"""`ddb import` of a backup, its --prefix, and files whose name or command is the wrong one."""

from __future__ import annotations

import gzip
import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.import_export import import_data
from tests.compatibility import recipe_data
from tests.compatibility.fixtures import unpack
from tests.support import processes
from tests.support.fake_server import failure
from tests.support.harness import Cluster
from tests.support.lost_replies import Relay
from tests.support.releases import since

Run = Callable[..., tuple[int, str, str]]
ODD: dict[str, Any] = {
    'a/"\\': 'say "hi" \\n', "a/\n": b"\x00\xff", "a/🌊": {"$b64": "no"}, "a/long": "é" * 5000, "a/n": 10**30, "a/0": None,
}  # fmt: skip


@pytest.fixture
def run(client: Client, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.chdir(tmp_path)

    def run_main(*argv: object) -> tuple[int, str, str]:
        server = [] if argv[0] == "restore" else ["--server", client.servers[0]]
        return main.main([*server, *map(str, argv)]), *capsys.readouterr()

    return run_main


def rows(client: Client) -> dict[str, Any]:
    return {item.key: item.value for item in client.scan_all()}


def back_up(client: Client, run: Run, values: dict[str, Any], name: str = "b.db") -> Path:
    """Make a backup with `values`, and delete all keys."""
    for key, value in values.items():
        client.put(key, value)
    assert run("backup", name)[0] == 0
    client.delete_prefix("", all_keys=True)
    return Path(name)


def test_importing_a_prefix_restores_its_keys_without_modifying_the_backup(client: Client, run: Run) -> None:
    client.put("a/brief", 1, ttl_s=600)
    client.put("a/online", 1, lease=client.lease(600))
    file = back_up(client, run, {**ODD, "a": 1, "b": 1}, "what? 100%#.csv")
    file.chmod(0o400)
    before = file.read_bytes(), file.stat().st_mtime_ns
    client.put("a/n", "today")
    client.put("a/new", "today")
    code, _, err = run("import", file, "--prefix", "a/")
    assert code == 0 and "7 keys written" in err and "read as a backup of revision" in err
    assert "Left out 1 key that belonged to a lock or a lease." in err
    assert rows(client) == {**ODD, "a/brief": 1, "a/new": "today"}
    assert 500 < client.get("a/brief").ttl_s <= 600
    assert (file.read_bytes(), file.stat().st_mtime_ns) == before and list(Path().iterdir()) == [file]


def test_a_maximally_nested_value_is_imported_from_a_backup(client: Client, run: Run) -> None:
    values = {"a": 1, "deep": json.loads("[" * 127 + "]" * 127), "z": 1}
    assert run("import", back_up(client, run, values), "--all")[0] == 0
    assert rows(client) == values


def test_importing_a_whole_backup_requires_an_explicit_option(client: Client, run: Run) -> None:
    file = back_up(client, run, {"a": 1, "b": 2})
    for options in ([], ["--prefix", ""], ["--into", ""], ["--all", "--prefix", "a"]):
        code, _, err = run("import", file, *options)
        assert code == 2 and ("is empty" if "" in options else "--all") in err, options
    assert "as a whole" in run("import", file, "--prefix", "ddb/object/x/info/")[2]
    code, _, err = run("import", file, "--prefix", "c")
    assert code == 3 and "b.db has no key to import that begins with 'c'." in err
    assert run("import", file, "--dry-run")[:2] == (0, "put\ta\t1\nput\tb\t2\n")
    assert rows(client) == {}
    assert run("import", file, "--into", "old/")[0] == run("import", file, "--all")[0] == 0
    assert rows(client) == {"a": 1, "b": 2, "old/a": 1, "old/b": 2}


def test_an_interrupted_import_resumes_only_with_the_same_prefix(
    alone: Cluster, client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_data, "BATCH_OPS", 2)
    file = back_up(client, run, {**ODD, "b": 1})
    with Relay(alone.nodes[0]) as relay:
        relay.answer = lambda one: failure("forbidden") if one.get("seq") == 2 else relay.passed_on(one)
        assert run("import", file, "--prefix", "a/", "--server", relay.address)[0] == 1
    state = Path("b.db.import").read_bytes()
    assert (
        "Resuming after key 2. To start over, add --restart.\nddb: 4 keys written"
        in run("import", file, "--prefix", "a/")[2]
    )
    assert rows(client) == ODD
    Path("b.db.import").write_bytes(state)
    assert run("import", file, "--prefix", "b")[2].startswith("ddb: 1 key written")


def test_nothing_is_imported_from_a_damaged_backup_or_another_database(
    alone: Cluster, client: Client, run: Run
) -> None:
    good = back_up(client, run, {"a": 1, "z": "milk"}).read_bytes()
    Path("changed.db").write_bytes(good.replace(b"milk", b"silk"))
    Path("cut.db").write_bytes(good[: len(good) // 2])
    with closing(sqlite3.connect("other.db")) as other:
        other.execute("CREATE TABLE meta (x)")
    for file, sentence in (
        ("changed.db", "changed.db is damaged"),
        ("cut.db", "cut.db is damaged"),
        ("other.db", "other.db: This is not a backup. It is an SQLite database"),
        (alone.nodes[0].directory / "state.db", "is not a backup, but a node's snapshot"),
    ):
        code, _, err = run("import", file, "--prefix", "a")
        assert code and sentence in err, (file, err)
    piped = processes.ddb(client.servers[0], "import", "-", "--prefix", "a", stdin=good)
    assert piped.returncode == 2 and "give the name of its file" in piped.stderr
    assert rows(client) == {}


@pytest.mark.slow
@pytest.mark.parametrize("release", since("5.0.0"))
def test_the_backups_of_earlier_releases_are_imported(client: Client, run: Run, tmp_path: Path, release: str) -> None:
    answers = unpack(release, tmp_path)
    assert run("import", "backup.db", "--all")[0] == 0
    then = next(reply for request, reply in answers["replies"] if request["op"] == "scan")["items"]
    wanted, found = (
        {item["key"]: item["value"] for item in items if item["key"].startswith("a/")}
        for items in (then, client.call({"op": "scan", "prefix": "a/"})["items"])
    )
    del wanted["a/leased"]
    assert found == wanted != {}
    if release in since("5.1.0"):
        assert client.replicated(recipe_data.NAME, recipe_data.Diary).read() == recipe_data.Diary(recipe_data.entries())
        assert client.lock(recipe_data.NAME).acquire(30)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("in.jsonl", '{"key":"ab","value":"1"}\n{"key":"b","value":"2"}\n{"key":"c","deleted":true}\n'),
        ("in.json", '{"ab":"1","b":"2"}'),
        ("in.csv", "key,value\nab,1\nb,2\n"),
        ("in.env", "ab=1\nb=2\n"),
        ("in.toml", 'ab = "1"\nb = "2"\n'),
        (
            "etcd",
            "".join(json.dumps({"key": key, "value": "MQ==", "mod_revision": 2}) + "\n" for key in ("YWI=", "Yg==")),
        ),
    ],
)
def test_the_prefix_option_matches_the_original_keys_in_every_format(run: Run, name: str, content: str) -> None:
    Path(name).write_text(content)
    assert run("import", name, "--prefix", "a", "--into", "a/", "--dry-run")[:2] == (0, 'put\ta/ab\t"1"\n')


def test_importing_only_a_prefix_of_an_export_passes_the_checksum_check(client: Client, run: Run) -> None:
    client.put("a", 1)
    client.put("b", 2)
    run("export", "all")
    assert run("import", "all", "--prefix", "b", "--dry-run")[:2] == (0, "put\tb\t2\n")


def test_export_warns_if_the_file_extension_suggests_another_format(client: Client, run: Run) -> None:
    client.put("a", 1)
    advice = {
        "x.CSV": "ddb scan -o csv",
        "x.db": "ddb backup",
        "x.jsonl.gz": "| gzip",
        "x.toml": ".jsonl",
        ".env": ".jsonl",
    }
    for name, words in advice.items():
        code, _, err = run("export", name)
        assert code == 0 and f"Despite its name, {name} holds JSON Lines" in err and words in err
        assert run("import", name, "--dry-run")[:2] == (0, "put\ta\t1\n")
    for words in (["x.jsonl"], ["csv"], ["x.txt"], ["quiet.csv", "-q"]):
        assert "Despite" not in run("export", *words)[2]


@pytest.mark.slow
def test_restore_identifies_the_file_type_when_given_something_other_than_a_backup(client: Client, run: Run) -> None:
    good = back_up(client, run, {"a": "milk"}).read_bytes()
    run("export", "export")
    with closing(sqlite3.connect("other.db")) as other:
        other.execute("CREATE TABLE people (name)")
    for content, sentence in (
        (Path("export").read_bytes(), "is not a backup. It is an export. `ddb import`"),
        (Path("export").read_text().encode("utf-16"), "is not a backup. It is an export."),
        (b"key,value\na,1\n", "is not a backup. It is text. `ddb import`"),
        (gzip.compress(good), "is not a backup. It is packed."),
        (b'{"authority":"-----BEGIN CERTIFICATE-----"}', "is not a backup. It holds credentials"),
        (Path("other.db").read_bytes(), "is not a backup. It is an SQLite database"),
        (b"", "is not a backup. It is empty."),
        (bytes(5000), "is not a backup. `ddb backup` did not write it"),
        (bytes(16) + good[16:], "file is damaged"),
        (good.replace(b"milk", b"silk"), "file is damaged"),
    ):
        Path("file").write_bytes(content)
        code, _, err = run("restore", "file", "--data-dir", "new")
        assert code == 1 and sentence in err, err
    assert "`ddb recover`" in run("restore", "new", "--data-dir", "newer")[2]
    assert run("restore", "b.db", "--data-dir", "new")[0] == 0
