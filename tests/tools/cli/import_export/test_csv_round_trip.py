"""`-o csv` gives a spreadsheet nothing to run, and `ddb import` restores a scan exactly."""

from __future__ import annotations

import csv
import io
import random
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli.console import UsageError
from ddb.tools.cli.formats import Sheet
from ddb.tools.cli.main import main
from tests.support.proving import size
from tests.support.timeouts import HANG_S
from tests.tools.cli.import_export.reading import read

Run = Callable[..., str]
HEADER = "key,value,rev,created,version,type\n"
FORMULAS = ["=1+1", "=A2", "+A2", "-2+3", "--5", "@SUM(1)", "+1-555-0100", " =1", "\t=1", "\r\n=1", "\0=1", "=\n1"]
HARMLESS = ["-5", "-0.02", "1e-7", "-1E+30", "+5", "-1,5", "-3%", "-", "---", "=", "", "a=1", "'tis", "'", "'-5"]
PIECES = [*"'=+-@ \t\r\n\0\",;|\\5e.aø\x1a\x85\u2028\ufeff🌊", "\r\n", "key", "value", "null", "TRUE", "sep=", "[1]"]
OTHERS = [5, -5, 5.0, -0.0, -0.02, 1e-7, -1e300, 2**-44, 10**30, -(10**400), None, True, False, b"", b"=\xff", [], {}]


@pytest.fixture
def run(client: Client, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*words: str) -> str:
        code = main(["--server", client.servers[0], "--timeout", str(HANG_S), *words])
        out, err = capsys.readouterr()
        assert code == 0, err
        return out

    return run


def cells(text: str) -> list[list[str]]:
    return list(csv.reader(io.StringIO(text, newline="")))


@pytest.mark.parametrize("text", [*FORMULAS, *HARMLESS])
def test_only_a_formula_gets_an_apostrophe(capsys: pytest.CaptureFixture[str], text: str) -> None:
    Sheet("csv", (text, "number"), "").show([{text: text, "number": -1e-7}])
    shown = f"'{text}" if text in FORMULAS else text
    assert cells(capsys.readouterr().out) == [[shown, "number"], [shown, "-1e-07"]]


def test_a_spreadsheet_that_also_splits_at_semicolons_and_tabs_finds_no_formula(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Sheet("csv", ("key", "value"), "").show([{"key": "a;=1", "value": "b\t=1"}])
    assert capsys.readouterr().out == 'key,value\r\n"a;=1","b\t=1"\r\n'


@pytest.mark.parametrize(
    "line", ["scan", "scan --keys-only", "get =k", "history =k", "incr =n", "del =k", "queue", "queue show =q"]
)
def test_every_command_defuses_names_and_values(client: Client, run: Run, line: str) -> None:
    client.put("=k", "=A2")
    client.queue("=q").put("=A2")
    shown = [cell for row in cells(run(*line.split(), "-o", "csv")) for cell in row]
    assert any(cell.startswith("'=") for cell in shown) and not any(cell.startswith("=") for cell in shown)


def test_the_output_of_get_is_imported_exactly_too(client: Client, run: Run, tmp_path: Path) -> None:
    client.put("=k", "=1")
    client.put("n", 5)
    (tmp_path / "saved").write_bytes(run("get", "=k", "n", "-o", "csv").encode())
    run("import", str(tmp_path / "saved"), "--into", "copy/")
    assert [(item.key, item.value) for item in client.scan("copy/")] == [("copy/=k", "=1"), ("copy/n", 5)]


@pytest.mark.parametrize("seed", range(size(3, 200)))
def test_importing_a_scan_restores_every_key_and_value_with_its_type(
    client: Client, run: Run, tmp_path: Path, seed: int
) -> None:
    chance = random.Random(seed)

    def text() -> str:
        return "".join(chance.choices(PIECES, k=chance.randint(1, 5)))

    def value() -> Any:
        return chance.choice([text(), text(), chance.choice(OTHERS), [text(), -1], {text(): [None, b"\0"]}])

    def stored() -> dict[str, str]:
        return {item.key: repr(item.value) for item in client.scan_all()}  # repr, because 1 == 1.0 == True

    fixed = [*FORMULAS, *HARMLESS, *OTHERS, *map(str, OTHERS), "'=1", "''=1", " ", {"$b64": "AP8="}, "x" * 200_000]
    values = {text(): value() for _ in range(400)} | {f"fixed/{at}": one for at, one in enumerate(fixed)}
    values |= {key: key for key in [*FORMULAS, *HARMLESS, "'=1", " "] if key}
    client.batch([{"op": "put", "key": key, "value": one} for key, one in values.items()])
    before = stored()
    assert len(before) == len(values)
    saved = run("scan", "-o", "csv").encode()
    (tmp_path / "saved").write_bytes(saved)
    run("import", str(tmp_path / "saved"))
    assert stored() == before
    run("del", "--all")
    run("import", str(tmp_path / "saved"))
    assert stored() == before


def test_a_scan_of_an_earlier_release_has_no_types_but_keeps_those_of_the_keys(
    client: Client, run: Run, tmp_path: Path
) -> None:
    values = {f"k{at:02}": one for at, one in enumerate([*OTHERS, *map(str, OTHERS), [1, "a"], {"a": [b"\0", None]}])}
    client.batch([{"op": "put", "key": key, "value": one} for key, one in values.items()])
    with open(tmp_path / "old.csv", "w", newline="") as file:
        csv.writer(file).writerows(row[:-1] for row in cells(run("scan", "-o", "csv")))
    run("import", str(tmp_path / "old.csv"))
    assert repr(dict(client.items(""))) == repr(values) and client.get("k00").version == 2
    run("del", "--all")
    with pytest.raises(AssertionError, match="the new key 'k00' could be JSON or text"):
        run("import", str(tmp_path / "old.csv"))
    assert client.count() == 0
    run("import", str(tmp_path / "old.csv"), "-t", "text")
    assert client["k00"] == "5"


def test_importing_a_scan_leaves_the_ttl_of_a_key_alone(client: Client, run: Run, tmp_path: Path) -> None:
    client.put("code", 4711, ttl_s=3600)
    client.put("plain", "Oslo")
    (tmp_path / "saved").write_text(run("scan", "-o", "csv").replace("4711", "4712"))
    run("import", str(tmp_path / "saved"))
    assert [(item.value, item.ttl_s is not None) for item in client.scan()] == [(4712, True), ("Oslo", False)]


@pytest.mark.parametrize("form", ["key,value,TTL\nk,v,%s\n", '{"key":"k","value":"v","ttl":"%s"}\n'])
def test_a_ttl_in_text_is_refused_unless_it_means_forever(form: str) -> None:
    for ttl in ("60", "5m", "0.5", " 1 day", "PT5M"):
        with pytest.raises(UsageError, match="reads a TTL only as a JSON number"):
            read(form % ttl)
    for ttl in ("", "0", "-1", "0s", "never"):
        assert read(form % ttl)[0] == {"k": "v"}


@pytest.mark.parametrize(
    "content",
    [
        "key,value\n'=k,'=1\nn,5\n",
        "key,value,rev,created,version\r\n'=k,'=1,1,1,1\r\nn,5,2,2,1\r\n",
        "key,value,type\n'=k,'=1,text\nn,5,number\n",
        "key,value,type\n'=k,'=1,\nn,5,\n",
    ],
)
def test_other_files_keep_their_apostrophes_and_have_only_text(content: str) -> None:
    assert read(content)[0] == {"'=k": "'=1", "n": "5"}


@pytest.mark.parametrize(
    "content",
    [
        f"{HEADER}'=k,'=1,1,1,1,text\non,TRUE,2,2,1,json\n{HEADER}tiny,1.00E-07,,,,json\nadded,5\n",
        "Type;Key;Value\ntext;'=k;'=1\nJSON;on;true\nType;Key;Value\njson;tiny;1e-7\n;added;5\n",
    ],
)
def test_a_scan_keeps_its_types_after_it_was_edited_in_a_spreadsheet(content: str) -> None:
    found, source = read(content)
    assert repr(found) == repr({"=k": "=1", "on": True, "tiny": 1e-7, "added": "5"})
    assert "left out" not in " ".join(source.notes)


@pytest.mark.parametrize(
    ("row", "advice"),
    [("k,Oslo,1,1,1,json", "change its type to text"), ("k,5,1,1,1,jsno", "Write text or json")],
)
def test_a_row_that_does_not_fit_its_type_is_refused(row: str, advice: str) -> None:
    with pytest.raises(UsageError, match=f"^standard input:2: .*{re.escape(advice)}"):
        read(HEADER + row)
