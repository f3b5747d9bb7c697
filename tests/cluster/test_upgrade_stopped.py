"""A cluster of any 5.x release is stopped, and starts on today's code."""

import pytest

from ddb.protocol.grammar import LEVEL_MIN
from tests.support import releases
from tests.support.old_client import old_client
from tests.support.timeouts import HANG_S
from tests.support.upgrading import agreed, replace

NAME = '"it\'s" C:\\temp\\new 100%/\U0001f600'


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize("release", dict.fromkeys(["5.0.0", "5.3.0", *releases.since("5.0.0")]))
def test_a_stopped_cluster_starts_with_its_queues_and_locks_although_a_member_is_down(cluster, release):
    three = cluster(3, start=False)
    releases.install(release, *three.servers)
    n1, n2, n3 = three.start().nodes
    with old_client(release, NAME=NAME) as old:
        old(f"(queue := (db := ddb.connect({three.addresses!r}, timeout_s=30)).queue(NAME)) is None")
        assert old("[queue.put([n, NAME]) for n in (1, 2, 3)], queue.put(b'urgent', priority=1)") == ([1, 2, 3], 4)
        assert old("(task := queue.take(0, 3600).__enter__()).value, db.lock(NAME, 3600).acquire()") == (
            b"urgent",
            True,
        )
    three.wait_equal()
    for server in three.servers:
        server.stop_signal()  # all at once, so that the members stay as they are
    for server in three.servers:
        server.kill()

    replace(None, three.registry, n1, n2)
    with three.client(timeout_s=HANG_S, exactly_once=True) as db:
        queue = db.queue(NAME, attempts_max=1)
        assert queue.put("later", delay_s=3600) == 5, "the very first write may need the new level"
        assert db.status()["level"] == LEVEL_MIN
        with pytest.raises(ArithmeticError), queue.take(0, 600):
            raise ArithmeticError
        assert [(item.value, bool(item.traceback)) for item in queue.failed()] == [([1, NAME], True)]
        assert not db.lock(NAME).acquire(0)
        for lease in db.leases():  # of the old program, which has died
            db.lease_revoke(lease.id)
        assert queue.promote() == 1
        assert [queue.get(0) for _ in range(4)] == [b"urgent", [2, NAME], [3, NAME], "later"]
    replace(None, n3)
    agreed(three)
    assert not [node.name for node in three.nodes if "can't be trusted" in node.log]
