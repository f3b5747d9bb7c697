"""What a node makes of its data directory when it starts. Nothing runs here: `Node(...)` opens everything and
returns."""

from __future__ import annotations

import contextlib
import gc
import socket
import threading
import types
from pathlib import Path

import pytest

from ddb.config import NodeSettings
from ddb.errors import CorruptLog, CorruptStore
from ddb.node import Node
from ddb.storage.log import Log
from tests.support.log_batches import batch


@pytest.mark.parametrize("lost", ["00000001", "00000002", "0000000*"], ids=["first", "middle", "all"])
def test_a_node_that_lost_files_of_its_log_refuses_every_start(tmp_path: Path, lost: str) -> None:
    settings = NodeSettings(tmp_path, port=0)
    Node(settings).close()
    with Log(tmp_path / "log", segment_bytes_max=100) as log:
        for index in range(1, 5):
            log.write(None, [batch(index, index, 1)])
            log.sync()
    Node(settings).close()
    for file in (tmp_path / "log").glob(f"{lost}.log"):
        file.unlink()
    for _ in range(2):
        with pytest.raises((CorruptLog, CorruptStore), match=r"--repair"):
            Node(settings)


def test_a_node_without_a_name_is_called_after_its_host_and_port(tmp_path: Path) -> None:
    names = set()
    for directory in ("one", "other"):
        node = Node(NodeSettings(tmp_path / directory, port=0))
        node.close()
        host, port = socket.gethostname().partition(".")[0], node.server.address[1]
        assert node.identity.name == f"{host[:40]}-{port}-{node.identity.id[:4]}"
        names.add(node.identity.name)
    assert len(names) == 2


def test_no_component_holds_a_direct_reference_to_the_node_object(tmp_path: Path) -> None:
    """The parts get some bound methods of the node, but never the node itself."""
    node = Node(NodeSettings(tmp_path, port=0))
    holders = {type(holder) for holder in gc.get_referrers(node)}
    node.close()
    assert holders - {types.FrameType} == {types.MethodType}


def test_status_warns_of_a_turn_that_was_longer_than_the_election_timeout(tmp_path: Path) -> None:
    node = Node(NodeSettings(tmp_path, port=0, name="n1"))
    try:
        assert node.service.status.warnings() == []
        node.system.loop.longest_turn_s = 3.21
        (warning,) = node.service.status.warnings()
        assert "n1 was blocked for 3.2 s" in warning and "0.75 s" in warning
    finally:
        node.close()


def test_a_node_that_ends_closes_its_connections_before_it_waits_for_its_workers(tmp_path: Path) -> None:
    node = Node(NodeSettings(tmp_path, port=0))
    closed = threading.Event()
    with socket.create_connection(node.server.address[:2], timeout=60.0) as client:

        def work() -> None:
            with contextlib.suppress(ConnectionResetError):
                client.recv(1)
            closed.set()

        node.engine.backup._background(work, lambda result, error: None)
        node.close()
        assert closed.is_set()
