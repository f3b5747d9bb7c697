"""A near miss refuses a write or a read of data, and every other unknown field is only reported."""

from __future__ import annotations

from typing import Any

import pytest

from ddb.errors import BadRequest
from ddb.protocol.commands import prepare
from ddb.protocol.operations import OPERATIONS
from ddb.protocol.unknown_fields import UNKNOWN_MAX, check_unknown

PUT = {"op": "put", "key": "a", "value": 1}
INCR = {"op": "incr", "key": "a"}
RANGE = {"op": "delete_range", "start": "a"}


def ignored(request: dict[str, Any]) -> list[str]:
    return check_unknown(request, OPERATIONS[request["op"]])


@pytest.mark.parametrize(
    ("write", "meant", "names"),
    [
        (
            PUT,
            "ttl",
            "TTL ttl_s ttl_ms ttlSeconds ttl-in-seconds tll tl ex EX expire expires_in expire_ms time_to_live",
        ),
        (PUT, "lease", "Lease leas laese lease_id leaseID"),
        (PUT, "if", "iif"),
        (PUT, "client", "Client clinet"),
        ({"op": "put", "key": "a"}, "value", "val vaule values"),
        (INCR, "by", "amount delta step value BY yb byy b bye amout ammount"),
        (RANGE, "end", "ned edn en emd End range_end endKey to stop upto lt"),
        (RANGE, "prefix", "prefx perfix pefrix key_prefix"),
        ({"op": "delete_range", "prefix": "a"}, "start", "strat from key after"),
        ({"op": "lease_grant"}, "ttl", "ttl_s"),
        ({"op": "transfer"}, "to", "name To"),
        (RANGE, "end", "rnd"),
        ({"op": "get", "key": "a"}, "rev", "revision Rev at"),
        ({"op": "count"}, "prefix", "prefx"),
        ({"op": "scan"}, "limit", "limt page_size"),
        ({"op": "watch", "key": "a"}, "from", "form since start_revision"),
        ({"op": "work_status"}, "queue", "queu"),
    ],
)
def test_a_request_with_a_misspelled_field_is_rejected_unless_the_correct_field_is_present(
    write: dict[str, Any], meant: str, names: str
) -> None:
    for name in names.split():
        with pytest.raises(BadRequest, match=f"`{name}`, so nothing was done. Did you mean `{meant}`"):
            ignored({**write, name: 5})
        assert ignored({**write, name: 5, meant: 5}) == [name]
        assert ignored({**write, name: None}) == []


@pytest.mark.parametrize(
    "write", [PUT, INCR, RANGE, {"op": "txn"}, {"op": "delete", "key": "a"}], ids=lambda w: w["op"]
)
def test_unknown_fields_that_resemble_no_known_field_are_ignored(write: dict[str, Any]) -> None:
    names = "ts tag tags ip in is my db env req sec url user time type note trace_id client_id session leader _ s 🐬"
    assert ignored({**write, **dict.fromkeys(names.split(), 5)}) == names.split()


@pytest.mark.parametrize(
    ("write", "name", "restraining", "harmless"),
    [
        (RANGE, "dry_run", True, False),
        (PUT, "dryRun", "yes", 0),
        (PUT, "overwrite", False, True),
        (RANGE, "limit", 1, None),
    ],
)
def test_a_write_with_an_unsupported_safety_option_such_as_dry_run_is_rejected(
    write, name, restraining, harmless
) -> None:
    with pytest.raises(BadRequest, match=f"`{name}` is not supported"):
        ignored({**write, name: restraining})
    assert ignored({**write, name: harmless}) == ([] if harmless is None else [name])


def test_a_read_ignores_a_condition_and_other_queries_ignore_even_a_near_miss() -> None:
    assert ignored({"op": "scan", "if": {"rev": 1}, "rnd": 5}) == ["if", "rnd"]
    assert ignored({"op": "ping", "heartbeat": True}) == ["heartbeat"]


def test_a_field_of_another_operation_is_ignored() -> None:
    assert ignored({**PUT, "prefix": "a"}) == ["prefix"]


def test_fields_copied_from_a_reply_or_added_by_clients_are_not_reported_as_unknown() -> None:
    item = {"ok": True, "found": True, "rev": 3, "created": 2, "version": 2, "ttl": 1.5, "leader": "a:1", "lag": 0.1}
    added = {"id": 1, "timeout": 1, "timeout_max": 2, "deadline": 3, "after": [1, 1], "forward": False, "if": []}
    assert ignored({**PUT, **item, **added, "client": 1, "seq": 2}) == []


def test_a_write_with_too_many_unknown_fields_is_not_searched_for_typos() -> None:
    with pytest.raises(BadRequest, match="unknown fields"):
        ignored({**PUT, **{f"field {n}": n for n in range(UNKNOWN_MAX + 1)}})


@pytest.mark.parametrize(
    ("write", "meant"),
    [
        ({"op": "batch", "ops": [{**PUT, "ttl_s": 5}]}, "ttl"),
        ({"op": "batch", "ops": [{**PUT, "op": "set"}]}, "put"),
        ({"op": "txn", "then": [{**INCR, "value": 5}]}, "by"),
        ({"op": "txn", "then": [{"op": "delete_range", "prefix": "a", "key": "ab"}]}, "start"),
        ({"op": "txn", "else": [{"op": "scan", "prefx": "a"}]}, "prefix"),
        ({**PUT, "if": {"revision": 3}}, "rev"),
        ({**PUT, "if": {"exist": True}}, "exists"),
    ],
)
def test_an_error_in_a_nested_operation_or_a_condition_names_the_right_field(write: dict[str, Any], meant: str) -> None:
    with pytest.raises(BadRequest, match=f"Did you mean `{meant}`"):
        prepare(write)
