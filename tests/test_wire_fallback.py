"""strict_json gives the same bytes and errors without the undocumented encoder of `json`."""

from __future__ import annotations

import functools
import http
import importlib.util
import json
import math
from collections.abc import Callable
from typing import Any

import pytest

from ddb import strict_json
from ddb.errors import BadRequest

CIRCULAR: list[Any] = []
CIRCULAR.append(CIRCULAR)
TEXTS = ["", '"hi"', "\\", "\\u0041\n\0\x7f\u2028", "😀", "\ud800", "a\udc00", '"' * 5000]
VALUES = [
    *TEXTS,
    *(10**30, 10**5000, -0.0, 1e-7, math.nan, [-math.inf], http.HTTPStatus.OK, b"", {1}, (1, [{}]), CIRCULAR),
    *({"z": 1, key: 2} for key in (*TEXTS, 1, 1.5, None, True, math.nan, (), b"")),
    *(functools.reduce(lambda inner, _: [inner], range(depth), []) for depth in (136, 200_000)),
]


def outcomes(function: Callable[[Any], object], inputs: list[Any]) -> list[object]:
    found = []
    for one in inputs:
        try:
            found.append(function(one))
        except BadRequest as error:
            found.append(error.message)
    return found


def test_results_are_unchanged_without_the_c_encoder(monkeypatch: pytest.MonkeyPatch) -> None:
    assert type(strict_json._encode_chunks) is json.encoder.c_make_encoder
    monkeypatch.setattr(json.encoder, "c_make_encoder", None)
    other = importlib.util.module_from_spec(strict_json.__spec__)
    strict_json.__spec__.loader.exec_module(other)
    assert outcomes(other.encode, VALUES) == outcomes(strict_json.encode, VALUES)
