"""`ddb import` counts its writes, and the `ddb undo` command that it prints reverts exactly those."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.import_export import import_data
from ddb.tools.cli.progress import insist
from tests.support import processes
from tests.support.fake_server import failure
from tests.support.harness import Cluster
from tests.support.lost_replies import Relay

Run = Callable[..., tuple[int, str]]
FILE, STATE = Path("in.jsonl"), Path("in.jsonl.import")
KEYS = [f"it's $a/{name}" for name in ('"\\', "\n", "🌊", "a/b", " ", "-", "y", "z")]
OLD = {KEYS[0]: 10**30, KEYS[3]: [""], KEYS[5]: None, KEYS[7]: {"\x00": 1}}


@pytest.fixture
def run(client: Client, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(import_data, "BATCH_OPS", 2)
    for key, value in OLD.items():
        client.put(key, value)
    write(*KEYS)
    return lambda *argv: (main.main(["--server", client.servers[0], *argv]), capsys.readouterr().err)


def write(*records: str | dict[str, Any]) -> None:
    lines = [json.dumps({"key": one, "value": ["new"]} if isinstance(one, str) else one) + "\n" for one in records]
    FILE.write_text("".join(lines), encoding="utf-8")


def rows(client: Client) -> dict[str, Any]:
    return {item["key"]: item["value"] for item in client.call({"op": "scan", "prefix": ""})["items"]}


def undo(run: Run, said: str) -> str:
    """Run the command in `said`, and return its prefix."""
    (line,) = (line for line in said.splitlines() if "To undo this: " in line)
    words = shlex.split(line.partition("To undo this: ")[2])
    code, err = run(*words[words.index("undo") :], "--yes")
    assert code == 0, err
    return words[words.index("--prefix") + 1] if "--prefix" in words else ""


def after_batches(patch: pytest.MonkeyPatch, action: Callable[[int], object]) -> None:
    """Call `action` with the number of each batch that is applied, before the import sees the reply."""

    def send(client: Client, request: dict[str, Any], *rest: Any) -> dict[str, Any]:
        reply = insist(client, request, *rest)
        if "seq" in request:
            action(request["seq"])
        return reply

    patch.setattr(import_data, "insist", send)


def interrupt(run: Run, at: int, is_killed: bool = False) -> str:
    """Import until the batch `at` is applied. A killed import leaves the state file as it was at that moment."""
    saved = []

    def stop(number: int) -> None:
        if number == at:
            saved.append(STATE.read_bytes())
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(import_data, "SAVED_EVERY_S", 0.0 if at == 2 else 1e12)
        after_batches(patch, stop)
        code, said = run("import", str(FILE))
    assert code == 130
    if is_killed:
        STATE.write_bytes(saved[0])
    return said


def test_the_counts_are_true_even_if_replies_are_lost(alone: Cluster, client: Client, run: Run) -> None:
    held = client.call({"op": "lease_grant", "ttl": 600})["lease"]
    client.call({"op": "put", "key": "held", "value": 1, "lease": held})
    write(*KEYS[:3], KEYS[1], "held", *({"key": key, "deleted": True} for key in KEYS[3:5]))
    with Relay(alone.nodes[0]) as relay:
        relay.answer = relay.losing_first_replies
        _, said = run("import", str(FILE), "--server", relay.address)
        assert "6 keys written in " in said and " s: 2 created, 2 overwritten, 1 deleted, 1 already absent. " in said
        assert undo(run, said) == "it's $a/"
    assert rows(client) == {**OLD, "held": 1}


def test_the_writes_of_other_clients_stay(client: Client, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    after_batches(monkeypatch, lambda number: client.put(f"it's $a/{number}", number))
    undo(run, run("import", str(FILE))[1])
    assert rows(client) == OLD | {f"it's $a/{number}": number for number in range(1, 5)}


@pytest.mark.parametrize(
    ("keys", "prefix"),
    [(["a/b/cd", "a/b/ce"], "a/b/"), (["-ab", "-ac"], ""), (["ab", "ac"], "a"), (["a", "b"], ""), (["a\n/b"], "a")],
)
def test_the_prefix_is_the_common_folder(client: Client, run: Run, keys: list[str], prefix: str) -> None:
    write(*keys)
    said = run("import", str(FILE))[1]
    assert undo(run, said) == prefix and rows(client) == OLD
    assert ("--prefix=-a" in said) == (keys[0] == "-ab")


def test_there_is_no_command_if_it_would_undo_nothing(run: Run) -> None:
    assert run("import", str(FILE), "--quiet") == (0, "")
    for record in ("ddb/counter/visits/0", {"key": "absent", "deleted": True}):
        write(record)
        code, said = run("import", str(FILE))
        assert code == 0 and "undo" not in said


def test_an_import_that_stops_can_be_undone(client: Client, run: Run) -> None:
    undo(run, interrupt(run, 3))
    assert rows(client) == OLD
    write(*KEYS[:3], {"key": 1, "value": 1})
    code, said = run("import", str(FILE), "--restart")
    assert code and undo(run, said) and rows(client) == OLD


@pytest.mark.parametrize("stops", [[1], [3], [2, 1], [2, 3]])
def test_the_command_covers_earlier_runs_that_were_killed(client: Client, run: Run, stops: list[int]) -> None:
    for at in stops:
        interrupt(run, at, is_killed=True)
    said = run("import", str(FILE))[1]
    assert "only part" not in said and undo(run, said) and rows(client) == OLD


def test_the_state_file_of_an_older_release_may_hide_earlier_runs(client: Client, run: Run) -> None:
    interrupt(run, 3)
    kept = json.loads(STATE.read_bytes())
    del kept["writes"]
    STATE.write_text(json.dumps(kept), encoding="utf-8")
    said = run("import", str(FILE))[1]
    assert "Resuming" in said and "only part" in said and undo(run, said) and rows(client) == OLD


def test_no_undo_is_promised_beyond_what_the_history_shows(alone: Cluster, run: Run) -> None:
    interrupt(run, 3)
    with Relay(alone.nodes[0]) as relay:
        relay.answer = lambda one: (
            failure("compacted") if one["op"] == "history" and "gaps" not in one else relay.passed_on(one)
        )
        assert "only part" in run("import", str(FILE), "--resume", "--server", relay.address)[1]
        relay.answer = lambda one: relay.passed_on(one) | ({"gaps": [{"prefix": "", "to": 9}]} if "gaps" in one else {})
        said = run("import", str(FILE), "--server", relay.address)[1]
    assert "too large for ddb to keep all old values" in said and "To undo" not in said


@pytest.mark.slow
def test_the_prefix_stays_within_the_rights_of_the_user(tmp_path: Path, run: Run) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        admin = ("--credentials", str(tmp_path / "registry" / "admin.ddb"))
        rights = ("--allow", "app/a-:rw", "--allow", "b/:rw", "--file", str(tmp_path / "app.ddb"))
        assert processes.ddb(cluster.addresses, *admin, "user", "add", "app", *rights).returncode == 0
        own = ("--server", cluster.addresses, "--credentials", "app.ddb")
        write("app/a-1", "app/a-2")
        assert undo(run, run("import", str(FILE), *own)[1]) == "app/a-"
        write("app/a-1", "b/1")
        assert "once for each of your prefixes" in run("import", str(FILE), *own)[1]
