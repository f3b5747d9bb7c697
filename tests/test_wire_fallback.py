"""strict_json gives the same bytes and errors if the undocumented parts of `json` are missing or different."""

from __future__ import annotations

import functools
import http
import importlib.util
import json
import math
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from ddb import strict_json
from ddb.errors import BadRequest

MAKE = json.encoder.c_make_encoder
CIRCULAR: list[Any] = []
CIRCULAR.append(CIRCULAR)
TEXTS = ["", '"hi"', "\\", "\\u0041\n\0\x7f\u2028", "😀", "\ud800", "a\udc00", '"' * 5000]
VALUES = [
    *TEXTS,
    *(10**30, 10**5000, -0.0, 1e-7, math.nan, [-math.inf], http.HTTPStatus.OK, b"", {1}, (1, [{}]), CIRCULAR),
    *({"z": 1, key: 2} for key in (*TEXTS, 1, 1.5, None, True, math.nan, (), b"")),
    *(functools.reduce(lambda inner, _: [inner], range(depth), []) for depth in (136, 200_000)),
]
PAYLOADS = [b"", b" [1] ", b" [1,", b" 1 2", b' {"a" 1}', b"NaN", b"1e999", b'"\\ud800"', b"\xff", b"[" * 200_000]
PAYLOADS += [b"1" * 5000, json.dumps([TEXTS[:5], 10**30]).encode()]


def changed(place: int, argument: object) -> dict[str, Any]:
    return {"c_make_encoder": lambda *given: MAKE(*given[:place], argument, *given[place + 1 :])}


def everywhere(function: object) -> dict[str, Any]:
    return dict.fromkeys(("c_make_encoder", "c_encode_basestring", "scan_once"), function)


INTERNALS = {
    "absent": {},
    "none": everywhere(None),
    "signature": everywhere(lambda: None),
    "result": everywhere(lambda *given: "0"),
    "ascii": {"c_make_encoder": MAKE, "c_encode_basestring": json.dumps},
    "default": changed(1, repr),
    "spaces": changed(4, ": "),
    "sorts": changed(6, True),
    "skips": changed(7, True),
    "nan": changed(8, True),
}


def outcomes(function: Callable[[Any], object], inputs: list[Any]) -> list[object]:
    found = []
    for one in inputs:
        try:
            found.append(function(one))
        except BadRequest as error:
            found.append(error.message)
    return found


@pytest.mark.parametrize("has_c", [True, False])
@pytest.mark.parametrize("kind", INTERNALS)
def test_results_are_unchanged_if_the_json_module_internals_are_missing_or_different(
    monkeypatch: pytest.MonkeyPatch, kind: str, has_c: bool
) -> None:
    def decoder(**options: Any) -> SimpleNamespace:
        return SimpleNamespace(raw_decode=json.JSONDecoder(**options).raw_decode, **INTERNALS[kind])

    public = {name: getattr(json, name) for name in json.__all__} | {"JSONDecoder": decoder}
    other = importlib.util.module_from_spec(strict_json.__spec__)
    if not has_c:
        monkeypatch.setattr(json.encoder, "c_make_encoder", None)
        monkeypatch.setattr(json.encoder, "encode_basestring", json.encoder.py_encode_basestring)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "json", SimpleNamespace(**public, encoder=SimpleNamespace(**INTERNALS[kind])))
        strict_json.__spec__.loader.exec_module(other)
    assert outcomes(other.encode, VALUES) == outcomes(strict_json.encode, VALUES)
    assert outcomes(other.encode_string, TEXTS) == outcomes(strict_json.encode_string, TEXTS)
    assert outcomes(other.decode_value, PAYLOADS) == outcomes(strict_json.decode_value, PAYLOADS)


def test_this_python_takes_the_fast_paths() -> None:
    assert type(strict_json._encode_chunks) is MAKE
    assert strict_json.quote_string is json.encoder.c_encode_basestring
    assert strict_json._scan is strict_json._DECODER.scan_once
