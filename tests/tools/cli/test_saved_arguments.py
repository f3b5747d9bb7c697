"""What `--file` gives is parsed however it was saved, but a value is stored byte for byte."""

from __future__ import annotations

from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import console
from tests.support.processes import ddb


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_keys_json_and_base64_are_parsed_in_any_encoding_and_line_ending(
    tmp_path: Path, encoding: str, end: str
) -> None:
    def saved(*lines: str) -> console.File:
        (tmp_path / "saved").write_bytes("".join(line + end for line in lines).encode(encoding))
        return console.File(str(tmp_path / "saved"))

    assert console.keys([saved("a b", "", '"c\\r"')]) == ["a b", "c\r"]
    assert console.value(saved("[", '"🌊"]'), "json") == ["🌊"]
    assert console.value(saved("AP", "8="), "base64") == {"$b64": "AP8="}


def test_values_are_stored_byte_for_byte_but_transactions_are_decoded(client: Client) -> None:
    saved = "\ufeffa\r\nb\r"
    transaction = '{"then":\r\n[{"op":"put","key":"txn","value":"🌊"}]}'.encode("utf-16")
    assert ddb(client.servers[0], "put", "text", "--file", "-", stdin=saved.encode()).returncode == 0
    assert ddb(client.servers[0], "put", "bytes", "--file", "-", "--bytes", stdin=transaction).returncode == 0
    assert ddb(client.servers[0], "txn", stdin=transaction).returncode == 0
    assert {item.key: item.value for item in client.scan_all()} == {"text": saved, "bytes": transaction, "txn": "🌊"}
