"""`ddb undo`, and the hint of `ddb del`, against a real node."""

from __future__ import annotations

import itertools
import json
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import ddb
from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.keys import undo
from ddb.util.launcher import command_of
from tests.support import processes
from tests.support.fake_server import failure
from tests.support.harness import Cluster, wait
from tests.support.lost_replies import Relay
from tests.support.processes import DDB, environment
from tests.support.terminal import ENTER, Terminal

Run = Callable[..., tuple[int, str, str]]
Message = dict[str, Any]
ODD: dict[str, Any] = {
    'a"\\': 'say "hi" \\n', "b\n\x1b[2J": b"\x00\xff", "c/🌊": {"$b64": "no base64"}, "d": None, "e": 10**30, "f": "",
}  # fmt: skip


@pytest.fixture(autouse=True)
def temporary(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder for temporary files."""
    folder = tmp_path_factory.mktemp("temporary")
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    return folder


@pytest.fixture
def run(client: Client, capsys: pytest.CaptureFixture[str]) -> Run:
    def run_main(*argv: object) -> tuple[int, str, str]:
        return main.main(["--server", client.servers[0], *map(str, argv)]), *capsys.readouterr()

    return run_main


@pytest.fixture
def run_as_person(run: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    def run_main(*argv: object) -> tuple[int, str, str]:
        with monkeypatch.context() as patch:
            patch.setenv("TERM", "dumb")
            for stream in (sys.stdout, sys.stderr):
                patch.setattr(stream, "isatty", lambda: True)
            return run(*argv)

    return run_main


def rows(client: Client, prefix: str = "") -> dict[str, Any]:
    return {item.key: item.value for item in client.scan_all(prefix)}


def put_all(client: Client, values: dict[str, Any]) -> int:
    puts = [{"op": "put", "key": key, "value": value} for key, value in values.items()]
    return [client.batch(puts[first : first + 5000]) for first in range(0, len(puts), 5000)][-1]


def span(client: Client, work: Callable[[], object]) -> str:
    """Do `work`, and return the range of its revisions."""
    first = client.scan(limit=1).rev + 1
    work()
    return f"{first}-{client.scan(limit=1).rev}"


def hinted(said: str) -> list[str]:
    """The words after `ddb` in the hint, as a real shell reads them."""
    command = said.partition(f"To undo this: {command_of(same_shell=True)} ")[2]
    assert command and command.removesuffix("\n").isprintable(), said
    return subprocess.check_output(["sh", "-c", f"printf '%s\\0' {command}"], encoding="utf-8").split("\0")[:-1]


def test_puts_and_deletes_are_undone_and_so_is_the_undo(client: Client, run: Run) -> None:
    put_all(client, {**ODD, "g": 1})

    def mistakes() -> None:
        client.put("g", True)
        client.delete_prefix("", all_keys=True)
        put_all(client, {"d": "again", "new": 1, "brief": 1})
        client.delete("brief")

    revisions = span(client, mistakes)
    code, out, err = run("undo", revisions, "--yes")
    assert (code, err) == (0, "") and "\x1b" not in out
    assert "\n7 keys put back and 1 key deleted at revision " in out
    assert repr(rows(client)) == repr({**ODD, "g": 1})
    assert run("undo", revisions, "--yes") == (0, "", "ddb: There is nothing left to undo.\n")
    assert run("undo", out.split()[-1], "--yes")[0] == 0
    assert rows(client) == {"d": "again", "new": 1}


def test_nothing_is_written_without_a_yes(client: Client, run: Run) -> None:
    put_all(client, {f"k{n:02}": n for n in range(30)})
    revisions = span(client, lambda: client.delete_prefix("k"))
    code, out, err = run("undo", revisions)
    assert code == 2 and "add --yes" in err
    assert len(out.splitlines()) == 22 and "and 10 more" in out
    code, out, _ = run("undo", revisions, "--dry-run", "--yes")
    assert (code, out) == (0, "".join(f"put\tk{n:02}\t{n}\n" for n in range(30)))
    code, out, _ = run("undo", revisions, "--dry-run", "--json", "--prefix", "k29")
    assert json.loads(out) == {"ok": True, "revisions": [], "changes": [{"action": "put", "key": "k29", "value": 29}]}
    assert rows(client) == {}


def test_on_a_terminal_del_prints_the_undo_command_and_undo_asks_for_confirmation(
    client: Client, tmp_path: Path
) -> None:
    client.put("tmp/a", "kept")
    command = shlex.join(DDB)
    script = f"{command} del --prefix tmp/; read rev; {command} undo $rev; {command} undo $rev; read end"
    with Terminal(
        ["sh", "-c", script], tmp_path, environment(DDB_SERVER=client.servers[0]), size=(400, 50)
    ) as terminal:
        terminal.wait_for(" --prefix tmp/")
        rev = client.history(key="tmp/a").changes[-1].rev
        assert re.search(f"1 key deleted\nddb: To undo this: .* -m ddb undo {rev} --prefix tmp/\n", terminal.screen())
        terminal.type(f"{rev}{ENTER}")
        terminal.wait_for("Undo this, with 1 key put back? [y/N]")
        terminal.type(ENTER)
        wait(lambda: terminal.screen().count("[y/N]") == 2)
        assert "Nothing was changed." in terminal.screen() and rows(client) == {}
        terminal.type(f"y{ENTER}")
        terminal.wait_for("1 key put back at revision")
    assert rows(client) == {"tmp/a": "kept"}


def test_keys_that_have_changed_since_are_named_and_nothing_is_written(client: Client, run: Run) -> None:
    put_all(client, {"a": 1, "b": 1, "c": 1})
    revisions = span(client, lambda: client.delete_prefix("", all_keys=True))
    client.put("a", True)
    client.put("unrelated", 1)
    client.put("b", 2)
    latest = client.delete("b").rev
    refused = "ddb: Refused 2 keys (changed since): 'a', 'b'.\n"
    advice = "ddb: Nothing was changed. To undo the other keys, add --skip-changed."
    advice += f" To undo their later changes too, add the revisions {latest - 3},{latest - 1}-{latest}.\n"
    for option in ("--yes", "--dry-run"):
        assert run("undo", revisions, option)[::2] == (4, refused + advice)
    assert rows(client) == {"a": True, "unrelated": 1}
    assert run("undo", revisions, "--yes", "--skip-changed")[::2] == (0, refused)
    assert rows(client) == {"a": True, "c": 1, "unrelated": 1}


def test_undo_refuses_to_overwrite_a_change_made_between_two_listed_revisions(client: Client, run: Run) -> None:
    first, _, last = (client.put("k", n).rev for n in range(3))
    assert run("undo", f"{first},{last}", "--yes")[0] == 4


@pytest.mark.parametrize(("option", "code", "after"), [("--yes", 4, {"b": 2}), ("--skip-changed", 0, {"a": 1, "b": 2})])
def test_a_key_that_changes_after_the_plan_is_refused_too(
    alone: Cluster, client: Client, run: Run, option: str, code: int, after: Message
) -> None:
    put_all(client, {"a": 1, "b": 1})
    revisions = span(client, lambda: client.delete_prefix("", all_keys=True))

    def answer(request: Message) -> Message:
        if request["op"] == "txn":
            client.put("b", 2)
        return relay.passed_on(request)

    with Relay(alone.nodes[0]) as relay:
        relay.answer = answer
        ran = run("undo", revisions, "--yes", option, "--server", relay.address)
    assert ran[0] == code and "Refused 1 key (changed since): 'b'." in ran[2]
    assert rows(client) == after


def test_undo_neither_restores_nor_removes_locks_and_leased_keys(client: Client, run: Run) -> None:
    consul = {"consul/kv/locked": {"session": "s"}, "consul/held/s/locked": 1, "consul/session/s": {}}
    put_all(client, {"plain": 1, **consul})
    client.put("online", 1, lease=client.lease(600))
    lock = client.lock("taken", 600)

    def work() -> None:
        with client.lock("brief", 600):
            client.delete_prefix("consul/")
        client.delete("plain")
        client.delete("online")
        lock.acquire()

    code, _, err = run("undo", span(client, work), "--yes")
    assert code == 0 and "Left out 5 keys (part of a lock or a lease): " in err and "'online'" in err
    assert len(lock.holders()) == 1
    assert run("undo", span(client, lock.release), "--yes")[0] == 3
    assert rows(client) == {"plain": 1}


def test_a_restored_key_gets_its_remaining_ttl(client: Client, run: Run) -> None:
    client.put("long", 1, ttl_s=600)
    client.put("short", 1, ttl_s=0.2)
    client.put("lasting", 1)
    revisions = span(
        client, lambda: (client.delete_prefix("lo"), client.delete("short"), client.put("lasting", 2, ttl_s=0.3))
    )
    wait(lambda: client.get("lasting") is None)
    assert run("undo", revisions, "--yes")[::2] == (0, "ddb: Left out 1 key (expired by now): 'short'.\n")
    assert rows(client) == {"long": 1, "lasting": 1}
    assert 500 < client.get("long").ttl_s < 599.9 and client.get("lasting").ttl_s is None


def test_time_spent_at_the_prompt_is_deducted_from_restored_ttls(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put("hour", 1, ttl_s=3600)
    client.put("minutes", 1, ttl_s=600)
    revisions = span(client, lambda: client.delete_prefix("", all_keys=True))

    def slowly(*_: object) -> bool:
        monkeypatch.setattr("ddb.tools.cli.keys.undo_plan.time", mock.Mock(monotonic=lambda: time.monotonic() + 1000))
        return True

    monkeypatch.setattr(undo, "confirm", slowly)
    assert run("undo", revisions)[::2] == (0, "ddb: Left out 1 key (expired by now): 'minutes'.\n")
    assert rows(client) == {"hour": 1} and client.get("hour").ttl_s < 2600


@dataclass
class Diary:
    lines: list[int] = field(default_factory=list)

    @ddb.command
    def add(self, line: int) -> None:
        self.lines.append(line)


def test_undo_restores_a_deleted_object_or_queue_but_does_not_revert_normal_operations(
    client: Client, run: Run
) -> None:
    diary, queue = client.replicated("diary", Diary), client.queue("jobs")
    calls = span(client, lambda: [(diary.call(Diary.add, n), queue.put(n)) for n in range(8)])
    code, _, err = run("undo", calls, "--yes")
    assert code == 3 and "(part of a queue, counter, job or replicated object)" in err
    deletion = span(client, lambda: client.delete_prefix("ddb/"))
    assert run("undo", deletion, "--yes", "--prefix", "ddb/object/diary/log/")[0] == 3
    assert run("undo", deletion, "--yes")[::2] == (0, "")
    assert run("undo", deletion, "--yes")[::2] == (0, "ddb: There is nothing left to undo.\n")
    diary.call(Diary.add, 8)
    queue.put(8)
    assert diary.read() == client.replicated("diary", Diary).read() == Diary(list(range(9)))
    assert [queue.get(30) for _ in range(9)] == list(range(9))


@pytest.mark.parametrize("clears", [False, True])
def test_all_deleted_queue_items_are_restored_even_after_a_newer_put(client, run, clears):
    queue = client.queue("jobs", attempts_max=1)
    queue.put_all(range(49))
    queue.put("later", delay_s=600)
    with pytest.raises(OSError, match="no paper"), queue.take():
        raise OSError("no paper")
    before = rows(client, queue.prefix)
    deletion = span(client, queue.clear if clears else lambda: client.delete_prefix("ddb/"))
    last = queue.put("new")
    queue.get()
    assert run("undo", deletion, "--yes")[::2] == (0, "")
    assert rows(client, queue.prefix) == before | {f"{queue.prefix}tickets": last}


def test_a_delayed_item_is_restored_even_if_it_is_now_due(client, run, monkeypatch):
    queue = client.queue("jobs")
    number = queue.put("due", delay_s=600)
    deletion = span(client, lambda: queue.drop(number))
    clock = itertools.count(time.monotonic() + 1000, 1000)
    monkeypatch.setattr("ddb.tools.cli.keys.undo_plan.time", mock.Mock(monotonic=lambda: next(clock)))
    assert run("undo", deletion, "--yes")[0] == 0
    assert queue.get(30) == "due"


def test_undo_does_not_restore_items_that_failed_or_were_consumed_without_a_session(client, run):
    queue = client.queue("jobs", attempts_max=1)
    queue.put_all(["a", "b"])

    def work():
        with pytest.raises(OSError, match="no paper"), queue.take():
            raise OSError("no paper")
        client.call({"op": "queue_get", "queue": "jobs"})

    assert run("undo", span(client, work), "--yes", "--prefix", f"{queue.prefix}item/")[0] == 3
    assert queue.size() == 0


def test_invalid_or_no_op_revisions_print_an_error(client: Client, run: Run) -> None:
    rev = client.put("k", 1).rev
    idle = client.call({"op": "delete", "key": "nothing"})["rev"]
    for words, code, sentence in (
        ([idle], 3, f"Revision {idle} changed no key."),
        ([rev, "--prefix", "x"], 3, f"Revision {rev} changed no key that begins with 'x'."),
        ([f"{rev}-{10**15}"], 2, f"There is no revision {10**15} yet; the latest is "),
        ([rev, idle], 2, "a range like 12-40"),
        *(([text], 2, "a range like 12-40") for text in ("0", "9-3", "3..9", "3-", "-3", "3,", "city", "9" * 5000)),
    ):
        ran = run("undo", *words, "--yes")
        assert ran[:2] == (code, "") and sentence in ran[2], words
    assert rows(client) == {"k": 1}


def test_an_older_node_can_undo_only_the_creation_of_a_key(
    alone: Cluster, client: Client, run: Run, run_as_person: Run
) -> None:
    created, changed = client.put("new", 1).rev, [client.put("old", n).rev for n in range(2)][-1]
    with Relay(alone.nodes[0]) as relay:
        relay.answer = lambda request: relay.passed_on({name: request[name] for name in request.keys() - {"previous"}})
        code, _, err = run("undo", f"{created},{changed}", "--yes", "--server", relay.address)
        assert code == 1 and f"does not tell what 'old' was before revision {changed}" in err
        assert rows(client) == {"new": 1, "old": 1}
        assert run("undo", created, "--yes", "--server", relay.address)[0] == 0
        assert run_as_person("del", "--all", "--server", relay.address) == (0, "1 key deleted\n", "")


def test_an_interrupted_undo_resumes_and_applies_each_batch_once_despite_lost_replies(
    alone: Cluster, client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo, "OPERATIONS_MAX", 2)
    values = dict.fromkeys("abcde", 1)
    put_all(client, values)
    revisions = span(client, lambda: client.delete_prefix("", all_keys=True))
    with Relay(alone.nodes[0]) as relay:
        relay.answer = lambda one: failure("forbidden") if one.get("seq") == 2 else relay.passed_on(one)
        code, _, err = run("undo", revisions, "--yes", "--server", relay.address)
        assert code == 1 and "run the same command again" in err and rows(client) == {"a": 1, "b": 1}
        lost = []

        def losing(request: Message) -> Message | None:
            reply = relay.passed_on(request)
            if "seq" not in request or request["seq"] in lost:
                return reply
            lost.append(request["seq"])
            return failure("timeout")

        relay.answer = losing
        assert run("undo", revisions, "--yes", "--server", relay.address)[0] == 0
    assert len(lost) == 2 and {item.key: item.version for item in client.scan_all()} == values


def test_an_interrupted_undo_leaves_its_values_in_a_private_file_and_a_complete_one_does_not(
    alone: Cluster, client: Client, run: Run, monkeypatch: pytest.MonkeyPatch, temporary: Path
) -> None:
    monkeypatch.setattr(undo, "OPERATIONS_MAX", 2)
    for key, value in ODD.items():
        client.put(key, value)
    assert run("undo", span(client, lambda: client.delete_prefix("", all_keys=True)), "--yes")[0] == 0
    assert not list(temporary.iterdir())
    revisions = span(client, lambda: client.delete_prefix("", all_keys=True))
    with Relay(alone.nodes[0]) as relay:
        relay.answer = lambda one: failure("forbidden") if one.get("seq") == 2 else relay.passed_on(one)
        said = run("undo", revisions, "--yes", "--server", relay.address)[2]
        assert run(*shlex.split(said.split("`")[1])[1:])[0] == 0
    [saved] = temporary.iterdir()
    assert f"`ddb import {saved} " in said and saved.stat().st_mode & 0o777 == 0o600 and len(rows(client)) == 2
    assert run("import", saved)[0] == 0
    assert rows(client) == ODD


def test_a_value_too_deeply_nested_for_a_transaction_is_restored_separately(client: Client, run: Run) -> None:
    values = {"a": 1, "deep": json.loads("[" * 127 + "]" * 127), "z": 1}
    for key, value in values.items():
        client.put(key, value)
    assert run("undo", span(client, lambda: client.delete_prefix("", all_keys=True)), "--yes")[::2] == (0, "")
    assert rows(client) == values


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("keys", "size"), [(15_000, 1), pytest.param(7, 3 << 20, marks=pytest.mark.slow)])
def test_the_hint_undoes_a_large_deletion(client: Client, run: Run, run_as_person: Run, keys: int, size: int) -> None:
    values = {f"k/{n:05}": "x" * size for n in range(keys)}
    for part in [values] if size == 1 else [{key: values[key]} for key in values]:
        put_all(client, part)
    code, out, _ = run(*hinted(run_as_person("del", "--prefix", "k/")[2]), "--yes")
    assert code == 0 and " at revisions " in out
    assert rows(client) == values


@pytest.mark.slow
def test_the_suggested_undo_command_excludes_concurrent_writes_by_other_clients(
    alone: Cluster, client: Client, run: Run, run_as_person: Run
) -> None:
    values = {f"k/{n:04}": n for n in range(2002)}
    put_all(client, values)

    def answer(request: Message) -> Message:
        if request["op"] != "delete_range":
            return relay.passed_on(request)
        relay.passed_on({"op": "delete_range", "start": "k/", "end": "k/2000"})
        put_all(client, {"k/-behind": "theirs", "k/ahead": "theirs"})
        client.delete("k/2001")
        return {**relay.passed_on({"op": "delete_range", "start": "k/2000", "end": "k0"}), "deleted": 2002}

    with Relay(alone.nodes[0]) as relay:
        relay.answer = answer
        words = hinted(run_as_person("del", "--prefix", "k/", "--server", relay.address)[2])
        assert words[-2:] == ["--server", relay.address]
        assert run(*words, "--yes")[0] == 0
    del values["k/2001"]
    assert rows(client) == {**values, "k/-behind": "theirs", "k/ahead": "theirs"}


@pytest.mark.parametrize("prefix", ['it\'s "$(false)" `x` \\ *;🌊', "-h", "--", "=ls", "a\n\x1b[2Jb", "\t"])
def test_the_suggested_undo_command_quotes_any_prefix_safely(
    client: Client, run: Run, run_as_person: Run, prefix: str
) -> None:
    client.put(f"{prefix}1", 1)
    assert run(*hinted(run_as_person("del", f"--prefix={prefix}")[2]), "--yes")[0] == 0
    assert rows(client) == {f"{prefix}1": 1}


def test_del_suggests_no_undo_in_a_script_or_if_nothing_is_restorable(
    client: Client, run: Run, run_as_person: Run
) -> None:
    client.put("a", 1)
    client.put("b", 1, lease=client.lease(600))
    assert run("del", "--prefix", "a") == (0, "1 key deleted\n", "")
    assert run_as_person("del", "--prefix", "a") == (0, "0 keys deleted\n", "")
    assert run_as_person("del", "--prefix", "b") == (0, "1 key deleted\n", "")


@pytest.mark.slow
def test_del_and_undo_suggest_a_backup_if_the_history_is_too_short(
    tmp_path: Path, run: Run, run_as_person: Run
) -> None:
    with Cluster(tmp_path, 1, registry=False, retain=2) as cluster:
        rev = put_all(cluster.client(), {f"k{n}": n for n in range(6001)})
        said = run_as_person("del", "--all", "--server", cluster.addresses)[2]
        assert f"keys that have versions. `{command_of(same_shell=True)} import BACKUP" in said
        code, _, err = run("undo", rev, "--yes", "--server", cluster.addresses)
        assert code == 1 and f"no longer has revision {rev}. " in err and "`ddb import BACKUP" in err


@pytest.mark.slow
def test_a_user_with_rights_on_one_prefix_can_undo_there(tmp_path: Path, run: Run, run_as_person: Run) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        file = str(tmp_path / "my app.ddb")
        admin = ("--credentials", str(tmp_path / "registry" / "admin.ddb"))
        added = processes.ddb(cluster.addresses, *admin, "user", "add", "app", "--allow", "app/:rw", "--file", file)
        assert added.returncode == 0, added.stderr
        own = ("--server", cluster.addresses, "--credentials", file)
        rev = put_all(cluster.client(), {"app/a": 1, "app/b": 2, "other": 3})
        code, _, err = run("undo", rev, "--yes", *own)
        assert code == 1 and "name them with --prefix" in err
        words = hinted(run_as_person("del", "--prefix", "app/", *own)[2])
        assert processes.run("ddb.tools.cli.main", *words, "--yes").returncode == 0
        assert rows(cluster.client()) == {"app/a": 1, "app/b": 2, "other": 3}


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "app/"])
@pytest.mark.parametrize("has_put", [False, True])
def test_completed_items_stay_completed_with_their_results(
    client: Client, run: Run, prefix: str, has_put: bool
) -> None:
    queue = client.queue("jobs")
    queue.put_all(range(4))
    put_all(client, {"app/setting": "good", "app/input": 1})

    def work() -> None:
        put_all(client, {"app/setting": "bad", "app/result/0": "bad"})
        for _ in range(2):
            with queue.take() as task:
                task.put(f"app/result/{task.value}", "done")
                task.delete("app/input")
        queue.get()
        if has_put:
            queue.put(4)
        put_all(client, {"app/other": "bad", "app/result/1": "bad"})

    code, _, err = run("undo", span(client, work), "--yes", *["--prefix", prefix] * bool(prefix))
    assert code == 0 and "(a worker has completed a queue's item with it): 'app/input', 'app/result/0'" in err
    assert rows(client, "app/") == {"app/setting": "good", "app/result/0": "done", "app/result/1": "done"}
    assert list(rows(client, f"{queue.prefix}item/").values()) == [3] + [4] * has_put


def test_undoing_a_queue_deletion_restores_only_uncompleted_items(client: Client, run: Run) -> None:
    queue = client.queue("jobs")
    queue.put_all(range(3))

    def work() -> None:
        with queue.take():
            assert run("del", max(rows(client, f"{queue.prefix}item/")))[0] == 0
        with pytest.raises(ddb.LockLost), queue.take():
            client.delete_prefix(queue.prefix)

    assert run("undo", span(client, work), "--yes")[0] == 0
    assert list(rows(client, f"{queue.prefix}item/").values()) == [1, 2]


def test_a_key_stays_while_a_lease_holds_it(client: Client, run: Run) -> None:
    lease = client.lease(600)
    client.put("free", None)
    keys = ("free", "new", "updated")
    revisions = span(client, lambda: [client.put("bad", 1), *(client.put(key, "mine", lease=lease) for key in keys)])
    client.put("updated", "mine", lease=lease)
    said = "ddb: Left out 3 keys (part of a lock or a lease): 'free', 'new', 'updated'.\n"
    assert run("undo", revisions, "--yes")[::2] == (0, said)
    assert rows(client) == dict.fromkeys(keys, "mine") and lease.keys() == list(keys)


@pytest.mark.slow
def test_undo_deletes_a_key_if_its_previous_value_has_expired(client: Client, run: Run) -> None:
    client.batch([{"op": "put", "key": key, "value": 1, "ttl": 1} for key in ("code", "timer")])
    revisions = span(client, lambda: client.put("code", "for ever"))
    wait(lambda: client.get("timer") is None)
    assert run("undo", revisions, "--yes")[0] == 0
    assert rows(client) == {}


def test_a_delayed_undo_write_does_not_extend_any_ttl(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put("hour", 1, ttl_s=3600)
    client.put("minutes", 1, ttl_s=600)
    revisions = span(client, lambda: client.delete_prefix("", all_keys=True))
    send = undo._send

    def slowly(*arguments: Any) -> int | None:
        rev = send(*arguments)
        for module in ("undo", "undo_plan"):
            monkeypatch.setattr(
                f"ddb.tools.cli.keys.{module}.time", mock.Mock(monotonic=lambda: time.monotonic() + 1000)
            )
        return rev

    monkeypatch.setattr(undo, "_send", slowly)
    assert run("undo", revisions, "--yes")[0] == 0
    assert rows(client) == {"hour": 1} and client.get("hour").ttl_s < 2600


@pytest.mark.slow
def test_undo_by_a_restricted_user_spares_leased_keys_and_queue_results_of_other_users(
    tmp_path: Path, run: Run
) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        file, db = str(tmp_path / "app.ddb"), cluster.client()
        admin = ("--server", cluster.addresses, "--credentials", tmp_path / "registry" / "admin.ddb")
        assert run("user", "add", "app", "--allow", "app/:rw", "--file", file, *admin)[0] == 0
        db.queue("jobs").put(1)

        def work() -> None:
            db.call_once({"op": "txn", "then": [{"op": "put", "key": key, "value": 0} for key in ("app/a", "other")]})
            db.put("app/online", 1, lease=db.lease(600))
            with db.queue("jobs").take() as task:
                task.put("app/result", 1)

        own = ("--server", cluster.addresses, "--credentials", file)
        code, _, err = run("undo", span(db, work), "--yes", "--prefix", "app/", *own)
        assert code == 0 and "a worker has completed a queue's item" in err
        assert rows(db, "app/") == {"app/online": 1, "app/result": 1}


def test_deleted_items_and_counters_are_restored_even_if_used_in_the_same_revision_range(
    client: Client, run: Run
) -> None:
    queue, counter = client.queue("jobs"), client.counter("visits")
    queue.put("a")

    def work() -> None:
        queue.put("b")
        counter.incr(7)
        client.delete_prefix("ddb/counter/")
        client.delete_prefix(f"{queue.prefix}item/")
        queue.put("c")

    assert run("undo", span(client, work), "--yes")[0] == 0
    assert list(rows(client, f"{queue.prefix}item/").values()) == ["a", "b", "c"] and counter.get() == 7
    code, _, err = run("undo", span(client, lambda: (client.delete_prefix(queue.prefix), queue.put("d"))), "--yes")
    assert (code, queue.size()) == (0, 4), err


def test_an_undo_gives_an_item_no_extra_attempt(client: Client, run: Run) -> None:
    queue = client.queue('"jobs"/🦉', attempts_max=1)
    queue.put_all(["dropped", "next"])
    with pytest.raises(ddb.LockLost), queue.take() as task:
        revisions = span(client, lambda: queue.drop(task.number))
    assert run("undo", revisions, "--yes")[0] == 0
    with queue.take(0) as task:
        assert task.value == "next"
    assert [(item.value, item.attempts) for item in queue.failed()] == [("dropped", 1)]


def test_an_item_deleted_key_by_key_is_restored_with_its_attempt_count(client: Client, run: Run) -> None:
    queue = client.queue("jobs", attempts_max=2)
    queue.put("a")
    with pytest.raises(KeyError), queue.take():
        raise KeyError
    revisions = span(client, lambda: [run("del", key) for key in rows(client, queue.prefix)])
    assert not rows(client, queue.prefix) and run("undo", revisions, "--yes")[0] == 0
    with queue.take(0) as task:
        assert task.attempt == 2
