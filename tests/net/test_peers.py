"""Connections between members."""

from __future__ import annotations

import itertools
import socket
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from ddb import strict_json
from ddb.net.addresses import Ends
from ddb.net.connection import PEER_TIMEOUT_S, prepare, prepare_for_peer
from ddb.net.peers import Peers
from ddb.protocol.codec import decode_message, encode_batch
from ddb.protocol.messages import Append, Contact

BATCH = encode_batch(8, 3, 0, [b'["noop"]'])
APPEND = Append("a", "b", 3, 7, 2, 6, 5, (BATCH,), (6, 99, True))
OTHERS: dict[str, Any] = {
    "dst": "c",
    "term": 4,
    "prev_index": 8,
    "commit": 7,
    "round": 6,
    "batches": (),
    "digest": None,
    "acknowledged": 3,
}


@pytest.mark.parametrize(("first", "second"), list(itertools.permutations(OTHERS, 2)))
def test_cached_encoding_still_gives_each_follower_the_right_message(first: str, second: str) -> None:
    nothing: Any = None
    peers = Peers(nothing, nothing, "a", None)
    one, two = replace(APPEND, **{first: OTHERS[first]}), replace(APPEND, **{second: OTHERS[second]})
    for m in (APPEND, one, APPEND, two, one, two):
        assert decode_message(b"".join(peers._encode(m)).split(b"\n")[1], m.src, m.dst) == m


def test_a_responsive_peer_keeps_its_address_even_if_the_registry_reports_another() -> None:
    dialled: list[str] = []
    channel = Mock(output_bytes=0, ends=Ends())

    def connect(address: tuple[str, int], **options: Any) -> Any:
        dialled.append(address[0])
        return channel

    peers = Peers(Mock(connect=connect, now=lambda: 0.0, call_later=lambda delay_s, dial: dial()), Mock(), "a", None)
    peers.events = Mock(introduction=lambda to: {}, detours=lambda peer: [])
    peers.heard_of(Contact("b", "b", "old:1", 1.0))
    peers.keep({"b"})
    channel.on_open()
    peers.heard_of(Contact("b", "b", "copy:1", 2.0))
    assert dialled == ["old"]
    channel.on_close()
    assert dialled == ["old", "copy"]
    channel.on_open()
    channel.on_payload(strict_json.encode({"ok": False, "error": "identity_in_use"}))
    peers.heard_of(Contact("b", "b", "new:1", 3.0))
    channel.on_close()
    assert dialled == ["old", "copy", "copy"], "it is there, and takes this node for a copy"


def test_a_node_id_mismatch_is_cleared_after_reconnecting_even_if_the_peer_sends_no_welcome() -> None:
    channel = Mock(output_bytes=0, ends=Ends())
    loop = Mock(connect=Mock(return_value=channel), now=lambda: 0.0, call_later=lambda delay_s, dial: dial())
    peers = Peers(loop, Mock(introduction=lambda to: {}, detours=lambda peer: []), "a", None)
    peers.heard_of(Contact("b", "b", "b:1"))
    peers.keep({"b"})
    channel.on_open()
    channel.on_payload(strict_json.encode({"ok": False, "message": "Node id mismatch"}))
    channel.on_close()
    channel.on_open()
    assert peers.is_misdirected("b")
    loop.now = lambda: 2.0
    assert not peers.is_misdirected("b")


def test_a_new_connection_from_a_peer_closes_the_old_one_and_reports_one_disconnect() -> None:
    node, old, new = Mock(), Mock(), Mock()
    peers = Peers(Mock(), node, "a", None)
    peers.accept(old, Contact("b", "b", "b:1"), {})
    assert not node.disconnected.called
    peers.accept(new, Contact("b", "b", "b:1"), {})
    node.disconnected.assert_called_once_with("b")
    old.close.assert_called_once_with()
    old.on_close()
    node.disconnected.assert_called_once_with("b")


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="this system has no such options")
def test_peer_sockets_enable_tcp_keepalive_to_detect_dead_peers_when_idle() -> None:
    with socket.socket() as sock:
        prepare(sock)
        prepare_for_peer(sock)

        def option(name: str) -> int:
            return sock.getsockopt(socket.IPPROTO_TCP, getattr(socket, name))

        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        silent_s = option("TCP_KEEPIDLE") + option("TCP_KEEPINTVL") * option("TCP_KEEPCNT")
        assert silent_s <= PEER_TIMEOUT_S == option("TCP_USER_TIMEOUT") / 1000
