"""Rights: what is allowed covers all that a command touches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import strict_json
from ddb.errors import DdbError, Forbidden
from ddb.protocol import codec
from ddb.protocol.commands import WRITES, prepare
from ddb.protocol.grammar import Command
from ddb.protocol.messages import Batch
from ddb.state.kv import StateMachine
from ddb.state.rights import Range, Rights, needs
from ddb.state.system_records import SystemRecords
from ddb.state.users import Users
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.proving import examples

KEYS = ["a", "a/", "a/1", "a/\U0010ffff", "b", "\ud7ff", "\ue000", "\U0010ffff", "\U0010ffff\U0010ffff"]
keys = st.sampled_from(KEYS)
conditions = st.lists(
    st.fixed_dictionaries({"key": keys, "exists": st.booleans()})
    | st.fixed_dictionaries({"prefix": keys, "count": st.just(1)}),
    max_size=2,
)
plain = st.one_of(
    st.builds(lambda key: {"op": "put", "key": key, "value": 1}, keys),
    st.builds(lambda key: {"op": "delete", "key": key}, keys),
)
within = st.one_of(
    plain,
    st.builds(lambda key, op: {"op": op, "key": key}, keys, st.sampled_from(["get", "incr"])),
    st.builds(lambda key, op: {"op": op, "prefix": key}, keys, st.sampled_from(["scan", "count"])),
)
writes = st.one_of(
    st.builds(lambda write, conditions: {**write, "if": conditions}, plain, conditions),
    st.builds(lambda key: {"op": "incr", "key": key}, keys),
    st.builds(lambda start, end: {"op": "delete_range", "start": start, "end": end}, keys, keys),
    st.builds(lambda ops: {"op": "batch", "ops": ops}, st.lists(plain, max_size=3)),
    st.builds(
        lambda conditions, then, other: {"op": "txn", "if": conditions, "then": then, "else": other},
        conditions, st.lists(within, max_size=3), st.lists(within, max_size=3),
    ),
)  # fmt: skip


class Touched(MemoryTable):
    """A table that notes which keys are looked at, and which are changed."""

    def __init__(self) -> None:
        super().__init__()
        self.read: set[str] = set()
        self.written: set[str] = set()

    def row(self, key: str) -> Any:
        self.read.add(key)
        return super().row(key)

    def rows(self, start: str = "", end: str | None = None, reverse: bool = False, expected: int = 1) -> Any:
        for key, row in super().rows(start, end, reverse):
            self.read.add(key)
            yield key, row

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        return len(list(self.rows(start, end)))

    def put(self, key: str, row: Any, old: Any) -> None:
        self.written.add(key)
        super().put(key, row, old)

    def remove(self, key: str, old: Any) -> None:
        self.written.add(key)
        super().remove(key, old)


@examples(400)
@given(writes)
def test_a_write_requires_permission_for_every_key_it_touches(request: dict[str, Any]) -> None:
    table = Touched()
    machine = StateMachine(table)
    entries = [["put", key, b"1"] for key in KEYS[::2]]
    machine.apply_batch(Batch(1, len(entries), 1, b"", commands=entries))
    table.read.clear()
    table.written.clear()
    _, command = prepare(request)
    needed = [need for need in needs(command) if isinstance(need, Range)]
    machine.apply_batch(Batch(len(entries) + 1, len(entries) + 1, 1, b"", commands=[command]))
    for key in table.read:
        assert any(start <= key and (end is None or key < end) for start, end, _ in needed), key
    for key in table.written:
        assert any(start <= key and (end is None or key < end) for start, end, writes in needed if writes), key


@given(st.dictionaries(keys, st.sampled_from(["r", "rw"]), max_size=3), keys, st.none() | keys, st.booleans())
def test_an_allowed_range_contains_only_keys_under_permitted_prefixes(
    allow: dict[str, str], start: str, end: str | None, is_write: bool
) -> None:
    covered = Rights(allow).cover(Range(start, end, is_write))
    inside = [key for key in KEYS if start <= key and (end is None or key < end)]
    if covered:
        fitting = [prefix for prefix, right in allow.items() if right == "rw" or not is_write]
        assert all(any(key.startswith(prefix) for prefix in fitting) for key in inside)


HOSTILE_KEYS = st.sampled_from([*KEYS, "a\0", 'a"\\', "😀", "\ud7ff\U0010ffff"])
ALLOWS = st.dictionaries(HOSTILE_KEYS | st.just(""), st.sampled_from(["r", "rw", "", "admin", "metrics"]), max_size=3)
VALUES = st.sampled_from(['"\\\0😀', "", 10**30, 1.5, None, [[{"a": "é"}]]])


def refusal(check: Callable[[Command], None], command: Command) -> str:
    try:
        check(command)
    except Forbidden as error:
        return error.message
    return ""


@examples(400)
@given(ALLOWS, HOSTILE_KEYS, HOSTILE_KEYS)
def test_single_key_and_range_permission_checks_agree(allow: dict[str, str], key: str, other: str) -> None:
    rights = Rights(allow)
    assert key.startswith(rights.readable) is rights.cover(Range(key, key + "\0"))
    assert key.startswith(rights.writable) is rights.cover(Range(key, key + "\0", writes=True))
    for command in (["get", key], ["put", key, 1], ["put", key, 1, {"if": [{"key": other}]}], ["delete", key], ["log"]):
        for whole in (command, ["once", 1, 1, command], ["as", 1, command]):
            assert refusal(rights.check, whole) == refusal(rights._check_needs, whole)


@pytest.mark.slow
@examples(200)
@given(
    st.lists(
        st.builds(lambda key, value, user: ["as", user, ["put", key, value]], HOSTILE_KEYS, VALUES, st.integers(1, 3))
        | st.builds(lambda write: ["as", 1, prepare(write)[1]], writes)
        | st.builds(lambda allow: ["user_allow", "bob", allow], ALLOWS)
        | st.builds(lambda key: ["as", 2, ["put", key, 1, {"lease": 3}]], HOSTILE_KEYS)
        | st.just(["user_remove", "bob"]),
        max_size=12,
    )
)
def test_authenticated_puts_have_the_same_effect_on_the_fast_and_slow_paths(later: list[Command]) -> None:
    commands = [
        ["user_add", "bob", "0" * 64, {"a": "rw", "b": "r"}],
        ["user_add", "ada", "1" * 64, {"": "admin"}],
        ["as", 2, ["lease_grant", 1000]],
        *later,
    ]

    def outcome() -> object:
        table = MemoryTable()
        machine = StateMachine(table)
        changes = []
        machine.on_changes = lambda _, more: changes.extend(more)
        replies = machine.apply_batch(Batch(1, len(commands), 1, b"", commands=commands))
        return replies, changes, list(table.rows()), table.digest, machine.leases.of

    fast = outcome()
    with mock.patch.object(StateMachine, "_put_if_admitted", return_value=None):
        assert outcome() == fast


@pytest.mark.parametrize("value", ['"\\\0😀' * 20_000, [10**30, {"é": None}] * 5000], ids=["text", "list"])
@pytest.mark.parametrize("session", [{}, {"client": 2, "seq": 3}], ids=["alone", "session"])
@pytest.mark.parametrize(
    "options", [{}, {"lease": 1}, {"ttl": 1.5, "keep_ttl": True}, {"if": [{"key": '"],😀', "value": [{"if": 1e300}]}]}]
)
def test_a_large_value_in_an_authenticated_put_round_trips_through_the_log_codec(
    value: Any, session: dict[str, int], options: dict[str, Any]
) -> None:
    entry, command = prepare({"op": "put", "key": 'a"😀', "value": value, **session, **options}, user=7)
    assert codec.decode_batch(codec.encode_batch(1, 1, 0, [entry]).data).commands == [command]
    assert codec.with_text(strict_json.decode_trusted(entry), entry) == command


def test_a_command_without_a_permission_rule_is_denied_to_non_admins() -> None:
    for command in (["new", "a"], ["txn", [], [["new", "a"]], []], ["as", 1, ["put", "a", 1]], ["lease_expire", [1]]):
        with pytest.raises(Forbidden, match="no rule"):
            Rights({"": "rw"}).check(command)
    with pytest.raises(Forbidden, match="Only administrators"):
        Rights({"": "rw"}).check(["log"])
    Rights({"": "admin"}).check(["new", "a"])


@pytest.mark.parametrize("right", ["", "x", "metrics"])
def test_an_empty_or_unrelated_permission_grants_no_key_access(right: str) -> None:
    rights = Rights({"a/": "rw", "a": right, "": right})
    rights.check(["put", "a/1", 1])
    for command in (["get", "a"], ["put", "b", 1], ["scan", {"start": "", "end": None}], ["at", 1, ["get", "b"]]):
        with pytest.raises(Forbidden, match="You may not"):
            rights.check(command)


def test_creating_a_user_drops_empty_permissions() -> None:
    machine = StateMachine(MemoryTable())
    _, command = prepare({"op": "user_add", "name": "bob", "hash": "0" * 64, "allow": {"a/": "rw", "a/secret": ""}})
    machine.apply_batch(Batch(1, 1, 1, b"", commands=[command]))
    assert machine.users.named("bob").rights.by_prefix == {"a/": "rw"}


def test_a_token_shared_by_several_users_resolves_to_the_same_user_after_a_restart() -> None:
    records = SystemRecords({})
    users = Users(records)
    for id, name in enumerate(["bob", "ada", "eve", "dan"], 1):
        users.add(id, name, "0" * 64, {"": "r"})
    again = Users(SystemRecords(dict(sorted(records.by_name.items()))))
    assert again.with_token("0" * 64) == users.with_token("0" * 64) == users.named("dan")


def test_a_right_to_metrics_allows_nothing_else() -> None:
    monitor = Rights({"": "metrics", "a/": "r"})
    monitor.check(["metrics"])
    for command in (["get", "b"], ["put", "a/", 1], ["scan", {"start": "", "end": None}], ["log"], ["user_list"]):
        with pytest.raises(Forbidden):
            monitor.check(command)
    with pytest.raises(Forbidden, match="Only administrators"):
        Rights({"": "rw"}).check(["metrics"])


def test_there_is_a_rule_for_every_write() -> None:
    of_item = {"queue": "q", "number": 1, "lease": 1}
    for op in WRITES:
        request = {"op": op, "key": "a", "value": 1, "prefix": "", "ttl": 1, "name": "a", "allow": {}}
        numbers = {"lease": 1} if op == "lease_revoke" else {"client": 1} if op == "session_close" else {}
        request |= {"ops": [], "ttl": None} if op == "batch" else {"ttl": None} if op == "txn" else {}
        try:
            list(
                needs(
                    prepare({**request, **numbers, "hash": "0" * 64, **(of_item if op.startswith("queue_") else {})})[1]
                )
            )
        except DdbError as error:
            raise AssertionError(op) from error


@pytest.mark.parametrize(
    ("more", "less", "includes"),
    [
        ({"": "admin"}, {"": "rw"}, True), ({"": "rw"}, {"": "admin"}, False), ({"a": "rw"}, {"a/": "r"}, True),
        ({"a": "r"}, {"a/": "rw"}, False), ({"a": "rw"}, {"a": "rw", "b": "r"}, False), ({}, {}, True),
        ({"": "metrics", "a": "r"}, {"": "metrics"}, True), ({"a": "rw"}, {"": "metrics"}, False),
        ({"": "metrics"}, {"a": "r"}, False),
    ],
)  # fmt: skip
def test_a_broader_permission_set_includes_a_narrower_one_but_not_vice_versa(
    more: dict[str, str], less: dict[str, str], includes: bool
) -> None:
    assert Rights(more).include(Rights(less)) is includes
