"""Starts that can't go well, and ends: one clear sentence and the right exit code, never a traceback. Real
processes."""

from __future__ import annotations

import os
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from ddb.config import node_settings, registry_settings
from tests.support import processes
from tests.support.harness import Cluster, NodeServer, RegistryServer, Server, wait
from tests.support.processes import environment

Clusters = Callable[..., Cluster]

STAMP = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} (ERROR|CRITICAL) ")


def refusal(*flags: object, module: str = "ddb.node") -> tuple[int, str]:
    """The exit code and the complaint of a server that must end by itself."""
    done = processes.run(module, *flags)
    assert done.stdout == b""
    assert b"Traceback" not in done.stderr, done.stderr
    return done.returncode, complaint(done.stderr.decode())


def complaint(log: str) -> str:
    """The one line that says why a process ended."""
    found = [line for line in log.splitlines() if STAMP.match(line) or re.match(r"ddb(-\w+)?: ", line)]
    assert len(found) == 1, log
    return found[0]


# What can't be used


def test_a_busy_port_is_named(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for module in ("ddb.node", "ddb.registry"):
            code, said = refusal("--port", port, "--data-dir", tmp_path / module, module=module)
            assert code == 1 and f"127.0.0.1:{port}" in said and "in use" in said, said


def test_a_non_local_listen_address_exits_1_with_the_host_in_the_error(tmp_path: Path) -> None:
    for host in ("192.0.2.1", "no.such.host.invalid"):
        code, said = refusal("--host", host, "--port", 0, "--data-dir", tmp_path / "d")
        assert code == 1 and host in said, said


def test_a_data_directory_in_use_is_refused(cluster: Clusters) -> None:
    one = cluster(1)
    for server in one.servers:
        module = "ddb.registry" if isinstance(server, RegistryServer) else "ddb.node"
        code, said = refusal("--port", 0, "--data-dir", server.directory, module=module)
        assert code == 1 and str(server.directory) in said and "in use by another process" in said, said
    assert one.nodes[0].ask(op="put", key="k", value=1)["ok"], "the one who has it is not harmed"


@pytest.mark.parametrize("module", ["ddb.node", "ddb.registry"])
def test_a_data_directory_that_can_not_be_written_is_refused(tmp_path: Path, module: str) -> None:
    (tmp_path / "file").write_text("here")
    for directory in (tmp_path / "file", tmp_path / "file" / "below", "/proc/no/such"):  # root ignores mere modes
        code, said = refusal("--port", 0, "--data-dir", directory, module=module)
        assert code == 1 and str(directory) in said, said
    assert (tmp_path / "file").read_text() == "here"


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", ["", "{}", "not json", '{"id":7}', '{"id":"","cluster":null}', '{"id":"a","what":1}', "[]", "\xff\xfe"]
)
def test_a_node_refuses_to_start_with_a_corrupt_identity_file(tmp_path: Path, content: str) -> None:
    directory = tmp_path / "d"
    directory.mkdir()
    (directory / "identity.json").write_bytes(content.encode("latin-1"))
    code, said = refusal("--port", 0, "--data-dir", directory)
    assert code == 1 and str(directory / "identity.json") in said, said
    assert (directory / "identity.json").read_bytes() == content.encode("latin-1"), "nothing is changed"


@pytest.mark.slow
@pytest.mark.parametrize("content", ["", "{}x", '{"cluster":7}', "[]", "\xff"])
def test_a_registry_refuses_to_start_with_a_corrupt_state_file(tmp_path: Path, content: str) -> None:
    directory = tmp_path / "d"
    directory.mkdir()
    (directory / "registry.json").write_bytes(content.encode("latin-1"))
    code, said = refusal("--port", 0, "--data-dir", directory, module="ddb.registry")
    assert code == 1 and str(directory / "registry.json") in said, said


class Started(NodeServer):
    """A node of its own, outside of a Cluster."""

    def __init__(self, directory: Path, *flags: str) -> None:
        super().__init__("n1", directory)
        self.address = "127.0.0.1:0"
        self.flags = list(flags)


# What is not understood

BAD = [
    ("--port", "DDB_PORT", ["-1", "65536", "http", "80.5", "", "٣"]),
    ("--registry", "DDB_REGISTRY", ["8080", "::1", "127.0.0.1:", "127.0.0.1:99999", "ftp://h:1", "a b:1"]),
    ("--advertise", "DDB_ADVERTISE", ["nowhere", ":8050", "h:x"]),
    ("--allow-host", "DDB_ALLOW_HOST", ["http://db.example", "db.example:8050", "a b", "a,,b", ""]),
    ("--election", "DDB_ELECTION", ["paxos", "Bully", ""]),
    ("--election-timeout", "DDB_ELECTION_TIMEOUT", ["0", "0.1", "61", "soon", "nan"]),
    ("--expect", "DDB_EXPECT", ["0", "-3", "100", "three"]),
    ("--replace-after", "DDB_REPLACE_AFTER", ["0", "-1", "soon", "nan", "inf"]),
    ("--max-frame", "DDB_MAX_FRAME", ["0", "1 MiB", "99999999999"]),
    ("--checkpoint-every", "DDB_CHECKPOINT_EVERY", ["0", "-1", "x"]),
    ("--retain", "DDB_RETAIN", ["-1", "x"]),
    ("--retain-bytes", "DDB_RETAIN_BYTES", ["-1", "64 MiB"]),
    ("--cache", "DDB_CACHE", ["0", "-1", "1g"]),
    ("--ballast", "DDB_BALLAST", ["0", "-1", "32m"]),
    ("--name", "DDB_NAME", ["two words", "", "x" * 65, "a\nb"]),
]


@pytest.mark.parametrize("flag,variable,values", BAD, ids=[flag for flag, _, _ in BAD])
def test_the_error_for_an_invalid_value_includes_its_flag_or_environment_variable(
    flag: str, variable: str, values: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def said(*flags: str) -> str:
        with pytest.raises(SystemExit) as ended:
            node_settings(list(flags))
        assert ended.value.code == 2
        return complaint(capsys.readouterr().err)

    for value in values:
        assert flag in said(f"{flag}={value}")
    assert values[0] in said(f"{flag}={values[0]}")
    monkeypatch.setenv(variable, values[0])
    told = said()
    assert variable in told and values[0] in told


def test_allow_host_accepts_repeated_flags_and_commas_and_overrides_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for parse, variable in ((node_settings, "DDB_ALLOW_HOST"), (registry_settings, "DDB_REGISTRY_ALLOW_HOST")):
        monkeypatch.setenv(variable, "a.example, b.example")
        assert parse([]).allow_hosts == ("a.example", "b.example")
        assert parse(["--allow-host", "c", "--allow-host=d,e"]).allow_hosts == ("c", "d", "e")


def test_an_unknown_flag_or_argument_exits_2_and_appears_in_the_error() -> None:
    for module in ("ddb.node", "ddb.registry"):
        for word in ("--no-such-flag", "word", "--prt=1", "--port"):
            code, said = refusal(word, module=module)
            assert code == 2 and word.partition("=")[0] in said, said


@pytest.mark.slow
def test_environment_variables_set_options_and_flags_override_them(tmp_path: Path) -> None:
    node = Started(tmp_path / "d")
    node.environment = environment(DDB_ELECTION="raft", DDB_NAME="overruled")
    try:
        node.start()
        status = wait(lambda: (s := node.status())["role"] == "leader" and s, what="it leads")
        assert (status["election"], status["node"]) == ("raft", "n1")
    finally:
        node.kill()


# A registry that is none


class NotFound(BaseHTTPRequestHandler):
    """A web server that has nothing to say."""

    def log_message(self, format: str, *args: object) -> None:
        """Be quiet."""


def echo(connection: socket.socket) -> None:
    """Send back all that comes."""
    with connection:
        while data := connection.recv(4096):
            connection.sendall(data)


def silent(connection: socket.socket) -> None:
    """Take all that comes, and say nothing."""
    with connection:
        while connection.recv(4096):
            pass


def closing(connection: socket.socket) -> None:
    """Hang up."""
    connection.close()


def nonsense(connection: socket.socket) -> None:
    """Answer in no known language."""
    with connection:
        connection.recv(4096)
        connection.sendall(b"\x00\xff" * 500)


def wrong_replies(connection: socket.socket) -> None:
    """Answer in frames that make no sense."""
    with connection:
        for payload in (b"[]", b'{"ok":true}', b'{"ok":true,"nodes":7,"ttl":"x","cluster":[]}') * 3:
            if not connection.recv(4096):
                return
            connection.sendall(b"%d\n%b\n" % (len(payload), payload))


@pytest.fixture
def serving() -> Iterator[Callable[[Callable[[socket.socket], None]], str]]:
    """Serves each connection with a function, in threads; returns the address."""
    listeners: list[socket.socket] = []

    def serve(talk: Callable[[socket.socket], None]) -> str:
        listener = socket.create_server(("127.0.0.1", 0))
        listeners.append(listener)

        def one(connection: socket.socket) -> None:
            try:
                talk(connection)
            except OSError:
                connection.close()

        def accept() -> None:
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                threading.Thread(target=one, args=(connection,), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return f"127.0.0.1:{listener.getsockname()[1]}"

    yield serve
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()


@pytest.mark.slow
def test_a_node_warns_once_and_keeps_waiting_if_the_registry_address_is_another_service(
    tmp_path: Path, serving: Callable[[Callable[[socket.socket], None]], str], cluster: Clusters
) -> None:
    other = cluster(1, registry=False).nodes[0]
    with ThreadingHTTPServer(("127.0.0.1", 0), NotFound) as web, ThreadPoolExecutor() as pool:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        addresses = {talk.__name__: serving(talk) for talk in (echo, silent, closing, nonsense, wrong_replies)}
        addresses |= {"web": f"127.0.0.1:{web.server_address[1]}", "node": other.address}
        waiting = [pool.submit(waits_for_a_registry, tmp_path / name, at) for name, at in addresses.items()]
        for one in waiting:
            one.result()
        web.shutdown()
    assert other.ask(op="put", key="k", value=1)["ok"]


@pytest.mark.slow
def test_a_registry_that_is_not_there_is_waited_for(tmp_path: Path) -> None:
    registry = RegistryServer("registry", tmp_path / "registry")
    registry.remember_no_cluster()
    registry.start()
    registry.kill()
    node = Started(tmp_path / "n1", "-ra", f"http://{registry.address}")
    try:
        node.start()
        said = wait(lambda: warnings(node), what="it says that the registry is not there")
        assert registry.address in said[0] and "can't be reached" in said[0]
        assert node.ask(op="get", key="k", timeout=0.2)["error"] == "no_leader"
        registry.start()
        wait(lambda: node.role() == "leader", what="it has a cluster")
        assert len(warnings(node)) == 1, node.log
        assert node.ask(op="put", key="k", value=1)["ok"]
    finally:
        node.kill()
        registry.kill()


def warnings(node: Server) -> list[str]:
    """The warnings in its log, except those that say what it waits for."""
    assert "Traceback" not in node.log, node.log
    return [line for line in node.log.splitlines() if " WARNING " in line and "This node waits" not in line]


def waits_for_a_registry(directory: Path, address: str) -> None:
    """A node that is given `address` says once what is wrong, stays well, serves its own port, and ends when told."""
    directory.mkdir()
    node = Started(directory / "lost", "-ra", address)
    try:
        node.start()
        said = wait(lambda: warnings(node), what="it says what is wrong")
        assert address in said[0], said
        wait(lambda: f"This node waits for the registry at {address}" in node.log)
        until = time.monotonic() + 1.5
        wait(lambda: time.monotonic() > until, what="it has tried some more")
        assert len(warnings(node)) == node.log.count("This node waits") == 1, node.log
        status = node.status()
        assert (status["cluster"], status["leader"]) == (None, None)
        assert node.ask(op="put", key="k", value=1, timeout=0.2)["error"] == "no_leader"
        ends(node, signal.SIGTERM)
    finally:
        node.kill()


# Ends


def ends(server: Server, number: signal.Signals) -> None:
    """`number` ends the process with exit code 0, and it says that it leaves."""
    os.kill(server.pid, number)
    assert server.wait_ended() == 0, server.log
    assert "Traceback" not in server.log
    assert "stopped" in server.log, server.log


@pytest.mark.slow
def test_servers_exit_0_on_sigterm_or_sigint_in_any_state(cluster: Clusters) -> None:
    three = cluster(3)
    assert three.registry is not None
    waiting = three.new_node(expect=9)
    waiting.registry = RegistryServer("lonely", three.directory / "lonely")
    waiting.registry.start()
    try:
        waiting.start()
        wait(lambda: "registered" in waiting.log, what="it waits for others")
        ends(waiting, signal.SIGTERM)  # no cluster yet
        ends(waiting.registry, signal.SIGINT)
    finally:
        waiting.registry.kill()
    ends(three.followers()[0], signal.SIGINT)
    ends(three.leader(), signal.SIGTERM)
    last = three.running[0]
    wait(lambda: last.role() == "leader", what="the last one leads alone")
    three.registry.kill()
    ends(last, signal.SIGTERM)  # nobody else is there
    for node in three.nodes[:3]:
        node.start()
    three.wait(lambda: three.find_leader(), what="they lead again without a registry")
    alone = three.leader()
    assert alone.ask(op="put", key="k", value=1)["ok"]


def test_servers_survive_sighup_sigusr1_and_sigusr2(cluster: Clusters) -> None:
    one = cluster(1)
    for server in one.servers:
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            os.kill(server.pid, number)
        assert server.ask(op="ping")["ok"]


@pytest.mark.slow
def test_sigterm_during_startup_causes_a_clean_exit(cluster: Clusters) -> None:
    one = cluster(1)
    for server in one.servers:
        for _ in range(2):
            server.kill()
            server.start()  # returns as soon as it listens
            os.kill(server.pid, signal.SIGTERM)
            assert server.wait_ended() == 0, server.log


@pytest.mark.slow
def test_a_second_signal_does_not_disrupt_a_clean_shutdown(cluster: Clusters) -> None:
    one = cluster(1)
    for server in one.servers:
        for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGINT, signal.SIGCONT):  # so both come before its end
            os.kill(server.pid, number)
        assert server.wait_ended() == 0, server.log
        assert "Traceback" not in server.log
