"""Small requests overtake the large ones of other connections, and never those of their own."""

import itertools
import random
from dataclasses import replace

import pytest

from ddb.config import Bounds
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.grammar import LEVELS
from ddb.protocol.request_size import ROW_BYTES, SMALL_ROWS, rows_touched
from ddb.replica.fair_queue import FairQueue
from tests.support.proving import few
from tests.support.replica_cluster import Asked, ReplicaCluster

KEY = 'a/"b"\\🌊'
PUT = {"op": "put", "key": KEY, "value": 10**30}
BATCH = {"op": "batch", "ops": [{**PUT, "key": f"many/{n}"} for n in range(2 * SMALL_ROWS)]}
SCAN = {"op": "scan", "prefix": "many/"}
GET = {"op": "get", "key": KEY}


class Connection:
    def __init__(self, cluster, at):
        self.cluster, self.replica, self.asked = cluster, cluster.replicas[at], []

    @property
    def pending(self):
        return [one for one in self.asked if not one.done]

    def ask(self, request, timeout_s=5.0):
        asked = Asked(self.cluster.now + timeout_s)
        asked.connection = self
        self.asked.append(asked)
        if request["op"] in ("get", "scan"):
            self.replica.reads.linearizable(prepare_read(request), asked)
        else:
            self.replica.writes.add(*prepare(request), asked)
        return asked


def started(**bounds):
    cluster = ReplicaCluster(bounds=Bounds(batch_cost_max=SMALL_ROWS, **bounds), level=LEVELS[-1])
    leader = cluster.leader()
    follower = "abc".replace(leader, "")[0]
    assert cluster.answer(Connection(cluster, follower).ask(BATCH))["ok"]
    return cluster, {"leader": leader, "follower": follower}


def slow_reads(cluster):
    ticks = itertools.count()
    cluster.turn_clock = lambda: cluster.now + 0.011 * (next(ticks) // 2)


def queue_of(requests):
    """In a request such as "a1", the letter is its connection and the length is its cost."""
    queue = FairQueue(len)
    for request in requests.split():
        queue.add(request[0], request)
    return queue


def turn(queue, room=1, blocked=""):
    served = []

    def take(requests):
        while requests and len(served) < room and requests[0][0] not in blocked:
            served.append(requests.popleft())
        return len(served) < room

    queue.serve(take)
    assert queue.count == len(list(queue))
    return " ".join(served)


def test_connections_take_turns():
    queue = queue_of("a1 a2 a3 b1 b2 c1")
    assert [turn(queue) for _ in range(7)] == ["a1", "b1", "c1", "a2", "b2", "a3", ""]


def test_a_connection_that_got_only_a_partial_turn_keeps_its_place():
    queue = queue_of("a1 b1 b2 c1")
    assert [turn(queue, room=2), turn(queue)] == ["a1 b1", "b2"]


def test_a_blocked_connection_keeps_its_place():
    queue = queue_of("a1 b1 c1")
    assert [turn(queue, blocked="a"), turn(queue)] == ["b1", "a1"]


def test_a_turn_in_which_all_connections_are_blocked_does_not_change_the_order():
    queue = queue_of("a-costly b-costly c1")
    assert [turn(queue, blocked="abc"), turn(queue), turn(queue)] == ["", "a-costly", "c1"]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("flood", [[BATCH], [{**PUT, "value": "x" * (1 << 20)}], [BATCH, *[PUT] * 300]])
def test_a_small_write_waits_for_at_most_two_large_ones(role, flood):
    cluster, names = started()
    connections = [Connection(cluster, names[role]) for _ in range(10)]
    large = [connection.ask(request) for connection in connections for request in flood][:: len(flood)]
    cluster.turn()
    rev = cluster.answer(Connection(cluster, names[role]).ask(PUT))["rev"]
    assert sum(cluster.answer(one)["rev"] < rev for one in large) <= 2


def test_cheap_and_expensive_large_writes_are_served_alternately():
    cluster, names = started()
    costly = {"op": "batch", "ops": BATCH["ops"] * 4}
    asked = [Connection(cluster, names["leader"]).ask(request) for request in [costly] * 4 + [BATCH] * 4]
    order = sorted(range(8), key=lambda n: cluster.answer(asked[n])["rev"])
    assert sorted([order[::2], order[1::2]]) == [[0, 1, 2, 3], [4, 5, 6, 7]]


def test_a_long_pipeline_takes_turns_with_other_connections():
    cluster, names = started()
    flooder = Connection(cluster, names["leader"])
    puts = [flooder.ask(PUT) for _ in range(1000)]
    rev = cluster.answer(Connection(cluster, names["leader"]).ask(BATCH))["rev"]
    assert sum(cluster.answer(one)["rev"] < rev for one in puts) <= 2 * SMALL_ROWS


def test_a_steady_stream_of_small_writes_starves_no_large_one():
    cluster, names = started(batches_in_flight_max=1)
    large = Connection(cluster, names["leader"]).ask(BATCH)
    for _ in range(10):
        for _ in range(SMALL_ROWS + 1):
            Connection(cluster, names["leader"]).ask(PUT)
        cluster.turn()
    assert large.body["ok"]


def test_large_writes_that_fill_the_queue_leave_room_for_small_ones():
    cluster, names = started(writes_waiting_bytes_max=100_000)
    large = [Connection(cluster, names["leader"]).ask(BATCH) for _ in range(10)]
    assert large[-1].body["error"] == "overloaded"
    assert cluster.answer(Connection(cluster, names["leader"]).ask(PUT))["ok"]


@pytest.mark.slow
@pytest.mark.parametrize("are_followers_old", [False, True])
@pytest.mark.parametrize("seed", few(range(12)))
def test_the_writes_of_a_connection_keep_their_order_while_the_leader_changes(seed, are_followers_old):
    cluster, _ = started()
    rng = random.Random(seed)
    for replica in cluster.replicas.values():
        replica.writes._holds_ttl = lambda: rng.random() < 0.5
        if are_followers_old:
            replica.writes.on_forward = lambda m, take=replica.writes.on_forward: take(replace(m, small=False))
    connections = [Connection(cluster, name) for name in "aabbcc"]
    for _ in range(60):
        for _ in range(rng.randrange(5)):
            rng.choice(connections).ask(rng.choice([BATCH, PUT, PUT, {**PUT, "ttl": 60}]))
        for name, replica in cluster.replicas.items():
            if replica.state.is_leader and rng.random() < 0.05:
                replica.raft.transfer(rng.choice("abc".replace(name, "")), cluster.now)
        cluster.turn()
    for connection in connections:
        revs = [reply["rev"] for reply in map(cluster.answer, connection.asked) if reply["ok"]]
        assert revs and revs == sorted(revs)
    assert not any(replica.writes.queue.count for replica in cluster.replicas.values())


def test_a_get_overtakes_scans_from_other_connections_but_not_from_its_own():
    cluster, names = started()
    slow_reads(cluster)
    connections = [Connection(cluster, names["follower"]) for _ in range(30)]
    scans = [connection.ask(SCAN) for connection in connections]
    own = connections[-1].ask(GET)
    assert cluster.answer(Connection(cluster, names["follower"]).ask(GET))["ok"]
    assert not own.done and not scans[-1].done
    assert cluster.answer(own)["ok"] and all(len(scan.body["items"]) == 2 * SMALL_ROWS for scan in scans)


@pytest.fixture(scope="module")
def machine():
    """A state with one huge value, followed by many small ones."""
    cluster, names = started()
    cluster.answer(cluster.write(names["leader"], key="huge", value="x" * SMALL_ROWS * ROW_BYTES))
    return cluster.replicas[names["leader"]].machine


@pytest.mark.parametrize(
    ("request_", "is_large"),
    [
        (GET, False),
        ({"op": "get", "key": "huge"}, True),
        ({"op": "scan", "prefix": "huge", "keys_only": True}, False),
        ({"op": "scan", "prefix": "a/", "limit": 10_000}, False),
        (SCAN, True),
        ({**SCAN, "limit": 2}, False),
        ({"op": "scan", "limit": 1}, True),
        ({"op": "scan", "limit": 1, "reverse": True}, False),
        ({"op": "count"}, False),
        ({"op": "count", "prefix": "huge"}, False),
        ({"op": "count", "start": "a"}, True),
        ({"op": "count", "end": "z"}, True),
        ({"op": "count", "prefix": "many/"}, True),
        ({"op": "txn", "then": [PUT, {"op": "scan", "prefix": "a/"}]}, False),
        ({"op": "txn", "else": [SCAN]}, True),
        ({**PUT, "if": [{"prefix": "many/", "count": 0}]}, True),
        ({"op": "delete_range", "prefix": "a/"}, False),
        ({"op": "delete_range", "prefix": "many/"}, True),
        ({"op": "queue_put", "queue": KEY, "values": [0] * 1000}, True),
        ({"op": "queue_release", "queue": KEY, "lease": 1}, False),
        ({**BATCH, "client": 1, "seq": 1}, True),
    ],
)
def test_a_request_is_classified_as_large_by_how_much_data_it_touches(machine, request_, is_large):
    command = prepare_read(request_) if request_["op"] in ("get", "scan", "count") else prepare(request_)[1]
    assert (rows_touched(machine, command) > SMALL_ROWS) is is_large


def test_a_search_of_the_history_is_always_large(machine):
    assert rows_touched(machine, ["history", {}]) > SMALL_ROWS


@pytest.mark.parametrize("reads", [[SCAN], [GET] * 2 * SMALL_ROWS], ids=["one range", "many parts"])
def test_counting_stops_as_soon_as_a_request_is_known_to_be_large(machine, reads):
    assert rows_touched(machine, prepare({"op": "txn", "then": reads})[1]) == SMALL_ROWS + 1


def test_revoking_a_lease_touches_each_of_its_keys():
    cluster = ReplicaCluster("a")
    lease = cluster.answer(cluster.write("a", "lease_grant", ttl=60))["lease"]
    cluster.answer(cluster.write("a", "batch", ops=[{**put, "lease": lease} for put in BATCH["ops"]]))
    assert rows_touched(cluster.replicas["a"].machine, ["lease_revoke", lease]) > SMALL_ROWS
