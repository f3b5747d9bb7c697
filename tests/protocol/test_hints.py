"""A habit from etcdctl or Redis fails with a hint, and the hint works."""

import ast
import asyncio
import inspect
import io
import json
import re
import shlex
import traceback

import pytest

import ddb
import ddb.aio
from ddb.net import client_connection
from ddb.protocol.hints import HINTS, RENAMED
from ddb.protocol.operations import OPERATIONS
from ddb.tools.cli import main
from ddb.tools.cli.arguments import COMMANDS, find, parse
from tests.support.fake_server import FakeServer
from tests.support.raw_connection import Talk

BOTH = pytest.mark.parametrize("module", [ddb, ddb.aio], ids=["blocking", "asyncio"])


@pytest.fixture
def values(client, alone, tmp_path):
    """The placeholders of the hints."""
    client.put("user/a", 5, ttl_s=3600)
    return {
        "KEY": "user/a",
        "PREFIX": "user/",
        "END": "user/z",
        "VALUE": 7,
        "OLD": "old",
        "QUEUE": "mail",
        "SECONDS": 600,
        "N": client.get("user/a").rev,
        "COMMAND": "true",
        "CALLBACK": id,
        "FUNCTION": lambda tx: tx.get("user/a"),
        "NAME": "n9",
        "FILE": tmp_path / "backup.db",
        "DIR": tmp_path / "restored",
        "HOST:PORT": alone.addresses,
        "ID": client.call({"op": "lease_grant", "ttl": 3600})["lease"],
    }


def filled(text, values):
    return re.sub(r"\b[A-Z][A-Z:]*\b", lambda name: str(values[name[0]]), text)


@pytest.fixture
def cli(alone, capsys, monkeypatch):
    monkeypatch.setenv("DDB_SERVER", alone.addresses)
    return lambda line: (main.main(shlex.split(line.removeprefix("ddb "))), *capsys.readouterr())


@pytest.fixture
def nc(alone):
    def send(line):
        with Talk(alone.addresses) as talk:
            return talk.send(f"{line}\n".encode()).line().decode()

    return send


async def evaluate(code, names, mode="eval"):
    compiled = compile(code, "<hint>", mode, ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return await eval(compiled, names) if compiled.co_flags & inspect.CO_COROUTINE else eval(compiled, names)


def in_python(module, values, program):
    """Call `program` with a function that evaluates code written for asyncio."""

    async def run(code, mode="eval"):
        return await evaluate(code.replace("await ", "") if module is ddb else code, names, mode)

    async def whole():
        names["db"] = module.connect(values["HOST:PORT"], timeout_s=60)
        try:
            await program(run)
        finally:
            await run("await db.close()")

    names = {**values, "connect": module.connect, "help": inspect.getdoc}
    asyncio.run(whole())


@pytest.mark.parametrize(
    ("habit", "hint"),
    [
        ("get user/ --prefix", "ddb scan PREFIX"),
        ("get --prefix=true ''", "ddb scan PREFIX"),
        ("get '' --from-key", "ddb scan --start"),
        ("KEYS 'user/*'", "ddb scan PREFIX"),
        ("scan 0 MATCH 'user/*'", "ddb scan PREFIX"),
        ("del user/ --prefix", "ddb del --prefix PREFIX"),
        ("watch user/ --prefix", "ddb watch PREFIX"),
        ("--endpoints=127.0.0.1:1 get a", "--server HOST:PORT"),
        ("--endpoints 127.0.0.1:1 get a", "--server HOST:PORT"),
        ("-h localhost -p 1 get a", "--server HOST:PORT"),
        ("--endpoints=127.0.0.1:1 member list", "mean members?"),
        ("member remove n9", "mean remove?"),
        ("get a -w json", "--output json"),
        ("get a --cacert ca.pem", "--credentials FILE"),
        ("snapshot save a.db", "ddb backup FILE"),
        ("snapshot restore a.db --data-dir d", "ddb restore FILE"),
        ("lease timetolive 7 --keys", "ddb lease list"),
        ("lease keep-alive 7", "ddb lease keepalive ID"),
        ("SET a b EX 10", "--ttl SECONDS"),
        ("put a b NX", "--if-absent"),
        ("put a b EX 30 NX", "--if-absent`. Combine"),
        ("set a b NX PX 30000", "--ttl SECONDS"),
        ("put a --ignore-value", "pass the current value"),
        ("rename a b", "ddb txn --help"),
        ("select 1", "key prefix"),
        # These only resemble a habit.
        ("set nx ex", "mean put?"),
        ("put k not a value", "Quote text"),
        ("del -a", "ddb del --help"),
        ("REMOVE n9", "mean remove?"),
        ("lock a mkdir -p b", "put -- before"),
        ("gte a", "mean get?"),
    ],
)
def test_etcd_and_redis_syntax_gets_the_same_hint_in_the_cli_and_the_shell(cli, monkeypatch, habit, hint):
    code, out, said = cli(habit)
    assert (code, out) == (2, "") and hint in said
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{habit}\n"))
    assert cli("shell") == (2, "", said)


def test_a_wildcard_in_a_key_prints_a_hint_without_changing_the_output_or_exit_code(cli, client, values):
    for line, result in {
        "count": (0, "0\n"),
        "del --prefix": (0, "0 keys deleted\n"),
        "get": (3, ""),
        "del": (3, ""),
    }.items():
        ran = cli(f"{line} 'user/*'")
        assert ran[:2] == result and re.search("not a (pattern|wildcard)", ran[2])
    assert cli("count 'user/*' --json")[2] == ""
    client.put("user/*", 1)
    assert cli("count 'user/*'") == (0, "1\n", "")


@pytest.mark.parametrize("interface", ["cli", "nc", "blocking", "asyncio"])
@pytest.mark.parametrize(
    ("habit", "holds"),
    [
        ("decr", lambda item, said: item.value == 4),
        ("expire", lambda item, said: item.ttl_s <= 600),
        ("persist", lambda item, said: item.ttl_s is None),
        ("setnx", lambda item, said: item.value == 5),
        ("ttl", lambda item, said: re.search(r"\b3\d{3}\b", said)),
        ("exists", lambda item, said: re.search('^5$|"found":true|^True$', said)),
        ("rmdir", lambda item, said: item is None),
    ],
)
def test_following_the_hint_for_a_redis_or_etcd_command_has_the_intended_effect(
    client, cli, nc, values, interface, habit, holds
):
    said = []

    async def program(run):
        with pytest.raises(AttributeError) as caught:
            await run(f"db.{habit}")
        assert ("await" in str(caught.value)) == (interface == "asyncio")
        said.append(await run(str(caught.value).split("`")[1]))

    if interface == "cli":
        said.append(cli(filled(cli(f"{habit} user/a")[2].split("`")[1], values))[1])
    elif interface == "nc":
        said.append(nc(filled(json.loads(nc(f"{habit.upper()} user/a"))["message"].split("`")[1], values)))
    else:
        in_python(ddb if interface == "blocking" else ddb.aio, values, program)
    assert holds(client.get("user/a"), str(said[0]))


def test_each_recommended_command_runs(cli, client, values):
    for hint in filter(lambda hint: hint.cli, HINTS):
        client.put("user/a", 5)
        line = filled(hint.cli, values)
        if hint.sentence == RENAMED:
            assert line in (*COMMANDS, "--version")
        elif line.startswith("--credentials"):
            parse(find("status"), line.split())
        elif line.startswith(("ddb watch", "ddb queue work", "ddb lease keepalive")):  # these run forever
            parse(find(line.split()[1]), line.split()[2:])
        else:
            ran = cli(f"get user/a {line}" if line.startswith("-") else line)
            assert ran[0] == (4 if re.search("--if-(absent|value)", line) else 0), (line, ran)


def test_every_text_protocol_command_suggested_by_a_hint_works(nc, client, values):
    for hint in filter(lambda hint: hint.words, HINTS):
        client.put("user/a", 5)
        assert hint.words.split()[0] in OPERATIONS
        if hint.sentence != RENAMED:
            assert not re.search('"ok":false|"ignored"', nc(filled(hint.words, values))), hint.words
    for line in ("get user/ --prefix", "get --prefix user/", "get prefix=user/", "scan 0 MATCH user/*"):
        assert "`scan PREFIX`" in nc(line)
    assert "`ddb backup FILE`" in nc("snapshot save a.db")
    assert "ttl=SECONDS" in nc("put a b NX EX 10")


@BOTH
def test_each_recommended_call_runs(module, client, values):
    async def program(run):
        await run("pipe, lock, lease = db.pipeline(), db.lock('l'), await db.lease(600)", "exec")
        for hint in HINTS:
            # The rest need several nodes or credentials.
            if hint.python and not re.search(r"transfer|member_remove|credentials", hint.python):
                client.put("user/a", 5)
                await run("ID = (await db.call({'op': 'lease_grant', 'ttl': 600}))['lease']", "exec")
                assert not inspect.isawaitable(await run(hint.python.replace("HOST:PORT", values["HOST:PORT"])))

    in_python(module, values, program)


@BOTH
def test_keyword_arguments_and_methods_from_other_client_libraries_get_hints(module, values):
    async def program(run):
        for code, kind, hint in [
            ("await db.put('a', 1, nx=True)", TypeError, '"exists": False'),
            ("await db.put('a', 1, nx=True, ex=3)", TypeError, "exists.*ttl_s=SECONDS.*Combine"),
            ("connect(host='localhost', port=1)", TypeError, "HOST:PORT"),
            ("connect(ca_cert='ca.pem')", TypeError, "credentials=FILE"),
            ("db.transaction()", AttributeError, r"db.transact\(FUNCTION\)"),
            ("db.pipeline().put('a', 1, ex=5)", TypeError, "keep_ttl.$"),
            ("db.pipeline().execute()", AttributeError, "pipe.send"),
            ("db.lock('l').is_acquired()", AttributeError, "lock.held"),
            ("(await db.lease(600)).refresh()", AttributeError, "lease.keepalive"),
        ]:
            with pytest.raises(kind, match=hint):
                await run(code)

    in_python(module, values, program)


@BOTH
def test_hints_do_not_change_normal_attribute_lookup_on_the_client(module, alone):
    class Fallback:
        def __getattr__(self, name):
            return name

    class Mixed(module.Client, Fallback):
        pass

    class Broken(module.Client):
        info = property(lambda self: self.typo)

    assert Mixed(alone.addresses).set == "set"
    db = Broken(alone.addresses)
    assert not hasattr(db, "set") and "set" not in dir(db)
    with pytest.raises(AttributeError, match=r"^'Broken' object has no attribute 'typo'$"):
        db.info()
    with pytest.raises(AttributeError, match=r"db\.put") as caught:
        db.set("a", 1)
    assert caught.value.name == "set" and "'get'" not in traceback.format_exception_only(caught.value)[0]


@BOTH
def test_a_host_gets_the_default_port(module):
    assert module.connect("localhost, [::1],127.0.0.1:1").servers == ("localhost:8050", "[::1]:8050", "127.0.0.1:1")
    for db in (module.connect(registry="localhost"), module.connect("registry=localhost")):
        assert db.given == ("registry=localhost:8080",)


@pytest.mark.parametrize(
    ("reply", "kind", "argument"),
    [
        (b"cut off", ddb.OutcomeUnknown, "`exactly_once=True`"),
        (
            {"ok": False, "error": "unauthorized", "message": client_connection.PLAIN_REFUSED},
            ddb.Unauthorized,
            "`credentials=",
        ),
    ],
)
def test_errors_mention_python_arguments_in_the_python_client_but_not_in_the_cli(cli, reply, kind, argument):
    with FakeServer(lambda request: reply) as server, ddb.connect(server.address, discover=False) as db:
        with pytest.raises(kind, match=argument):
            db.incr("a")
        code, _, said = cli(f"incr a --server {server.address}")
    assert code == kind.exit_code and "Python" not in said
