"""Every route by which a request can reach a node, against every kind of caller.

The nodes are simulated, so that mutation testing can change their code. tests/cluster/test_users.py uses real TLS.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

import pytest

from ddb.cluster.identity import NodeIdentity
from ddb.net.streams import Stream
from ddb.protocol.operations import OPERATIONS, Action
from ddb.service.metrics import Metrics
from ddb.tools.sim.server import ServedConnection
from tests.support.operations import Given, table
from tests.support.rights import FOR_ALL, FOR_ANY_WRITER, FOR_READERS, FOR_USERS, FOR_WRITERS
from tests.support.secured import Talk, add_user, always, secured
from tests.support.sim_dialects import DIALECTS, HttpTalk
from tests.support.simulated import CALM, Simulated

EVERYTHING = set(OPERATIONS)

USERS = {
    "monitor": {"": "metrics"},
    "reader": {"p/": "r", "ddb/queue/p": "r"},
    "writer": {"p/": "rw", "ddb/queue/p": "rw"},
    "neighbor": {"q/": "rw", "ddb/queue/q": "rw"},
    "admin": {"": "admin"},
    "removed": {"": "admin"},
}
SECRET = "hunter2"


class Caller(NamedTuple):
    token: str | None  # "" is no token, and None is the Unix socket
    allowed: set[str]
    refusal: str = "forbidden"
    is_encrypted: bool = True
    machine: str = ""  # the name in the caller's certificate


CALLERS = {
    "no token": Caller("", FOR_ALL, "unauthorized"),
    "unknown token": Caller("guessed", FOR_ALL, "unauthorized"),
    "removed user": Caller("removed", FOR_ALL, "unauthorized"),
    "admin without TLS": Caller("admin", FOR_ALL, "unauthorized", is_encrypted=False),
    "machine": Caller("", FOR_ALL | {"status"}, "unauthorized", machine="node x"),
    "monitor": Caller("monitor", FOR_USERS | {"metrics"}),
    "reader": Caller("reader", FOR_READERS),
    "writer": Caller("writer", FOR_WRITERS),
    "writer of other keys": Caller("neighbor", FOR_USERS | FOR_ANY_WRITER),
    "admin": Caller("admin", EVERYTHING),
    "Unix socket": Caller(None, EVERYTHING),
}
ROUTES = [
    ("frames", "leader"), ("frames", "follower"), ("frames", "full follower"),
    ("words", "follower"), ("HTTP", "leader"), ("HTTP", "follower"), ("HTTP", "full follower"),
]  # fmt: skip
every_route = pytest.mark.parametrize(("dialect", "role"), ROUTES)


@pytest.fixture(scope="module")
def shared():
    # These metrics describe the real host.
    with secured(), mock.patch.multiple(Metrics, _of_data=lambda self: (), _of_node=lambda self: ()):
        yield with_users(Simulated(3, expect=3, timing=CALM))


def with_users(simulated):
    simulated.settle()
    for name, allow in USERS.items():
        add_user(simulated, name, allow)
    assert local(simulated).ask(op="user_remove", name="removed")["ok"]
    simulated.settle()
    return simulated


def local(simulated):
    return Talk(simulated, simulated.leader, None)


@contextmanager
def node_in(simulated, role):
    """Yields the name of a node in that `role`. A follower whose disk is full forwards its reads to the leader."""
    name = simulated.leader if role == "leader" else simulated.followers[0]
    with mock.patch.object(simulated.node(name).engine.replica.state, "log_waits", role == "full follower"):
        yield name


@contextmanager
def connections_of(caller):
    with (
        mock.patch.object(ServedConnection, "is_encrypted", always(caller.is_encrypted)),
        mock.patch.object(ServedConnection, "machine", caller.machine),
    ):
        yield


def requests(simulated, role):
    """One request for each operation. Its keys are under `p/`."""
    given = Given("p/", simulated.leader, rev=simulated.raft(simulated.leader).commit + 1000)
    rows = {row.op: row for row in reversed(table(given))}
    assert rows.keys() == EVERYTHING
    return [
        {"op": op, **row.fields}
        for op, row in rows.items()
        if role != "full follower" or OPERATIONS[op].action is Action.QUERY
    ]


def log_after(simulated, index):
    """The commands that clients have added to the log after `index`."""
    entries = simulated.node(simulated.leader).service.status.log({"from": index + 1})["entries"]
    return [entry["command"] for entry in entries if "command" in entry]


def expect(simulated, talk, caller, request):
    """Send `request`, and check that it is refused exactly if `caller` lacks the right. Returns the reply."""
    last = simulated.raft(simulated.leader).log.last_index
    reply = talk.ask(**request)
    is_allowed = request["op"] in caller.allowed
    commands = log_after(simulated, last)
    if not is_allowed:
        assert reply.get("error") == caller.refusal, (caller.token, request, reply)
        assert not commands, "a refused write must not fill the log"
    else:
        assert reply["ok"] or reply["error"] in ("bad_request", "read_only"), (caller.token, request, reply)
    if request["op"] == "purge":  # the node itself writes entries that change nothing
        commands = [command for command in commands if command != ["session_close", 1]]
    assert len(commands) <= 1
    if caller.token and commands:
        # The deciding check of a write is made when it is applied, so its entry must name the user.
        user = simulated.node(simulated.leader).engine.replica.machine.users.named(caller.token)
        assert all(command[:2] == ["as", user.id] for command in commands), commands
    return reply


# --- what each caller may do


@every_route
@pytest.mark.parametrize("name", CALLERS)
def test_each_caller_can_use_only_the_operations_that_its_rights_allow(shared, dialect, role, name):
    caller = CALLERS[name]
    with node_in(shared, role) as at, connections_of(caller):
        talk = DIALECTS[dialect](shared, at, caller.token)
        for request in requests(shared, role):
            if expect(shared, talk, caller, request).get("watch") or request["op"] in ("peer", "trace"):
                talk.close()  # the request has taken over the connection
                talk = DIALECTS[dialect](shared, at, caller.token)
        talk.close()


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("name", ["no token", "unknown token", "removed user", "monitor", "writer of other keys"])
def test_an_http_request_does_not_inherit_the_previous_user_of_its_connection(shared, role, name):
    """A proxy sends the requests of many users on one connection."""
    caller = CALLERS[name]
    put, get = {"op": "put", "key": "p/a", "value": SECRET}, {"op": "get", "key": "p/a"}
    with node_in(shared, role) as at:
        talk = HttpTalk(shared, at, "admin")
        for request in (put, get, {"op": "user_list"}, {"op": "status"}, {"op": "ready"}):
            talk.token = "admin"
            assert talk.ask(**request)["ok"]
            talk.token = caller.token
            reply = expect(shared, talk, caller, request)
            assert "keys" not in reply and ("rev" not in reply or caller.refusal == "forbidden")


@pytest.mark.parametrize("dialect", ["frames", "words"])
def test_a_failed_or_second_auth_drops_the_previous_user(shared, dialect):
    talk = DIALECTS[dialect](shared, shared.leader, "admin")
    for token, error in [("guessed", "unauthorized"), ("neighbor", "forbidden")]:
        assert talk.ask(op="auth", token="admin")["ok"] and talk.ask(op="get", key="p/a")["ok"]
        talk.ask(op="auth", token=token)
        assert talk.ask(op="get", key="p/a")["error"] == error


def test_auth_over_http_is_refused(shared):
    talk = HttpTalk(shared, shared.leader, "")
    assert talk.ask(op="auth", token="admin")["error"] == "bad_request"
    assert talk.ask(op="get", key="p/a")["error"] == "unauthorized"


@pytest.mark.parametrize("name", ["no token", "reader", "writer", "writer of other keys"])
def test_the_http_paths_need_the_same_rights_as_their_operations(shared, name):
    caller = CALLERS[name]
    rev = local(shared).ask(op="put", key="p/a", value=1)["rev"]
    paths = [
        ("get", "GET", "/kv/p/a", {}), ("get", "HEAD", "/kv?key=p/a", {}), ("scan", "GET", "/kv?prefix=p/", {}),
        ("history", "GET", "/history?key=p/a", {}), ("status", "GET", "/status", {}), ("members", "GET", "/members", {}),
        ("metrics", "GET", "/metrics", {}), ("trace", "GET", "/trace", {}), ("ready", "GET", "/readyz", {}),
        ("put", "PUT", "/kv/p/a", {"If-Match": f'"1", "{rev}"'}), ("put", "PUT", "/kv/p/a", {}),
        ("delete", "DELETE", "/kv/p/a", {}), ("delete_range", "DELETE", "/kv?prefix=p/a", {}),
        ("watch", "GET", "/watch?prefix=p/", {}),
    ]  # fmt: skip
    talk = HttpTalk(shared, shared.followers[0], caller.token)
    for op, method, target, headers in paths:
        status, _ = talk.http(method, target, headers=headers)
        assert (
            status < 300 if op in caller.allowed else status == {"unauthorized": 401, "forbidden": 403}[caller.refusal]
        )
    talk.close()


@pytest.mark.parametrize(
    ("origin", "status"),
    [("http://127.0.0.1:8050", 200), ("http://127.0.0.1:3000", 403), ("http://example.org:8050", 403), ("null", 403)],
)
def test_a_web_page_may_write_only_if_it_has_the_nodes_own_host_and_port(shared, origin, status):
    headers = {"Host": "127.0.0.1:8050", "Origin": origin}
    assert HttpTalk(shared, shared.leader, "admin").http("DELETE", "/kv?prefix=none", headers=headers)[0] == status


@pytest.mark.parametrize("dialect", DIALECTS)
def test_while_a_cluster_is_being_secured_only_callers_with_a_token_are_restricted(shared, dialect):
    with mock.patch.object(NodeIdentity, "requires_tls", return_value=False):
        for caller in (Caller("", EVERYTHING, is_encrypted=False), CALLERS["writer of other keys"]):
            with connections_of(caller):
                talk = DIALECTS[dialect](shared, shared.followers[0], caller.token)
                for request in ({"op": "put", "key": "p/a", "value": 1}, {"op": "get", "key": "p/a"}, {"op": "log"}):
                    expect(shared, talk, caller, request)


# --- what each caller may see


@every_route
def test_a_lease_is_hidden_from_other_users(shared, dialect, role):
    lease = Talk(shared, shared.leader, "writer").ask(op="lease_grant", ttl=3600)["lease"]
    shared.settle()
    with node_in(shared, role) as at:
        for token, is_visible in [("neighbor", False), ("reader", False), ("writer", True), ("admin", True)]:
            talk = DIALECTS[dialect](shared, at, token)
            assert (lease in [one["lease"] for one in talk.ask(op="lease_list")["leases"]]) is is_visible
            assert talk.ask(op="lease_keepalive", lease=lease)["ok"] is is_visible


@every_route
def test_counts_include_only_the_queues_that_the_caller_may_read(shared, dialect, role):
    assert local(shared).ask(op="queue_put", queue=SECRET, value=1)["ok"]
    shared.settle()
    with node_in(shared, role) as at:
        admin, neighbor, monitor = (DIALECTS[dialect](shared, at, token) for token in ("admin", "neighbor", "monitor"))
        assert admin.ask(op="work_status")["waiting"] > 0
        assert neighbor.ask(op="work_status")["waiting"] == 0
        assert SECRET in admin.ask(op="metrics")["text"]
        assert SECRET not in monitor.ask(op="metrics")["text"]


@every_route
def test_status_and_ready_reveal_only_what_the_caller_may_know(shared, dialect, role):
    for name, caller in CALLERS.items():
        with node_in(shared, role) as at, connections_of(caller):
            talk = DIALECTS[dialect](shared, at, caller.token)
            is_known = name == "Unix socket" or caller.refusal == "forbidden"
            assert ("rev" in talk.ask(op="ready")) is is_known, name
            assert ("hint" in talk.ask(op="help")) is not is_known, name
            sees_all = name in ("admin", "Unix socket", "machine")
            assert ({"keys", "digest", "leases"} <= talk.ask(op="status").keys()) is sees_all, name
    with mock.patch.object(ServedConnection, "machine", "node x"):
        assert "keys" not in Talk(shared, shared.leader, "reader").ask(op="status"), "a token outranks a certificate"


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize(
    "read",
    [
        {"op": "get", "key": "p/a", "read": "stale"},
        {"op": "get", "key": "p/a", "brief": True},
        {"op": "get", "key": "p/a", "rev": 1},
        {"op": "scan", "prefix": "", "keys_only": True},
        {"op": "count", "prefix": "p/"},
        {"op": "work_status", "queue": "p", "read": "stale"},
        {"op": "watch", "key": "p/a", "from": 1},
        {"op": "watch", "prefix": "q"},
        {"op": "watch", "queue": "p"},
    ],
    ids=lambda read: "-".join(map(str, [read["op"], *list(read)[1:]])),
)
def test_no_option_of_a_read_skips_the_check_of_rights(shared, dialect, read):
    with mock.patch("ddb.service.reading.COUNTED_AT_ONCE", -1):  # a large database counts in another thread
        assert DIALECTS[dialect](shared, shared.followers[0], "neighbor").ask(**read)["error"] == "forbidden"


def test_a_count_in_another_thread_includes_only_the_callers_range(shared):
    keys = ["a", "q/1", "q/2", "z"]
    rev = local(shared).ask(op="batch", ops=[{"op": "put", "key": key, "value": 1} for key in keys])["rev"]
    talk = Talk(shared, shared.leader, "neighbor")
    with mock.patch("ddb.service.reading.COUNTED_AT_ONCE", -1):
        assert talk.ask(op="count", prefix="q/")["count"] == 2
        assert talk.ask(op="count", prefix="q/", rev=rev)["error"] == "too_large"


def test_a_member_cannot_forward_an_operation_that_skips_the_check_of_rights(shared):
    service, replies = shared.node(shared.leader).service, []
    with mock.patch.object(service, "_send", replies.append):
        for op in ("log", "user_list", "put", "backup"):
            service.on_call(mock.Mock(request={"op": op}, deadline_ms=0, user=0))
    assert ["can't be forwarded" in str(reply) for reply in replies] == [True] * 4


def test_a_reader_cannot_take_the_turn_of_a_worker(shared):
    assert Talk(shared, shared.leader, "reader").ask(op="watch", queue="p")["error"] == "forbidden"


# --- rights that change


@pytest.fixture
def three(shared):
    """A cluster that the test may change."""
    return with_users(Simulated(3, expect=3, timing=CALM))


REVOCATIONS = {
    "forbidden": {"op": "user_allow", "name": "admin", "allow": {"": ""}},
    "unauthorized": {"op": "user_remove", "name": "admin"},
}


def test_without_a_leader_an_administrator_may_heal_a_fault_but_not_cause_one(three):
    follower = three.followers[0]
    talks = {name: Talk(three, follower, name) for name in ("admin", "reader")}
    for name in (three.leader, three.followers[1]):
        three.cluster.kill(name, False, 1e9)
    asked = [("admin", "heal"), ("admin", "kill"), ("admin", "prolong"), ("reader", "heal")]
    errors = [talks[user].ask(op="fault", name=follower, do=do, timeout=1)["error"] for user, do in asked]
    assert errors == ["bad_request", "no_leader", "no_leader", "forbidden"]  # only `ddb up` offers faults


@pytest.mark.parametrize("error", REVOCATIONS)
def test_a_follower_that_has_not_heard_of_a_revocation_still_refuses_the_user(three, error):
    refused = [
        {"op": "put", "key": "k", "value": 1}, {"op": "delete_range", "prefix": "k"}, {"op": "get", "key": "k"},
        {"op": "watch", "key": "k", "from": 1}, {"op": "user_list"}, {"op": "log"}, {"op": "transfer"},
    ]  # fmt: skip
    follower = three.followers[0]
    talks = [Talk(three, follower, "admin") for _ in refused]
    three.cluster.network.slow[three.leader, follower] = 0.15
    assert local(three).ask(**REVOCATIONS[error])["ok"]
    for talk, request in zip(talks, refused):
        talk.send(**request)
    three.wait(lambda: all(len(talk.received) > 1 for talk in talks))  # the first reply is that to `auth`
    assert [talk.received[1].get("error") for talk in talks] == [error] * len(refused)


@pytest.mark.parametrize(("error", "has_heartbeats"), [("forbidden", False), ("unauthorized", True)])
def test_a_revocation_ends_the_users_streams_before_they_reveal_anything(three, error, has_heartbeats):
    watch, trace = Talk(three, three.followers[0], "admin"), Talk(three, three.followers[0], "admin")
    assert watch.ask(op="ping", heartbeats=has_heartbeats).get("heartbeats", False) is has_heartbeats
    assert watch.ask(op="watch", prefix="")["ok"] and trace.ask(op="trace")["ok"]
    assert local(three).ask(**REVOCATIONS[error])["ok"]
    assert local(three).ask(op="put", key=SECRET, value=SECRET)["ok"]
    three.wait(lambda: watch.is_over and trace.is_over)
    assert watch.received[-1]["error"] == error and SECRET not in str(watch.received)


@pytest.mark.parametrize("error", REVOCATIONS)
def test_a_revocation_ends_a_watch_that_has_fallen_behind(three, error):
    watch = Talk(three, three.leader, "admin")
    assert watch.ask(op="watch", prefix="")["ok"]
    with mock.patch.object(Stream, "is_writable", False):
        assert local(three).ask(op="put", key="missed", value=1)["ok"]
        assert local(three).ask(**REVOCATIONS[error])["ok"]
        assert local(three).ask(op="put", key=SECRET, value=SECRET)["ok"]
    three.wait(lambda: watch.is_over, within_s=5)
    assert watch.received[-1]["error"] == error and SECRET not in str(watch.received)


def test_a_revocation_stops_a_range_delete_between_its_steps(three):
    with mock.patch("ddb.state.kv.DELETED_ROWS_MAX", 1):
        assert local(three).ask(op="batch", ops=[{"op": "put", "key": f"k{n}", "value": n} for n in range(20)])["ok"]
        deleting, other = Talk(three, three.leader, "admin"), local(three)
        deleting.send(op="delete_range", prefix="k")
        three.wait(lambda: three.node(three.leader).engine.store.key_count < 20)
        assert other.ask(**REVOCATIONS["forbidden"])["ok"]
        three.wait(lambda: len(deleting.received) > 1)
    assert deleting.received[1]["more"] and 0 < deleting.received[1]["deleted"] < 20


@pytest.mark.parametrize(("error", "by"), [("forbidden", None), ("unauthorized", "chief")])
def test_a_restarted_node_does_not_trust_a_token_that_its_unapplied_log_revokes(three, error, by):
    name = three.followers[0]
    add_user(three, "chief", {"": "admin"})
    three.settle()
    assert Talk(three, name, None).ask(op="snapshot")["ok"]
    assert Talk(three, three.leader, by).ask(**REVOCATIONS[error])["ok"]
    three.settle()
    for other in list(three.cluster.nodes):
        three.cluster.kill(other, False, 0.1 if other == name else 1e9)
    three.run(1.0)
    assert Talk(three, name, "reader").ask(op="status")["ok"]
    admin = Talk(three, name, "admin")
    assert admin.greeting["error"] == "no_leader" and not admin.ask(op="status")["ok"]
    assert "ddb_term" not in HttpTalk(three, name, "admin").http("GET", "/metrics")[1]
