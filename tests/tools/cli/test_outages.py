"""What every command does while its cluster is down, with --timeout and without."""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
import socket
import subprocess
import sys
import time

import pytest

import ddb.testing
from ddb.security.credentials import Credentials, new_token
from ddb.tools.cli import main
from ddb.tools.cli.arguments import COMMANDS, TIMEOUT_S, find
from ddb.util import real_time
from tests.support.harness import wait
from tests.support.names.sitecustomize import resolver
from tests.support.processes import Forked
from tests.support.timeouts import HANG_S, HOUR_S
from tests.tools.cli.closed_ports import NOBODY

# Each command line, and its exit code with two of three nodes. Only the cluster can give the refusals among them.
LINES = {
    """put 'a"\\😀' v""": 0,
    "get old": 0,
    "del nothing": 3,
    "scan": 0,
    "count": 0,
    "incr n": 0,
    """txn '{"then":[{"op":"incr","key":"m"}]}'""": 0,
    "watch --key n --from REV --limit 1": 0,
    "history": 0,
    "diff REV REV": 0,
    "undo REV --dry-run": 0,
    "revert nothing --to REV": 3,
    "purge nothing --yes": 1,
    "lock l -- true": 0,
    "elect e -- true": 0,
    "elect e --observe --limit 1": 0,
    "lease grant 60": 0,
    "lease list": 0,
    "locks": 0,
    "once job --every 1d -- true": 0,
    "once": 0,
    "queue": 0,
    "queue put q item": 0,
    "queue work q --limit 1 -- true": 0,
    "export all.jsonl": 0,
    "import some.jsonl": 0,
    "mirror SERVERS old --into copy/ --once": 0,
    "backup all.db": 0,
    "status": 0,
    "members": 0,
    "ping": 0,
    "transfer nobody": 2,
    "promote nobody": 2,
    "remove nobody": 2,
    "upgrade": 2,
    "snapshot": 0,
    "log": 0,
    "doctor": 1,
    "user list": 0,
    "secure": 2,
    "bench --seconds 1 --keys 1 --clients 1": 0,
    "verify --seconds 0.1 --clients 1": 0,
    "shell": 0,
}


def words_of(line, servers, rev=1):
    return ["--server", servers, *shlex.split(line.replace("SERVERS", servers).replace("REV", str(rev)))]


def exit_code_of(words):
    return main.guarded(lambda: main.run(words))


def prepare(directory):
    directory.mkdir(exist_ok=True)
    (directory / "some.jsonl").write_text('{"key":"imported","value":1}\n')
    (directory / "script").write_text("lease grant 60\n")  # this command has a client of its own
    return directory


def test_the_outage_tests_cover_every_command_that_contacts_a_cluster():
    online = {name for name in COMMANDS if find(name).online}
    assert {line.split()[0] for line in LINES} == online - {"consul"}  # a server, which starts without its cluster


@pytest.mark.release
def test_with_a_long_timeout_every_command_survives_a_full_cluster_restart(cluster, tmp_path):
    three = cluster(3)
    rev = three.client().put("old", 1).rev
    three.wait_equal()
    servers = three.addresses
    by_registry = ("get old", "status", "backup other.db")
    codes = LINES | {f"{line} --server registry={three.registry.address}": 0 for line in by_registry}
    for server in three.servers:
        server.kill()
    directory = prepare(tmp_path / "commands")
    with contextlib.ExitStack() as stack:
        running = {}
        for line in codes:
            argv = [sys.executable, "-m", "ddb.tools.cli.main", "--timeout", HOUR_S, *words_of(line, servers, rev)]
            with open(directory / "script") as script:
                process = Forked(argv, cwd=directory, stdin=script, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
            running[line] = stack.enter_context(process)
            stack.callback(process.kill)
        assert exit_code_of(words_of("get old", servers)) == 5  # the outage is too long without --timeout
        time.sleep(1)
        assert [line for line, process in running.items() if process.poll() is not None] == []
        three.registry.start()
        three.nodes[0].start()
        time.sleep(TIMEOUT_S + 1)  # and so is the time without a leader
        three.nodes[1].start()
        wait(lambda: all(process.poll() is not None for process in running.values()), HANG_S)
        wrong = {line: (one.poll(), one.stderr.read()) for line, one in running.items() if one.poll() != codes[line]}
    assert wrong == {}


@pytest.fixture
def pauses(monkeypatch):
    """A clock that moves only in `time.sleep`, which takes no real time. Returns the list of the pauses."""
    slept, began_at = [], time.monotonic()
    monkeypatch.setattr(time, "sleep", slept.append)
    for module in (time, real_time):
        monkeypatch.setattr(module, "monotonic", lambda: began_at + sum(slept))
    return slept


@pytest.mark.slow
@pytest.mark.parametrize("line", LINES)
def test_a_command_retries_until_its_timeout_or_only_briefly_by_default(line, pauses, tmp_path, monkeypatch):
    monkeypatch.chdir(prepare(tmp_path))
    monkeypatch.setattr(socket, "getaddrinfo", resolver({}))
    for servers, flags, least_s, most_s in [
        (NOBODY, ["--timeout", "12"], 10, 13),
        (f"registry={NOBODY}", ["--timeout", "12"], 10, 13),
        ("not-yet.example:1", ["--timeout", "12"], 10, 13),
        (NOBODY, [], 0, TIMEOUT_S),
    ]:
        pauses.clear()
        with open("script") as script:
            monkeypatch.setattr(sys, "stdin", script)
            assert exit_code_of([*flags, *words_of(line, servers)]) == 5
        assert least_s <= sum(pauses) <= most_s, (servers, flags)


@pytest.mark.slow
def test_a_command_goes_on_once_the_name_resolves(client, monkeypatch):
    names = {}
    host, port = client.servers[0].split(":")
    began_at = time.monotonic()
    look_up = resolver(names)

    def late(*arguments, **options):
        if time.monotonic() > began_at + 1.1 * main.UNREACHABLE_S:
            names["late.example"] = [host]
        return look_up(*arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", late)
    assert exit_code_of(words_of(f"count --timeout {HANG_S}", f"late.example:{port}")) == 0


@pytest.mark.release
def test_wrong_credentials_are_no_reason_to_wait(client, tmp_path, capsys):
    with ddb.testing.Cluster(secure=True) as ours, ddb.testing.Cluster(secure=True) as other:
        dataclasses.replace(Credentials.load(ours.credentials), token=new_token()).save(tmp_path / "wrong.ddb")
        for servers, credentials, reason in [
            (ours.address, "", "credentials"),
            (ours.address, tmp_path / "wrong.ddb", "credentials"),
            (ours.address, other.credentials, "not from the authority"),
            (f"registry={ours.registry}", other.credentials, "not from the authority"),
            (client.servers[0], ours.credentials, "does not speak TLS"),
        ]:
            for line in ("get k", "status"):
                assert exit_code_of([f"--timeout={HOUR_S}", f"--credentials={credentials}", *words_of(line, servers)])
                assert reason in capsys.readouterr().err


def test_if_the_default_node_is_down_the_error_suggests_other_nodes_before_ddb_up(pauses, monkeypatch, capsys):
    monkeypatch.setattr(main, "DEFAULT_SERVER", NOBODY)
    assert exit_code_of(words_of("get k", NOBODY)) == 5
    said = capsys.readouterr().err
    assert said.index("export DDB_SERVER=") < said.index("ddb up")
