"""The single conditions of fence.py, with scripted replies. test_restored_member.py runs whole clusters."""

from __future__ import annotations

import errno
import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ddb.cluster import fence
from ddb.cluster.fence import Fence
from ddb.config import NodeSettings
from ddb.errors import ShuttingDown, StartupError
from ddb.protocol.messages import Configuration, Member
from ddb.security.tls import OTHER_AUTHORITY
from ddb.tools.sim.disk import SimDisk

FILE = Path("/data/restored.json")
OLD = ["a:1", "b:1", "c:1"]
ORIGIN = {"cluster": "new", "former": "old", "members": OLD}
WORKING = {"cluster": "old", "members": [{"address": address} for address in OLD]}
LISTED = {"cluster": "old", "nodes": [{"address": "a:1"}, {"address": "x:1"}]}


def config(cluster, addresses):
    return Configuration(cluster, "raft", tuple(Member(one, one, one, voter=True) for one in addresses))


class Restored:
    """A node at `address`. With `former`, it is still founding its cluster. Its log lists the members of `log_of`."""

    def __init__(self, monkeypatch, saved=ORIGIN, address="c:1", former=None, log_of="new", certificate=None):
        self.disk = SimDisk()
        self.disk.make_directory(FILE.parent)
        if saved is not None:
            self.disk.put(FILE, json.dumps(saved).encode())
        self.asked = {}  # by address: the callback for the reply
        self.encrypts = []
        self.timers = []
        self.is_registered = False
        self.disconnect = Mock()
        self.saved = SimpleNamespace(former=former)
        self.raft = SimpleNamespace(config=config(log_of, [address] if log_of == "new" else OLD))
        identity = SimpleNamespace(
            id="me", name="me", address=address, cluster_id="new", certificate=certificate, has_certificate=False,
            data=SimpleNamespace(path=FILE.parent, identity=self.saved),
        )  # fmt: skip
        system = SimpleNamespace(disk=self.disk, loop=SimpleNamespace(call_later=lambda _, fn: self.timers.append(fn)))
        settings = NodeSettings(FILE.parent, ("registry", 1))
        self.fence = Fence(identity, self.raft, settings, system, lambda: self.is_registered, self.disconnect)
        monkeypatch.setattr(fence, "inquire", self._inquire)

    def _inquire(self, loop, address, encrypt, requests, done):
        self.asked[address] = done
        self.encrypts.append(encrypt)

    def answer(self, replies=None, but=()):
        """Answer the open requests, and those that follow from them. An address without a reply fails."""
        while addresses := sorted(self.asked.keys() - set(but)):
            reply = (replies or {}).get(addresses[0], {})
            self.asked.pop(addresses[0])("", reply, {"ok": True} if reply.get("members") else {})

    def tick(self):
        self.timers.pop()()

    @property
    def file(self):
        return json.loads(self.disk.content(FILE))


@pytest.fixture
def start(monkeypatch):
    def start(*arguments, **options):
        node = Restored(monkeypatch, *arguments, **options)
        node.fence.start()
        return node

    return start


def client():
    return Mock(out=None, connection=Mock(is_local=False))


def test_a_node_that_was_never_restored_has_no_fence(start):
    node = start(None)
    assert not node.fence.is_active and not node.asked


@pytest.mark.parametrize(("cluster", "fenced"), [("new", ["c:1"]), ("an earlier restore", [])])
def test_a_restart_during_the_founding_keeps_only_this_cluster_s_file(start, cluster, fenced):
    node = start({**ORIGIN, "cluster": cluster, "fenced": ["c:1"]}, former="old", log_of="old")
    assert (node.file["cluster"], node.file["fenced"]) == ("new", fenced)


@pytest.mark.parametrize("damage", [{"members": ["a:b"]}, {"fenced": [""]}, {"cluster": 1}, {"unknown": 1}])
def test_a_file_with_a_bad_field_closes_the_fence(start, damage):
    node = start(ORIGIN | damage)
    assert node.fence.verdict is True


def test_an_unreadable_file_stops_the_start(monkeypatch):
    node = Restored(monkeypatch)
    monkeypatch.setattr(fence, "read_file", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(StartupError, match="Input/output error"):
        node.fence.start()


def test_only_clients_wait_for_the_first_replies(start):
    node, waiting, retry = start(), client(), Mock()
    assert node.fence.verdict is None
    assert all(node.fence.admits({"op": op}, client(), retry) for op in ("peer", "ping"))
    assert not node.fence.admits({"op": "get"}, waiting, retry)
    waiting.connection.await_reply.assert_called_once()
    node.answer()
    retry.assert_called_once()


def test_its_own_request_is_refused_without_waiting(start):
    with pytest.raises(ShuttingDown):
        start().fence.admits({"op": "status", "id": ["me", "a:1"]}, client(), Mock())


def test_a_lifted_fence_waits_for_new_replies(start):
    node = start()
    node.answer({"a:1": WORKING})
    node.tick()
    node.fence.on_accepted({"holds": {"fenced": True}})
    assert node.fence.verdict is None
    node.answer(but=["a:1"])
    assert node.fence.verdict is None
    node.answer()
    assert node.fence.verdict is False


def test_an_open_fence_keeps_serving_while_it_asks_a_new_address(start):
    node = start()
    node.answer()
    node.is_registered = True
    node.raft.config = config("new", ["c:1", "d:1"])
    node.tick()
    node.answer({"registry:1": LISTED}, but=["a:1", "b:1", "c:1", "x:1"])
    assert node.fence.verdict is False and node.fence.is_active and not node.disconnect.called


def test_the_reason_for_a_closed_fence_is_logged_once_all_have_replied(start, caplog):
    node = start()
    node.answer({"a:1": WORKING}, but=["b:1"])
    assert not caplog.text
    node.answer()
    assert "restored" in caplog.text


def test_the_file_of_the_previous_release_is_read(start):
    node = start({**ORIGIN, "beside_s": 60.0}, address="spare:1")
    node.answer({"a:1": WORKING})
    assert node.fence.verdict is False


@pytest.mark.parametrize(
    ("old", "new", "is_registered", "former", "ends"),
    [
        (OLD, 2, True, None, True),
        (["c:1"], 1, True, None, True),
        (OLD, 1, True, None, False),
        (OLD, 2, False, None, False),
        (OLD, 2, True, "old", False),
    ],
)
def test_it_stops_watching_once_the_new_cluster_is_established(start, old, new, is_registered, former, ends):
    node = start({**ORIGIN, "members": old}, former=former)
    node.is_registered = is_registered
    node.raft.config = config("new", ["c:1", "d:1"][:new])
    node.answer()
    assert node.fence.is_active == node.disk.exists(FILE) == (not ends)
    node.tick()
    assert bool(node.timers) == bool(node.asked) == (not ends)


@pytest.mark.parametrize("is_working", [False, True])
def test_an_established_cluster_warns_of_its_origin_once_and_ignores_late_replies(start, caplog, is_working):
    node = start(address="spare:1")
    node.answer({"a:1": WORKING} if is_working else {})
    node.tick()
    node.is_registered = True
    node.answer(but=["a:1", "b:1"])
    assert ("separate databases" in caplog.text) == is_working
    node.answer({"a:1": {"cluster": "old", "members": [{"address": "spare:1"}]}})
    assert node.fence.verdict is False and not node.disk.exists(FILE) and not node.disconnect.called


def test_only_old_members_are_asked_without_verifying_their_certificates(start):
    certificate = Mock()
    node = start(certificate=certificate)
    assert {encrypt.keywords["context"] for encrypt in node.encrypts} == {certificate.client}
    for address in ("registry:1", "a:1"):
        node.asked.pop(address)(OTHER_AUTHORITY, {}, {})
    assert "a:1" in node.asked and "registry:1" not in node.asked
    assert not node.encrypts[-1].keywords["context"].check_hostname
