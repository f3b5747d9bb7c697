"""Words become the request that a person meant, or an error that says how to write it."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from ddb import strict_json
from ddb.errors import BadRequest, TooLarge
from ddb.protocol.operations import OPERATIONS
from ddb.protocol.words import parse
from ddb.tools.verify import hostile_values


def parsed(line: str) -> dict[str, Any]:
    return parse(line.encode(), OPERATIONS)


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("get city", {"key": "city"}),
        (" get\t5 ", {"key": "5"}),
        ("get {a}", {"key": "{a}"}),
        ('get "a=b"', {"key": "a=b"}),
        ("get key=a=b", {"key": "a=b"}),
        ('put city "New York"', {"key": "city", "value": "New York"}),
        ("put ttl=60 code 4711", {"ttl": 60, "key": "code", "value": 4711}),
        ('put u {"a": [1, "]}"]} if={"rev": 0}', {"key": "u", "value": {"a": [1, "]}"]}, "if": {"rev": 0}}),
        ("put zip 01234", {"key": "zip", "value": "01234"}),
        ("put a 3.5 ttl=1.50", {"key": "a", "value": 3.5, "ttl": 1.5}),
        ("put a null", {"key": "a", "value": None}),
        ("put a NaN", {"key": "a", "value": "NaN"}),
        ('put a "5"', {"key": "a", "value": "5"}),
        ("put it's C:\\new🐬", {"key": "it's", "value": "C:\\new🐬"}),
        ("put url http://a/?b=c", {"key": "url", "value": "http://a/?b=c"}),
        ("incr n -5", {"key": "n", "by": -5}),
        ("scan user/ reverse=true", {"prefix": "user/", "reverse": True}),
        ("watch", {"prefix": ""}),
        ("watch key=city", {"key": "city"}),
        ("transfer 2", {"to": "2"}),
        ("history city to=2", {"key": "city", "to": 2}),
        ("delete_range", {}),
    ],
)
def test_a_text_command_is_parsed_into_a_request(line: str, fields: dict[str, Any]) -> None:
    assert repr(parsed(line)) == repr({"op": line.split()[0], **fields})


def test_del_is_an_alias_for_delete() -> None:
    assert parsed("del a") == {"op": "delete", "key": "a"}


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("put city New York", 'put city "New York"'),
        ("put city 'Oslo'", "stray quote"),
        ("put city “Oslo”", "stray quote"),
        ('put city Os"lo', "stray quote"),
        ('put city "Oslo', "`value`: The value is not valid JSON"),
        ('put city "Oslo"ttl=5', "Expected a space"),
        ('put a [1],"op":"delete"', "Expected a space"),
        ("put u {a:1}", "`value`: The value is not valid JSON"),
        ("put u [1, 2", "closing bracket"),
        ("put a 1e999", "too large"),
        ("put python 3.10", "stored as the number 3.1."),
        ("put commit 1234e56", "stored as the number 1.234e+59."),
        ("delete_range after=a end=b", "Did you mean `start`?"),
        ('put a "\\ud800"', "surrogate"),
        ("put a " + "[" * 128 + "]" * 128, "nested"),
        ("put city", "Usage: put KEY VALUE"),
        ("put a 1 tll=5", "Did you mean `ttl`?"),
        ("put a 1 op=delete", "no field `op`"),
        ("put a dGVzdA==", "double quotes"),
        ("put a 1 key=b", "twice"),
        ("del a b", "Unexpected argument"),
        ("del a\x1b[D", "arrow key"),
        ("scan a reverse", "reverse=…"),
        ("scan prefx=a", "Did you mean `prefix`?"),
        ("delete_range a", "name=value"),
        ("delete_range prefix=", "Expected a value"),
        ("delete_range prefix= a", "Expected a value"),
    ],
)
def test_the_parser_does_not_guess(line: str, said: str) -> None:
    with pytest.raises(BadRequest) as refusal:
        parsed(line)
    assert said in refusal.value.message


@pytest.mark.slow
@pytest.mark.parametrize("value", ["[" * 600_000, "[" + "1," * 300_000 + "1]"], ids=["brackets", "numbers"])
def test_text_commands_have_the_same_value_count_limit_as_json(value: str) -> None:
    with pytest.raises(TooLarge):
        parsed(f"put a {value}")


@pytest.mark.parametrize("value", ['["' + '\\"' * 500_000, "1" * 1_000_000 + '"', "a " * 500_000], ids=len)
def test_a_long_malformed_line_does_not_take_quadratic_time(value: str) -> None:
    with pytest.raises(BadRequest):
        parsed(f"put a {value}")


@pytest.mark.parametrize("seed", range(3))
def test_any_quoted_key_and_value_is_parsed_unchanged(seed: int) -> None:
    rng = random.Random(seed)
    simple = [*(text for text in hostile_values.STRINGS if len(text) < 1000), *hostile_values.SCALARS]
    keys = [text for text in simple if isinstance(text, str)]
    for _ in range(500):
        key = rng.choice(keys)
        value = rng.choice([rng.choice(simple), rng.sample(simple, 3), {rng.choice(keys): [rng.choice(simple)]}])
        words = [json.dumps(one, ensure_ascii=rng.random() < 0.5) for one in (key, value)]
        words = rng.choice([words, [words[0], f"value={words[1]}"], [f"value={words[1]}", f"key={words[0]}"]])
        request = parsed(rng.choice([" ", "\t", "  "]).join(["put", *words]))
        assert repr(sorted(request.items())) == repr([("key", key), ("op", "put"), ("value", value)])


PIECES = [
    *(bytes([byte]) for byte in b"""     \t""''\\{}[],:=-.01e\r\0\xff"""),
    *b'a key= value= ttl= if= op= id= prefix= null true 1e999 \\u \\ud83d "a" {"a":1} "op":"x"'.split(),
    "é🐬\u2028".encode(),
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_random_line_yields_either_a_valid_request_or_a_short_error(seed: int) -> None:
    rng = random.Random(seed)
    accepted = 0
    for _ in range(10_000):
        op = rng.choice(["put", "put", "scan", "txn", rng.choice(list(OPERATIONS))])
        line = op.encode() + b" " + b"".join(rng.choices(PIECES, k=rng.randrange(9)))
        try:
            request = parse(line, OPERATIONS)
        except BadRequest as error:
            assert len(strict_json.failure(error)) < 500, line
            continue
        accepted += 1
        assert request["op"] == op and request.keys() <= OPERATIONS[op].known_fields, line
        assert strict_json.decode(strict_json.encode(request)) == request, line
        written = " ".join(f"{name}={json.dumps(value)}" for name, value in request.items() if name != "op")
        assert parsed(f"{op} {written}") == request, line
    assert accepted > 1000
