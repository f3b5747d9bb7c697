"""`ddb.start_node`: a program starts a node, learns why that fails, and takes the node with it when it ends."""

from __future__ import annotations

import contextlib
import inspect
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb.config import node_parser
from ddb.local import embedded
from ddb.local.child import Child
from ddb.local.node_options import Tuning
from tests.support.harness import Cluster, ask, hold_port, wait
from tests.support.processes import BYTECODE, HAS_PROC, environment, gone, ps
from tests.support.proving import few

Start = Callable[..., ddb.NodeProcess]
VALUE = ['"\\', 10**30, "😀"]
PATIENCE_S = 60.0


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """`start_node` with `tmp_path` as the current directory. The nodes are killed after the test."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(BYTECODE))
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    nodes: list[ddb.NodeProcess] = []

    def start(data_dir: Any = "data", registry: Any = None, **options: Any) -> ddb.NodeProcess:
        node = ddb.start_node(data_dir, registry, **{"ballast_mib": 1, "timeout_s": PATIENCE_S, **options})
        nodes.append(node)
        return node

    yield start
    for node in nodes:
        node.stop(0)


@pytest.fixture
def children(monkeypatch: pytest.MonkeyPatch) -> list[Child]:
    """The processes that are started during the test."""
    started: list[Child] = []
    start = Child.start
    monkeypatch.setattr(Child, "start", lambda child: (started.append(child), start(child)))
    return started


def shown(pid: int, field: str) -> str:
    return ps("-o", f"{field}=", "-p", pid)


def is_gone(pid: int) -> bool:
    return gone(pid) if HAS_PROC else shown(pid, "stat").strip()[:1] in ("", "Z")


def free_registry(cluster: Callable[..., Cluster], **options: Any) -> Any:
    """A running registry that has no cluster, and knows that."""
    registry = cluster(0, start=False, **options).registry
    registry.remember_no_cluster()
    registry.start()
    return registry


# --- one node -----------------------------------------------------------------------------------------------------


def test_a_node_serves_immediately_and_keeps_its_data_and_port_across_restarts(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "-my 'data' 😀/" + "long" * 40
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DDB_FAULTS", str(tmp_path / "faults"))
    monkeypatch.setenv("DDB_NAME", "ignored")
    with start(name, port=hold_port(start, "127.0.0.1")) as node:
        assert ask(node.address, PATIENCE_S, op="status")["role"] == "leader"
        assert ask(node.address, PATIENCE_S, op="status")["node"] != "ignored"
        assert ask(node.address, PATIENCE_S, op="put", key="k", value=VALUE)["ok"]
        assert not ask(node.address, PATIENCE_S, op="fault", do="isolate")["ok"]
        assert node.running and node.data_dir == tmp_path / name and (node.data_dir / "ddb.sock").exists()
    assert not node.running and is_gone(node.pid)
    assert node.log_path.read_text().endswith(": stopped\n")
    node.close()

    with start(f"~/{name}") as again, ddb.connect(node.address, timeout_s=PATIENCE_S) as db:
        assert again.address == node.address and db["k"] == VALUE
        again.stop(0)
    with socket.create_server(("127.0.0.1", int(node.address.rpartition(":")[2]))):
        moved = start(Path(name))
        assert moved.address != node.address and ask(moved.address, PATIENCE_S, op="get", key="k")["value"] == VALUE


@pytest.mark.slow
def test_a_node_outlives_its_starting_thread_and_stops_cleanly_even_if_that_thread_blocked_sigterm(
    start: Start,
) -> None:
    def in_thread() -> ddb.NodeProcess:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        return start()

    with ThreadPoolExecutor(1) as pool:
        node = pool.submit(in_thread).result()
    assert ask(node.address, PATIENCE_S, op="put", key="k", value=1)["ok"]
    node.stop(PATIENCE_S)
    assert node.log_path.read_text().endswith(": stopped\n")


def test_every_option_of_a_node_has_a_keyword_that_reaches_it(start: Start, children: list[Child]) -> None:
    options = {
        "registry": f"127.0.0.1:{hold_port(start, '127.0.0.1')}", "host": "127.0.0.1", "port": 1, "name": "-x",
        "advertise": "localhost:2", "allow_hosts": ["a", "b"], "expect": 3, "election": "raft", "retain": 4,
        "election_timeout_s": 5.5, "replace_after_s": 6, "checkpoint_every": 7, "retain_bytes": 8, "cache_mib": 9,
        "max_frame_bytes": 2000, "ballast_mib": 10, "join_file": "/code", "insecure": True, "repair": True,
        "accept_outdated": True, "accept_new_address": True, "timeout_s": 1e-9, "join": "secret",
        "keep_versions_for_s": 0, "versions_bytes": 11,
    }  # fmt: skip
    assert {"data_dir", *options} == {*inspect.signature(ddb.start_node).parameters, *Tuning.__annotations__} - {
        "tuning"
    }
    with pytest.raises(ddb.StartupError, match="did not start within"):
        start(**options)
    (child,) = children
    flags = child.command[4:]
    # The log goes to a file that ddb trims and quotes in its errors, so its level is fixed.
    offered = set(re.findall(r"--[a-z-]+", node_parser().format_help())) - {"--help", "--join", "--log-level"}
    assert {flag.partition("=")[0] for flag in flags} == offered
    read = node_parser().parse_args(flags)
    assert (read.name, read.allow_hosts, read.timing.election_timeout_s) == ("-x", ("a", "b"), 5.5)
    assert (read.retain_entries, read.entries, read.retain_bytes, read.cache_bytes_max) == (4, 7, 8, 9 << 20)


# --- failures -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"port": 70000}, "Invalid value for `port`: '70000' is not an integer from 0 to 65535"),
        ({"expect": 3}, "`expect` requires a `registry`"),
        ({"timeout_s": None}, "`timeout_s` must be"),
        ({"expect": True}, "Invalid value for `expect`: 'True' is not an integer"),
        ({"election": "paxos"}, "'paxos': must be bully or raft"),
        ({"registry": "host:port"}, "Invalid value for `registry`"),
        ({"name": "two words"}, "Invalid value for `name`"),
        ({"allow_hosts": ["http://a"]}, "is not a host name"),
        ({"insecure": "no"}, "must be True or False, not 'no'"),
        ({"timeout_s": float("nan")}, "`timeout_s` must be"),
        ({"join": Path("code")}, "`join` must be a string"),
        ({"data_dir": ""}, "'' is not a valid path"),
        ({"data_dir": "a\0b"}, "is not a valid path"),
    ],
)
def test_a_wrong_option_is_refused_before_anything_is_created(
    start: Start, tmp_path: Path, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(ddb.StartupError, match=message):
        start(**options)
    assert not list(tmp_path.iterdir())


def test_a_misspelt_option_is_a_type_error(start: Start) -> None:
    with pytest.raises(TypeError, match="Unknown option 'cache'"):
        start(cache=1)


def test_a_directory_with_unrelated_files_is_refused_and_left_untouched(start: Start, tmp_path: Path) -> None:
    (tmp_path / "notes").touch()
    with pytest.raises(ddb.StartupError, match="unrelated files, such as notes"):
        start(".")
    with pytest.raises(ddb.StartupError, match="can't be used"):
        start("notes/data")
    assert os.listdir(tmp_path) == ["notes"]


@pytest.mark.slow
def test_startup_errors_explain_a_busy_port_a_locked_directory_or_damaged_data(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy, pytest.raises(ddb.StartupError) as raised:
        start(port=busy.getsockname()[1])
    assert re.fullmatch(r"The node did not start: Could not listen on .* \(its log: .*ddb.log\)", str(raised.value))

    node = start()
    with pytest.raises(ddb.StartupError, match=f"this program started earlier .* at {node.address}, or call"):
        start("./data/../data")
    assert ask(node.address, PATIENCE_S, op="ready")["ok"]
    node.stop(0)

    for segment in (node.data_dir / "log").iterdir():
        segment.unlink()
    with pytest.raises(ddb.StartupError, match=r"did not start: The log in .* is missing"):
        start()


@pytest.mark.release
@pytest.mark.parametrize("secure", few([False, True]))
def test_a_program_can_start_its_whole_cluster_repeatedly(start: Start, secure: bool) -> None:
    addresses = set()
    for visit in (1, 2):
        with ddb.start_registry("the registry", secure=secure, timeout_s=PATIENCE_S) as registry:
            addresses.add(registry.address)
            with pytest.raises(ddb.StartupError, match="in use by a registry that this program started"):
                ddb.start_registry("the registry")
            code = registry.invite(2) if secure and visit == 1 else None
            nodes = [start(name, registry.address, join=code, expect=2) for name in "ab"]
            with ddb.connect(nodes[1].address, credentials=registry.credentials, timeout_s=PATIENCE_S) as db:
                assert db.incr("visits").value == visit
            assert (registry.credentials is not None) == secure
            for node in nodes:
                node.stop(0)
        assert not registry.running
    assert len(addresses) == 1


@pytest.mark.slow
def test_a_registry_that_can_not_start_says_why(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy, pytest.raises(ddb.StartupError) as raised:
        ddb.start_registry("registry", port=busy.getsockname()[1], timeout_s=PATIENCE_S)
    assert re.match(r"The registry did not start: .*Could not listen on", str(raised.value))
    for wrong in ({"port": "x"}, {"secure": "no"}, {"insecure": "no"}, {"timeout_s": 0}):
        with pytest.raises(ddb.StartupError, match=f"`{next(iter(wrong))}`"):
            ddb.start_registry("other", **wrong)
    assert os.listdir() == ["registry"]


@pytest.mark.slow
def test_of_two_starts_at_once_in_one_directory_one_succeeds(start: Start) -> None:
    with ThreadPoolExecutor(2) as pool:
        starts = [pool.submit(start) for _ in range(2)]
    (node,) = [one.result() for one in starts if one.exception() is None]
    (error,) = [one.exception() for one in starts if one.exception() is not None]
    assert node.running and "is in use by" in str(error)


@pytest.mark.slow
def test_the_startup_timeout_error_mentions_the_unreachable_registry(
    start: Start, children: list[Child], monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = f"127.0.0.1:{hold_port(start, '127.0.0.1')}"
    start_child = Child.start

    def start_and_let_it_try(child: Child) -> None:
        """The timeout is noticed only after this, however slow the machine is."""
        start_child(child)
        wait(lambda: b"This node waits" in child.output(), PATIENCE_S)

    monkeypatch.setattr(Child, "start", start_and_let_it_try)
    with pytest.raises(ddb.StartupError, match=f"within 0.5 s: This node waits for the registry at {registry}"):
        start("data", registry, expect=3, timeout_s=0.5)
    assert not any(child.running for child in children)


@pytest.mark.slow
def test_ctrl_c_during_the_start_leaves_no_process(start: Start, children: list[Child]) -> None:
    def interrupt() -> None:
        wait(lambda: b"listening" in children[0].output(), PATIENCE_S)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    registry = f"127.0.0.1:{hold_port(start, '127.0.0.1')}"
    with ThreadPoolExecutor(1) as pool, pytest.raises(KeyboardInterrupt):
        pool.submit(interrupt)
        start("data", registry)
    assert is_gone(children[0].pid)


def test_start_node_fails_in_a_frozen_executable_instead_of_relaunching_it(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(ddb.StartupError, match="is not a Python interpreter"):
        start()


# --- several nodes ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_one_thread_can_start_three_nodes_sequentially_and_restart_them_on_new_ports(
    start: Start, cluster: Callable[..., Cluster]
) -> None:
    registry = free_registry(cluster).address
    nodes = [start(name, registry, expect=3) for name in "abc"]
    assert ["waits for other nodes" in node.log_path.read_text() for node in nodes] == [True, True, False]
    assert len(ask(nodes[2].address, PATIENCE_S, op="status")["members"]) == 3
    with ddb.connect(nodes[2].address, timeout_s=PATIENCE_S) as db:
        db.put("k", VALUE)
    for node in nodes:
        node.stop(0)

    nodes = [start(name, registry, expect=3, port=0) for name in "cab"]
    assert nodes[0].log_path.read_text().count("waits for other nodes") == 1
    with ddb.connect(nodes[0].address, timeout_s=PATIENCE_S) as db:
        assert db["k"] == VALUE


@pytest.mark.slow
def test_start_node_returns_without_waiting_for_a_frozen_majority(
    start: Start, cluster: Callable[..., Cluster]
) -> None:
    three = cluster(3)
    first, *others = three.nodes
    first.kill()
    for node in others:
        node.stop_signal()
    assert "waits for other nodes" in start(first.directory, three.registry.address).log_path.read_text()


@pytest.mark.slow
def test_a_node_joins_a_secured_cluster_without_exposing_the_code_in_ps_or_its_log(
    start: Start, cluster: Callable[..., Cluster]
) -> None:
    registry = free_registry(cluster, secure=True)
    with pytest.raises(ddb.StartupError, match="The registry is secured"):
        start("a", registry.address)
    for name in "ab":
        code = registry.ask(op="invite")["code"]
        node = start(name, registry.address, join=code)
        assert "ddb.node" in shown(node.pid, "args") and code not in shown(node.pid, "args")
        assert code not in node.log_path.read_text()
        with ddb.connect(node.address, credentials=registry.directory / "admin.ddb", timeout_s=PATIENCE_S) as db:
            assert db.put(name, VALUE)
    assert len(ask(node.data_dir.joinpath("ddb.sock").as_posix(), PATIENCE_S, op="status")["members"]) == 2


# --- the end of the program ---------------------------------------------------------------------------------------

PROGRAM = """
import os, signal, sys, time
import ddb
node = ddb.start_node("data", ballast_mib=1, timeout_s=60)
print(node.pid, flush=True)
"""
KILL = "os.kill(os.getpid(), signal.SIGKILL)"
STAY = "import sys; sys.stdin.read()"


@contextlib.contextmanager
def program(directory: Path, code: str) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """A program that starts a node and then runs `code`, and the process id of that node."""
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-c", PROGRAM + code], cwd=directory, env=environment(), text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True,
    ) as process:  # fmt: skip
        pid = int(process.stdout.readline())
        try:
            yield process, pid
        except BaseException:
            process.kill()
            if not is_gone(pid):
                os.kill(pid, signal.SIGKILL)
            raise


@pytest.mark.slow
@pytest.mark.parametrize("code", few(["del node", "sys.exit(3)"]), ids=["end", "exception"])
def test_a_program_that_exits_stops_its_node_first(tmp_path: Path, code: str) -> None:
    with program(tmp_path, code) as (process, pid):
        assert process.communicate(timeout=PATIENCE_S) == ("", "")
        assert is_gone(pid) and (tmp_path / "data" / embedded.LOG).read_text().endswith(": stopped\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        pytest.param("os._exit(0)", id="os._exit", marks=pytest.mark.slow),
        pytest.param(f"if os.fork(): {KILL}\n{STAY}", id="killed, and a fork lives on"),
        pytest.param(f"node._child.freeze(); {KILL}", id="killed while the node is frozen", marks=pytest.mark.slow),
        pytest.param(f"os.execv(sys.executable, [sys.executable, '-c', {STAY!r}])", id="exec", marks=pytest.mark.slow),
    ],
)
def test_a_node_shuts_down_cleanly_when_its_parent_dies_without_stopping_it(tmp_path: Path, code: str) -> None:
    with program(tmp_path, code) as (_, pid):
        wait(lambda: is_gone(pid), PATIENCE_S, "the node ends")
        assert (tmp_path / "data" / embedded.LOG).read_text().endswith(": stopped\n")


@pytest.mark.slow
def test_a_program_that_is_restarted_right_after_a_crash_gets_its_node_back(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedded, "NOTICE_S", PATIENCE_S)
    with program(tmp_path, KILL) as (process, pid):
        process.wait()
        assert start().pid != pid


@pytest.mark.slow
def test_a_fork_of_the_program_does_not_stop_the_node(tmp_path: Path) -> None:
    code = """
if os.fork() == 0:
    with node:
        print(node.running, flush=True)
        sys.exit()
os.wait()
with ddb.connect(node.address, timeout_s=60) as db:
    print(db.put("k", 1).applied, node.running, "shutting down" in node.log_path.read_text())
node.stop(0)
"""
    with program(tmp_path, code) as (process, _):
        assert (process.stdout.read(), process.stderr.read()) == ("True\nTrue True False\n", "")
