"""A person starts a cluster on one host, using only what the servers print."""

import re
import signal

import pytest

from tests.support.harness import wait
from tests.support.hosts import COMMAND, bridged

pytestmark = pytest.mark.slow

NODE = "python3 -m ddb.node"


@pytest.fixture
def host(tmp_path):
    with bridged(tmp_path, count=1) as hosts:
        yield hosts[0]


def with_netcat(node, words):
    return node.host.run(f"echo '{words}' | {node.next_line('type `help`').replace('nc ', 'nc -N ')}")


@pytest.mark.parametrize("options", ["", "--secure"])
def test_the_commands_printed_by_the_registry_start_three_nodes_that_log_a_failover_readably(host, options):
    registry = host.start(f"python3 -m ddb.registry {options}").says("listening on 127.0.0.1:8080")
    lines = [line for line in COMMAND.findall(registry.output) if NODE in line]
    first, *others = nodes = [host.start(line).says("is ready") for line in lines]
    assert len(nodes) == 3
    assert '"ok":true' in with_netcat(first, "put city Tromsø")
    assert "Tromsø" in with_netcat(others[1], "get city")
    assert "city" in host.run(first.next_line("replicated log"))
    url = re.search(r"dashboard is at (\S+)", first.output)[1]
    assert "<html" in host.run(f"curl -sfk --noproxy '*' {url}")
    if options:
        host.start(host.start("python3 -m ddb invite").says("--join").output).says("is ready")
    first.says("promoted to voter", times=2).stop(signal.SIGKILL)
    wait(lambda: any("was elected leader" in node.output for node in others), 30)
    for node in nodes:
        assert re.search(r"listening on 127.0.0.1:805\d\n", node.output)
        assert not re.search(r"last=|commit=|INFO|\w{8}-\w{4}-\w{4}-\w{4}-\w{12}", node.output)


@pytest.mark.parametrize("options", ["", "--data-dir 'my data' --name n1 --advertise localhost:8050"])
def test_rerunning_a_node_command_suggests_a_working_command_for_a_second_node(host, options):
    host.start("python3 -m ddb.registry")
    first = host.start(f"{NODE} -ra 127.0.0.1:8080 {options}").says("is ready")
    again = host.start(first.command)
    command = again.advice("another node")
    assert again.exit_code() == 1 and "--port 8051" in command and "n1" not in command
    second = host.start(command).says("is ready")
    first.says("joined as a learner")
    assert "--port 8052" in host.start(first.command).advice("another node")
    second.stop()
    assert host.start(first.command).advice("another node") == command  # the same steps restart it with its data


def test_a_node_whose_port_is_taken_suggests_a_free_port_and_keeps_its_data(host):
    node = host.start(NODE)
    with_netcat(node, "put city Oslo")
    node.stop()
    host.start(f"{NODE} --data-dir other").says("listening on")
    assert "Oslo" in with_netcat(host.start(host.start(NODE).advice("To use a free port")), "get city")


def test_netcat_reaches_a_socket_with_a_long_path(host):
    line = host.start("python3 -m ddb.registry --secure").advice("To start three nodes")
    assert '"ok":true' in with_netcat(host.start(f'{line} --data-dir "Zoë\'s {"x" * 120}"'), "put k v")


@pytest.mark.parametrize(("options", "at_terminal"), [("--log-level debug", True), ("", False)])
def test_logs_use_the_full_format_when_redirected_or_at_debug_level(host, options, at_terminal):
    node = host.start(f"{NODE} --name n1 {options}", at_terminal).says("is ready").says("n1@2 leader last=")
    assert " INFO n1 leads term 2, because it is the only voter.\n" in node.output
    assert all(re.match(r"[\d-]{10} [\d:,]{12} INFO ", line) for line in node.output.splitlines())


@pytest.mark.parametrize("server", [f"DDB_LOG_LEVEL=WARN {NODE}", "python3 -m ddb.registry --log-level error"])
def test_a_quiet_server_still_logs_the_line_that_scripts_wait_for(host, server):
    program = host.start(server, at_terminal=False).says("listening on")
    program.stop()
    assert program.output.count(" INFO ") == 1
