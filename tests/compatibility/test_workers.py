"""Today's worker and that of 5.3.0 share a queue while its cluster is upgraded node by node."""

import contextlib
import subprocess
import sys

import pytest

from tests.support import releases, upgrading
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb, environment
from tests.support.timeouts import HANG_S

NAME = 'a/"b"\\🌊'


@pytest.mark.release
def test_workers_of_both_releases_share_a_queue_in_a_mixed_cluster(tmp_path):
    cluster = Cluster(tmp_path, 3)
    releases.install("5.3.0", *cluster.nodes)
    with cluster, contextlib.ExitStack() as stack:
        queue, good, bad = cluster.client(timeout_s=HANG_S).queue(NAME), [], []
        for name, variables in {"old": releases.environment("5.3.0"), "new": environment()}.items():
            argv = [sys.executable, "-m", "ddb", "--server", cluster.addresses, f"--timeout={HANG_S}", "queue", "work"]
            argv += [NAME, "--ttl=600", "--attempts-max=2", "--backoff=0", "--"]
            argv += ["sh", "-c", f"echo $DDB_ITEM >> {name}; grep -q good"]
            options = {"cwd": tmp_path, "env": variables, "stdin": subprocess.DEVNULL, "start_new_session": True}
            stack.callback(stack.enter_context(subprocess.Popen(argv, **options)).kill)

        def produce():
            for _ in range(5):
                good.append(queue.put("good"))
                bad.append(queue.put("bad"))

        wait(lambda: (queue.size() or produce(), (tmp_path / "old").stat(), (tmp_path / "new").stat()))
        for node in cluster.nodes:
            produce()
            upgrading.replace(None, node)
            upgrading.agreed(cluster)
        assert ddb(cluster.addresses, "upgrade").returncode == 0
        produce()
        wait(lambda: not queue.size(), HANG_S)
        runs = [int(line) for name in ("old", "new") for line in (tmp_path / name).read_text().split()]
        assert sorted(runs) == sorted(good + 2 * bad) and [item.number for item in queue.failed()] == bad
        upgrading.agreed(cluster)


@pytest.mark.slow
def test_failed_queue_items_can_be_retried_at_each_stage_of_an_upgrade(tmp_path, caplog):
    cluster = Cluster(tmp_path, 3)
    releases.install("5.3.0", *cluster.nodes)
    with cluster:
        db = cluster.client(timeout_s=HANG_S)
        queue = db.queue(NAME, attempts_max=1)
        queue.put_all(range(60))

        def fail_and_repair(is_upgraded):
            db.put(f"{queue.prefix}info/64{1:014x}", {"traceback": "imported"})
            for _ in range(60):
                with contextlib.suppress(OSError), queue.take(0, 600):
                    raise OSError
            assert {(item.error, bool(item.traceback)) for item in queue.failed()} == {("OSError", is_upgraded)}
            upgrading.agreed(cluster)
            assert ddb(cluster.addresses, "queue", "retry", NAME, "--all").stdout == "60 items retried\n"
            assert ("`ddb upgrade`" in ddb(cluster.addresses, "queue", "promote", NAME).stderr) is not is_upgraded

        fail_and_repair(False)
        assert not [record for record in caplog.records if "traceback" in record.getMessage()]
        for node in cluster.nodes:
            upgrading.replace(None, node)
            upgrading.agreed(cluster)
            fail_and_repair(False)
        assert ddb(cluster.addresses, "upgrade").returncode == 0
        wait(lambda: all(db.call({"op": "status"}, at=node.address)["level"] >= 5 for node in cluster.nodes))
        fail_and_repair(True)
