"""Rules for single-server membership changes. "diss." is Ongaro's dissertation, which describes them in chapter 4."""

import time

from course.checker.cluster import ELECTION_S, GrowingCluster, get, put
from course.checker.load import BusyCluster
from course.checker.member_peers import MemberPeers, PeersOfNewNode, add, no_change, remove
from course.checker.peers import KEY, TIMEOUT_S_MAX, TIMEOUT_S_MIN, WAIT_S, all_but, everything, nothing
from course.checker.raft_messages import members_in
from course.checker.raft_peers import continues, is_append, terms_of, vote
from course.checker.story import Interrupted, Wrong, setup, the_point

THREE, FOUR, FIVE = "n1 n2 n3", "n1 n2 n3 n4", "n1 n2 n3 n4 n5"
ADDING_S = 120  # an attempt can fail many times, and each failure costs an election
ARRIVAL_S = 0.15  # by then, the node has begun a client's request
SLOW_FSYNC_S = 0.09  # shorter than any election timeout
JOINS_PER_S_MAX = 400  # ten times as many as the course's program sends

# --- the members follow from the log --------------------------------------------------------------------------------


def takes_the_members_from_its_log(peers: MemberPeers) -> None:
    """The latest `configure` in a node's log takes effect as soon as it is stored, committed or not (§6, diss. §4.1).

    A follower may learn about a commit late, or never. If it waited, its configuration (the member list) could fall two
    changes behind, and it could win an election without a real majority.
    This can break Election Safety (at most one leader per term).
    """
    peers.expect_members(THREE, "The registry listed n4 and n5, but no entry had added them.")
    log = peers.begin_with(FOUR, FIVE, is_committed=False)
    peers.expect_members(FIVE, "The expected configuration was in entry 3.")
    peers.replicate("n1", 10, [*log, 10], start=len(log), committed=len(log) + 1)
    peers.expect_members(FIVE, "The expected configuration was in entry 3.")


def undoes_a_change_that_is_replaced(peers: MemberPeers) -> None:
    """If a `configure` entry is overwritten, the node falls back to the previous configuration (§6, diss. §4.1).

    The node would count majorities in a configuration that no other node uses, and those majorities might not overlap
    with the real ones.
    This can break Election Safety (at most one leader per term).
    It can also break Leader Completeness (every later leader has every committed entry).
    """
    peers.begin_with("n2 n3", is_committed=False)
    peers.replicate("n2", 20, [10, 20], start=1)
    peers.expect_members(THREE, "Entry 2 had been replaced.")
    peers.configure(3, 20, FOUR)
    peers.configure(4, 20, FIVE)
    peers.replicate("n2", 20, [10, 20, 20, 20], start=2, committed=3)
    peers.replicate("n1", 30, [10, 20, 20, 30], start=3)
    peers.expect_members(FOUR, "Entry 4 had been replaced.")


def remembers_the_members(peers: MemberPeers) -> None:
    """After a restart, a node uses the configuration in its log, or the snapshot's if the log has none (§6, §7).

    A node that falls back to the three initial members could win with two votes, which may no longer be a majority.
    This can break Election Safety (at most one leader per term).
    """
    log = peers.begin_with(FOUR, is_committed=False)
    peers.cut_power()
    peers.expect_members(FOUR, "The expected configuration was in entry 2.")
    for _ in range(2):
        peers.replicate("n1", 10, [*log, 10], start=len(log), committed=len(log) + 1)
        log.append(10)
        peers.take_snapshot()
        peers.cut_power()
        peers.expect_members(FOUR, "The expected configuration was in entry 2, which the snapshot covered.")


def keeps_the_members_of_the_base(peers: MemberPeers) -> None:
    """A snapshot stores the configuration as of its base. A later `configure` stays in the log and in effect (§7).

    The later entry can still be replaced, and the node must then fall back to the earlier configuration. If it has lost
    that configuration, it counts majorities among the wrong members.
    This can break Election Safety (at most one leader per term).
    It can also break Leader Completeness (every later leader has every committed entry).
    """
    peers.begin_with(FOUR, FIVE, is_committed=False)
    peers.take_snapshot()
    peers.expect_members(FIVE, "Entry 3 was still in its log.")
    peers.replicate("n2", 20, [10, 10, 20], start=2)
    peers.expect_members(FOUR, "Entry 3 had been replaced.")


def takes_the_members_from_a_snapshot(peers: MemberPeers) -> None:
    """Installing a snapshot replaces the configuration, unless a later `configure` remains in the log (§7).

    A node that keeps the configuration from a discarded entry counts majorities among the wrong members.
    This can break Election Safety (at most one leader per term).
    It can also break Leader Completeness (every later leader has every committed entry).
    """
    peers.configure(5, 10, "n2 n3")
    peers.replicate("n1", 10, [10] * 5, committed=1)
    peers.configure(3, 20, FOUR)
    log = [10, 20, 20, 20, 20]
    peers.install("n2", 20, log[:3])
    peers.expect_members(FOUR, "The expected configuration was in the snapshot, and entry 5 had been discarded.")
    peers.configure(5, 20, FIVE)
    peers.replicate("n2", 20, log, start=3, committed=3)
    peers.install("n2", 20, log[:4])
    peers.expect_members(FIVE, "Entry 5 came after the snapshot, so it was still in effect.")


# --- majorities -----------------------------------------------------------------------------------------------------


def needs_the_votes_of_most_members(peers: MemberPeers) -> None:
    """A candidate asks all members and needs votes from more than half. Non-members' votes don't count (§5.2, §6).

    Two out of four is not a majority. If two votes were enough, the other two members could elect a second leader.
    This can break Election Safety (at most one leader per term).
    """
    peers.begin_with(FOUR, is_committed=False)
    peers.expect_defeat(["n1", "n5"], "only two of the four members voted for it")
    with the_point():
        peers.elect_by("n1 n4")


def commits_with_most_members(peers: MemberPeers) -> None:
    """A leader replicates to all members, and commits an entry once more than half of them have it (§5.3, §6).

    Two out of four is not a majority. After the next membership change, a majority might include neither of those two
    nodes, and the write could be lost.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.begin_with(FOUR)
    peers.lead_with("n1 n4")
    peers.hear(all_but("Oslo"), "n4")
    _expect_no_commit_with(peers, "n1", "only two of the four members had the write")


def _expect_no_commit_with(peers: MemberPeers, name: str, reason: str) -> None:
    length = peers.status()["last"]
    peers.begin_write("Oslo")
    peers.poll(lambda: peers[name].number_of("Oslo"), 2 * ARRIVAL_S)  # a leader need not send it to a removed node
    peers.pause(ARRIVAL_S)
    peers.expect_committed_at_most(length, reason)


def heeds_nodes_that_it_does_not_know(peers: MemberPeers) -> None:
    """A node votes for an up-to-date candidate or follows a leader even from outside its configuration (diss. §4.1).

    The node may be missing the entry that added the sender. If it ignored the sender, it would never receive that
    entry, and the election might fail without its vote.
    """
    peers.replicate("n1", 10, [10])
    peers.configure(2, 10, FOUR)
    peers.tell("n1 added n4 in entry 2, which n3 did not receive. Then n1 crashed.")
    with the_point():
        if not peers.vote("n4", 20, [10, 10])["granted"]:
            raise Wrong("n3 should have voted for n4, whose log was more up to date than its own.")
        peers.replicate("n4", 20, [10, 10, 20], start=1)


# --- the leader changes the members ---------------------------------------------------------------------------------


def changes_members_only_as_leader(peers: MemberPeers) -> None:
    """Only the leader appends a `configure`, and it checks that it still leads after waiting (§5.1, diss. §4.1).

    If a follower creates an entry, the leader may create a different one with the same index and term.
    This can break Log Matching (if two logs have the same term at an index, they are identical up to that index).
    """
    peers.begin_with()
    peers.tell("A node mistook n3 for the leader and forwarded requests to it.")
    for request in (add("n2"), remove("n2")):
        peers.expect_no_change({**request, "forward": False}, "it was not the leader")
    peers.lead_with("n1 n2")
    log = [*terms_of(peers["n1"].log), peers.term + 10]
    with peers.holding("n4", lambda request: is_append(request) and continues(peers["n4"].log, request)):
        peers.hear(everything, "n4")
        reply = peers.begin_change(add("n4"))
        peers.wait_until_held("n4")
        peers.hear(nothing)
        peers.tell("A slow fsync kept n3 busy, so it handled the next two messages in a row.")
        peers.disk.slow_down(SLOW_FSYNC_S)
        peers.begin(put(KEY, "Oslo"))
        peers.pause(SLOW_FSYNC_S / 3)
    peers.pause(SLOW_FSYNC_S / 3)
    peers.replicate("n1", log[-1], log, start=len(log) - 1, committed=len(log))
    peers.poll(reply.done, SLOW_FSYNC_S)
    if "n4" in peers.members():
        raise Wrong("n3 added n4, although it had stopped leading while it waited for n4 to catch up.")


def removes_a_dead_member(peers: MemberPeers) -> None:
    """A `configure` commits with a majority of the new configuration. Repeating a change succeeds (diss. §4.1).

    If a dead member can't be removed, it counts towards the cluster's size forever, and one more failure could stop the
    cluster.
    """
    peers.begin_with(FOUR)
    peers.lead_with("n1 n2")
    peers.tell("n2 and n4 were now down.")
    peers.hear(nothing, "n2")
    with the_point():
        peers.change(remove("n4"), THREE)
    for request in (remove("n4"), add("n2"), add("n3")):
        if members_in(peers.decision_on(request)) != THREE.split():
            raise Wrong(
                "There was nothing to change, so n3 should have replied `ok` and listed the three members, once each."
            )


def does_not_count_a_removed_node(peers: MemberPeers) -> None:
    """A leader counts only current members towards a majority, even if others accept its entries (§6, diss. §4.1).

    The members that don't have the write form a majority, so they could elect a leader that is missing it.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.begin_with(FOUR)
    peers.lead_with("n1 n4")
    peers.change(remove("n4"), THREE)
    peers.hear(all_but("Oslo"), "n1")
    _expect_no_commit_with(peers, "n4", "no other member had the write")


def adds_a_node_once_it_has_caught_up(peers: MemberPeers) -> None:
    """A leader replicates its log to a new node first, and adds the node only once it catches up (§6, diss. §4.2.1).

    A majority of four members is three. With n2 down, no write could be committed until n4 had copied the whole log.
    """
    peers.begin_with()
    peers.give_log("n4", [])
    peers.tell("n2 was down, and n4 had an empty log.")
    peers.lead_with("n1")
    peers.take_snapshot()
    peers.expect_busy(add("n4"), "n4 had never replied")
    peers.hear(lambda request: "snapshot" not in request and not continues([], request), "n4")
    peers.expect_busy(add("n4"), "n4's log was still empty")
    peers.hear(everything, "n4")
    with the_point():
        peers.change(add("n4"), FOUR)
    peers.do(put(KEY, "Oslo"))
    peers.change(remove("n4"), THREE)
    peers.pause(ARRIVAL_S)
    peers.tell("n4 had received every entry, and then crashed.")
    peers.hear(nothing, "n4")
    peers.pause(TIMEOUT_S_MAX)
    peers.expect_busy(add("n4"), "n4 had stopped replying")


def changes_one_at_a_time(peers: MemberPeers) -> None:
    """A leader does not start a membership change until the previous one is committed (diss. §4.1).

    Configurations that differ by two members can have majorities that don't overlap, and each could elect a leader.
    This can break Election Safety (at most one leader per term).
    """
    peers.begin_with(FOUR)
    peers.lead_with("n1 n2")
    peers.hear(no_change, "n1", "n2")
    removal, reason = peers.begin_stored_change(remove("n4")), "the removal of n4 was not yet committed"
    peers.expect_no_change(remove("n2"), reason)
    peers.reply_to(removal)
    peers.expect_busy(remove("n2"), reason)
    if peers.reply_to(peers.begin_change(remove("n4"))).get("ok"):
        raise Wrong("n3 acknowledged the removal of n4 before it was committed.")
    peers.hear(everything, "n1")
    peers.change(remove("n2"), "n1 n3")


def decides_after_it_has_waited(peers: MemberPeers) -> None:
    """A leader checks the configuration after waiting for a new node to catch up, not before (diss. §4.1, §4.2.1).

    Another change may have started during the wait. The leader would undo that change or run two at the same time, so
    the old and new majorities might not overlap.
    This can break Election Safety (at most one leader per term).
    """
    peers.begin_with()
    peers.lead_with("n1 n2")
    replies = [peers.begin_change(add("n4"))]
    peers.pause(ARRIVAL_S)
    replies.append(peers.begin_change(remove("n2")))
    is_removed = peers.poll(lambda: "n2" not in peers.members(), ARRIVAL_S)
    peers.hear(everything, "n4")
    for reply in replies:
        peers.reply_to(reply)
    if is_removed and "n2" in peers.members():
        raise Wrong("n3 removed n2, but made it a member again when adding n4.")
    peers.hear(no_change, "n1", "n2", "n4")
    before = peers.status()
    replies = [peers.begin_change(add("n5")) for _ in range(2)]
    peers.pause(ARRIVAL_S)
    peers.hear(everything, "n5")
    for reply in replies:
        peers.reply_to(reply)
    if peers.entries_added_since(before) > max(0, peers.status()["commit"] - before["last"]) + 1:
        raise Wrong("n3 appended a second membership change before the first was committed.")


def commits_its_noop_before_a_change(peers: MemberPeers) -> None:
    """A new leader commits an entry from its own term before any membership change (the correction to diss. §4.1).

    The previous leader may have left an uncommitted change behind. Here, n1 and n4 are a majority of the configuration
    that only n1 has, while n2 and n3 would be a majority of n3's new one. Each pair could act without the other.
    This can break Election Safety (at most one leader per term).
    It can also break Leader Completeness (every later leader has every committed entry).
    """
    peers.begin_with(FOUR)
    peers.tell("n1 stored an entry that removed n2, but was cut off before it could send it.")
    peers.elect_by("n2 n4", nothing)
    peers.hear(everything, "n2")
    peers.let_it_react("n2")
    peers.expect_busy(remove("n1"), "only two of the four members had its `noop`")


def keeps_a_cluster_that_works(peers: MemberPeers) -> None:
    """A leader rejects a change that would leave it unable to commit, such as removing the last member (diss. §4.1).

    The cluster would be stuck forever, because repairing the configuration also requires a commit.
    """
    peers.begin_with("n1 n3")
    peers.lead_with("n1")
    for name in ("n1", "n3"):
        reply = peers.decision_on(remove(name))
        if reply.get("error") != "bad_request" and not (reply.get("ok") and peers.members()):
            raise Wrong("Fewer than two members would remain, so n3 should have returned the error `bad_request`.")
    if "n1" not in peers.members():
        peers.tell("n1 was shut down.")
        peers.hear(nothing)
    if not peers.reply_to(peers.begin(put(KEY, "Oslo"))).get("ok"):
        raise Wrong("n3 could no longer commit a write, so it should have rejected the change with `bad_request`.")


# --- removed nodes --------------------------------------------------------------------------------------------------


def leads_until_its_removal_is_committed(peers: MemberPeers) -> None:
    """A leader that removes itself stops counting itself, and steps down once the change commits (§6, diss. §4.2.2).

    If the leader never steps down, its heartbeats keep the remaining members from electing a new one. If it counts its
    own copy, it commits entries that are not on a majority of those members.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.begin_with()
    began_at = time.monotonic()
    peers.lead_with("n1 n2")
    length, cut_at = peers.status()["last"], time.monotonic()
    peers.hear(no_change, "n2")
    reply = peers.begin_stored_change(remove("n3"))
    peers.wait_in_term(lambda: len(peers["n1"].log) > length, "n3 did not send n1 the entry that removed n3.")
    peers.pause(ARRIVAL_S)
    peers.expect_committed_at_most(length, "only one of the two members, n1 and n2, had the last entry")
    is_brief = time.monotonic() - cut_at < (cut_at - began_at) / 4  # for its election timeout, and so for check-quorum
    if is_brief and peers.status()["role"] != "leader":
        raise Wrong("n3 stepped down before its removal was committed.")
    peers.hear(everything, "n2")
    if not peers.reply_to(reply).get("ok"):
        is_open = reply.result().get("error") == "timeout" and peers.undisturbed(peers.status())["commit"] == length
        raise (Interrupted if is_open else Wrong)(
            "n1 and n2 were accepting entries, so n3 should have committed the change and replied with `ok`."
        )
    peers.wait(lambda: peers.status()["role"] != "leader", "n3 did not step down after its removal was committed.")
    peers.expect_no_candidacy("it knew that its removal was committed")


def campaigns_until_its_removal_is_committed(peers: MemberPeers) -> None:
    """A node whose removal is uncommitted still starts elections, but does not count its own vote (diss. §4.2.2).

    The node may be the only one that can win: members without the entry may need its vote, which it denies because
    their logs are behind. But if it counted its own vote, it could win without a majority of the members.
    This can break Election Safety (at most one leader per term).
    """
    peers.begin_with(FOUR, "n1 n2 n4", is_committed=False)
    peers.tell("n1 crashed. Only n3 had received entry 3.")
    for name in ("n2", "n4"):
        peers.give_log(name, [10, 10])
    with the_point():
        peers.expect_defeat(["n2"], "only one of the members n1, n2 and n4 voted for it")
    peers.lead_with("n2 n4")


def ignores_a_removed_candidate(peers: MemberPeers) -> None:
    """A non-member with an outdated log can't depose the leader by requesting votes (§6).

    A node that doesn't know it was removed gets no heartbeats, so it keeps starting elections. Each one would force the
    leader to step down.
    """
    log = peers.begin_with("n1 n3")
    for role in ("follower", "leader"):
        term = peers.term
        if peers.send(vote("n2", term + 50, log[:1]))["granted"] or peers.status()["term"] >= term + 50:
            raise Wrong(f"n3 was a {role} in term {term}, but adopted the term of n2, which was not a member.")
        peers.term = term
        if role == "follower":
            peers.lead_with("n1")


def heeds_any_term_without_a_leader(peers: MemberPeers) -> None:
    """A node with no known leader adopts a higher term from any candidate, even a non-member (§5.1, §6).

    n1 votes for the non-member in each new term. n3 could win, but its requests would always carry a stale term.
    """
    log = peers.begin_with("n1 n3", is_committed=False)
    term = peers.candidacy(11)["term"]
    with the_point():
        peers.vote("n2", term + 50, log[:1])


# --- new nodes ------------------------------------------------------------------------------------------------------


def waits_until_it_is_a_member(peers: PeersOfNewNode) -> None:
    """A new node follows and votes right away, but starts no election until its log makes it a member (diss. §4.1).

    If a new node started elections while waiting, its growing term would depose the leader that adds it. It still has
    to follow and vote, because the others may already count it as a member.
    """
    peers.expect_members(THREE, "No entry had added n4.")
    peers.expect_no_candidacy("it was not a member")
    with the_point():
        peers.replicate("n1", 10, [10], committed=1)
        peers.configure(2, 10, FOUR)
        peers.tell("n1 added n4 in entry 2, which n4 did not receive. Then n1 crashed.")
        if not peers.vote("n2", 20, [10, 10])["granted"]:
            raise Wrong("n4 should have voted for n2, which needed three of the four votes.")
        peers.replicate("n2", 20, [10, 10], start=1)
    peers.lead_with("n2 n3")


def remembers_that_it_has_joined(peers: PeersOfNewNode) -> None:
    """A new node asks the others in turn, pauses between attempts, and stops once it is added (diss. §4.4).

    If a power failure makes it forget that it has joined, it adds itself again after it was removed.
    """
    peers.join_reply = {"ok": False, "error": "no_leader", "message": "Try again."}
    if peers.poll(lambda: len(peers.asked) > JOINS_PER_S_MAX, 1.0):
        raise Wrong(f"n4 sent more than {JOINS_PER_S_MAX} requests in one second. It should pause between attempts.")
    if not peers.poll(lambda: len(set(peers.asked)) != 1, WAIT_S):
        raise Wrong(f"n4 only ever asked {peers.asked[0]}, which knew no leader. It should try the other nodes too.")
    peers.begin_with(FOUR)
    peers.join_reply, count = {"ok": True, "members": FOUR.split()}, len(peers.asked)
    peers.poll(lambda: len(peers.asked) > count, TIMEOUT_S_MAX)
    peers.pause(1.0)
    count = len(peers.asked)
    peers.cut_power()
    if peers.poll(lambda: len(peers.asked) > count, 1.0):
        raise Wrong("n4 had been added, but asked again after the power failure. Does it sync the directory?")


def joins_through_the_registry(cluster: GrowingCluster) -> None:
    """A new node finds the cluster through the registry, retries until it is added, and gets the existing keys (§6).

    Joining makes it possible to replace any machine while the cluster keeps running.
    """
    cluster.do(cluster.leader()[0], put(KEY, "Oslo"))
    cluster.do(cluster.leader()[0], {"op": "snapshot"})
    cluster.kill("n1", "n2", "n3")
    cluster.add("n4", "n5")
    cluster.pause(TIMEOUT_S_MAX)
    cluster.start("n2", "n3")
    cluster.expect_members("n4", FIVE.split())
    for name in ("n1", "n2"):
        cluster.do("n5", remove(name), ELECTION_S)
    cluster.expect_members("n4", ["n3", "n4", "n5"])
    cluster.kill("n2", "n3")
    cluster.leader(["n4", "n5"])
    cluster.do("n4", put("town", "Moss"))
    cluster.expect("n5", get(KEY), {"value": "Oslo"})


def stays_outside_once_removed(cluster: GrowingCluster) -> None:
    """Once a node has joined, it never asks to join again, even after a restart (diss. §4.4).

    A node that keeps rejoining could never be removed permanently.
    """
    cluster.leader()
    with setup():
        cluster.add("n4")
        cluster.expect_members("n1", FOUR.split())
    cluster.pause(TIMEOUT_S_MAX)
    cluster.do("n1", remove("n4"), ELECTION_S)
    for restarts in (False, True):
        if restarts:
            cluster.kill("n4")
            cluster.start("n4")
        cluster.pause(TIMEOUT_S_MAX)
        cluster.expect_members("n1", THREE.split(), settle_s=0)


def can_be_added_again(cluster: GrowingCluster) -> None:
    """A node that doesn't know it was removed can be added again, although its term has run ahead (§5.1, §6).

    The node rejects every request with a lower term. So the leader must adopt that term and step down, and the client
    must retry at the next leader.
    """
    cluster.leader()
    cluster.kill("n1")
    cluster.do("n2", remove("n1"), ELECTION_S)
    cluster.kill("n2", "n3")
    cluster.start("n1", "n2", "n3")
    cluster.story.tell("n1 still thought it was a member and started elections.")
    terms = []
    for _ in range(2):
        cluster.pause(TIMEOUT_S_MAX)
        terms.append((cluster.ask("n1", {"op": "status"}) or {}).get("term", 0))
    if terms[1] - terms[0] > 2 + TIMEOUT_S_MAX / TIMEOUT_S_MIN:
        raise Wrong(f"n1 should wait at least {TIMEOUT_S_MIN} seconds between elections, even if it is ignored.")
    if not cluster.poll(lambda: (cluster.ask_patiently("n2", add("n1")) or {}).get("ok"), ADDING_S):
        raise Wrong(
            f"All three nodes were running and connected, but a client tried to add n1 for {ADDING_S} seconds in vain. "
            "See the rules for removed nodes in docs/course/messages.md."
        )


def does_not_answer_for_another_node(cluster: GrowingCluster) -> None:
    """A new node that reuses a dead member's address does not count as that member (§5.3, §6).

    For a while, the registry lists both nodes at that address. The leader would count a copy that the real member
    doesn't have when it comes back.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    leader, others = cluster.leader()
    cluster.do(leader, put(KEY, "Oslo"))
    cluster.kill(*others)
    cluster.story.tell(f"n4 was given {others[0]}'s old address.")
    cluster.addresses["n4"] = cluster.addresses[others[0]]
    with setup():
        cluster.start("n4")
    if (cluster.ask(leader, put(KEY, "Moss")) or {}).get("ok"):
        raise Wrong(f"{leader} was the only member running, but acknowledged a write.")


def ignores_an_error_from_a_voter(peers: MemberPeers) -> None:
    """A candidate ignores a reply that isn't `ok`, which has neither a term nor a vote (§5.2)."""
    peers.begin_with()
    peers.tell("A new node had taken over n2's address, so every request to n2 got an error.")
    peers["n2"].gives_errors = True
    peers.expect_defeat(["n2"], "no other node voted for it")


# --- changes keep working -------------------------------------------------------------------------------------------


def takes_changes_when_it_leads_again(peers: MemberPeers) -> None:
    """A leader uses only its log to decide whether a change is pending, even after it is re-elected (diss. §4.1).

    Another leader may have replaced or committed the change in the meantime. A flag left over from the earlier term
    would make the node return `busy` forever.
    """
    peers.begin_with(FOUR, FIVE)
    peers.lead_with("n1 n2")
    for name, is_replaced in (("n5", True), ("n4", False)):
        peers.hear(no_change, "n1", "n2")
        log, term = terms_of(peers["n1"].log), peers.term + 10
        reply = peers.begin_stored_change(remove(name))
        peers.hear(nothing)
        peers.tell(f"n1 {'missed' if is_replaced else 'received'} that entry and was elected.")
        log += [term] if is_replaced else [peers.term, term]
        for other in peers.peers:
            peers.give_log(other, log)
        peers.replicate("n1", term, log, start=len(log) - 1, committed=len(log))
        peers.reply_to(reply)
        peers.lead_with("n1 n2")
        with the_point():
            peers.change(*((remove("n5"), FOUR) if is_replaced else (remove("n2"), "n1 n3")))


def changes_members_under_steady_load(cluster: BusyCluster) -> None:
    """A leader removes and adds members while clients keep writing (§6, diss. §4.2.1).

    A busy leader always has an uncommitted entry, and its followers are always slightly behind. A change that waits for
    the whole log to be committed or replicated would wait forever.
    """
    with setup():
        cluster.do_without(cluster.begin_load()[0])
    leader, (other, _) = cluster.leader()
    cluster.paced_by = other  # so that even a slow program can bring it up to date
    for request in (remove(other), add(other)):
        cluster.expect_answer(leader, request)
    cluster.expect_all_to_catch_up()
