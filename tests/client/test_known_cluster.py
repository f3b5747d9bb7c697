"""A running client stays with the cluster that it knows, unless that was restored, or wiped at the same addresses."""

import contextlib
import json

import pytest

import ddb
from ddb.client.transport.known_cluster import KnownCluster
from tests.support import processes, releases
from tests.support.harness import Cluster, wait
from tests.support.timeouts import HANG_S

VALUE = ['"\\', 10**30, "😀"]


@pytest.mark.parametrize(
    ("members", "given", "listed", "answering", "is_replaced"),
    [
        ("abc", "a", "a", "a", False),
        ("abc", "abc", "axy", "a", False),
        ("abc", "a", "ab", "a", True),
        ("abcde", "a", "ab", "a", False),
        ("ab", "a", "a", "a", False),
        ("a", "a", "x", "a", True),
        ("abc", "123", "xyz", "11", False),  # behind a NAT
        ("abc", "123", "xyz", "12", True),
        ("abc", "", "xy", "xy", False),  # through a registry
    ],
)
def test_another_cluster_needs_the_addresses_of_most_members(members, given, listed, answering, is_replaced):
    known = KnownCluster()
    known.update("old", members)
    known.update("old", ())
    assert [known.is_replaced_by("new", listed, address, given) for address in answering][-1] == is_replaced


@pytest.mark.parametrize(
    ("ancestors", "is_continued"),
    [(["second"], True), (["second", "third"], True), (["first"], True), ([], False), (["staging"], False)],
)
def test_a_restored_cluster_must_descend_from_one_that_the_client_has_used(ancestors, is_continued):
    known = KnownCluster()
    known.update("first", "abc")
    known.update("second", "abc")
    assert known.is_continued_by(ancestors) == is_continued


def power_cut(cluster):
    for server in cluster.servers:
        server.kill()


@contextlib.contextmanager
def in_the_wrong_directory(cluster, directory):
    """The first node and the registry start without their data, and create a cluster."""
    directory.mkdir()
    stray = Cluster(directory, 1)
    stray.registry.address, stray.nodes[0].address = cluster.registry.address, cluster.nodes[0].address
    with stray:
        yield


def outcome(do, call):
    try:
        return do(call())
    except ddb.DdbError as error:
        return error


@pytest.mark.slow
def test_clients_refuse_an_empty_cluster_at_a_members_address(do, tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        n1, n2, n3 = cluster.nodes
        clients = [
            do.connect(n1.address),
            do.connect(cluster.addresses, exactly_once=True),
            do.connect(cluster.addresses, discover=False),
            do.connect(registry=cluster.registry.address),
        ]
        for db in clients:
            do(db.put("k", VALUE, repeat=True, timeout_s=HANG_S))
        view, watch = do(clients[0].view("k")), do(clients[0].watch("k"))
        power_cut(cluster)
        with in_the_wrong_directory(cluster, tmp_path / "elsewhere"):
            for db in clients:
                for call in (
                    lambda db=db: db.put("k", "lost", timeout_s=0.3),
                    lambda db=db: db.get("k", read="stale", timeout_s=0.3),
                ):
                    assert isinstance(outcome(do, call), ddb.Unreachable)
                wait(
                    lambda db=db: "a new cluster answers there" in str(outcome(do, lambda: db.get("k", timeout_s=0.3)))
                )
            assert do(clients[0].status(at=n1.address))["keys"] == 0 and view == {"k": VALUE}
            n2.start()
            n3.start()
            for db in clients:
                assert do(db.get("k", None, timeout_s=HANG_S)) == VALUE
            written = do(clients[0].put("k", 1, repeat=True, timeout_s=HANG_S))
            assert do(view.wait(written.rev)) and view == {"k": 1} and do(watch.wait(HANG_S)).value == 1


@pytest.mark.slow
def test_clients_refuse_a_stranger_that_was_once_restored_from_its_own_backup(do, tmp_path):
    (tmp_path / "staging").mkdir()
    with Cluster(tmp_path, 3) as cluster, Cluster(tmp_path / "staging", 1, registry=False) as staging:
        (stranger,), ancestors = staging.nodes, []
        for backup in (tmp_path / "first.db", tmp_path / "second.db"):
            assert processes.ddb(stranger.address, "backup", str(backup)).returncode == 0
            ancestors.append(stranger.status()["cluster"])
            stranger.wipe()
            assert (
                processes.run("ddb.tools.cli.main", "restore", backup, "--data-dir", stranger.directory).returncode == 0
            )
            stranger.start()
            staging.client().snapshot(timeout_s=HANG_S)
        leader, survivor = cluster.leader(), cluster.followers()[0]
        db = do.connect(leader.address, exactly_once=True)
        do(db.put("k", 0, timeout_s=HANG_S))
        for node in (*cluster.nodes, stranger):
            node.kill()
        stranger.address = leader.address
        stranger.start()
        wait(lambda: stranger.ask(op="ready")["ok"])
        assert stranger.ask(op="ping", heartbeats=True)["ancestors"] == ancestors
        assert isinstance(outcome(do, lambda: db.put("k", "lost", timeout_s=1)), ddb.Unreachable)
        for node in set(cluster.nodes) - {leader}:
            node.start()
        do(db.put("k", VALUE, timeout_s=HANG_S))
        assert survivor.ask(op="get", key="k")["value"] == VALUE and not stranger.ask(op="get", key="k")["found"]


@pytest.mark.slow
def test_clients_stay_with_a_working_cluster_beside_a_copy_of_its_backup(do, tmp_path):
    """The copy runs the previous release, which serves there, so the client has to notice by itself."""
    (tmp_path / "trial").mkdir()
    with Cluster(tmp_path, 3) as cluster, Cluster(tmp_path / "trial", 1, registry=False) as trial:
        (copy,), leader, backup = trial.nodes, cluster.leader(), tmp_path / "b.db"
        db = do.connect(leader.address, exactly_once=True)
        assert processes.ddb(leader.address, "backup", str(backup)).returncode == 0
        do(db.put("k", 0, timeout_s=HANG_S))
        leader.kill(), copy.wipe()
        assert processes.run("ddb.tools.cli.main", "restore", backup, "--data-dir", copy.directory).returncode == 0
        copy.address = leader.address
        releases.install(releases.PREVIOUS, copy)
        copy.start()
        wait(lambda: all(node.ask(op="ready")["ok"] for node in (copy, *cluster.running)))
        do(db.put("k", VALUE, timeout_s=HANG_S))
        assert cluster.running[0].ask(op="get", key="k")["value"] == VALUE


@pytest.mark.slow
@pytest.mark.parametrize("how", ["wiped", "restored", "restored by the previous release"])
def test_clients_follow_a_cluster_that_was_wiped_or_restored(do, tmp_path, how):
    with Cluster(tmp_path, 3) as cluster:
        n1 = cluster.nodes[0]
        clients = [
            do.connect(n1.address),
            do.connect(cluster.addresses, discover=False),
            do.connect(registry=cluster.registry.address),
        ]
        for db in clients:
            do(db.put("k", "saved", repeat=True, timeout_s=HANG_S))
        assert processes.ddb(n1.address, "backup", str(tmp_path / "b.db")).returncode == 0
        do(db.put("k", "lost", repeat=True, timeout_s=HANG_S))
        watch = do(clients[0].watch("k"))
        for server in cluster.servers:
            server.wipe()
        cluster.registry.remember_no_cluster()
        if how == "wiped":
            cluster.start()
        else:
            restore = ("restore", tmp_path / "b.db", "--data-dir", n1.directory)
            if how == "restored":
                assert processes.run("ddb.tools.cli.main", *restore).returncode == 0
            else:
                releases.ddb(releases.PREVIOUS, *restore, cwd=tmp_path)
            cluster.registry.start()
            n1.start()
        for db in clients:
            assert do(db.get("k", None, timeout_s=HANG_S)) == (None if how == "wiped" else "saved")
        with pytest.raises(ddb.Compacted):
            do(watch.wait(HANG_S))


@pytest.mark.slow
@pytest.mark.parametrize("route", ["address", "socket"])
def test_a_late_release_spares_the_lease_with_the_same_id_in_a_wiped_cluster(tmp_path, route):
    with Cluster(tmp_path, 1, registry=False) as cluster, ddb.connect(getattr(cluster.nodes[0], route)) as db:
        (node,) = cluster.nodes
        lease = db.lease(600)
        node.wipe()
        lease.give_back(timeout_s=0.1)
        (tmp_path / "new").mkdir()
        with Cluster(tmp_path / "new", 1, registry=False) as new:  # prepared where the client can't see it
            assert lease.id in [new.client().lease(600).id for _ in range(lease.id)]
        new.nodes[0].directory.rename(node.directory)
        node.start()
        wait(lambda: not db._late_releases._releases)
        assert lease.id in [one.id for one in db.leases(timeout_s=HANG_S)]


@pytest.mark.slow
def test_the_members_in_admin_ddb_are_used_if_the_registry_lists_no_nodes(tmp_path):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        registry, admin = cluster.registry, cluster.registry.directory / "admin.ddb"
        wait(lambda: cluster.nodes[0].address in admin.read_text())
        registry.kill()
        registry.address = "127.0.0.1:0"  # the node doesn't know the new address
        registry.start()
        assert registry.ask(op="nodes")["nodes"] == []
        moved = json.loads(admin.read_text()) | {"servers": [f"registry={registry.address}"]}
        admin.write_text(json.dumps(moved))  # as if its host name had stayed the same
        for command, output in (("count", b"0"), ("status", b"leader")):
            done = processes.run("ddb.tools.cli.main", command, "--credentials", admin)
            assert done.returncode == 0 and output in done.stdout, done.stderr
