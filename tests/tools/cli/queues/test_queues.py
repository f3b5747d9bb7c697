"""`ddb queue`, with a real node and real processes."""

import contextlib
import dataclasses
import json
import re
import shlex
import subprocess
import sys

import pytest

import ddb
from ddb.protocol.queue_keys import TICKETS, queue_prefix
from ddb.security.credentials import Credentials, hash_token
from ddb.tools.admin import queue_summary
from ddb.tools.cli.main import main
from ddb.tools.cli.queues import queues
from ddb.tools.cli.shell.completion import offers
from tests.support.harness import wait
from tests.support.processes import environment, gone
from tests.support.proving import few
from tests.support.timeouts import HANG_S

NAME = 'a/"queue" \\ %2F 😀'
HANGS = "echo $$ > pid.new; mv pid.new pid; exec sleep 1000"


@pytest.fixture
def run(client, capsys):
    """Runs `ddb queue` in this process, and returns its exit code, output and messages."""

    def run(*words):
        code = main(["--server", client.servers[0], "--timeout", str(HANG_S), "queue", *map(str, words)])
        return code, *capsys.readouterr()

    return run


@pytest.fixture
def worker(client, tmp_path):
    """Starts `ddb queue work`, whose output goes to the file `log`."""
    with contextlib.ExitStack() as stack, (tmp_path / "log").open("w") as log:

        def worker(*words):
            argv = [sys.executable, "-m", "ddb", "--server", client.servers[0], "--timeout", str(HANG_S)]
            argv += ["queue", "work", NAME, *words]
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(argv, cwd=tmp_path, env=environment(), start_new_session=True, **streams)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield worker


def shown(run, *fields):
    return [tuple(item[field] for field in fields) for item in json.loads(run("show", NAME, "--json")[1])["items"]]


def put_failed(client, name=NAME):
    queue = client.queue(name, attempts_max=1)
    number = queue.put("bad", priority=0)
    with contextlib.suppress(OSError), queue.take():
        raise OSError("no\x1b[2J paper")
    return number


def test_list_and_show_tell_the_four_states_apart(run, client):
    put_failed(client)
    run("put", NAME, 10**30, "-t", "json")
    run("put", NAME, "first", "--priority", 0)
    run("put", NAME, "AP8=", "-t", "base64", "--delay", "1h")
    with client.queue(NAME).take(ttl_s=HANG_S):
        (listed,) = json.loads(run("--json")[1])["queues"]
        assert [listed[field] for field in ("name", *queue_summary.STATES)] == [NAME, 1, 1, 1, 1]
        assert shown(run, "state", "value", "error") == [
            ("failed", "bad", "OSError: no\x1b[2J paper"),
            ("running", "first", None),
            ("delayed", {"$b64": "AP8="}, None),
            ("waiting", 10**30, None),
        ]
        assert [bool(name) for (name,) in shown(run, "worker")] == [True, True, False, False]
        assert "no\\u001b[2J paper" in run("show", NAME)[1]


def test_the_oldest_item_is_found_behind_more_urgent_ones(run, client):
    client.queue(NAME).put("old", priority=200)
    wait(lambda: shown(run, "age_s") > [(0.3,)])
    client.queue(NAME).put_all(list(range(50)))
    assert json.loads(run("--json")[1])["queues"][0]["oldest_s"] > 0.3
    assert "2 of 51 items" in run("show", NAME, "--limit", 2)[2]


def test_one_item_is_shown_with_its_traceback(run, client):
    number = put_failed(client)
    code, out, _ = run("show", NAME, number)
    assert code == 0 and "\nvalue     bad\n" in out and "in put_failed\n    raise OSError" in out
    assert "in put_failed" in json.loads(run("show", NAME, number, "--json")[1])["traceback"]
    assert [run("show", NAME, *words)[0] for words in ([number + 1], ["x"], [1, 2])] == [3, 2, 2]


def test_tables_fetch_a_truncated_value_but_other_formats_fetch_the_full_value(run, client, monkeypatch):
    value = "🌊" * 100_000
    number = client.queue(NAME).put(value)
    for words in ([number], [number, "-o", "raw"], ["--json"], ["-o", "csv"]):
        assert value in run("show", NAME, *words)[1]
    replies, call_many = [], ddb.Client._call_many
    monkeypatch.setattr(ddb.Client, "_call_many", lambda *given: replies.append(call_many(*given)) or replies[-1])
    assert f"  {'🌊' * 59}…" in run("show", NAME)[1] and 0 < str(replies).count("🌊") < 1000


def test_retry_takes_only_failed_items(run, client):
    number = put_failed(client)
    assert run("retry", NAME, number) == (0, "1 item retried\n", "")
    assert shown(run, "state", "attempts") == [("waiting", 0)]
    assert run("retry", NAME, number)[0] == run("retry", "typo", "--all")[0] == run("show", "typo")[0] == 3


def test_drop_and_clear_show_a_preview_and_require_confirmation(run, client, monkeypatch):
    queue = client.queue(NAME)
    queue.put("other")
    number = queue.put("doomed", priority=7, delay_s=3600)
    code, out, said = run("drop", NAME, number)
    assert code == 2 and "doomed" in out and "--yes" in said
    assert run("clear", NAME)[0] == 2 and run("drop", NAME, number, number + 1, "--yes")[0] == 3
    assert json.loads(run("drop", NAME, number, "--yes", "--json")[1]) == {"ok": True, "dropped": 1}
    monkeypatch.setattr(queues, "confirm", lambda *_: False)
    assert run("clear", NAME)[0] == run("drop", NAME, number - 1)[0] == 1
    assert shown(run, "value") == [("other",)]


def test_clear_keeps_an_item_added_during_the_confirmation_prompt(run, client, monkeypatch):
    queue = client.queue(NAME)
    queue.put_all(list(range(40)))
    queue.put("urgent", priority=1)
    client.delete(queue.prefix + TICKETS)
    monkeypatch.setattr(queues, "confirm", lambda *_: queue.put("new"))
    assert run("clear", NAME)[1].endswith("41 items dropped\n")
    assert shown(run, "value") == [("new",)]


@pytest.mark.parametrize(
    "words", ["q", "show", "list q", "put q", "put q a b", "put q a --ttl 5", "retry q", "drop q x", "clear q 7 --yes"]
)
def test_invalid_arguments_exit_2_and_change_nothing(run, client, words):
    assert run(*words.split())[:2] == (2, "") and client.count() == 0


def test_actions_and_names_are_completed(client):
    client.queue(NAME).put(1)
    assert offers(client, ["queue"], "sh", HANG_S) == [("show", True)]
    assert offers(client, ["queue", "show"], "a/", HANG_S) == [(NAME, True)]


@pytest.mark.slow
def test_a_user_sees_only_readable_queues(run, cluster, tmp_path):
    secured = cluster(1, secure=True)
    node, admin = secured.nodes[0], Credentials.load(secured.directory / "registry" / "admin.ddb")
    with ddb.connect(node.address, credentials=admin, timeout_s=HANG_S) as db:
        db.queue(NAME).put("open")
        db.queue("secret").put("hidden")
    assert node.ask(HANG_S, op="user_add", name="eye", hash=hash_token("eye"), allow={queue_prefix(NAME): "r"})["ok"]
    dataclasses.replace(admin, token="eye").save(tmp_path / "eye.ddb")
    user = ["--server", node.address, "--credentials", tmp_path / "eye.ddb", "-o", "raw"]
    assert run(*user) == (0, f"{NAME}\n", "") and run("show", NAME, *user) == (0, "open\n", "")
    for words in (["show", "secret"], ["clear", NAME, "--yes"], ["work", NAME, "true"]):
        assert run(*user, *words)[:2] == (1, "")


@pytest.mark.parametrize("name", [NAME, "-x"])
def test_the_commands_suggested_by_doctor_repair_the_queue(run, client, name):
    put_failed(client, name)
    ((check, message),) = queue_summary.findings(client)
    assert [run(*shlex.split(words))[0] for words in re.findall("`ddb queue (.*?)`", message)] == [0, 0]
    assert check == "failed_items" and client.queue(name).size() == 1


def test_work_gives_each_value_to_the_command(client, worker, tmp_path):
    last = client.queue(NAME).put_all([NAME, b"\0\xff" * 100_000, [10**30]])
    assert worker("--limit", "3", "--", "sh", "-c", "cat > $DDB_ITEM").wait(HANG_S) == 0
    got = [(tmp_path / str(last - back)).read_bytes() for back in (2, 1, 0)]
    assert got == [f"{NAME}\n".encode(), b"\0\xff" * 100_000, b"[%d]\n" % 10**30] and client.queue(NAME).size() == 0


@pytest.mark.slow
def test_a_failed_item_records_the_exit_code_and_last_stderr_line(run, client, worker, tmp_path):
    client.queue(NAME).put(1)
    script = r'printf "first\nno \377 paper $DDB_ATTEMPT\n" >&2; exit 3'
    assert worker("--limit=2", "--attempts-max=2", "--backoff=0", "--", "sh", "-c", script).wait(HANG_S) == 0
    assert shown(run, "state", "error") == [("failed", "exit code 3: no \ufffd paper 2")]
    assert (tmp_path / "log").read_bytes().count(b"first\n") == 2


@pytest.mark.slow
@pytest.mark.parametrize(("words", "attempts"), [(["./missing"], 0), (["env", "./missing"], 1)])
def test_a_command_that_cannot_start_stops_the_worker(run, client, worker, words, attempts):
    client.queue(NAME).put_all([1, 2])
    assert worker("--attempts-max=1", "--", *words).wait(HANG_S) == 127
    assert shown(run, "attempts") == [(attempts,), (0,)]


@pytest.mark.slow
@pytest.mark.parametrize("end", few(["terminate", "kill", "drop"]))
def test_the_command_is_killed_if_its_worker_exits_or_its_item_is_dropped(run, client, worker, tmp_path, end):
    number = client.queue(NAME).put(1)
    process = worker("--attempts-max=1", "--", "sh", "-c", HANGS)
    wait((tmp_path / "pid").exists)
    run("drop", NAME, number, "--yes") if end == "drop" else getattr(process, end)()
    wait(lambda: gone(int((tmp_path / "pid").read_text())))
    if end == "terminate":
        assert process.wait(HANG_S) == 0 and shown(run, "state", "attempts") == [("waiting", 0)]


@pytest.mark.slow
def test_a_worker_outlasts_an_outage(cluster, worker, tmp_path):
    node = cluster(1, registry=False).nodes[0]
    with ddb.connect(node.address, timeout_s=HANG_S) as db:
        db.queue(NAME).put(1)
        worker("--server", node.address, "--timeout=2", "--ttl=2", "--", "sh", "-c", f"test -e pid && exit; {HANGS}")
        wait((tmp_path / "pid").exists)
        node.kill()
        wait(lambda: (tmp_path / "log").read_text().count("The worker goes on") >= 2)
        node.start()
        wait(lambda: db.queue(NAME).size() == 0)


@pytest.mark.slow
def test_a_failed_item_stores_the_tail_of_standard_error(client, worker):
    client.queue(NAME).put(1)
    script = r"seq 5000 >&2; printf 'at \377\000\nNode.js\n' >&2; exit 1"
    assert worker("--attempts-max=1", "--limit=1", f"--ttl={HANG_S}", "--", "sh", "-c", script).wait(HANG_S) == 0
    (item,) = client.queue(NAME).failed()
    assert item.error == "exit code 1: Node.js" and 3000 < len(item.traceback) < 4000
    assert item.traceback.endswith("5000\nat \ufffd\0\nNode.js")


def test_retry_all_suggests_promote_for_items_that_are_backing_off(run, client, monkeypatch):
    put_failed(client)
    queue = client.queue(NAME, backoff_s=3600)
    queue.put("backs off")
    with contextlib.suppress(OSError), queue.take(ttl_s=HANG_S):
        raise OSError
    later = queue.put("tomorrow", delay_s=86400)
    with monkeypatch.context() as patch:
        patch.setattr("ddb.tools.cli.progress.LINES_S", 0)
        code, out, err = run("retry", NAME, "--all", "--json")
    assert (code, json.loads(out)) == (0, {"ok": True, "retried": 1})
    assert "1 of 1 item retried" in err and "1 item is backing off" in err and "1 other item" in err
    assert run("promote", NAME, later, "--all")[0] == 2
    assert run("promote", NAME, later) == (0, "1 item promoted\n", "")
    assert run("promote", NAME, later)[0] == run("promote", "typo", "--all")[0] == 3
    assert run(*shlex.split(err.split("`")[1])[2:])[:2] == (0, "1 item promoted\n")
    assert shown(run, "state", "attempts") == [("waiting", 0), ("waiting", 1), ("waiting", 0)]


def test_promote_needs_numbers_or_all(run, client):
    client.queue(NAME).put("next week", delay_s=7 * 86400)
    assert run("promote", NAME, "")[0] == 2
    code, _, err = run("promote", NAME)
    assert code == 2 and shown(run, "state") == [("delayed",)]
    assert run(*shlex.split(err.split("`")[3])[2:])[:2] == (0, "1 item promoted\n")
