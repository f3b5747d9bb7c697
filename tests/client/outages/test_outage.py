"""Outages of real nodes, for what test_outage_simulated.py can't show: threads, forks, credentials and signals."""

import threading

import pytest

import ddb
from ddb.tools.admin.cluster_status import LAG_MAX_S
from tests.support import processes
from tests.support.forks import in_child
from tests.support.harness import Cluster, wait
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.slow

KEY = 'a/"b"\\🌊'


def outcome(db):
    try:
        db.count(timeout_s=0.5)
    except ddb.DdbError as error:
        return "fails fast" if "fail_fast" in error.message else error.code
    return "works"


def background_threads():
    return {thread.name for thread in threading.enumerate()} & {"ddb-outage-monitor", "ddb-late-releases"}


def test_another_clients_read_settles_a_write_that_timed_out(tmp_path):
    with Cluster(tmp_path, 3, election_timeout=10) as cluster:  # so that the leader stays in office
        leader, followers = cluster.leader(), cluster.followers()
        writer, reader = (ddb.connect(leader.address, discover=False, timeout_s=HANG_S) for _ in range(2))
        with writer, reader:
            for number in range(5):
                key = f"{KEY}{number}"
                assert writer.get(key) is None and reader.get(key) is None
                for follower in followers:
                    follower.stop_signal()
                with pytest.raises(ddb.DdbError):
                    writer.incr(key, timeout_s=0.3)
                for follower in followers:
                    follower.cont()
                seen = reader.get(key, 0)
                assert writer.incr(key).value == seen + 1


def test_status_reports_no_majority_if_the_leader_and_a_follower_are_frozen(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leader, (follower, survivor) = cluster.leader(), cluster.followers()
        wait(lambda: survivor.status()["lag"] is not None)
        follower.stop_signal()
        leader.stop_signal()
        wait(lambda: survivor.status()["lag"] > LAG_MAX_S)
        done = processes.ddb(survivor.address, "status")
        assert done.returncode == 5 and "There is no majority" in done.stdout + done.stderr


def test_a_forked_child_notices_an_outage_and_its_end(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        (node,), db = cluster.nodes, cluster.client(fail_fast=True)
        wait(lambda: outcome(db) == "works")
        lock = db.lock(KEY, ttl_s=600)
        lock.acquire()
        node.stop_signal()
        wait(lambda: outcome(db) == "fails fast")
        lock.release()

        def child():
            wait(lambda: outcome(db) == "fails fast" and background_threads() == {"ddb-outage-monitor"})
            node.cont()
            return wait(lambda: outcome(db) == "works")

        assert in_child(child) is True
        wait(lambda: outcome(db) == "works" and not lock.holders())
        db.close()
        wait(lambda: not background_threads())


def test_a_user_who_was_removed_during_the_outage_is_told_so(tmp_path):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), db = cluster.nodes, cluster.client(fail_fast=True)
        wait(lambda: outcome(db) == "works")
        node.kill()
        wait(lambda: outcome(db) == "fails fast")
        own_address, node.address = node.address, "127.0.0.1:0"  # the client can't reach it there
        node.start()
        wait(lambda: node.ask(op="user_add", name="other", hash="0" * 64, allow={"": "admin"})["ok"])
        assert node.ask(op="user_remove", name="admin")["ok"]
        node.kill()
        node.address = own_address
        node.start()
        wait(lambda: outcome(db) == "unauthorized")
