"""The command line refuses a JSON number that would be rounded, and accepts every number that it prints."""

import io
import json
import math
import random
import struct
import sys

import pytest

from ddb import strict_json
from ddb.tools.cli import main
from ddb.tools.cli.console import UsageError, parse_json, reads_as_json
from ddb.tools.cli.import_export import export_data
from tests.tools.cli.import_export.reading import read

INEXACT = "1.000000000000000001"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argv", "given"),
    [
        (["put", "a", INEXACT, "-t", "json"], ""),
        (["put", "a", "--file", "-", "-t", "json"], f' {{"b":[{INEXACT}]}}\n'),
        (["put", "a", "2", "-t", "json", "--if-value", INEXACT], ""),
        (["del", "a", "-t", "json", "--if-value", INEXACT], ""),
        (["txn", "-"], f'{{"then":[{{"op":"put","key":"a","value":{INEXACT}}}]}}'),
        (["queue", "put", "mail", INEXACT, "-t", "json"], ""),
        (["shell"], f'put a {{"b": {INEXACT}}} -t json\n'),
        (["import", "-"], f'{{"key":"a","value":{INEXACT}}}\n'),
        (["import", "-"], f"key,value,type\na,{INEXACT},json\n"),
        (["import", "-", "--format", "toml"], f"a = {INEXACT}\n"),
    ],
)
def test_a_number_that_would_be_rounded_is_refused(client, capsys, monkeypatch, argv, given):
    client.put("a", 1.0)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(given.encode()))))
    assert main.main(["--server", client.servers[0], *argv]) == 2
    assert f"can't store {INEXACT} exactly" in capsys.readouterr().err
    assert [(item.key, item.version) for item in client.scan_all()] == [("a", 1)]


@pytest.mark.parametrize("text", [INEXACT, "9007199254740993.0", "1e-400", "-1e400", "1e-" + "9" * 30, "1.23e-323"])
def test_each_kind_of_rounding_is_refused(text):
    with pytest.raises(UsageError, match="exactly as a number"):
        parse_json(text, "The value")


@pytest.mark.parametrize(
    "text",
    ["3.10", "1E3", "1e23", "-0.00", "0e" + "9" * 30, "1." + "0" * 30, "4.9E-324", "0.00000000000005684341886080802",
     "9" * 30, f'"{INEXACT}"'],
)  # fmt: skip
def test_other_spellings_are_accepted(text):
    assert repr(parse_json(text, "The value")) == repr(json.loads(text))


def test_every_double_is_accepted_as_ddb_or_c_prints_it():
    rng = random.Random(1)
    numbers = [2.0**power for power in range(-1074, 1024)]  # the shortest form of some is not the nearest one
    numbers += filter(math.isfinite, struct.unpack("<2000d", rng.randbytes(16_000)))
    printed = strict_json.encode(numbers).decode()
    assert read(export_data.put("a", numbers))[0] == read(f'{{"a":{printed}}}')[0] == {"a": numbers}
    assert parse_json(f"[{','.join(f'{number:.17g}' for number in numbers)}]", "The value") == [
        json.loads(f"{number:.17g}") for number in numbers
    ]


def test_nodes_and_output_still_take_such_a_number_for_json():
    assert strict_json.decode_value(INEXACT.encode()) == 1.0
    assert reads_as_json(INEXACT)
