"""A transaction or a task copies each value. It keeps the value's class, and never drops a change in silence."""

import asyncio
import collections
import re
import threading

import pytest

import ddb
from ddb.tools.verify.hostile_values import SCALARS, STRINGS

KEY = 'cart/"\\🛒'
Point = collections.namedtuple("Point", "x y")


class Attributes(dict):
    def __init__(self):
        self.__dict__ = self


class Guarded(dict):
    def __init__(self):
        self.lock = threading.Lock()  # which can't be copied


class Dotted(dict):
    __getattr__ = dict.__getitem__


class Frozen(dict):
    __setitem__ = update = None


def run(client, code, how="transaction"):
    """Run `code` with a writer `tx`, and return what is stored under KEY."""

    def work(tx):
        exec(compile(code, "shop.py", "exec"), {**vars(collections), **globals(), "tx": tx, "db": client})

    if how == "transaction":
        client.transact(work)
    else:
        client.queue("q").put(1)
        with client.queue("q").take(0, 600) as task:
            work(task)
    return client.get(KEY, None)


def assert_fails(client, code, how="transaction"):
    with pytest.raises(ddb.BadRequest, match=re.escape(f"{KEY!r} was changed after")):
        run(client, code, how)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["transaction", "task"])
@pytest.mark.parametrize(
    ("value", "change"),
    [
        ([], "v.append('milk')"),
        ({"a": [{"b": 10**30}]}, "v['a'][0]['b'] += 1"),
        ({"a": 1}, "v['a'] = True"),
        ({"a": 1}, "v['b'] = v.pop('a')"),
        ([2, 1], "v.sort()"),
        ([1], "v[0] = v"),
        ([1], "v[0] = object()"),
        (bytearray(b"\xff"), "v.append(0)"),
        ([], "tx.put('other', v); tx.delete('other'); v.append(1)"),
        ([], "v.append(1); tx.put('order', {'items': v})"),
    ],
)
def test_a_change_after_a_put_fails_with_its_key(client, how, value, change):
    assert_fails(client, f"v = {value!r}\ntx.put(KEY, v)\n{change}", how)
    assert client.get(KEY) is None and len(client.queue("q").failed()) == (how == "task")


@pytest.mark.parametrize(
    "then",
    [
        "items.append('milk')",
        "items.append('milk'); tx[KEY] = tx[KEY] + ['egg']",
        "items.append('milk')\nfor n in range(50): tx[KEY] += [n]",
        "tx[KEY] += ['egg']; items.append('milk')",
        "tx[KEY].append('milk'); tx[KEY] = items",
    ],
)
def test_a_lost_change_fails_although_the_key_is_put_again(client, then):
    assert_fails(client, f"items = tx[KEY] = tx.get(KEY, [])\n{then}")


USER = {"credit": 1, "cart": [b"\xff"], "last": {}}


@pytest.mark.parametrize(
    "code",
    [
        "tx[KEY]['credit'] -= 3; tx['shop'] = 3",
        "tx[KEY]['credit'] = True",
        "tx[KEY]['cart'].append('milk')",
        "tx[KEY]['cart'].append(object())",
        "tx.item(KEY).value.clear()",
        "for _, user in tx.items('cart/'): user['credit'] += 1",
        "tx[KEY]['credit'] = 0; list(tx.items('cart/')); tx.item(KEY)",
        "tx.delete(KEY); tx.get(KEY, []).append('milk')",
        "tx[KEY]['credit'] = 0; tx['order'] = tx[KEY]['cart']",
        "tx[KEY]['last'] = tx['order'] = {'n': 1}",
        "tx['order'] = tx[KEY]['cart'].pop()",
        "tx.enqueue(db.queue('next'), tx[KEY]); tx[KEY]['credit'] = 0",
        "tx[KEY]['credit'] = 0; tx['other'] = tx[KEY]; tx.delete('other')",
    ],
)
def test_a_change_after_a_read_fails_with_its_key(client, code):
    client[KEY] = USER
    assert_fails(client, code)
    assert dict(client.items()) == {KEY: USER}


@pytest.mark.parametrize("code", ["tx.get(KEY, []).append('milk')", "tx.get(KEY, Counter())['ada'] += 1"])
def test_a_change_to_the_default_of_a_missing_key_fails(client, code):
    assert_fails(client, code)


@pytest.mark.parametrize(
    ("code", "stored"),
    [
        ("u = tx[KEY]; u['n'] = 1; tx[KEY] = u", {KEY: {"n": 1}}),
        ("u = tx[KEY]; u['n'] = 1; tx[KEY] = dict(u)", {KEY: {"n": 1}}),
        ("tx[KEY] |= {'n': 1}", {KEY: {"n": 1}}),
        ("u = tx[KEY]; tx[KEY] = {}; u['n'] = 1", {KEY: {}}),
        ("u = tx[KEY]; u['n'] = 1; u['n'] = 0", {KEY: {"n": 0}}),
        ("u = tx[KEY]; u['n'] = 1; tx['a'] = u", {KEY: {"n": 0}, "a": {"n": 1}}),
        ("u = tx[KEY]; u['n'] = 1; tx['a'] = {'old': [u]}", {KEY: {"n": 0}, "a": {"old": [{"n": 1}]}}),
        ("u = tx[KEY]; u['n'] = 1; tx.enqueue(db.queue('next'), u)", {KEY: {"n": 0}}),
        ("u = tx[KEY]\nfor k in 'ab': tx[k] = u; u['n'] += 1", {KEY: {"n": 0}, "a": {"n": 0}, "b": {"n": 1}}),
        ("tx.pop(KEY).clear()", {}),
        ("tx[KEY].clear(); del tx[KEY]", {}),
        ("u = tx[KEY] = []; u.append(1); del tx[KEY]", {}),
        ("u = tx[KEY] = []; tx[KEY]; u.append(1); tx[KEY] = list(u)", {KEY: [1]}),
        ("tx.pop('a', []).append(1); tx.get('a', [object()]); tx.get('a', set()).add(1)", {KEY: {"n": 0}}),
        ("a = tx.get('a', []); a.append(1); tx['a'] = a", {KEY: {"n": 0}, "a": [1]}),
    ],
)
def test_a_changed_value_is_spared_if_no_change_is_lost(client, code, stored):
    client[KEY] = {"n": 0}
    run(client, code)
    assert {key: value for key, value in client.items() if not key.startswith("ddb/")} == stored


@pytest.mark.slow
@pytest.mark.parametrize("how", ["transaction", "task"])
@pytest.mark.parametrize(
    "code",
    [
        "row = {}\nfor row['n'], key in enumerate([KEY, 'b', 'c']): tx.put(key, row)",
        "row = {}\nfor row['n'], key in enumerate([KEY, 'b']): tx.put(key, row); row.clear()",
        "row = {}\nfor key in (KEY, 'b'): row['n'] = 0; tx.put(key, row); row.clear()",
        "row = {'n': 0}\nfor key in (KEY, 'b'): tx.put(key, row); row['n'] += 1",
        "row = {}\nfor row['n'] in (1, 0): tx.put(str(row), [row])\ntx.put(KEY, row)",
        "row = {'n': 0}; tx.put(KEY, row); row['n'] = 1; tx.enqueue(db.queue('next'), row)",
        "row = {}; tx.put(KEY, row); row['n'] = 0; tx.put(KEY, row)",
        "row = {}; tx.put(KEY, row); row['n'] = 0; tx.put(KEY, dict(row))",
        "row = {}; tx.put('a', row); row['n'] = 0; tx.delete('a'); tx.put(KEY, {**row})",
        "row = {'n': 0}; tx.put(KEY, row); row['m'] = 1; del row['m']",
        "row = [[1.5], bytearray(2)]; tx.put('a', row); row[0] = [1.5]; tx.put(KEY, {'n': 0})",
        "db['n'] = 0\nwith db.view('n') as view: tx.put(KEY, view)",
    ],
)
def test_reusing_a_value_after_put_works_if_no_change_is_lost(client, how, code):
    assert run(client, code, how) == {"n": 0}


@pytest.mark.parametrize(
    ("value", "use", "stored"),
    [
        ("Counter()", "tx[KEY]['ada'] += 1; tx[KEY]['ada'] += 1", {"ada": 2}),
        ("Counter()", "dict(tx.items('cart/'))[KEY]['ada'] += 1", {"ada": 1}),
        ("{'by': [defaultdict(list)]}", "tx[KEY]['by'][0]['a'].append(b'\\xff')", {"by": [{"a": [b"\xff"]}]}),
        ("OrderedDict(a=1, b=2)", "tx[KEY].popitem(last=False)", {"b": 2}),
        ("UserDict(a=(1,))", "tx[KEY].data['a'].append(2)", {"a": [1, 2]}),
        ("Attributes()", "tx[KEY].a = 1", {"a": 1}),
        ("bytearray(b'a')", "tx[KEY].extend(b'b')", b"ab"),
        ("Point(1, 2)", "tx[KEY][0] = tx[KEY].y", [2, 2]),
        ("[http.HTTPStatus.OK]", "tx[KEY].append(tx[KEY][0].phrase)", [200, "OK"]),
        ("[bytearray()]", "tx[KEY][0].append(0)", [b"\0"]),
        ("[{'$b64': 'AA=='}]", "tx[KEY] += [1]; tx[KEY].append(2)", [{"$b64": "AA=="}, 1, 2]),
        ("Dotted(a=[])", "tx[KEY].a.append(1)", {"a": [1]}),
        ("Frozen(a=1)", "tx[KEY]['a'] = 2", {"a": 2}),
        ("Counter(a=0, b=-1)", "for n in range(30): c = tx[KEY]; c['c'] += 1; tx[KEY] = c", {"a": 0, "b": -1, "c": 30}),
        ("(1,)", "tx[KEY].append(2)", [1, 2]),
        ("[[0]] * 2", "tx[KEY][0][0] = 1", [[1], [0]]),
        ("types.MappingProxyType({})", "tx[KEY]['a'] = 1", {"a": 1}),
        ("Guarded()", "tx[KEY]['a'] = 1", {"a": 1}),
    ],
)
def test_a_value_read_back_in_a_transaction_keeps_its_class_and_its_mutations_are_stored(client, value, use, stored):
    assert run(client, f"import http, types; v = tx[KEY] = {value}\n{use}\nassert v == {value}") == stored


def test_an_original_that_is_read_back_changed_and_put_again_is_stored(client):
    assert run(client, "v = []\nfor n in range(50): v.append(n); tx[KEY] = v; assert tx[KEY] == v") == [*range(50)]


class Proxy(dict):
    def items(self):
        return [("a", 1)]


VALUES = [*STRINGS, *SCALARS, (1,), b"\xff", {"$b64": "AA=="}, {"$$b64": 1}, "$b64", {}, Proxy(), Point(1, 2)]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["transaction", "task"])
def test_a_put_in_a_transaction_or_task_stores_the_same_value_as_a_plain_put(client, how):
    for number, value in enumerate(VALUES):
        client.put("plain", [value])
        assert repr(run(client, f"tx.put(KEY, [VALUES[{number}]])", how)) == repr(client["plain"])


def test_the_asyncio_client_also_copies_values_and_refuses_to_lose_a_change(client):
    async def count(tx):
        tx.put(KEY, collections.Counter())
        (await tx.get(KEY))["ada"] += 1

    async def recount(tx):
        (await tx.get(KEY))["ada"] += 1

    async def main():
        async with ddb.aio.connect(client.servers, timeout_s=60) as db:
            await db.transact(count)
            with pytest.raises(ddb.BadRequest, match="changed after it was read"):
                await db.transact(recount)

    asyncio.run(main())
    assert dict(client.items()) == {KEY: {"ada": 1}}
