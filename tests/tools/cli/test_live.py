"""The commands about change and about holding something, against a real node: watch, history, diff, lock, elect,
lease."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from ddb.client.generated.client import Client, connect
from ddb.tools.cli.keys import changes
from ddb.tools.cli.locks import job
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, wait
from tests.support.processes import DDB, Forked, ddb, environment, gone
from tests.support.proving import size
from tests.support.terminal import CTRL_C, ENTER, Terminal


def arguments(client: Client, *argv: str) -> list[str]:
    return [*DDB, "--server", client.servers[0], *argv]


@contextlib.contextmanager
def running(client: Client, *argv: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """A command in the background; killed in the end, whatever happens."""
    settings = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    start = subprocess.Popen if "process_group" in options else Forked  # a fork has a session of its own
    with start(arguments(client, *argv), env=environment(), text=True, **settings) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_without_a_majority_commands_fail_and_list_the_nodes_to_restart(tmp_path: Path) -> None:
    file = tmp_path / "in"
    file.write_text('{"key":"a","value":1}\n')
    with Cluster(tmp_path, 3) as cluster, connect(cluster.addresses) as client:
        client.put("a", "x")
        cluster.wait_equal()
        first, *others = cluster.nodes
        for node in others:
            node.kill()
        named = " and ".join(f"{node.name} at {node.address}" for node in others)
        commands = (["get", "a"], ["put", "a", "b"], ["import", str(file)], ["export", "-"], ["lock", "a"], ["watch"])

        def at_first(words: list[str]) -> subprocess.CompletedProcess[str]:
            return ddb(first.address, "--timeout", "4", *words)

        with ThreadPoolExecutor() as pool:
            done = list(pool.map(at_first, commands))
        for words, ran in zip(commands, done):
            assert ran.returncode in ((5, 6) if words[0] == "put" else (5,)) and ran.stdout == ""
            assert ran.stderr.endswith(f"There is no majority: 2 of 3 voters don't answer. Start {named} again.\n")
        assert ddb(client.servers[0], "get", "a", "--stale", "--server", first.address).stdout == "x\n"


# watch


def test_watch_replays_changes_from_a_given_revision(client: Client) -> None:
    first = client.put("city/a", "Oslo").rev
    client.put("else", 1)
    client.put("city/b", {"n": 1})
    client.delete("city/a")
    ran = ddb(client.servers[0], "watch", "city/", "--from", str(first), "--limit", "3")
    assert (
        ran.stdout == f'{first}\tput\tcity/a\tOslo\n{first + 2}\tput\tcity/b\t{{"n":1}}\n{first + 3}\tdelete\tcity/a\n'
    )
    ran = ddb(client.servers[0], "watch", "--key", "city/b", "--from", str(first), "--limit", "1", "--json")
    assert json.loads(ran.stdout) == {
        "event": "put",
        "key": "city/b",
        "value": {"n": 1},
        "rev": first + 2,
        "version": 1,
    }


def test_watch_prints_changes_immediately_and_exits_on_ctrl_c(client: Client) -> None:
    with running(client, "watch", "live/") as process:
        assert process.stdout is not None
        lines: list[str] = []

        def heard() -> bool:
            client.put("live/x", len(lines))
            os.set_blocking(process.stdout.fileno(), False)  # type: ignore[union-attr]
            with contextlib.suppress(BlockingIOError, TypeError):
                lines.append(process.stdout.readline())  # type: ignore[union-attr]
            return any("live/x" in line for line in lines)

        wait(heard, what="a change is told")
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 130


def test_watching_from_a_compacted_revision_prints_an_error() -> None:
    told = failure("compacted", oldest=7)
    with FakeServer(lambda request: told) as server, connect(server.address) as client:
        ran = ddb(client.servers[0], "watch", "--from", "1", "--timeout", "2")
    assert (ran.returncode, ran.stdout) == (1, "")
    assert ran.stderr == "ddb: The fake server says compacted.\n"


def test_watch_fails_over_to_another_node() -> None:
    event = b'{"event":"put","key":"k","value":"v","rev":9,"version":1}'
    changes = b'19\n{"ok":true,"rev":8}\n%d\n%b\n' % (len(event), event)
    with FakeServer(lambda request: changes) as other:
        status = {"ok": True, "members": [{"address": other.address}]}
        with FakeServer(lambda request: None if request["op"] == "watch" else status) as given:
            assert ddb(given.address, "watch", "--limit", "1").stdout == "9\tput\tk\tv\n"


def test_watch_exec_runs_the_command_once_per_change_in_order(client: Client, tmp_path: Path) -> None:
    out = tmp_path / "out"
    script = tmp_path / "handle.py"
    script.write_text(
        "import json, os, sys\n"
        "told = {name: text for name, text in os.environ.items() if name.startswith('DDB_') and name != 'DDB_BALLAST'}\n"
        f"file = open({str(out)!r}, 'a')\n"
        "file.write(json.dumps([sys.argv[1:], told, json.load(sys.stdin)]) + '\\n')\n"
        "sys.exit(int(told['DDB_EVENT'] == 'delete'))\n"
    )
    first = client.put("k", "v 'w' $(touch pwned) ; \"x\"").rev
    client.put("k", {"a": 1})
    client.put("k", "with\0nul")
    client.delete("k")
    command = f"{sys.executable} {script} 'one word' $HOME"
    ran = ddb(client.servers[0], "watch", "--from", str(first), "--limit", "4", "--exec", command, cwd=tmp_path)
    assert ran.returncode == 1  # one of them ended so
    assert "failed with exit code 1 at revision" in ran.stderr
    told = [json.loads(line) for line in out.read_text().splitlines()]
    assert [one[0] for one in told] == [["one word", "$HOME"]] * 4
    assert not (tmp_path / "pwned").exists()
    variables = [one[1] for one in told]
    put = {"DDB_EVENT": "put", "DDB_KEY": "k"}
    assert variables[0] == {
        **put,
        "DDB_REV": str(first),
        "DDB_VERSION": "1",
        "DDB_VALUE": "v 'w' $(touch pwned) ; \"x\"",
    }
    assert variables[1]["DDB_VALUE"] == '{"a":1}'
    assert "DDB_VALUE" not in variables[2] and told[2][2]["value"] == "with\0nul"
    assert variables[3] == {"DDB_EVENT": "delete", "DDB_KEY": "k", "DDB_REV": str(first + 3)}


@pytest.mark.parametrize(
    ("value", "script", "code"),
    [("x" * 200_000, "echo $DDB_VALUE", 1), ("a\0", "true", 1), ("x" * 200_000, "cat", 0), ("x", "true", 0)],
    ids=["large", "nul", "read", "small"],
)
def test_watch_exec_fails_if_the_command_never_got_the_value(client, value, script, code):
    first = str(client.put("k", value).rev)
    ran = ddb(client.servers[0], "watch", "--from", first, "--limit", "1", "--exec", f"sh -c '{script}'")
    assert (ran.returncode, f"without the value of revision {first}" in ran.stderr) == (code, bool(code))


def test_data_that_cannot_be_stored_in_an_environment_variable_is_omitted(monkeypatch: pytest.MonkeyPatch) -> None:
    message = {"event": "put", "key": "a\0b", "value": "x" * 200_000, "rev": 1, "version": 1}
    assert set(changes.variables(message)) == {"DDB_EVENT", "DDB_REV", "DDB_VERSION"}
    monkeypatch.setattr(os, "fsencode", lambda text: text.encode("latin-1"))  # as in such a locale
    message = {"event": "delete", "key": "東", "rev": 1}
    assert set(changes.variables(message)) == {"DDB_EVENT", "DDB_REV"}


@pytest.mark.parametrize("command", ["", "'", "/nonexistent/program"])
def test_a_command_that_can_t_be_run_is_a_usage_error(client: Client, command: str) -> None:
    first = client.put("k", 1).rev
    ran = ddb(client.servers[0], "watch", "--from", str(first), "--exec", command)
    assert ran.returncode == 2
    assert re.fullmatch(r"ddb: [^\n]+\n", ran.stderr)


# history, diff, get --rev


def test_history_lists_changes_with_their_revision_time_and_value(client: Client) -> None:
    first = client.put("h/a", 1).rev
    client.put("h/a", 2)
    client.put("h/b", "x")
    client.delete("h/a")
    reply = json.loads(ddb(client.servers[0], "history", "h/a", "--from", str(first), "--json").stdout)
    assert [(c["event"], c.get("value"), c["rev"]) for c in reply["changes"]] == [
        ("put", 1, first), ("put", 2, first + 1), ("delete", None, first + 3),
    ]  # fmt: skip
    table = ddb(
        client.servers[0], "history", "--prefix", "h/", "--from", str(first), "--reverse", "--limit", "2"
    ).stdout
    heading, *rows = table.splitlines()
    assert heading.split() == ["REVISION", "TIME", "EVENT", "KEY", "VALUE"]
    assert [row.split()[0] for row in rows] == [str(first + 3), str(first + 2)]
    assert re.search(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}", rows[0])
    assert ddb(client.servers[0], "history", "h/a", "--from", str(first)).stdout.count("\n") == 4
    ran = ddb(client.servers[0], "history", "nothing/there")
    assert (ran.returncode, ran.stdout) == (0, "")
    assert "No matching changes since revision" in ran.stderr


def test_history_honors_the_limit_in_both_directions(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    first = client.put("p", 0).rev
    for n in range(1, 30):
        client.put("p", n)
    for extra in ([], ["--reverse"]):
        out = ddb(client.servers[0], "history", "p", "--from", str(first), "--limit", "25", *extra).stdout
        assert len(out.splitlines()) == 26


def test_diff_shows_what_differs_and_nothing_else(client: Client) -> None:
    client.put("d/gone", "old")
    client.put("d/same", "x")
    client.put("d/back", "x")
    old = client.put("d/changed", 1).rev
    client.put("d/changed", 2)
    client.delete("d/gone")
    client.put("d/back", "y")
    client.put("d/new", {"n": 1})
    client.put("d/brief", 1)
    client.delete("d/brief")
    new = client.put("d/back", "x").rev
    out = ddb(client.servers[0], "diff", str(old), str(new), "d/").stdout
    assert out == '- d/changed\t1\n+ d/changed\t2\n- d/gone\told\n+ d/new\t{"n":1}\n'
    reply = json.loads(ddb(client.servers[0], "diff", str(old), str(new), "--json").stdout)
    assert reply["changes"][0] == {"change": "changed", "key": "d/changed", "old": 1, "new": 2}
    assert ddb(client.servers[0], "diff", str(new), str(new)).stdout == ""
    assert ddb(client.servers[0], "diff", str(new), str(old)).returncode == 2
    for revision in (str(old), "99999999"):
        ran = ddb(client.servers[0], "diff", revision, "99999999")
        assert ran.returncode == 2 and ran.stderr.startswith("ddb: There is no revision 99999999 yet; the latest is ")


def test_get_shows_a_key_as_it_was(client: Client) -> None:
    first = client.put("g", "one").rev
    client.put("g", "two")
    assert ddb(client.servers[0], "get", "g", "--rev", str(first)).stdout == "one\n"
    assert ddb(client.servers[0], "get", "g", "--rev", str(first - 1)).returncode in (1, 3)
    assert ddb(client.servers[0], "get", "g", "--rev", "999999999").returncode == 2


# lock, elect, lease

SHOW = "import os; print(os.environ['DDB_LOCK'], os.environ['DDB_TOKEN'], os.environ['DDB_LOCK_KEY'])"
FOREVER = "import time, sys; print('begun', flush=True); time.sleep(1000)"


def test_a_command_runs_while_the_lock_is_held_and_its_exit_code_is_the_result(client: Client) -> None:
    ran = ddb(
        client.servers[0], "lock", "job", "--ttl", "5", "--", sys.executable, "-c", f"{SHOW}; raise SystemExit(7)"
    )
    assert ran.returncode == 7
    name, token, key = ran.stdout.split()
    assert name == "job" and int(token) > 0
    assert client.get(key) is None  # given back
    again = ddb(client.servers[0], "lock", "job", "--", sys.executable, "-c", SHOW)
    assert int(again.stdout.split()[1]) > int(token)
    assert ddb(client.servers[0], "lock", "job", "--", "/nonexistent/program").returncode == 127
    assert ddb(client.servers[0], "lock", "job", "--", "/etc/passwd").returncode == 126
    assert (
        ddb(
            client.servers[0], "lock", "job", "--", sys.executable, "-c", "import os; os.kill(os.getpid(), 9)"
        ).returncode
        == 137
    )


@pytest.mark.slow
def test_lock_waits_for_a_held_lock_or_gives_up_after_the_wait_time(client: Client) -> None:
    client.lock("taken", value="Ada").acquire()  # no block: it would raise LockLost in the end
    ran = ddb(client.servers[0], "lock", "taken", "--wait", "0", "--", "true")
    assert (ran.returncode, ran.stdout) == (4, "")
    assert ran.stderr == "ddb: 'taken' did not become free within 0 s. It is held by Ada.\n"
    with running(client, "lock", "taken", "--", "echo", "mine") as process:
        assert process.stdout is not None
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
        client.lease_revoke(client.leases()[0].id)
        assert process.stdout.read() == "mine\n"
        assert process.wait(10) == 0


@pytest.mark.proof
@pytest.mark.parametrize("number", [signal.SIGINT, *size([], [signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP])])
def test_signals_are_passed_on(client: Client, number: signal.Signals) -> None:
    code = f"import signal, sys; signal.signal({number:d}, lambda *_: sys.exit(42)); " + FOREVER
    with running(client, "lock", "signals", "--", sys.executable, "-c", code) as process:
        assert process.stdout is not None and process.stdout.readline() == "begun\n"
        process.send_signal(number)
        assert process.wait(10) == 42
    assert not client.leases()


@pytest.mark.slow
def test_ctrl_z_stops_the_command_too(client: Client) -> None:
    code = "import signal, sys; signal.signal(signal.SIGCONT, lambda *_: sys.exit(42)); " + FOREVER
    argv = ("lock", "signals", "--", sys.executable, "-c", code)
    with running(client, *argv, process_group=0) as process:  # a group of its own, as a shell gives each job
        assert process.stdout is not None and process.stdout.readline() == "begun\n"
        process.send_signal(signal.SIGTSTP)
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        process.send_signal(signal.SIGCONT)
        assert process.wait(10) == 42


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nohup") is None, reason="there is no nohup")
def test_a_command_outlives_the_terminal_if_nohup_started_it(client: Client) -> None:
    argv = arguments(client, "lock", "signals", "--", "sh", "-c", "kill -HUP $$ $PPID; echo lives")
    ran = subprocess.run(["nohup", *argv], capture_output=True, env=environment(), timeout=30)
    assert (ran.returncode, ran.stdout) == (0, b"lives\n")


@pytest.mark.slow
def test_a_command_at_a_terminal_can_read_input_and_receives_ctrl_c_once(client: Client, tmp_path: Path) -> None:
    code = (
        "import signal, sys, time; caught = []; signal.signal(signal.SIGINT, lambda *_: caught.append(1)); "
        "print('type: ', flush=True); print('typed', open('/dev/tty').readline(), flush=True)\n"
        "while not caught: time.sleep(0.01)\n"
        "time.sleep(0.3); print('caught', len(caught), flush=True)"
    )
    lock = arguments(client, "lock", "terminal", "--", sys.executable, "-c", code)
    argv = ["sh", "-c", 'trap : INT; echo data | "$@"', "sh", *lock]  # as ssh asks for a password behind a pipe
    with Terminal(argv, tmp_path, environment(), False) as terminal:
        terminal.wait_for("type: ")
        terminal.type("hello" + ENTER)
        terminal.wait_for("typed hello")
        terminal.type(CTRL_C)
        terminal.wait_for("caught 1")
        terminal.wait_ended()


@pytest.mark.slow
def test_ddb_waits_for_a_command_that_it_lacks_permission_to_kill(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    kill = os.kill

    def refuse(pid: int, number: int) -> None:
        if os.getsid(abs(pid)) == os.getsid(0):
            raise PermissionError
        kill(pid, number)  # the guard

    monkeypatch.setattr(os, "killpg", refuse)
    monkeypatch.setattr(os, "kill", refuse)  # at a terminal
    answers = iter([False])

    class LostAfterTheStart(SimpleNamespace):
        lost = property(lambda self: next(answers, True))

    lock = cast(Any, LostAfterTheStart(name="backup", token=7, key="k"))
    assert job.run(["sh", "-c", "sleep 0.2; exit 7"], lock) == 7
    assert capsys.readouterr().err.count("sh runs as another user") == 1


def test_a_command_does_not_start_if_its_lock_is_lost_by_then() -> None:
    lock = cast(Any, SimpleNamespace(name="backup", token=7, key="k", lost=True))
    assert job.run(["/no/such/program"], lock) == 1  # an attempt to start it would give 127


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="there is no /proc that shows processes")
def test_a_lost_lock_kills_the_command_and_what_it_started(client: Client) -> None:
    code = (
        "import subprocess, sys; p = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(1000)']); "
        "print(p.pid, flush=True); p.wait()"
    )
    with running(client, "lock", "lost", "--ttl", "3", "--", sys.executable, "-c", code) as process:
        assert process.stdout is not None and process.stderr is not None
        grandchild = int(process.stdout.readline())
        (lease,) = client.leases()
        client.lease_revoke(lease.id)
        assert process.wait(10) == 1
        what, why = process.stderr.read().splitlines()
        assert what == "ddb: 'lost' may have been lost, so the command was killed." and "A longer --ttl" in why
    wait(lambda: gone(grandchild), what="the grandchild is gone")


@pytest.mark.slow
def test_a_lock_survives_the_failure_of_the_node_that_granted_it() -> None:
    keys: list[dict[str, Any]] = []

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if request["op"] == "txn":
            keys.append({"key": request["then"][0]["key"], "value": 1, "rev": 8, "created": 8, "version": 1})
        members = [{"address": server.address} for server in (first, second)]
        return {
            "ok": True,
            "lease": 5,
            "ttl": 4,
            "rev": 8,
            "items": keys,
            "more": False,
            "results": [],
            "members": members,
        }

    with FakeServer(answer) as first, FakeServer(answer) as second, connect(first.address) as client:
        command = ("lock", "job", "--ttl", "4", "--", "sh", "-c", "echo begun; read line")
        with running(client, *command, stdin=subprocess.PIPE) as process:
            assert process.stdout is not None and process.stdout.readline() == "begun\n"
            first.close()
            wait(lambda: second.ops.count("lease_keepalive") > 3 or process.poll() is not None, 30)
            assert process.communicate("\n") == ("", "") and process.returncode == 0


def test_a_terminated_waiter_leaves_the_lock_queue(client: Client) -> None:
    with client.lock("line"):
        with running(client, "lock", "line", "--", "true") as process:
            wait(lambda: len(client.leases()) == 2, what="it stands in line")
            process.terminate()
            assert process.wait(10) == 130
        wait(lambda: len(client.leases()) == 1, what="it has left the line")


def test_without_a_command_the_lock_is_held_until_ctrl_c(client: Client) -> None:
    with running(client, "lock", "plain") as process:
        assert process.stdout is not None
        assert re.fullmatch(r"held, token \d+; press Ctrl-C to stop\n", process.stdout.readline())
        assert not client.lock("plain").acquire(wait_s=0)
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 0
    lock = client.lock("plain")
    assert lock.acquire(wait_s=5)
    lock.release()


def test_options_after_a_double_dash_are_passed_to_the_command(client: Client) -> None:
    ran = ddb(
        client.servers[0],
        "lock",
        "dashes",
        "--",
        sys.executable,
        "-c",
        "import sys; print(sys.argv[1:])",
        "--help",
        "--",
        "-x",
    )
    assert ran.stdout == "['--help', '--', '-x']\n"


def test_elect_observe_prints_each_leader_change(client: Client) -> None:
    with running(client, "elect", "mayor", "--observe") as observer:
        assert observer.stdout is not None
        assert observer.stdout.readline() == "nobody leads\n"
        ran = ddb(client.servers[0], "elect", "mayor", "--value", "Ada", "--", sys.executable, "-c", SHOW)
        token = ran.stdout.split()[1]
        assert observer.stdout.readline() == f"Ada leads, token {token}\n"
        assert observer.stdout.readline() == "nobody leads\n"
    out = ddb(client.servers[0], "elect", "mayor", "--observe", "--limit", "1", "--json").stdout
    assert json.loads(out) == {"token": None, "value": None}
    assert ddb(client.servers[0], "elect", "mayor", "--observe", "--", "true").returncode == 2


def test_leases_can_be_granted_listed_and_revoked(client: Client) -> None:
    lease = ddb(client.servers[0], "lease", "grant", "60").stdout.strip()
    assert ddb(client.servers[0], "put", "leased", "x", "--lease", lease).returncode == 0
    listed = [line.split() for line in ddb(client.servers[0], "lease", "list").stdout.splitlines()]
    assert listed[0] == ["LEASE", "TTL", "KEYS", "SECONDS", "LEFT"] and [lease, "60", "1"] in [
        row[:3] for row in listed
    ]
    assert re.fullmatch(
        r"revoked at revision \d+, 1 key deleted\n", ddb(client.servers[0], "lease", "revoke", lease).stdout
    )
    assert client.get("leased") is None
    for action in ("keepalive", "revoke"):
        ran = ddb(client.servers[0], "lease", action, lease)
        assert ran.returncode == 3 and re.fullmatch(r"ddb: [^\n]+\n", ran.stderr)


@pytest.mark.slow
def test_a_lease_is_kept_alive_until_ctrl_c() -> None:
    with (
        FakeServer(lambda request: {"ok": True, "lease": 5, "ttl": 3}) as server,
        connect(server.address) as client,
        running(client, "lease", "keepalive", "5") as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == "keeping lease 5 alive, 3 s at a time; press Ctrl-C to stop\n"
        wait(lambda: server.ops.count("lease_keepalive") >= 3, what="it is renewed again and again")
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 0
    assert "lease_revoke" not in server.ops


@pytest.mark.slow
@pytest.mark.parametrize(
    "argv",
    [["lease"], ["lease", "grant"], ["lease", "grant", "x"], ["lease", "grant", "0"], ["lease", "grant", "inf"],
     ["lease", "grant", "nan"], ["lease", "grant", "1e9"], ["lease", "revoke", "x"], ["lease", "revoke", "²"],
     ["lease", "revoke", "9" * 5000], ["lease", "keepalive", "0" * 5000], ["lease", "list", "5"], ["lock"],
     ["lock", "", "--", "true"], ["elect", ""], ["elect", "", "--observe"], ["lock", "x" * 5000, "--", "true"],
     ["lock", "/" * 1400, "--", "true"], ["lock", "\udcff", "--", "true"], ["lock", "a", "--value", "\udcff"], ["lock", "a", "--ttl", "0", "--", "true"], ["watch", "a", "--key", "b"],
     ["history", "a", "--prefix", "b"], ["elect", "a", "--observe", "--value", "x"]],
)  # fmt: skip
def test_bad_usage_exits_2_with_a_one_line_error(client: Client, argv: list[str]) -> None:
    ran = ddb(client.servers[0], *argv)
    assert (ran.returncode, ran.stdout) == (2, "")
    assert re.fullmatch(r"ddb[^\n]*: [^\n]+\n", ran.stderr)


def test_an_invalid_lock_name_prints_a_one_line_error_and_leaves_no_lease(client: Client) -> None:
    assert ddb(client.servers[0], "lock", "", "--", "true").stderr.startswith("ddb: LOCK is empty")
    assert ddb(client.servers[0], "elect", "").stderr.startswith("ddb: ELECTION is empty")
    ran = ddb(client.servers[0], "shell", stdin=b'lock "a\0b" -- true\nlock a -- "a\0b"\n')
    assert ran.returncode == 2
    assert ran.stderr == 2 * "ddb: Neither the name nor COMMAND can contain a NUL character.\n"
    assert not client.leases()


@pytest.mark.slow
def test_a_long_cluster_outage_loses_the_lock_and_kills_the_command(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, registry=False) as cluster, connect(cluster.addresses) as client:
        argv = ["lock", "cut", "--ttl", "3", "--timeout", "3", "--", sys.executable, "-c", FOREVER]
        with running(client, *argv) as process:
            assert process.stdout is not None and process.stderr is not None
            assert process.stdout.readline() == "begun\n"
            cluster.nodes[0].stop_signal()
            assert process.wait(20) == 1
            cluster.nodes[0].kill()
            said = process.stderr.read()
            assert "ddb: 'cut' may have been lost, so the command was killed.\n" in said
            assert all(line.startswith("ddb: ") for line in said.splitlines())


@pytest.mark.slow
def test_log_continues_past_an_entry_that_fills_a_page(client: Client) -> None:
    revs = [client.put(key, value).rev for key, value in (("a", 1), ("large", "x" * 5_000_000), ("b", '"😀\\'))]
    for words, expected in (
        (["--from", str(revs[0]), "--limit", "3"], revs),
        (["--from", str(revs[0]), "--limit", "2"], revs[:2]),
    ):
        shown = json.loads(ddb(client.servers[0], "log", "--json", *words).stdout)
        assert [entry["index"] for entry in shown["entries"]] == expected
