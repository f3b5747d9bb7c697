"""The guarantees that each version gives its clients. ddb provides them too."""

from course.checker.cluster import Cluster, get, incr, put
from course.checker.differences import flaw_in_list
from course.checker.processes import NAMES, call, send
from course.checker.story import Message, Wrong, setup, show, the_point

REGISTRY_S = 6.0  # by then, the registry must know what has changed
WRITES = 200

# Each of these scenarios leaves all nodes running.


def answers(cluster: Cluster) -> None:
    """A read returns the last value written to the key, and an invalid request gets an error message."""
    for value in ("Oslo", {"name": "Ørsta", "fjord": True}, 0, None):
        cluster.do("n1", put("city", value))
        cluster.expect("n1", get("city"), {"ok": True, "found": True, "value": value})
    cluster.expect("n1", get("nowhere"), {"ok": True, "found": False})
    cluster.expect("n1", incr("city"), {"ok": False, "error": "bad_request"})
    cluster.expect("n1", {"op": "put", "key": "city"}, {"ok": False, "error": "bad_request"})
    cluster.expect("n1", get(["city"]), {"ok": False, "error": "bad_request"})


def lists_all_nodes(cluster: Cluster) -> None:
    """The registry knows the address of every node, even after a node moves."""
    cluster.expect_names("registry", {"op": "nodes"}, "nodes", NAMES)
    cluster.kill("n2")
    cluster.move("n2")
    cluster.start("n2")
    address = cluster.addresses["n2"]

    def compare(reply: Message) -> str:
        if flaw := flaw_in_list(reply, "nodes", "address", object):
            return flaw
        return "" if address in [node["address"] for node in reply["nodes"]] else "No node has that address."

    cluster.expect_that("registry", {"op": "nodes"}, compare, f"n2 has moved to {address}", REGISTRY_S)


def forgets_dead_nodes(cluster: Cluster) -> None:
    """The registry forgets a node that was killed."""
    cluster.kill("n1")
    cluster.expect_names("registry", {"op": "nodes"}, "nodes", ("n2", "n3"), REGISTRY_S)
    cluster.start("n1")


def replaces_a_dead_leader(cluster: Cluster) -> None:
    """If the leader is killed, the others elect a new one."""
    leader, _ = cluster.leader()
    cluster.kill(leader)
    with the_point():
        cluster.leader()
    cluster.start(leader)
    cluster.leader()
    if cluster.version in ("2.1", "2.2") and (call(cluster.addresses["n3"], {"op": "alive"}) or {}).get("ok"):
        cluster.kill("n1", "n2")  # the bully algorithm needs no majority
        with the_point():
            cluster.leader()
        cluster.start("n1", "n2")


def replicates(cluster: Cluster) -> None:
    """A write sent to any node can be read from the others, even when one node is down."""
    leader, others = cluster.leader()
    cluster.do(leader, put("island", "Senja"))
    for other in others:
        cluster.expect(other, get("island"), {"found": True, "value": "Senja"})
    cluster.kill(others[0])
    cluster.expect(others[1], put("island", "Vega"), {"ok": True})
    cluster.expect(others[1], get("island"), {"found": True, "value": "Vega"})
    cluster.start(others[0])


def needs_a_majority(cluster: Cluster) -> None:
    """A node on its own does not acknowledge writes, because the others could later take over without it (§5.3).

    A write that only one node has is lost if the other two choose a new leader.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    leader, others = cluster.leader()
    cluster.kill(*others)
    reply = cluster.ask(leader, put("fjord", "Lyngen", timeout=2))
    if reply is None or reply.get("ok"):
        raise Wrong(f"{leader} was the only node running, so the write should have failed.\nIt replied {show(reply)}")
    cluster.start(*others)


def brings_up_to_date(cluster: Cluster) -> None:
    """A node that was down catches up on the writes it missed (§5.3, §5.5)."""
    leader, others = cluster.leader()
    cluster.do(leader, put("cape", "Stad"))
    with setup():
        cluster.expect(others[0], get("cape"), {"found": True, "value": "Stad"})
    cluster.kill(others[0])
    cluster.do(leader, put("cape", "Lindesnes"))
    cluster.start(others[0])
    cluster.expect(others[0], get("cape"), {"found": True, "value": "Lindesnes"})


def keeps_what_a_successor_wrote(cluster: Cluster) -> None:
    """When a frozen leader resumes, it picks up the writes that its successor made in the meantime (§5.1).

    A leader that carries on with its old log would overwrite writes that its successor committed.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    leader, others = cluster.leader()
    cluster.freeze(leader)
    successor, _ = cluster.leader()
    cluster.do(successor, put("town", "Moss"))
    cluster.wake(leader)
    for name in (leader, *others):
        cluster.expect(name, get("town"), {"found": True, "value": "Moss"})


def keeps_data(cluster: Cluster) -> None:
    """If all nodes are killed and only the followers restart, every acknowledged write is still there (§5.4).

    If the followers forget their entries in a crash, they elect a leader that is missing acknowledged writes.
    This can break Leader Completeness (every later leader has every committed entry).
    """
    leader, others = cluster.leader()
    cluster.do(leader, put("lake", "Femund"))
    cluster.kill(*NAMES)
    cluster.start(*others)
    cluster.expect(others[0], get("lake"), {"found": True, "value": "Femund"})
    cluster.start(leader)


def writes_once(cluster: Cluster) -> None:
    """A write that is retried on another node is applied only once, and gets the original reply (§8)."""
    leader, others = cluster.leader()
    client = (cluster.ask_patiently(leader, {"op": "session_open"}) or {}).get("client", 1)
    visit = incr("visits", client=client, seq=1)
    send(cluster.addresses[leader], visit).close()
    cluster.story.tell(f"A client asked {leader}: {show(visit)}\nIt disconnected before the reply arrived.")
    with setup():
        cluster.expect(leader, get("visits"), {"value": 1})
    cluster.expect(others[0], visit, {"ok": True, "value": 1}, settle_s=0)


def takes_snapshots(cluster: Cluster) -> None:
    """After a `snapshot`, a restart replays only the writes that came later (§7)."""
    leader, _ = cluster.leader()
    for count in range(WRITES):
        cluster.do(leader, put("count", count))
    cluster.do(leader, {"op": "snapshot"}, settle_s=0)
    for file in cluster.directory.glob(f"course-data/{leader}.log"):
        if len(file.read_bytes().splitlines()) > WRITES // 2:
            raise Wrong(f"{file.name} still had a line for every write.")
    cluster.kill(*NAMES)
    cluster.start(*NAMES)
    cluster.expect(leader, get("count"), {"value": WRITES - 1})
