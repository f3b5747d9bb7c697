"""The extension exercises at the end of the chapters. The one for 3.1 is in reading.py."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from course.checker.cluster import ELECTION_S, Cluster, CourseCluster, NetworkedCluster, get, incr, put
from course.checker.differences import difference, flaw_in_list
from course.checker.interleaving import CHANGE_S, SlowServer
from course.checker.member_peers import MemberPeers, add, remove
from course.checker.network import Held
from course.checker.peers import KEY, everything, nothing
from course.checker.processes import NAMES
from course.checker.raft_peers import RaftPeersAndDisk, vote
from course.checker.snapshot_peers import SnapshotPeers
from course.checker.story import Blocked, Message, Wrong, setup, show, the_point
from course.rules.committing import REPLY_S_MAX

ARRIVAL_S = 0.1  # by then, a node has begun a client's request
LATE_S = 0.08  # shorter than the time between two heartbeats, so that any deliberate wait is long enough
ELECTIONS_S = 2.5  # a node that hears no heartbeat has started two elections by then
BAD_REQUEST = {"ok": False, "error": "bad_request"}


def _expect_any_reply(cluster: Cluster, name: str, request: Message) -> Message:
    """For a request that the task doesn't specify."""
    if (reply := cluster.ask(name, request)) is None:
        raise Blocked(f"{name} should have replied to this request, for example with an error.")
    return reply


def deletes(cluster: Cluster) -> None:
    """`delete` removes a key, and returns the number of keys removed (0 or 1) in `deleted`."""
    cluster.do("n1", put("city", "Oslo"))
    cluster.do("n1", put("river", "Alta"))
    cluster.expect("n1", {"op": "delete", "key": "city"}, {"ok": True, "deleted": 1}, settle_s=0)
    cluster.expect("n1", {"op": "delete", "key": "city"}, {"ok": True, "deleted": 0})
    cluster.expect("n1", get("city"), {"found": False})
    cluster.do("n1", put("mayor", None))
    cluster.expect("n1", {"op": "delete", "key": "mayor"}, {"ok": True, "deleted": 1}, settle_s=0)
    cluster.expect("n1", get("mayor"), {"found": False})
    cluster.expect("n1", {"op": "delete", "key": ["river"]}, BAD_REQUEST)
    cluster.expect("n1", get("river"), {"value": "Alta"})


def knows_the_members(cluster: Cluster) -> None:
    """Each node answers `members` with a list of all nodes, each with its `name` and `address`."""
    for name in NAMES:
        cluster.expect_names(name, {"op": "members"}, "members", NAMES)
        cluster.expect(name, {"op": "members"}, {"ok": True})


def knows_where_a_member_moved(cluster: CourseCluster) -> None:
    """`members` has each node's current address."""
    knows_the_members(cluster)
    cluster.kill("n2")
    cluster.move("n2")
    cluster.start("n2")
    moved = {"name": "n2", "address": cluster.addresses["n2"]}

    def compare(reply: Message) -> str:
        flaw = flaw_in_list(reply, "members", "address", object)
        return flaw or ("" if any(not difference(moved, one) for one in reply["members"]) else "n2 has moved.")

    cluster.expect_that("n1", {"op": "members"}, compare, f"among the members: {show(moved)}", ELECTIONS_S * 2)


def works_without_the_registry(cluster: CourseCluster) -> None:
    """A node keeps answering while it waits for the registry, and still replies to `members` if no answer comes.

    A node that holds its lock during `call` makes all its clients wait for the registry.
    """
    cluster.freeze("registry")
    with ThreadPoolExecutor() as clients:
        cluster.story.tell(f"A client asked n1: {show({'op': 'members'})}")
        members = clients.submit(cluster.call, "n1", {"op": "members"})
        cluster.pause(ARRIVAL_S / 10)
        began_at = time.monotonic()
        cluster.ask("n1", get("city"))
        if (taken_s := time.monotonic() - began_at) > 2 * ARRIVAL_S:
            raise Wrong(f"The `get` took {taken_s:.1f} seconds. Does n1 hold its lock while it waits for the registry?")
    if members.result() is None:
        raise Wrong("The registry did not answer, and n1 sent no reply to `members`. It may reply with an error.")


def transfers(cluster: Cluster) -> None:
    """On a `transfer` request, the leader hands leadership over to the node named in `to`."""
    leader, others = cluster.leader()
    for heir in others:
        cluster.expect(leader, {"op": "transfer", "to": heir}, {"ok": True})
        cluster.expect(heir, {"op": "status"}, {"role": "leader"}, ELECTION_S)
        leader, _ = cluster.leader()


def stays_transferred(cluster: NetworkedCluster) -> None:
    """The new leader stays in charge after a `transfer`, even if heartbeats take a moment to arrive.

    A late heartbeat from the old leader makes the new one step down. And unless the old leader resets its election
    timer, it starts an election before the new leader's first heartbeat arrives. Later, the usual rules apply again: of
    two leaders, one must step down.
    """
    deliver, is_sent = cluster.network.deliver, {name: threading.Event() for name in NAMES}

    def deliver_late(sender: str, receiver: str, request: Message) -> Message | Held | None:
        if request.get("op") == "heartbeat":
            is_sent[receiver].set()
            time.sleep(LATE_S)
        return deliver(sender, receiver, request)

    leader, _ = cluster.leader()
    cluster.network.deliver = deliver_late
    cluster.story.tell(f"From this point on, each heartbeat took {LATE_S} seconds to arrive.")
    # Each pause moves the transfer to another moment between two heartbeats.
    for heir, pause_s in (("n1", 0), ("n3", 0), ("n2", 0.06), ("n1", 0.12)):
        if heir == leader:
            continue
        is_sent[heir].clear()
        if is_sent[heir].wait(ELECTIONS_S) and not pause_s:
            cluster.story.tell(f"A heartbeat from {leader} to {heir} was in flight.")
        time.sleep(pause_s)
        cluster.expect(leader, {"op": "transfer", "to": heir}, {"ok": True}, settle_s=0)
        cluster.pause(ELECTIONS_S)
        if (actual := cluster.leader()[0]) != heir:
            raise Wrong(
                f"{leader} transferred its role to {heir}, but {ELECTIONS_S} seconds later, {actual} was the leader. "
                f"Does {leader} step down, reset its timer, and wait for its last heartbeats to arrive?"
            )
        leader = heir
    cluster.freeze(leader)
    cluster.leader()
    cluster.wake(leader)
    with the_point():  # the heir must not ignore other leaders forever
        leader, others = cluster.leader()
    cluster.kill(others[0])
    _expect_any_reply(cluster, leader, {"op": "transfer", "to": others[0]})
    cluster.leader()


def does_batches(cluster: Cluster) -> None:
    """A `batch` applies the puts in `ops` atomically: all of them, or none if any is invalid."""
    leader, others = cluster.leader()
    cluster.expect(others[0], {"op": "batch", "ops": [put("a", 1), put("b", 2)]}, {"ok": True})
    for name in NAMES:
        cluster.expect(name, get("b"), {"value": 2})
    for invalid in ({"op": "put", "key": "b"}, {"op": "put", "value": 4}, {"op": "put", "key": ["b"], "value": 4}, 4):
        for name in (others[0], leader):
            cluster.expect(name, {"op": "batch", "ops": [put("a", 3), invalid, put("a", 5)]}, BAD_REQUEST)
    for name in NAMES:
        cluster.expect(name, get("a"), {"value": 1})
    for key, other in (("c", {"op": "status"}), ("d", get("a")), ("e", incr("b"))):  # it may allow more than puts
        reply = _expect_any_reply(cluster, leader, {"op": "batch", "ops": [put(key, 1), other]})
        for name in NAMES:
            cluster.expect(name, get(key), {"found": bool(reply.get("ok"))})


def shows_no_half_batch(cluster: SlowServer) -> None:
    """On every node, a client sees either all the puts of a batch or none of them.

    If the leader sends the puts one by one, a crash can leave a follower with half of the batch. And if a node releases
    its lock between two puts, a client can read in between.
    """
    leader, _ = cluster.leader()
    batch = {"op": "batch", "ops": [put(key, "new") for key in "abcd"]}

    def sees_half(name: str) -> bool:
        deadline = time.monotonic() + ELECTIONS_S
        while not (cluster.call(name, get("a")) or {}).get("found") and time.monotonic() < deadline:
            time.sleep(CHANGE_S / 2)
        return time.monotonic() < deadline and (cluster.call(name, get("d")) or {}).get("found") is False

    cluster.slow_down(only="data")
    with ThreadPoolExecutor() as clients:
        readers = {name: clients.submit(sees_half, name) for name in NAMES}
        cluster.expect(leader, batch, {"ok": True})
    for name, reader in readers.items():
        if reader.result():
            raise Wrong(f'Meanwhile, a client of {name} found "a", and then did not find "d".')


def compares_and_sets(cluster: Cluster) -> None:
    """A `put` with `"if":{"value":…}` is `applied` only if the key has that value. An invalid `if` is an error."""
    leader, others = cluster.leader()
    cluster.expect(leader, put("lock", "mine", **{"if": {"value": "free"}}), {"ok": True, "applied": False}, 0)
    for key in ("lock", "spare"):
        cluster.do(leader, put(key, "free"))
    for name, condition in ((leader, "free"), (others[0], ["value"])):
        cluster.expect(name, put("lock", "taken", **{"if": condition}), BAD_REQUEST)
    for request in (
        put("lock", "taken", **{"if": {"valeu": "free"}}),
        incr("lock", **{"if": {"value": "free"}}),
        put("spare", 1, **{"if": None}),
        put("spare", 1, **{"if": {}}),
    ):
        _expect_any_reply(cluster, leader, request)  # but the lock must stay free, and the cluster must keep working
    cluster.expect(others[0], put("lock", "mine", **{"if": {"value": "free"}}), {"ok": True, "applied": True}, 0)
    cluster.expect(others[1], put("lock", "yours", **{"if": {"value": "free"}}), {"ok": True, "applied": False}, 0)
    cluster.expect(others[1], get("lock"), {"value": "mine"})
    cluster.do(leader, put("seats", 0))
    for applied in (True, False):
        cluster.expect(leader, put("seats", 1, **{"if": {"value": 0}}), {"ok": True, "applied": applied}, 0)


def gives_the_lock_to_one_client(cluster: NetworkedCluster) -> None:
    """If two clients send the same condition at the same time, the second write sees the result of the first.

    The leader's data doesn't include the writes that are still uncommitted. A condition that is tested before the write
    enters the log can be true for both clients. Test it in `apply`, where the order of the writes is final.
    """
    leader, _ = cluster.leader()
    cluster.do(leader, put("lock", "free"))
    cluster.relay.delay_s = ARRIVAL_S / 2
    requests = [put("lock", name, **{"if": {"value": "free"}}) for name in ("mine", "yours")]
    cluster.story.tell("Two clients asked at the same time, so neither write was committed when the other arrived.")
    with ThreadPoolExecutor() as clients:
        replies = list(clients.map(lambda request: cluster.ask(leader, request) or {}, requests))
    winners = [request["value"] for request, reply in zip(requests, replies, strict=True) if reply.get("applied")]
    if len(winners) != 1:
        raise Wrong(f'The lock was free, so exactly one client should have got "applied":true, but {len(winners)} did.')
    for name in NAMES:
        cluster.expect(name, get("lock"), {"value": winners[0]})


def notices_damage(cluster: Cluster) -> None:
    """A node with a corrupted byte on disk either refuses to start or gets the correct value from the others."""
    leader, others = cluster.leader()
    cluster.do(leader, put("port", "Kirkenes"))
    with setup():
        cluster.expect(others[0], get("port"), {"value": "Kirkenes"})
    cluster.kill(others[0])
    files = [
        file
        for file in cluster.directory.rglob("*")
        if file.is_file() and others[0] in str(file.relative_to(cluster.directory))
    ]
    before = {file: file.read_bytes() for file in files}
    for file, content in before.items():
        file.write_bytes(content.replace(b"Kirkenes", b"Kirkenez"))
    with suppress(Wrong):  # it may refuse to start
        cluster.start(others[0])
    reply = cluster.ask_patiently(others[0], get("port"))
    if reply is not None and reply.get("value") == "Kirkenez":
        raise Wrong(f"Kirkenes was corrupted to Kirkenez on {others[0]}'s disk, and the node replied:\n{show(reply)}")
    if not cluster.is_running(others[0]):
        for file, content in before.items():
            file.write_bytes(content)
        cluster.start(others[0])


def notices_a_damaged_vote(peers: RaftPeersAndDisk) -> None:
    """The checksums also cover the term and the vote.

    A node whose saved vote has changed could vote twice in one term.
    """
    peers.get_vote("n1", 10)
    peers.replicate("n1", 10, [10])
    peers.kill(peers.node)
    peers.tell('The disk changed "n1" to "n2" in the saved vote.')
    for file in peers.disk.files():
        file.write_bytes(file.read_bytes().replace(b'"n1"', b'"n2"'))
    try:
        peers.start(peers.node)
    except Wrong:
        return  # it refuses to start
    if (peers.offer(vote("n2", 10, [10])) or {}).get("granted"):
        raise Wrong("n3 voted for n1 in term 10, restarted, and voted for n2 in the same term.")


def closes_sessions(cluster: Cluster) -> None:
    """`session_close` ends the session of a `client`, and returns the number closed (0 or 1) in `closed`."""
    leader, others = cluster.leader()
    client = cluster.open_session(leader)
    with setup():
        cluster.expect(leader, incr("guests", client=client, seq=1), {"ok": True, "value": 1})
    cluster.expect(others[0], {"op": "session_close", "client": client}, {"ok": True, "closed": 1}, settle_s=0)
    cluster.expect(others[1], {"op": "session_close", "client": client}, {"ok": True, "closed": 0})
    cluster.expect(leader, incr("guests", client=client, seq=2), {"ok": False, "error": "session_expired"})
    cluster.expect(leader, {"op": "session_close", "client": [client]}, BAD_REQUEST)


def closes_sessions_on_every_node(cluster: CourseCluster) -> None:
    """A closed session stays closed under the next leader, and the other sessions stay open.

    Sessions are part of the replicated state. If only the leader drops one, the nodes apply later writes differently.
    """
    leader, _ = cluster.leader()
    closed, other = cluster.open_session(leader), cluster.open_session(leader)
    cluster.do(leader, {"op": "session_close", "client": closed})
    cluster.kill(leader)
    successor, _ = cluster.leader()
    cluster.expect(successor, incr("guests", client=other, seq=1), {"ok": True, "value": 1})
    cluster.expect(successor, incr("guests", client=closed, seq=1), {"ok": False, "error": "session_expired"}, 0)


def takes_snapshots_by_size(peers: SnapshotPeers) -> None:
    """A node takes a snapshot when its file reaches a few times the last snapshot's size, not on every write."""
    peers.vote("n1", 10)
    peers.elect(everything)
    bases = set()
    peers.tell("A client started writing a 20,000-character value to the same key 60 times.")
    for count in range(1, 61):
        with peers.story.skipping():
            peers.do(put(KEY, "x" * 20_000))
        bases.add(peers.base())
        if (size := peers.disk.size()) > 300_000:
            raise Wrong(f"After {count} of these writes, n3's files took up {size} bytes.")
    if len(bases) > 40:
        raise Wrong(f"n3 took {len(bases)} snapshots for 60 writes.")
    peers.tell("Then it wrote such values to 20 different keys, so that the snapshot itself became large.")
    bases.clear()
    for count in range(20):
        with peers.story.skipping():
            peers.do(put(f"{KEY} {count}", "x" * 20_000))
        bases.add(peers.base())
    if len(bases) > 12:
        raise Wrong(f"n3 took {len(bases)} snapshots for these 20 writes. Does it wait for the file to quadruple?")


def shrinks_to_one_member(peers: MemberPeers) -> None:
    """A cluster's only member commits on its own, elects itself after a restart, and can add a second member."""
    peers.begin_with("n1 n3")
    peers.lead_with("n1")
    peers.tell("n1 crashed.")
    peers.hear(nothing)
    with the_point():
        peers.change(remove("n1"), "n3")
    began_at = time.monotonic()
    if not peers.reply_to(peers.begin_write("Oslo")).get("ok") or time.monotonic() - began_at > REPLY_S_MAX:
        raise Wrong("n3 was the only member, so it should have committed the write on its own, without waiting.")
    if not peers.decision_on(add("n3")).get("ok"):
        raise Wrong("n3 was already a member, so adding it should have succeeded.")
    peers.restart()
    peers.wait(lambda: peers.read().get("value") == "Oslo", "n3 should have elected itself and committed its log.")
    peers.hear(everything, "n4")
    with the_point():
        peers.change(add("n4"), "n3 n4")
