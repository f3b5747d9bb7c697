"""Rules for log replication: how a leader sends entries, and which ones a follower accepts."""

import time

from course.checker.cluster import NOTHING_DONE, put
from course.checker.gaps import PausingPeers
from course.checker.peers import KEY, carries, everything
from course.checker.raft_peers import LONG_LOG, RaftPeers, heartbeat, is_append, terms_of, value_of, vote
from course.checker.story import Interrupted, Wrong, setup, show, show_log, the_point

MESSAGES_PER_S_MAX = 40  # to a follower, while the leader has nothing new for it
HEARTBEATS_S = 0.25  # long enough for a write and two heartbeats

# --- the follower ---------------------------------------------------------------------------------------------------


def follows(peers: RaftPeers) -> None:
    """A follower adopts the leader's term, records who the leader is, and appends its entries (§5.1, §5.3).

    Unless followers store the leader's entries, no write can reach a majority.
    """
    with the_point():
        peers.replicate("n1", 10, [10, 10])
        peers.replicate("n1", 10, [10, 10, 10], start=2)
    status = peers.undisturbed(peers.status())
    if (status["leader"], status["term"]) != ("n1", 10):
        raise Wrong(f"n3 should have reported leader n1 and term 10, not {status['leader']} and {status['term']}.")
    peers.expect_log("n1", 10, [10, 10, 10], "It had accepted these entries.")


def refuses_an_old_leader(peers: RaftPeers) -> None:
    """A node rejects a message with a stale term, and replies with the current term (§5.1).

    An old leader doesn't know what its successor has committed, so it could overwrite committed entries.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.replicate("n1", 10, [10])
    peers.tell("A partition cut off n1, and n2 was elected.")
    peers.replicate("n2", 20, [10, 20], start=1)
    peers.tell(
        "n2 and n3 formed a majority, so n2 acknowledged entry 2. Then n1 came back, still acting as the leader."
    )
    reply = peers.append("n1", 10, [10, 10], start=1)
    if reply["matches"]:
        raise Wrong("n3 was in term 20, but accepted entries from the leader of term 10.")
    if reply["term"] != 20:
        raise Wrong(
            f"n3 had reached term 20, but replied with term {reply['term']}, so n1 could not learn the current term."
        )
    if peers.undisturbed(peers.status())["leader"] != "n2":
        raise Wrong("n3 rejected n1's message, but stopped reporting n2 as its leader.")
    peers.expect_log("n2", 20, [10, 20], "It rejected n1's message, but still changed its log.")


def leaves_no_gap(peers: RaftPeers) -> None:
    """A follower rejects an `append` if it does not have the entry just before the new ones (§5.3).

    This is the first half of the consistency check. Without it, new entries would land at the wrong index, and the
    leader would believe that the follower has all the earlier ones.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    """
    peers.replicate("n1", 10, [10])
    peers.tell("The message carrying entry 2 was lost.")
    for end in (3, 2):  # with entries, and a heartbeat
        if peers.append("n1", 10, [10, 10, 10], start=2, end=end)["matches"]:
            raise Wrong("n3 accepted the `append`, although it did not have entry 2.")
    peers.expect_log("n1", 10, [10], "It had rejected the later entries.")


def tells_its_length(peers: RaftPeers) -> None:
    """A follower that rejects an `append` reports the length of its own log (§5.3).

    The length lets the leader back up to the end of the follower's log in one step. Without it, the leader needs a
    round trip for every missing entry.
    """
    peers.replicate("n1", 10, [10, 10])
    if (length := peers.append("n1", 10, [10] * 5, start=4)["length"]) != 2:
        raise Wrong(f"n3 had 2 entries, but replied with `length` {length}.")


def compares_the_entry_before(peers: RaftPeers) -> None:
    """A follower rejects an `append` if the term of the entry just before the new ones is not `term_before` (§5.3).

    This is the second half of the consistency check. Without it, the two logs would differ at that index forever, and
    the nodes would apply different writes.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    It can also break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.preload([10, 15])
    for term, log in ((20, [10, 20, 20]), (30, [10, 10, 30])):  # its entry 2 is of a later term, and of an earlier one
        peers.tell(f"Suppose n2 became the leader of term {term} with the log {show_log(log)}.")
        for end in (2, 3):  # a heartbeat, and with entries
            if peers.append("n2", term, log, start=2, end=end)["matches"]:
                raise Wrong("n3 accepted the `append`, although its own entry 2 was from term 15.")
        if peers.append("n2", term, log, start=3)["matches"]:
            raise Wrong("n3 rejected the `append`, but stored its entry anyway.")


def replaces_what_conflicts(peers: RaftPeers) -> None:
    """If an entry conflicts with the leader's (same index, different term), a follower truncates from there (§5.3).

    The conflicting entry and everything after it are left over from a former leader, and were never committed. For
    example, a follower with [10 10 10 10] that receives [10 20] must end up with [10 20]. If it keeps the old entries,
    it may apply writes that the other nodes never apply.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    It can also break State Machine Safety (no two nodes apply different entries at the same index).
    """
    peers.replicate("n1", 10, [10, 10, 10, 10])
    peers.tell("n1 went silent. n2, which had only the first entry, was elected.")
    with the_point():
        peers.replicate("n2", 20, [10, 20])
    peers.expect_log("n2", 20, [10, 20], "n3 accepted, so n2 now believes that their logs match.")
    peers.tell("Suppose n1 became the leader again and resent its old entry 2.")
    with the_point():
        peers.replicate("n1", 30, [10, 10])
    peers.expect_log("n1", 30, [10, 10], "Entry 2 conflicted, even though the leader's entry had the lower term.")
    peers.tell("Suppose n2 became the leader again, and a client sent it the same command as in n3's entry 2.")
    same = {**peers.entries([10, 10])[1], "term": 40}
    peers.send({**peers.append_request("n2", 40, [10, 40], start=1), "entries": [same]})
    peers.expect_log("n2", 40, [10, 40], "Entry 2 had the same command but a different term, so it conflicted.")


def keeps_what_does_not_conflict(peers: RaftPeers) -> None:
    """A follower truncates only on a conflict and never adds an entry twice, even if a message is late (§5.3, §5.5).

    The leader has already counted the follower's copies, and may have acknowledged those writes to clients. If a late
    message truncates the log, a committed entry may no longer be on a majority.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    log = [10, 10, 10]
    peers.replicate("n1", 10, log)
    peers.tell("n1 and n3 formed a majority, so n1 acknowledged all three writes.")
    for end in (1, 2):  # a heartbeat, and with entries
        peers.tell("An older message from n1 arrived after a delay in the network.")
        peers.append("n1", 10, log, start=1, end=end)
        peers.expect_log("n1", 10, log, "n1 was counting on n3's copies of all three writes.")
    peers.tell("n1 missed a reply, so it resent some entries along with a new one.")
    peers.replicate("n1", 10, [*log, 10], start=1)
    peers.expect_log("n1", 10, [*log, 10], "Only the last entry in that message was new.")


def takes_writes_only_from_the_leader(peers: RaftPeers) -> None:
    """Only the leader appends a client's write directly to its log (§5.1, §5.3).

    If a follower creates an entry, the leader may create a different one with the same index and term. The consistency
    check would never notice the difference.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    """
    peers.replicate("n1", 10, [10])
    peers.tell("A node mistook n3 for the leader and forwarded a client's write to it.")
    reply = peers.reply_to(peers.begin(put(KEY, "Oslo", forward=False)))
    if peers.status()["last"] != 1:
        raise Wrong("n3 appended the write to its log, although it was not the leader.")
    if reply.get("error") not in NOTHING_DONE:
        raise Wrong("n3 should have returned the error `not_leader`, which tells the client that nothing was done.")


def forgets_its_leader_in_a_new_term(peers: RaftPeers) -> None:
    """A node that enters a new term has no known leader until it hears from the leader of that term (§5.1).

    A node that remembers the old leader would forward its clients' writes to the wrong place.
    """
    peers.replicate("n1", 10, [])
    peers.vote("n2", 20)
    if peers.status()["leader"] == "n1":
        raise Wrong("n3 was in term 20, but still reported n1, the leader of term 10, as its leader.")
    peers.replicate("n2", 30, [])
    term = peers.candidacy(31)["term"]
    if peers.status()["leader"] == "n2":
        raise Wrong(f"n3 was in term {term}, but still reported n2, the leader of term 30, as its leader.")


# --- the election timer, now that there are leaders and logs --------------------------------------------------------


def waits_while_it_hears_a_leader(peers: RaftPeers) -> None:
    """A follower resets its election timer on every message from the current leader (§5.2).

    An unnecessary election forces a healthy leader to step down, and clients have to wait for a new one.
    """
    peers.expect_no_election(
        lambda: peers.replicate("n1", peers.term, []), "n3 started an election right after hearing from its leader."
    )


def waits_while_its_log_does_not_match(peers: RaftPeers) -> None:
    """A follower records the leader and resets its election timer even if the consistency check fails (§5.2, §5.3).

    A follower that is far behind may reject many messages in a row. If it timed out, it would depose the leader that is
    about to repair its log.
    """

    def send() -> None:
        peers.append("n1", peers.term, [10, 10], start=2)
        if peers.undisturbed(peers.status())["leader"] != "n1":
            raise Wrong("n3 should have reported n1 as its leader, even though their logs did not match yet.")

    peers.expect_no_election(send, "n3 started an election right after hearing from its leader.")


def does_not_wait_for_an_old_leader(peers: RaftPeers) -> None:
    """A message from a leader with a stale term does not reset the election timer (§5.1, §5.2).

    An old leader that never receives the replies keeps sending heartbeats. It can't commit anything, but its heartbeats
    would prevent the next election.
    """
    peers.replicate("n2", 20, [])
    peers.tell("n2 crashed. n1 still believed it was the leader, and none of the replies reached it.")
    peers.expect_election(
        lambda: peers.append("n1", 10, []),
        "n3 stopped hearing from the leader of term 20, but did not start an election.",
    )


def does_not_wait_for_a_stale_candidate(peers: RaftPeers) -> None:
    """Denying a vote because of an outdated log does not reset the election timer, even in a new term (§5.2, §5.4.1).

    A candidate with an outdated log can't win, so it keeps starting elections. If each one resets the timer, the only
    node that can win may never get its turn.
    """

    def send() -> None:
        if peers.send(vote("n2", peers.term + 1))["granted"]:
            peers.note_obstacle("n3 voted for n2, but should have denied the vote because n2's log was behind.")

    peers.replicate("n1", 10, [10])
    peers.tell("n1 crashed.")
    peers.expect_election(
        send, "n3 did not start an election, although it was no longer hearing from a leader or granting votes."
    )


# --- votes, now that there are logs ---------------------------------------------------------------------------------


def keeps_its_vote_under_a_leader(peers: RaftPeers) -> None:
    """A node remembers its vote for the whole term, even after it hears from that term's leader (§5.2).

    A request from another candidate in the same term may arrive late. Granting it could elect a second leader.
    This can break Election Safety (at most one leader per term).
    """
    peers.get_vote("n1", 10)
    peers.replicate("n1", 10, [])
    if peers.vote("n2", 10)["granted"]:
        raise Wrong("n3 voted for both n1 and n2 in term 10.")


def gives_way_to_the_winner(peers: RaftPeers) -> None:
    """A candidate becomes a follower when it hears from a leader in the same term (§5.2).

    The other node has won the election, and is the only one that can commit entries in this term.
    """
    peers.vote("n1", 10)
    term = peers.candidacy(11)["term"]
    peers.tell("n1 started an election in the same term and got n2's vote.")
    with the_point():
        peers.replicate("n1", term, [term])
    if peers.undisturbed(peers.status())["leader"] != "n1":
        raise Wrong("n3 should have reported n1 as its leader.")


def enters_the_term_though_it_refuses(peers: RaftPeers) -> None:
    """A node adopts the higher term in a message even if it rejects the message (§5.1).

    A node that stays in its old term keeps following the old leader, which may already have been replaced.
    """
    peers.replicate("n1", 10, [10])
    with the_point():
        peers.vote("n2", 20)
    if peers.append("n2", 30, [20, 20], start=2)["term"] != 30:
        raise Wrong("n3 received a message with term 30, but did not adopt that term.")


def votes_only_for_complete_logs(peers: RaftPeers) -> None:
    """A candidate's log must be at least as up to date as the voter's: compare last terms, then lengths (§5.4.1).

    This is the election restriction. For example, [10 20] is more up to date than [10 10 10], but less up to date than
    [10 20 20]. The winner's log overwrites all the others, so electing a node that is missing a committed entry would
    erase an acknowledged write. But voters that are stricter than this may never elect anyone.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    own = [10, 20, 20]
    peers.replicate("n1", 20, own)
    peers.tell("n1 and n3 formed a majority, so these entries were committed.")
    for term, past, log, deserves_it in (
        (30, "had been cut off while it led term 10", [10] * 5, False),
        (40, "had only received entry 2 from n1", [10, 20], False),
        (50, "had received entry 3, too", own, True),
        (70, "had accepted one more entry", [*own, 55], True),
        (90, "had a shorter log, from a leader that came later", [10, 75], True),
    ):
        peers.tell(f"Suppose n2 {past}.")
        if peers.vote("n2", term, log)["granted"] != deserves_it:
            deed = "denied its vote to" if deserves_it else "voted for"
            flaw = (
                "It can't rule out that n2 has every committed write" if deserves_it else "n2 lacked committed writes"
            )
            raise Wrong(f"n3 had the log {show_log(own)}, but {deed} a candidate with {show_log(log)}. {flaw}.")


def keeps_its_vote_for_a_better_log(peers: RaftPeers) -> None:
    """A node that denies its vote to one candidate can still vote for another in the same term (§5.2, §5.4.1).

    If a denial used up the vote, a candidate that can't win would block one that can.
    """
    peers.replicate("n1", 10, [10])
    if peers.vote("n2", 20)["granted"]:
        peers.note_obstacle("n3 voted for n2, but should have denied the vote because n2's log was behind.")
    if not peers.vote("n1", 20, [10])["granted"]:
        raise Wrong("n3 had not voted in term 20, so it should have voted for n1.")


def tells_its_true_log(peers: RaftPeers) -> None:
    """A candidate sends voters the length of its log and the term of its last entry (§5.4.1).

    A candidate that overstates either number can win even though it is missing committed entries.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.replicate("n1", 20, [10, 15, 15])
    request = peers.candidacy(21)
    if (request["length"], request["last_term"]) != (3, 15):
        claim = f"`length` {request['length']} and `last_term` {request['last_term']}"
        raise Wrong(f"n3 had the log [10 15 15], but requested votes with {claim}.")


# --- the leader -----------------------------------------------------------------------------------------------------


def sends_heartbeats_and_writes(peers: RaftPeers) -> None:
    """A leader sends heartbeats, and replicates each write to all followers as an entry in its term (§5.2, §5.3).

    Followers that hear nothing elect another leader. The term matters because logs are compared by term: with the wrong
    one, two different entries can look the same.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    """
    peers.vote("n1", 10)
    term = peers.elect(everything, everything)
    with the_point():
        peers.let_it_react("n1")
    peers.begin_write("Oslo")
    for peer in peers.peers.values():
        with the_point():
            peers.wait_for_write(peer.name, "Oslo")
            peers.let_it_react(peer.name)
        if set(terms_of(peer.log)) != {term}:
            raise Wrong(f"Every entry should have term {term}, but {peer.name} had {show_log(terms_of(peer.log))}.")


def repairs_logs_that_diverge(peers: RaftPeers) -> None:
    """A leader backs up until a follower's log matches its own, then sends everything after that (§5.3, Figure 7).

    Until its log is repaired, a follower with missing or conflicting entries can't accept any new ones.
    """
    own = [10, 10, 14, 14, 16]
    peers.preload(own)
    peers.give_log("n1", [5])
    peers.give_log("n2", [10, 10, 12, 12, 12, 13, 13])
    peers.tell("n1 had the log [5], and n2 had [10 10 12 12 12 13 13].")
    peers.elect(everything, everything)
    peers.begin_write("Oslo")
    for peer in peers.peers.values():
        with the_point():
            peers.wait_for_write(peer.name, "Oslo")
        log = peer.log[: len(own)]
        if terms_of(log) != own or not all(
            carries(entry, value_of(n, entry["term"])) for n, entry in enumerate(log, 1)
        ):
            raise Wrong(f"{peer.name} should have received n3's entries {show_log(own)}, but it had {show(log)}.")


def sends_the_end_of_a_long_log(peers: RaftPeers) -> None:
    """A leader keeps sending new entries, however long its log is (§5.3).

    `ENTRIES_MAX` limits the number of entries in one message. If it limits their position in the log, the cluster stops
    accepting writes once the log reaches that length.
    """
    peers.preload(LONG_LOG)
    peers.give_log("n1", LONG_LOG)
    peers.tell("n1 had the same log.")
    # Without a reply, nothing is committed. So a student who is halfway through `snapshots` takes no snapshot here.
    with peers.holding("n1", lambda request: bool(request.get("entries"))):
        peers.elect(everything)
        peers.tell('A client asked n3 to write "Oslo".')
        peers.begin(put(KEY, "Oslo"))
        peers.wait_in_term(lambda: peers["n1"].held, "n3 never sent n1 the entries at the end of its log.")


def waits_for_no_follower(peers: RaftPeers) -> None:
    """A leader calls its followers in parallel, and keeps working when one of them doesn't reply (§5.3).

    One slow follower would stall the whole cluster, even though a majority is healthy.
    """
    peers.vote("n1", 10)
    began_at = time.monotonic()
    peers.elect(everything, everything)
    limit_s = 1.5 * (time.monotonic() - began_at)  # its election timeout, with some room because that is random
    sent = peers["n2"].sent_to_it
    with peers.holding("n1", is_append):
        with peers.holding("n2", is_append):
            peers.expect_parallel_calls("append")
            peers.expect_to_answer()
        peers.reconnect("n2")
        peers.tell("n1's reply never arrived.")
        peers.let_calls_time_out()
        count = len(sent)
        # A leader may wait for that call to time out, but not for so long that n2 starts an election.
        if not peers.poll(lambda: len(sent) > count, limit_s):
            raise Interrupted(
                f"n3 sent n2 nothing for {limit_s:.1f} seconds, longer than its own election timeout. "
                "If it waits for n1, that call must time out sooner."
            )
        peers.begin_write("Oslo")
        with the_point():
            peers.wait_for_write("n2", "Oslo")


def keeps_trying(peers: RaftPeers) -> None:
    """A leader retries after a lost reply or an error until the follower has its entries (§5.3, §5.5).

    Without retries, a single lost message would leave the follower behind forever.
    """
    peers.vote("n1", 10)
    peers.elect(n2=everything)
    peers.begin_write("Oslo")
    with the_point():
        peers.let_it_react("n1")
        peers["n1"].gives_errors = True
        peers.hear(is_append, "n1")
        peers.let_it_react("n1")
        peers["n1"].gives_errors = False
        peers.wait_for_write("n1", "Oslo")


def does_not_flood(peers: RaftPeers) -> None:
    """A leader pauses between heartbeats, and before retrying after an error (§5.2, §5.6).

    A loop that never pauses uses up the CPU time of both the leader and the follower.
    """

    def expect_pauses(reason: str) -> None:
        sent, began = peers["n1"].sent_to_it, time.monotonic()
        count = len(sent) + 8
        if peers.poll(lambda: len(sent) - count > MESSAGES_PER_S_MAX * (time.monotonic() - began), 1.0):
            raise Wrong(f"n3 sent n1 more than {MESSAGES_PER_S_MAX} messages per second, although {reason}.")

    peers.vote("n1", 10)
    peers.elect(everything)
    peers.begin_write("Moss")
    peers.wait_for_write("n1", "Moss")
    expect_pauses("n1 already had every entry")
    peers["n1"].gives_errors = True
    peers.begin_write("Oslo")
    expect_pauses("n1 answered each one with an error")


def steps_down_for_a_follower(peers: RaftPeers) -> None:
    """A leader that sees a higher term in a reply adopts that term and steps down (§5.1).

    If the leader stays in its old term, its clients wait for writes that it can never commit. If it adopts the new term
    without stepping down, it leads a term that another node may have won.
    This can break Election Safety (at most one leader per term).
    """
    peers.vote("n1", 10)
    term = peers.elect(everything, everything)
    peers.tell("n1 and n2 moved on to term 50.")
    peers.peers_term = 50
    sent = peers["n1"].sent_to_it
    count = len(sent) + 10
    with setup():
        peers.wait(lambda: peers.status()["term"] != term or len(sent) > count, "n3 did not send heartbeats.")
    if (now := peers.status()["term"]) < 50:
        raise (Wrong if now == term else Interrupted)(f"n3 received a reply with term 50, but was in term {now}.")
    peers.candidacy(51)
    if led := peers.terms_led() - {term}:
        raise Wrong(f"n3 acted as the leader of term {max(led)}, but it was elected for term {term}.")


def leads_again(peers: RaftPeers) -> None:
    """A leader that has stepped down resumes replication when it wins a later term (§5.2, §5.3).

    The replication threads are started only once. If they exit when the leader steps down, nothing sends heartbeats the
    next time it is elected.
    """
    peers.vote("n1", 10)
    term = peers.elect(everything, everything)
    peers.tell("n1 and n2 moved on to term 50, in which no leader was elected.")
    peers.term = peers.peers_term = 50
    with setup():
        peers.wait(lambda: peers.status()["term"] > term, "n3 received a reply with term 50, but did not adopt it.")
    peers.elect(everything, everything)
    peers.begin_write("Oslo")
    for name in peers.peers:
        with the_point():
            peers.wait_for_write(name, "Oslo")


def survives_a_reply_from_its_last_term(peers: RaftPeers) -> None:
    """A leader does not update `next` from a reply to a request of an earlier term (§5.1).

    Another leader may have shortened the log since then, so `next` would point past its end.
    """
    peers.preload([10] * 6)
    peers.give_log("n1", [10] * 6)
    with peers.holding("n1", is_append):
        term = peers.elect(everything) + 10
        peers.wait_until_held("n1")
        peers.replicate("n2", term, [term])
        peers.give_log("n1", [term])
        peers.give_log("n2", [term])
        peers.elect(n2=everything, voter="n2")
    peers.reconnect("n1")
    peers.hear(is_append, "n1")
    peers.begin_write("Oslo")
    with the_point():
        peers.wait_for_write("n1", "Oslo")


# --- the lock -------------------------------------------------------------------------------------------------------


def follows_under_its_lock(peers: PausingPeers) -> None:
    """A follower checks the leader's term and stores the entries without releasing the lock in between (§5.4.1).

    Otherwise it can vote for a candidate that lacks those entries, and still help the old leader to commit them.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    log: list[int] = []
    while True:
        term = peers.next_round()
        peers.replicate("n1", term, log)
        peers.tell("An `append` from n1 arrived, with one new entry.")
        first = peers.race(peers.append_request("n1", term, [*log, term], len(log)))
        if not peers.pause_a_thread(first.done):
            return
        if peers.race(vote("n2", term + 5, log)).result().get("granted") and first.result().get("matches"):
            raise Wrong(f"n3 accepted entry {len(log) + 1} from n1, but also voted for n2, which didn't have it.")
        first.result()
        log.append(term)


def leads_under_its_lock(peers: PausingPeers) -> None:
    """A leader checks that it leads, and creates an entry or an `append`, without releasing the lock (§5.1, §5.3).

    Otherwise it can step down in between, and then act as the leader of a term that another node has won.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    """
    while True:
        peers.next_round()
        term = peers.elect(everything) + 10
        peers.tell('A client asked n3 to write "Oslo".')
        peers.begin(put(KEY, "Oslo"))
        if not peers.pause_a_thread(limit_s=HEARTBEATS_S):
            return
        peers.race(heartbeat("n2", term, 0, 0)).result()
        peers.let_it_continue()
        if term in peers.terms_led():
            raise Wrong(f"n3 acted as the leader of term {term}, but n2 had won that term.")
        status = peers.status()
        is_uncommitted = status["last"] > status["commit"]  # otherwise a snapshot may cover it, which matches any term
        if is_uncommitted and peers.race(heartbeat("n2", term, status["last"], term)).result().get("matches"):
            raise Wrong(f"n3 created an entry of term {term}, but n2 was the leader of that term.")
