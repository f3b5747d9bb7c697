"""The client and a real node understand one another."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from ddb import connect, errors
from ddb.client import next_page
from ddb.client.generated.client import Client
from ddb.client.results import Item
from ddb.tools.verify.hostile_values import SCALARS, STRINGS
from tests.support.harness import Cluster


@pytest.fixture
def db(alone: Cluster) -> Iterator[Client]:
    with connect(alone.addresses) as client:
        yield client


def test_get_returns_the_last_value_put_until_the_key_is_deleted(db: Client) -> None:
    first = db.put("a", {"x": [1, None, "ø"]})
    second = db.put("a", b"\x00\xff")
    assert (first.version, second.version) == (1, 2) and second.rev > first.rev
    assert db.get("a") == Item("a", b"\x00\xff", second.rev, first.rev, 2)
    assert db.get("a", read="stale", max_lag_s=5) == db.get("a")
    gone = db.delete("a")
    assert gone.deleted == 1 and gone.rev > second.rev
    assert db.get("a") is None and db.delete("a").deleted == 0


def test_a_conditional_write_either_applies_or_returns_the_current_value(db: Client) -> None:
    rev = db.put("c", 1, if_={"exists": False}).rev
    refused = db.put("c", 2, if_=[{"rev": rev}, {"value": 5}])
    assert (refused.applied, refused.found, refused.value, refused.rev) == (False, True, 1, rev)
    assert db.put("c", 2, if_=[{"rev": rev}, {"value": 1.0}]).applied
    assert not db.delete("c", if_={"key": "other", "exists": True}).applied
    assert db.delete("c", if_={"value": 1, "op": ">"}).deleted == 1


def test_ranges_are_scanned_counted_and_paged(db: Client) -> None:
    db.batch([{"op": "put", "key": f"r/{n:04}", "value": n} for n in range(2500)])
    assert db.count("r/") == 2500 and db.count(start="r/0010", end="r/0020") == 10
    page = db.scan("r/", limit=2, reverse=True)
    assert [(i.key, i.value) for i in page] == [("r/2499", 2499), ("r/2498", 2498)] and page.more
    assert [i.value for i in db.scan("r/", keys_only=True, limit=1)] == [None]
    assert [i.value for i in db.scan_all("r/", end="r/1200")] == list(range(1200))


def test_pagination_continues_after_a_maximum_length_key(db: Client) -> None:
    keys = ["y" * 4096, "y" * 4095 + "z", "z"]
    db.batch([{"op": "put", "key": key, "value": 1} for key in keys])
    request: dict[str, Any] = {"op": "scan", "start": "y", "limit": 1}
    found = []
    for _ in keys:
        (item,) = db.call(request)["items"]
        found.append(item["key"])
        request = next_page(request, item["key"])
    assert found == keys


def test_incr_and_txn_apply_their_operations_and_return_the_results(db: Client) -> None:
    assert [db.incr("n").value, db.incr("n", -5).value] == [1, -4]
    db.put("text", "x")
    with pytest.raises(errors.BadRequest, match="not an integer"):
        db.incr("text")
    done = db.txn(
        {"key": "n", "value": -4},
        then=[{"op": "put", "key": "m", "value": b"raw"}, {"op": "get", "key": "m"}],
        else_=[{"op": "get", "key": "n"}],
    )
    assert done.succeeded and done.results[1]["value"] == b"raw" and done.results[1]["rev"] == done.rev
    assert not db.txn({"key": "n", "exists": False}).succeeded


def test_ping_status_members_and_log_describe_the_node_and_cluster(db: Client, alone: Cluster) -> None:
    address = alone.nodes[0].address
    assert db.ping()["node"] == "n1"
    assert db.status(at=address)["role"] == "leader"
    (member,) = db.members()
    assert (member.name, member.address, member.role, member.alive) == ("n1", address, "voter", True)
    rev = db.put("k", "v").rev
    assert db.call({"op": "log", "from": rev})["entries"][0]["command"] == ["put", "k", "v"]


def test_server_errors_are_raised_as_the_matching_exception_class(db: Client) -> None:
    with pytest.raises(errors.BadRequest):
        db.put("", 1)
    with pytest.raises(errors.TooLarge):
        db.put("k" * 5000, 1)
    with pytest.raises(errors.BadRequest):
        db.call({"op": "frobnicate"})


HOSTILE = [
    *STRINGS,
    *SCALARS,
    b"",
    b"\x00\xff",
    {"$b64": "AA=="},
    {"$$b64": "AA=="},
    {"$b64": {"$b64": b"\xff"}},
    {"$b64": 1},
    {"$": {"$b64": ""}},
    {"a": [b"x", {"": None}]},
]


@pytest.mark.slow
def test_every_value_comes_back_as_it_was_put(client: Client) -> None:
    keys = [text for text in STRINGS if text and len(text.encode()) < 1000]
    for n, value in enumerate(HOSTILE):
        key = keys[n % len(keys)]
        client.put(key, value)
        assert client[key] == value and client.scan(key, limit=1).items[0].value == value
        client.transact(lambda tx, key=key, value=value: tx.put(key, [value]))  # type: ignore[misc]
        assert client[key] == [value] and client.put(key, 1, if_={"value": [value]})
        assert client.txn((), [{"op": "put", "key": key, "value": value}, {"op": "get", "key": key}]).results[1][
            "value"
        ] == (value)


def test_repeat_on_a_conditional_write_is_rejected_outside_a_session(client: Client) -> None:
    for write in (lambda **named: client.put("k", 1, **named), lambda **named: client.delete("k", **named)):
        with pytest.raises(errors.BadRequest, match="session"):
            write(if_={"exists": False}, repeat=True)
    assert client.put("k", 1, repeat=True) and client.delete("k", repeat=True)


def test_write_results_are_truthy_only_if_the_write_took_effect(client: Client) -> None:
    assert client.put("k", 1, if_={"exists": False}) and not client.put("k", 1, if_={"exists": False})
    assert client.txn({"key": "k", "exists": True}) and not client.txn({"key": "k", "exists": False})
    assert client.delete("k") and not client.delete("k")
    first = client.incr("k")
    assert first == 1 and client.incr("k", first) + 1 == 3 and (first.value, first.rev) == (1, client.get("k").created)  # type: ignore[union-attr]


@pytest.mark.parametrize("value", [{1: "a"}, [{"a": {None: 1}}], {b"a": 1}])
def test_a_dictionary_whose_keys_are_no_strings_is_refused(client: Client, value: Any) -> None:
    with pytest.raises(errors.BadRequest, match="must be strings"):
        client.put("k", value)
    with pytest.raises(errors.BadRequest, match="must be strings"):
        client.update({"k": value})


def test_a_value_that_contains_itself_or_is_very_deep_is_refused(client: Client) -> None:
    circle: list[Any] = []
    circle.append({"a": circle})
    deep: Any = 1
    for _ in range(100_000):
        deep = [deep]
    for value in (circle, deep):
        for write in (lambda: client.put("k", value), lambda: client.update({"k": value})):  # noqa: B023
            with pytest.raises(errors.BadRequest, match="contains itself, or is nested too deeply"):
                write()


def test_argument_errors_use_the_python_apis_parameter_names(client: Client) -> None:
    wrong: dict[str, Callable[[], object]] = {
        "grant one with `db.lease`": lambda: client.put("k", 1, lease=999),
        "`ttl_s` is how long a lease lives": lambda: client.lease(0),
        "`max_lag_s` is a number": lambda: client.get("k", read="stale", max_lag_s="x"),  # type: ignore[arg-type]
        "An operation is an object like": lambda: client.txn((), None),  # type: ignore[arg-type]
        "`by` must be a whole number, not None": lambda: client.incr("k", None),  # type: ignore[arg-type]
        "`values` must be a list, not of type str": lambda: client.queue("q").put_all("abc"),
    }
    for said, call in wrong.items():
        with pytest.raises(errors.BadRequest, match=said) as caught:
            call()
        assert caught.value.message == str(caught.value)
    assert client.count() == 0


def test_get_with_a_default_is_the_same_in_and_outside_of_a_transaction(client: Client) -> None:
    client["k"] = None
    for reads in (client.get, lambda *arguments: client.transact(lambda tx: tx.get(*arguments))):
        assert reads("k", 5) is None and reads("none", 5) == 5 and reads("none", None) is None
    assert client.get("none") is None


def test_the_children_of_a_prefix_are_listed_once_each(client: Client) -> None:
    client.update({f"d/{n}/{m}": 1 for n in "ab" for m in range(1200)})
    client.update({"d/a": 1, "d/a.b": 1, "d/\U0010ffff/x": 1, "e": 1})
    assert list(client.children("d/")) == list(client.children("d")) == ["a", "a.b", "a/", "b/", "\U0010ffff/"]
    assert list(client.children()) == ["d/", "e"]


def test_the_result_of_incr_stays_a_number_in_a_dataclass(client: Client) -> None:
    record = dataclasses.make_dataclass("Record", ["id"])(client.incr("n"))
    assert dataclasses.asdict(record) == {"id": 1}


def test_an_empty_prefix_deletes_all_keys_only_if_the_call_says_so(do, client):
    db = do.connect(client.servers)
    client.update({"a": 1, "b/c": 2})
    for prefix, options in (("", {}), (None, {}), ("", {"all_keys": "false"})):
        with pytest.raises(errors.BadRequest, match="all_keys=True"):
            do(db.delete_prefix(prefix, **options))
    assert do(db.delete_prefix("b", all_keys=True)) == 1 and do(db.delete_prefix("", all_keys=True)) == 1
