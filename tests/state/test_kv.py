"""Which requests become commands, and what commands do."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb.errors import BadRequest, CorruptStore, InvariantError, TooLarge
from ddb.protocol import commands, grammar
from ddb.protocol.codec import decode_batch
from ddb.protocol.commands import prefix_end, prepare, prepare_read
from ddb.protocol.grammar import written_keys
from ddb.protocol.messages import Batch, Configuration
from ddb.protocol.request_size import MANY_ROWS, rows_touched
from ddb.state import kv, queries
from ddb.state.conditions import ConditionReader, holds
from ddb.state.kv import StateMachine
from ddb.state.table import checksum
from ddb.strict_json import decode, encode
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.proving import examples
from tests.support.random_requests import REQUESTS, cut
from tests.support.state_machines import Database, batch_of, digest_of


@pytest.fixture
def db() -> Database:
    return Database()


def error_of(request: dict[str, Any], kind: type[BadRequest] | type[TooLarge] = BadRequest) -> str:
    judge = prepare_read if request.get("op") in list(grammar.READS) else prepare
    with pytest.raises(kind) as caught:
        judge(request)
    return caught.value.message


# -------------------------------------------------------------- requests


@pytest.mark.parametrize(
    ("request_", "normal"),
    [
        ({"op": "put", "key": "k", "value": "v"}, ["put", "k", "v"]),
        ({"op": "put", "key": "k", "value": None}, ["put", "k", None]),
        ({"op": "put", "key": "k", "value": 1, "if": []}, ["put", "k", 1, {"if": []}]),
        (
            {"op": "put", "key": "k", "value": 1, "if": {"rev": 0}},
            ["put", "k", 1, {"if": [{"key": "k", "op": "=", "rev": 0}]}],
        ),
        ({"op": "delete", "key": "k"}, ["delete", "k"]),
        (
            {"op": "delete", "key": "k", "if": [{"key": "j", "exists": False, "op": "!="}]},
            ["delete", "k", {"if": [{"key": "j", "op": "!=", "exists": False}]}],
        ),
        ({"op": "incr", "key": "k"}, ["incr", "k", 1]),
        ({"op": "incr", "key": "k", "by": -7}, ["incr", "k", -7]),
        (
            {"op": "batch", "ops": [{"op": "put", "key": "a", "value": [1]}, {"op": "delete", "key": "b"}]},
            ["batch", [["put", "a", [1]], ["delete", "b"]]],
        ),
        (
            {"op": "txn", "if": {"key": "a", "value": 1.5, "op": "<"}, "then": [{"op": "get", "key": "a"}]},
            ["txn", [{"key": "a", "op": "<", "value": 1.5}], [["get", "a"]], []],
        ),
        ({"op": "txn"}, ["txn", [], [], []]),
        (
            {"op": "txn", "else": [{"op": "count", "prefix": "a"}]},
            ["txn", [], [], [["count", {"start": "a", "end": "b"}]]],
        ),
    ],
)
def test_a_write_request_is_normalized_into_a_log_command(request_: dict[str, Any], normal: list[Any]) -> None:
    entry, _ = prepare(request_)
    assert json.loads(entry) == normal
    assert entry == encode(normal)


def test_fields_that_a_command_does_not_need_are_not_logged() -> None:
    junk = {"id": 7, "timeout": 3, "forward": False, "colour": "red", "client": None, "lease": None}
    for request in (
        {"op": "put", "key": "k", "value": 1},
        {"op": "put", "key": "k", "value": 1, "if": [{"rev": 1}]},
        {"op": "delete", "key": "k"},
        {"op": "incr", "key": "k"},
        {"op": "batch", "ops": [{"op": "put", "key": "a", "value": 1}]},
        {"op": "txn", "then": [{"op": "scan"}]},
    ):
        entry, _ = prepare({**junk, **request})
        assert b"colour" not in entry
        assert b"red" not in entry and b"timeout" not in entry and b"null" not in entry.replace(b'"end":null', b"")


@pytest.mark.parametrize(
    ("request_", "part"),
    [
        ({}, "not a write"),
        ({"op": ["put"]}, "not a write"),
        ({"op": "put", "value": 1}, "`key` must be a string"),
        ({"op": "put", "key": 1, "value": 1}, "`key` must be a string, not 1"),
        ({"op": "put", "key": "", "value": 1}, "must not be empty"),
        ({"op": "put", "key": "k"}, "needs a `value`"),
        ({"op": "put", "key": "\ud800", "value": 1}, "surrogate"),
        ({"op": "put", "key": "k", "value": "\ud800"}, "surrogate"),
        ({"op": "put", "key": "k" * 2000 + "\ud800", "value": 1}, "surrogate"),
        ({"op": "put", "key": "k", "value": 1, "client": "c", "seq": 1}, "`client` must be the id"),
        ({"op": "put", "key": "k", "value": 1, "seq": 1}, "`client` must be the id"),
        ({"op": "put", "key": "k", "value": 1, "client": 1}, "`seq` must be a positive"),
        ({"op": "put", "key": "k", "value": 1, "client": 1, "seq": 0}, "`seq` must be a positive"),
        ({"op": "put", "key": "k", "value": 1, "client": 1, "seq": 2**53 + 1}, "`seq` must be a positive"),
        ({"op": "put", "key": "k", "value": 1, "client": True, "seq": 1}, "`client` must be the id"),
        ({"op": "delete", "key": "k", "client": 1, "seq": 1.0}, "`seq` must be a positive"),
        ({"op": "incr", "key": "k", "client": 1, "seq": "1"}, "`seq` must be a positive"),
        ({"op": "batch", "ops": [], "client": 1}, "`seq` must be a positive"),
        ({"op": "txn", "client": 0, "seq": 1}, "`client` must be the id"),
        ({"op": "txn", "then": [{"op": "incr", "key": "k", "client": 1, "seq": 1}]}, "only at the top level"),
        ({"op": "session_open", "client": 1}, "Omit `client`"),
        ({"op": "session_close"}, "`client` must be the id"),
        ({"op": "session_close", "client": 1, "seq": 1}, "Omit `seq`"),
        ({"op": "put", "key": "k", "value": 1, "lease": 0}, "`lease` must be an id"),
        ({"op": "put", "key": "k", "value": 1, "lease": "4"}, "`lease` must be an id"),
        ({"op": "delete", "key": "k", "lease": 4}, "does not support `lease`"),
        ({"op": "incr", "key": "k", "lease": 4}, "does not support `lease`"),
        ({"op": "batch", "lease": 4, "ops": []}, "does not support `lease`"),
        ({"op": "txn", "then": [{"op": "put", "key": "k", "value": 1, "lease": []}]}, "`then`[0]: `lease` must be"),
        ({"op": "lease_grant"}, "`ttl` is how long"),
        ({"op": "lease_grant", "ttl": 0}, "0.001 to 31536000 seconds"),
        ({"op": "lease_grant", "ttl": 0.0009}, "0.001 to 31536000 seconds"),
        ({"op": "lease_grant", "ttl": 31536001}, "0.001 to 31536000 seconds"),
        ({"op": "lease_grant", "ttl": True}, "`ttl` is how long"),
        ({"op": "lease_grant", "ttl": "5"}, "`ttl` is how long"),
        ({"op": "lease_revoke"}, "`lease` must be an id"),
        ({"op": "put", "key": "k", "value": 1, "if": 3}, "A condition is an object"),
        ({"op": "put", "key": "k", "value": 1, "if": {}}, "exactly one"),
        ({"op": "put", "key": "k", "value": 1, "if": {"rev": 1, "version": 2}}, "exactly one"),
        ({"op": "put", "key": "k", "value": 1, "if": {"rev": True}}, "non-negative integer"),
        ({"op": "put", "key": "k", "value": 1, "if": {"rev": 1.0}}, "non-negative integer"),
        ({"op": "put", "key": "k", "value": 1, "if": {"version": -1}}, "non-negative integer"),
        ({"op": "put", "key": "k", "value": 1, "if": {"exists": 1}}, "true or false"),
        ({"op": "put", "key": "k", "value": 1, "if": {"exists": True, "op": "<"}}, "only `=` and `!=`"),
        ({"op": "put", "key": "k", "value": 1, "if": {"rev": 1, "op": "=="}}, "`op` must be =, !=, < or >"),
        ({"op": "put", "key": "k", "value": 1, "if": {"rev": 1, "op": ["="]}}, "`op` must be =, !=, < or >"),
        ({"op": "txn", "if": {"rev": 1}}, "condition's `key` must be a string"),
        ({"op": "txn", "if": "x"}, "A condition is an object"),
        ({"op": "incr", "key": "k", "by": True}, "whole number, not true"),
        ({"op": "incr", "key": "k", "by": 1.5}, "whole number, not 1.5"),
        ({"op": "incr", "key": "k", "if": {"rev": 1}}, "does not support `if`"),
        ({"op": "batch"}, "needs `ops`"),
        ({"op": "batch", "ops": {}}, "must be a list"),
        ({"op": "batch", "ops": [1]}, "`ops`[0] must be an object"),
        ({"op": "batch", "ops": [{"op": "get", "key": "a"}]}, "`op` is delete or put"),
        ({"op": "batch", "ops": [{"op": "put", "key": "a", "value": 1, "if": {"rev": 1}}]}, "use a txn with `if`"),
        ({"op": "batch", "ops": [], "if": {"rev": 1}}, "does not support `if`"),
        ({"op": "lease_revoke", "lease": 1, "if": {"key": "w", "exists": False}}, "does not support `if`"),
        ({"op": "batch", "ops": [{"op": "delete", "key": "a"}, {"op": "put", "key": "a"}]}, "`ops`[1]: A put needs"),
        ({"op": "batch", "ops": None}, "needs `ops`"),
        ({"op": "txn", "then": {}}, "must be a list"),
        ({"op": "txn", "if": {"rev": 1, "key": None}}, "condition's `key` must be a string"),
        ({"op": "put", "key": "k", "value": 1, "if": {"rev": None}}, "exactly one"),
        ({"op": "txn", "then": [{"op": "txn"}]}, "`then`[0]"),
        ({"op": "txn", "else": [{"op": "delete", "key": "a", "if": []}]}, "`else`[0]"),
        ({"op": "get"}, "`key` must be a string"),
        ({"op": "get", "key": ""}, "must not be empty"),
        ({"op": "scan", "prefix": 1}, "`prefix` must be a string"),
        ({"op": "scan", "limit": 0}, "from 1 to 10000"),
        ({"op": "scan", "limit": 10_001}, "from 1 to 10000"),
        ({"op": "scan", "limit": True}, "from 1 to 10000"),
        ({"op": "scan", "reverse": 1}, "`reverse` must be true or false"),
        ({"op": "scan", "keys_only": "yes"}, "`keys_only` must be true or false"),
        ({"op": "scan", "columns": "yes"}, "`columns` must be true or false"),
        ({"op": "txn", "then": [{"op": "scan", "columns": True}]}, 'Unknown field "columns"'),
    ],
)
def test_a_wrong_request_is_refused_with_a_clear_error(request_: dict[str, Any], part: str) -> None:
    message = error_of(request_)
    assert part in message
    assert message.endswith(".") and "\n" not in message


def test_null_means_absent_in_every_field_but_value() -> None:
    nothing = dict.fromkeys(("lease", "client", "seq", "if", "rev"))
    for request, optional in (
        ({"op": "put", "key": "k", "value": None}, nothing),
        ({"op": "put", "key": "k", "value": 1, "if": {"value": None, "key": None, "op": None, "rev": None}}, {}),
        ({"op": "incr", "key": "k"}, {**nothing, "by": None}),
        ({"op": "txn", "then": [{"op": "get", "key": "k", "rev": None}]}, {**nothing, "else": None}),
        ({"op": "delete_range", "prefix": "k"}, {**nothing, "start": None, "end": None}),
    ):
        assert b"null" not in prepare({**request, **optional})[0].replace(b'"value":null', b"").replace(
            b'"k",null', b""
        )
        assert prepare({**request, **optional}) == prepare(request)
    for request in ({"op": "scan"}, {"op": "count"}):
        absent = dict.fromkeys(("prefix", "start", "end", "limit", "reverse", "keys_only", "rev"))
        assert prepare_read({**request, **absent}) == prepare_read(request)


@given(st.text("ab", max_size=2), st.none() | st.text("ab", max_size=3), st.none() | st.text("ab", max_size=3))
def test_a_scan_with_a_prefix_and_bounds_returns_only_keys_that_match_both(
    prefix: str, start: str | None, end: str | None
) -> None:
    db = Database()
    keys = ["a", "aa", "ab", "aba", "abb", "b", "ba", "bb"]
    for key in keys:
        db("put", key, value=1)
    found = [item["key"] for item in db("scan", prefix=prefix, start=start, end=end)["items"]]
    assert found == [k for k in keys if k.startswith(prefix) and k >= (start or "") and (end is None or k < end)]


@pytest.mark.parametrize("character", ["k", "é", "€", "😀"])
def test_a_key_is_measured_in_bytes_of_utf_8(character: str) -> None:
    fitting = 4096 // len(character.encode())
    for request in ({"op": "put", "value": 1}, {"op": "delete"}, {"op": "get"}, {"op": "incr"}):
        judge = prepare_read if request["op"] == "get" else prepare
        judge({**request, "key": character * fitting})
        assert "the limit is 4096" in error_of({**request, "key": character * (fitting + 1)}, TooLarge)
    assert "the limit is" in error_of({"op": "scan", "prefix": character * (fitting + 1)}, TooLarge)


def test_a_write_over_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "ENTRY_BYTES_MAX", 100)
    monkeypatch.setattr(commands, "OPERATIONS_MAX", 3)
    monkeypatch.setattr(commands, "RANGES_MAX", 1)
    big = {"op": "put", "key": "k", "value": "x" * 100}
    prepare({**big, "value": "x" * 85})
    error_of(big, TooLarge)
    error_of({**big, "if": {"rev": 0}}, TooLarge)
    error_of({"op": "batch", "ops": [big]}, TooLarge)
    error_of({"op": "txn", "else": [big]}, TooLarge)
    error_of({"op": "txn", "if": [{"key": "a", "rev": 0}] * 4}, TooLarge)
    error_of({"op": "txn", "then": [{"op": "get", "key": "a"}] * 4}, TooLarge)
    error_of({"op": "txn", "then": [{"op": "count"}] * 2}, TooLarge)
    error_of({"op": "txn", "if": [{"prefix": "", "count": 0}] * 2}, TooLarge)
    error_of({"op": "batch", "ops": [{"op": "delete", "key": "a"}] * 4}, TooLarge)


@pytest.mark.release
@given(st.text(max_size=4), st.text(max_size=5))
def test_a_prefix_range_holds_exactly_the_keys_with_the_prefix(prefix: str, key: str) -> None:
    end = prefix_end(prefix)
    for candidate in (key, prefix + key, prefix[:-1] + key):
        inside = candidate >= prefix and (end is None or candidate < end)
        assert inside == candidate.startswith(prefix)


@pytest.mark.parametrize(
    ("prefix", "end"),
    [
        ("a", "b"),
        ("\ud7ff", "\ue000"),
        ("a\U0010ffff", "b"),
        ("\U0010ffff", None),
        ("", None),
        ("\U0010fffe", "\U0010ffff"),
    ],
)
def test_prefix_end_increments_the_last_character_of_the_prefix(prefix: str, end: str | None) -> None:
    assert prefix_end(prefix) == end


# -------------------------------------------------------------- commands


def test_a_get_returns_the_value_with_its_revisions(db: Database) -> None:
    assert db("put", "city", value="Oslo") == {"ok": True, "rev": 1, "version": 1}
    assert db("put", "city", value={"name": "Bergen"}) == {"ok": True, "rev": 2, "version": 2}
    assert db("get", "city") == {
        "ok": True, "found": True, "key": "city", "value": {"name": "Bergen"}, "rev": 2, "created": 1, "version": 2,
    }  # fmt: skip


def test_a_missing_key_is_not_found(db: Database) -> None:
    assert db("get", 'no "key"') == {
        "ok": True, "found": False, "key": 'no "key"', "value": None, "rev": 0, "created": 0, "version": 0,
    }  # fmt: skip


def test_recreating_a_deleted_key_resets_its_version(db: Database) -> None:
    db("put", "a", value=1)
    assert db("delete", "a") == {"ok": True, "deleted": 1, "rev": 2}
    assert db("delete", "a") == {"ok": True, "deleted": 0, "rev": 3}
    assert not db("get", "a")["found"]
    assert db("put", "a", value=2) == {"ok": True, "rev": 4, "version": 1}
    assert db("get", "a")["created"] == 4


def test_a_put_whose_condition_fails_returns_the_present_value(db: Database) -> None:
    absent = {"ok": True, "applied": False, "found": False, "rev": 0, "value": None}
    assert db("put", "a", value=1, **{"if": {"exists": True}}) == absent
    assert db("put", "a", value=1, **{"if": {"rev": 0}}) == {"ok": True, "applied": True, "rev": 2, "version": 1}
    assert db("put", "a", value=2, **{"if": {"rev": 0}}) == {
        "ok": True, "applied": False, "found": True, "rev": 2, "value": 1,
    }  # fmt: skip
    assert db("put", "a", value=2, **{"if": [{"rev": 2}, {"key": "b", "rev": 0}]})["applied"] is True
    assert db("get", "a")["value"] == 2


def test_a_delete_whose_condition_fails_returns_the_present_value(db: Database) -> None:
    db("put", "a", value=1)
    assert db("delete", "a", **{"if": {"value": 2}}) == {
        "ok": True, "applied": False, "deleted": 0, "found": True, "rev": 1, "value": 1,
    }  # fmt: skip
    assert db("delete", "a", **{"if": {"value": 1}}) == {"ok": True, "applied": True, "deleted": 1, "rev": 3}


def test_an_incr_counts_from_zero(db: Database) -> None:
    assert db("incr", "n") == {"ok": True, "value": 1, "rev": 1, "version": 1}
    assert db("incr", "n", by=-5) == {"ok": True, "value": -4, "rev": 2, "version": 2}
    assert db("incr", "n", by=10**50)["value"] == 10**50 - 4


@pytest.mark.parametrize("value", ["1", 1.0, 1e2, True, None, [1], {}, "", "-"])
def test_incr_of_a_non_integer_value_is_rejected(db: Database, value: Any) -> None:
    db("put", "n", value=value)
    before = db.state()
    reply = db("incr", "n")
    assert (reply["ok"], reply["error"]) == (False, "bad_request")
    assert '"n" is not an integer' in reply["message"]
    assert db.state() == before


def test_a_counter_has_a_hundred_digits_at_most(db: Database) -> None:
    longest = 10**100 - 1
    assert db("incr", "n", by=longest)["value"] == longest
    assert db("incr", "n", by=-1)["value"] == longest - 1
    for too_long in (longest + 1, 10**4300 - 1):
        db("put", "n", value=too_long)
        assert "100 digits" in db("incr", "n")["message"]
        assert db("get", "n")["value"] == too_long


def test_a_batch_is_one_revision(db: Database) -> None:
    db("put", "old", value=0)
    ops = [
        {"op": "put", "key": "a", "value": 1},
        {"op": "delete", "key": "old"},
        {"op": "put", "key": "a", "value": 2},
        {"op": "delete", "key": "never"},
    ]
    assert db("batch", ops=ops) == {"ok": True, "rev": 2}
    item = db("get", "a")
    assert (item["value"], item["rev"], item["created"], item["version"]) == (2, 2, 2, 2)
    assert list(db.state()) == ["a"]


def test_a_txn_runs_then_or_else(db: Database) -> None:
    db("put", "a", value=1)
    fields = {
        "if": [{"key": "a", "value": 1}, {"key": "b", "exists": False}],
        "then": [
            {"op": "put", "key": "b", "value": 2},
            {"op": "get", "key": "b"},
            {"op": "incr", "key": "a"},
            {"op": "count"},
            {"op": "scan", "prefix": "b", "keys_only": True},
            {"op": "delete", "key": "a"},
            {"op": "get", "key": "a"},
        ],
        "else": [{"op": "get", "key": "a"}],
    }
    reply = db("txn", **fields)
    assert (reply["ok"], reply["succeeded"], reply["rev"]) == (True, True, 2)
    put, get, incr, count, scan, delete, gone = reply["results"]
    assert put == {"ok": True, "rev": 2, "version": 1}
    assert (get["value"], get["rev"]) == (2, 2)
    assert incr["value"] == 2
    assert (count["count"], count["rev"]) == (2, 2)
    assert scan["items"] == [{"key": "b", "rev": 2, "created": 2, "version": 1}]
    assert delete["deleted"] == 1
    assert gone["found"] is False
    again = db("txn", **fields)
    assert again["succeeded"] is False
    assert [result["found"] for result in again["results"]] == [False]


def test_deleting_and_putting_a_key_in_one_txn_resets_its_version(db: Database) -> None:
    db("put", "a", value=1)
    db("txn", then=[{"op": "delete", "key": "a"}, {"op": "put", "key": "a", "value": 2}])
    item = db("get", "a")
    assert (item["rev"], item["created"], item["version"]) == (2, 2, 1)


def test_a_txn_that_fails_halfway_has_changed_nothing(db: Database) -> None:
    db("put", "a", value=1)
    db("put", "text", value="x")
    seen: list[kv.Change] = []
    db.machine.on_changes = lambda _, changes: seen.extend(changes)
    before, digest = db.state(), db.table.digest
    reply = db(
        "txn",
        then=[
            {"op": "put", "key": "a", "value": 2},
            {"op": "put", "key": "new", "value": 2},
            {"op": "delete", "key": "a"},
            {"op": "put", "key": "a", "value": 3},
            {"op": "incr", "key": "text"},
        ],
    )
    assert (reply["ok"], reply["error"]) == (False, "bad_request")
    assert db.state() == before
    assert db.table.digest == digest
    assert seen == []
    assert db("put", "a", value=2) == {"ok": True, "rev": 4, "version": 2}


def test_a_txn_that_reads_too_much_has_changed_nothing(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "REPLY_BYTES_MAX", 1000)
    db("put", "big", value="x" * 300)
    before = db.state()
    reply = db("txn", then=[{"op": "incr", "key": "n"}] + [{"op": "get", "key": "big"}] * 3)
    assert reply["error"] == "too_large"
    assert db.state() == before


def test_watchers_see_each_change_in_order(db: Database) -> None:
    seen: list[tuple[int, str, Any]] = []
    db("put", "before", value=0)
    db.machine.on_changes = lambda _, changes: seen.extend(
        (rev, key, None if row is None else json.loads(row[0])) for rev, key, row, *_ in changes
    )
    db("put", "a", value=1)
    db("delete", "nothing")
    db("batch", ops=[{"op": "put", "key": "b", "value": 2}, {"op": "delete", "key": "a"}])
    db("incr", "n")
    db.machine.on_changes = None
    db("put", "after", value=0)
    assert seen == [(2, "a", 1), (4, "b", 2), (4, "a", None), (5, "n", 1)]


def test_configuration_and_noop_entries_each_consume_a_revision(db: Database) -> None:
    assert db.machine.apply_batch(Batch(1, 1, 1, b"", config=Configuration("c"))) == [b'{"ok":true,"rev":1}']
    assert db.machine.apply_batch(Batch(2, 2, 1, b"", commands=[["noop"]])) == [b'{"ok":true,"rev":2}']
    assert db("put", "a", value=1)["rev"] == 3


def test_a_batch_without_cached_commands_is_decoded_from_its_bytes(db: Database) -> None:
    batch = replace(batch_of(1, {"op": "put", "key": "a", "value": [1, {"b": None}]}), commands=None)
    assert db.machine.apply_batch(batch) == [b'{"ok":true,"rev":1,"version":1}']
    assert db("get", "a")["value"] == [1, {"b": None}]


@pytest.mark.parametrize("command", [["fly", "k"], ["get", "k"], ["put2"]])
def test_an_unknown_command_halts_the_state_machine(db: Database, command: list[Any]) -> None:
    with pytest.raises(InvariantError, match="can't apply"):
        db.machine.apply_batch(Batch(1, 1, 1, b"", commands=[command]))


def test_batches_are_applied_in_order_only(db: Database) -> None:
    db("put", "a", value=1)
    for first in (1, 3):
        with pytest.raises(InvariantError, match="in order"):
            db.machine.apply_batch(batch_of(first, {"op": "put", "key": "a", "value": 1}))


# ------------------------------------------------------------ conditions


@pytest.mark.parametrize(
    ("held", "op", "wanted", "result"),
    [
        (1, "=", 1.0, True),
        (1, "=", True, False),
        (0, "=", False, False),
        (-0.0, "=", 0, True),
        ("1", "=", 1, False),
        (None, "=", None, True),
        (None, "=", False, False),
        ({"a": 1, "b": [2.0]}, "=", {"b": [2], "a": 1.0}, True),
        ({"a": 1}, "=", {"a": True}, False),
        ({"a": 1}, "=", {"a": 1, "b": None}, False),
        ([1, 2], "=", [2, 1], False),
        ([1, 2], "=", [1], False),
        (1, "!=", 1.0, False),
        (1, "!=", True, True),
        (2**53 + 1, "=", float(2**53), False),
        (2**53 + 1, ">", float(2**53), True),
        (10**400, ">", 1e308, True),
        (-(10**400), "<", -1e308, True),
        (2, "<", 10, True),
        ("2", "<", "10", False),
        ("a", "<", "b", True),
        ("\uffff", "<", "\U00010000", True),
        ("a", "<", 1, False),
        (1, ">", "a", False),
        (True, "<", 2, False),
        (0, "<", True, False),
        ([1], "<", [2], False),
        (None, "<", 1, False),
        (1, "<", 1, False),
        (1, ">", 1, False),
    ],
)
def test_values_compare_as_json(db: Database, held: Any, op: str, wanted: Any, result: bool) -> None:
    db("put", "a", value=held)
    assert db("put", "b", value=0, **{"if": {"key": "a", "op": op, "value": wanted}})["applied"] is result


@pytest.mark.parametrize(
    ("condition", "on_absent", "on_third_version"),
    [
        ({"exists": True}, False, True),
        ({"exists": False}, True, False),
        ({"exists": True, "op": "!="}, True, False),
        ({"exists": False, "op": "!="}, False, True),
        ({"rev": 0}, True, False),
        ({"rev": 0, "op": "!="}, False, True),
        ({"rev": 3}, False, True),
        ({"rev": 4, "op": "<"}, True, True),
        ({"rev": 2, "op": ">"}, False, True),
        ({"version": 3}, False, True),
        ({"version": 0}, True, False),
        ({"version": 2, "op": ">"}, False, True),
        ({"value": None}, False, False),
        ({"value": None, "op": "!="}, True, True),
        ({"value": 0, "op": ">"}, False, True),
        ({"value": 9, "op": "<"}, False, True),
    ],
)
def test_conditions_evaluate_correctly_on_existing_and_missing_keys(
    db: Database, condition: dict[str, Any], on_absent: bool, on_third_version: bool
) -> None:
    for value in (1, 2, 3):
        db("put", "third", value=value)
    for key, expected in (("absent", on_absent), ("third", on_third_version)):
        assert holds(db.table, {"op": "=", **condition, "key": key}, ConditionReader()) is expected


@pytest.mark.parametrize(
    ("change", "noticed"),
    [
        ({"op": "put", "key": "d/a", "value": "a"}, True),
        ({"op": "put", "key": "d/\U0010ffff", "value": 1}, True),
        ({"op": "delete", "key": "d/b"}, True),
        ({"op": "batch", "ops": [{"op": "delete", "key": "d/a"}, {"op": "put", "key": "d/c", "value": 1}]}, True),
        ({"op": "batch", "ops": [{"op": "put", "key": "d/c", "value": 1}, {"op": "delete", "key": "d/c"}]}, False),
        ({"op": "put", "key": "d", "value": 1}, False),
        ({"op": "put", "key": "e", "value": 1}, False),
    ],
)
def test_a_transaction_notices_each_change_of_a_range(db: Database, change: dict[str, Any], noticed: bool) -> None:
    db("batch", ops=[{"op": "put", "key": key, "value": '"\\\n'} for key in ("d/a", "d/b")])
    page = db("scan", prefix="d/")
    unchanged = [{"prefix": "d/", "rev": page["rev"] + 1, "op": "<"}, {"prefix": "d/", "count": len(page["items"])}]
    assert db("txn", **{"if": unchanged})["succeeded"]
    assert db("put", "x", value=1, **{"if": {"start": "d/", "end": "d0", "rev": 1}})["applied"]
    db(**change)
    assert db("txn", **{"if": unchanged})["succeeded"] is not noticed


def test_a_condition_must_test_exactly_one_property_of_either_a_key_or_a_range(db: Database) -> None:
    assert db("txn", **{"if": [{"prefix": "", "count": 0}, {"prefix": "", "rev": 0}]})["succeeded"]
    for condition in ({"prefix": "a", "value": 1}, {"prefix": "a"}, {"start": "a", "rev": 1, "count": 1}):
        assert "on a range must test exactly one of `rev` or `count`" in error_of({"op": "txn", "if": condition})
    assert "not both" in error_of({"op": "txn", "if": {"key": "a", "prefix": "a", "rev": 1}})
    assert "exactly one" in error_of({"op": "txn", "if": {"key": "a", "count": 1}})
    assert "exactly one" in error_of({"op": "txn", "if": {"key": "a", "exists": True, "count": 3}})
    assert "exactly one" in error_of({"op": "txn", "if": {"prefix": "a", "count": 0, "value": None}})


def test_a_misspelt_field_within_a_request_is_refused(db: Database) -> None:
    put = {"op": "put", "key": "k", "value": 1}
    assert 'Unknown field "kye"' in error_of({**put, "if": {"kye": "a", "exists": False}})
    for name in ("ops", "then", "else"):
        request = {"op": "batch" if name == "ops" else "txn", name: [put, {**put, "laese": 7}]}
        assert (
            error_of(request)
            == f"`{name}`[1]: The put operation has no field `laese`, so nothing was done. Did you mean `lease`?"
        )


@pytest.mark.parametrize(
    ("request_", "least"),
    [
        ({"op": "put", "key": "k", "value": 1, "if": {"prefix": "a", "count": 1}}, MANY_ROWS),
        ({"op": "delete", "key": "k", "if": [{"rev": 1}, {"prefix": "a", "count": 1}]}, MANY_ROWS),
        ({"op": "txn", "if": {"prefix": "a", "count": 1}}, MANY_ROWS),
        ({"op": "put", "key": "k", "value": 1, "lease": 1}, 1),
    ],
)
def test_a_write_with_a_range_condition_is_estimated_to_touch_many_rows(request_: dict[str, Any], least: int) -> None:
    for user in (0, 7):
        assert least <= rows_touched(None, prepare(request_, user)[1], look_up=False) <= least + 3


def test_conditional_writes_are_rejected_once_a_batch_exceeds_its_comparison_budget(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "BATCH_COMPARED_BYTES_MAX", 5000)
    db("put", "big", value=[*range(1000)])
    look = {"op": "put", "key": "k", "value": 1, "if": {"key": "big", "op": "<", "value": "a"}}
    leased = {"op": "put", "key": "leased", "value": 1, "lease": db("lease_grant", ttl=9)["lease"]}
    for _ in range(2):
        batch = batch_of(db.machine.applied + 1, *[look] * 4, leased)
        errors = [decode(reply).get("error") for reply in db.machine.apply_batch(batch)]
        assert errors == [None, None, "overloaded", "overloaded", None]


def test_a_batch_over_its_reply_budget_applies_only_writes_with_short_replies(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "BATCH_REPLY_BYTES_MAX", 15_000)
    db("put", "big", value='"\\' * 5000)
    client = db("session_open")["client"]
    lease = db("lease_grant", ttl=9)["lease"]
    look = {"op": "txn", "then": [{"op": "get", "key": "big"}]}
    plain = {"op": "put", "key": "k", "value": {"if": '"\\'}}
    batch = batch_of(
        db.machine.applied + 2, look, look, {**plain, "if": {"rev": 1}}, plain, {**plain, "client": client, "seq": 1},
        {"op": "delete", "key": "k"}, {**plain, "lease": lease},
        {"op": "user_allow", "name": "a", "allow": {f"{n:0>99}": "r" for n in range(100)}},
    )  # fmt: skip
    wanted = ["overloaded", "overloaded", "overloaded", None, None, None, None, None]
    for again in (batch, replace(batch, commands=None)):  # live, and read from the log after a restart
        other = Database()
        other("put", "big", value='"\\' * 5000)
        other("session_open")
        other("lease_grant", ttl=9)
        other("user_add", name="a", hash="0" * 64, allow={"": "r"})
        assert [decode(reply).get("error") for reply in other.machine.apply_batch(again)] == wanted


def test_a_batch_that_hits_a_corrupt_row_is_not_marked_as_applied(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    db("put", "a", value=1)
    monkeypatch.setattr(db.table, "row", mock.Mock(side_effect=CorruptStore("damaged")))
    with pytest.raises(CorruptStore):
        db("incr", "b")
    assert db.machine.applied == 1


def test_a_transaction_deletes_a_range_completely_or_not_at_all(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    db("batch", ops=[{"op": "put", "key": f"d/{n}", "value": n} for n in range(5)])
    clear = [{"op": "incr", "key": "d/5"}, {"op": "delete_range", "prefix": "d/"}, {"op": "count", "prefix": "d/"}]
    monkeypatch.setattr(kv, "DELETED_ROWS_MAX", 5)
    before = db.state(), db.table.digest
    assert db("txn", then=clear)["error"] == "too_large" and (db.state(), db.table.digest) == before
    monkeypatch.setattr(kv, "DELETED_ROWS_MAX", 6)
    done = db("txn", then=clear)["results"]
    assert (done[1], done[2]["count"]) == ({"ok": True, "deleted": 6, "rev": 3}, 0) and not db.state()


# ----------------------------------------------------------------- scans


def keys_of(reply: dict[str, Any]) -> list[str]:
    return [item["key"] for item in reply["items"]]


def test_a_scan_is_ordered_by_utf_8_bytes(db: Database) -> None:
    keys = ["\U00010000", "\uffff", "a", "B", "ab", "é", "z"]
    for key in keys:
        db("put", key, value=key)
    expected = sorted(keys, key=lambda key: key.encode())
    assert keys_of(db("scan")) == expected
    assert keys_of(db("scan", reverse=True)) == expected[::-1]


def test_scan_and_count_respect_prefix_start_and_end(db: Database) -> None:
    for key in ("a", "ab", "ac", "b", "c"):
        db("put", key, value=1)
    assert keys_of(db("scan", prefix="a")) == ["a", "ab", "ac"]
    assert keys_of(db("scan", start="ab", end="b")) == ["ab", "ac"]
    assert keys_of(db("scan", start="ac")) == ["ac", "b", "c"]
    assert keys_of(db("scan", end="ab")) == ["a"]
    assert keys_of(db("scan", start="b", end="a")) == []
    assert keys_of(db("scan", end="")) == []
    assert db("count")["count"] == 5
    assert db("count", prefix="a") == {"ok": True, "count": 3, "rev": 5}
    assert db("count", start="b", end="a")["count"] == 0


def test_a_scan_can_be_continued(db: Database) -> None:
    keys = [f"k{i:02d}" for i in range(10)]
    for key in keys:
        db("put", key, value=1)
    forth: list[str] = []
    reply = db("scan", limit=3)
    while reply["more"]:
        assert len(reply["items"]) == 3
        forth += keys_of(reply)
        reply = db("scan", limit=3, start=forth[-1] + "\0")
    assert forth + keys_of(reply) == keys
    back: list[str] = []
    reply = db("scan", limit=5, reverse=True)
    assert reply["more"] and len(reply["items"]) == 5
    back += keys_of(reply)
    reply = db("scan", limit=5, reverse=True, end=back[-1])
    assert not reply["more"]
    assert back + keys_of(reply) == keys[::-1]


def test_a_scan_stops_before_its_reply_is_huge(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "SCAN_BYTES_MAX", 1000)
    for i in range(5):
        db("put", f"k{i}", value="x" * 300)
    reply = db("scan")
    assert (keys_of(reply), reply["more"]) == (["k0", "k1"], True)
    db("put", "big", value="x" * 2000)
    reply = db("scan", end="c")
    assert (keys_of(reply), reply["more"]) == (["big"], False)
    reply = db("scan")
    assert (keys_of(reply), reply["more"]) == (["big"], True)


@pytest.mark.parametrize("keys_only", [False, True])
def test_keys_count_toward_the_page_size_of_a_columnar_scan(
    db: Database, monkeypatch: pytest.MonkeyPatch, keys_only: bool
) -> None:
    monkeypatch.setattr(queries, "SCAN_BYTES_MAX", 1000)
    keys = [str(n) + "\0" * 50 for n in range(5)]  # each takes 303 bytes as JSON
    for key in keys:
        db("put", key, value=1)
    reply = db("scan", columns=True, keys_only=keys_only)
    assert (reply["keys"], reply["more"]) == (keys[:2], True) and keys_of(db("scan", keys_only=keys_only)) == keys[:2]
    assert reply.get("values") == (None if keys_only else [1, 1])


def test_a_scan_of_keys_only_has_no_values(db: Database) -> None:
    db("put", "a", value="secret")
    reply = db("scan", keys_only=True)
    assert reply == {
        "ok": True, "items": [{"key": "a", "rev": 1, "created": 1, "version": 1}], "more": False, "rev": 1,
    }  # fmt: skip


# ----------------------------------------------------------- determinism


def test_the_row_checksum_is_stable_across_releases() -> None:
    """A new version must read the snapshots of an old one."""
    assert checksum("city", b'"Oslo"', 12, 7, 3) == 0xCFF9B538
    assert checksum("é\n", b"{}", 2**40, 1, 1) == 0x89EA15D7


@examples(300)
@given(st.lists(REQUESTS, min_size=1, max_size=25), st.integers(1, 8))
def test_leader_and_follower_produce_identical_replies_and_rows(requests: list[dict[str, Any]], size: int) -> None:
    leader, follower = StateMachine(MemoryTable()), StateMachine(MemoryTable())
    leader.on_changes = lambda batch, changes: None
    for some in cut(requests, size):
        batch = batch_of(leader.applied + 1, *some)
        replies = leader.apply_batch(batch)
        assert follower.apply_batch(decode_batch(batch.data)) == replies
        assert leader.table.digest == follower.table.digest
        for reply in replies:
            assert decode(reply)["ok"] in (True, False)
    rows = dict(leader.table.rows())
    assert rows == dict(follower.table.rows())
    assert leader.table.digest == digest_of(iter(rows.items()))
    assert leader.table.count() == len(rows)
    for key, (value, rev, created, version, crc, _) in rows.items():
        assert crc == checksum(key, value, rev, created, version)
        assert encode(json.loads(value)) == value
        assert 1 <= created <= rev <= leader.applied and version >= 1


@given(REQUESTS)
def test_a_log_entry_is_one_line_of_json_that_round_trips_exactly(request_: dict[str, Any]) -> None:
    entry, _ = prepare(request_)
    assert b"\n" not in entry
    assert encode(json.loads(entry)) == entry


def test_written_keys_returns_every_key_that_a_list_of_commands_writes() -> None:
    found = written_keys(
        [
            ["put", "a", 1],
            ["delete", "b"],
            ["incr", "c", 1],
            ["batch", [["put", "d", 1], ["delete", "e"]]],
            ["once", 3, 1, ["put", "f", 1]],
            ["txn", [], [["put", "g", 1]], []],
            ["session_open"],
            ["noop"],
        ]
    )
    assert found == set("abcdefg")
