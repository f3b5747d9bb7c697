"""wire: strict JSON in, compact JSON out, and messages cut from a stream however it is chunked."""

from __future__ import annotations

import contextlib
import doctest
import itertools
import json
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import strict_json, wire
from ddb.errors import BadFrame, BadRequest, DdbError, NotLeader, TooLarge
from ddb.protocol.host_port import format_address, parse_address
from tests.support import hostile_data
from tests.support.proving import examples

TEXT = st.text(st.characters(exclude_categories=["Cs"]))
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner),
    max_leaves=25,
)


def test_the_opening_example_works() -> None:
    results = doctest.testmod(wire, verbose=False)
    assert results.attempted and not results.failed


# --- decode


@pytest.mark.slow
@given(st.dictionaries(TEXT, JSON))
def test_decode_reads_back_the_output_of_json_dumps(value: dict[str, Any]) -> None:
    for ascii_only in (True, False):
        assert strict_json.decode(json.dumps(value, ensure_ascii=ascii_only).encode()) == value


@pytest.mark.slow
@given(JSON)
def test_encoding_is_idempotent(value: Any) -> None:
    once = strict_json.encode(value)
    assert strict_json.encode(strict_json.decode_value(once)) == once
    assert strict_json.decode_value(once) == value


@pytest.mark.parametrize(
    ("payload", "sentence"),
    [
        (b"", "not valid JSON"),
        (b"   ", "not valid JSON"),
        (b"{", "not valid JSON"),
        (b'{"a":}', "not valid JSON"),
        (b'{"a":1,}', "not valid JSON"),
        (b"{'a':1}", "not valid JSON"),
        (b'{"a":1 "b":2}', "not valid JSON"),
        (b'{"a":01}', "not valid JSON"),
        (b'{"a":+1}', "not valid JSON"),
        (b'{"a":.5}', "not valid JSON"),
        (b'{"a":"tab\there"}', "not valid JSON"),
        (b'{"a":"\\x41"}', "not valid JSON"),
        (b'{"a":"\\u12"}', "not valid JSON"),
        (b'\xef\xbb\xbf{"a":1}', "not valid JSON"),
        (b'{"a":1}{"b":2}', "Unexpected data after"),
        (b'{"a":1}\x00', "Unexpected data after"),
        (b' {"a":1} x', "Unexpected data after"),
        (b"[]", "not a JSON object"),
        (b'"op"', "not a JSON object"),
        (b"7", "not a JSON object"),
        (b"null", "not a JSON object"),
        (b'{"a":NaN}', "NaN is not JSON"),
        (b'{"a":Infinity}', "Infinity is not JSON"),
        (b'{"a":-Infinity}', "-Infinity is not JSON"),
        (b'{"a":1e400}', "too large for a double"),
        (b'{"a":-1e400}', "too large for a double"),
        (b'{"a":"\xff"}', "not UTF-8"),
        (b'{"a":"\xed\xa0\x80"}', "not UTF-8"),  # a surrogate written in UTF-8's manner
        (b'{"a":"\xc0\x80"}', "not UTF-8"),  # an overlong form
        (b'{"a":"\\ud800"}', "unpaired surrogate"),
        (b'{"a":"\\udc00"}', "unpaired surrogate"),
        (b'{"a":"\\udc00\\ud800"}', "unpaired surrogate"),
        (b'{"a":"\\ud800\\u0041"}', "unpaired surrogate"),
        (b'{"a":"\\ud83d\\\\ude00"}', "unpaired surrogate"),
        (b'{"a":"\\\\\\ud800"}', "unpaired surrogate"),
        (b'{"\\ud800":1}', "unpaired surrogate"),
        (b'{"a":"\\ud800","a":1}', "unpaired surrogate"),
        (b' {"a":"\\ud800"}', "unpaired surrogate"),
        (b'{"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}", "levels deep"),
        (b'{"a":' * 100_000 + b"1" + b"}" * 100_000, "levels deep"),
        (b"[" * 100_000, "levels deep"),
        (b'{"a":' + b"9" * 10_000 + b"}", "more than 4300 digits"),
        (b'{"a":-' + b"9" * 4301 + b"}", "more than 4300 digits"),
    ],
)
def test_each_kind_of_invalid_json_gets_a_specific_error_message(payload: bytes, sentence: str) -> None:
    with pytest.raises(BadRequest) as caught:
        strict_json.decode(payload)
    assert sentence in caught.value.message
    assert len(caught.value.message) < 200
    assert caught.value.message.endswith(".")


@pytest.mark.parametrize(
    ("payload", "value"),
    [
        (b' \r\n\t{"a":1} \n', {"a": 1}),
        (b'{"a":"\\ud83d\\ude00"}', {"a": "\U0001f600"}),
        (b'{"a":"\\uD83D\\uDE00"}', {"a": "\U0001f600"}),
        (b'{"a":"\\\\ud800"}', {"a": "\\ud800"}),  # an escaped backslash, then letters
        (b'{"a":"\\\\\\\\ud800"}', {"a": "\\\\ud800"}),
        (b'{"a":"\\u0000\\u007f"}', {"a": "\x00\x7f"}),
        (b'{"a":1,"a":2}', {"a": 2}),
        (b'{"a":1e308,"b":1e-400}', {"a": 1e308, "b": 0.0}),
        (b'{"":{}}', {"": {}}),
    ],
)
def test_unusual_but_valid_json_is_accepted(payload: bytes, value: Any) -> None:
    assert strict_json.decode(payload) == value


def nested(levels: int, kind: str) -> bytes:
    """`levels` containers in one another, as one JSON text."""
    opening, closing = ("[", "]") if kind == "array" else ('{"[{":', "}")
    return (opening * levels + ("" if kind == "array" else "1") + closing * levels).encode()


@pytest.mark.parametrize("kind", ["array", "object"])
def test_128_levels_pass_and_129_do_not(kind: str) -> None:
    strict_json.decode_value(nested(128, kind))
    strict_json.decode_value(b" " + nested(128, kind))
    for payload in (nested(129, kind), b" " + nested(129, kind)):
        with pytest.raises(BadRequest, match="128 levels"):
            strict_json.decode_value(payload)


def test_wide_arrays_and_brackets_in_strings_do_not_count_as_nesting() -> None:
    wide = {"rows": [[[n]] for n in range(1000)], "text": '[{"' * 1000, "[" * 500: "\\"}
    assert strict_json.decode(strict_json.encode(wide)) == wide


def test_an_integer_has_at_most_4300_digits() -> None:
    payload = b'{"a":-' + b"7" * 4300 + b"}"
    assert strict_json.encode(strict_json.decode(payload)) == payload
    with pytest.raises(BadRequest, match="4300 digits"):
        strict_json.decode(b'{"a":' + b"7" * 4301 + b"}")
    with pytest.raises(BadRequest, match="4300 digits"):
        strict_json.encode(10**4300)


def test_trusted_input_may_exceed_the_nesting_limit_but_must_be_valid_json() -> None:
    assert strict_json.decode_trusted(nested(140, "array"))
    assert strict_json.decode_trusted(b"[1] ") == [1]
    with pytest.raises(BadRequest):
        strict_json.decode_trusted(b'{"a":1')
    with pytest.raises(BadRequest):
        strict_json.decode_trusted(b"[1] x")


@given(st.binary(max_size=60) | st.text('{}[]",:\\ud8c019eE+-.ntfalsru ', max_size=60).map(str.encode))
@examples(500)
def test_arbitrary_bytes_either_decode_or_raise_bad_request(payload: bytes) -> None:
    try:
        value = strict_json.decode_value(payload)
    except BadRequest:
        return
    assert strict_json.decode_value(strict_json.encode(value)) == value


# --- encode


@given(hostile_data.TEXTS | TEXT.map(lambda text: text * 50))
def test_a_string_is_quoted_as_json_quotes_it(text: str) -> None:
    assert strict_json.encode_string(text) == strict_json.encode(text) == json.dumps(text, ensure_ascii=False).encode()


@pytest.mark.parametrize(
    "value", [float("nan"), float("inf"), {"a": {1, 2}}, b"bytes", "\ud800", {"\udfff": 1}, {(1, 2): 3}]
)
def test_values_that_json_cannot_represent_are_rejected(value: Any) -> None:
    with pytest.raises(BadRequest):
        strict_json.encode(value)


def test_a_circular_reference_is_rejected() -> None:
    circle: list[Any] = []
    circle.append(circle)
    with pytest.raises(BadRequest, match="deep"):
        strict_json.encode(circle)


@pytest.mark.parametrize(
    "payload",
    [
        b'{"a":"' + b"," * 250_001 + b'\\"' * 500_000,
        b'["' + b"\\ud83d\\ude00" + b"\\n" * 2_000_000 + b'"]',
        b"[" * 200 + b'"' + b'\\"' * 500_000,
    ],
    ids=["unfinished", "escapes", "deep"],
)
def test_pathological_json_is_validated_within_a_second(payload: bytes) -> None:
    began_s = time.process_time()
    with contextlib.suppress(DdbError):
        strict_json.decode_value(payload)
    assert time.process_time() - began_s < 1


@pytest.mark.parametrize("text", [rb"\ud83d", rb"\ud83d\ud83d\ude00", rb"\ude00", rb"\ud83d\ude00\ude00", rb"\\\ude00"])
def test_an_unpaired_surrogate_is_rejected_in_any_position(text: bytes) -> None:
    with pytest.raises(BadRequest):
        strict_json.decode_value(b'["' + text + b'"]')
    assert strict_json.decode_value(rb'["\\ud83d\ud83d\ude00"]') == [r"\ud83d" + "\U0001f600"]


def test_encoding_a_lone_surrogate_is_rejected() -> None:
    with pytest.raises(BadRequest, match="surrogate"):
        strict_json.encode_string("a\ud800")


@pytest.mark.slow
@given(st.dictionaries(TEXT, JSON), JSON)
def test_splicing_a_field_into_an_encoded_reply_preserves_the_other_fields(reply: dict[str, Any], id: Any) -> None:
    reply = {"ok": True, **reply}
    reply.pop("id", None)
    spliced = strict_json.splice(strict_json.encode(reply), b'"id":' + strict_json.encode(id))
    assert strict_json.decode_value(spliced) == {**reply, "id": id}


def test_an_error_reply_contains_the_code_message_and_extra_fields() -> None:
    reply = strict_json.decode(strict_json.failure(NotLeader("Ask n2.", leader="127.0.0.1:8051")))
    assert reply == {"ok": False, "error": "not_leader", "message": "Ask n2.", "leader": "127.0.0.1:8051"}


# --- frames and lines


def chunked(stream: bytes, cuts: list[int]) -> list[bytes]:
    """`stream` cut at the given places."""
    places = sorted({0, len(stream), *(cut % (len(stream) + 1) for cut in cuts)})
    return [stream[a:b] for a, b in itertools.pairwise(places)]


def feed_all(parser: wire.FrameBuffer | wire.LineBuffer, chunks: list[bytes]) -> list[bytes]:
    """All payloads that `chunks` and the end of the stream complete."""
    return [payload for chunk in chunks for payload in parser.feed(chunk)] + parser.finish()


@given(st.lists(st.binary(max_size=50)), st.lists(st.integers(0)))
def test_frames_survive_any_chunking(payloads: list[bytes], cuts: list[int]) -> None:
    payloads = [p for p in payloads if p]
    parser = wire.FrameBuffer(50)
    assert feed_all(parser, chunked(b"".join(map(wire.frame, payloads)), cuts)) == payloads
    assert parser.error is None and len(parser) == 0


@pytest.mark.parametrize(
    "stream", [b"2\n{}\n", b"3\n\n\n\n\n", b"2\n{}x", b"02\n{}\n", b"0\n\n", b"-1\n", b"4\nlong\n", b""]
)
def test_a_frame_parses_the_same_whether_it_arrives_whole_or_in_chunks(stream: bytes) -> None:
    whole, parts = wire.FrameBuffer(3), wire.FrameBuffer(3)
    assert feed_all(whole, [stream]) == feed_all(parts, [stream[:1], stream[1:]])
    assert type(whole.error) is type(parts.error)


@given(st.lists(st.text("ab{}é", max_size=9)), st.booleans(), st.lists(st.integers(0)), st.booleans())
def test_lines_survive_any_chunking(texts: list[str], crlf: bool, cuts: list[int], unended: bool) -> None:
    stream = "".join(text + ("\r\n" if crlf else "\n") for text in texts).encode()
    parser = wire.LineBuffer(18)
    lines = feed_all(parser, chunked(stream.rstrip(b"\r\n") if unended else stream, cuts))
    assert lines == [text.encode() for text in texts if text]
    assert parser.error is None and len(parser) == 0


@pytest.mark.slow
@given(st.binary(max_size=80), st.lists(st.integers(0)))
@examples(500)
def test_garbage_gives_the_same_error_however_it_is_chunked(stream: bytes, cuts: list[int]) -> None:
    for make in (wire.FrameBuffer, wire.LineBuffer):
        whole, parts = make(20), make(20)
        assert feed_all(whole, [stream]) == feed_all(parts, chunked(stream, cuts))
        assert type(whole.error) is type(parts.error)


@pytest.mark.parametrize(
    ("stream", "error"),
    [
        (b"-5\nhello\n", BadFrame),
        (b"+5\nhello\n", BadFrame),
        (b" 5\nhello\n", BadFrame),
        (b"5 \nhello\n", BadFrame),
        (b"05\nhello\n", BadFrame),
        (b"0\n\n", BadFrame),
        (b"5\r\nhello\n", BadFrame),
        (b"1_0\nhello12345\n", BadFrame),
        (b"\nhello\n", BadFrame),
        (b"5x", BadFrame),
        (b"\xd9\xa5\nhello\n", BadFrame),  # an Arabic digit five
        (b"9" * 21, BadFrame),
        (b"9" * 21 + b"\n", BadFrame),
        (b"9" * 20 + b"\n", TooLarge),
        (b"1000000000\n", TooLarge),
        (b"101\n", TooLarge),
        (b"4\nhello\n", BadFrame),
        (b"6\nhello\n", BadFrame),  # the stream ends inside the frame
        (b"5\nhello", BadFrame),
        (b"5", BadFrame),
    ],
)
def test_each_bad_frame_is_refused_after_the_good_ones(stream: bytes, error: type[Exception]) -> None:
    for good in (b"", wire.frame(b"{}")):
        parser = wire.FrameBuffer(100)
        assert feed_all(parser, [good + stream]) == ([b"{}"] if good else [])
        assert type(parser.error) is error
        assert parser.feed(b"2\n{}\n") == []


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [[1], [3, 5000], [4097], [8192, 1, 2], [65536], [70_007, 9], [300_000]])
def test_long_frames_survive_chunks_of_any_size(sizes: list[int]) -> None:
    payloads = [(b'%d\n"\\' % size * size)[:size] for size in (70_000, 1, 4096, 20_000, 70_000)]
    stream = b"".join(map(wire.frame, payloads))
    buffer = wire.FrameBuffer(1 << 20)
    taken: list[bytes] = []
    start = taken_bytes = 0
    while start < len(stream):
        for size in sizes:
            for payload in buffer.feed(stream[start : start + size]):
                taken.append(payload)
                taken_bytes += len(wire.frame(payload))
            start += size
            assert len(buffer) == min(start, len(stream)) - taken_bytes
    assert taken == payloads
    assert {type(payload) for payload in taken} == {bytes}


@pytest.mark.parametrize("character", [*map(chr, range(33)), '"', "\\", "\x7f", "é", "😀"])
def test_a_long_string_is_quoted_as_json_quotes_it(character: str) -> None:
    plain = "x" * strict_json.LONG_STRING_BYTES
    for text in (character + plain, plain + character):
        assert strict_json.encode_string(text) == json.dumps(text, ensure_ascii=False).encode()


def test_a_frame_at_the_limit_passes() -> None:
    assert wire.FrameBuffer(100).feed(wire.frame(b"x" * 100)) == [b"x" * 100]


def test_a_line_over_the_limit_is_refused_before_it_ends() -> None:
    parser = wire.LineBuffer(100)
    assert parser.feed(b"a\n" + b"x" * 101) == [b"a"]
    assert type(parser.error) is TooLarge
    assert len(parser) == 0


def test_lines_after_an_oversized_line_are_not_delivered() -> None:
    parser = wire.LineBuffer(3)
    assert parser.feed(b"abc\r\nabcd\nab\n") == [b"abc"]
    assert type(parser.error) is TooLarge


@pytest.mark.slow
@pytest.mark.parametrize("chunk_bytes", [7, 1000, 65536])
def test_a_huge_message_in_small_chunks_costs_linear_time(chunk_bytes: int) -> None:
    payload = b"x" * (1 << 20)
    for parser, stream in (
        (wire.FrameBuffer(1 << 20), wire.frame(payload)),
        (wire.LineBuffer(1 << 20), payload + b"\n"),
    ):
        began = time.process_time()
        got = [p for at in range(0, len(stream), chunk_bytes) for p in parser.feed(stream[at : at + chunk_bytes])]
        assert got == [payload]
        assert time.process_time() - began < 5.0  # quadratic would be minutes at 7 bytes a chunk


def test_deep_and_wide_json_is_judged_in_linear_time() -> None:
    payload = b"[" + b",".join([nested(127, "array")] * 1900) + b"]"
    began = time.process_time()
    strict_json.decode_value(payload)
    assert time.process_time() - began < 5.0


# --- addresses


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:8050", ("127.0.0.1", 8050)),
        ("http://127.0.0.1:8080", ("127.0.0.1", 8080)),
        ("https://127.0.0.1:8060", ("127.0.0.1", 8060)),
        ("HTTP://db.example:8080/", ("db.example", 8080)),
        ("[::1]:80", ("::1", 80)),
        ("http://[fe80::1]:1/", ("fe80::1", 1)),
        (" localhost:0 ", ("localhost", 0)),
    ],
)
def test_every_supported_address_format_is_parsed(text: str, address: tuple[str, int]) -> None:
    assert parse_address(text) == address
    assert parse_address(format_address(*address)) == address


@pytest.mark.parametrize(
    "text",
    ["", ":", "host", "host:", ":80", "host:x", "host:65536", "host:-1", "host:٣", "::1:80", "[::1]", "[host]:80",
     "ftp://host:80", "http://host:80/x", "a b:80", "u@h:80", "host:000080", "http://", "[]:80", "a/b:80"],
)  # fmt: skip
def test_an_invalid_address_is_rejected_with_an_error_message(text: str) -> None:
    with pytest.raises(BadRequest, match="Invalid address"):
        parse_address(text)
