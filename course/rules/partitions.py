"""Rules for three real nodes on an unreliable network."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from course.checker.clients import history_under_faults
from course.checker.cluster import SETTLE_S, CourseCluster, NetworkedCluster, get, leader_in, put
from course.checker.history import judge
from course.checker.load import BusyCluster
from course.checker.peers import TIMEOUT_S_MAX
from course.checker.story import Interrupted, Stalled, Wrong, show, the_point
from course.checker.virtual_machine import VirtualMachine
from course.simulation.scheduler import scheduler

WRITES = 10
SLOW_S = 0.04  # for one write; less than a heartbeat, and far more than a round trip
TRAVEL_S = 0.015  # a hop and an fsync on the network of the stage `speed`


def survives_the_return_of_an_old_leader(cluster: NetworkedCluster) -> None:
    """Only the majority side of a partition commits. After it heals, all nodes have just those writes (§5.3, §5.4).

    During the partition, two nodes each believe they are the leader, in different terms. If both could commit, their
    clients would see two different databases.
    This can break Leader Completeness (every later leader has every committed entry).
    It can also break State Machine Safety (no two nodes apply different entries at the same index).
    """
    old, others = cluster.leader()
    cluster.do(old, put("town", "Oslo"))
    cluster.isolate(old)
    reply = cluster.ask(old, put("ship", "Fram")) or {}
    if reply.get("ok"):
        raise Wrong(f"{old} was cut off from the other nodes, but acknowledged a write: {show(reply)}")
    new, _ = cluster.leader(others)
    cluster.do(new, put("town", "Moss"))
    cluster.heal()
    cluster.leader()
    for name in (old, *others):
        cluster.expect(name, get("town"), {"value": "Moss"})
        cluster.expect(name, get("ship"), {"found": False})


def writes_are_linearizable(cluster: NetworkedCluster) -> None:
    """Concurrent writes stay linearizable when links are cut and messages are lost or delayed (§5.4.3, §8).

    Linearizable means that each write appears to take effect exactly once, at some instant between its request and its
    reply.
    """
    judge(history_under_faults(cluster), stale_reads=True)


def commits_under_steady_load(cluster: BusyCluster) -> None:
    """Nodes commit the entries that a majority has, even while newer entries are in flight (§5.3, Figure 2).

    A busy leader is always ahead of its followers. A node that waits for the newest entry waits forever.
    """
    cluster.begin_load()
    cluster.expect_writes(TIMEOUT_S_MAX, limit_s=3 * TIMEOUT_S_MAX)
    cluster.expect_all_to_catch_up()


def is_not_slowed_by_a_dead_follower(cluster: CourseCluster) -> None:
    """Writes are as fast with one dead follower as with none (§5.3).

    A thread that sleeps or calls another node while it holds the lock makes all other threads wait.
    """
    if not isinstance(cluster.machine, VirtualMachine):  # on real time, a busy machine would decide the verdict
        return
    leader, others = cluster.leader()

    def write_s(clients: int = 1) -> float:
        began_at = time.monotonic()
        with cluster.story.skipping(), ThreadPoolExecutor(clients) as pool:
            for number in range(WRITES):
                list(pool.map(partial(cluster.do, leader), [put("town", number)] * clients))
        taken_s = (time.monotonic() - began_at) / WRITES
        who = f"{clients} clients each" if clients > 1 else "A client"
        cluster.story.tell(f"{who} wrote to {leader} {WRITES} times. Each write took {taken_s * 1000:.0f} ms.")
        return taken_s

    cluster.do(leader, put("town", "Oslo"))
    busy_s, healthy_s = write_s(clients=3), write_s()
    cluster.kill(others[0])
    if (degraded_s := write_s()) > 1.5 * healthy_s + SLOW_S:
        raise Wrong(
            f"Without {others[0]}, a write took {degraded_s * 1000:.0f} ms instead of {healthy_s * 1000:.0f} ms, "
            f"although {others[1]} was still running."
        )
    if (slowest_s := max(busy_s, healthy_s)) > SLOW_S:
        cluster.remark = (
            f"Your program is slow: a write took {slowest_s * 1000:.0f} ms, where a few would do. That passes. The "
            "usual cause is a thread that waits for a timeout, because nothing wakes it with `notify_all`."
        )


def recovers_under_steady_load(cluster: BusyCluster) -> None:
    """Any two nodes keep committing without the third, which later catches up under load (§5.3, §5.5).

    Clients don't stop writing while a node recovers. If that node never catches up, the next failure stops the cluster.
    """
    leader, others = cluster.begin_load()
    for name in (leader, *reversed(others)):
        cluster.do_without(name)
    leader, (stale, _) = cluster.leader()
    cluster.isolate(stale)
    cluster.expect_writes()
    cluster.heal()
    cluster.do_without(leader)  # its successor must go back in the log before it can commit
    for name in cluster.names:
        cluster.expect_answer(name, put("town", "Oslo"))
        cluster.expect_answer(name, get("town"))


def elects_despite_a_stale_candidate(cluster: NetworkedCluster) -> None:
    """Two of three nodes elect a leader, even if the one that times out first has an outdated log (§5.2, §5.4.1).

    If both nodes start an election at the same moment, each votes for itself and neither wins. This is a split vote.
    Unless election timeouts are randomized, it can repeat in every round.
    """
    stale, others = cluster.leader()  # the first leader is the node with the shortest timeout
    cluster.isolate(stale)
    dead, [survivor] = cluster.leader(others)
    cluster.do(dead, put("town", "Oslo"))
    cluster.kill(dead)
    cluster.heal()
    cluster.poll(lambda: leader_in(cluster.call(stale, {"op": "status"})) != stale, SETTLE_S)
    cluster.story.tell(f"{stale} was missing the write, so only {survivor} could win an election.")
    if isinstance(cluster.machine, VirtualMachine):  # on real time, luck would decide the verdict on fixed timeouts
        cluster.freeze(stale)
        cluster.freeze(survivor)
        cluster.pause(TIMEOUT_S_MAX)
        cluster.wake(stale)
        cluster.wake(survivor)  # both timers have run out
    with the_point():
        cluster.leader()
    cluster.expect(stale, get("town"), {"value": "Oslo"})


def ends_split_votes(cluster: NetworkedCluster) -> None:
    """Election timeouts differ between nodes, so that split votes don't repeat forever (§5.2).

    Followers get the leader's last heartbeat at the same moment. With equal timeouts, they become candidates together
    and each votes for itself, again and again.
    """
    if isinstance(cluster.machine, VirtualMachine):
        scheduler.has_jitter = False  # otherwise luck would decide the verdict
    cluster.relay.delay_s = TRAVEL_S
    cluster.story.tell(f"Each message took {TRAVEL_S * 1000:.0f} ms, and all timers were equally punctual.")
    try:
        leader, _ = cluster.leader()
        cluster.do(leader, put("town", "Oslo"))
        cluster.kill(leader)
        cluster.leader()
    except Stalled as stall:
        raise _SplitVotes(
            f"{stall} Does each election draw a new random timeout? If a loop polls the timer, "
            "the random range must be longer than that loop's sleep, or all timeouts end at the same tick."
        ) from None


class _SplitVotes(Stalled, Interrupted):
    """Nodes that draw their timeouts at startup may draw equal ones by chance, so the scenario gets more attempts."""
