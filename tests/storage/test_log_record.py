"""The log's records: each is read whole, or not at all."""

from __future__ import annotations

import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb.protocol.messages import HardState
from ddb.storage.log_record import Cut, Header, decode, encode, encode_group, line_at, lines, search
from tests.support.log_batches import batch


@given(st.binary(min_size=1).map(lambda b: b"{" + b.replace(b"\n", b"")), st.integers(0, 1 << 34))
def test_a_record_round_trips_and_a_truncated_record_is_not_read(payload: bytes, start: int) -> None:
    (text,) = encode_group([payload], start)
    line = line_at(text, 0)
    assert line is not None
    assert (line.payload, line.group, line.end) == (payload, start, len(text))
    assert all(line_at(text[:end], 0) is None for end in range(len(text)))


@given(st.data())
def test_no_change_of_one_byte_goes_unnoticed(data: st.DataObject) -> None:
    (text,) = encode_group([batch(1, 3).data], 120)
    offset, byte = data.draw(st.integers(0, len(text) - 1)), data.draw(st.integers(0, 255))
    changed = text[:offset] + bytes([byte]) + text[offset + 1 :]
    assert changed == text or line_at(changed, 0) is None


@pytest.mark.parametrize(
    "record",
    [
        HardState(), HardState(7, "né"), Cut(1 << 40, 3), Header(3, HardState(7, "x"), (5, 1)),
    ],
)  # fmt: skip
def test_every_record_type_round_trips(record: Any) -> None:
    assert decode(encode(record)) == record


@pytest.mark.parametrize(
    "payload", [b"{}", b'{"term":1}', b'{"cut":1}', b'{"reset":{}}', b'{"ddb":2}', b'{"ddb":1}', b"{x"]
)
def test_decoding_an_invalid_record_raises_value_error(payload: bytes) -> None:
    with pytest.raises(ValueError):
        decode(payload)


def test_a_stale_record_from_an_earlier_group_commit_is_not_read_as_part_of_the_log() -> None:
    first = encode_group([b'{"a":1}'], 0)[0]
    second = encode_group([b'{"a":2}'], len(first))[0]
    stale = encode_group([b'{"a":3}'], 0)[0]
    assert len(list(lines(first + second))) == 2
    assert len(list(lines(first + stale))) == 2, "it may well be the first group's own"
    assert len(list(lines(first + second + stale))) == 2


def test_search_finds_records_behind_any_garbage() -> None:
    text = b"".join(encode_group([b'{"a":1}', b'{"a":2}'], 12))
    for garbage in (b"", b"7", b"77 8 ", b"\0\0", b"\n\n", b'{"a"', b"9 9 12345678 {", text[:-1]):
        assert [line.payload for line in search(garbage + text, 0)][-2:] == [b'{"a":1}', b'{"a":2}']


def test_search_stays_fast_on_a_value_full_of_fake_record_headers() -> None:
    value = b"300000 0 deadbeef {" * 20_000
    torn = b'900000 5 deadbeef {"first":1,"entries":[["put","k","%b","%b' % (value, value)
    record = encode_group([b'{"a":1}'], 12)[0]
    began_s = time.process_time()
    assert [line.payload for line in search(torn + b"\n" * 1_000_000 + record, 0)] == [b'{"a":1}']
    assert time.process_time() - began_s < 1.0
