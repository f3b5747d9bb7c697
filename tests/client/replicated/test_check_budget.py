"""The checks of a replicated object take a bounded share of its uses, and still find a broken rule."""

import time
from dataclasses import dataclass, field
from unittest import mock

import pytest

import ddb
from ddb.client.replicated.user_class import ReplicatedClass

USES = 300


@dataclass
class Table:
    text: str = ""
    entries: dict = field(default_factory=dict)

    @ddb.command
    def put(self, value):
        self.entries["k"] = time.time() if value == "now" else value

    @ddb.command
    def length(self):
        return len(self.text)

    @ddb.command
    def work(self):
        return sum(abs(number) for number in range(5000))


def table_of(client, size):
    table = client.replicated("table", Table)
    table.reset(Table("x" * size))
    return table


def counting(method):
    return mock.patch.object(ReplicatedClass, method, autospec=True, side_effect=getattr(ReplicatedClass, method))


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("size", [2000, 16_000, 100_000])
@pytest.mark.parametrize(
    "use",
    [
        lambda table: table.call(Table.put, '"\\🦉'),
        lambda table: table.read(lambda state: len(state.text)),
        lambda table: table.read(lambda state: state.length()),
    ],
    ids=["call", "read", "read through a command"],
)
def test_steady_use_encodes_a_bounded_number_of_bytes_at_any_size(client, size, use):
    table = table_of(client, size)
    for _ in range(20):
        use(table)
    with counting("encode") as encode:
        for _ in range(USES):
            use(table)
    assert encode.call_count * size / USES < 1500


@pytest.mark.slow
def test_trial_runs_are_skipped_for_most_calls_to_a_slow_command(client):
    table = table_of(client, 0)
    with counting("try_out") as try_out:
        for _ in range(USES):
            table.call(Table.work)
    assert try_out.call_count < USES / 2


@pytest.mark.slow
def test_heavy_use_of_one_command_does_not_disable_determinism_checks_for_another(client):
    table = table_of(client, 16_000)
    table.call(Table.put, 1)
    for _ in range(20):
        assert table.call(Table.length) == table.read(lambda state: len(state.text))
    for number in range(20):
        with pytest.raises(ddb.BadRequest, match="not deterministic"):
            table.call(Table.put, "now")
        with pytest.raises(ddb.BadRequest, match="changed the state"):
            table.read(lambda state: state.put(None))
        table.call(Table.put, number)


def test_determinism_checks_resume_after_their_budget_is_exhausted(client):
    table = table_of(client, 2000)
    for number in range(50):
        table.call(Table.put, number)
    with pytest.raises(ddb.BadRequest, match="not deterministic"):
        for _ in range(100):
            table.call(Table.put, "now")
