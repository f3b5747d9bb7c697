"""Rules for a node that keeps working during an fsync. They belong to the stage `speed`.

A node that holds its lock during every fsync satisfies all of them. Most scenarios end with a power failure, and
require only the entries that the node acknowledged to survive.
"""

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from course.checker.cluster import put
from course.checker.peers import KEY, everything, nothing
from course.checker.raft_peers import RaftPeersAndDisk
from course.checker.story import CLIENT, Exchange, Interrupted, Message, Wrong, setup

GAP_S = 0.05  # between two requests
SLOW_S = 0.09  # an fsync that outlasts that gap, but no election timeout
VERY_SLOW_S = 4.0  # one that outlasts an election
EARLY_REPLY_S = 0.5  # the check waits this long for a reply that should not come


def _lead(peers: RaftPeersAndDisk) -> None:
    peers.vote("n1", 10)
    peers.elect(everything)
    peers.do(put(KEY, "Bern"))


def _hang(peers: RaftPeersAndDisk) -> None:
    peers.tell("n3's disk hung, so its next fsync would never return.")
    peers.disk.plan("hangs")


def _slow_down_and_hang(peers: RaftPeersAndDisk) -> None:
    peers.tell(f"n3's next fsync was set to take {SLOW_S} seconds, and the one after that to hang.")
    peers.disk.slow_down(SLOW_S)
    peers.disk.plan("hangs", spared=1)


def _begin_write(peers: RaftPeersAndDisk, value: str) -> Future[Message]:
    """Unlike `peers.begin_write`, this needs no `status`, which may wait for the disk."""
    peers.story.tell(f'A client asked n3 to write "{value}".', Exchange(CLIENT, peers.node, put(KEY, value)))
    write = peers.begin(put(KEY, value))
    peers.pause(GAP_S)
    return write


def _expect_durable_writes(peers: RaftPeersAndDisk, *values: str) -> None:
    """Only n1 follows the node, so the node must keep each of these writes that it acknowledges."""
    writes = {value: _begin_write(peers, value) for value in values}
    peers.pause(EARLY_REPLY_S)
    acknowledged = [value for value, write in writes.items() if write.done() and peers.reply_to(write).get("ok")]
    peers.hear(nothing)
    peers.cut_power()
    last = peers.status()["last"]
    for value in acknowledged:
        if (number := peers["n1"].number_of(value)) and number > last:
            raise Wrong(
                f'n3 acknowledged "{value}" (entry {number}), but its log had length {last} after the power failure. '
                "It counted its own copy before an fsync had made it durable, so only n1 still had the entry."
            )


def _expect_durable_appends(peers: RaftPeersAndDisk, leader: str, log: list[int], *parts: tuple[int, int]) -> None:
    """Send these parts of a leader's log without waiting for replies. The node must keep what it acknowledges."""
    term, replies = log[-1], []
    with ThreadPoolExecutor(len(parts)) as pool:
        for start, end in parts:
            replies.append((end, pool.submit(peers.offer, peers.append_request(leader, term, log, start, end))))
            peers.pause(GAP_S)
        peers.settle(lambda: False, EARLY_REPLY_S)
        peers.end(peers.node)
    peers.cut_power()
    confirmed = max((end for end, reply in replies if (reply.result() or {}).get("matches")), default=0)
    if confirmed and not peers.append(leader, term + 10, log[:confirmed], start=confirmed)["matches"]:
        raise Wrong(
            f"n3 acknowledged entry {confirmed} of term {term} before an fsync had made it durable, then lost it."
        )


def confirms_no_repeat_before_its_fsync(peers: RaftPeersAndDisk) -> None:
    """A follower acknowledges only synced entries, even for a duplicate `append` or a heartbeat (§5.3, Figure 2).

    To the leader, `matches` means that the follower's log is on disk up to the end of that message. If it isn't, a
    power failure can erase a copy that a commit depends on.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.replicate("n1", 10, [10])
    _hang(peers)
    _expect_durable_appends(peers, "n1", [10, 10], (1, 2), (1, 2), (2, 2))


def confirms_only_what_its_fsync_covered(peers: RaftPeersAndDisk) -> None:
    """A follower acknowledges only the entries that it had written before its fsync started (§5.3, Figure 2).

    An entry that arrives during an fsync is not durable until the next one. If it counts towards a commit before then,
    a power failure can leave it without a majority.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.replicate("n1", 10, [10])
    _slow_down_and_hang(peers)
    _expect_durable_appends(peers, "n1", [10, 10, 10], (1, 2), (2, 3))


def syncs_entries_that_replace_others(peers: RaftPeersAndDisk) -> None:
    """A follower syncs entries that replace others, even if the old log was synced past that index (§5.3, Figure 2).

    A power failure would bring back the old entries, although the leader is relying on the new ones.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    peers.replicate("n1", 10, [10, 10, 10])
    peers.replicate("n2", 20, [10], start=1)
    _hang(peers)
    _expect_durable_appends(peers, "n2", [10, 20], (1, 2))


def commits_when_its_fsync_returns(peers: RaftPeersAndDisk) -> None:
    """A leader syncs each new entry, then commits it without waiting for another reply (§5.3).

    With one follower down, a majority has to include the leader's own disk, which may be the last to finish.
    """
    peers.vote("n1", 10)
    peers.elect(lambda _: not peers["n1"].number_of("Oslo"))
    with setup():
        peers.wait_in_term(lambda: peers.status()["commit"], "n3 did not commit its `noop`.")
    peers.tell(f"n2 was down, and n1 would go silent after the next write. n3's fsync was slowed to {SLOW_S} seconds.")
    peers.disk.slow_down(SLOW_S)
    write = _begin_write(peers, "Oslo")
    peers.wait_for_write("n1", "Oslo")
    if peers.reply_to(write).get("ok"):
        return
    if peers.disk.is_planned("slow"):
        raise Wrong("n3 never called fsync for the write. Is the syncing thread started, and does the write wake it?")
    raise Wrong("The write was on two disks, but n3 did not acknowledge it. Does it try to commit after its fsync?")


def counts_itself_after_its_fsync(peers: RaftPeersAndDisk) -> None:
    """A leader may send entries during its fsync, but counts its own copy only afterwards (§5.3, Figure 2).

    After a power failure, only one of the three nodes would have the acknowledged write. The other two could elect a
    leader that doesn't have it.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    _lead(peers)
    _hang(peers)
    _expect_durable_writes(peers, "Oslo")


def counts_only_what_its_fsync_covered(peers: RaftPeersAndDisk) -> None:
    """A leader counts its own copy of an entry only if it was written before the fsync started (§5.3, Figure 2).

    An entry that arrives during an fsync is not durable until the next one. If it counts towards a commit before then,
    a power failure can leave it without a majority.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    _lead(peers)
    _slow_down_and_hang(peers)
    _expect_durable_writes(peers, "Oslo", "Rome")


def counts_nothing_after_a_failed_fsync(peers: RaftPeersAndDisk) -> None:
    """After a failed fsync, a leader never counts its own copy of the affected entries (§5.3, Figure 2).

    The operating system may have discarded the data, even if the next fsync reports success. A commit would then depend
    on a copy that doesn't exist.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    _lead(peers)
    peers.tell("n3's next fsync was set to fail.")
    peers.disk.plan("fails")
    _expect_durable_writes(peers, "Oslo", "Rome")


def counts_no_fsync_of_replaced_entries(peers: RaftPeersAndDisk) -> None:
    """When a node truncates its log, it forgets that the removed entries were synced or being synced (§5.3).

    New entries reuse the indexes of the removed ones. The node would count them towards a majority before they are on
    its disk.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    _lead(peers)
    peers.hear(nothing)
    peers.tell("Clients sent n3 five writes, but no follower received those entries.")
    for _ in range(5):
        peers.begin(put(KEY, "Lima"))
    peers.pause(GAP_S)
    peers.tell(f"n3's next fsync was set to take {VERY_SLOW_S:.0f} seconds.")
    peers.disk.slow_down(VERY_SLOW_S)
    _begin_write(peers, "Rome")
    log = [entry["term"] for entry in peers["n1"].log] + [peers.term + 20]
    with suppress(Interrupted):  # the node may campaign while it waits for its disk
        peers.offer(peers.append_request("n2", log[-1], log, start=len(log) - 1))
    peers.elect(everything)
    peers.pause(VERY_SLOW_S)
    peers.tell("By this point, the slow fsync had returned.")
    _hang(peers)
    _expect_durable_writes(peers, "Oslo")
