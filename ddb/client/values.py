"""Values on the wire. JSON has no bytes, so an object with base64 stands for them."""

from __future__ import annotations

import base64
import binascii
import marshal
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping
from typing import Any, Final

from ddb import strict_json
from ddb.errors import BadRequest, TooLarge

STANDARD_DICTS: Final = (Counter, OrderedDict, defaultdict)
JSON_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def to_wire(value: Any) -> Any:
    """Replace all bytes in `value` by the objects that stand for them on the wire, `{"$b64": "…"}`.

    If the program's own dictionary looks like that, its key gets another `$`, so that it is not read back as bytes.
    Raises BadRequest if a dictionary has a key that is not a string, or if `value` contains itself or is nested too
    deeply.
    """
    if isinstance(value, (str, int, float)) or value is None:
        return value
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {"$b64": base64.b64encode(value).decode()}
    try:
        if type(value) is not list and isinstance(value, (dict, Mapping)):  # the test for a Mapping is slow
            for name in value:
                if not isinstance(name, str):
                    raise BadRequest(f"Dictionary keys must be strings, but got {name!r}. Use str({name!r}).")
            if len(value) == 1 and _looks_like_bytes(name):
                return {f"${name}": to_wire(value[name])}
            return {name: inner if type(inner) in JSON_SCALARS else to_wire(inner) for name, inner in value.items()}
        if isinstance(value, (list, tuple)):
            return [inner if type(inner) in JSON_SCALARS else to_wire(inner) for inner in value]
    except RecursionError:
        raise BadRequest("The value contains itself, or is nested too deeply.") from None
    return value


def from_wire(value: Any) -> Any:
    """The inverse of `to_wire`."""
    if isinstance(value, dict):
        if len(value) == 1:
            ((name, inner),) = value.items()
            if name == "$b64" and isinstance(inner, str):
                try:
                    return base64.b64decode(inner, validate=True)
                except binascii.Error, ValueError:
                    return value
            if name != "$b64" and _looks_like_bytes(name):
                return {name[1:]: from_wire(inner)}
        return {name: inner if type(inner) in JSON_SCALARS else from_wire(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [inner if type(inner) in JSON_SCALARS else from_wire(inner) for inner in value]
    return value


def from_reply(value: Any) -> Any:
    """Like `from_wire`, for decoded JSON that the caller owns. If it has no bytes, it is returned without a copy."""
    if type(value) in JSON_SCALARS or (type(value) is list and JSON_SCALARS.issuperset(map(type, value))):
        return value
    # `marshal` walks the value in C, and writes its strings without escapes. So this finds every "$b64" in it.
    return from_wire(value) if b"$b64" in marshal.dumps(value) else value


def json_copy(value: Any) -> tuple[Any, int]:
    """If `value` is plain JSON, which `to_wire` would not change, return a copy and about its size in bytes. Otherwise
    return None and 0. This is much faster than `to_wire`, because it runs in C."""
    value = as_dict(value)
    try:
        marshal.dumps(value, 2)  # this refuses subclasses, whose own methods JSON's encoder may pass over
        text = strict_json.encode([[[value]]])  # as deep as in a transaction
        (((copied,),),) = strict_json.decode_value(text)
    except BadRequest, TooLarge, ValueError:
        return None, 0
    # The copy differs if JSON has turned a tuple into a list, or the name 1 into "1".
    return (copied, len(text)) if b"$b64" not in text and copied == value else (None, 0)


def as_dict(value: Any) -> Any:
    """A plain `dict` if `value` is one of the STANDARD_DICTS, and otherwise `value` itself."""
    return dict(value) if type(value) in STANDARD_DICTS else value


def _looks_like_bytes(name: str) -> bool:
    """Whether `name` is "$b64", or that with more `$` before it."""
    return name.endswith("$b64") and not name[:-4].strip("$")
