"""Ages across an upgrade from 5.3.0, the way back, and a second upgrade."""

import json
import time

import pytest

from tests.support import releases, upgrading
from tests.support.harness import Cluster
from tests.support.processes import ddb
from tests.support.timeouts import HANG_S


@pytest.mark.slow
def test_queue_listings_work_with_both_releases_and_show_item_ages_without_ddb_upgrade(tmp_path):
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster.nodes
    releases.install("5.3.0", node)
    put_between = []
    with cluster:
        for name, release in enumerate((None, "5.3.0", None)):
            with cluster.client(timeout_s=HANG_S) as db:
                began_at = time.time()
                db.queue(str(name)).put("x" * 5000)
                put_between.append((began_at, time.time()))
                db.call({"op": "snapshot"})
            upgrading.replace(release, node)
            cluster.wait_ready()
            asked_at = time.time()
            queues = json.loads(ddb(cluster.addresses, "queue", "--json").stdout)["queues"]
            for queue, (began_at, ended_at) in zip(queues, put_between, strict=True):
                assert queue["waiting"] == 1 and queue["oldest_is_exact"] is (release is None)
                assert release or asked_at - ended_at - 1 <= queue["oldest_s"] <= time.time() - began_at + 1
            assert "xxx" in ddb(cluster.addresses, "queue", "show", "0").stdout
            assert ("older than 5.4.0" in ddb(cluster.addresses, "doctor").stdout) is bool(release)
