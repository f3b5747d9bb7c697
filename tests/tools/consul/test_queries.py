"""Blocking queries: they wake for the changes that concern them, and for no others."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import ddb.aio
import ddb.testing
from ddb.net.http import HttpError
from ddb.tools.consul.queries import PAGES_MAX, Queries, Scope
from tests.support.consul import Front
from tests.support.harness import wait
from tests.support.processes import run
from tests.support.up import forked_servers

CHANGES = {
    "a key changes": ("a/1?", "PUT", "a/1", 200),
    "a key is deleted": ("a/1?", "DELETE", "a/1", 404),
    "a key is created": ("new?", "PUT", "new", 200),
    "a prefix gets a key": ("a/?recurse&", "PUT", "a/3", 200),
    "a prefix loses its oldest key": ("a/?recurse&", "DELETE", "a/1", 200),
    "a prefix loses all keys": ("a/?keys&", "DELETE", "a?recurse", 404),
    "anything changes": ("?recurse&", "PUT", "%F0%9F%A6%80", 200),
}


@pytest.fixture
def pool():
    with ThreadPoolExecutor(4) as pool:
        yield pool


@pytest.fixture
def filled(front):
    for key in ("a/1", "a/2", "b"):
        front.send("PUT", f"/v1/kv/{key}", "old")
    return front


def waiting(pool, front, target):
    """Start the blocking query `target` at the present index, and return that with the future of its answer."""
    index = front.send("GET", target).index
    answer = pool.submit(front.send, "GET", f"{target}index={index}&wait=5m", timeout_s=100)
    assert front.send("GET", f"{target}index={index}&wait=100ms").index == index  # the first has had time to begin
    assert not answer.done()
    return index, answer


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_wakes_its_query(filled, pool, change):
    query, method, key, status = CHANGES[change]
    index, answer = waiting(pool, filled, f"/v1/kv/{query}")
    filled.send(method, f"/v1/kv/{key}", "new")
    reply = answer.result()
    assert reply.status == status and reply.index > index
    assert reply.body == filled.send("GET", f"/v1/kv/{query}").body
    late = filled.send("GET", f"/v1/kv/{query}index={index}&wait=5m")  # a query that comes after the change
    assert late.body == reply.body and late.index > index


@pytest.mark.slow
@pytest.mark.parametrize("query", ["a/1?", "new?", "a/?recurse&", "new/?keys&"])
def test_other_changes_leave_the_index_as_it_is(filled, client, query):
    index = filled.send("GET", f"/v1/kv/{query}").index
    filled.send("PUT", "/v1/kv/a/1", "old")
    filled.send("PUT", "/v1/kv/a", "new")
    filled.send("PUT", "/v1/kv/newer", "new")
    filled.send("DELETE", "/v1/kv/b")
    client.put("native", 1)
    began_s = time.monotonic()
    assert filled.send("GET", f"/v1/kv/{query}index={index}&wait=0.3s").index == index
    assert time.monotonic() - began_s >= 0.3


@pytest.mark.parametrize("query", ["kv/new?", "kv/new/?recurse&", "kv/new/?keys&", "kv/a/1?", "session/list?"])
def test_a_query_with_index_1_returns_immediately(filled, query):
    reply, plain = filled.send("GET", f"/v1/{query}index=1&wait=5m"), filled.send("GET", f"/v1/{query}")
    assert (reply.status, reply.body) == (plain.status, plain.body) and reply.index > 1


def test_py_consul_waits_for_a_key_and_for_sessions(consul, front, pool):
    consul.kv.put("k", "1")
    index, _ = consul.kv.get("k")
    assert consul.kv.get("k", index=index, wait="20ms")[0] == index
    assert consul.kv.get("k", wait="5m")[0] == index  # without an index, `wait` means nothing
    _, listed = waiting(pool, front, "/v1/session/list?")
    session = consul.session.create()
    assert [one["ID"] for one in listed.result().json] == [session]
    answers = [waiting(pool, front, f"/v1/session/{path}?")[1] for path in (f"info/{session}", "node/here")]
    consul.session.destroy(session)
    assert [answer.result().json for answer in answers] == [[], []]


@pytest.mark.parametrize("query", ["a/1?", "a/?recurse&"])
def test_a_query_with_a_future_index_returns_the_current_index_after_the_wait(filled, query):
    assert filled.send("GET", f"/v1/kv/{query}index={2**64 - 1}&wait=50ms").index < 10**6


@pytest.mark.slow
def test_a_deletion_that_the_history_has_forgotten_counts_as_a_change(cluster, tmp_path):
    one = cluster(1, registry=False, retain=100, checkpoint_every=100)
    db = one.client()
    with Front(tmp_path, one.addresses) as front:
        front.send("PUT", "/v1/kv/a/1")
        index = front.send("GET", "/v1/kv/a/?recurse").index
        front.send("DELETE", "/v1/kv/a/1")
        wait(lambda: [db.incr("n") for _ in range(100)] and db.history(limit=1).oldest > index + 10, 60)
        reply = front.send("GET", f"/v1/kv/a/?recurse&index={index}&wait=5m")
        assert reply.status == 404 and reply.index > index


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("fault", ["kill", "freeze", "isolate"])
def test_a_query_wakes_no_matter_which_node_fails(tmp_path, pool, fault):
    with forked_servers(), ddb.testing.Cluster(3) as three, Front(tmp_path, three.address, "--timeout", 30) as front:
        for node in three.nodes:  # one of them serves the front's watch
            _, answer = waiting(pool, front, "/v1/kv/k?")
            getattr(node, fault)()
            assert front.send("PUT", "/v1/kv/k", node.name).json is True
            assert answer.result().json == front.send("GET", "/v1/kv/k").json
            node.heal()


@pytest.mark.slow
def test_a_query_fails_if_the_cluster_is_gone_and_works_with_a_new_one(cluster, tmp_path, pool):
    one = cluster(1, registry=False)
    (node,) = one.nodes
    with Front(tmp_path, one.addresses, "--timeout", 2) as front:
        for n in range(50):
            front.send("PUT", "/v1/kv/k", str(n))
        _, answer = waiting(pool, front, "/v1/kv/k?")
        node.wipe()
        assert answer.result().status == 500
        node.start()
        wait(lambda: "available again" in front.log, 30)
        _, answer = waiting(pool, front, "/v1/kv/k?")
        front.send("PUT", "/v1/kv/k", "new")
        assert answer.result().status == 200


@pytest.mark.slow
def test_a_query_wakes_after_the_cluster_is_silently_replaced_at_the_same_address(cluster, tmp_path, pool):
    one = cluster(1, registry=False)
    (node,) = one.nodes
    with Front(tmp_path, one.addresses, "--timeout", 60) as front:
        for n in range(50):  # the new cluster's revisions are lower
            front.send("PUT", "/v1/kv/k", str(n))
        node.wipe()
        node.start()
        _, answer = waiting(pool, front, "/v1/kv/k?")
        one.client().put("consul/kv/k", "new")
        assert answer.result().status == 200


@pytest.mark.slow
def test_queries_woken_together_each_get_their_own_response_format(filled):
    forms = ["a/?recurse&", "a/?keys&", "a/1?raw&"] * 5
    with ThreadPoolExecutor(len(forms)) as pool:
        answers = [waiting(pool, filled, f"/v1/kv/{form}")[1] for form in forms]
        filled.send("PUT", "/v1/kv/a/1", "new")
        assert [answer.result().body for answer in answers] == [
            filled.send("GET", f"/v1/kv/{form}").body for form in forms
        ]


@pytest.mark.slow
def test_watchers_of_a_large_prefix_share_the_work(front, client):
    """Without that, they would keep the front from renewing sessions."""
    client.update({f"consul/kv/p/{n}": "x" for n in range(3000)})
    index = front.send("GET", "/v1/kv/p/?recurse").index

    async def wake(count):
        async with ddb.aio.connect(client.given, timeout_s=60) as db:
            queries = Queries(db)
            asking = [asyncio.create_task(queries.ask(Scope("consul/kv/p/", True), index, 60)) for _ in range(count)]
            await db.put("consul/kv/p/new", "x")
            queries.wake("consul/kv/p/new")
            return [read for read, _ in await asyncio.gather(*asking)]

    reads = asyncio.run(wake(100))
    assert {len(read.items) for read in reads} == {3001} and len(set(reads)) == 1


@pytest.mark.slow
def test_a_prefix_is_read_whole_or_refused(client, monkeypatch):
    monkeypatch.setattr("ddb.tools.consul.queries.PAGE_KEYS", 5)

    async def read():
        async with ddb.aio.connect(client.given, timeout_s=60) as db:
            snapshot, _ = await Queries(db).ask(Scope("p/", True), 0, 0)
            return [item.key for item in snapshot.items]

    keys = [f"p/{n:04}" for n in range(5 * PAGES_MAX)]
    client.update(dict.fromkeys(keys, "x"))
    assert asyncio.run(read()) == keys
    client["p/more"] = "x"
    with pytest.raises(HttpError, match="too much data for one response") as refusal:
        asyncio.run(read())
    assert refusal.value.status == 500


@pytest.mark.slow
def test_a_query_wakes_when_a_restore_rolls_its_key_back(cluster, tmp_path, pool):
    one = cluster(1, registry=False)
    (node,) = one.nodes
    with Front(tmp_path, one.addresses, "--timeout", 60) as front:
        front.send("PUT", "/v1/kv/k", "old")
        assert run("ddb.tools.cli.main", "backup", tmp_path / "saved", "--server", node.address).returncode == 0
        front.send("PUT", "/v1/kv/k", "new")
        index, answer = waiting(pool, front, "/v1/kv/k?raw&")
        node.wipe()
        restored = run("ddb.tools.cli.main", "restore", tmp_path / "saved", "--data-dir", node.directory)
        assert restored.returncode == 0, restored.stderr
        node.start()
        assert answer.result().text == front.send("GET", f"/v1/kv/k?raw&index={index}").text == "old"
