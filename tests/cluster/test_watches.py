"""Watches as docs/protocol.md promises them, on real processes: order, resumption, faults, slow readers, three
dialects."""

from __future__ import annotations

import json
import random
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.alone import memory_bytes, node_alone, proc, wait_leading
from tests.support.harness import Cluster, NodeServer, ask, wait
from tests.support.proving import State, size
from tests.support.raw_connection import Talk, frame, http, line
from tests.support.resuming_watcher import ResumingWatcher

Clusters = Callable[..., Cluster]
EAGER = {"ddb.service.watchers.PROGRESS_S": 0.1, "ddb.service.watchers.ROUND_TICKS": 2}  # nodes that soon tell progress


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeServer]:
    """One node alone, which is a complete database. No progress comes between the events that a test expects."""
    with node_alone(tmp_path_factory.mktemp("watch"), tuned={"ddb.service.watchers.PROGRESS_S": 3600}) as server:
        yield server


@pytest.fixture
def talk(node: NodeServer) -> Iterator[Talk]:
    with Talk(node.address) as one:
        yield one


def event(talk: Talk) -> dict[str, Any]:
    """The next event but progress."""
    while (told := talk.reply())["event"] == "progress":
        pass
    return dict(told)


# ----------------------------------------------------------------- one node


def test_a_key_watch_receives_every_change_to_that_key_and_no_others(node: NodeServer, talk: Talk) -> None:
    first = talk.ask(op="watch", key="w1/a")
    assert first == {"ok": True, "watch": True, "rev": first["rev"]}
    revs = [
        ask(node.address, **request)["rev"]
        for request in (
            {"op": "put", "key": "w1/a", "value": {"x": [1, None]}},
            {"op": "put", "key": "w1/ab", "value": 1},
            {"op": "incr", "key": "w1/n"},
            {"op": "delete", "key": "w1/a"},
            {"op": "delete", "key": "w1/a"},
            {"op": "put", "key": "w1/a", "value": 2, "if": {"exists": True}},
            {"op": "put", "key": "w1/a", "value": 3},
        )
    ]
    assert [event(talk) for _ in range(3)] == [
        {"event": "put", "key": "w1/a", "value": {"x": [1, None]}, "rev": revs[0], "version": 1},
        {"event": "delete", "key": "w1/a", "rev": revs[3]},
        {"event": "put", "key": "w1/a", "value": 3, "rev": revs[6], "version": 1},
    ]


def test_a_prefix_watch_includes_the_key_equal_to_the_prefix(node: NodeServer, talk: Talk) -> None:
    talk.ask(op="watch", prefix="w2/a")
    for key in ("w2/", "w2/a", "w2/ab", "w2/b"):
        ask(node.address, op="put", key=key, value=1)
    assert [event(talk)["key"] for _ in range(2)] == ["w2/a", "w2/ab"]


def test_changes_in_one_transaction_share_a_revision_and_arrive_in_order(node: NodeServer, talk: Talk) -> None:
    talk.ask(op="watch", prefix="w3/")
    rev = ask(
        node.address, op="txn",
        then=[{"op": "put", "key": "w3/a", "value": 1}, {"op": "put", "key": "w3/b", "value": 2},
              {"op": "delete", "key": "w3/a"}],
    )["rev"]  # fmt: skip
    told = [event(talk) for _ in range(3)]
    assert [(one["event"], one["key"], one["rev"], one.get("more")) for one in told] == [
        ("put", "w3/a", rev, True), ("put", "w3/b", rev, True), ("delete", "w3/a", rev, None),
    ]  # fmt: skip
    with Talk(node.address) as other:
        assert other.ask(**{"op": "watch", "prefix": "w3/", "from": rev})["rev"] == rev - 1
        assert [event(other) for _ in range(3)] == told, "`from` includes the whole revision"


@pytest.mark.slow
def test_an_idle_watch_receives_progress_events(tmp_path: Path) -> None:
    with node_alone(tmp_path, tuned=EAGER) as node, Talk(node.address) as talk:
        later = ask(node.address, op="put", key="w4/other", value=1)["rev"]
        talk.ask(**{"op": "watch", "key": "w4/never", "from": 1})
        assert talk.reply() == {"event": "progress", "rev": later}
        with events_from(node, "/watch?key=w4/never") as stream:
            head(stream)
            assert sse(stream)["event"] == "watch"
            progress = sse(stream)
            assert (progress["event"], progress["id"]) == ("progress", str(later))


def test_requests_before_a_watch_are_answered_and_requests_after_it_are_ignored(node: NodeServer) -> None:
    with Talk(node.address) as one:
        one.send(
            frame({"op": "put", "key": "w5/a", "value": 1})
            + frame({"op": "watch", "key": "w5/a", "id": "w"})
            + frame({"op": "put", "key": "w5/a", "value": 2})
        )
        put = one.reply()
        assert one.reply() == {"ok": True, "watch": True, "rev": put["rev"], "id": "w"}
        one.send(frame({"op": "put", "key": "w5/a", "value": 3}), b"garbage \0" * 1000)
        ask(node.address, op="put", key="w5/a", value=4)
        assert event(one)["value"] == 4


def test_a_connection_remains_usable_after_a_failed_watch_request(node: NodeServer) -> None:
    with Talk(node.address) as one:
        one.send(
            frame({"op": "watch"}) + frame({"op": "ping"}) + frame({"op": "watch", "key": "w6/a", "from": "x"})
            + frame({"op": "get", "key": "w6/a"})
        )  # fmt: skip
        assert [one.reply()["ok"] for _ in range(4)] == [False, True, False, True]


def test_a_watch_continues_after_the_client_half_closes_the_connection(node: NodeServer) -> None:
    with Talk(node.address) as one:
        one.send(line({"op": "watch", "key": "w7/a"})).finish()
        assert json.loads(one.line())["watch"]
        ask(node.address, op="put", key="w7/a", value="heard")
        assert json.loads(one.line())["value"] == "heard"


def test_a_watch_from_a_future_revision_starts_at_that_revision(node: NodeServer, talk: Talk) -> None:
    rev = ask(node.address, op="put", key="w8/a", value=0)["rev"]
    assert talk.ask(**{"op": "watch", "key": "w8/a", "from": rev + 3})["rev"] == rev + 2
    for i in range(1, 5):
        ask(node.address, op="put", key="w8/a", value=i)
    assert [event(talk)["value"] for _ in range(2)] == [3, 4]


def test_a_watcher_receives_pipelined_writes_in_order(node: NodeServer, talk: Talk) -> None:
    talk.ask(op="watch", prefix="w9/")
    with Talk(node.address) as writer:
        writer.send(b"".join(frame({"op": "put", "key": f"w9/{i % 10}", "value": i}) for i in range(1000)))
        for _ in range(1000):
            writer.reply()
    told = [event(talk) for _ in range(1000)]
    assert [one["value"] for one in told] == list(range(1000))
    assert [one["rev"] for one in told] == sorted(one["rev"] for one in told)


# --------------------------------------------------------------------- HTTP


def sse(stream: Any) -> dict[str, str]:
    """The next server-sent event: its fields."""
    fields: dict[str, str] = {}
    while (text := stream.readline().decode().rstrip("\n")) or not fields:
        if not text.endswith("\r"):  # such a line begins or ends a chunk
            name, _, value = text.partition(": ")
            fields[name] = value
    return fields


def head(stream: Any) -> tuple[int, dict[str, str]]:
    status = int(stream.readline().split()[1])
    headers = {}
    while text := stream.readline().decode().strip():
        name, _, value = text.partition(": ")
        headers[name.lower()] = value
    return status, headers


def events_from(node: NodeServer, target: str, **headers: str) -> Any:
    connection = socket.create_connection((node.host, node.port), timeout=30)
    connection.sendall(http("GET", target, **headers))
    stream = connection.makefile("rb")
    connection.close()  # the stream keeps it open
    return stream


def test_server_sent_events_can_be_resumed_with_last_event_id(node: NodeServer) -> None:
    with events_from(node, "/watch?prefix=h1/") as stream:
        status, headers = head(stream)
        assert status == 200 and headers["content-type"] == "text/event-stream; charset=utf-8"
        assert headers["cache-control"] == "no-store" and "content-length" not in headers
        first = sse(stream)
        assert first["event"] == "watch" and json.loads(first["data"])["rev"] == int(first["id"])
        ops = [{"op": "put", "key": "h1/é", "value": "line\nfeed"}, {"op": "put", "key": "h1/b", "value": 2}]
        rev = ask(node.address, op="batch", ops=ops)["rev"]
        told = [sse(stream) for _ in range(2)]
        assert [(one["event"], one.get("id")) for one in told] == [("put", None), ("put", str(rev))]
        assert json.loads(told[0]["data"])["value"] == "line\nfeed"
    last = ask(node.address, op="delete", key="h1/b")["rev"]
    with events_from(node, "/watch?prefix=h1/&from=1", last_event_id=str(rev)) as stream:
        head(stream)
        assert sse(stream)["id"] == str(rev)
        gone = sse(stream)
        assert (gone["event"], gone["id"]) == ("delete", str(last)), "the header goes before `from`"


def test_an_invalid_http_watch_request_gets_400_and_the_connection_stays_open(node: NodeServer) -> None:
    with Talk(node.address) as one:
        assert one.send(http("GET", "/watch?from=x")).response().status == 400
        assert one.send(http("GET", "/watch?key=a&prefix=b")).response().status == 400
        assert one.send(http("GET", "/watch", last_event_id="x")).response().status == 400
        reply = one.send(http("HEAD", "/watch")).response("HEAD")
        assert (reply.status, reply.headers["content-type"]) == (200, "text/event-stream; charset=utf-8")
        assert one.send(http("GET", "/kv/nothing")).response().status == 404, "the connection goes on"


def test_an_http_watch_keeps_streaming_despite_a_connection_close_header(node: NodeServer) -> None:
    with events_from(node, "/watch?key=h2", connection="close") as stream:
        head(stream)
        sse(stream)
        ask(node.address, op="put", key="h2", value=1)
        assert json.loads(sse(stream)["data"])["value"] == 1


@pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl")
def test_curl_shows_changes_as_they_come(node: NodeServer) -> None:
    with subprocess.Popen(["curl", "-sN", f"http://{node.address}/watch?prefix=h3/"], stdout=subprocess.PIPE) as curl:
        try:
            assert curl.stdout is not None
            assert sse(curl.stdout)["event"] == "watch"
            ask(node.address, op="put", key="h3/a", value="Oslo")
            assert json.loads(sse(curl.stdout)["data"])["value"] == "Oslo"
        finally:
            curl.kill()


def test_history_and_past_values_can_be_read_over_http(node: NodeServer) -> None:
    with Talk(node.address) as one:
        first = ask(node.address, op="put", key="h4", value="Oslo")["rev"]
        ask(node.address, op="put", key="h4", value="Rome")
        assert one.send(http("GET", f"/kv/h4?rev={first}")).response().body == b"Oslo"
        assert one.send(http("GET", "/kv/h4?rev=999999999")).response().status == 400
        changes = one.send(http("GET", "/history?key=h4&reverse=1&limit=1")).response().json
        assert [change["value"] for change in changes["changes"]] == ["Rome"] and changes["more"]


# ------------------------------------------------------------ slow and deaf


@pytest.mark.slow
def test_watchers_that_never_read_use_bounded_memory_and_do_not_block_others(tmp_path: Path) -> None:
    with node_alone(tmp_path, "--retain", "200") as node:
        deaf = [Talk(node.address) for _ in range(8)]
        for one in deaf:
            one.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
            assert one.ask(op="watch", prefix="")["watch"]
        value = "v" * 100_000
        with ResumingWatcher([node], prefix="") as quick, Talk(node.address) as writer:
            writer.ask(op="put", key="warm", value=value)
            before = memory_bytes(node)
            most = before
            for i in range(500):
                assert writer.ask(op="put", key=f"k{i % 5}", value=f"{i} {value}")["ok"]
                if i % 50 == 0:
                    most = max(most, memory_bytes(node))
            rev = writer.ask(op="put", key="last", value=1)["rev"]
            quick.wait_for(rev)
            assert len(quick.events) == 502 and not quick.errors and quick.resumed == 0
            # 50 MB went by for each of the 8: what is kept is a bound for each, and the last 200 entries for all.
            assert max(most, memory_bytes(node)) - before < 120 << 20
        ended = 0
        for one in deaf:
            rest = one.rest().rpartition(b'{"event":"')[2]
            ended += rest.startswith(b'error","error":"compacted"')
            one.socket.close()
        assert ended == len(deaf)


def test_the_node_closes_the_sockets_of_disconnected_watchers(tmp_path: Path) -> None:
    with node_alone(tmp_path) as node:
        for _ in range(3):
            with Talk(node.address) as one:
                one.ask(op="watch", prefix="")
        ask(node.address, op="put", key="a", value=1)
        ask(node.address, op="put", key="a", value=2)
        wait(lambda: open_sockets(node) <= 2, what="the watchers' connections are closed")


def open_sockets(node: NodeServer) -> int:
    """How many established connections the node has."""
    text = proc("net/tcp").read_text()
    port = f":{node.port:04X}"
    return sum(1 for row in text.splitlines()[1:] if row.split()[1].endswith(port) and row.split()[3] == "01")


# ------------------------------------------------------- restarts and faults


@pytest.mark.slow
def test_watchers_resume_across_node_restarts_without_missing_changes(tmp_path: Path) -> None:
    with node_alone(tmp_path, "--retain", "500", "--checkpoint-every", "40", tuned=EAGER) as node:
        with ResumingWatcher([node], prefix="") as watcher, ResumingWatcher([node], key="k3") as one_key:
            for round_ in range(2):
                with Talk(node.address) as writer:
                    for i in range(100):
                        writer.ask(op="put", key=f"k{i % 7}", value=[round_, i])
                node.kill()
                node.start()
                wait_leading(node)
            last = ask(node.address, op="put", key="end", value=1)["rev"]
            watcher.wait_for(last)
            one_key.wait_for(last)
        assert [one["value"] for one in watcher.events[:-1]] == [[r, i] for r in range(2) for i in range(100)]
        assert [one["value"] for one in one_key.events] == [[r, i] for r in range(2) for i in range(100) if i % 7 == 3]
        assert not watcher.errors and watcher.resumed >= 1


@pytest.mark.slow
def test_a_watch_older_than_the_retained_history_fails_as_compacted_even_after_a_restart(tmp_path: Path) -> None:
    with node_alone(tmp_path, "--retain", "50", "--checkpoint-every", "20") as node:
        for i in range(300):
            last = ask(node.address, op="put", key="a", value=i)["rev"]

        def settled() -> bool:
            status = ask(node.address, op="status")
            return bool(status["log"]["applied"] - status["snapshot"]["rev"] < 20)

        for _ in range(2):
            wait_leading(node)
            assert ask(node.address, op="get", key="a")["value"] == 299  # so it has applied its whole log
            applied = node.status()["log"]["applied"]  # a start adds an entry
            wait(settled, what="the last checkpoint that is due is written, so what is kept changes no more")
            with Talk(node.address) as one:
                refused = one.ask(**{"op": "watch", "key": "a", "from": 1})
                assert refused["error"] == "compacted"
                oldest = refused["oldest"]
                assert last - 200 < oldest <= applied - 49
                assert one.ask(**{"op": "history", "from": oldest - 1})["error"] == "compacted"
                assert one.ask(**{"op": "watch", "key": "a", "from": oldest})["ok"]
                assert event(one)["rev"] == oldest
            node.kill()
            node.start()
            wait_leading(node)


class Writers:
    """Writes of every kind, by several threads, through all nodes, until the end; each change is one that can be
    told."""

    def __init__(self, nodes: list[NodeServer], count: int = 3) -> None:
        self.nodes = nodes
        self.acknowledged: list[tuple[int, str, Any]] = []
        self._stopped = False
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(count)]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped = True
        for thread in self._threads:
            thread.join()

    def _run(self, number: int) -> None:
        chance = random.Random(number)
        position = number
        count = 0
        while not self._stopped:
            node = self.nodes[position % len(self.nodes)]
            position += 1
            try:
                with Talk(node.address, timeout_s=3.0) as talk:
                    while not self._stopped:
                        count += 1
                        self._write(talk, chance, f"{number}.{count}")
            except OSError, EOFError, ValueError, AssertionError:
                time.sleep(0.01)

    def _write(self, talk: Talk, chance: random.Random, value: str) -> None:
        key = f"k{chance.randrange(5)}"
        if chance.random() < 0.3:
            ops = [{"op": "put", "key": key, "value": value}, {"op": "put", "key": f"{key}/x", "value": value}]
            reply = talk.ask(op="batch", ops=ops)
        else:
            reply = talk.ask(op="put", key=key, value=value)
        if not reply["ok"]:
            raise OSError(reply["message"])
        self.acknowledged.append((reply["rev"], key, value))
        time.sleep(size(0.01, 0.001))


def agree(watchers: list[ResumingWatcher], truth: list[dict[str, Any]]) -> None:
    """Each of them was told exactly what happened, of what it wanted."""
    for watcher in watchers:
        assert not watcher.errors, watcher.errors[:5]
        since = watcher._since or 1
        ((how, name),) = watcher.what.items()
        wanted = [
            {k: change[k] for k in ("event", "key", "value", "rev", "version") if k in change}
            for change in truth
            if change["rev"] >= since and (change["key"] == name if how == "key" else change["key"].startswith(name))
        ]
        assert watcher.events == wanted


def whole_history(node: NodeServer, **what: str) -> list[dict[str, Any]]:
    """All changes that `node` has kept, page by page."""
    found: list[dict[str, Any]] = []
    first = 1
    while True:
        page = ask(node.address, **{"op": "history", "from": first, "limit": 1000, **what})
        assert page["ok"], page
        found += page["changes"]
        if not page["more"]:
            return found
        first = found[-1]["rev"] + 1


@pytest.mark.slow
@pytest.mark.proof
def test_watchers_on_every_node_see_each_change_once_in_order_through_kills_and_restarts(
    cluster: Clusters, record_property: State
) -> None:
    """Every second round kills the leader; of the others, one kills a follower, and one has a follower leave by
    itself."""
    rounds = size(4, 24)
    three = cluster(3, retain=size(100_000, 5_000_000), retain_bytes=4 << 30, checkpoint_every=300, tuned=EAGER)
    n1, n2, n3 = three.nodes
    watchers = [
        ResumingWatcher([n1, n2, n3], prefix="", since=1),
        ResumingWatcher([n2], prefix="k1"),
        ResumingWatcher([n3, n1], key="k2", since=1),
        ResumingWatcher([n3], prefix="k3/"),
    ]
    with watchers[0], watchers[1], watchers[2], watchers[3], Writers(three.nodes) as writers:
        for number in range(rounds):
            leader = three.wait_ready()
            victim = leader if number % 2 == 0 else three.followers()[number // 4 % 2]
            before = len(writers.acknowledged)
            if number % 4 == 3:
                victim.term()
            else:
                victim.kill()
            wait(lambda b=before: len(writers.acknowledged) > b + 20, 20, "writes go on")
            victim.start()
        three.wait_ready()
        wait(lambda: len(writers.acknowledged) > 100, what="there are enough writes")
        writers.__exit__()
        last = ask(three.leader().address, op="put", key="end", value=1)["rev"]
        for watcher in watchers:
            watcher.wait_for(last)
    truth = whole_history(three.leader())
    agree(watchers, truth)
    told = {(change["rev"], change["key"], change["value"]) for change in truth if change["event"] == "put"}
    assert told.issuperset(writers.acknowledged) and len(writers.acknowledged) > 100
    assert sum(watcher.resumed for watcher in watchers) > 0
    record_property("kills of the leader", rounds // 2)
    record_property("restarts of followers", rounds // 2)
    record_property("writes acknowledged", len(writers.acknowledged))
    record_property("changes", len(truth))
    record_property("events told to the four watchers", [len(watcher.events) for watcher in watchers])
    record_property("resumed", [watcher.resumed for watcher in watchers])


@pytest.mark.slow
def test_a_watcher_resumes_without_gaps_after_its_node_is_wiped_and_resynced(cluster: Clusters) -> None:
    three = cluster(3, retain=3000, checkpoint_every=20, replace_after=1)
    leader = three.leader()
    follower = three.followers()[0]
    with ResumingWatcher([follower], prefix="", since=1) as watcher:
        with Talk(leader.address) as writer:
            for i in range(60):
                writer.ask(op="put", key=f"k{i % 3}", value=i)
            watcher.wait_for(writer.ask(op="put", key="a", value=1)["rev"])
            follower.wipe()  # it is a new member to the others, but for its name
            for i in range(60, 120):
                writer.ask(op="put", key=f"k{i % 3}", value=i)
            writer.ask(op="snapshot")
        follower.start()
        three.wait_ready(30, voters=3)
        last = ask(leader.address, op="put", key="end", value=1)["rev"]
        watcher.wait_for(last)
    agree([watcher], whole_history(leader))
    assert whole_history(follower) == whole_history(leader)
    assert watcher.resumed >= 1


@pytest.mark.slow
def test_a_stopping_node_notifies_its_watchers_and_exits_without_waiting_for_them(cluster: Clusters) -> None:
    three = cluster(3)
    leader = three.leader()
    with Talk(leader.address) as one, Talk(leader.address) as two:
        one.ask(op="watch", prefix="")
        two.send(http("GET", "/watch"))
        assert leader.term() == 0  # while both are still connected
        told = event(one)
        assert (told["event"], told["error"]) == ("error", "shutting_down")
        assert b"event: error\ndata:" in two.rest()


def test_history_and_watches_show_session_writes_and_lease_deletions(node: NodeServer, talk: Talk) -> None:
    client = ask(node.address, op="session_open")["client"]
    lease = ask(node.address, op="lease_grant", ttl=60)["lease"]
    talk.ask(op="watch", prefix="s1/")
    put = {"op": "put", "key": "s1/a", "value": 1, "client": client, "seq": 1, "lease": lease}
    revs = [ask(node.address, **put)["rev"] for _ in range(2)]
    ask(node.address, op="put", key="s1/b", value=1, lease=lease)
    gone = ask(node.address, op="lease_revoke", lease=lease)["rev"]
    told = [event(talk) for _ in range(4)]
    assert [(one["event"], one["key"]) for one in told] == [
        ("put", "s1/a"), ("put", "s1/b"), ("delete", "s1/a"), ("delete", "s1/b"),
    ]  # fmt: skip
    assert told[0]["rev"] == revs[0] == revs[1] and told[2]["rev"] == told[3]["rev"] == gone
    changes = ask(node.address, op="history", prefix="s1/")["changes"]
    assert [change.get("client") for change in changes] == [client, None, None, None]
