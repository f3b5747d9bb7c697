"""Every way to make a write conditional. With a false condition the key stays as it is, and with a true one it changes.

The key starts with the value "old" at version 2. The nodes for the protocol and for HTTP are simulated, so that
mutation testing can change their code.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from unittest import mock
from urllib.parse import quote

import pytest

import ddb
from ddb import aio
from ddb.tools.cli.main import main
from tests.support.either_client import Program
from tests.support.secured import Talk, add_user, secured
from tests.support.sim_dialects import DIALECTS, HttpTalk
from tests.support.simulated import CALM, Simulated
from tests.support.timeouts import HANG_S

KEY = 'k/"\\🐬'
PATH = f"/kv/{quote(KEY, safe='')}"
PUT = {"op": "put", "key": KEY, "value": "new"}
DELETE = {"op": "delete", "key": KEY}


def conditions(rev):
    """Pairs of a false and a true condition, while KEY has the revision `rev`."""
    own = [
        ({"exists": False}, {"exists": True}),
        ({"rev": 0}, {"rev": rev}),
        ({"rev": rev, "op": "!="}, {"rev": 0, "op": "!="}),
        ({"rev": rev, "op": "<"}, {"rev": rev + 1, "op": "<"}),
        ({"version": 2, "op": ">"}, {"version": 1, "op": ">"}),
        ({"value": None}, {"value": "old"}),
        ({"value": ""}, {"value": "", "op": "!="}),
    ]
    pairs = [({"key": KEY, **false}, {"key": KEY, **true}) for false, true in own]
    false, true = pairs[0]
    return [
        *pairs,
        ({"key": "absent", "exists": True}, {"key": "absent", "exists": False}),
        ({"prefix": "k/", "count": 0}, {"prefix": "k/", "count": 1}),
        ([true, false], [true, true]),
        ([false, true], [true]),
    ]


def check(reset, write, read):
    """`reset()` restores the key and returns its revision. `write(condition)` returns whether it was applied."""
    for index in range(len(conditions(0))):
        false, true = conditions(reset())[index]
        assert not write(false) and read() == "old", false
        assert write(true) and read() != "old", true


# --- the protocol and HTTP


@pytest.fixture(scope="module")
def three():
    with secured():
        three = Simulated(3, expect=3, timing=CALM)
        three.settle()
        add_user(three, "writer", {"": "rw"})
    return three


@pytest.fixture
def simulated(three):
    with secured():  # not for the whole module, or the real node below could be forked with these patches
        yield three


def reset(simulated):
    ops = [DELETE, {**PUT, "value": "first"}, {**PUT, "value": "old"}]
    return Talk(simulated, simulated.leader, None).ask(op="txn", then=ops)["rev"]


def read(simulated):
    return Talk(simulated, simulated.leader, None).ask(op="get", key=KEY)["value"]


REQUESTS = {
    "put": lambda condition: {**PUT, "if": condition},
    "put with a TTL": lambda condition: {**PUT, "if": condition, "ttl": 3600},
    "put of a long value": lambda condition: {**PUT, "if": condition, "value": "x" * 70_000},
    "delete": lambda condition: {**DELETE, "if": condition},
    "txn": lambda condition: {"op": "txn", "if": condition, "then": [PUT], "else": [{"op": "get", "key": KEY}]},
}


@pytest.mark.parametrize(
    ("dialect", "token", "in_session"),
    [("frames", None, False), ("words", "writer", False), ("HTTP", "writer", True)],
)
@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_is_applied_only_if_its_condition_holds(simulated, name, dialect, token, in_session):
    talk = DIALECTS[dialect](simulated, simulated.followers[0] if token else simulated.leader, token)
    client = talk.ask(op="session_open")["client"]
    numbers = iter(range(1, 1000))

    def write(condition):
        session = {"client": client, "seq": next(numbers)} if in_session else {}
        reply = talk.ask(**REQUESTS[name](condition), **session)
        return reply["succeeded" if name == "txn" else "applied"]

    check(lambda: reset(simulated), write, lambda: read(simulated))


FALSE = {"key": KEY, "exists": False}


@pytest.mark.parametrize("dialect", ["frames", "HTTP"])
@pytest.mark.parametrize(
    "request_",
    [
        {"op": "delete_range", "prefix": "k/", "if": FALSE},
        {"op": "batch", "ops": [PUT], "if": FALSE},
        {"op": "batch", "ops": [{**PUT, "if": FALSE}]},
        {"op": "txn", "then": [{**PUT, "if": FALSE}]},
        {"op": "incr", "key": "absent", "if": FALSE},
        {"op": "queue_put", "queue": "q", "value": 1, "if": FALSE},
        {**PUT, "if_": FALSE},
        {**PUT, "nx": True},
        {**DELETE, "prev_value": "other"},
        {**PUT, "if": {"exists": True, "rev": 0}},
    ],
    ids=lambda request: "-".join([request["op"], *list(request)[1:]]),
)
def test_a_condition_that_would_be_ignored_is_refused(simulated, dialect, request_):
    reset(simulated)
    assert DIALECTS[dialect](simulated, simulated.leader, None).ask(**request_)["error"] == "bad_request"
    assert read(simulated) == "old"


HEADERS = [  # the name, a false value and a true one
    ("If-Match", '"1"', '"REV"'),
    ("If-Match", '"1", "2"', '"1", "REV"'),
    ("If-Match", '"1", "2"', '"REV", "1"'),
    ("If-Match", 'W/"REV"', '"0REV"'),
    ("If-Match", '"REV@other"', "*"),
    ("If-None-Match", "*", '"1"'),
    ("If-None-Match", '"1", "REV"', '"1", "2"'),
    ("If-None-Match", 'W/"REV"', 'W/"1"'),
]


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize(("name", "false", "true"), HEADERS)
def test_an_http_write_is_applied_only_if_its_header_matches(simulated, method, name, false, true):
    talk = HttpTalk(simulated, simulated.followers[0], "writer")
    rev = str(reset(simulated))
    assert talk.http(method, PATH, headers={name: false.replace("REV", rev)})[0] == 412 and read(simulated) == "old"
    assert talk.http(method, PATH, headers={name: true.replace("REV", rev)})[0] < 300 and read(simulated) != "old"


def test_an_http_write_must_satisfy_both_of_its_headers(simulated):
    talk = HttpTalk(simulated, simulated.followers[0], "writer")
    rev = reset(simulated)
    for match, none_match in [("*", f'"{rev}"'), (f'"1", "{rev}"', "*"), ('"1"', '"2"')]:
        assert talk.http("PUT", PATH, headers={"If-Match": match, "If-None-Match": none_match})[0] == 412
    assert talk.http("PUT", "/kv/absent", headers={"If-Match": "*"})[0] == 412
    assert read(simulated) == "old"


@pytest.mark.parametrize(
    ("method", "target", "body", "headers"),
    [
        ("PUT", f"{PATH}?if=1", b"", {}),
        ("PUT", f"{PATH}?rev=1", b"", {}),
        ("PUT", f"{PATH}?cas=1", b"", {}),
        ("PUT", f"{PATH}?tll=60", b"", {}),
        ("PUT", f"{PATH}?value=new", b"", {}),
        ("PUT", PATH, b"", {"X-Ddb-Ttl": "60"}),
        ("DELETE", "/kv?prefix=", b"", {}),
        ("DELETE", "/kv?prefix=k/&limit=1", b"", {}),
        ("DELETE", "/kv?start=k/", b'{"end":"k/"}', {}),
        ("POST", "/rpc?ttl=60", json.dumps(PUT).encode(), {}),
        ("PUT", f"{PATH}?prevExist=false", b"", {}),
        ("PUT", PATH, b"", {"If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 GMT"}),
        ("PUT", PATH, b"", {"If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 GMT", "If-None-Match": '"1"'}),
        ("PUT", PATH, b"", {"If-None-Match": "7"}),
        ("PUT", PATH, b"", {"If-None-Match": '"other"'}),
        ("PUT", PATH, b"", {"If-None-Match": '"1", 7'}),
        ("PUT", PATH, b"", {"Content-Range": "bytes 0-0/3"}),
        ("DELETE", PATH, b'{"if":{"rev":1}}', {}),
        ("DELETE", PATH, b"rev=1", {}),
        ("DELETE", "/kv?prefix=k/", b"", {"If-Match": '"1"'}),
        ("DELETE", "/kv?prefix=k/", b"", {"If-Match": '"1", "2"'}),
        ("DELETE", "/kv?prefix=k/&dry_run=1", b"", {}),
        ("POST", "/rpc", json.dumps(PUT).encode(), {"If-Match": '"1"'}),
        ("POST", "/rpc", json.dumps(PUT).encode(), {"If-None-Match": "*"}),
        ("POST", "/rpc?if=1", json.dumps(PUT).encode(), {}),
    ],
)
def test_an_http_condition_or_limit_that_would_be_ignored_is_refused(simulated, method, target, body, headers):
    reset(simulated)
    assert HttpTalk(simulated, simulated.leader, "writer").http(method, target, body, headers)[0] == 400
    assert read(simulated) == "old"


@pytest.mark.parametrize("token", [None, "writer"])
@pytest.mark.parametrize("request_", [PUT, {"op": "delete_range", "prefix": "k/"}], ids=["put", "delete_range"])
def test_a_write_is_not_applied_once_its_deadline_has_passed(simulated, token, request_):
    reset(simulated)
    follower = simulated.followers[0]
    talk = Talk(simulated, follower, token)
    deadline = talk.ask(op="ping")["clock"] + 50
    with mock.patch.dict(simulated.cluster.network.slow, {(follower, simulated.leader): 0.1}):
        assert not talk.ask(**request_, deadline=deadline)["ok"]
    simulated.settle()
    assert read(simulated) == "old"


def test_a_write_with_a_deadline_from_another_nodes_clock_is_not_applied(simulated):
    reset(simulated)
    talks = [Talk(simulated, name, None) for name in simulated.followers]
    clocks = [talk.ask(op="ping")["clock"] for talk in talks]
    for talk, clock in zip(talks, reversed(clocks)):
        assert talk.ask(**PUT, deadline=clock + 5000)["error"] == "overloaded" and read(simulated) == "old"
    assert talks[0].ask(**PUT, deadline=clocks[0] + 5000)["ok"]


@pytest.mark.parametrize("token", [None, "writer"])
def test_a_range_delete_in_several_steps_stays_within_its_range(simulated, token):
    talk = Talk(simulated, simulated.leader, token)
    assert talk.ask(
        op="batch", ops=[{**PUT, "key": key} for key in ("range", "range/1", "range/2", "range/3", "range0")]
    )["ok"]
    with mock.patch("ddb.state.kv.DELETED_ROWS_MAX", 1):
        assert talk.ask(op="delete_range", prefix="range/")["deleted"] == 3
        simulated.settle()
    assert [item["key"] for item in talk.ask(op="scan", prefix="range")["items"]] == ["range", "range0"]


def test_an_http_write_with_a_used_sequence_number_is_not_applied_again(simulated):
    talk = HttpTalk(simulated, simulated.leader, "writer")
    target = f"{PATH}?client={talk.ask(op='session_open')['client']}&seq=1"
    assert [talk.http("PUT", target, value)[0] < 300 for value in (b"once", b"twice")] == [True, True]
    assert read(simulated) == "once"


# --- the Python clients


@pytest.fixture(params=[ddb, aio], ids=["blocking", "asyncio"])
def do(request):
    with contextlib.closing(Program(request.param)) as program:
        yield program


def reset_with(client):
    return client.txn(then=[DELETE, {**PUT, "value": "first"}, {**PUT, "value": "old"}]).rev


def read_with(client):
    return client.get(KEY, None)


CALLS = {
    "put": lambda target, condition: target.put(KEY, "new", if_=condition),
    "put with a TTL": lambda target, condition: target.put(KEY, "new", if_=condition, ttl_s=3600),
    "delete": lambda target, condition: target.delete(KEY, if_=condition),
    "txn": lambda target, condition: target.txn(condition, [PUT]),
}


@pytest.mark.parametrize("through", ["client", "exactly once", "pipeline"])
@pytest.mark.parametrize("name", CALLS)
def test_a_client_call_is_applied_only_if_its_condition_holds(alone, client, do, name, through):
    db = do.connect(alone.addresses, exactly_once=through == "exactly once")

    def write(condition):
        if through != "pipeline":
            return do(CALLS[name](db, condition))
        pipeline = db.pipeline()
        later = CALLS[name](pipeline, condition)
        do(pipeline.send())
        return later.result

    check(lambda: reset_with(client), write, lambda: read_with(client))


def test_a_pipelined_txn_runs_its_else_branch_if_its_condition_fails(client):
    reset_with(client)
    with client.pipeline() as pipeline:
        pipeline.txn(FALSE, [DELETE], [PUT])
    assert read_with(client) == "new"


def test_a_pipelined_put_keeps_its_lease_and_ttl_and_is_sent_only_once(client):
    reset_with(client)
    pipeline = client.pipeline()
    pipeline.put(KEY, "new", lease=10**9)
    pipeline.incr("visits", 5, ttl_s=3600)
    pipeline.put("code", 1, ttl_s=3600)
    pipeline.put("code", 2, keep_ttl=True)
    with pytest.raises(ddb.BadRequest, match="lease"):
        pipeline.send()
    pipeline.send()
    assert read_with(client) == "old" and client["visits"] == 5
    assert client.get("visits").ttl_s and client.get("code").ttl_s


def test_a_transaction_whose_block_raises_writes_nothing(client):
    reset_with(client)
    with pytest.raises(ZeroDivisionError):
        client.transact(lambda tx: (tx.put(KEY, "new"), 1 / 0))
    assert read_with(client) == "old"


def test_pop_in_a_transaction_deletes_the_key(client):
    reset_with(client)
    assert client.transact(lambda tx: tx.pop(KEY)) == "old" and read_with(client) is None


def test_setdefault_keeps_an_existing_value(client):
    reset_with(client)
    assert client.setdefault(KEY, "new") == read_with(client) == "old"


@pytest.mark.parametrize("method", ["put", "delete"])
def test_a_conditional_write_cannot_be_repeated_outside_a_session(client, method):
    with pytest.raises(ddb.BadRequest, match="repeat"):
        getattr(client, method)(*[KEY, "new"][: 1 + (method == "put")], if_=FALSE, repeat=True)


async def listed(tx, prefix):
    return [pair async for pair in tx.items(prefix)]


async def after(first, second):
    await first
    await second


READS = {  # a read within a transaction, and another client's write that must invalidate it
    "get, then put": (lambda tx: tx.get(KEY), PUT),
    "get, then delete": (lambda tx: tx.get(KEY), DELETE),
    "item, then put": (lambda tx: tx.item(KEY), PUT),
    "pop, then put": (lambda tx: tx.pop(KEY), PUT),
    "get of a missing key, then put": (lambda tx: tx.get("k/2"), {**PUT, "key": "k/2"}),
    "items, then put": (lambda tx: listed(tx, "k/"), PUT),
    "items, then add": (lambda tx: listed(tx, "k/"), {**PUT, "key": "k/2"}),
    "items, then delete": (lambda tx: listed(tx, "k/"), DELETE),
    "other items and get, then put": (lambda tx: after(listed(tx, "other/"), tx.get(KEY)), PUT),
    "get and other items, then put": (lambda tx: after(tx.get(KEY), listed(tx, "other/")), PUT),
    "items and other get, then put": (lambda tx: after(listed(tx, "k/"), tx.get("other")), PUT),
    "narrow and wide items, then put": (lambda tx: after(listed(tx, "k/x"), listed(tx, "k/")), PUT),
    "get and items, then add": (lambda tx: after(tx.get("k/"), listed(tx, "k/")), {**PUT, "key": "k/2"}),
}


@pytest.mark.parametrize("writes", [True, False], ids=["writing", "read-only"])
@pytest.mark.parametrize("name", READS)
def test_a_transaction_commits_only_if_its_reads_are_still_valid(alone, client, name, writes):
    read, interference = READS[name]
    reset_with(client)
    attempts = []

    async def body(tx):
        attempts.append(tx)
        await read(tx)
        if len(attempts) == 1:
            client.call(interference)
        if writes:
            tx.put(f"attempt/{len(attempts)}", True)

    async def run():
        async with aio.connect(alone.addresses, timeout_s=HANG_S) as db:
            await db.transact(body)

    asyncio.run(run())
    assert [attempt.succeeded() for attempt in attempts] == [False, True]
    assert list(client.keys("attempt/")) == (["attempt/2"] if writes else [])


# --- the command line


@pytest.mark.parametrize("command", [["put", KEY, "new"], ["del", KEY]], ids=["put", "del"])
@pytest.mark.parametrize(
    ("false", "true"),
    [
        ("--if-rev=0", "--if-rev=REV"),
        ("--if-version=0", "--if-version=2"),
        ("--if-value=", "--if-value=old"),
        ("--if-exists --if-version=1", "--if-exists"),
        ("--if-absent", "--if-exists"),
    ],
)
def test_a_command_is_applied_only_if_its_condition_holds(alone, client, capsys, command, false, true):
    rev = str(reset_with(client))

    def run(options):
        return main(["--server", alone.addresses, *command, *options.replace("REV", rev).split()])

    assert run(false) == 4 and read_with(client) == "old"
    assert run(true) == 0 and read_with(client) != "old"
