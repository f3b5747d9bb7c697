"""`--output`: tables, CSV, raw values and lines of JSON, from a real node."""

from __future__ import annotations

import csv
import io
import json
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli.formats import Sheet
from tests.support import processes

VALUES: dict[str, Any] = {
    'a,"b"': 'two\r\nlines, "quoted" \\ 🌊',
    "bytes": b"\x00\xff\n",
    "empty": "",
    "null": None,
    "number": 5,
    "text": "5",
    "日本": {"a": [1, "\x1b[2J"]},
}


@pytest.fixture
def client(client: Client) -> Client:
    for key, value in VALUES.items():
        client.put(key, value)
    return client


def printed(client: Client, *argv: str, code: int = 0) -> bytes:
    ran = processes.run("ddb.tools.cli.main", "--server", client.servers[0], *argv)
    assert ran.returncode == code, ran.stderr
    return ran.stdout


def rows(client: Client, *argv: str) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(printed(client, *argv, "-o", "csv").decode(), newline="")))


def test_csv_prints_strings_verbatim_and_other_values_as_json(client: Client) -> None:
    assert {row["key"]: row["value"] for row in rows(client, "scan")} == {
        **VALUES,
        "bytes": '{"$b64":"AP8K"}',
        "null": "null",
        "number": "5",
        "日本": '{"a":[1,"\\u001b[2J"]}',
    }
    assert list(rows(client, "scan", "--keys-only")[0]) == ["key", "rev", "created", "version"]
    assert printed(client, "scan", "nothing", "-o", "csv") == b"key,value,rev,created,version,type\r\n"


def test_raw_output_prints_only_the_value(client: Client) -> None:
    assert printed(client, "get", "bytes", "-o", "raw") == VALUES["bytes"]
    assert printed(client, "get", 'a,"b"', "-o", "raw").decode() == VALUES['a,"b"']
    assert printed(client, "get", "text", "null", "gone", "-o", "raw", code=3) == b"5\nnull\n"
    assert printed(client, "scan", "n", "--keys-only", "-o", "raw") == b"null\nnumber\n"
    assert printed(client, "incr", "number", "-o", "raw") == b"6\n"
    rev = int(printed(client, "put", "k", "v", "-o", "raw"))
    assert int(printed(client, "del", "k", "-o", "raw")) > rev


def test_a_table_is_aligned_has_one_header_and_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    sheet = Sheet("table", ("key", "value", "rev"), "value")
    sheet.show([{"key": "日本語", "value": "\x9b\n", "rev": 7}, {"key": "a", "rev": 1234}])
    sheet.show([{"key": "b", "value": None, "rev": 12}])
    assert capsys.readouterr().out.splitlines() == [
        "KEY     VALUE        REV",
        '日本語  "\\u009b\\n"     7',
        "a       -           1234",
        "b       null          12",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "argv", ["-o raw count", "count -oraw", "count --output=raw", "--json count -o raw", "-o csv count -o raw"]
)
def test_the_last_format_option_wins_regardless_of_position(client: Client, argv: str) -> None:
    assert printed(client, *argv.split()) == b"%d\n" % len(VALUES)
    assert json.loads(printed(client, *argv.split(), "--json"))["count"] == len(VALUES)


def test_a_format_that_a_command_lacks_is_refused(client: Client) -> None:
    for argv in ("status -o raw", "count -o xml", "export - -o json", "doctor -o csv"):
        assert printed(client, *argv.split(), code=2) == b""


def test_output_json_prints_one_line_per_page_but_the_json_flag_prints_one_document(client: Client) -> None:
    client.batch([{"op": "put", "key": f"many/{n:04}", "value": n} for n in range(10_000)])
    client.put("many/last", 1)
    pages = [json.loads(line) for line in printed(client, "scan", "many/", "-o", "json").splitlines()]
    assert [(len(page["items"]), page["more"]) for page in pages] == [(10_000, True), (1, False)]
    assert len(json.loads(printed(client, "scan", "many/", "--json"))["items"]) == 10_001
    assert len(rows(client, "scan", "many/")) == 10_001


@pytest.mark.slow
def test_history_watch_and_diff_support_output_formats(client: Client) -> None:
    first = client.put("c/gone", 1).rev
    client.put("c/new", '"')
    client.put("text", "6")
    last = client.delete("c/gone").rev
    changes = [("put", "c/gone", "1"), ("put", "c/new", '"'), ("put", "text", "6"), ("delete", "c/gone", "")]
    for command in ("history", "watch"):
        found = rows(client, command, "--from", str(first), "--limit", "4")
        assert [(row["event"], row["key"], row["value"]) for row in found] == changes
    differences = [
        {"change": "removed", "key": "c/gone", "old": 1},
        {"change": "added", "key": "c/new", "new": '"'},
        {"change": "changed", "key": "text", "old": "5", "new": "6"},
    ]
    diff = ("diff", str(first), str(last))
    assert [json.loads(line) for line in printed(client, *diff, "-o", "json").splitlines()] == differences
    assert json.loads(printed(client, *diff, "--json"))["changes"] == differences
    assert printed(client, *diff, "-o", "raw") == b"c/gone\nc/new\ntext\n"
