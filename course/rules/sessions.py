"""Rules for client sessions, which use sequence numbers to apply each write only once."""

from course.checker.cluster import get, incr, put
from course.checker.differences import difference
from course.checker.load import BusyCluster
from course.checker.peers import all_but, everything, nothing
from course.checker.raft_peers import RaftPeers, RaftPeersAndDisk
from course.checker.story import Blocked, Message, Wrong, setup, show


def _open_session(peers: RaftPeers) -> int:
    """Make the node the leader if it isn't already, and open a session on it."""
    if not peers.term:
        peers.vote("n1", 10)
        peers.elect(everything)
    reply = peers.do({"op": "session_open"})
    if flaw := difference({"client": int}, reply):
        raise Blocked(f"The reply to `session_open` should contain the client ID. {flaw}")
    return int(reply["client"])


def repeats_the_reply(peers: RaftPeers) -> None:
    """A retried write is applied only once and gets the original reply, even if that reply was an error (§8).

    A client that gets no reply can't know whether its write was applied, so retrying has to be safe.
    """
    client = _open_session(peers)
    for _ in range(2):
        peers.expect(incr("visits", client=client, seq=1), {"value": 1})
    for motto in ("skål", 1):
        peers.do(put("motto", motto))
        peers.expect(incr("motto", client=client, seq=2), {"ok": False, "error": "bad_request"})
    for _ in range(2):  # a client may skip numbers
        peers.expect(incr("visits", client=client, seq=7), {"value": 2})
    for city in ("Moss", "Bodø"):
        peers.do(put("city", city))
        peers.expect(put("city", "Oslo", client=client, seq=8), {"ok": True})
    peers.expect(get("city"), {"value": "Bodø"})


def skips_a_second_entry(peers: RaftPeers) -> None:
    """A write that appears in the log twice is applied only once (§8).

    A retry can arrive before the original is committed, so duplicates have to be detected when entries are applied.
    """
    client = _open_session(peers)
    request = incr("visits", client=client, seq=1)
    peers.hear(all_but("visits"), "n1")
    peers.tell(f"n1 was slow. A client sent this request, got no reply, and retried: {show(request)}")
    last = peers.status()["last"]
    replies = [peers.begin(request) for _ in range(2)]
    peers.poll(lambda: peers.status()["last"] >= last + 2, 1.0)  # a program may notice it at once, and add one entry
    peers.hear(everything, "n1")
    for reply in replies:
        reply.result()
    peers.expect(request, {"value": 1})
    peers.expect(get("visits"), {"value": 1})


def keeps_clients_apart(peers: RaftPeers) -> None:
    """Each session has a unique client ID and its own sequence numbers (§8).

    One client's write would be mistaken for a duplicate of another client's, and would never be applied.
    """
    clients = [_open_session(peers), _open_session(peers)]
    if clients[0] == clients[1]:
        raise Wrong(f"Both sessions got the client ID {clients[0]}.")
    for count, client in enumerate(clients, 1):
        peers.expect(incr("visits", client=client, seq=1), {"value": count})


def refuses_what_it_has_forgotten(peers: RaftPeers) -> None:
    """A write from an unknown session is rejected, and a write with an old `seq` is not applied again (§8).

    The write may already have been applied. Applying it again would duplicate it, and returning another write's reply
    would mislead the client.
    """
    client = _open_session(peers)
    for seq in (1, 2):
        peers.do(incr("visits", client=client, seq=seq))
    reply = peers.do(incr("visits", client=client, seq=1))
    if reply.get("error") != "session_expired" and reply.get("value") != 1:
        raise Wrong("n3 should have returned either the original reply or the error `session_expired`.")
    peers.expect(incr("visits", client=client + 1000, seq=1), {"ok": False, "error": "session_expired"})
    peers.expect(get("visits"), {"value": 2})


def keeps_bad_numbers_out_of_the_log(peers: RaftPeers) -> None:
    """A write with a `client` but no valid `seq` is rejected, and does not affect later writes (§5.3, §8).

    Every node applies every entry, and does so again after a restart. An entry that raises an exception would stop the
    whole cluster.
    """
    client = _open_session(peers)
    invalid: list[Message] = [{}, {"seq": "1"}, {"seq": 0}, {"client": [client], "seq": 1}]
    for numbers in invalid:
        if peers.do(incr("visits", client=client) | numbers).get("ok") is not False:
            raise Wrong("The reply should have been an error.")
    peers.expect(incr("visits", client=client, seq=1), {"value": 1})


def takes_sessions_from_the_log(peers: RaftPeersAndDisk) -> None:
    """Sessions are rebuilt from the log, just like keys, so they survive a restart (§8).

    A leader crash is exactly when replies get lost and clients retry. The next leader must recognise the duplicate.
    """
    request = incr("visits", client=_open_session(peers), seq=1)
    peers.do(request)
    peers.hear(nothing)
    peers.restart()
    peers.elect(everything)
    peers.expect(request, {"value": 1})
    peers.expect(get("visits"), {"value": 1})


def hands_sessions_to_the_next_leader(cluster: BusyCluster) -> None:
    """Followers also track sessions, so a new leader recognises a write that its predecessor applied (§8).

    Clients retry when a leader crashes. A new leader without the sessions would apply the write twice, or reject it
    forever.
    """
    leader, others = cluster.begin_load()
    visit = incr("visits", client=cluster.open_session(leader), seq=1)
    with setup():
        cluster.expect(leader, visit, {"value": 1})
        cluster.expect_all_to_catch_up()  # so the next leader has applied it as a follower
    cluster.kill(leader)
    successor, _ = cluster.leader()
    cluster.expect(successor, visit, {"value": 1})
    for seq, name in enumerate(others, 2):
        cluster.expect(name, {**visit, "seq": seq}, {"value": seq})
        cluster.expect_answer(name, {"op": "session_open"})
