"""A limit on a user's rights takes effect or is refused, and a user's past begins when it is created."""

import random

import pytest

from ddb.errors import BadRequest
from ddb.security.credentials import hash_token
from ddb.security.grants import enforceable, in_force
from ddb.state.rights import Range, Rights
from tests.support.secured import Talk, add_user
from tests.support.simulated import CALM, Simulated

PREFIXES = ["", "a", 'a/"', 'a/"🗝\\', "a/b", "b"]
SECRET = "hunter2-5f0c9a"


def right_on(held, key):
    rights = Rights({prefix: right for prefix, right in held.items() if right})
    return next((right for right in ("rw", "r") if rights.cover(Range(key, key + "\0", right == "rw"))), "")


def test_after_any_accepted_change_the_user_cannot_do_what_it_ruled_out():
    rng, refused = random.Random(1), 0
    for _ in range(3000):
        held = {prefix: rng.choice(["r", "rw"]) for prefix in rng.sample(PREFIXES, rng.randint(0, 3))}
        held |= rng.choice([{}, {}, {}, {"": "admin"}, {"": "metrics"}])
        changes = {prefix: rng.choice(["r", "rw", ""]) for prefix in rng.sample(PREFIXES, rng.randint(1, 2))}
        assert all(right_on(in_force(held), key + "!") == right_on(held, key + "!") for key in PREFIXES)
        try:
            after = held | enforceable(held, changes)
        except BadRequest:
            refused += 1
            assert any(len(right_on(held | changes, prefix + "!")) > len(right) for prefix, right in changes.items())
            continue
        assert held | enforceable(held, enforceable(held, changes)) == after, (
            "the node checks the command's result again"
        )
        for key in (prefix + "!" for prefix in PREFIXES):
            named = max((prefix for prefix in changes if key.startswith(prefix)), key=len, default=None)
            if named is None:
                assert right_on(after, key) == right_on(held, key)
            elif key == named + "!" or not changes[named] or held.get(named) in ("rw", "admin"):
                assert right_on(after, key) == changes[named], (held, changes, key)
            else:
                assert len(right_on(after, key)) >= max(len(changes[named]), key.startswith(tuple(changes)))
    assert 300 < refused < 1500


def test_a_new_right_keeps_the_higher_ones_below_it():
    assert enforceable({"config/app/": "rw"}, {"config/": "r"}) == {"config/": "r"}
    assert enforceable({"jobs/": "rw"}, {"": "metrics"}) == {"": "metrics"}


def test_a_revocation_that_does_not_fit_into_one_request_says_what_to_do():
    with pytest.raises(BadRequest, match="Revoke longer prefixes"):
        enforceable({f"tenant/{number}/": "r" for number in range(100)}, {"tenant/": ""})


def test_every_node_enforces_limits_in_the_protocol(secured_nodes):
    sim = Simulated(3, expect=3, timing=CALM)
    sim.settle()
    add_user(sim, "ada", {"config/secret/": "r", "jobs/": "rw"})
    admin, ada = (Talk(sim, sim.followers[0], token) for token in (None, "ada"))
    refused = admin.ask(op="user_add", name="bo", hash=hash_token("bo"), allow={"config/": "r", "config/secret/": ""})
    assert refused["error"] == "bad_request" and "has r on 'config/'" in refused["message"]
    assert admin.ask(op="user_allow", name="ada", allow={"jobs/prod/": "r"})["error"] == "bad_request"
    assert ada.ask(op="user_allow", name="ada", allow={"jobs/prod/": "r"})["error"] == "forbidden"
    assert admin.ask(op="user_allow", name="ada", allow={"config/": ""})["allow"] == {"jobs/": "rw"}
    assert ada.ask(op="get", key="config/secret/a")["error"] == "forbidden"


@pytest.mark.parametrize("kept_in", ["memory", "file", "versions"])
def test_a_new_user_cannot_read_a_secret_that_was_moved_away_before(secured_nodes, kept_in):
    sim = Simulated(1, timing=CALM)
    sim.settle()
    add_user(sim, "early", {"config/": "r"})
    admin = Talk(sim, "n1", None)
    written = admin.ask(op="put", key="config/secret", value=SECRET)["rev"]
    admin.ask(op="put", key="config/kept", value="first")
    moved = admin.ask(op="delete", key="config/secret")["rev"]
    admin.ask(op="put", key="config/new", value=1)
    add_user(sim, "late", {"config/": "r"})
    add_user(sim, "root", {"": "admin"})
    last = admin.ask(op="put", key="config/kept", value="second")["rev"]
    if kept_in != "memory":
        admin.ask(op="snapshot")
        sim.cluster.kill("n1", False, 0.1)
        sim.settle()
    if kept_in == "versions":
        history = sim.node("n1").engine.history
        history.stored = None
        history.forget(last)

    requests = [
        {"op": "history", **which, "previous": True, "versions": versions, "reverse": reverse, **bounds}
        for which in ({"key": "config/secret"}, {"prefix": "config/"})
        for versions in (True, False)
        for reverse in (True, False)
        for bounds in ({}, {"from": written}, {"from": moved}, {"to": moved})
    ]
    requests += [
        {"op": "get", "key": "config/secret", "rev": written},
        {"op": "get", "key": "config/secret", "rev": written, "read": "stale"},
        {"op": "scan", "prefix": "config/", "rev": moved - 1},
        {"op": "watch", "prefix": "config/", "from": written},
    ]

    def reveals(user, request):
        talk = Talk(sim, "n1", user)
        talk.ask(**request)
        if request["op"] == "watch":
            sim.run(0.5)
        talk.close()
        return SECRET in str(talk.received)

    assert [request for request in requests if reveals("late", request)] == []
    for user in ("early", "root"):
        assert all(reveals(user, request) for request in requests if kept_in != "versions" or request.get("versions"))

    late = Talk(sim, "n1", "late")
    page = late.ask(op="history", prefix="config/", versions=True, previous=True, gaps=True)
    assert page["changes"][-1]["previous"]["value"] == "first" and max(gap["to"] for gap in page["gaps"]) >= moved
    if kept_in != "versions":
        refused = late.ask(op="get", key="config/secret", rev=written)
        assert (refused["error"], refused["oldest"]) == ("compacted", moved + 1) and "your user" in refused["message"]
        assert late.ask(op="scan", prefix="config/", rev=moved)["items"][0]["value"] == "first"
        assert late.ask(op="watch", key="config/kept", **{"from": 1})["ok"], "none of its values was replaced before"
