"""The rules of feature level 2 hold for the entries that name it, and for no others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb.errors import TooLarge
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare, well_formed
from ddb.protocol.grammar import at_level
from ddb.state import kv, sessions
from ddb.state.conditions import COMPARED_BYTES_MAX
from ddb.strict_json import decode, decode_trusted
from tests.support.proving import examples
from tests.support.state_machines import MemoryMachine, whole_digest

BIG = 'C:\\"🦉' * 5000
LOOK = {"op": "txn", "then": [{"op": "incr", "key": "n"}, {"op": "get", "key": "big"}]}


class Leveled(MemoryMachine):
    """Applies requests as a leader at `level` proposes them, and as a follower reads them. The key "big" has a value
    that makes a reply long."""

    def __init__(self, level: int = 2) -> None:
        super().__init__()
        self.level = level
        self.ask("put", key="big", value=BIG)

    def together(self, *requests: dict[str, Any], user: int = 0) -> list[bytes]:
        entries = [at_level(self.level, *prepare(request, user))[0] for request in requests]
        batch = encode_batch(self.machine.applied + 1, 1, 0, entries)
        return self.machine.apply_batch(batch)

    def raw(self, op: str, **fields: Any) -> bytes:
        return self.together({"op": op, **fields})[0]

    def count(self) -> int:
        """How often LOOK was applied."""
        row = self.table.row("n")
        return 0 if row is None else int(row[0])


@pytest.fixture
def db() -> Iterator[Leveled]:
    db = Leveled()
    yield db
    assert whole_digest(db.table) == db.table.digest


def error(reply: bytes) -> str | None:
    code: str | None = decode_trusted(reply).get("error")
    return code


LONG = {
    "put": {"op": "put", "key": "big", "value": 1, "if": {"exists": False}},
    "delete": {"op": "delete", "key": "big", "if": {"rev": 0}},
    "pop": {"op": "txn", "then": [{"op": "get", "key": "big"}, {"op": "delete", "key": "big"}]},
    "scan": {"op": "txn", "if": {"key": "big", "rev": 0}, "else": [{"op": "scan"}]},
    "incrs": {"op": "txn", "then": [{"op": "incr", "key": "n"}] * 1000},
}


@pytest.mark.parametrize("name", LONG)
def test_a_session_write_with_a_large_reply_behaves_like_a_plain_write_and_is_applied_once(
    db: Leveled, name: str
) -> None:
    outside = Leveled()
    outside.open()
    expected = outside.raw(**LONG[name])
    assert len(expected) > sessions.REPLIES_BYTES_MAX
    client = db.open()
    for _ in range(3):
        assert db.raw(**LONG[name], client=client, seq=1) == expected
        assert dict(db.table.rows()) == dict(outside.table.rows())
        db.restore()


def test_a_session_write_with_a_large_reply_is_still_checked_for_permissions(db: Leveled) -> None:
    ada = db.ask("user_add", name="ada", hash="0" * 64, allow={"big": "rw"})["rev"]
    client = decode(db.together({"op": "session_open"}, user=ada)[0])["client"]
    allowed, refused = db.together(
        {**LONG["put"], "client": client, "seq": 1}, {**LOOK, "client": client, "seq": 2}, user=ada
    )
    assert decode(allowed)["value"] == BIG and error(refused) == "forbidden"


def test_an_entry_without_a_feature_level_keeps_the_limits_and_error_messages_of_5_0_0(db: Leveled) -> None:
    client = db.open()
    assert db.ask(**LOOK, client=client, seq=1)["ok"]
    db.level = 1
    assert db.ask(**LONG["put"], client=client, seq=2)["message"] == (
        "The reply has 50059 bytes, where a session keeps 32768, so nothing was done; "
        "read less in the transaction, or write without `client` and `seq`."
    )
    db.ask("put", key="r/", value="x" * (COMPARED_BYTES_MAX // 2))
    assert db.ask("txn", **unchanged("r/", 1))["message"] == (
        "The ranges in these conditions have more than 20000 keys, or 16777216 bytes of values; use smaller ones."
    )


@pytest.mark.parametrize(
    ("request_", "is_named"),
    [
        ({**LOOK, "client": 1, "seq": 1}, True),
        ({**LONG["delete"], "client": 1, "seq": 1}, True),
        ({"op": "delete", "key": "k", "if": {"prefix": "", "count": 1}}, True),
        ({"op": "put", "key": "k", "value": {"if": 1}, "lease": 1, "client": 1, "seq": 1}, False),
        ({"op": "put", "key": "start", "value": 1, "if": {"value": "start"}}, False),
        ({"op": "session_open"}, False),
        (LOOK, False),
    ],
)
@pytest.mark.parametrize("user", [0, 7])
def test_an_entry_is_tagged_with_feature_level_2_only_if_the_level_is_active_and_affects_it(
    request_: dict[str, Any], is_named: bool, user: int
) -> None:
    prepared = prepare(request_, user)
    assert at_level(1, *prepared) == prepared
    entry, command = at_level(2, *prepared)
    assert command == (["level", 2, prepared[1]] if is_named else prepared[1])
    assert well_formed(entry, decode_trusted(entry)) is not is_named


def test_a_cached_large_reply_is_dropped_on_the_next_write_or_when_the_session_closes(db: Leveled) -> None:
    records = db.table.system_records.by_name
    client = db.open()
    db.ask(**LOOK, client=client, seq=1)
    db.ask("put", key="k", value=1, client=client, seq=2)
    assert sum(map(len, records.values())) < 100
    assert db.ask(**LOOK, client=client, seq=1)["error"] == "session_expired" and db.count() == 1
    db.ask(**LOOK, client=client, seq=3)
    db.ask("session_close", client=client)
    assert records == {}


def test_the_least_recently_used_large_reply_is_evicted_and_its_write_is_not_reapplied(
    db: Leveled, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "LONG_REPLIES_BYTES_MAX", 120_000)  # for two
    repeating, idle, late, short = (db.open() for _ in range(4))
    small = db.raw("put", key="k", value=1, client=short, seq=1)
    first = db.raw(**LOOK, client=repeating, seq=1)
    db.raw(**LOOK, client=idle, seq=1)
    assert db.raw(**LOOK, client=repeating, seq=1) == first
    db.restore()
    db.raw(**LOOK, client=late, seq=1)
    assert db.ask(**LOOK, client=idle, seq=1)["error"] == "session_expired"
    assert db.raw(**LOOK, client=repeating, seq=1) == first
    assert db.raw("put", key="k", value=1, client=short, seq=1) == small
    assert db.count() == 3
    assert db.ask(**LOOK, client=idle, seq=2)["ok"]


@examples(40)
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 4), st.sampled_from(["long", "long", "short", "close"]))))
def test_a_node_restored_from_a_snapshot_evicts_the_same_large_replies_as_a_running_node(
    writes: list[tuple[int, int, str]],
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sessions, "LONG_REPLIES_BYTES_MAX", 120_000)
        running, restarting = Leveled(), Leveled()
        clients = [running.open() and restarting.open() for _ in range(4)]
        done = set()
        for who, seq, what in writes:
            request = {**(LOOK if what == "long" else {"op": "incr", "key": "n"}), "client": clients[who], "seq": seq}
            if what == "close":
                request = {"op": "session_close", "client": clients[who]}
            restarting.restore()
            (reply,) = running.together(request)
            assert restarting.together(request) == [reply] and restarting.table.digest == running.table.digest
            if what != "close" and not error(reply):
                done.add((who, seq))
            assert running.count() == len(done)
            assert sum(map(len, running.table.system_records.by_name.values())) < 120_000


def test_large_session_replies_count_toward_the_batch_limit_even_when_replayed(
    db: Leveled, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "BATCH_REPLY_BYTES_MAX", 120_000)
    a, b, c = ({**LOOK, "client": db.open(), "seq": 1} for _ in range(3))
    first = db.together(a, b, c)
    assert [*map(error, first)] == [None, None, "overloaded"] and db.count() == 2
    again = db.together(c, a, b)
    assert [*map(error, again)] == [None, None, "overloaded"] and db.count() == 3
    assert db.together(a, b) == first[:2] and db.count() == 3


def unchanged(prefix: str, count: int) -> dict[str, Any]:
    return {"if": [{"prefix": prefix, "op": "<", "rev": 1000}, {"prefix": prefix, "count": count}]}


@pytest.mark.slow
def test_the_limits_on_ranges_hold_exactly(db: Leveled) -> None:
    for part in "ab":
        db.ask("batch", ops=[{"op": "put", "key": f"r/{part}{n:04}", "value": n} for n in range(10_000)])
    client = db.open()
    at_limit = [
        unchanged("r/", 20_000),
        {"then": [{"op": "count", "prefix": "r/"}]},
        {"then": [{"op": "scan", "start": "r/b7500", "limit": 10_000}]},
        {"then": [{"op": "delete_range", "start": "r/b8000"}]},
    ]
    db.ask("put", key="r/c", value=1)
    for request in at_limit:
        assert db.ask("txn", **request)["error"] == "too_large"
    db.ask("delete", key="r/c")
    assert not db.ask("txn", **unchanged("r/", 19_999))["succeeded"]
    for seq, request in enumerate(at_limit, 1):
        assert db.ask("txn", **request, client=client, seq=seq)["succeeded"]


def test_a_txn_allows_at_most_20_ranges_and_40_range_conditions() -> None:
    conditions = [condition for n in range(20) for condition in unchanged(f"{n}/", 0)["if"]]
    prepare({"op": "txn", "if": conditions})
    for more in ([*conditions, conditions[0]], [*conditions[::2], {"prefix": "", "count": 0}]):
        with pytest.raises(TooLarge, match="may test 20 ranges with 40 conditions"):
            prepare({"op": "txn", "if": more})
