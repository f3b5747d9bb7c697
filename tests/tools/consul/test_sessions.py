"""Sessions, and the locks that they hold."""

from __future__ import annotations

import threading
import time
from urllib.parse import quote

import pytest
from consul import ConsulException, NotFound

from tests.support.consul import Front, relayed
from tests.support.consul_sessions import UNKNOWN, acquire, create
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import wait
from tests.support.processes import run


def holder(front, key):
    return front.send("GET", f"/v1/kv/{key}").json[0].get("Session")


def test_a_session_is_created_shown_renewed_and_destroyed(consul, client):
    session = consul.session.create(name='"🦀"', ttl=60, lock_delay=20, behavior="delete", checks=[])
    index, shown = consul.session.info(session)
    assert shown == {
        "ID": session,
        "Name": '"🦀"',
        "Node": "here",
        "LockDelay": 20 * 10**9,
        "Behavior": "delete",
        "TTL": "60s",
        "NodeChecks": [],
        "ServiceChecks": None,
        "CreateIndex": int(index),
        "ModifyIndex": int(index),
    }
    assert consul.session.renew(session) == shown
    assert consul.session.list()[1] == consul.session.node("here")[1] == [shown]
    assert consul.session.node("there")[1] == []
    lease = client[f"consul/alive/{session}"]
    assert [one.ttl_s for one in client.leases() if one.id == lease] == [120]  # twice the TTL, as in Consul
    assert consul.session.destroy(session) is consul.session.destroy(session) is True
    assert consul.session.info(session)[1] is None
    with pytest.raises(NotFound, match=f"Session id '{session}' not found"):
        consul.session.renew(session)
    assert client.count() == 0 and lease not in [one.id for one in client.leases()]


@pytest.mark.parametrize(
    ("body", "shown"),
    [
        ("", {"LockDelay": 15 * 10**9, "Behavior": "release", "TTL": "", "NodeChecks": ["serfHealth"], "Name": ""}),
        ('{"ttl":"20.0s","lockdelay":"0.001s","checks":[]}', {"TTL": "20.0s", "LockDelay": 10**6, "NodeChecks": []}),
        ('{"LockDelay":5,"Checks":["serfHealth"]}', {"LockDelay": 5 * 10**9, "NodeChecks": ["serfHealth"]}),
        ('{"LockDelay":5000,"TTL":"0s","Name":null,"Other":1}', {"LockDelay": 5000, "TTL": "0s", "Name": ""}),
    ],
)
def test_settings_are_read_as_consul_reads_them(front, consul, body, shown):
    session = front.send("PUT", "/v1/session/create", body).json["ID"]
    assert shown.items() <= consul.session.renew(session).items()


@pytest.mark.parametrize(
    ("body", "status", "begins"),
    [
        ('{"TTL":"0.5s"}', 500, "Invalid Session TTL '500000000', must be between [1s=24h0m0s]"),
        ('{"TTL":"25h"}', 500, "Invalid Session TTL"),
        ('{"TTL":"10"}', 500, "Session TTL '10' invalid"),
        ('{"TTL":10}', 400, "Request decode failed: TTL must be a string"),
        ('{"Behavior":"keep"}', 500, "Invalid Behavior setting 'keep'"),
        ('{"Node":"there"}', 500, "Missing node registration"),
        ('{"Node":""}', 500, "Must provide Node"),
        ('{"Checks":["web"]}', 500, "Missing check 'web' registration"),
        ('{"ServiceChecks":[{"ID":"web"}]}', 500, "Missing check 'web' registration"),
        ('{"LockDelay":"soon"}', 400, "Request decode failed"),
        ('{"LockDelay":1e300}', 400, "Request decode failed"),
        ('{"Name":"\\ud800"}', 400, "Request decode failed"),
        ("[" * 100_000, 400, "Request decode failed"),
        ("[]", 400, "Request decode failed"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_bad_settings_create_nothing(front, client, body, status, begins):
    reply = front.send("PUT", "/v1/session/create", body)
    assert (reply.status, reply.text[: len(begins)], client.count()) == (status, begins, 0)


def test_a_lock_has_one_holder_and_lock_index_counts_acquisitions(consul):
    def state():
        entry = consul.kv.get("lock")[1]
        return entry["Value"], entry["LockIndex"], entry.get("Session")

    ada, bob = consul.session.create(), consul.session.create()
    assert consul.kv.put("lock", "a", acquire=ada) is True
    assert consul.kv.put("lock", "b", acquire=bob) is consul.kv.put("lock", "b", release=bob) is False
    assert consul.kv.put("lock", "again", acquire=ada) is True
    assert state() == (b"again", 1, ada)
    assert consul.kv.put("lock", "free", release=ada) is True
    assert state() == (b"free", 1, None)
    assert consul.kv.put("lock", "b", acquire=bob) is True  # a release causes no delay
    assert state() == (b"b", 2, bob)
    assert consul.kv.put("lock", "plain") is True  # locks are advisory
    assert state() == (b"plain", 0, bob)
    with pytest.raises(ConsulException, match=f'500 invalid session "{UNKNOWN}"'):
        consul.kv.put("other", "x", acquire=UNKNOWN)


@pytest.mark.parametrize("session", ["1" * 36, "x", "g" * 36, "a/🦀", "x" * 5000], ids=lambda text: text[:4])
def test_a_non_uuid_id_is_treated_as_an_unknown_session(front, client, session):
    session = quote(session)
    assert front.send("GET", f"/v1/session/info/{session}").json == []
    assert front.send("PUT", f"/v1/session/renew/{session}").status == 404
    assert front.send("PUT", f"/v1/session/destroy/{session}").json is True
    assert front.send("PUT", f"/v1/kv/k?acquire={session}").text.startswith("invalid session")
    assert front.send("PUT", f"/v1/kv/k?release={session}").json is False
    assert client.count() == 0


@pytest.mark.slow
@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_the_end_of_a_session_frees_only_the_keys_that_it_still_holds(front, consul, client, behavior):
    session, other = create(front, Behavior=behavior), create(front)
    for key in ("held", "released", "deleted", "tree/taken"):
        assert consul.kv.put(key, key, flags=3, acquire=session)
    consul.kv.put("released", "free", release=session)
    consul.kv.delete("deleted")
    consul.kv.delete("tree/", recurse=True)
    assert acquire(front, "tree/taken", other)
    consul.session.destroy(session)
    left = {one["Key"]: (one["Value"], one["Flags"], one.get("Session")) for one in consul.kv.get("", recurse=True)[1]}
    assert left.pop("held", None) == ((b"held", 3, None) if behavior == "release" else None)
    assert left == {"released": (b"free", 0, None), "tree/taken": (None, 0, other)}
    assert [key for key in client.keys() if session in key] == []  # noqa: SIM118


@pytest.mark.parametrize(("count", "value"), [(700, b""), (12, b'"' * (512 << 10))], ids=["many", "large"])
@pytest.mark.release
def test_destroying_a_session_releases_more_keys_than_fit_in_one_transaction(front, consul, client, count, value):
    session = create(front, LockDelay="60s")
    for n in range(count):
        assert consul.kv.put(f"k/{n}", value, acquire=session)
    assert consul.session.destroy(session)
    assert [one.get("Session") for one in consul.kv.get("k/", recurse=True)[1]] == [None] * count
    assert (client.count("consul/held/"), client.count("consul/delay/")) == (0, count)


@pytest.mark.slow
def test_a_session_lasts_twice_its_ttl_after_the_last_renewal(front):
    session = create(front, TTL="2s")
    assert acquire(front, "lock", session)
    index = front.send("GET", "/v1/kv/lock").index
    assert front.send("GET", f"/v1/kv/lock?index={index}&wait=1s").index == index
    renewed_s = time.monotonic()
    assert front.send("PUT", f"/v1/session/renew/{session}").status == 200
    assert "Session" not in front.send("GET", f"/v1/kv/lock?index={index}").json[0]
    assert time.monotonic() - renewed_s >= 4
    assert front.send("PUT", f"/v1/session/renew/{session}").status == 404


@pytest.mark.slow
def test_a_lock_delay_begins_when_the_session_ends(front):
    first, second = create(front, LockDelay="1s"), create(front)
    assert acquire(front, "lock", first)
    ended_s = time.monotonic()
    front.send("PUT", f"/v1/session/destroy/{first}")
    assert acquire(front, "other", second)
    wait(lambda: acquire(front, "lock", second), 30)
    assert time.monotonic() - ended_s >= 1


@pytest.mark.slow
@pytest.mark.parametrize("delay", ["0s", "0.001s"])
def test_the_1_ms_lock_delay_used_by_patroni_is_treated_as_zero(front, delay):
    for _ in range(10):
        session = create(front, LockDelay=delay)
        assert acquire(front, "leader", session) is True
        front.send("PUT", f"/v1/session/destroy/{session}")


@pytest.mark.release
def test_a_lock_is_released_even_if_its_delay_expires_before_the_commit(front):
    for n in range(10):
        session = create(front, LockDelay="1.1ms")
        assert acquire(front, f"k{n}", session, "x" * 500_000)
        assert front.send("PUT", f"/v1/session/destroy/{session}").json is True
        assert holder(front, f"k{n}") is None


@pytest.mark.slow
def test_a_new_front_ends_the_sessions_that_expired_while_none_ran(cluster, tmp_path):
    one = cluster(1, registry=False)
    db = one.client()
    foreign = {"consul/session/mine": {"Node": 1}, f"consul/session/{UNKNOWN}": "no session"}
    db.update(foreign)
    with Front(tmp_path, one.addresses) as front:
        expired, alive = create(front, TTL="1h"), create(front)
        assert acquire(front, "a", expired) and acquire(front, "b", alive)
        front.kill()
        db.lease_revoke(db[f"consul/alive/{expired}"])
        front.start()
        wait(lambda: holder(front, "a") is None, 30)
        assert holder(front, "b") == alive and {key: db[key] for key in foreign} == foreign
        assert [one["ID"] for one in front.send("GET", "/v1/session/list").json] == [alive]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["export", "mirror"])
def test_export_and_mirror_copy_keys_but_not_locks_or_lock_delays(front, alone, cluster, tmp_path, way):
    holding, ended = create(front, TTL="1h"), create(front, LockDelay="60s")
    assert acquire(front, "held", holding, "a") and acquire(front, "delayed", ended, "b")
    front.send("PUT", f"/v1/session/destroy/{ended}")
    other = cluster(1, registry=False)
    steps = {
        "export": [(alone, "export", tmp_path / "all.jsonl"), (other, "import", tmp_path / "all.jsonl")],
        "mirror": [(alone, "mirror", other.addresses, "consul/", "--once")],
    }
    for one, *words in steps[way]:
        assert run("ddb.tools.cli.main", *words, "--server", one.addresses).returncode == 0
    with Front(tmp_path, other.addresses) as copy:
        assert [copy.send("GET", f"/v1/kv/{key}?raw").text for key in ("held", "delayed")] == ["a", "b"]
        session = create(copy)
        assert acquire(copy, "delayed", session)
        wait(lambda: acquire(copy, "held", session), 30)


@pytest.mark.release
def test_many_sessions_that_expire_together_all_end(front, client):
    sessions = [create(front, Behavior="delete") for _ in range(300)]
    assert all(acquire(front, session, session) for session in sessions)
    client.delete_prefix("consul/alive/")
    wait(lambda: client.count() == 0, 60)


@pytest.mark.slow
def test_if_no_lease_can_be_granted_the_lock_is_held_until_its_delay_expires(cluster, tmp_path):
    (node,) = cluster(1, registry=False).nodes

    def pass_on(request):
        return failure("overloaded") if request["op"] == "lease_grant" else relayed(node, request)

    with FakeServer(pass_on) as relay, Front(tmp_path, relay.address, "--no-discover", "--timeout", 2) as front:
        assert "need a lease" in front.send("PUT", "/v1/session/create", {"TTL": "1h"}).text
        session = create(front, LockDelay="3s")
        assert acquire(front, "lock", session)
        ended_s = time.monotonic()
        wait(lambda: front.send("PUT", f"/v1/session/destroy/{session}").status == 200, 30)
        assert holder(front, "lock") is None and time.monotonic() - ended_s >= 3


@pytest.mark.slow
def test_a_gateway_on_a_slow_link_can_release_many_locks(cluster, tmp_path):
    """Reading all of them would take longer than its timeout."""
    (node,) = cluster(1, registry=False).nodes

    def pass_on(request):
        if request.get("key", "").startswith("consul/kv/"):
            with slow_link:
                time.sleep(0.025)
        return relayed(node, request)

    slow_link = threading.Lock()
    with Front(tmp_path, node.address) as near:
        session = create(near)
        assert all(acquire(near, f"k{n}", session) for n in range(200))
    with FakeServer(pass_on) as relay, Front(tmp_path, relay.address, "--no-discover", "--timeout", 4) as far:
        wait(lambda: far.send("PUT", f"/v1/session/destroy/{session}").status == 200, 60)
        assert [entry.get("Session") for entry in far.send("GET", "/v1/kv/?recurse").json] == [None] * 200
