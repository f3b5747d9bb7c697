"""The registry: at most one cluster is founded, whatever fails, and the list of nodes is never wrong for long."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ddb.config import registry_settings
from ddb.discovery.founder_grant import LISTEN_S, Grant, GrantFile
from ddb.discovery.registered_node import NODES_MAX
from ddb.errors import BadRequest, Forbidden, Overloaded, ReadOnly, StartupError, WrongCluster
from ddb.registry import RegisteredNode
from ddb.storage.disk import Disk
from tests.support.harness import RegistryServer, exchange, wait
from tests.support.processes import environment
from tests.support.registry_service import ID, FakeResponder, Service, founding, node


@pytest.fixture
def file(tmp_path: Path) -> Iterator[GrantFile]:
    """The file of a new registry."""
    one = GrantFile(tmp_path / "data")
    yield one
    one.close()


@pytest.fixture
def empty(file: GrantFile) -> Service:
    """A registry that has no file yet."""
    return Service(file)


@pytest.fixture
def fresh(file: GrantFile) -> Service:
    """A registry that has listened, and knows of no cluster."""
    file.save(Grant())
    return Service(file)


# --- who is there


def test_a_node_stays_listed_until_its_registration_expires(fresh: Service) -> None:
    fresh.register(1)
    fresh.now_s = 1.5
    assert fresh.ask("nodes")["nodes"] == [{"id": "id1", "name": "n1", "address": "10.0.0.1:8050", "age": 1.5}]
    fresh.register(2)
    for now_s, listed in ((2.9, ["id1", "id2"]), (3.0, ["id2"]), (4.4, ["id2"]), (4.5, [])):
        fresh.now_s = now_s
        fresh.registry.tick()
        assert fresh.listed == listed


def test_a_node_that_registers_again_is_logged_once(fresh: Service, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "ddb")
    fresh.register(1)
    fresh.register(1)
    assert caplog.text.count("Registered node id1 at IP 10.0.0.1:8050") == 1


def test_a_node_can_change_its_address_and_unregister(fresh: Service) -> None:
    fresh.register(1)
    (listed,) = fresh.register(1, "c", address="10.0.0.9:8050")["nodes"]
    assert listed["address"] == "10.0.0.9:8050"
    for _ in range(2):
        assert fresh.ask("unregister", id="id1") == {"ok": True}
        assert fresh.listed == []


@pytest.mark.parametrize(
    "change",
    [
        {"id": None}, {"id": ""}, {"id": 7}, {"id": "x" * 129}, {"id": "a\nb"}, {"name": ["n"]}, {"name": "\x1b[2J"},
        {"address": None}, {"address": "nowhere"}, {"address": "h:0"}, {"address": "h:99999"}, {"address": 8050},
        {"cluster": 7}, {"cluster": ""}, {"holds": 7},
    ],
)  # fmt: skip
def test_a_registration_with_an_invalid_field_is_rejected(fresh: Service, change: dict[str, Any]) -> None:
    with pytest.raises(BadRequest, match=next(iter(change))):
        fresh.ask("register", **{**node(1), **change})
    assert fresh.listed == []


def test_the_number_of_nodes_is_bounded(fresh: Service) -> None:
    fresh.registry.nodes |= {f"id{n}": RegisteredNode(f"id{n}", "n", f"h:{n + 1}", 0.0) for n in range(NODES_MAX)}
    with pytest.raises(Overloaded):
        fresh.register(NODES_MAX, address="h:9999")
    fresh.register(0, address="h:9999")  # one that is known may go on


# --- who founds the cluster


def test_only_one_node_is_ever_allowed_to_create_a_cluster(fresh: Service) -> None:
    assert fresh.may_found(1)
    assert fresh.file.load() == Grant("proposal1", "id1", False)
    for fresh.now_s in (0.0, 10.0, 1e9):
        assert not fresh.may_found(2)
    assert fresh.registry.cluster == "proposal1"


def test_a_retried_bootstrap_request_gets_the_original_cluster_id(fresh: Service) -> None:
    fresh.may_found(1)
    assert fresh.may_found(1, cluster="another")
    assert fresh.registry.cluster == "proposal1"


def test_no_node_can_create_a_cluster_once_a_member_has_registered(fresh: Service) -> None:
    fresh.may_found(1)
    fresh.register(1, "proposal1")
    assert fresh.file.load() == Grant("proposal1", "id1", True)
    assert not fresh.may_found(1)


def test_a_registry_without_saved_state_waits_before_allowing_a_new_cluster(empty: Service) -> None:
    empty.now_s = LISTEN_S - 0.05
    assert not empty.may_found(1) and empty.file.load() is None
    empty.now_s = LISTEN_S
    assert empty.may_found(1)


def test_a_registry_without_saved_state_adopts_the_existing_cluster(empty: Service) -> None:
    empty.register(5, "old")
    assert empty.file.load() == Grant("old", None, True)
    empty.now_s = 1e6
    empty.registry.tick()
    assert empty.listed == [] and not empty.may_found(1)


def test_a_node_of_another_cluster_is_refused_and_the_existing_members_are_warned(
    empty: Service, caplog: pytest.LogCaptureFixture
) -> None:
    empty.register(1, "ours")
    for number in (6, 5, 6, 5):
        with pytest.raises(WrongCluster, match=r"ours.*theirs"):
            empty.register(number, "theirs")
    assert empty.listed == ["id1"] and empty.registry.cluster == "ours"
    warning = empty.register(1, "ours")["warning"]
    assert "second cluster" in warning and "n5 at 10.0.0.5:8050" in warning
    logged = [r.getMessage() for r in caplog.records if r.levelname == "WARNING"]
    assert len(logged) == 2 and logged[1] == warning, "one for each node"
    empty.now_s = 60.0
    assert "warning" not in empty.register(1, "ours")


def test_a_restored_cluster_replaces_the_old_one_after_its_nodes_are_gone(empty: Service) -> None:
    """`ddb restore` and `ddb recover` make such a cluster."""
    empty.register(1, "old")
    empty.register(2, "old")
    first, second = ({"id": f"{number}{ID}", "holds": {"restored": True}} for number in (1, 2))
    with pytest.raises(WrongCluster, match=f"--cluster-of {first['id']}"):
        empty.register(1, "new", **first)
    empty.ask("invite", cluster_of=first["id"])
    with pytest.raises(WrongCluster, match="60 s: n1, n2"):
        empty.register(1, "new", **first)
    for id in ("id1", "id2"):
        empty.ask("unregister", id=id)
    with pytest.raises(WrongCluster, match="still waiting for nodes of cluster old"):
        empty.register(1, "new", **first)
    empty.now_s = 3.0
    empty.register(1, "new", **first)
    assert empty.file.load() == Grant("new", None, True, replaced=("old",))
    empty.register(1, "new", **first)
    with pytest.raises(WrongCluster, match=r"old has been replaced by cluster new") as refused:
        empty.register(2, "old")
    assert refused.value.fields == {"replaced": True}
    empty.now_s = 6.0
    empty.registry.tick()
    empty.ask("invite", cluster_of=second["id"])
    with pytest.raises(WrongCluster, match="in the last 60 s: n1"):  # it may only pause
        empty.register(2, "newer", **second)
    empty.now_s = 63.0
    empty.registry.tick()
    empty.register(2, "newer", **second)
    assert empty.file.load() == Grant("newer", None, True, replaced=("old", "new"))
    empty.ask("unregister", id=second["id"])
    with pytest.raises(WrongCluster, match=f"old has been replaced.*--cluster-of {ID}"):
        empty.register(3, "old", id=ID)
    empty.ask("invite", cluster_of=ID)
    empty.now_s += 601.0
    with pytest.raises(WrongCluster, match="old has been replaced"):
        empty.register(3, "old", id=ID)
    empty.ask("invite", cluster_of=ID)
    empty.register(3, "old", id=ID)  # the way back
    assert empty.file.load() == Grant("old", None, True, replaced=("new", "newer"))
    with pytest.raises(BadRequest, match="Invalid node id"):
        empty.ask("invite", cluster_of="n3")


UNUSED = {"members": 1, "rev": 2, "keys": 0, "unused": True}
USED = {"members": 3, "rev": 90, "keys": 1234}


def refusal(service: Service, number: int, cluster: str, **fields: Any) -> WrongCluster:
    with pytest.raises(WrongCluster) as refused:
        service.register(number, cluster, **fields)
    return refused.value


@pytest.mark.parametrize("is_first", [True, False])
def test_an_unused_cluster_yields_to_one_with_data_regardless_of_registration_order(
    empty: Service, is_first: bool
) -> None:
    if is_first:
        empty.register(1, "empty", holds=UNUSED)
        assert "Keep node n2 and its data" in refusal(empty, 2, "real", holds=USED).message
    else:
        empty.register(2, "real", holds=USED)
    assert refusal(empty, 1, "empty", holds=UNUSED).fields == {"give_way": True}
    assert "warning" not in empty.register(2, "real", holds=USED)


def test_an_old_empty_copy_of_the_founder_does_not_make_its_cluster_yield_to_another(empty: Service) -> None:
    empty.register(2, "ours", holds=USED)
    refusal(empty, 3, "other", holds=USED)
    assert empty.register(1, "ours", holds=UNUSED)["cluster"] == "ours"


def test_a_cluster_no_longer_yields_to_another_after_its_first_write(empty: Service) -> None:
    empty.register(1, "small", holds=UNUSED)
    refusal(empty, 2, "real", holds=USED)
    empty.register(1, "small", holds={"members": 1, "rev": 3, "keys": 1})
    message = refusal(empty, 2, "real", holds=USED).message
    assert "(1 member, 1 key, revision 3)" in message and "(3 members, 1,234 keys, revision 90)" in message


@pytest.mark.parametrize(
    ("holds", "later_s"),
    [(USED, 4), (UNUSED, 0), (None, 0), ({"members": 0}, 0), ({**USED, "restored": True, "fenced": True}, 0)],
)
def test_an_unused_cluster_does_not_yield_to_one_that_is_gone_empty_or_fenced(
    empty: Service, holds: Any, later_s: int
) -> None:
    empty.register(1, "empty", holds=UNUSED)
    refusal(empty, 2, "other", holds=holds)
    empty.now_s += later_s
    assert empty.register(1, "empty", holds=UNUSED)["cluster"] == "empty"


@pytest.mark.parametrize("has_certificate", [True, False])
def test_a_secured_node_yields_only_to_a_certified_member_of_a_secured_cluster(
    empty: Service, has_certificate: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    empty.registry.security.begin(["localhost"])
    empty.register(1, "empty", holds=UNUSED, secured=True)
    monkeypatch.setattr(FakeResponder.connection, "is_encrypted", has_certificate)
    refusal(empty, 2, "other", holds=USED, secured=not has_certificate)
    assert "1,234" in empty.register(1, "empty", holds=UNUSED, secured=True)["warning"]
    assert empty.ask("status")["warning"] == "Detected a second cluster at 10.0.0.2:8050."  # anybody may ask


def test_operator_approval_replaces_the_old_cluster_only_if_it_has_no_majority(empty: Service) -> None:
    for number in (1, 2, 3):
        empty.register(number, "old", holds={**USED, "voters": 3, "learner": number == 3})
    empty.now_s = 3.0
    empty.ask("invite", cluster_of=ID)
    refusal(empty, 4, "new", id=ID)
    empty.ask("unregister", id="id2")
    empty.register(4, "new", id=ID)
    assert empty.listed == [ID]


def test_a_new_registry_waits_for_a_restored_node_to_check_its_old_cluster(fresh: Service) -> None:
    restored = {**USED, "restored": True}
    refusal(fresh, 1, "new", holds=restored)
    assert not fresh.may_found(2)
    refusal(fresh, 1, "new", holds={**restored, "fenced": False})  # the old members may yet register
    fresh.now_s = 3.0
    assert fresh.register(1, "new", holds={**restored, "fenced": False})["cluster"] == "new"


def test_an_empty_node_is_no_sign_that_a_restarted_registry_has_heard_its_members(file: GrantFile) -> None:
    file.save(Grant("old", seen=True))
    service = Service(file)
    service.register(2, "old", holds={"members": 0})
    service.now_s = 10.0
    service.ask("invite", cluster_of=ID)
    with pytest.raises(WrongCluster, match="has just started"):
        service.register(1, "new", id=ID, holds={**USED, "restored": True, "fenced": False})


def test_with_expect_the_founder_waits_for_that_many(fresh: Service) -> None:
    for number in (1, 2):
        fresh.register(number)
        reply = fresh.ask("bootstrap", **founding(1, expect=3))
        assert (reply["granted"], reply["waiting"]) == (False, number)
    fresh.register(3)
    assert not fresh.may_found(9, expect=3), "it has not registered"
    reply = fresh.ask("bootstrap", **founding(2, expect=3))
    assert reply["granted"] and [n["id"] for n in reply["nodes"]] == ["id1", "id2", "id3"]
    assert not fresh.may_found(1, expect=3)


def test_bootstrap_with_expect_counts_a_wiped_and_restarted_node_only_once(fresh: Service) -> None:
    fresh.register(1)
    fresh.register(2, address="10.0.0.1:8050")  # started again, with an empty directory
    assert not fresh.may_found(2, expect=2)
    assert fresh.listed == ["id2"]


def test_a_retried_bootstrap_with_expect_still_requires_enough_nodes(fresh: Service) -> None:
    fresh.register(1)
    fresh.register(2)
    assert fresh.may_found(1, expect=2)
    fresh.ask("unregister", id="id2")
    assert not fresh.may_found(1, expect=2)
    fresh.register(3)
    assert [n["id"] for n in fresh.ask("bootstrap", **founding(1, expect=2))["nodes"]] == ["id1", "id3"]


@pytest.mark.parametrize("expect", [0, -1, 1.0, "3", True, NODES_MAX + 1])
def test_expect_must_be_a_number_of_nodes(fresh: Service, expect: Any) -> None:
    with pytest.raises(BadRequest, match="expect"):
        fresh.may_found(1, expect=expect)


def test_a_missing_founder_is_reported_and_no_other_node_may_create_the_cluster(
    fresh: Service, caplog: pytest.LogCaptureFixture
) -> None:
    def warnings() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]

    fresh.register(1)
    fresh.may_found(1)
    assert not fresh.may_found(2) and not warnings()
    fresh.now_s = 10.0
    fresh.registry.tick()
    for _ in range(3):
        assert not fresh.may_found(2)
    (warning,) = warnings()
    assert fresh.ask("bootstrap", **founding(2))["warning"] == warning
    assert "id1" in warning and str(fresh.file.path.parent) in warning
    fresh.register(1, "proposal1")  # it was only stopped
    fresh.now_s = 30.0
    assert not fresh.may_found(2) and len(warnings()) == 1


# --- the file


def test_the_grant_is_on_disk_before_the_reply(tmp_path: Path) -> None:
    done: list[str] = []

    class Watched(Disk):
        def fdatasync(self, handle: int) -> None:
            super().fdatasync(handle)
            done.append("file")

        def rename(self, old: Path, new: Path) -> None:
            super().rename(old, new)
            done.append("name")

        def fsync_dir(self, handle: int) -> None:
            super().fsync_dir(handle)
            done.append("directory")

    file = GrantFile(tmp_path, Watched())
    try:
        file.save(Grant())
        service = Service(file)
        done.clear()
        responder = FakeResponder()
        responder.reply = lambda body: done.append("reply")  # type: ignore[method-assign]
        service.registry.request({"op": "bootstrap", **founding(1)}, responder)  # type: ignore[arg-type]
        assert done == ["file", "name", "directory", "reply"]
        assert file.load() == Grant("proposal1", "id1")
    finally:
        file.close()


class FullDisk(Disk):
    full = False

    def fdatasync(self, handle: int) -> None:
        if self.full:
            raise OSError(28, "No space left on device")
        super().fdatasync(handle)


@pytest.mark.slow
def test_a_registry_with_a_full_disk_still_lists_nodes_and_refuses_removed_machines(tmp_path: Path) -> None:
    disk = FullDisk()
    file = GrantFile(tmp_path, disk)
    try:
        service = Service(file)
        service.registry.security.begin(["localhost"])
        service.registry._bootstrap.change(cluster="c", open=True, seen=True)
        disk.full = True
        for service.now_s in range(10):
            for number in (1, 2):
                service.register(number, "c", secured=True, removed=["node id3"])
            service.registry.tick()
        assert service.listed == ["id1", "id2"]
        with pytest.raises(Forbidden, match="was removed"):
            service.register(3, "c")
        disk.full = False
        service.register(1, "c", secured=True)
        assert file.load() == Grant(
            "c", seen=True, removed=("node id3",), admin=service.registry._bootstrap.grant.admin
        )
    finally:
        file.close()


def test_no_cluster_can_be_created_while_the_registry_disk_is_full(tmp_path: Path) -> None:
    disk = FullDisk()
    file = GrantFile(tmp_path, disk)
    try:
        file.save(Grant())
        service = Service(file)
        disk.full = True
        for number in (1, 2):
            with pytest.raises(ReadOnly, match="disk"):
                service.may_found(number)
        with pytest.raises(ReadOnly):
            service.register(7, "elsewhere")
        assert service.registry.cluster is None and file.load() == Grant()
        disk.full = False
        assert service.may_found(2)
        assert file.load() == Grant("proposal2", "id2")
    finally:
        file.close()


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"cluster":7}', b'{"nonsense":1}', b"\xff"])
def test_a_corrupt_registry_file_is_rejected_with_recovery_instructions(file: GrantFile, content: bytes) -> None:
    file.path.write_bytes(content)
    with pytest.raises(StartupError, match="Restore the file, or delete it"):
        file.load()


def test_two_registries_cannot_share_a_data_directory(file: GrantFile) -> None:
    with pytest.raises(StartupError, match="in use"):
        GrantFile(file.path.parent)


# --- operations


def test_every_operation_returns_the_documented_reply(fresh: Service) -> None:
    listed = {"id": "id1", "name": "n1", "address": "10.0.0.1:8050", "age": 0.0}
    assert fresh.register(1) == {"ok": True, "ttl": 3.0, "nodes": [listed], "cluster": None}
    assert fresh.ask("nodes") == {"ok": True, "nodes": [listed], "cluster": None}
    granted = fresh.ask("bootstrap", **founding(1))
    assert granted == {"ok": True, "granted": True, "cluster": "proposal1", "waiting": 1}
    refused = fresh.ask("bootstrap", **founding(2))
    assert refused == {"ok": True, "granted": False, "cluster": "proposal1", "waiting": 1}
    status = fresh.ask("status")
    assert (status["role"], status["nodes"], status["cluster"]) == ("registry", 1, "proposal1")
    assert fresh.ask("ping")["node"] == "registry"
    assert fresh.ask("ready") == {"ok": True}


@pytest.mark.parametrize("request_", [{"op": 7}, {"op": "put"}, {"op": ["nodes"]}, {"op": "unregister"}])
def test_an_unknown_operation_is_refused(fresh: Service, request_: dict[str, Any]) -> None:
    with pytest.raises(BadRequest):
        fresh.ask(**request_)


# --- as a process


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RegistryServer]:
    """A registry's process, not started yet."""
    one = RegistryServer("registry", tmp_path / "registry")
    yield one
    one.kill()


def register(server: RegistryServer, **fields: Any) -> dict[str, Any]:
    """The reply to one `register`."""
    with socket.create_connection((server.host, server.port), timeout=30) as connection:
        return exchange(connection, {"op": "register", **fields})


@pytest.mark.slow
def test_the_grant_survives_kill_9(server: RegistryServer) -> None:
    server.remember_no_cluster()
    server.start()
    assert server.ask(op="bootstrap", **founding(1))["granted"]
    server.restart()
    refused = server.ask(op="bootstrap", **founding(2))
    assert (refused["granted"], refused["cluster"]) == (False, "proposal1")
    assert server.ask(op="bootstrap", **founding(1))["granted"], "the reply may have been lost"


@pytest.mark.slow
def test_exactly_one_of_twenty_concurrent_bootstrap_requests_is_granted(server: RegistryServer) -> None:
    server.remember_no_cluster()
    server.start()
    replies: list[dict[str, Any]] = []
    together = threading.Barrier(20)

    def bootstrap(number: int) -> None:
        host, port = server.host, server.port
        with socket.create_connection((host, port), timeout=30) as connection:
            together.wait()
            replies.append(exchange(connection, {"op": "bootstrap", **founding(number)}))

    threads = [threading.Thread(target=bootstrap, args=(number,)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [reply["granted"] for reply in replies].count(True) == 1
    assert len({reply["cluster"] for reply in replies if reply["cluster"]}) == 1


@pytest.mark.slow
def test_a_registry_that_has_adopted_a_cluster_refuses_to_bootstrap_another(server: RegistryServer) -> None:
    """test_failover_simulated.py wipes the registry of a running cluster, while a newcomer asks it."""
    server.start()
    assert register(server, **node(1, "proposal1"))["cluster"] == "proposal1"
    wait(lambda: server.ask(op="status")["uptime"] > LISTEN_S)
    assert server.ask(op="bootstrap", **founding(2))["granted"] is False
    server.restart()
    assert server.ask(op="status")["cluster"] == "proposal1"


@pytest.mark.slow
def test_comings_and_goings_are_logged(server: RegistryServer) -> None:
    server.flags = ["--ttl", "0.3"]
    server.start()
    register(server, **node(1))
    register(server, **node(2))
    server.ask(op="unregister", id="id2")
    assert server.log.count("Registered node id1 at IP 10.0.0.1:8050") == 1
    assert "Unregistered node n2 at 10.0.0.2:8050 (id id2)" in server.log
    wait(lambda: "Registration of node n1 at 10.0.0.1:8050 (id id1) expired" in server.log)
    assert server.ask(op="nodes")["nodes"] == []


def test_it_speaks_http(server: RegistryServer) -> None:
    server.start()
    register(server, **node(1))
    for path, field in (("nodes", "nodes"), ("status", "uptime"), ("healthz", "ok"), ("readyz", "ok")):
        with urllib.request.urlopen(f"http://{server.address}/{path}", timeout=30) as response:
            assert json.load(response)[field]


@pytest.mark.slow
def test_sigterm_and_sigint_end_it_cleanly(server: RegistryServer) -> None:
    server.start()
    assert server.term() == 0
    server.start()
    os.kill(server.pid, signal.SIGINT)
    wait(lambda: not server.alive)
    assert server.term() == 0
    assert "Traceback" not in server.log


@pytest.mark.parametrize(
    ("flags", "variables"),
    [
        (["--port", "x"], {}),
        (["--port", "70000"], {}),
        (["--ttl", "0"], {}),
        (["--ttl", "nan"], {}),
        (["--nonsense"], {}),
        (["stray"], {}),
        ([], {"DDB_REGISTRY_PORT": "x"}),
        ([], {"DDB_REGISTRY_TTL": "-1"}),
    ],
)
def test_an_invalid_setting_exits_2_with_a_one_line_error(
    flags: list[str], variables: dict[str, str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit) as ended:
        registry_settings(flags)
    assert ended.value.code == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.slow
def test_an_environment_variable_applies_when_the_flag_is_omitted(tmp_path: Path) -> None:
    server = RegistryServer("registry", tmp_path / "registry")
    server.environment = environment(DDB_REGISTRY_TTL="1.5")
    try:
        server.start()
        assert server.ask(op="status")["ttl"] == 1.5
    finally:
        server.kill()


def test_help_shows_an_example(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        registry_settings(["--help"])
    assert ended.value.code == 0 and "example:" in capsys.readouterr().out
