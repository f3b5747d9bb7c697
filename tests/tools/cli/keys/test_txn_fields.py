"""A mistyped condition never becomes an unconditional write."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from ddb.protocol.commands import NESTED_FIELDS, OPERATION_FIELDS
from ddb.tools.cli import main
from ddb.tools.cli.keys import txn_fields

PUT = '{"op":"put","key":"owner","value":"bob"}'
FREE = '{"key":"owner","exists":false}'


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (f'{{"If":[{FREE}],"then":[{PUT}]}}', "field `If`, so nothing was done. Did you mean `if`?"),
        (f'{{"if":[],"success":[{PUT}]}}', "field `success`, so nothing was done. Did you mean `then`?"),
        (f'{{"compare":[{FREE}],"success":[{PUT}]}}', "Did you mean `if`?"),
        (f'{{"then":[{PUT}],"failure":[]}}', "Did you mean `else`?"),
        (f'{{"xyz":[{FREE}],"then":[{PUT}]}}', "Valid fields: `if`, `then`, `else`."),
        (f'{{"iff":[{FREE}],"then":[{PUT}]}}', "Did you mean `if`?"),
        (f'{{"if":[{FREE}],"if":[],"then":[{PUT}]}}', "`if` twice"),
        (f'{{"if":{{"key":"owner","mod_revision":0}},"then":[{PUT}]}}', "Did you mean `rev`?"),
        (f'{{"if":[{{"key":"owner","exist":true}}],"then":[{PUT}]}}', "Did you mean `exists`?"),
        (f'{{"if":[{{"key":"owner","key":"x","exists":false}}],"then":[{PUT}]}}', "`key` twice"),
        ('{"then":[{"op":"put","key":"owner","value":"bob","rev":0}]}', "belongs in the `if`"),
        ('{"then":[{"op":"put","key":"owner","value":"bob","prevValue":"x"}]}', "belongs in the `if`"),
        ('{"then":[{"op":"delete","key":"owner","value":"bob"}]}', "belongs in the `if`"),
        ('{"then":[{"op":"delete_range","prefix":"","limit":0}]}', "The delete_range `then`[0] has"),
        ('{"else":[{"Op":"delete","key":"owner"}]}', "Did you mean `op`?"),
        ('{"then":[],"\\u001b🌊":1}', "`\\u001b🌊`"),
    ],
)
def test_a_field_without_effect_is_refused(
    client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, said: str
) -> None:
    client.put("owner", "ada")
    (tmp_path / "txn.json").write_text(text, encoding="utf-8")
    assert main.main(["--server", client.servers[0], "txn", str(tmp_path / "txn.json")]) == 2
    assert said in capsys.readouterr().err
    assert [item.value for item in client.scan_all()] == ["ada"]


def test_every_protocol_field_is_accepted_and_values_are_not_inspected(
    client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    then = [{"op": op, **dict.fromkeys(OPERATION_FIELDS - {"op"})} for op in NESTED_FIELDS]
    assert txn_fields.request_in(json.dumps({"then": then}))["then"] == then
    assert OPERATION_FIELDS - set().union(*NESTED_FIELDS.values()) == {"if", "client", "seq", "rev"}
    value = {"If": [{"compare": 10**30}]}
    put = {"op": "put", "key": "a", "value": value}
    request = {"op": "txn", "id": 1, "timeout": 9, "if": {"key": "a", "op": "!=", "value": value}, "then": [put]}
    (tmp_path / "txn.json").write_text(json.dumps({**request, "else": [put]}, indent=1), "utf-16", newline="\r\n")
    assert main.main(["--server", client.servers[0], "txn", str(tmp_path / "txn.json")]) in (0, 4)
    assert [item.value for item in client.scan_all()] == [value]
