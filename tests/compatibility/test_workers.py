"""Today's worker and that of the previous release share a queue while its cluster is upgraded node by node."""

import contextlib
import subprocess
import sys

import pytest

import ddb
from tests.support import releases, upgrading
from tests.support.harness import Cluster, wait
from tests.support.processes import environment
from tests.support.timeouts import HANG_S

NAME = 'a/"b"\\🌊'


@pytest.mark.slow
def test_workers_of_both_releases_share_a_queue_in_a_mixed_cluster(tmp_path):
    cluster = Cluster(tmp_path, 3)
    releases.install(releases.PREVIOUS, *cluster.nodes)
    with cluster, contextlib.ExitStack() as stack:
        queue, good, bad = cluster.client(timeout_s=HANG_S).queue(NAME), [], []
        for name, variables in {"old": releases.environment(releases.PREVIOUS), "new": environment()}.items():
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
        produce()
        wait(lambda: not queue.size(), HANG_S)
        runs = [int(line) for name in ("old", "new") for line in (tmp_path / name).read_text().split()]
        assert sorted(runs) == sorted(good + 2 * bad) and [item.number for item in queue.failed()] == bad
        upgrading.agreed(cluster)


@pytest.mark.slow
def test_an_item_fails_without_a_retry_on_a_node_of_the_previous_release(tmp_path):
    cluster = Cluster(tmp_path, 1)
    releases.install(releases.PREVIOUS, *cluster.nodes)
    with cluster:
        queue = cluster.client(timeout_s=HANG_S).queue(NAME)
        queue.put([b"\xff"])
        with pytest.raises(ddb.BadRequest, match="changed after"), queue.take(0, 600) as task:
            task.put("k", task.value)
            task.value.clear()
        assert [(item.value, item.attempts) for item in queue.failed()] == [([b"\xff"], 1)] and not queue.size()
