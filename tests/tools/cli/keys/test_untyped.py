"""Text without a stated type never changes the type of an existing key."""

import base64
import io
import json
import random
import sys
from types import SimpleNamespace

import pytest

from ddb.errors import Forbidden
from ddb.tools.cli import main
from ddb.tools.cli.console import UsageError
from ddb.tools.cli.keys import untyped
from tests.support.timeouts import HANG_S

KEY = 'flags/"dark"\\🦉'
FITTING = [
    (True, "false", False),
    (True, "False", False),
    (False, "TRUE", True),
    (7, "5", 5),
    (7, "-0.5", -0.5),
    (0.5, str(10**30), 10**30),
    ({}, '{"a": [1, "🦉"]}', {"a": [1, "🦉"]}),
    ([1], "[]", []),
    (None, "null", None),
    (b"\xff", '{"$b64":"AP8="}', b"\0\xff"),
    (b"\xff", "5", b"5"),
    ("on", "false", "false"),
    ("", "3.10", "3.10"),
]
UNFITTING = [
    *((True, text) for text in ("off", "0", "", "null")),
    *((7, text) for text in ("3.10", "007", "1e3", "-0", "+5", "5s", "0,7", "NaN", "true", '"5"', "")),
    *(({}, text) for text in ("[]", "{'a':1}", '{"$b64":"AP8="}', "null")),
    ([], "{}"),
    (None, "Oslo"),
]


def b64(text):
    return base64.b64encode(text.encode()).decode()


def etcd_record(key, text):
    return {"key": b64(key), "value": b64(text), "create_revision": 2, "mod_revision": 2}


def csv_row(key, text):
    return '{},"{}"\n'.format(key, text.replace('"', '""'))


FILES = {
    "a.env": lambda texts: "".join(f"{key}={text}\n" for key, text in texts.items()),
    "a.properties": lambda texts: "".join(f"{key}={text}\n" for key, text in texts.items()),
    "a.csv": lambda texts: "key,value\n" + "".join(csv_row(*pair) for pair in texts.items()),
    "etcd": lambda texts: json.dumps({"header": {}, "kvs": [etcd_record(*pair) for pair in texts.items()]}),
    "etcd-lines": lambda texts: "".join(json.dumps(etcd_record(*pair)) + "\n" for pair in texts.items()),
    "consul": lambda texts: json.dumps([{"key": key, "flags": 0, "value": b64(text)} for key, text in texts.items()]),
}


@pytest.fixture
def run(client, capsys, monkeypatch):
    def run_main(*argv, stdin=b""):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(stdin))))
        code = main.main(["--server", client.servers[0], "--timeout", str(HANG_S), *map(str, argv)])
        out, err = capsys.readouterr()
        return SimpleNamespace(code=code, out=out, err=err)

    return run_main


def stored(client):
    return {key: repr(value) for key, value in client.items("")}  # repr, because 1 == 1.0 == True


def test_put_stores_text_as_the_type_of_the_key(client, run):
    for old, text, new in FITTING:
        client.put(KEY, old)
        ran = run("put", KEY, text)
        assert (ran.code, ran.err, stored(client)) == (0, "", {KEY: repr(new)})


def test_put_refuses_text_of_another_type_unless_that_is_stated(client, run):
    for old, text in UNFITTING:
        rev = client.put(KEY, old).rev
        ran = run("put", KEY, text)
        assert ran.code == 2 and repr(KEY) in ran.err and "-t text" in ran.err and client.get(KEY).rev == rev
        ran = run("put", KEY, text, "-t", "text")
        assert (ran.code, ran.err, client.get(KEY).value) == (0, "", text)


def test_a_file_is_read_as_the_type_of_the_key_too(client, run):
    cases = [
        (True, b"false\n", False),
        (1, b"5\r\n", 5),
        ({}, '{"a":\n"ø"}'.encode("utf-16"), {"a": "ø"}),
        (b"", b"\xff\r\n", b"\xff\r\n"),
        (b"", b'{"$b64":"AP8="}', b'{"$b64":"AP8="}'),
        ("", b"true\r\n", "true\r\n"),
    ]
    for old, content, new in cases:
        client.put(KEY, old)
        assert run("put", KEY, "--file", "-", stdin=content).code == 0 and stored(client) == {KEY: repr(new)}


def test_a_new_key_gets_text_but_true_and_false_need_a_type(client, run):
    for words in (["false"], ["False"], ["--value", "false"], ["false", "--if-absent"], ["--file", "-"]):
        ran = run("put", KEY, *words, stdin=b"false\n")
        assert ran.code == 2 and "false -t json" in ran.err and "alse -t text" in ran.err and not stored(client)
    for text in ("5", "null", "{}", "true story"):
        assert run("put", text, text).code == 0 and client.get(text).value == text
    assert run("put", "file", "--file", "-", "-t", "text", stdin=b"true\n").code == 0 and client["file"] == "true\n"


def test_conditions_compare_by_the_type_of_the_key_and_keep_their_exit_code(client, run):
    assert run("put", KEY, "true", "--if-exists").code == 4
    rev = client.put(KEY, True, ttl_s=3600).rev
    for condition in (["--if-absent"], ["--if-value", "false"], ["--if-value", "Oslo"], ["--if-rev", rev - 1]):
        for text in ("false", "Oslo"):
            ran = run("put", KEY, text, "--json", *condition)
            reply = {"ok": True, "applied": False, "found": True, "value": True, "rev": rev}
            assert (ran.code, json.loads(ran.out)) == (4, reply)
    assert run("put", KEY, "Oslo", "--if-rev", rev).code == 2
    assert run("put", KEY, "false", "--if-value", "true", "--keep-ttl").code == 0
    assert client.get(KEY).value is False and client.get(KEY).ttl_s


def test_the_shell_follows_the_rule(client, run):
    client.put("flag", True)
    client.put("user", {})
    client.put("port", 80)
    ran = run("shell", stdin=b'put flag false\nput user {"age": 41}\nput port eighty\nput new true\n')
    assert (ran.code, stored(client)) == (2, {"flag": "False", "user": "{'age': 41}", "port": "80"})


def test_a_put_notices_a_new_type_after_its_read_but_does_not_wait_for_a_busy_key(client):
    def writing(value):
        def call(request):
            if request["op"] == "put":
                client.put(KEY, value)
            return client.call(request)

        return SimpleNamespace(call=call)

    with pytest.raises(UsageError, match="has just stored a number"):
        untyped.put(writing(1), {"op": "put", "key": KEY}, "5")
    assert stored(client) == {KEY: "1"}
    untyped.put(writing(2), {"op": "put", "key": KEY}, "5")
    assert stored(client) == {KEY: "5"}


@pytest.mark.parametrize("name", FILES)
def test_an_import_stores_text_as_the_type_of_each_key(client, run, tmp_path, name):
    for number, (old, _, _) in enumerate(FITTING):
        client.put(f"to/k{number}", old)
    texts = {f"k{number}": text for number, (_, text, _) in enumerate(FITTING)} | {"new": "false"}
    (tmp_path / name).write_text(FILES[name](texts))
    assert run("import", tmp_path / name, "--into", "to/").code == 0
    assert stored(client) == {f"to/k{at}": repr(one[2]) for at, one in enumerate(FITTING)} | {"to/new": "'false'"}


@pytest.mark.parametrize("name", FILES)
def test_an_import_that_would_change_a_type_writes_nothing(client, run, tmp_path, name):
    count = 10 if name == "etcd-lines" else 2500  # a stream is checked batch by batch
    texts = {f"a{number}": "text" for number in range(count)} | {"flag": "true", "python": "3.10", "z": "x"}
    client.batch([{"op": "put", "key": key, "value": 3} for key in ("python", "z")])
    client.put("flag", False)
    before = stored(client)
    (tmp_path / name).write_text(FILES[name](texts))
    ran = run("import", tmp_path / name)
    assert ran.code == 2 and "'python' holds a number" in ran.err and "1 more key" in ran.err and "-t text" in ran.err
    assert stored(client) == before and [path.name for path in tmp_path.iterdir()] == [name]
    assert run("import", tmp_path / name, "--prefix", "fl").code == 0 and client.get("flag").value is True
    assert run("import", tmp_path / name, "-t", "text").code == 0
    assert stored(client) == {key: repr(text) for key, text in texts.items()}


def test_a_dry_run_shows_the_types_if_it_reaches_a_cluster(client, run, tmp_path):
    file = tmp_path / ".env"
    file.write_text("A=false\nB=false\n")
    client.put("A", True)
    assert run("import", file, "--dry-run").out == 'put\tA\tfalse\nput\tB\t"false"\n'
    client.put("B", 1)
    assert run("import", file, "--dry-run").code == 2
    ran = run("import", file, "--dry-run", "--server", tmp_path / "none.sock", "--timeout", "0.1")
    assert ran.code == 0 and "if their types allow it" in ran.err


def test_input_that_states_its_type_is_stored_as_it_says(client, run, tmp_path):
    files = {
        "a.json": '{"k":"false"}',
        "a.jsonl": '{"key":"k","value":"false"}',
        "a.toml": 'k = "false"',
        "a.csv": "key,value,type\nk,false,text\n",
    }
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    text_rev = client.put("k", "false").rev
    commands = [["import", tmp_path / name, "-q"] for name in files]
    commands += [["txn", '{"then":[{"op":"put","key":"k","value":"false"}]}'], ["revert", "k", "--to", text_rev]]
    for words in commands:
        client.put("k", True)
        ran = run(*words)
        assert (ran.code, ran.err, stored(client)) == (0, "", {"k": "'false'"})
    assert run("import", tmp_path / "a.json", "-t", "text").code == 2


@pytest.mark.parametrize("seed", range(5))
def test_every_key_is_checked_whatever_lies_between_and_whatever_the_user_may_scan(client, monkeypatch, seed):
    chance = random.Random(seed)
    monkeypatch.setattr(untyped, "KEYS_PER_READ", 7)
    keys = [f"{number:03}🦉" for number in range(300)]
    numbers = chance.sample(keys, 200)
    client.batch([{"op": "put", "key": key, "value": 1} for key in numbers])
    wanted = chance.sample(keys, 10 + 50 * seed)

    def call(request):
        if chance.random() < 0.3:
            raise Forbidden("You may not read that range.")
        return client.call(request)

    limited = SimpleNamespace(call=call, _call_many=client._call_many)
    assert untyped.read_all(limited, dict.fromkeys(wanted, "5")) == dict.fromkeys(set(wanted) & set(numbers), 5)


@pytest.mark.parametrize("name", ["a.csv", "etcd-lines"])
def test_batches_allow_for_the_many_values_in_text_that_becomes_a_list(client, run, tmp_path, name):
    texts = {f"k{number}": json.dumps([0] * 50_000, separators=(",", ":")) for number in range(8)}
    client.batch([{"op": "put", "key": key, "value": []} for key in texts])
    (tmp_path / name).write_text(FILES[name](texts))
    assert run("import", tmp_path / name).code == 0 and client.get("k7").value == [0] * 50_000
