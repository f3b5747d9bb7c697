"""`ddb up`, as a process: a cluster in one command, that leaves nothing behind and finds its data again."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from ddb import connect
from ddb.local.child import Child
from ddb.tools.local.local_cluster import Settings
from tests.support.harness import ask, hold_port, wait
from tests.support.processes import DDB, Forked, environment, gone, run
from tests.support.up import READY, Up


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Callable[..., Up]]:
    """Starts `ddb up` with more arguments, in the same directory each time; all are ended after the test."""
    with contextlib.ExitStack() as started:

        def start(*arguments: str, ready: bool = True, is_forked: bool = True) -> Up:
            one = started.enter_context(Up(tmp_path, *arguments, is_forked=is_forked))
            if ready:
                one.wait_ready()
            return one

        yield start


pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it looks at /proc")


def test_up_starts_a_cluster_stops_it_on_ctrl_c_and_keeps_its_data_for_the_next_run(
    up: Callable[..., Up], tmp_path: Path
) -> None:
    directory = tmp_path / "ddb-data"
    directory.mkdir(0o755)
    running = up()
    assert all(path.is_file() or not path.stat().st_mode & 0o077 for path in directory.iterdir())
    assert not any(log.stat().st_mode & 0o077 for log in directory.glob("*.out")), "they may have join codes"
    assert re.search(r"^n1 +leader ", running.said, re.MULTILINE)
    assert len(re.findall(r"^n[23] +follower ", running.said, re.MULTILINE)) == 2
    children = running.children()
    assert sorted(children) == ["n1", "n2", "n3", "registry"]
    assert f"The leader, n1, is process {children['n1']}." in running.said
    assert f"  kill -9 {children['n1']}\n" in running.said
    with connect(running.addresses[2]) as db:
        db.put("city", "Oslo")
        db.call({"op": "member_remove", "name": "n1"})
    wait(lambda: f"remove {directory}/n1.\n" in running.said, what="it says how n1 can join again")
    assert running.stop() == 0
    assert all(gone(pid) for pid in children.values())
    assert "Stopped." in running.said and "Traceback" not in running.said

    shutil.rmtree(directory / "n1")
    again = up()
    assert len(again.addresses) == 3
    with connect(again.addresses) as db:
        item = db.get("city")
    assert item is not None and item.value == "Oslo"


@pytest.mark.slow
def test_up_can_add_nodes_on_restart_and_they_exit_if_up_is_killed(
    up: Callable[..., Up],
) -> None:
    assert up("--nodes", "1").stop(signal.SIGTERM) == 0
    running = up("--nodes", "2", is_forked=False)
    children = running.children()
    assert len(running.addresses) == 2 and sorted(children) == ["n1", "n2", "registry"]
    running.process.kill()
    running.process.wait()
    for name, pid in children.items():
        wait(lambda pid=pid: gone(pid), 15, f"{name} ends")  # type: ignore[misc]


@pytest.mark.slow
def test_it_waits_for_the_servers_of_a_run_that_was_killed(up: Callable[..., Up]) -> None:
    killed = up("--nodes", "2")
    children = killed.children()
    killed.stop(signal.SIGKILL)
    assert len(up().addresses) == 2
    assert all(gone(pid) for pid in children.values())


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--json"], ["-o", "json", "--nodes", "1", "--secure"]], ids=["open", "secured"])
def test_up_json_prints_one_line_and_stops_the_cluster_on_sigterm(tmp_path: Path, options: list[str]) -> None:
    command = [*DDB, "up", "--port", "0", "--data-dir", 'a "b",é', *options]
    env = environment(PYTHONUNBUFFERED="")
    with Forked(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and process.stderr is not None
            told = json.loads(process.stdout.readline())
            assert (told["ok"], told["leader"], told["data_dir"]) == (True, "n1", f'{tmp_path}/a "b",é')
            assert told["servers"] == ",".join(node["address"] for node in told["nodes"])
            assert (told["credentials"] is not None) == ("--secure" in options)
            with connect(registry=told["registry"], credentials=told["credentials"]) as db:
                db.put("city", "Oslo")
            last = told["nodes"][-1]
            os.kill(last["pid"], signal.SIGKILL)
            assert any(f"{last['name']} was killed by SIGKILL".encode() in line for line in process.stderr)
            process.stderr.close()
        finally:
            process.terminate()
        assert process.stdout.read() == b""
        assert process.wait(30) == 0
    assert all(gone(node["pid"]) for node in told["nodes"])


def test_a_program_gets_no_line_of_json_if_the_start_fails() -> None:
    ran = run("ddb.tools.cli.main", "--json", "up", "--port", 0, "--ready-timeout", 0.001)
    assert (ran.returncode, ran.stdout) == (1, b"") and b"\nddb: registry did not start" in ran.stderr


def test_an_interrupted_start_resumes_with_the_same_node_count(up: Callable[..., Up]) -> None:
    first = up("--nodes", "5", ready=False)
    wait(lambda: "Starting 5 nodes" in first.said, what="it starts")
    first.stop()
    again = up(ready=False)
    wait(lambda: "Starting 5 nodes" in again.said, what="it starts again")


def test_fewer_nodes_than_the_directory_holds_are_refused(up: Callable[..., Up], tmp_path: Path) -> None:
    for name in ("n1", "n2"):
        (tmp_path / "ddb-data" / name).mkdir(parents=True)
    (tmp_path / "ddb-data" / "n3.out").touch()  # it was removed, and shall join again
    refused = up("--nodes", "2", ready=False)
    assert refused.process.wait(30) == 2
    assert refused.said.startswith("ddb: ddb-data holds a cluster of 3 nodes") and refused.said.count("\n") == 1


@pytest.mark.slow
def test_up_restarts_a_killed_node_unless_the_user_already_started_it(up: Callable[..., Up], tmp_path: Path) -> None:
    running = up()
    first, second, _ = running.addresses
    killed = running.children()["n2"]
    registry = re.findall(r"The registry is at (\S+);", running.said)[0]
    flags = ["--name", "n2", "-ra", registry, "--port", second.rpartition(":")[2], "--data-dir", "ddb-data/n2"]
    os.kill(killed, signal.SIGKILL)
    wait(lambda: "n2 was killed by SIGKILL. It will be back in 30 s.\n" in running.said, what="it is reported")

    with Forked([sys.executable, "-m", "ddb.node", *flags], cwd=tmp_path) as own:
        try:
            wait(lambda: ask(second, op="status")["leader"], what="n2 is back, because its user has started it")
            refused = ask(first, op="fault", name="n2", do="kill")
            assert refused["message"] == "Only nodes that `ddb up` runs can be broken for a lesson."
            assert ask(first, op="fault", name="n2", do="restart")["ok"]
            wait(lambda: "n2 is in use by another process" in running.said, what="the second n2 has given up")
            assert own.poll() is None and ask(second, op="status")["leader"]
        finally:
            own.kill()

    wait(lambda: ask(first, op="fault", name="n2", do="restart")["ok"])
    wait(lambda: ask(second, op="status")["leader"], what="n2 is back")
    wait(lambda: ask(first, op="fault", name="n2", do="kill").get("ok"), what="it belongs to the lesson again")
    wait(lambda: running.said.count("n2 was killed by SIGKILL.") == 2, what="it is killed")
    assert running.stop() == 0


def test_a_busy_port_error_suggests_free_ports(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        ran = run("ddb.tools.cli.main", "up", "--port", port, cwd=tmp_path)
    assert ran.returncode == 1 and ran.stdout == b""
    assert not list((tmp_path / "ddb-data").iterdir())
    said = re.fullmatch(
        r"ddb: Another program uses 127\.0\.0\.1:\d+\. These ports are free: --port (\d+)\n", ran.stderr.decode()
    )
    assert said is not None
    for free in range(int(said[1]) - 1, int(said[1]) + 3):
        socket.create_server(("127.0.0.1", free)).close()


def test_an_unusable_registry_port_prints_a_one_line_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        ran = run("ddb.tools.cli.main", "up", "--port", 0, "--registry-port", port)
        assert ran.stderr.decode() == f"ddb: Another program uses 127.0.0.1:{port}. Choose another --registry-port.\n"
        ran = run("ddb.tools.cli.main", "up", "--port", port - 1, "--registry-port", port)
        assert ran.stderr.decode() == f"ddb: A node needs port {port}. Choose another --registry-port.\n"


def test_it_gives_up_if_the_cluster_is_not_ready_in_time() -> None:
    ran = run("ddb.tools.cli.main", "up", "--port", 0, "--ready-timeout", 0.001)
    assert ran.returncode == 1 and ran.stderr.startswith(b"ddb: registry did not start")


@pytest.mark.slow
def test_up_honors_the_registry_port_and_a_second_up_points_to_the_running_cluster(up: Callable[..., Up]) -> None:
    port = hold_port(up, "127.0.0.1")
    first = up("--nodes", "1", "--registry-port", str(port))
    assert [node["address"] for node in ask(f"127.0.0.1:{port}", op="nodes")["nodes"]] == first.addresses
    second = up(ready=False)
    assert second.process.wait(30) == 1
    where = ",".join(first.addresses)
    assert second.said == f"ddb: The cluster in ddb-data is already running. To use it: export DDB_SERVER={where}\n"


@pytest.mark.slow
def test_sigint_stops_up_when_a_script_started_it_in_the_background(tmp_path: Path) -> None:
    """There SIGINT is ignored at first."""
    line = f"{shlex.quote(sys.executable)} -m ddb up --port 0 --nodes 1 & echo $!; wait $!; echo $?"
    with subprocess.Popen(
        ["sh", "-c", line], cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True
    ) as shell:
        assert shell.stdout is not None
        pid = int(shell.stdout.readline())
        assert any(READY in said for said in shell.stdout)
        os.kill(pid, signal.SIGINT)
        assert shell.stdout.read().endswith("\n0\n")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--data-dir", "file/data"], "file/data can't be used for data: Not a directory; give another --data-dir."),
        (
            ["--host", "no.such.invalid"],
            "no.such.invalid is not an address of this machine: [^\n]+. Choose another --host.",
        ),
        (["--host", "0.0.0.0"], "0.0.0.0 is not an address that clients can use. Choose another --host."),
        (["--host", "192.0.2.1"], "192.0.2.1 is not an address of this machine: [^\n]+. Choose another --host."),
    ],
)
def test_an_unusable_data_directory_or_host_prints_a_one_line_error(
    tmp_path: Path, options: list[str], said: str
) -> None:
    (tmp_path / "file").write_text("")
    ran = run("ddb.tools.cli.main", "up", *options, cwd=tmp_path)
    assert (ran.returncode, ran.stdout) == (2, b"")
    assert re.fullmatch(f"ddb: {said}\n", ran.stderr.decode())


def test_a_cluster_that_other_machines_reach_is_secured(tmp_path: Path) -> None:
    assert Settings(tmp_path, host="10.0.0.1").credentials == f"{tmp_path}/registry/admin.ddb"
    assert Settings(tmp_path).credentials == ""


def test_a_failed_server_start_reports_its_name_and_last_output(tmp_path: Path) -> None:
    (tmp_path / "ddb-data").mkdir()
    (tmp_path / "ddb-data" / "n1").write_text("not a directory")
    ran = run("ddb.tools.cli.main", "up", "--port", 0, cwd=tmp_path)
    assert ran.returncode == 1
    assert ran.stdout.decode().startswith("Starting 3 nodes …\n")
    assert re.search(rb"^ddb: n1 did not start: .*n1.*\(its log: .*n1\.out\)\n", ran.stderr, re.MULTILINE)
    assert b"Traceback" not in ran.stderr


@pytest.mark.parametrize(
    ("log", "message"),
    [
        (b"", "it logged nothing"),
        (b"one\ntwo\n", "two"),
        (b"one\nthe certificate is wrong:\n  sed it\n", "the certificate is wrong:\n  sed it"),
    ],
)
def test_a_message_of_several_lines_is_shown_whole(log: bytes, message: str) -> None:
    assert Child.last_message(Mock(output=lambda: log)) == message
