"""/v1/txn: each verb, and all or nothing."""

from __future__ import annotations

import base64
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from consul import Consul

from tests.support.consul_sessions import UNKNOWN, acquire, create


def op(verb, key, value=None, **more):
    return {"KV": {"Verb": verb, "Key": key, "Value": value and base64.b64encode(value).decode(), **more}}


def results(consul, *operations):
    reply = consul.txn.put(list(operations))
    assert reply["Errors"] is None
    return [one["KV"] for one in reply["Results"]]


def test_writes_share_one_index_and_only_reads_return_values(consul):
    consul.kv.put("t/old", "0")
    old = int(consul.kv.get("t/old")[0])
    found = results(
        consul,
        op("set", 't/"🦀', b"\xff", Flags=2**64 - 1),
        op("cas", "t/old", b"1", Index=old),
        op("check-not-exists", "missing"),
        op("get", 't/"🦀'),
        op("get-tree", "t/"),
        op("get-or-empty", "missing"),
    )
    new = int(consul.kv.get("t/old")[0])
    assert [(one["Key"], one["Value"], one["Flags"], one["CreateIndex"], one["ModifyIndex"]) for one in found] == [
        ('t/"🦀', None, 2**64 - 1, new, new),
        ("t/old", None, 0, old, new),
        ('t/"🦀', "/w==", 2**64 - 1, new, new),
        ('t/"🦀', "/w==", 2**64 - 1, new, new),
        ("t/old", "MQ==", 0, old, new),
        ("missing", None, 0, 0, 0),
    ]


def test_lock_check_and_delete_verbs_work_in_a_transaction(consul, client):
    session = consul.session.create()
    (locked, checked) = results(consul, op("lock", "a", Session=session), op("check-session", "a", Session=session))
    assert locked == checked and (locked["Session"], locked["LockIndex"]) == (session, 1)
    found = results(consul, op("check-index", "a", Index=locked["ModifyIndex"]), op("unlock", "a", Session=session))
    assert found[0] == locked and "Session" not in found[1]
    results(consul, op("set", "b"), op("lock", "c/1", Session=session), op("set", "c/2"), op("set", "d"))
    deletes = op("delete-cas", "a", Index=found[1]["ModifyIndex"]), op("delete", "b"), op("delete-tree", "c/")
    assert results(consul, *deletes, op("get-tree", "c/")) == []
    assert consul.kv.get("", keys=True)[1] == ["d"] and client.count("consul/held/") == 0


@pytest.mark.parametrize("verb", ["delete", "delete-tree"])
def test_a_key_deleted_and_set_in_one_transaction_gets_a_new_create_index(consul, verb):
    (first,) = results(consul, op("set", "k", b"v"))
    _, second = results(consul, op(verb, "k"), op("set", "k", b"w"), op("set", "k", b"v"))
    stored = consul.kv.get("k")[1]
    assert stored["CreateIndex"] == second["CreateIndex"] == second["ModifyIndex"] > first["CreateIndex"]


def test_a_failed_transaction_names_every_cause_and_writes_nothing(front, client):
    session, other = create(front), create(front)
    acquire(front, "held", session)
    index = front.send("GET", "/v1/kv/held").index
    before = list(client.items())
    causes = [
        (op("cas", "held", Index=1), 'failed to set key "held", index is stale'),
        (op("delete-cas", "held", Index=1), 'failed to delete key "held", index is stale'),
        (op("lock", "held", Session=other), 'failed to lock key "held", lock is already held'),
        (op("lock", "free", Session=UNKNOWN), f'invalid session "{UNKNOWN}"'),
        (op("lock", "free"), "missing session"),
        (
            op("unlock", "held", Session=other),
            'failed to unlock key "held", lock isn\'t held, or is held by another session',
        ),
        (op("get", "free"), 'key "free" doesn\'t exist'),
        (op("check-session", "held"), f'failed session check for key "held", current session "{session}" != ""'),
        (op("check-session", "free"), 'failed to check session, key "free" doesn\'t exist'),
        (op("check-index", "held", Index=1), f'failed index check for key "held", current modify index {index} != 1'),
        (op("check-index", "free"), 'failed to check index, key "free" doesn\'t exist'),
        (op("check-not-exists", "new"), 'key "new" exists'),
        (op("swap", "held"), 'unknown KV verb "swap"'),
    ]
    reply = front.send("PUT", "/v1/txn", [op("set", "new"), *(one for one, _ in causes)])
    errors = [{"OpIndex": place, "What": what} for place, (_, what) in enumerate(causes, 1)]
    assert (reply.status, reply.json) == (409, {"Results": None, "Errors": errors})
    assert list(client.items()) == before


def test_empty_key_and_lock_delay_errors_take_precedence_over_other_errors(front):
    ended, session = create(front, LockDelay="60s"), create(front)
    acquire(front, "k", ended)
    front.send("PUT", f"/v1/session/destroy/{ended}")
    reply = front.send("PUT", "/v1/txn", [op("get", "none"), op("lock", "k", Session=session), op("set", "")])
    whats = [error["What"] for error in reply.json["Errors"]]
    assert whats == ['failed to lock key "k" due to lock delay', "Must provide key"]


@pytest.mark.parametrize(
    ("body", "status", "words"),
    [
        ([op("set", f"k{n}") for n in range(129)], 413, "too many operations (129 > 128)"),
        ([op("set", "k", b"x" * (4 << 20))], 413, "is too large"),
        ([op("set", "k"), {"Service": {"Verb": "set"}}], 501, "no services"),
        ([op("set", "k", Indx=1)], 400, 'unknown field "Indx"'),
        ([op("set", "k", Flags=-1)], 400, "Failed to parse body"),
        ([op("set", "k", Flags=True)], 400, "Flags must be a whole number"),
        ([op("set", "k", Namespace="team")], 400, "Enterprise"),
        ([op("set", "k", Value="é!")], 400, "base64"),
        ([op("set", "k" * 4001)], 400, "The key is too long"),
        (op("set", "k"), 400, "a list is expected"),
        ([1], 400, "an object is expected"),
        ("", 400, "Failed to parse body"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_bad_transaction_writes_nothing(front, client, body, status, words):
    reply = front.send("PUT", "/v1/txn", body)
    assert (reply.status, client.count()) == (status, 0) and words in reply.text


def test_field_names_are_case_insensitive_and_128_operations_are_allowed(front):
    body = [{"kv": {"verb": "set", "KEY": f"k{n}", "value": "eA=="}, "Node": None} for n in range(128)]
    assert len(front.send("PUT", "/v1/txn", json.dumps(body)).json["Results"]) == 128
    assert front.send("GET", "/v1/kv/k127?raw").body == b"x"


@pytest.mark.slow
def test_concurrent_transactions_are_atomic(front):
    def work(n):
        with Consul(front.host, front.port) as consul:
            keys = ["a", "b"] if n % 2 else ["b", "a"]
            if n % 3:
                return len(results(consul, *(op("set", key, b"%d" % n) for key in keys))) == 2
            first, second = results(consul, *(op("get-or-empty", key) for key in keys))
            return first["Value"] == second["Value"]

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(work, range(120)))


@pytest.mark.slow
def test_the_errors_of_a_failed_transaction_reflect_a_single_revision(front):
    """`a` and `d/b` exist together or not at all, so exactly one of the two checks fails."""

    def flip():
        for verb in itertools.takewhile(lambda _: not done.is_set(), itertools.cycle(["set", "delete"])):
            assert front.send("PUT", "/v1/txn", [op(verb, "a"), op(verb, "d/b")]).status == 200
            done.wait(0.005)

    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        flipping = pool.submit(flip)
        try:
            checks = [op("check-not-exists", "a"), op("get-tree", "e/"), op("get", "d/b")]
            counts = {len(front.send("PUT", "/v1/txn", checks).json["Errors"]) for _ in range(100)}
        finally:
            done.set()
        flipping.result()
    assert counts == {1}


def test_a_transaction_with_oversized_results_fails_and_writes_nothing(front):
    front.send("PUT", "/v1/kv/t/large", b"x" * 500_000)
    reply = front.send("PUT", "/v1/txn", [op("set", "k"), *[op("get-tree", "t/")] * 64])
    assert (reply.status, front.send("GET", "/v1/kv/k").status) == (413, 404)
