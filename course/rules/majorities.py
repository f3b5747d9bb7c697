"""Rules for version 3.0, which has a log and majorities, but no terms and no votes."""

from course.checker.bully_peers import BullyPeers, append
from course.checker.cluster import get, incr, put
from course.checker.peers import KEY, all_but, everything, nothing
from course.checker.story import Wrong, show, the_point

# --- the follower ---------------------------------------------------------------------------------------------------


def applies_only_what_is_committed(peers: BullyPeers) -> None:
    """A follower applies entries in order once the leader reports them as committed, and not before (§5.3).

    An uncommitted entry can still be replaced. Applying it early lets a client read a write that never took effect.
    This can break State Machine Safety (no two nodes apply different entries at the same index).
    """
    if peers.append(["Oslo", "Moss", "Bodø"], committed=2)["length"] != 3:
        raise Wrong("n2 should have stored all three entries in its log.")
    _expect_value(peers, "Moss")


def _expect_value(peers: BullyPeers, value: str) -> None:
    peers.wait(lambda: peers.read().get("found"), "n2 did not apply the committed entries.")
    if (found := peers.read().get("value")) != value:
        raise Wrong(f'n2 returned {show(found)}, but the last committed entry wrote "{value}".')


def leaves_no_gap(peers: BullyPeers) -> None:
    """A follower rejects entries that would leave a gap in its log, and reports the log's actual length (§5.3).

    The entries would land at the wrong index, and the leader would believe that the follower has all the earlier ones.
    This can break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.append(["Oslo"])
    peers.tell("The message carrying entry 2 was lost.")
    if peers.append(["Oslo", "Moss", "Bodø"], start=2)["length"] != 1:
        raise Wrong("n2 did not have entry 2, so its log should have stayed at length 1.")


def commits_only_what_it_has(peers: BullyPeers) -> None:
    """A follower never commits past the end of its own log (§5.3).

    The next entries to arrive may be uncommitted ones from another leader, and the follower would apply them anyway.
    This can break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.tell("n3 had committed three entries with n1's help, and sent the first one to n2.")
    peers.append(["Oslo"], committed=3)
    peers.expect_committed_at_most(1, "it had only 1")


def takes_over_the_log(peers: BullyPeers) -> None:
    """A follower makes its log match the leader's, and derives its data from that log alone (§5.3).

    If a follower kept its old entries or their effects, the nodes would have different data forever.
    """
    peers.append(["Oslo", "Moss"], committed=2)
    peers.tell("n3 restarted with an empty log and immediately became the leader.")
    if peers.append(["Bodø"], committed=1)["length"] != 1:
        raise Wrong("The leader's log had length 1, so n2 should have ended up with length 1 as well.")
    _expect_value(peers, "Bodø")


def takes_writes_only_from_the_leader(peers: BullyPeers) -> None:
    """Only the leader appends a client's write directly to its log (§5.3).

    The leader would put a different entry at the same index, and mistake the follower's entry for a copy of its own.
    This can break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.append(["Oslo"])
    peers.tell("A node mistook n2 for the leader and forwarded a client's write to it.")
    peers.begin(put(KEY, "Moss", forward=False)).result()
    if peers.status()["last"] != 1:
        raise Wrong("n2 appended the write to its log, although it was not the leader.")


def forwards_a_write_once(peers: BullyPeers) -> None:
    """A follower forwards a write only once. If it gets no reply, it tells the client the outcome is unknown (§8).

    The leader may already have applied the write. If the follower or the client retries, it could be applied twice.
    """
    peers.append(["Moss"], committed=1)
    peers.write_at_a_follower()


# --- the leader -----------------------------------------------------------------------------------------------------


def commits_with_a_majority(peers: BullyPeers) -> None:
    """A leader commits and applies a write once a majority has it (§5.3).

    If the leader waited for every follower, a single crashed node would stop the cluster.
    """
    peers.elect(everything)
    with the_point():
        for count in (1, 2):
            if peers.do(incr("visits")).get("value") != count:
                raise Wrong(
                    f"The value should have been {count}. Apply each entry once, and return the result to its client."
                )
    if peers.do(get("visits")).get("value") != 2:
        raise Wrong("The value should have been 2.")


def commits_nothing_alone(peers: BullyPeers) -> None:
    """A leader does not commit, apply or acknowledge a write until a majority has stored it (§5.3).

    The next leader may not have the write, and the write would be lost.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.elect(all_but("Oslo"))
    peers.write_before_a_reply_arrives("n1")


def forgets_what_it_knew_as_leader(peers: BullyPeers) -> None:
    """A new leader resets what it knows about its followers' logs, even if it was the leader before (§5.3).

    Another leader may have replaced the followers' entries in the meantime. Using the old counts would commit a write
    that no follower has.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.elect(everything)
    for _ in range(3):
        peers.do(incr("visits"))
    with peers.holding("n1", everything):
        peers.wait_until_held("n1")
        peers.hear(nothing)
        peers.tell("n3 started with an empty log, immediately became the leader, and erased the logs of n1 and n2.")
        peers["n1"].log = []
        peers.append([])
        peers.elect(n3=all_but("Oslo"))
    peers.write_before_a_reply_arrives("n3")


def acknowledges_only_its_own_entry(peers: BullyPeers) -> None:
    """A client gets "ok" only if its own entry is committed, not a different entry at the same index (§5.3, §8).

    The client would be told that its write succeeded, although no node has it.
    """
    peers.elect()
    reply = peers.begin_write("Oslo")
    peers.append(["Moss"], committed=1)
    if reply.result().get("ok"):
        raise Wrong(f"n2 acknowledged the write, but n3 had replaced its entry: {show(reply.result())}")


def obeys_no_lower_name(peers: BullyPeers) -> None:
    """When two leaders meet, the one with the higher name stays the leader (the bully algorithm, in place of §5.2).

    Without a tiebreaker, the two leaders would overwrite each other's logs.
    """
    peers.elect()
    peers.begin_write("Oslo")
    peers.offer(append("n1", []))
    if (status := peers.status())["role"] != "leader" or status["last"] != 1:
        raise Wrong("n2 gave way to n1, which has a lower name.")
