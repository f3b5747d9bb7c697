"""A read settles the outcome of a write whose deadline has passed, and other reads don't wait for that write."""

import pytest

from ddb.protocol.commands import prepare_read
from ddb.protocol.grammar import LEVELS
from ddb.replica.in_doubt import SETTLES
from ddb.replica.reads import IN_DOUBT, LEASES, LEASES_LARGE, NOTHING, USERS
from ddb.state.history import prepare_history
from tests.support.replica_cluster import Asked, ReplicaCluster

KEY = 'a/"b"\\🌊'
PUT = {"op": "put", "key": KEY, "value": 10**30}
CLAIM = "ddb/queue/mail/claim/6400000000000001"


def get(key):
    return prepare_read({"op": "get", "key": key})


def scan(**bounds):
    return prepare_read({"op": "scan", **bounds})


class Stuck:
    """A cluster whose followers answer heartbeats, but finish no save until `resume`."""

    def __init__(self):
        self.cluster = ReplicaCluster(level=LEVELS[-1])
        self.leader = self.cluster.leader()
        self.follower, self.third = "abc".replace(self.leader, "")
        self.cluster.answer(self.cluster.read(self.follower, KEY))  # tells the follower the leader's clock

    def give_up_on(self, request, at=None):
        self.set_disks(False)
        assert (
            self.cluster.answer(self.cluster.write(at or self.leader, timeout_s=0.1, **request))["error"] == "timeout"
        )

    def set_disks(self, writes):
        for name in (self.follower, self.third):
            self.cluster.disks[name].writes = writes

    def read(self, at, command, timeout_s=0.2):
        asked = Asked(self.cluster.now + timeout_s)
        self.cluster.replicas[at].reads.linearizable(command, asked)
        return asked

    def is_held(self, at, command):
        reply = self.cluster.answer(self.read(at, command))
        assert reply["ok"] or reply["message"] == IN_DOUBT
        return not reply["ok"]


@pytest.fixture
def stuck():
    return Stuck()


@pytest.mark.parametrize("turns", range(5))
@pytest.mark.parametrize("reader", ["leader", "follower", "third"])
@pytest.mark.parametrize("writer", ["leader", "follower"])
def test_a_read_sees_a_write_that_timed_out_and_is_committed_later(stuck, writer, reader, turns):
    stuck.give_up_on(PUT, getattr(stuck, writer))
    asked = stuck.read(getattr(stuck, reader), get(KEY), timeout_s=5)
    for _ in range(turns):  # the commit comes before, during or after the leader's round of confirmations
        stuck.cluster.turn()
    stuck.set_disks(True)
    assert stuck.cluster.answer(asked)["value"] == 10**30


@pytest.mark.parametrize("reader", ["leader", "follower"])
@pytest.mark.parametrize(
    ("write", "held", "free"),
    [
        (PUT, [get(KEY), scan(), scan(prefix="a/"), ["as", 7, get(KEY), get(KEY)]], [get(KEY + "x"), scan(end=KEY)]),
        (PUT, [prepare_history({"op": "history", "key": KEY})], [NOTHING, scan(start=KEY + "\0")]),
        (PUT, [["count", {**NOTHING[1], SETTLES: {"start": "a", "end": "b"}}]], [["count", NOTHING[1]]]),
        (PUT, [LEASES, LEASES_LARGE], [USERS]),
        ({"op": "lease_grant", "ttl": 60}, [LEASES], [USERS, scan()]),
        ({"op": "user_add", "name": "ann", "hash": "0" * 64, "allow": {"": "rw"}}, [USERS], [scan()]),
        ({"op": "incr", "key": KEY}, [get(KEY)], [get("a")]),
        ({"op": "batch", "ops": [PUT, {"op": "delete", "key": "z"}]}, [get(KEY), get("z")], [scan(prefix="m")]),
        ({"op": "txn", "if": {"key": "c", "exists": True}, "else": [PUT]}, [get(KEY)], [get("c")]),
        ({"op": "delete_range", "prefix": "a/"}, [get(KEY), scan(start="a/z")], [get("a0"), scan(end="a/"), NOTHING]),
        (
            {"op": "queue_put", "queue": "mail", "value": 1},
            [scan(prefix="ddb/queue/mail/item/"), get("ddb/queue/mail/tickets")],
            [scan(prefix="ddb/queue/mail2/"), scan(start=CLAIM, end=CLAIM + "\0")],
        ),
    ],
)
def test_only_reads_of_the_keys_in_doubt_wait(stuck, reader, write, held, free):
    stuck.give_up_on(write)
    at = getattr(stuck, reader)
    assert [command for command in held + free if stuck.is_held(at, command)] == held


def test_a_revocation_in_doubt_holds_reads_of_the_leases_keys(stuck):
    cluster = stuck.cluster
    lease = cluster.answer(cluster.write(stuck.leader, "lease_grant", ttl=60))["lease"]
    assert cluster.answer(cluster.write(stuck.leader, **PUT, lease=lease))["ok"]
    stuck.give_up_on({"op": "lease_revoke", "lease": lease})
    assert stuck.is_held(stuck.follower, get(KEY)) and not stuck.is_held(stuck.follower, get("other"))


def test_a_write_whose_client_still_waits_holds_no_read(stuck):
    stuck.set_disks(False)
    written = stuck.cluster.write(stuck.leader, **PUT)
    assert not stuck.is_held(stuck.leader, get(KEY)) and not stuck.is_held(stuck.follower, get(KEY))
    assert not written.done


def test_a_held_read_is_answered_once_a_new_leader_has_overwritten_the_write(stuck):
    cluster = stuck.cluster
    cluster.disks[stuck.leader].writes = False
    stuck.give_up_on(PUT)
    asked = stuck.read(stuck.leader, get(KEY), timeout_s=10)
    assert not stuck.is_held(stuck.leader, get("other")) and not asked.done
    cluster.isolate(stuck.leader)
    for name in (stuck.follower, stuck.third):
        cluster.start(name)  # they lose the entry, which they never saved
    stuck.set_disks(True)
    cluster.leader(other_than=stuck.leader)
    cluster.disks[stuck.leader].writes = True
    cluster.heal()
    assert cluster.answer(asked)["found"] is False
