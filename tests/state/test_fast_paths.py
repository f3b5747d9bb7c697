"""The short cuts for puts in sessions and batches give the same results as the general code."""

from __future__ import annotations

import random
from typing import Any

import pytest

from ddb.errors import BadRequest
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare
from ddb.state.kv import Change
from ddb.state.system_records import SystemRecords
from tests.support.proving import few
from tests.support.state_machines import MemoryMachine, whole_digest

VALUES = ["", 'a "b" \\ \n', "😀" * 70, "x" * 300, 10**30, 1.5, None, [], {"a": [[True]]}]
KEYS = ["mine/a", 'mine/"\\😀', "other"]


@pytest.mark.parametrize("seed", few(range(10)))
def test_puts_in_sessions_have_the_same_effect_on_the_fast_path(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The slow machine also decodes its entries, gets them one at a time, and restarts from its records."""
    rng = random.Random(seed)
    fast, slow = MemoryMachine(), MemoryMachine()
    fast_changes: list[Change] = []
    slow_changes: list[Change] = []
    fast.machine.on_changes = lambda _, changes: fast_changes.extend(changes)

    def apply(*writes: tuple[dict[str, Any], int]) -> int:
        entries, commands = map(list, zip(*[prepare(*write) for write in writes], strict=True))
        first = fast.machine.applied + 1
        slow.restore()
        slow.machine.on_changes = lambda _, changes: slow_changes.extend(changes)
        monkeypatch.setattr(slow.machine, "_apply_entry", slow.machine._apply)
        expected = [slow.machine.apply_batch(encode_batch(first + n, 1, 0, [one]))[0] for n, one in enumerate(entries)]
        assert fast.machine.apply_batch(encode_batch(first, 1, 0, entries, commands)) == expected
        assert fast.table.system_records.by_name == slow.table.system_records.by_name
        assert fast.table.digest == slow.table.digest == whole_digest(fast.table)
        assert fast_changes == slow_changes
        return first

    user = apply(({"op": "user_add", "name": "ada", "hash": "0" * 64, "allow": {"mine/": "rw"}}, 0))
    lease = apply(({"op": "lease_grant", "ttl": 5}, 0))
    owners = {apply(({"op": "session_open"}, owner)): owner for owner in (0, 0, user)}

    def write(highest: int) -> tuple[dict[str, Any], int]:
        client = rng.choice([*owners, 999])
        request = {"op": "put", "key": rng.choice(KEYS), "value": rng.choice(VALUES), "client": client}
        request["seq"] = rng.randint(max(1, highest - 150), highest)
        if rng.random() < 0.3:
            request["after"] = [rng.choice([*owners, 999]), rng.randint(1, highest)]
        if rng.random() < 0.1:
            request["lease"] = lease
        elif rng.random() < 0.2:
            request["ttl"] = rng.choice([0.5, 60])
        if rng.random() < 0.2:
            del request["client"], request["seq"]
        return request, owners.get(client, 0) if rng.random() < 0.9 else rng.choice([0, user, 999])

    for highest in range(10, 400, 10):
        apply(*[write(highest) for _ in range(30)])
    apply(*[write(500) for _ in range(30)], *[({"op": "session_close", "client": c}, u) for c, u in owners.items()])
    assert not [name for name in fast.table.system_records.by_name if name.startswith("session/")]


@pytest.mark.parametrize("seed", range(20))
def test_changed_system_records_reach_the_snapshot_even_if_some_checkpoints_fail(seed: int) -> None:
    rng = random.Random(seed)
    records = SystemRecords()
    file: dict[str, bytes | None] = {}
    for _ in range(100):
        expected = dict(records.by_name)
        taken = records.take_changes()
        for _ in range(rng.randrange(6)):
            records.set(rng.choice("ab"), rng.choice([None, None, b"1", b"2"]))
        if rng.random() < 0.5:
            records.give_back(taken)
            records.set(rng.choice("ab"), None)
        else:
            file |= taken
            assert {name: value for name, value in file.items() if value is not None} == expected


def test_a_checkpoint_skips_a_record_created_and_deleted_since_the_last_checkpoint() -> None:
    records = SystemRecords()
    records.set("a", b"1")
    records.set("a", None)
    assert (records.take_changes(), records.growth) == ({}, 0)


@pytest.mark.parametrize("fields", [{"key": "a", "vaule": 1}, {"kye": "a", "value": 1}, {"key": "", "value": 1}])
def test_a_put_in_a_batch_is_checked_even_if_it_has_three_fields(fields: dict[str, Any]) -> None:
    with pytest.raises(BadRequest, match=r"`ops`\[0\]"):
        prepare({"op": "batch", "ops": [{"op": "put", **fields}]})
