"""Rules for when an entry is committed and applied, and for the reply that its client gets."""

import time

from course.checker.cluster import NOTHING_DONE, get, incr
from course.checker.peers import KEY, all_but, carries, everything, nothing
from course.checker.raft_peers import (
    LONG_LOG,
    FivePeers,
    RaftPeers,
    continues,
    is_append,
    is_vote,
    terms_of,
    value_of,
    vote,
)
from course.checker.story import Interrupted, Message, Wrong, setup, show, the_point

REPLY_S_MAX = 1.8  # a node of the course stops waiting for a commit after two seconds
STEPS_BACK_MAX = 10  # a leader may go back by one entry at a time, and the check can't wait for that in a long log

# --- the follower ---------------------------------------------------------------------------------------------------


def applies_only_what_is_committed(peers: RaftPeers) -> None:
    """A follower applies entries once the leader reports them as committed, and not before (§5.3).

    An uncommitted entry can still be replaced. Applying it early lets a client read a write that never took effect.
    This can break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.replicate("n1", 10, [10, 10, 10], committed=2)
    _wait_for_two_commits(peers)
    peers.expect_committed_at_most(2, "n1 had committed only 2")

    def has_applied_two() -> bool:
        reply = peers.read()
        if reply.get("value") == value_of(3, 10):
            raise Wrong("n3 applied entry 3, but only two entries were committed.")
        return not reply.get("ok") or reply.get("value") == value_of(2, 10)

    if not peers.settle(has_applied_two):
        raise Wrong(f'Two entries were committed, so the value should have been "{value_of(2, 10)}".')


def learns_commits_from_heartbeats(peers: RaftPeers) -> None:
    """A heartbeat is an ordinary `append`, so a follower also learns from it what is committed (§5.3, Figure 2).

    A follower that ignores `committed` in heartbeats would not apply the latest write until another one arrives.
    """
    peers.replicate("n1", 10, [10, 10])
    peers.replicate("n1", 10, [10, 10], start=2, committed=2)
    _wait_for_two_commits(peers)


def _wait_for_two_commits(peers: RaftPeers) -> None:
    if not peers.settle(lambda: peers.status()["commit"] >= 2):
        raise Wrong(f"n3 should have committed 2 entries, but its `status` reported {peers.status()['commit']}.")


def commits_only_what_it_has_compared(peers: RaftPeers) -> None:
    """A follower commits only as far as the current `append` proves that its log matches (§5.3, Figure 2).

    For example, an accepted heartbeat with `start` 1 vouches only for entry 1, even if `committed` is 3. The follower's
    later entries may be left over from another term, and committing them would apply the wrong writes.
    This can break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.replicate("n1", 10, [10, 10, 10])
    peers.tell("n2, which had only the first entry, was elected and committed the log [10 20 20] with n1's help.")
    for start in (3, 1):  # a heartbeat that it must refuse, and one that it must accept
        peers.append("n2", 20, [10, 20, 20], start=start, end=start, committed=3)
        peers.expect_committed_at_most(1, "its entries 2 and 3 differed from n2's")


def never_takes_a_commit_back(peers: RaftPeers) -> None:
    """A committed entry stays committed, even if a later message has a lower `committed` (§5.3, Figure 2).

    A new leader may know about fewer commits than its followers do. They have already applied those entries, so their
    `committed` (commitIndex) must not decrease.
    """
    peers.replicate("n1", 10, [10, 10], committed=2)
    with setup():
        _wait_for_two_commits(peers)
    for end, committed in ((2, 1), (1, 3)):  # the leader knows of fewer, and its message covers fewer
        peers.append("n2", 20, [10, 10, 20], start=end, end=end, committed=committed)
        if (now := peers.status()["commit"]) != 2:
            raise Wrong(f"n3 had committed 2 entries, but then reported {now}.")
    peers.elect()
    if (now := peers.status()["commit"]) < 2:
        raise Wrong(f"n3 had committed 2 entries, but reported {now} after becoming the leader.")


def forwards_a_write_once(peers: RaftPeers) -> None:
    """A follower forwards a write only once. If it gets no reply, it tells the client the outcome is unknown (§8).

    The leader may already have applied the write. If the follower or the client retries, it could be applied twice.
    """
    peers.replicate("n1", 10, [10], committed=1)
    peers.write_at_a_follower()


# --- the leader -----------------------------------------------------------------------------------------------------


def commits_without_all_nodes(peers: RaftPeers) -> None:
    """A leader commits a write that a majority has, even if another node is down (§5.3).

    If it waited for every node, a single crash would stop all writes.
    """
    _commit_with_n1(peers)


def _commit_with_n1(peers: RaftPeers) -> int:
    peers.vote("n1", 10)
    peers.tell("n2 was down.")
    peers.elect(everything)
    peers.begin_write("Oslo")
    number = peers.wait_for_write("n1", "Oslo")
    otherwise = f"n3 did not commit entry {number}, although n1 had it, too. One crashed node must not stop all writes."
    peers.wait_in_term(lambda: peers.status()["commit"] >= number, otherwise)
    return number


def commits_with_a_majority(peers: RaftPeers) -> None:
    """Once a majority has a write, the leader commits it, applies it, and tells the client and the followers (§5.3).

    The client is waiting for its reply, and should get it promptly even if one follower is down.
    """
    number = _commit_with_n1(peers)
    peers.wait_in_term(
        lambda: any(request.get("committed", 0) >= number for request in peers["n1"].sent_to_it),
        f"n3 did not tell n1 that entry {number} was committed.",
    )
    for count in (1, 2):
        began = time.monotonic()
        with the_point():
            reply = peers.do(incr("visits"))
        if reply.get("value") != count:
            raise Wrong(
                f"The value should have been {count}. Apply each entry once, and return the result to its client."
            )
        if (taken_s := time.monotonic() - began) > REPLY_S_MAX:
            raise Interrupted(
                f"The reply took {taken_s:.1f} seconds. "
                "Does anything wake the waiting thread, and is it waiting for the right condition?"
            )
    if peers.do(get(KEY)).get("value") != "Oslo":
        raise Wrong('The value should have been "Oslo".')
    if peers.do(incr(KEY)).get("error") != "bad_request":
        raise Wrong("The client should have received the error `bad_request`. A command that fails still has a reply.")


def commits_what_it_inherits(peers: RaftPeers) -> None:
    """A new leader appends a `noop` to commit entries from earlier terms without waiting for a write (§8).

    The previous leader may have acknowledged those entries, but clients can't read them until they are applied.
    A majority must be enough to commit the `noop`, because the other nodes may be down.
    """
    peers.replicate("n2", 10, [10, 10], committed=1)
    peers.tell("n2 committed entry 2, acknowledged it to the client, and crashed before telling the other nodes.")
    peers.elect(everything)
    peers.wait_in_term(lambda: peers.read().get("value") == value_of(2, 10), "n3 never applied entry 2.")


def commits_nothing_alone(peers: RaftPeers) -> None:
    """A leader does not commit, apply or acknowledge a write that no other node has (§5.3).

    The other nodes can elect a leader that doesn't have the write, and the write would be lost.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.vote("n1", 10)
    peers.elect(all_but("Oslo"), all_but("Oslo"))
    reply = peers.begin_write("Oslo")
    peers.let_it_react("n1")
    peers.expect_uncommitted("Oslo", reply)


def counts_only_what_is_confirmed(peers: RaftPeers) -> None:
    """An entry needs a majority, and a reply does not acknowledge entries added after its request was sent (§5.3).

    The leader's log can grow while a reply is in flight. If the leader counts the new entries as acknowledged, it
    commits a write that no follower has.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.vote("n1", 10)
    peers.elect(all_but("Oslo"))
    peers.write_before_a_reply_arrives("n1")


def commits_with_three_of_five(peers: FivePeers) -> None:
    """In a cluster of five nodes, a leader commits an entry as soon as three nodes have it, counting itself (§5.3).

    A leader that waits for four copies stops as soon as two nodes are down. With only two copies, the other three nodes
    could elect a leader that doesn't have the entry.
    """
    if not peers.has_five:
        return
    peers.vote("n1", 10)
    peers.tell("n2 and n5 were down.")
    with the_point():
        peers.lead_with("n1 n4")
    peers.hear(all_but("Oslo"), "n4")
    peers.begin_write("Oslo")
    number = peers.wait_for_write("n1", "Oslo")
    peers.let_it_react("n1")
    peers.expect_committed_at_most(number - 1, f"only two of the five nodes had entry {number}")


def counts_no_refusal(peers: RaftPeers) -> None:
    """A leader counts a follower towards a majority only for entries that the follower has accepted (§5.3).

    A rejection means that the follower's log doesn't match, no matter how long it is. Counting that follower would
    commit entries that are not on a majority.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.preload([10, 10])
    peers.give_log("n1", [5, 5, 5, 5, 5])
    peers.tell("n1 had the log [5 5 5 5 5].")
    peers.elect(lambda request: not continues(peers["n1"].log, request))
    peers.let_it_react("n1")
    peers.expect_committed_at_most(0, "no follower had accepted any")


def does_not_count_the_length(peers: RaftPeers) -> None:
    """A successful reply acknowledges the log up to the end of the `append`, not up to the reply's `length` (§5.3).

    The rest of the follower's log may be left over from a former leader. The new leader has different entries at those
    indexes, and would commit them without a majority.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    left_over = [10] * 6
    peers.preload([10, 10])
    peers.give_log("n1", left_over)
    peers.give_log("n2", [10, 10])
    peers.tell(
        "n1 had six entries from term 10. It stayed reachable only until it accepted the new leader's first entry."
    )
    peers.elect(lambda request: terms_of(peers["n1"].log) == left_over, all_but("Oslo"), voter="n2")
    with setup():
        peers.wait_in_term(
            lambda: terms_of(peers["n1"].log) != left_over, "n3 never sent n1 an entry from the new term."
        )
    peers.write_before_a_reply_arrives("n2")


def counts_only_its_own_term(peers: RaftPeers) -> None:
    """A leader counts replicas only for entries from its own term; earlier ones commit with them (§5.4.2, Figure 8).

    An entry from an earlier term is not safe just because a majority has it. Here, n2 can still be elected, because its
    last term is higher than n1's. It would then overwrite the entries that n3 committed.
    This can break Leader Completeness (every later leader has every committed entry).
    It can also break State Machine Safety (no two nodes apply different entries at the same index).
    """
    _commits_no_old_entry(peers, [10, 10])


def counts_only_its_own_term_in_a_long_log(peers: RaftPeers) -> None:
    """A leader never commits old entries by counting replicas, even if they fill a whole message (§5.4.2, Figure 8).

    An entry from an earlier term is not safe just because a majority has it. Here, n2 can still be elected, because its
    last term is higher than n1's. It would then overwrite the entries that n3 committed.
    This can break Leader Completeness (every later leader has every committed entry).
    It can also break State Machine Safety (no two nodes apply different entries at the same index).
    """
    _commits_no_old_entry(peers, LONG_LOG, ". To watch that with a short log, leave out the `noop` for a moment")


def _commits_no_old_entry(peers: RaftPeers, log: list[int], advice: str = "") -> None:
    reason = f"n2, with the log [11], could still win n1's vote and overwrite them{advice}"
    _figure_8(peers, log)
    peers.let_it_react("n1")
    peers.expect_committed_at_most(0, reason)
    if peers.status()["last"] == len(log):  # `lead` adds no noop yet, so a write takes its place
        with peers.holding("n1", is_append):
            peers.wait_until_held("n1")
            peers.begin_write("Oslo")
        peers.let_it_react("n1")
        peers.expect_committed_at_most(0, reason)
        peers.reconnect("n1")
        peers.hear(is_append, "n1")
        otherwise = "n1 had n3's whole log, so n2 could no longer win. But n3 did not commit that log."
        peers.wait_in_term(lambda: peers.status()["commit"] > len(log), otherwise)


@setup()
def _figure_8(peers: RaftPeers, log: list[int]) -> int:
    """Re-elect the node, and let n1 receive its entries from term 10 but none from the new term. Return that term."""
    follower = peers["n1"]

    def has_only_old_entries(request: Message) -> bool:
        if len(follower.sent_to_it) > STEPS_BACK_MAX and not follower.log:
            follower.log = peers.entries(log[: request["start"]])
        return not continues(follower.log, request) or set(terms_of(request["entries"])) <= {10}

    peers.preload(log)
    peers.tell("It had created these entries as the leader, but was cut off before it could send them.")
    peers.send(vote("n2", 11))
    peers.story.logs.set("n2", [11])
    peers.tell("n2 was elected with n1's vote, appended an entry, and was also cut off. Its log was [11].")
    term = peers.elect(has_only_old_entries)
    peers.wait_in_term(
        lambda: follower.log or any(request.get("start") == 0 for request in follower.sent_to_it),
        "n3 did not back up through its log to find the entries that n1 was missing.",
    )
    return term


def _n2_replaces_all(peers: RaftPeers, term: int, length: int = 2) -> None:
    """The end of Figure 8, in which the old entries are lost. All nodes then have `length` entries."""
    log = [11] + [term] * (length - 1)
    peers.hear(nothing)
    peers.give_log("n1", log)
    peers.give_log("n2", log)
    peers.tell("n2 came back, was elected with n1's vote, and overwrote the entries from term 10.")
    peers.replicate("n2", term, log)


def ignores_late_replies(peers: RaftPeers) -> None:
    """A leader ignores a reply to a request from an earlier term, even if it has been re-elected since (§5.1).

    Checking "am I still the leader?" is not enough: check that the current term is still the request's term. A stale
    reply refers to entries that may have been replaced since, so counting it could commit a write that no follower has.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    with peers.holding("n1", lambda request: is_append(request) and continues(peers["n1"].log, request)):
        term = _figure_8(peers, LONG_LOG) + 10
        _n2_replaces_all(peers, term, max(2, len(peers["n1"].log) - 2))  # the noop and a write fill what n1 confirms
        peers.elect(n2=all_but("Oslo"), voter="n2")
        reply = peers.begin_write("Oslo")
    peers.let_it_react("n2")
    peers.expect_uncommitted("Oslo", reply)


def forgets_what_it_knew_as_leader(peers: RaftPeers) -> None:
    """A new leader resets what it knows about its followers' logs, even if it was the leader before (§5.3, Figure 2).

    Another leader replaced the entries that n1 acknowledged in the earlier term. With the old `match` (matchIndex), n3
    would commit entries that n1 doesn't have.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    term = _figure_8(peers, LONG_LOG) + 10
    peers.let_it_react("n1")
    _n2_replaces_all(peers, term)
    peers.elect(n2=all_but("Oslo"))
    peers.write_before_a_reply_arrives("n2")


def begins_to_lead_once(peers: RaftPeers) -> None:
    """A leader ignores votes that arrive after it has won the election (§5.2).

    If `lead` runs again, the leader forgets what its followers have acknowledged and appends a second `noop`.
    """
    peers.vote("n1", 10)
    with peers.holding("n2", is_vote):
        peers.hear(lambda request: request["term"] > 10)
        peers.wait_until_held("n2", op="vote")
        peers.wait_until_elected("n1")
        peers.let_it_react("n1")
        last = peers.status()["last"]
    peers.let_it_react("n1")
    if peers.undisturbed(peers.status())["last"] != last:
        raise Wrong("n3 was already the leader, but appended another entry when the third vote arrived.")


# --- the leader's clients -------------------------------------------------------------------------------------------


def acknowledges_only_its_own_entry(peers: RaftPeers) -> None:
    """A client gets "ok" only if its own entry is committed, not a different entry at the same index (§5.3, §8).

    The client would be told that its write succeeded, although no node has it.
    """
    peers.vote("n1", 10)
    term = peers.elect(n2=all_but("visits")) + 10
    reply = peers.begin_incr("visits")
    peers.hear(nothing)
    peers.tell("n2 never received the write. It won n1's vote and committed identical requests from other clients.")
    shared = terms_of(peers["n2"].log)
    log = [*shared, term, term, term]
    peers.give_log("n2", log)
    request = peers.append_request("n2", term, log, start=len(shared), committed=len(log))
    peers.send({**request, "entries": [{"term": term, "command": incr("visits")}] * 3})
    if peers.reply_to(reply).get("ok"):
        raise Wrong(
            f"n3 acknowledged the write, but n2 had replaced its entry. The original had term {term - 10}, and the "
            f"replacement had term {term}. Compare terms, because two different entries can hold the same command."
        )


def gives_each_client_its_reply(peers: RaftPeers) -> None:
    """Each client gets the result of its own entry, even when several entries are applied together (§5.3).

    Two clients that increment the same counter would get the same value.
    """
    peers.vote("n1", 10)
    peers.elect(all_but("visits"))
    writes = peers.begin_incrs("visits", 2)
    peers.hear(is_append, "n1")
    peers.expect_counts(writes)


def gives_up_waiting(peers: RaftPeers) -> None:
    """A leader that can't commit a write in time returns `timeout` and keeps the entry in its log (§5.3, §8).

    A follower may already have the entry, so it may still be committed.
    Removing the entry breaks Leader Append-Only (a leader never overwrites or deletes entries in its own log).
    The next write would then reuse the same index and term.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    """
    peers.vote("n1", 10)
    peers.elect(all_but("Oslo"))
    write = peers.begin_write("Oslo")
    last = peers.status()["last"]
    if peers.reply_to(write).get("error") != "timeout":
        raise Wrong("n3 should have returned the error `timeout` after about two seconds.")
    if peers.status()["last"] < last:
        raise Wrong("n3 removed the entry from its log.")


def refuses_only_what_is_not_done(peers: RaftPeers) -> None:
    """A leader that steps down does not tell a waiting client that its write had no effect (§5.4.1, §8).

    The next leader may still commit the entry. If the client then retries, the write is applied twice.
    """
    peers.vote("n1", 10)
    term = peers.elect(everything) + 10
    with peers.holding("n1", lambda request: carries(request, "Oslo") and continues(peers["n1"].log, request)):
        reply = peers.begin_write("Oslo")
        peers.wait_until_held("n1")
        peers.tell("n1 received the write and was elected with n2's vote.")
        log = [*terms_of(peers["n1"].log), term]
        peers.replicate("n1", term, log, start=len(log) - 1)
    peers.replicate("n1", term, log, start=len(log), committed=len(log))
    if reply.result().get("error") in NOTHING_DONE:
        raise Wrong(f"The write was committed, but the client was told that nothing was done:\n{show(reply.result())}")
    if any(carries(request, "Oslo") for request in peers.forwarded):
        raise Wrong("The write was committed, but n3 also forwarded it to n1, which would apply it a second time.")
