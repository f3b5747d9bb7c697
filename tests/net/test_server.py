"""The server over real sockets: the order of replies, limits, and an error for everything."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import resource
import selectors
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ddb import strict_json, wire
from ddb.errors import Fatal, InvariantError, StartupError
from ddb.net import loop as loop_module
from ddb.net import server as server_module
from ddb.net.client_connection import Responder
from ddb.net.limits import SURPLUS_MAX, Limits
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.net.streams import Event
from tests.support.harness import wait
from tests.support.serving import TIMEOUT_S, Echo, Running, frames, read_all, read_frames, running, talk, turn_until

ECHO = {"op": "echo", "value": 1}


def is_readable(client: socket.socket) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(client, selectors.EVENT_READ)
        return bool(selector.select(0))


# --- order and identity


def test_replies_leave_in_the_order_of_the_requests() -> None:
    with running() as server, server.connect() as client:
        client.sendall(frames(*({"op": "hold", "value": n} for n in range(50)), {"op": "release"}, ECHO))
        replies = read_frames(client, 52)
        assert [reply.get("value") for reply in replies] == [*range(50), None, 1]


@pytest.mark.parametrize("is_http", [False, True])
def test_events_leave_after_the_replies_to_earlier_requests(is_http: bool) -> None:
    service = Echo()

    def begin_and_end(request: dict[str, Any], responder: Responder) -> None:
        stream = responder.open(b'{"ok":true,"begins":true}', None)
        for body in (b'{"event":1}', b'{"event":2}'):
            stream.send([Event(b"put", body, None)])
        stream.close()

    service.other = begin_and_end
    with running(service) as server, server.connect() as client:
        if is_http:
            one = b"POST /rpc HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
            client.sendall(b"".join(one % (len(body), body) for body in (b'{"op":"hold"}', b'{"op":"stream"}')))
        else:
            client.sendall(b'{"op":"hold"}\n{"op":"stream"}\n')
        wait(lambda: service.held)
        assert b'"ok":true' in talk(server, frames({"op": "release"}))
        assert re.findall(rb'"(value|begins|event)":(\w+)', read_all(client)) == [
            (b"value", b"null"),
            (b"begins", b"true"),
            (b"event", b"1"),
            (b"event", b"2"),
        ]


def test_only_the_first_reply_to_a_request_is_sent() -> None:
    service = Echo()

    def thrice(request: dict[str, Any], responder: Responder) -> None:
        for n in range(3):
            responder.reply(b'{"ok":true,"n":%d}' % n)

    service.other = thrice
    with running(service) as server:
        assert talk(server, b'{"op":"thrice"}\n{"op":"echo"}\n') == b'{"ok":true,"n":0}\n{"ok":true,"value":null}\n'


@pytest.mark.parametrize("id", [None, 7, "a", [1, {"b": "ü"}], {}, False, 1.5])
def test_any_id_is_echoed(id: Any) -> None:
    with running() as server, server.connect() as client:
        client.sendall(frames({**ECHO, "id": id}, {"op": "bug", "id": id}, {"op": "nonsense", "id": id}))
        assert [reply["id"] for reply in read_frames(client, 3)] == [id, id, id]


def test_an_oversized_request_id_is_rejected() -> None:
    with running() as server, server.connect() as client:
        client.sendall(frames({**ECHO, "id": "x" * 8190}, {**ECHO, "id": "x" * 8191}, ECHO))
        first, second, third = read_frames(client, 3)
    assert first["id"] == "x" * 8190 and third["ok"] is True
    assert second["error"] == "bad_request" and "id" not in second


def test_a_reply_has_no_id_where_the_request_had_none() -> None:
    with running() as server:
        assert talk(server, b'{"op":"echo"}\n') == b'{"ok":true,"value":null}\n'


# --- dialects


@pytest.mark.parametrize("first", [b"0", b" ?", b"\n\x16", b"\x00", b"\xff", b"[", b'"', b"-", b"\x16\x03\x01"])
def test_an_unrecognized_first_byte_gets_a_one_line_error_listing_the_supported_protocols(first: bytes) -> None:
    with running() as server:
        said = talk(server, first + b"whatever\n" * 100)
        assert said.count(b"\n") == 1 and all(word in said for word in (b"frames", b"lines", b"HTTP/1.1"))


def test_each_dialect_is_chosen_by_its_first_byte() -> None:
    with running() as server:
        assert talk(server, frames(ECHO)) == b'21\n{"ok":true,"value":1}\n'
        assert talk(server, b'{"op":"echo","value":1}\n') == b'{"ok":true,"value":1}\n'
        assert talk(server, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").endswith(b'\r\n\r\n{"ok":true}')


def test_lines_may_end_in_crlf_be_empty_or_lack_the_last_line_feed() -> None:
    with running() as server:
        assert talk(server, b'{"op":"echo"}\r\n\r\n\n{"op":"echo","value":2}') == (
            b'{"ok":true,"value":null}\n{"ok":true,"value":2}\n'
        )


def test_input_may_come_byte_by_byte() -> None:
    for stream in (frames(ECHO), b'{"op":"echo","value":1}\n', b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"):
        with running() as server, server.connect() as client:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for at in range(len(stream)):
                client.sendall(stream[at : at + 1])
            client.shutdown(socket.SHUT_WR)
            assert b'{"ok":true' in read_all(client)


# --- bad input


@pytest.mark.parametrize("bad", [b"nonsense", b"[1]", b"{", b'{"a":NaN}', b"\xff", b"{}", b'{"op":7}', b"[" * 100_000])
def test_a_bad_payload_gets_an_error_and_the_connection_goes_on(bad: bytes) -> None:
    with running() as server, server.connect() as client:
        client.sendall(wire.frame(bad) + frames(ECHO))
        wrong, right = read_frames(client, 2)
        assert wrong["error"] == "bad_request" and "Traceback" not in wrong["message"]
        assert right == {"ok": True, "value": 1}


def test_a_bad_line_gets_an_error_and_the_connection_goes_on() -> None:
    with running() as server:
        first, second = talk(server, b'{"op":nonsense}\n{"op":"echo"}\n').splitlines()
        assert b'"bad_request"' in first and second == b'{"ok":true,"value":null}'


@pytest.mark.parametrize("bad", [b"-5\n", b"05\nhello\n", b"5 \nhello\n", b"4\nhello\n", b"x", b"9" * 30])
def test_a_bad_frame_gets_an_error_after_earlier_replies_and_closes_only_its_own_connection(bad: bytes) -> None:
    with running() as server:
        good, wrong = talk(server, frames(ECHO) + bad).splitlines()[1::2]
        assert good == b'{"ok":true,"value":1}' and b'"bad_frame"' in wrong
        assert b'"value":1' in talk(server, frames(ECHO))


def test_the_error_for_a_bad_frame_is_sent_after_the_replies_to_requests_in_flight() -> None:
    service = Echo()
    with running(service) as server, server.connect() as client, server.connect() as other:
        client.sendall(frames({"op": "hold", "value": 1}) + b"x")
        wait(lambda: service.held)
        other.sendall(frames({"op": "release"}))
        assert [b"ok" in line for line in read_all(client).splitlines()] == [False, True, False, True]


def test_an_oversized_frame_is_rejected_from_its_header_and_the_client_receives_the_error() -> None:
    with running() as server, server.connect() as client:
        client.sendall(b"1073741824\n")
        with contextlib.suppress(OSError):  # the server may stop reading at any time
            for _ in range(64):
                client.sendall(b"x" * 65536)
        assert b'"too_large"' in read_all(client)


def test_a_line_over_the_limit_is_refused_before_it_ends() -> None:
    with running(limits=Limits(frame_bytes_max=1000)) as server, server.connect() as client:
        client.sendall(b'{"op":"echo"}\n{' + b" " * 1001)
        assert [b"too_large" in line for line in read_all(client).splitlines()] == [False, True]


@pytest.mark.parametrize("stream", [b"20\n{", b"2", b"GET / HTTP/1.1\r\nHos"])
def test_a_stream_that_ends_in_the_middle_gets_an_error(stream: bytes) -> None:
    with running() as server:
        assert b"in the middle of" in talk(server, stream)


def test_an_unexpected_exception_returns_an_internal_error_with_a_log_reference_and_no_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with running() as server, server.connect() as client:
        client.sendall(frames({"op": "bug"}, ECHO))
        bug, fine = read_frames(client, 2)
    assert bug["error"] == "internal" and fine["ok"]
    assert "secret" not in bug["message"] and "Traceback" not in bug["message"]
    reference = bug["message"].rstrip(".").split()[-1]
    assert any(reference in record.getMessage() and record.exc_info for record in caplog.records)


@given(st.lists(st.binary(max_size=200) | st.sampled_from([b"2\n{}\n", b'{"op":"echo"}\n', b"GET / HTTP/1.1\r\n\r\n"])))
@settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.too_slow])
def test_garbage_input_does_not_affect_the_next_connection(shared_server: Running, chunks: list[bytes]) -> None:
    with shared_server.connect() as client, contextlib.suppress(ConnectionError):
        for chunk in chunks:
            client.sendall(chunk)
        client.shutdown(socket.SHUT_WR)
        assert b"Traceback" not in read_all(client)
    assert talk(shared_server, frames(ECHO)) == b'21\n{"ok":true,"value":1}\n'


@pytest.fixture(scope="module")
def shared_server() -> Any:
    with running() as server:
        yield server


# --- the end of a connection


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"?\n", b"This port speaks frames"),
        (b"PING", b"bad_request"),
        (b"1x\n", b"bad_frame"),
        (frames(ECHO), b'"value":1'),
        (b'{"op":"echo","value":1}', b'"value":1'),
        (b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 "),
    ],
)
def test_input_and_eof_that_arrive_in_the_same_loop_iteration_still_get_a_reply(
    sent: bytes, expected: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_module, "BUSY_EVENTS", 1)
    monkeypatch.setattr(loop_module, "GATHER_S", TIMEOUT_S)
    with running() as server, server.connect() as client:
        server.call(lambda: (client.sendall(sent), client.shutdown(socket.SHUT_WR)))  # the loop reads nothing meanwhile
        assert expected in read_all(client)


def test_a_client_that_shuts_down_its_sending_still_gets_every_reply() -> None:
    service = Echo()
    with running(service) as server, server.connect() as client, server.connect() as other:
        client.sendall(frames({"op": "hold", "value": 1}, ECHO))
        client.shutdown(socket.SHUT_WR)
        wait(lambda: service.held)
        other.sendall(frames({"op": "release"}))
        assert read_all(client).count(b'"value":1') == 2


def test_a_reply_after_the_connection_is_gone_is_dropped() -> None:
    service = Echo()
    with running(service) as server:
        client = server.connect()
        client.sendall(frames({"op": "hold"}))
        wait(lambda: service.held)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
        client.close()
        wait(lambda: not server.server.connections)
        assert b'"ok":true' in talk(server, frames({"op": "release"}))


@pytest.mark.slow
def test_a_large_reply_reaches_a_slow_reader_whole() -> None:
    with running() as server, server.connect() as client:
        client.sendall(frames({"op": "large", "size": 30_000_000}, ECHO))
        client.shutdown(socket.SHUT_WR)
        head = b"".join(client.recv(1) for _ in range(20))
        large, small = wire.FrameBuffer(1 << 30).feed(head + read_all(client))
        assert large == b'{"ok":true,"value":"%b"}' % (b"x" * 30_000_000) and small == b'{"ok":true,"value":1}'


@pytest.mark.parametrize("size", [65_000, 65_514, 65_515, 65_536, 200_000])
def test_a_large_reply_is_framed_and_has_its_id_like_a_small_one(size: int) -> None:
    large = {"op": "large", "size": size, "id": [1]}
    expected = {"ok": True, "value": "x" * size, "id": [1]}
    with running() as server, server.connect() as client:
        client.sendall(frames({**ECHO, "id": 0}, large, ECHO, large))
        assert read_frames(client, 4)[1::2] == [expected, expected]
        first, second, third = talk(
            server, strict_json.encode(large) + b"\n" + strict_json.encode(ECHO) + b"\n{}\n"
        ).splitlines()
        assert strict_json.decode(first) == expected and second == b'{"ok":true,"value":1}' and b"bad_request" in third


# --- bounds


def test_a_connection_with_too_many_requests_in_flight_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "slice_is_over", False)  # its end would pause the connection below the limit
    service = Echo()
    with running(service, Limits(in_flight_max=10)) as server, server.connect() as client, server.connect() as other:
        sent = frames(*({"op": "hold", "value": n} for n in range(1000)))
        client.sendall(sent)
        values: list[int] = []
        while len(values) < 1000:
            due = min(10, 1000 - len(values))
            wait(lambda due=due: len(service.held) == due)  # type: ignore[misc]
            batch = len(service.held)
            other.sendall(frames({"op": "release"}))
            read_frames(other, 1)
            values += [reply["value"] for reply in read_frames(client, batch)]
        assert values == list(range(1000))
        assert service.most_held == 10


@pytest.mark.parametrize("end", ["garbage", "end of stream"])
def test_requests_held_back_by_backpressure_are_answered_before_the_connection_closes(end: str) -> None:
    with running(limits=Limits(in_flight_max=10)) as server, server.connect() as client:
        client.sendall(frames(*({"op": "echo", "value": n} for n in range(1000))) + (b"x" if end == "garbage" else b""))
        client.shutdown(socket.SHUT_WR)
        replies = [strict_json.decode(reply) for reply in wire.FrameBuffer(1 << 20).feed(read_all(client))]
        assert [reply.get("value") for reply in replies[:1000]] == list(range(1000))
        assert [reply["error"] for reply in replies[1000:]] == (["bad_frame"] if end == "garbage" else [])


def test_a_client_that_never_reads_does_not_grow_the_servers_memory() -> None:
    limits = Limits(output_bytes_max=1 << 20, in_flight_max=64)
    with running(limits=limits) as server, server.connect() as client:
        wait(lambda: server.server.connections)
        client.settimeout(0.2)
        request = frames({"op": "large", "size": 100_000})
        with pytest.raises(TimeoutError):  # the server has stopped reading, so sending blocks
            for _ in range(1_000_000):
                client.sendall(request * 100)
        (connection,) = server.server.connections
        assert connection.output_bytes <= (1 << 20) + 100_100
        assert b'"value":1' in talk(server, frames(ECHO))


def test_a_client_whose_unread_replies_pile_up_is_disconnected() -> None:
    service = Echo()
    limits = Limits(output_bytes_max=1 << 20, held_bytes_max=16 << 20)
    with running(service, limits) as server, server.connect() as client:
        client.sendall(frames({"op": "hold"}) * 30)
        wait(lambda: len(service.held) == 30)
        (connection,) = server.server.connections
        large = b'{"ok":true,"value":"%b"}' % (b"x" * 1_000_000)

        def reply_to_all() -> None:
            for _, responder in service.held:
                responder.reply(large)

        server.call(reply_to_all)
        wait(lambda: server.call(lambda: not server.server.connections))
        assert connection.output_bytes == 0 and "not reading replies" in connection.reason
        assert b'"value":1' in talk(server, frames(ECHO))


def test_a_connection_over_the_limit_gets_an_overloaded_error_in_its_own_protocol() -> None:
    with running(limits=Limits(connections_max=2)) as server, server.connect() as one, server.connect():
        one.sendall(frames(ECHO))
        read_frames(one, 1)
        wait(lambda: len(server.server.connections) == 2)
        for request, reply in (
            (frames(ECHO), rb'\d+\n{"ok":false,"error":"overloaded",.*}\n'),
            (b'{"op":"echo"}\n', rb'{"ok":false,"error":"overloaded",.*}\n'),
            (b"GET /status HTTP/1.1\r\n", rb"HTTP/1.1 503 (?s:.*)\r\nRetry-After: 1\r\n(?s:.*)overloaded.*}"),
        ):
            assert re.fullmatch(reply, talk(server, request))
        assert b"overloaded" not in talk(server, frames({"op": "peer", "to": "n1"})), "a member is never one too many"
        one.sendall(frames(ECHO))
        assert read_frames(one, 1)[0]["ok"]
        one.close()
        wait(lambda: len(server.server.connections) == 1)
        assert b'"value":1' in talk(server, frames(ECHO))


def test_connections_far_over_the_maximum_wait_to_be_accepted() -> None:
    with running(limits=Limits(connections_max=1)) as server, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(server.connect()) for _ in range(2 * SURPLUS_MAX)]
        wait(lambda: len(server.server.connections) == 1 + SURPLUS_MAX)
        for number, client in enumerate(clients):
            client.sendall(frames(ECHO))
            (reply,) = read_frames(client, 1)
            assert reply["ok"] or reply["error"] == "overloaded"
            assert not reply["ok"] or number >= SURPLUS_MAX
            client.close()


def test_an_idle_connection_is_evicted_for_a_new_one() -> None:
    service = Echo()
    with running(service, Limits(connections_max=2)) as server, server.connect() as busy, server.connect() as silent:
        busy.sendall(frames({"op": "hold"}))
        wait(lambda: service.held and len(server.server.connections) == 2)
        for _ in range(2):  # the first sweep finds that it has sent nothing
            server.call(server.server._sweep)
        assert read_all(silent) == b""
        assert b'"value":1' in talk(server, frames(ECHO))
        assert len(service.held) == 1 and not service.held[0][1].connection.closed


@pytest.mark.parametrize("size", [900_000, 60_000])
def test_unfinished_messages_of_all_connections_share_one_limit(size: int) -> None:
    limits = Limits(frame_bytes_max=1 << 20, held_bytes_max=5 * size // 2)
    with running(limits=limits) as server, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(server.connect()) for _ in range(3)]
        for count, client in enumerate(clients[:2], 1):
            client.sendall(b"1000000\n" + b"x" * size)
            wait(lambda count=count: server.server.limiter.held_bytes >= count * size)  # type: ignore[misc]
        with contextlib.suppress(ConnectionError):
            clients[2].sendall(b"1000000\n" + b"x" * size)
        assert b'"overloaded"' in read_all(clients[2])
        assert b'"value":1' in talk(server, frames(ECHO))
        for client in clients:
            client.close()
        wait(lambda: server.server.limiter.held_bytes == 0)


@pytest.mark.parametrize("part", [b"100\n{", b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n"])
def test_a_stalled_partial_message_times_out_and_closes_the_connection(
    monkeypatch: pytest.MonkeyPatch, part: bytes
) -> None:
    monkeypatch.setattr(server_module, "SWEEP_S", 0.02)
    with running(limits=Limits(idle_message_s=0.04)) as server, server.connect() as idle, server.connect() as stuck:
        idle.sendall(frames(ECHO))
        stuck.sendall(part)
        assert b"Timed out waiting for the rest" in read_all(stuck)
        read_frames(idle, 1)
        idle.sendall(frames(ECHO))  # a connection that rests between messages is left alone
        read_frames(idle, 1)


def test_a_flooding_client_does_not_starve_another() -> None:
    with running() as server, server.connect() as flooder, server.connect() as client:
        over = threading.Event()

        def flood() -> None:
            stream = frames(ECHO) * 2000
            with contextlib.suppress(OSError):
                while not over.is_set():
                    flooder.sendall(stream)

        def drink() -> None:
            with contextlib.suppress(OSError):
                while flooder.recv(1 << 20):
                    pass

        threads = [threading.Thread(target=work) for work in (flood, drink)]
        for thread in threads:
            thread.start()
        for _ in range(20):
            client.sendall(frames(ECHO))
            assert read_frames(client, 1) == [{"ok": True, "value": 1}]
        over.set()
        flooder.shutdown(socket.SHUT_RDWR)
        for thread in threads:
            thread.join()


def test_a_new_client_is_not_starved_by_the_slow_requests_of_other_clients() -> None:
    service, served = Echo(), 0

    def slow(_: dict[str, Any], responder: Responder) -> None:
        nonlocal served
        served += 1
        time.sleep(0.0005)
        responder.reply(b'{"ok":true,"value":"%b"}' % (b"x" * 100_000))

    service.other = slow
    others = 30
    with contextlib.closing(Loop()) as loop, contextlib.ExitStack() as stack:
        server = Server(loop, "127.0.0.1", 0)
        server.serve(service)
        for _ in range(others):
            stack.enter_context(socket.create_connection(server.address)).sendall(frames({"op": "slow"}) * 100)
        turn_until(loop, lambda: served > others)
        before = served
        newcomer = stack.enter_context(socket.create_connection(server.address))
        newcomer.sendall(frames(ECHO))
        turn_until(loop, lambda: is_readable(newcomer))
        assert read_frames(newcomer, 1) == [{"ok": True, "value": 1}]
        assert served - before < 8 * others


def test_a_body_in_tiny_chunks_is_parsed_in_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "slice_is_over", True)
    order: list[Any] = []
    service = Echo()
    service.other = lambda request, responder: order.append(request["op"])
    body = strict_json.encode({"op": "slow", "pad": "x" * 9000})
    head = b"POST /rpc HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    with contextlib.closing(Loop()) as loop, contextlib.ExitStack() as stack:
        server = Server(loop, "127.0.0.1", 0)
        server.serve(service)
        slow, quick = (stack.enter_context(socket.create_connection(server.address)) for _ in range(2))
        turn_until(loop, lambda: len(server.connections) == 2)
        slow.sendall(head + b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"0\r\n\r\n")
        quick.sendall(frames({"op": "quick"}))
        turn_until(loop, lambda: len(order) == 2)
    assert order == ["quick", "slow"]


def test_without_descriptors_the_listener_pauses_and_recovers(caplog: pytest.LogCaptureFixture) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    fillers: list[int] = []
    with running() as server, socket.socket() as client:
        client.settimeout(TIMEOUT_S)
        server.call(lambda: None)
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 200), hard))
            with pytest.raises(OSError, match="Too many open files"):
                while True:
                    fillers.append(os.open(os.devnull, os.O_RDONLY))
            client.connect(server.server.address)
            client.sendall(frames(ECHO))
            wait(lambda: "ulimit -n" in caplog.text)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            for filler in fillers:
                os.close(filler)
        assert read_frames(client, 1) == [{"ok": True, "value": 1}]


# --- the listener


def test_a_port_in_use_raises_a_clear_startup_error() -> None:
    with running() as server, pytest.raises(StartupError, match=r"already in use\. .* choose another host or port"):
        Server(Loop(), *server.server.address)


@pytest.mark.parametrize("host", ["192.0.2.1", "no.such.host.invalid"])
def test_binding_to_a_non_local_host_raises_a_clear_startup_error(host: str) -> None:
    with Loop() as loop, pytest.raises(StartupError, match=rf"on {host}:0: .* belongs to this machine"):
        Server(loop, host, 0)


@pytest.mark.skipif(not socket.has_ipv6, reason="no IPv6 in this interpreter")
def test_ipv6_is_served() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 on this machine")
    with running(host="::1") as server:
        assert b'"value":1' in talk(server, frames(ECHO))


# --- what ends the process, and what does not


def test_invariant_violations_and_fatal_errors_propagate_from_run() -> None:
    for error in (InvariantError("two leaders"), Fatal("fsync failed")):
        service = Echo()

        def fail(request: dict[str, Any], responder: Responder, error: Exception = error) -> None:
            raise error

        service.other = fail
        with running(service) as server, server.connect() as client:
            client.sendall(frames({"op": "fatal"}))
            assert server.join() is error


# --- pauses of the process


class PausedServer:
    """A server whose loop the test turns itself, on a clock that the test moves. It notes the age of each request."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 1000.0
        monkeypatch.setattr(loop_module, "now", lambda: self.now_s)
        self.loop = Loop()
        self.routes = ()
        self.ages_s: list[int] = []
        self.held: list[Responder] = []
        self.server = Server(self.loop, "127.0.0.1", 0, Limits(in_flight_max=4))
        self.server.serve(self)

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        self.ages_s.append(round(self.loop.turned_at - responder.reply_by))
        if request["op"] == "hold":
            self.held.append(responder)
        else:
            responder.reply(b'{"ok":true}')

    def connect(self) -> socket.socket:
        return socket.create_connection(self.server.address, timeout=TIMEOUT_S)

    def ages_of_next(self, count: int) -> list[int]:
        """The ages of the next `count` requests."""
        turn_until(self.loop, lambda: len(self.ages_s) >= count)
        ages_s, self.ages_s = self.ages_s, []
        return ages_s

    def pause(self, pause_s: float) -> None:
        """Let `pause_s` pass without a turn."""
        self.now_s += pause_s

    def settle(self) -> None:
        """Run the loop until it no longer assumes that its input dates from the pause."""
        while self.loop.arrived_at != self.loop.turned_at:
            self.now_s += loop_module.PAUSE_S / 2
            self.loop.turn(0)


@pytest.fixture
def paused(monkeypatch: pytest.MonkeyPatch) -> Iterator[PausedServer]:
    paused = PausedServer(monkeypatch)
    yield paused
    paused.server.close()
    paused.loop.close()


PING = frames({"op": "ping"})


def test_the_age_of_a_request_includes_a_server_pause_only_if_it_arrived_during_the_pause(paused: PausedServer) -> None:
    with paused.connect() as old:
        old.sendall(PING)
        assert paused.ages_of_next(1) == [0]
        for pause_s in (1, 5, 3):
            with paused.connect() as new:
                for client in (old, new):
                    client.sendall(PING + PING[:5])
                paused.pause(pause_s)
                assert paused.ages_of_next(2) == [pause_s] * 2
                for client in (old, new):
                    client.sendall(PING[5:])
                assert paused.ages_of_next(2) == [pause_s] * 2
                paused.settle()
                for client in (old, new):
                    client.sendall(PING)
                assert paused.ages_of_next(2) == [0, 0]


def test_the_age_of_a_request_stuck_in_the_clients_send_buffer_includes_the_server_pause(paused: PausedServer) -> None:
    request = frames({"op": "ping", "value": "x" * 10_000})
    with paused.connect() as client:
        client.sendall(request)
        paused.ages_of_next(1)
        client.sendall(request * 50)  # more than the server's socket takes
        paused.pause(4)
        assert paused.ages_of_next(50) == [4] * 50


def test_time_spent_under_backpressure_counts_towards_the_age_of_a_request(paused: PausedServer) -> None:
    with paused.connect() as client:
        client.sendall(frames({"op": "hold"}) * 6)
        assert paused.ages_of_next(4) == [0] * 4
        paused.pause(3)
        paused.loop.turn(0)
        for responder in paused.held:
            responder.reply(b'{"ok":true}')
        assert paused.ages_of_next(2) == [3, 3]


# --- members


def taking_over(received: list[bytes], closed: threading.Event) -> Echo:
    """A service that lets a member take over its connection with `hello`."""
    service = Echo()

    def hello(request: dict[str, Any], responder: Responder) -> None:
        member = responder.connection.hand_over()
        member.on_payload = received.append
        member.on_close = closed.set

    service.other = hello
    return service


@pytest.mark.parametrize("at_once", [True, False])
def test_a_connection_handed_over_to_a_peer_delivers_payloads_above_the_client_size_limit(at_once: bool) -> None:
    received: list[bytes] = []
    closed = threading.Event()
    with running(taking_over(received, closed), Limits(frame_bytes_max=1000)) as server, server.connect() as client:
        payloads = [b"small", b"x" * 50_000, b"\xff not JSON", b"x" * 100_000]
        stream = b"".join(map(wire.frame, payloads))
        client.sendall(frames({"op": "hello"}) + (stream if at_once else b""))
        if not at_once:
            wait(lambda: not server.server.connections)
            client.sendall(stream)
        wait(lambda: len(received) == 4)
        assert received == payloads
        client.close()
        assert closed.wait(TIMEOUT_S)


def test_a_connection_handed_over_to_a_peer_closes_on_invalid_input() -> None:
    received: list[bytes] = []
    closed = threading.Event()
    with running(taking_over(received, closed)) as server, server.connect() as client:
        client.sendall(frames({"op": "hello"}) + b"x")
        assert closed.wait(TIMEOUT_S)
        assert received == []


@pytest.mark.parametrize("at_once", [True, False])
def test_a_failing_payload_handler_ends_only_its_connection(at_once: bool, caplog: pytest.LogCaptureFixture) -> None:
    closed = threading.Event()
    service = Echo()

    def hello(request: dict[str, Any], responder: Responder) -> None:
        member = responder.connection.hand_over()
        member.on_payload = lambda payload: payload.missing  # type: ignore[attr-defined]
        member.on_close = closed.set

    service.other = hello
    with running(service) as server, server.connect() as client:
        client.sendall(frames({"op": "hello"}) + (wire.frame(b"boom") if at_once else b""))
        if not at_once:
            wait(lambda: not server.server.connections)
            client.sendall(wire.frame(b"boom"))
        assert closed.wait(TIMEOUT_S)
        assert b'"value":1' in talk(server, frames(ECHO))
    assert any(record.levelno == logging.ERROR and "reference" in record.getMessage() for record in caplog.records)


def test_everything_may_be_closed_twice() -> None:
    server = Running(Echo())
    server.close()
    server.close()
    assert server.failure is None


def test_pipelined_requests_are_all_answered_in_order_while_other_clients_keep_the_server_busy() -> None:
    def work(request: dict[str, Any], responder: Responder) -> None:
        time.sleep(0.007)
        responder.reply(b'{"ok":true}')

    service = Echo()
    service.other = work
    with contextlib.closing(Loop()) as loop, contextlib.ExitStack() as stack:
        server = Server(loop, "127.0.0.1", 0)
        server.serve(service)
        slow, slower, many = clients = [
            stack.enter_context(socket.create_connection(server.address, timeout=TIMEOUT_S)) for _ in range(3)
        ]
        for client in clients:
            client.sendall(b'{"op":"echo","value":0}\n')
        for client in clients:
            turn_until(loop, partial(is_readable, client))
            assert client.recv(100)
        for client in (slow, slower):
            client.sendall(b'{"op":"work"}\n')
        many.setblocking(False)
        wanted = b"".join(b'{"op":"echo","value":%d,"pad":"%b"}\n' % (number, b"a" * 10) for number in range(5000))
        assert many.send(wanted) == len(wanted)
        got, end_s = b"", time.monotonic() + TIMEOUT_S
        while got.count(b"\n") < 5000 and time.monotonic() < end_s:
            loop.turn(0.001)
            with contextlib.suppress(BlockingIOError):
                got += many.recv(1 << 20)
        assert [json.loads(line)["value"] for line in got.splitlines()] == [*range(5000)]
