"""A transaction or a task copies each value. It keeps the value's class, and never drops a change in silence."""

import asyncio
import collections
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
def test_a_later_change_is_reported_with_its_key_and_the_line_of_the_put(client, caplog, how, value, change):
    assert run(client, f"v = {value!r}\ntx.put(KEY, v)\n{change}", how) == value
    (warning,) = caplog.messages
    assert warning.startswith("shop.py:2: ") and repr(KEY) in warning


@pytest.mark.parametrize("then", ["", "tx[KEY] = tx[KEY] + ['egg']", "for n in range(50): tx[KEY] += [n]"])
def test_appending_to_a_list_after_put_warns_that_the_change_was_not_stored(client, caplog, then):
    assert "milk" not in run(client, f"items = tx[KEY] = tx.get(KEY, [])\nitems.append('milk')\n{then}")
    assert [message[:10] for message in caplog.messages] == ["shop.py:1:"]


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
def test_reusing_a_value_after_put_does_not_warn_if_no_change_is_lost(client, caplog, how, code):
    assert run(client, code, how) == {"n": 0}
    assert caplog.messages == []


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
def test_a_value_read_back_in_a_transaction_keeps_its_class_and_its_mutations_are_stored(
    client, caplog, value, use, stored
):
    assert run(client, f"import http, types; v = tx[KEY] = {value}\n{use}\nassert v == {value}") == stored
    assert caplog.messages == []


def test_overwriting_a_mutated_copy_with_the_original_value_logs_a_warning(client, caplog):
    assert run(client, "items = tx[KEY] = []; tx[KEY].append('milk'); tx[KEY] = items") == []
    assert len(caplog.messages) == 1


def test_an_original_that_is_read_back_changed_and_put_again_gets_no_warning(client, caplog):
    assert run(client, "v = []\nfor n in range(50): v.append(n); tx[KEY] = v; assert tx[KEY] == v") == [*range(50)]
    assert caplog.messages == []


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


def test_the_asyncio_client_also_copies_values_and_warns_about_later_mutations(client, caplog):
    async def work(tx):
        tx.put("counts", collections.Counter())
        (await tx.get("counts"))["ada"] += 1
        tx.put(KEY, items := [])
        items.append("milk")

    async def main():
        async with ddb.aio.connect(client.servers, timeout_s=60) as db:
            await db.transact(work)

    asyncio.run(main())
    assert dict(client.items()) == {"counts": {"ada": 1}, KEY: []}
    assert f"{__file__}:{work.__code__.co_firstlineno + 3}: " in caplog.text
