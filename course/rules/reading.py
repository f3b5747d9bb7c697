"""Rules for linearizable reads, the extension of version 3.1."""

from course.checker.clients import history_under_faults
from course.checker.cluster import Cluster, NetworkedCluster, get, put
from course.checker.history import judge
from course.checker.load import BusyCluster
from course.checker.peers import KEY, everything, nothing
from course.checker.raft_peers import RaftPeers, continues, is_append, terms_of, value_of
from course.checker.story import Message, Wrong, setup, show

READS = 50
READ_ARRIVES_S = 0.2  # by then, the node has begun the read


def reads_what_was_written(cluster: Cluster) -> None:
    """A read on any node immediately sees every write that was acknowledged before the read started (§8).

    A follower can learn about a commit later than the client does, so its local data may be stale.
    """
    leader, others = cluster.leader()
    for count in range(READS):
        cluster.do(leader, put("count", count))
        cluster.expect(others[count % 2], get("count"), {"value": count}, settle_s=0)


def follower_does_not_read_alone(peers: RaftPeers) -> None:
    """A follower never serves a read from its local data alone (§8).

    The leader and the other follower form a majority without this node, so they may have committed a newer write.
    """
    peers.replicate("n1", 10, [10], committed=1)
    peers.tell("A partition cut off n3. Then n1 and n2 committed another write to the same key.")
    if peers.read().get("ok"):
        raise Wrong("That was a stale read. n3 should have returned an error.")


def leader_asks_a_majority(peers: RaftPeers) -> None:
    """After a read arrives, the leader confirms with a majority that it is still the leader before answering (§8).

    A leader that is cut off doesn't know that it has been replaced, so it would return stale data.
    """
    peers.vote("n1", 10)
    peers.elect(everything)
    peers.do(put(KEY, "Oslo"))
    with peers.holding("n1", is_append):
        peers.wait_until_held("n1")
        peers.tell("n3 was cut off, so it couldn't know whether n1 and n2 had elected a leader and changed the value.")
        peers.tell("Then a client sent a read to n3.")
        reply = peers.begin(get(KEY))
        peers.poll(reply.done, READ_ARRIVES_S)
    if reply.result().get("ok"):
        peers.reply_to(reply)
        raise Wrong(f"n3 replied {show(reply.result())}. That could have been a stale read.")


def a_refusal_confirms_nothing(peers: RaftPeers) -> None:
    """A reply with a higher term does not count as confirming leadership for a read (§5.1, §8).

    A higher term means that the follower has moved on, and another leader may have committed newer writes.
    """
    peers.vote("n1", 10)
    for _ in range(2):  # a heartbeat may happen to bring the news before the read begins
        term = peers.elect(everything)
        peers.do(put(KEY, "Oslo"))
        peers.hear(nothing)
        peers.let_it_react("n1")
        peers.tell(f"Suppose n1 and n2 elected a leader for term {term + 10}, which acknowledged another write.")
        peers.term = peers.peers_term = term + 10
        peers.hear(is_append, "n1")
        if peers.read().get("ok"):
            raise Wrong("That was a stale read. n3 should have returned an error.")


def new_leader_commits_first(peers: RaftPeers) -> None:
    """A new leader does not serve reads until it has committed an entry from its own term (§8).

    A new leader has every committed entry, but it doesn't know which ones they are until it commits an entry itself. An
    earlier read could miss a write that the previous leader acknowledged.
    """
    log = [5, 10, 10, 10, 10]
    peers.replicate("n2", 10, log, committed=1)
    peers.tell("n2 committed all five entries, acknowledged them, and crashed. n1 had the log [5 6 6 6 6].")
    peers.give_log("n1", [5, 6, 6, 6, 6])
    peers.elect()
    peers.tell("A client sent a read to n3, and a second read once n1 was back.")
    replies = [peers.begin(get(KEY))]
    peers.poll(replies[0].done, READ_ARRIVES_S)

    def brings_no_new_entry(request: Message) -> bool:
        return not continues(peers["n1"].log, request) or set(terms_of(request["entries"])) <= set(log)

    peers.hear(lambda request: is_append(request) and brings_no_new_entry(request), "n1")
    replies.append(peers.begin(get(KEY)))
    for reply in replies:
        if reply.result().get("ok") and reply.result().get("value") != value_of(5, 10):
            raise Wrong(f"n3 replied {show(reply.result())}. That was a stale read: it missed entry 5.")


def reads_are_linearizable(cluster: NetworkedCluster) -> None:
    """Concurrent reads and writes stay linearizable when links are cut and messages are lost or delayed (§8).

    A read must return what a single machine would have returned at some instant between the request and the reply.
    """
    judge(history_under_faults(cluster), stale_reads=False)


def reads_under_steady_load(cluster: BusyCluster) -> None:
    """A read waits only for the writes that came before it, even under a new leader (§8).

    A busy leader always has an uncommitted entry. A read that waits for the whole log waits forever.
    """
    with setup():
        cluster.do_without(cluster.begin_load()[0])
    for name in cluster.names:
        cluster.expect_answer(name, get(KEY))
