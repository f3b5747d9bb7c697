"""`ddb import` reads the files that people have, and loses nothing without a word."""

from __future__ import annotations

import base64
import codecs
import io
import json
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.console import UsageError
from ddb.tools.cli.import_export import import_data, import_source
from ddb.tools.cli.import_export.import_source import Source
from tests.tools.cli.closed_ports import NOBODY
from tests.tools.cli.import_export.reading import read

Run = Callable[..., tuple[int, str, str]]
OSLO = {"city": "Oslo"}
HOSTILE = 'a "b" \\n \\ 🌊, ; #'


@pytest.fixture
def run_here(client: Client, capsys: pytest.CaptureFixture[str]) -> Run:
    def run_main(*argv: object) -> tuple[int, str, str]:
        return main.main(["--server", client.servers[0], *map(str, argv)]), *capsys.readouterr()

    return run_main


def rows(client: Client) -> dict[str, Any]:
    return {item.key: item.value for item in client.scan_all()}


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def kv(key: bytes, value: bytes = b"", **more: Any) -> dict[str, Any]:
    """A key as etcdctl writes it, which leaves out an empty value."""
    found = {"key": b64(key), "create_revision": 2, "mod_revision": 2, "version": 1, **more}
    return {**found, "value": b64(value)} if value else found


def etcd(*kvs: dict[str, Any], **more: Any) -> str:
    header = {"cluster_id": 9454109520548310167, "member_id": 10888985223214376810, "revision": 5, "raft_term": 2}
    return json.dumps({"header": header, **({"kvs": kvs, "count": len(kvs)} if kvs else {}), **more})


def consul(*pairs: tuple[str, bytes], flags: Any = 0) -> str:
    return json.dumps([{"key": key, "flags": flags, "value": b64(value)} for key, value in pairs], indent="\t")


def lines(*records: Any) -> str:
    return "".join(f"{json.dumps(record)}\n" for record in records)


def export(*middle: str) -> str:
    body = "".join(f"{line}\n" for line in ('{"ddb":"export","version":1,"from":5,"range":{}}', *middle))
    return f'{body}{{"ddb":"end","rev":5,"crc32":{zlib.crc32(body.encode())}}}\n'


CITY = '{"key":"city","value":"Oslo"}'
SAMPLES = {
    "lines.jsonl": ("JSON lines", '{"key":"a","value":1}\n', {"a": 1}),
    "export.jsonl": ("a ddb export", export(CITY), OSLO),
    "etcd-lines.jsonl": ("the output of etcdctl", lines(kv(b"city", b"Oslo")), OSLO),
    "etcd.json": (
        "the output of etcdctl",
        etcd(kv(b"bin", b"\0\xff"), kv(b"city", b"Oslo"), kv(b"empty"), kv(HOSTILE.encode(), b"\xef\xbb\xbfa\r\n")),
        {**OSLO, "bin": b"\0\xff", "empty": "", HOSTILE: "\ufeffa\r\n"},
    ),
    "consul.json": (
        "a Consul export",
        consul(("bin", b"\0\xff"), ("city", b"Oslo"), ("dir/", b"")),
        {**OSLO, "bin": b"\0\xff", "dir/": ""},
    ),
    "excel.csv": ("CSV", "key,value\ncity,Oslo\nzip,007\n", {**OSLO, "zip": "007"}),
    "nested-ddb.json": ("JSON", '{"ddb":{"port":8050},"city":"Oslo"}\n', {**OSLO, "ddb": {"port": 8050}}),
    "nested.json": ("JSON", '{\n "db": {"port": 5432}\n}\n', {"db": {"port": 5432}}),
    "array.json": ("JSON", json.dumps([{"key": "a", "value": 1}, {"key": HOSTILE, "value": 10**40}]), {"a": 1, HOSTILE: 10**40}),
    "app.toml": ("TOML", "[db]\nport = 5432\n", {"db": {"port": 5432}}),
    "app.env": ("a .env file", "CITY=Oslo\n", {"CITY": "Oslo"}),
}  # fmt: skip


@pytest.mark.parametrize("name", SAMPLES)
def test_a_file_is_recognised_and_stored(run_here: Run, client: Client, tmp_path: Path, name: str) -> None:
    form, content, wanted = SAMPLES[name]
    (tmp_path / name).write_bytes(codecs.BOM_UTF8 + content.replace("\n", "\r\n").encode())
    code, out, err = run_here("import", tmp_path / name)
    assert (code, out) == (0, "") and f". The input was read as {form}.\n" in err
    assert rows(client) == wanted
    assert [path.name for path in tmp_path.iterdir()] == [name]


@pytest.mark.parametrize("name", SAMPLES)
def test_encodings_line_ends_and_names_make_no_difference(name: str) -> None:
    content = SAMPLES[name][1]
    wanted, _ = read(content, name)
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-32"):
        for end in ("\n", "\r\n", "\r"):
            found, source = read(f"\n{content}\n".replace("\n", end).encode(encoding))
            assert (found, source.notes, source.export_problem) == (wanted, [], "")


@pytest.mark.parametrize(
    ("name", "content", "wanted"),
    [
        ("-", "", {}),
        ("-", "[]", {}),
        ("-", etcd(), {}),
        ("lines.csv", f"{CITY}\n", OSLO),
        ("-", f'{{"key":"city","value":1}}\n\ufeff{CITY}', OSLO),
        ("-", export(CITY, '{"ddb":"news"}') * 2, OSLO),
        ("-", '{\n"key":"city",\n"value":1}\n{\n"key":"city",\n"value":"Oslo"}', OSLO),
        ("-", '[{"Key":"city","Value":"Oslo"}]', OSLO),
        ("-", '{"ddb":"export","pi":0.10000000000000001,"n":-0.0}', {"ddb": "export", "pi": 0.1, "n": 0}),
        ("-", '{"header":{"a":1},"count":1}', {"header": {"a": 1}, "count": 1}),
        ("-", f'{{"ok":true,"rev":9,"items":[{CITY}],"more":false}}', OSLO),
        ("-", json.dumps([kv(b"city", b"Oslo")]), OSLO),
        ("-", lines(kv(b"empty"), kv(b"city", b"Oslo")), {**OSLO, "empty": ""}),
        ("-", etcd(kv(b"a", b"1"), count=2, more=True) + "\n" + etcd(kv(b"b", b"2")), {"a": "1", "b": "2"}),
        ("-", consul(("city", b"Oslo"), flags=0.0), OSLO),
        ("-", lines(*json.loads(consul(("city", b"Oslo")))), OSLO),
        ("-", '[{"LockIndex":0,"Key":"dir/","Flags":0,"Value":null,"CreateIndex":13,"ModifyIndex":13}]', {"dir/": ""}),
        *[("-", f"KEY{mark}Value\ncity{mark}Oslo\n", OSLO) for mark in ";\t|:~"],
        ("-", "sep=;\nKey/Value\nSettings;\n;\nValue;Key;\n;;\n1,5;price;\n\n", {"price": "1,5"}),
        ("-", 'key,value\r\n"a ""b""","1\r\n2\n3"\r\nc, d \r\ne,\r\ne,\r\n', {'a "b"': "1\r\n2\n3", "c": " d ", "e": ""}),
        ("-", 'key, value\ncity, "Oslo"', OSLO),
        ("-", "key  | value\ncity | Oslo", OSLO),
        pytest.param("-", f"key,value\na,{'x' * 200_000}", {"a": "x" * 200_000}, id="a long cell"),
        ("-", "key=value", {"key": "value"}),
        ("-", 'city = "Oslo"', OSLO),
        ("a.toml", "PORT=8050", {"PORT": 8050}),
        (".env.local", "PORT=8050", {"PORT": "8050"}),
        (
            ".env",
            "# it's\nexport A = a b # c\nB=#f00\nC=\nD='$x\\n' # c\nE=\"1\\n\\\"\\d\n2 # c\"\nF=a=b#c\nG= # c\n",
            {"A": "a b", "B": "#f00", "C": "", "D": "$x\\n", "E": '1\n"\\d\n2 # c', "F": "a=b#c", "G": ""},
        ),
    ],
)  # fmt: skip
def test_variants_of_each_format_are_parsed(name: str, content: str, wanted: dict[str, Any]) -> None:
    found, source = read(content, name)
    assert (json.dumps(found, sort_keys=True).replace("-0.0", "0"), source.notes, source.export_problem) == (
        json.dumps(wanted, sort_keys=True),
        [],
        "",
    )


@pytest.mark.parametrize(
    ("content", "wanted", "note"),
    [
        ("key,value,Remark\ncity,Oslo,cold", OSLO, 'columns were left out: "remark"'),
        ("key,value,\ncity,Oslo,cold", OSLO, 'columns were left out: "column 3"'),
        ("a,1\nkey,value\ncity,Oslo", OSLO, 'including line 1: "a,1"'),
        ("key,value\ncity,Oslo\nkey,value", OSLO, "Line 3 repeats the header"),
        ('{"key":"city","value":"Oslo","ttl":-1}', OSLO, 'fields were left out: "ttl"'),
        (consul(("city", b"Oslo"), flags=42), OSLO, 'fields were left out: "flags"'),
        (etcd(kv(b"city", b"Oslo", lease=0), kv(b"up", b"1", lease=2840261387769982985)), OSLO, "Left out 1 key that"),
        (etcd(kv(b"city")), {"city": ""}, "--keys-only"),
        ('{"key":"a/b","value":1,"create_revision":2,"mod_revision":2}', {"a/b": 1}, "--format etcd"),
        ('{"key":"city","value":"Oslo","flags":0}', OSLO, "--format consul"),
        ("[a]\nb = [2024-01-02, 10:20:30]", {"a": {"b": ["2024-01-02", "10:20:30"]}}, 'stored as text in "a.b"'),
        ("A=${HOME}/x", {"A": "${HOME}/x"}, 'not expanded in "A"'),
    ],
)
def test_skipped_or_altered_input_produces_a_warning(content: str, wanted: dict[str, Any], note: str) -> None:
    found, source = read(content)
    assert found == wanted and len(source.notes) == 1 and note in source.notes[0]


REFUSED: list[tuple[str, str | bytes, str]] = [
    ("in", "PORT=8050", 'As a .env file, "PORT" is "8050". As TOML, "PORT" is 8050. Add --format env or --format toml'),
    ("in", '{"key":"a","vlaue":1}', "For the second, add --format json"),
    ("in", '{\n"key":"a","value":1,"port":5}', "For the second, add --format json"),
    ("in", '{"a":1}\n{"b":2}', ':1: It is not an object like {"key":"city"'),
    ("in", '{"key":"a","value":NaN}\n', ":1: NaN is not JSON"),
    ("in", f"[{CITY},5]", "Entry 2: It is not an object"),
    ("in", f'[{CITY},{{"key":"city","value":1}}]', 'The key "city" appears twice'),
    ("in", '{"a":{"b":1,"b":true}}', 'The name "b" appears twice'),
    ("in", '{"a":1,"":2}', 'The key "": The entry has no "key"'),
    ("in", '{"a":1,"b":"\\ud800"}', "unpaired surrogate"),
    *[("in", f'{{"a":{number}}}', "exactly as a number") for number in ("1e400", "1e-400", "0.12345678901234567890123")],
    ("in", '{"a":%s}' % ("9" * 5000), "more than 4,300 digits"),
    ("in", '{"a":%s}' % ("[" * 200 + "]" * 200), "nested"),
    ("in", "[" * 100_000 + "1", "does not recognize a format"),
    ("in", '{"a":1,\n}', "This is not valid JSON"),
    *[
        (name, content, f":{line}: This line has a comment")
        for name in ("in", "in.json", "in.jsonc")
        for content, line in [
            ('{\n  // the port\n  "port": 1\n}', 2),
            ('\n// key, value\r\n{"url": "http://a"}', 2),
            ('/* a = 1\n */\n[\n{"key": "a", "value": 1}]', 1),
            ('{"url": "http://a",\n"a": 1 /* one */}', 2),
            ('{"a": 1 # one\n}', 1),
            ('{"a": 1}\n\n//', 3),
            (f"{CITY} // a city", 1),
        ]
    ],
    ("in", '{"url": http://a}', "This is not valid JSON"),
    ("in", "// a program\nrun();", "does not recognize a format"),
    ("in", etcd(kv(b"a", b"1"), more=True, count=4), "without --limit"),
    ("in", etcd(kv(b"a", b"1"), count="4"), "without --limit"),
    ("in", etcd(kv(b"a", b"1"))[:-20], "cut off"),
    ("in", etcd(kv(b"a"), kv(b"b")), "--keys-only"),
    ("in", etcd(kv(b"a", b"1"), kv(b"\xff", b"1")), "Entry 2: The key b'\\xff' is not UTF-8"),
    ("in", lines(kv(b"a", b"1"), {**kv(b"b"), "value": "!"}), "If so, add --format etcd"),
    ("in", '[{"key":"a","flags":0,"value":"a b"}]', 'The value "a b" is not base64'),
    ("in", json.dumps([kv(b"a", b"1"), json.loads(CITY)]), "Only some entries"),
    ("in", "city\nOslo\n", "`etcdctl get -w json`"),
    ("in", "key: value\ncity: Oslo\n", "does not recognize a format"),
    ("in.csv", "city,Oslo\nname,Ada", "Start the file with the line key,value"),
    ("in", '[{"key":"city","value":"Oslo","flags":0}]', "add --format consul. If not, add --format json"),
    ("in", "key,value,value\na,1,2", "Several columns"),
    ("in", "key,value\na,1\nb,1,5", ':3: The row has more cells than the header. Put a cell like "a,b" in quotes'),
    ("in", 'key,value\na,"1\n"\n,2', ':4: The row ["","2"] lacks its key'),
    ("in", "key;value\na", "Write it like city;Oslo"),
    ("in", 'key,value\na,"1\nb,2', ":2: A quoted cell is not closed"),
    ("in", "key,value\na,1\na,2", ':3: The key "a" appears twice (also on line 2)'),
    ("in", "key,value\ncity,Tromsø".encode("cp1252"), ":2: The byte 0xF8 is not UTF-8"),
    ("in", "key,value\na,1".encode("utf-16")[:-1], "not valid UTF-16"),
    ("in", CITY.encode("utf-16-le"), "UTF-16 without a byte order mark"),
    ("in", b"\x1f\x8b\x08\0", "gunzip"),
    ("in.toml", "city = Oslo", "not valid TOML"),
    ("in", "[a]\nb = inf", "can't store inf"),
    ("in", "[a]\nb = 10:20:30.123456789", "can't read the time 10:20:30.123456789"),
    ("in", "A=1\nA=2", ':2: The key "A" appears twice'),
    ("in", "A=x\nB", ':2: "B" does not set a variable'),
    ("in.env", 'A="x\nB="y"', ":1: The value of A has mismatched quotes"),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("name", "content", "why"), REFUSED, ids=range(len(REFUSED)))
def test_an_ambiguous_or_invalid_file_is_rejected_and_nothing_is_written(
    run_here: Run, client: Client, tmp_path: Path, name: str, content: str | bytes, why: str
) -> None:
    (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
    code, _, err = run_here("import", tmp_path / name)
    assert code == 2 and why in err and err.count("\n") == 1
    assert rows(client) == {}
    assert [path.name for path in tmp_path.iterdir()] == [name]


@pytest.mark.parametrize("line", [json.dumps(kv(b"a", b"1")), '{"ddb":{"port":1},"a":1}'])
def test_a_line_in_a_different_format_is_an_error(line: str) -> None:
    with pytest.raises(UsageError, match="standard input:2: "):
        read(f"{CITY}\n{line}\n")


@pytest.mark.parametrize(
    ("form", "content", "wanted"),
    [
        ("env", "PORT=8050", {"PORT": "8050"}),
        ("toml", "PORT=8050", {"PORT": 8050}),
        ("json", CITY, {"key": "city", "value": "Oslo"}),
        ("json", consul(("city", b"Oslo")), {"city": "T3Nsbw=="}),
        ("jsonl", lines(kv(b"city", b"Oslo")), {"Y2l0eQ==": "T3Nsbw=="}),
        ("etcd", '{"key":"Y2l0eQ==","value":"T3Nsbw=="}', OSLO),
        ("etcd", etcd(kv(b"a"), kv(b"b")), {"a": "", "b": ""}),
        ("consul", '[{"key":"city","value":"T3Nsbw=="}]', OSLO),
        ("csv", "{title}\nkey,value\ncity,Oslo", OSLO),
    ],
)
def test_the_format_option_overrides_detection(
    run_here: Run, client: Client, tmp_path: Path, form: str, content: str, wanted: dict[str, Any]
) -> None:
    (tmp_path / "in.toml").write_text(content)
    assert run_here("import", tmp_path / "in.toml", "--format", form)[0] == 0
    assert rows(client) == wanted


def test_a_dry_run_lists_every_change_and_needs_no_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "in"
    file.write_text(lines({"key": "a\n", "value": "5"}, {"key": "b", "deleted": True}))
    assert main.main(["--server", NOBODY, "import", str(file), "--dry-run", "--into", "x/"]) == 0
    assert capsys.readouterr() == (
        'put\t"x/a\\n"\t"5"\ndelete\tx/b\n',
        "ddb: 2 keys would be written. The input was read as JSON lines.\n",
    )
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(
    "content",
    [
        export(*(f'{{"key":"{key}","value":"1"}}' for key in "abc")),
        lines(*(kv(key, b"1") for key in (b"a", b"b", b"c"))),
        "key,value\na,1\nb,1\nc,1\n",
    ],
    ids=["export", "etcd", "csv"],
)
def test_an_import_of_any_format_resumes(
    run_here: Run, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: str
) -> None:
    def interrupt_at_c(client: Client, request: dict[str, Any], *_: Any) -> dict[str, Any]:
        if request.get("key") == "c":
            raise KeyboardInterrupt
        return client.call(request)

    file = tmp_path / "in"
    file.write_bytes(content.replace("\n", "\r\n").encode("utf-16"))
    with monkeypatch.context() as patch:
        patch.setattr(import_data, "BATCH_OPS", 1)
        patch.setattr(import_data, "insist", interrupt_at_c)
        assert run_here("import", file)[0] == 130
    client.put("b", "newer")
    code, _, err = run_here("import", file)
    assert code == 2 and "changed or deleted since, such as 'b'" in err
    code, _, err = run_here("import", file, "--resume")
    assert code == 0 and "Resuming after" in err
    assert rows(client) == {"a": "1", "b": "newer", "c": "1"}
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(("first", "is_resumed"), [(CITY, True), (json.dumps(kv(b"city", b"Oslo")), False)])
def test_a_progress_file_from_5_0_is_resumed_unless_that_release_misread_the_input(
    run_here: Run, client: Client, tmp_path: Path, first: str, is_resumed: bool
) -> None:
    line = f"{first}\r\n".encode()
    (tmp_path / "in").write_bytes(line)
    session = client.call({"op": "session_open"})["client"]
    place = {"bytes": len(line), "lines": 1, "crc": zlib.crc32(line), "joined": False}
    state = {"cluster": client.status()["cluster"], "into": "", **place, "session": session}
    (tmp_path / "in.import").write_text(json.dumps(state))
    assert run_here("import", tmp_path / "in", "--resume")[0] == 0
    assert rows(client) == ({} if is_resumed else OSLO)


def test_only_json_lines_input_is_streamed_and_exempt_from_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_source, "WHOLE_BYTES_MAX", 1000)
    for line in (f"{CITY}\n", lines(kv(b"city", b"Oslo"))):
        stream = io.BufferedReader(io.BytesIO((line * 5000).encode("utf-16")))
        source = Source(stream, "-")
        assert next(source.lines())[0] == {"key": "city", "value": "Oslo"}
        assert stream.tell() < 100_000
    with pytest.raises(UsageError, match="must have lines like"):
        read("key,value\n" + "a,1\n" * 1000)
