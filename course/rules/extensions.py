"""The extension exercises at the end of the chapters. The one for 3.1 is in reading.py."""

from contextlib import suppress

from course.checker.cluster import ELECTION_S, Cluster, get, incr, put
from course.checker.member_peers import MemberPeers, add, remove
from course.checker.peers import KEY, everything, nothing
from course.checker.processes import NAMES
from course.checker.snapshot_peers import SnapshotPeers
from course.checker.story import Wrong, setup, show, the_point


def deletes(cluster: Cluster) -> None:
    """`delete` removes a key, and returns the number of keys removed (0 or 1) in `deleted`."""
    cluster.do("n1", put("city", "Oslo"))
    cluster.expect("n1", {"op": "delete", "key": "city"}, {"ok": True, "deleted": 1}, settle_s=0)
    cluster.expect("n1", {"op": "delete", "key": "city"}, {"ok": True, "deleted": 0})
    cluster.expect("n1", get("city"), {"found": False})
    cluster.do("n1", put("mayor", None))
    cluster.expect("n1", {"op": "delete", "key": "mayor"}, {"ok": True, "deleted": 1}, settle_s=0)


def knows_the_members(cluster: Cluster) -> None:
    """Each node answers `members` with a list of all nodes, each with its `name` and `address`."""
    for name in NAMES:
        cluster.expect_names(name, {"op": "members"}, "members", NAMES)


def transfers(cluster: Cluster) -> None:
    """On a `transfer` request, the leader hands leadership over to the node named in `to`."""
    leader, others = cluster.leader()
    for heir in others:
        cluster.expect(leader, {"op": "transfer", "to": heir}, {"ok": True})
        cluster.expect(heir, {"op": "status"}, {"role": "leader"}, ELECTION_S)
        leader, _ = cluster.leader()


def does_batches(cluster: Cluster) -> None:
    """A `batch` applies the puts in `ops` atomically: all of them, or none if any is invalid."""
    leader, others = cluster.leader()
    cluster.expect(others[0], {"op": "batch", "ops": [put("a", 1), put("b", 2)]}, {"ok": True})
    cluster.expect(others[1], get("b"), {"value": 2})
    wrong = {"op": "batch", "ops": [put("a", 3), {"op": "put", "key": "b"}]}
    cluster.expect(others[0], wrong, {"ok": False, "error": "bad_request"})
    cluster.expect(leader, get("a"), {"value": 1})


def compares_and_sets(cluster: Cluster) -> None:
    """A `put` with `"if":{"value":…}` is `applied` only if the key has that value. An invalid `if` is an error."""
    leader, others = cluster.leader()
    cluster.expect(leader, put("lock", "taken", **{"if": "free"}), {"ok": False, "error": "bad_request"})
    cluster.do(leader, put("lock", "free"))
    cluster.expect(others[0], put("lock", "mine", **{"if": {"value": "free"}}), {"ok": True, "applied": True}, 0)
    cluster.expect(others[1], put("lock", "yours", **{"if": {"value": "free"}}), {"ok": True, "applied": False}, 0)
    cluster.expect(others[1], get("lock"), {"value": "mine"})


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


def closes_sessions(cluster: Cluster) -> None:
    """`session_close` ends the session of a `client`, and returns the number closed (0 or 1) in `closed`."""
    leader, others = cluster.leader()
    client = cluster.open_session(leader)
    with setup():
        cluster.expect(leader, incr("guests", client=client, seq=1), {"ok": True, "value": 1})
    cluster.expect(others[0], {"op": "session_close", "client": client}, {"ok": True, "closed": 1}, settle_s=0)
    cluster.expect(others[1], {"op": "session_close", "client": client}, {"ok": True, "closed": 0})
    cluster.expect(leader, incr("guests", client=client, seq=2), {"ok": False, "error": "session_expired"})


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


def shrinks_to_one_member(peers: MemberPeers) -> None:
    """A cluster's only member commits on its own, elects itself after a restart, and can add a second member."""
    peers.begin_with("n1 n3")
    peers.lead_with("n1")
    peers.tell("n1 crashed.")
    peers.hear(nothing)
    with the_point():
        peers.change(remove("n1"), "n3")
    if not peers.reply_to(peers.begin_write("Oslo")).get("ok"):
        raise Wrong("n3 was the only member, so it should have committed the write on its own.")
    peers.restart()
    peers.wait(lambda: peers.read().get("value") == "Oslo", "n3 should have elected itself and committed its log.")
    peers.hear(everything, "n4")
    with the_point():
        peers.change(add("n4"), "n3 n4")
