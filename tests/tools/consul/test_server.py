"""The front opens no door: where it listens, who may ask, and its limits."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import resource
import signal
import socket
import ssl
import stat

import pytest
from consul import ACLPermissionDenied, Consul

from ddb.net.http import Response
from ddb.tools.consul import queries, server
from tests.support.alone import proc
from tests.support.consul import Front
from tests.support.harness import Cluster, hold_port, wait
from tests.support.processes import run


@contextlib.contextmanager
def connections(front, count, request=b""):
    """So many connections, on each of which `request` was sent."""
    with contextlib.ExitStack() as stack:
        opened = []
        for _ in range(count):
            opened.append(stack.enter_context(socket.create_connection((front.host, front.port), 60)))
            opened[-1].sendall(request)
        yield opened


def head(line, *headers):
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode()


def all_from(connection):
    return connection.makefile("rb").read()


# --- who may ask ----------------------------------------------------------------------------------------------------


def test_it_listens_on_loopback_only(front):
    tables = [path for path in (proc("net/tcp"), proc("net/tcp6")) if path.exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    hosts = {row[1].partition(":")[0] for row in rows if row[3] == "0A" and row[1].endswith(f":{front.port:04X}")}
    assert "0100007F" in hosts and hosts <= {"0100007F", "0" * 24 + "01000000"}


def test_dns_rebinding_and_cross_origin_writes_are_rejected(front, client, alone, tmp_path):
    for method, headers in (("GET", {"Host": "evil.invalid"}), ("PUT", {"Origin": "http://evil.invalid"})):
        reply = front.send(method, "/v1/kv/k", "1", headers=headers)
        assert reply.status == 403 and "--allow-host" in reply.text
    assert client.count() == 0
    assert not any("access-control" in name for name in front.send("OPTIONS", "/v1/kv/k").headers)
    with Front(tmp_path, alone.addresses, "--allow-host", "a.invalid,B.invalid", "--allow-host", "c.invalid") as other:
        headers = {"Host": "b.invalid:8500", "Origin": "https://c.invalid"}
        assert other.send("PUT", "/v1/kv/k", "1", headers=headers).json is True


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A secured cluster, with credentials for three users in its directory."""
    with Cluster(tmp_path_factory.mktemp("secured"), 1, secure=True) as one:
        admin = ("--credentials", one.registry.directory / "admin.ddb")
        for name, right in (("front", "consul/:rw"), ("other", "consul/:rw"), ("reader", "consul/:r")):
            assert (
                run("ddb.tools.cli.main", "user", "add", name, "--allow", right, *admin, cwd=one.directory).returncode
                == 0
            )
        yield one


def secured_front(one, directory, user="front"):
    flags = "--credentials", one.directory / f"{user}.ddb", "--token-file", directory / "token"
    return Front(directory, one.addresses, *flags, name=user)


@pytest.mark.slow
def test_a_gateway_with_credentials_refuses_to_start_without_a_token_file(secured):
    credentials = str(secured.directory / "front.ddb")
    for done in (
        run("ddb.tools.cli.main", "consul", "--port", 0, "--credentials", credentials),
        run("ddb.tools.cli.main", "consul", "--port", 0, DDB_CREDENTIALS=credentials),
        run("ddb.tools.cli.main", "consul", "--port", 0, "--server", secured.nodes[0].socket),
    ):
        assert done.returncode == 2 and b"--token-file" in done.stderr


@pytest.mark.slow
def test_a_front_that_the_cluster_refuses_does_not_start(secured, tmp_path):
    reader = ("--credentials", secured.directory / "reader.ddb", "--token-file", tmp_path / "token")
    for flags, words in ((reader, b"You may not write"), ((), b"credentials")):
        done = run("ddb.tools.cli.main", "consul", "--port", 0, "--server", secured.addresses, "--timeout", 30, *flags)
        assert done.returncode == 1 and words in done.stderr and b"listening" not in done.stdout


def test_the_token_is_required_and_accepted_in_the_same_ways_as_in_consul(secured, tmp_path):
    with secured_front(secured, tmp_path) as front:
        token = (tmp_path / "token").read_text().strip()
        assert stat.S_IMODE((tmp_path / "token").stat().st_mode) == 0o600 and token not in front.log
        with Consul(front.host, front.port, token=token) as consul:
            session = consul.session.create(ttl=60)
            assert consul.kv.put("k", "secret", acquire=session) and consul.session.renew(session)
        assert front.send("GET", f"/v1/kv/k?raw&token={token}").text == "secret"
        assert front.send("GET", "/v1/kv/k?raw", headers={"Authorization": f"Bearer {token}"}).text == "secret"
        for wrong in (None, token[:-1], token + "x", "é"):
            with Consul(front.host, front.port, token=wrong) as consul:
                for call in (lambda: consul.kv.get("k"), lambda: consul.kv.put("k", "x"), consul.agent.self):
                    with pytest.raises(ACLPermissionDenied):
                        call()
        with connections(front, 1, head("PUT /v1/kv/k", "Content-Length: 5000")) as (stranger,):
            assert stranger.recv(100).startswith(b"HTTP/1.1 403")  # before it has sent its body
        front.restart()
        assert front.send("GET", f"/v1/kv/k?raw&token={token}").text == "secret"


def test_only_the_leader_and_peers_endpoints_work_without_a_token(secured, tmp_path):
    with secured_front(secured, tmp_path) as front:
        for token in (None, "wrong"):
            with Consul(front.host, front.port, token=token) as consul:
                assert [consul.status.leader()] == consul.status.peers() == [secured.nodes[0].address]
        assert front.send("GET", "/v1/status/peers?token=wrong&pretty").status == 200
        for path in ("status/", "status/leader/", "status/leaders", "status/leader/../../kv/k", "kv/v1/status/leader"):
            assert front.send("GET", f"/v1/{path}").status == 403
        assert front.send("PUT", "/v1/status/leader").status == 403
        assert front.send("GET", "/v1/status/leader", "a body").status == 403
        assert front.send("GET", "/v1/status/leader", headers={"Host": "evil.invalid"}).status == 403
        with connections(front, 1, head("GET /v1/status/leader") + head("GET /v1/kv/k")) as (stranger,):
            assert re.findall(rb"HTTP/1.1 (\d+)", all_from(stranger)) == [b"200", b"403"]


def test_a_full_gateway_evicts_an_unauthenticated_client_to_admit_an_authenticated_one():
    async def ask():
        limiter, guard, asked = server.Limiter(), server.Guard("token"), asyncio.Event()
        limiter.connections_max = 1

        async def answer(request):
            if not guard.trusts(request):
                asked.set()
                await asyncio.Event().wait()  # as if the cluster did not answer
            return Response(200)

        loop = asyncio.get_running_loop()
        async with await loop.create_server(lambda: server.Connection(answer, guard, limiter), "127.0.0.1", 0) as front:
            address = front.sockets[0].getsockname()
            with socket.create_connection(address) as stranger:
                stranger.sendall(head("GET /v1/status/leader"))
                await asked.wait()
                with socket.create_connection(address) as caller:
                    caller.sendall(head("GET /v1/kv/k?token=token", "Connection: close"))
                    return await asyncio.to_thread(all_from, caller)

    assert asyncio.run(ask()).startswith(b"HTTP/1.1 200")


def test_renewing_through_a_gateway_with_other_credentials_fails_without_expiring_the_session(secured, tmp_path):
    (tmp_path / "token").write_text("\ufeff0123456789abcdef\r\n", encoding="utf-8")
    (tmp_path / "token").chmod(0o644)
    with secured_front(secured, tmp_path) as front, secured_front(secured, tmp_path, "other") as other:
        assert "chmod o-r" in front.log
        token = "?token=0123456789abcdef"
        session = front.send("PUT", f"/v1/session/create{token}", {"TTL": "1h"}).json["ID"]
        reply = other.send("PUT", f"/v1/session/renew/{session}{token}")
        assert reply.status == 500 and "same credentials" in reply.text
        assert front.send("PUT", f"/v1/session/renew/{session}{token}").status == 200


@pytest.mark.parametrize("content", ["", "short\n", "two words of some length", '{\n"token": "0123456789abcdef"}'])
def test_a_file_without_a_good_token_is_refused(alone, tmp_path, content):
    (tmp_path / "token").write_text(content)
    done = run(
        "ddb.tools.cli.main", "consul", "--port", 0, "--server", alone.addresses, "--token-file", tmp_path / "token"
    )
    assert done.returncode == 2 and b"must contain only a token" in done.stderr


# --- starting and stopping ------------------------------------------------------------------------------------------


def test_a_busy_port_is_named(front, alone):
    done = run("ddb.tools.cli.main", "consul", "--port", front.port, "--server", alone.addresses)
    assert done.returncode == 1 and f"127.0.0.1:{front.port}".encode() in done.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_it_stops_quietly_while_queries_wait(alone, tmp_path, number):
    with Front(tmp_path, alone.addresses) as front, connections(front, 3, head("GET /v1/kv/k?index=99999999")):
        front.send("PUT", "/v1/kv/other")
        front.send_signal(number)
        assert front.wait_ended(30) == 0 and len(front.log.splitlines()) == 1


@pytest.mark.slow
def test_it_starts_before_the_cluster(cluster, tmp_path):
    one = cluster(1, registry=False, start=False)
    (node,) = one.nodes
    node.address = f"127.0.0.1:{hold_port(node, '127.0.0.1')}"
    with Front(tmp_path, node.address, "--timeout", 1) as front:
        assert front.send("PUT", "/v1/kv/k?cas=0").status == 500
        wait(lambda: "cluster; retrying" in front.log and node.address in front.log, 30)
        one.start()
        wait(lambda: front.send("GET", "/v1/kv/k").status == 404, 30)


# --- limits ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_pipelined_requests_are_answered_in_order_even_after_a_half_close(front):
    puts = [head("PUT /v1/kv/k", "Content-Length: 3") + b"%03d" % n + head("GET /v1/kv/k?raw") for n in range(50)]
    with connections(front, 1, b"".join(puts) + b"nonsense\r\n\r\n") as (connection,):
        connection.shutdown(socket.SHUT_WR)
        *bodies, error = [one.partition(b"\r\n\r\n")[2] for one in all_from(connection).split(b"HTTP/1.1 ")[1:]]
    assert bodies == [body for n in range(50) for body in (b"true", b"%03d" % n)] and b"request line" in error


def test_a_blocking_query_is_answered_after_a_half_close(front):
    front.send("PUT", "/v1/kv/k", "value")
    for index in (1, 99999999):
        with connections(front, 1, head(f"GET /v1/kv/k?raw&index={index}&wait=10m")) as (connection,):
            connection.shutdown(socket.SHUT_WR)
            assert all_from(connection).endswith(b"\r\n\r\nvalue")


@pytest.mark.parametrize(("method", "status"), [("GET", 429), ("PUT", 500)])
@pytest.mark.release
def test_unread_responses_are_limited(front, method, status):
    for n in range(30):
        front.send("PUT", f"/v1/kv/t/{n}", b"x" * 500_000)
    target, body = ("kv/t/?recurse", "") if method == "GET" else ("txn", '[{"KV":{"Verb":"get-tree","Key":"t/"}}]')
    request = head(f"{method} /v1/{target}", f"Content-Length: {len(body)}") + body.encode()
    with contextlib.ExitStack() as stack:
        statuses = [stack.enter_context(connections(front, 1, request))[0].recv(12)[9:] for _ in range(8)]
    assert statuses == [b"200"] * 7 + [b"%d" % status]  # each has 20 MB


def test_https_is_refused_at_once(front):
    with connections(front, 1) as (connection,), pytest.raises(ssl.SSLError):
        ssl.create_default_context().wrap_socket(connection, server_hostname="localhost")


def test_a_chunked_body_has_the_same_limit(front, client):
    assert front.send("PUT", "/v1/kv/k", iter([b"x" * 1024] * 513)).status == 413 and client.count() == 0
    assert front.send("PUT", "/v1/kv/k", iter([b"x" * 1024] * 512)).json is True


def needs_descriptors(count):
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < count + 500:
        pytest.skip("too few files may be open")


@pytest.mark.slow
def test_waiting_queries_are_limited_and_end_when_their_callers_hang_up(front):
    needs_descriptors(queries.WAITING_MAX)

    def status():
        return front.send("GET", "/v1/kv/k?index=99999999&wait=1ms").status

    # A query that meets one of `status` may be refused, so there are some to spare.
    with connections(front, queries.WAITING_MAX + 100, 2 * head("GET /v1/kv/k?index=99999999")):
        wait(lambda: status() == 429, 60)
        assert front.send("PUT", "/v1/kv/other", "1").json is True
    wait(lambda: status() == 404, 60)
    wait(lambda: len(os.listdir(proc(f"{front.pid}/fd"))) < 100, 60)


@pytest.fixture
def small_front(alone, tmp_path):
    """A front that may open 200 files, and so has 100 connections."""

    class Small(Front):
        def arguments(self):
            return ["tests.tools.consul.few_files", "consul"]

    with Small(tmp_path, alone.addresses) as front:
        yield front


@pytest.mark.slow
def test_idle_connections_lock_nobody_out(small_front):
    request = head("GET /v1/status/leader")
    with connections(small_front, 1, request) as (regular,):
        assert regular.recv(1000).startswith(b"HTTP/1.1 200")
        with connections(small_front, 300, b"GET /v1/") as strangers:
            assert small_front.send("PUT", "/v1/kv/k").json is True
            with contextlib.suppress(ConnectionResetError):
                assert strangers[0].recv(1) == b""
            regular.sendall(request)
            assert regular.recv(1000).startswith(b"HTTP/1.1 200")


@pytest.mark.slow
def test_a_gateway_at_its_connection_limit_returns_429(small_front):
    def is_full():
        stack.enter_context(connections(small_front, 10, head("GET /v1/kv/k?index=99999999")))
        return small_front.send("GET", "/v1/status/leader").status == 429

    with contextlib.ExitStack() as stack:
        wait(is_full, 30)
    wait(lambda: small_front.send("GET", "/v1/status/leader").status == 200, 30)


@pytest.mark.slow
def test_unfinished_bodies_are_limited_and_small_requests_still_pass(front):
    unfinished = head("PUT /v1/kv/k", f"Content-Length: {server.BODY_BYTES_MAX}") + b"x" * (server.BODY_BYTES_MAX - 1)

    def is_full():
        stack.enter_context(connections(front, 1, unfinished))
        return front.send("PUT", "/v1/kv/large", b"x" * 100_000).status == 429

    with contextlib.ExitStack() as stack:
        stack.enter_context(connections(front, server.HELD_BYTES_MAX // server.BODY_BYTES_MAX - 1, unfinished))
        wait(is_full, 20)
        assert front.send("PUT", "/v1/kv/small", "1").json is True
    wait(lambda: front.send("PUT", "/v1/kv/large", b"x" * 100_000).status == 200, 30)
