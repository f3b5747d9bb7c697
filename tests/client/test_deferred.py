"""A call that is sent later is checked at once, and no error denies a write that was applied."""

import asyncio
import datetime
import enum
import functools
import math

import pytest

import ddb
from ddb import errors
from tests.support.fake_server import failure
from tests.support.timeouts import HANG_S


def nested(levels):
    return functools.reduce(lambda inner, _: [inner], range(levels), 1)


DAY = datetime.date(2024, 2, 29)
WRONG_PUTS = [
    *({"value": value} for value in (DAY, [{1}], math.nan, {"a": -math.inf}, "\ud800", {"\udc00": 1}, 10**5000)),
    *({"value": value} for value in ({1: 2}, nested(128), nested(5000), [0] * 250_001, "\0" * (3 << 20))),
    *({"key": key} for key in ("", 7, None, b"k", ["k"], "\ud800", "k" * 4097, "🦉" * 1025)),
    *({"ttl_s": ttl_s} for ttl_s in (0, True, 1e9)),
    {"lease": "mine"},
    {"lease": 1, "ttl_s": 1},
]


@pytest.mark.slow
def test_an_invalid_pipeline_call_raises_immediately_without_affecting_the_other_calls(do, client):
    db = do.connect(client.servers, timeout_s=HANG_S)
    pipe = db.pipeline()
    visits = pipe.incr("visits")
    for wrong in [*WRONG_PUTS, {"if_": {"value": DAY}}, {"if_": {"revision": 1}}]:
        with pytest.raises((errors.BadRequest, errors.TooLarge)):
            pipe.put(**{"key": "k", "value": 1, **wrong})
    for method, *arguments in [
        ("get", ""),
        ("delete", None),
        ("incr", "n", 0.5),
        ("scan", 1),
        ("txn", (), {"op": "x"}),
    ]:
        with pytest.raises(errors.BadRequest):
            getattr(pipe, method)(*arguments)
    do(pipe.send())
    assert (visits.result, dict(client.items())) == (1, {"visits": 1})


@pytest.mark.slow
def test_a_transaction_refuses_a_wrong_write_at_once_and_commits_the_others(client):
    def work(tx):
        tx.put("k", nested(125))
        for wrong in [*WRONG_PUTS, {"value": nested(126)}]:
            with pytest.raises((errors.BadRequest, errors.TooLarge)):
                tx.put(**{"key": "k", "value": 1, **wrong})
        with pytest.raises(errors.BadRequest):
            tx.delete("")

    client.transact(work)
    assert dict(client.items()) == {"k": nested(125)}


def test_mutating_a_value_after_a_deferred_put_does_not_change_what_is_written(client):
    word = enum.StrEnum("Word", {"OWL": '"\\🦉\n'}).OWL
    rest = [b"\xff", {"$b64": "AA=="}, 10**400, word]

    def work(writer):
        row = [0, *rest]
        for row[0] in range(2):
            writer.put(str(row[0]), row)
        row.append(DAY)
        writer.put(word, word, ttl_s=3600)

    with client.pipeline() as pipe:
        work(pipe)
    piped = dict(client.items())
    client.transact(work)
    assert dict(client.items()) == piped == {"0": [0, *rest], "1": [1, *rest], word: word}


@pytest.mark.parametrize("exactly_once", [False, True])
def test_a_request_that_cannot_be_encoded_fails_alone(do, client, exactly_once):
    pipe = do.connect(client.servers, timeout_s=HANG_S, exactly_once=exactly_once).pipeline()
    before, wrong, after = pipe.incr("n"), pipe.put("when", 0), pipe.incr("n")
    wrong.request["value"] = DAY
    with pytest.raises(errors.BadRequest, match="date"):
        do(pipe.send())
    assert (before.result, wrong.error.definite, after.result, client["n"]) == (1, True, 2, 2)


def test_the_calls_of_an_interrupted_pipeline_have_an_unknown_outcome(client):
    async def main():
        async with ddb.aio.connect(client.servers, timeout_s=HANG_S) as db:
            pipe = db.pipeline()
            visits = pipe.incr("n")
            pipe.incr("other")
            sending = asyncio.create_task(pipe.send())
            db.on_state(lambda state: sending.cancel())  # at the reply to the incr, which a new client sends alone
            await asyncio.wait([sending])
            with pytest.raises(errors.OutcomeUnknown):
                visits.result

    asyncio.run(main())
    assert client["n"] == 1


def test_a_prefix_delete_that_fails_partway_raises_an_indefinite_error(server):
    replies = [{"ok": True, "deleted": 5, "more": True}, failure("forbidden"), failure("forbidden")]
    server.answer = lambda request: replies.pop(0) if request["op"] == "delete_range" else {"ok": True}
    with ddb.connect(server.address, timeout_s=HANG_S) as db:
        for definite in (False, True):
            with pytest.raises(errors.Forbidden) as raised:
                db.delete_prefix("a/")
            assert raised.value.definite is definite


def test_a_malformed_success_reply_raises_an_indefinite_error(server):
    server.answer = lambda request: {"ok": True}
    with ddb.connect(server.address, timeout_s=HANG_S) as db, pytest.raises(errors.BadFrame) as raised:
        db.incr("n")
    assert not raised.value.definite
