"""The replies to `lease_list` and `lease_keepalive`, and which leases a user may see and renew."""

import pytest

from ddb.engine import lease_expiry
from ddb.errors import BadRequest
from ddb.protocol.commands import prepare
from tests.support.lease_cluster import LeaseCluster
from tests.support.replica_cluster import Asked, ReplicaCluster

KEY = 'open/"\\🌊'


def listed(cluster, user=0, at="a", **request):
    asked = Asked(cluster.now + 5)
    cluster.expiries[at].answer_list(request, asked, user)
    return cluster.answer(asked)


def ids(reply):
    return [item["lease"] for item in reply["leases"]]


def write(cluster, op, user=0, **fields):
    asked = Asked(cluster.now + 5)
    cluster.replicas["a"].writes.add(*prepare({"op": op, **fields}, user), asked)
    return cluster.answer(asked)


def attach(cluster, lease, *keys, user=0):
    for key in keys:
        assert write(cluster, "put", user, key=key, value=1, lease=lease)["ok"]


def user_with_lease(cluster):
    user = write(cluster, "user_add", name="ada", hash="0" * 64, allow={"open/": "rw"})["rev"]
    return user, write(cluster, "lease_grant", user, ttl=60)["lease"]


def test_leases_are_listed_in_pages():
    cluster = LeaseCluster("a")
    leases = [cluster.grant(60) for _ in range(4)]
    first, second = listed(cluster, limit=2), listed(cluster, limit=2, **{"from": leases[2]})
    assert (ids(first), first["more"]) == (leases[:2], True)
    assert (ids(second), second["more"]) == (leases[2:], False)


def test_one_lease_is_listed_with_its_keys_and_its_remaining_time():
    cluster = LeaseCluster("a")
    lease = cluster.grant(60)
    attach(cluster, lease, KEY)
    cluster.wait(0.5)
    item = {"lease": lease, "ttl": 60, "keys": 1, "remaining": pytest.approx(59.5, abs=0.05), "attached": [KEY]}
    assert listed(cluster, lease=lease) == {"ok": True, "leases": [item], "more": False, "rev": lease + 1}
    assert listed(cluster, lease=999)["error"] == "bad_request"


def test_a_lease_is_found_by_its_key():
    cluster = LeaseCluster("a")
    _, lease = cluster.grant(60), cluster.grant(60)
    attach(cluster, lease, KEY)
    assert ids(listed(cluster, key=KEY)) == [lease] and ids(listed(cluster, key="other")) == []
    with pytest.raises(BadRequest):
        listed(cluster, key=7)


def test_a_follower_names_the_leader_instead_of_the_remaining_time():
    cluster = LeaseCluster("ab")
    lease, leader = cluster.grant(60), cluster.leads()
    reply = listed(cluster, at="ab".replace(leader, ""))
    assert reply["leases"] == [{"lease": lease, "ttl": 60, "keys": 0}] and reply["leader"] == f"{leader}:1"
    assert "leader" not in listed(cluster, at=leader)


def test_a_user_sees_only_its_own_leases():
    cluster = LeaseCluster("a")
    foreign = cluster.grant(60)
    user, own = user_with_lease(cluster)
    attach(cluster, own, KEY, user=user)
    attach(cluster, foreign, "open/foreign")
    assert ids(listed(cluster)) == [foreign, own]
    assert ids(listed(cluster, user)) == ids(listed(cluster, user, key=KEY)) == [own]
    assert ids(listed(cluster, user, key="open/missing")) == []
    assert listed(cluster, user, lease=foreign)["error"] == "bad_request"
    assert [listed(cluster, user, key=key)["error"] for key in ("open/foreign", "secret")] == ["forbidden"] * 2


def test_a_user_renews_only_its_own_leases():
    cluster = LeaseCluster("a")
    foreign = cluster.grant(60)
    user, own = user_with_lease(cluster)
    cluster.wait(0.5)
    for lease, is_renewed in ((own, True), (foreign, False)):
        asked = Asked(cluster.now + 5)
        cluster.expiries["a"].answer_keepalive({"lease": lease}, asked, user)
        assert cluster.answer(asked)["ok"] is is_renewed
        assert (cluster.expiries["a"].remaining_s(lease, cluster.now) > 59.9) is is_renewed


def test_only_a_long_lease_list_is_delayed_by_client_backpressure(monkeypatch):
    def waits(**request):
        asked = Asked(cluster.now + 5)
        asked.is_writable = False
        cluster.expiries["a"].answer_list(request, asked)
        cluster.wait(0.05)
        return not asked.done

    monkeypatch.setattr(lease_expiry, "SMALL_ROWS", 2)
    cluster = LeaseCluster("a")
    full, empty, _ = (cluster.grant(60) for _ in range(3))
    attach(cluster, full, KEY, "b", "c")
    assert not waits(limit=2) and not waits(lease=empty) and not waits(key=KEY)
    assert waits() and waits(lease=full)


def test_a_keepalive_moves_the_deadline_before_it_is_confirmed():
    cluster = LeaseCluster("a")
    lease = cluster.grant(1)
    cluster.wait(0.9)
    assert not cluster.keep_alive(lease, "a").done
    assert cluster.expiries["a"].remaining_s(lease, cluster.now) == pytest.approx(1)


def test_grants_and_revocations_take_effect_before_the_next_tick():
    def apply(op, **fields):
        asked = cluster.write("a", op, **fields)
        for _ in range(3):
            ReplicaCluster.turn(cluster)
        return asked.body["rev"]

    cluster = LeaseCluster("a")
    expiry = cluster.expiries[cluster.leads()]
    assert expiry.remaining_s(apply("lease_grant", ttl=5), cluster.now) == pytest.approx(5)
    lease = apply("lease_grant", ttl=5)
    assert expiry.keep_alive(lease, cluster.now) == 5000
    apply("lease_revoke", lease=lease)
    with pytest.raises(BadRequest):
        expiry.keep_alive(lease, cluster.now)
