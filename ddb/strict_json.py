"""Strict JSON: validation and fast encoding for the payloads that wire.py frames.

Invariants:
- `decode` accepts exactly the JSON that docs/protocol.md allows. `encode(decode(encode(x))) == encode(x)`, so replicas
  that encode a value again agree.
- No input takes more than linear time.

Python's JSON decoder accepts deep nesting and unpaired surrogates (RFC 8259 §9 and §8.2), so this module checks for
both. Those checks are slow, so they run only when a quick test says that they could fail. For example, only JSON with a
backslash can hold an unpaired surrogate.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable
from typing import Any, Final
lazy from decimal import Decimal

from ddb.errors import BadRequest, DdbError, TooLarge

# A request is refused if its arrays and objects are nested more deeply than this.
DEPTH_MAX: Final = 128
WRAPPING_LEVELS: Final = 8  # how many more levels of nesting a log entry may add around a client's value
# A request is refused if an integer in it has more digits than this. It is Python's default limit, which each server
# sets explicitly when it starts.
DIGITS_MAX: Final = 4300
SHORT_STRING: Final = 64  # for strings of up to this many characters, the standard encoder is the fastest
# In a longer string, a search for each character that needs an escape is faster than one pass that looks at every byte.
LONG_STRING_BYTES: Final = 4096

VALUES_MAX: Final = 250_000
"""A request with more JSON values than this is refused as too large. Their number is estimated by counting `,`, `:`,
`[` and `{` outside of strings. A node can do nothing else while it decodes and encodes them, which takes up to a third
of a second on a busy machine."""

# These are integers because `LF in data` is several times as fast as `b"\n" in data`.
LF: Final = ord("\n")
BACKSLASH: Final = ord("\\")

_WHITESPACE: Final = " \t\n\r"
# Matches the escape of a high surrogate that no low one follows, or of a low one that no high one precedes.
_UNPAIRED_SURROGATE = re.compile(
    rb"\\u[dD](?:[89abAB]..(?!\\u[dD][c-fC-F])|(?<!\\u[dD][89abAB]..\\u[dD])[c-fC-F])", re.DOTALL
)
_STRING = re.compile(rb'"[^"]*"')  # matches a JSON string, once its escaped quotes have been removed
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))
_NOT_OPENING: Final = bytes(set(range(256)) - set(b"[{"))
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b'[]{},:"'))
_SQUARE: Final = bytes.maketrans(b"{}", b"[]")
_ESCAPED: Final = b'"\\\n' + bytes(range(32)).replace(b"\n", b"")  # the most frequent ones first
_ESCAPED_AS_SPACES: Final = bytes.maketrans(_ESCAPED, b" " * len(_ESCAPED))

_TOO_DEEP = f"The JSON is nested more than {DEPTH_MAX} levels deep; make it flatter."
# An `incr` can fail with this text while it is applied, so sessions store it. Never reword it (state/kv.py).
_TOO_LONG = f"An integer has more than {DIGITS_MAX} digits; send it as a string."
_TOO_MANY = f"The JSON has too many values (more than {VALUES_MAX} separators). Split it or send it as a string."
_UNPAIRED = "A string holds an unpaired surrogate escape; write characters beyond U+FFFF as a pair."


# ---------------------------------------------------------------- JSON in


def _refuse_constant(name: str) -> Any:
    raise BadRequest(f"{name} is not JSON; send a finite number, a string or null.")


def _finite(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise BadRequest("A number is too large for a double; send it as a string.")
    return value


def exact_float(text: str) -> float:
    """Parse the number in `text`. Raises BadRequest if a double would lose some of its digits.

    A double may be written in its shortest form, as `encode` does, or rounded to any length, as C's `%.17g` does. So
    0.1 and 0.10000000000000001 both pass, but 1.000000000000000001 does not.
    """
    number = float(text)
    if math.isfinite(number):
        if repr(number) == text:
            return number
        digits = text.lower().partition("e")[0].replace(".", "").replace("_", "").strip("+-0")
        if not digits:
            return number
        if number and Decimal(text) in (Decimal(repr(number)), Decimal(f"{number:.{len(digits) - 1}e}")):
            return number
    shown = text if len(text) <= SHORT_STRING else f"{text[:SHORT_STRING]}…"
    raise BadRequest(f'ddb can\'t store {shown} exactly as a number. Put it in quotes, like "{shown}".')


_DECODER: Final = json.JSONDecoder(parse_float=_finite, parse_constant=_refuse_constant)
EXACT: Final = json.JSONDecoder(parse_float=exact_float, parse_constant=_refuse_constant)
"""The decoder for the command line's input. It refuses a number that a node would round."""


def decode(payload: bytes) -> dict[str, Any]:
    """Decode the JSON object in `payload`, and check it against the rules for requests in docs/protocol.md.

    Raises BadRequest with a message that says what is wrong, or TooLarge if there are more than VALUES_MAX values.
    """
    value = decode_value(payload)
    if type(value) is not dict:
        raise BadRequest('The message is not a JSON object; send one like {"op":"ping"}.')
    return value


def decode_value(payload: bytes, decoder: json.JSONDecoder = _DECODER) -> Any:
    """Like `decode`, with the same checks and errors, but `payload` may be any JSON value, and not only an object."""
    size = len(payload)
    if size > VALUES_MAX:
        check_count(payload)
    value = decode_trusted(payload, decoder)
    if BACKSLASH in payload:  # searching for b"\\u" would be more exact, but ten times as slow
        _check_surrogates(payload)
    # Deep nesting needs two bytes for each level, and a "[" (byte 91) or a second "{".
    if size > 2 * DEPTH_MAX and (91 in payload or payload.find(b"{", 1) > 0):
        _check_depth(payload)
    return value


def optional(request: dict[str, Any], name: str, default: Any) -> Any:
    """The field `name`, or `default` if it is absent or null."""
    value = request.get(name)
    return default if value is None else value


def decode_trusted(payload: bytes, decoder: json.JSONDecoder = _DECODER) -> Any:
    """Decode JSON that ddb itself has encoded: a log record, a peer's message, a reply.

    Such JSON may wrap a client's value a few levels deeper than a client may go, so its depth is not checked. Raises
    BadRequest if the bytes are not JSON.
    """
    try:
        text = payload.decode()
        value, end = decoder.raw_decode(text)
        if end == len(text):
            return value
    except ValueError, RecursionError:
        pass
    return _decode_slowly(payload, decoder)


def _decode_slowly(payload: bytes, decoder: json.JSONDecoder) -> Any:
    """The slow path of `decode_trusted`: allow whitespace around the value, or raise BadRequest with the reason."""
    try:
        text = payload.decode()
        rest = text.lstrip(_WHITESPACE)
        start = len(text) - len(rest)
        value, end = decoder.raw_decode(rest)
    except UnicodeDecodeError:
        raise BadRequest("The message is not UTF-8; send JSON in UTF-8.") from None
    except json.JSONDecodeError as error:
        reason = "" if error.msg == "Expecting value" else ": " + re.sub("( starting)? at$", "", error.msg)
        raise BadRequest(f"The message is not valid JSON{reason} (character {start + error.pos + 1}).") from None
    except RecursionError:
        raise BadRequest(_TOO_DEEP) from None
    except ValueError:
        raise BadRequest(_TOO_LONG) from None
    if rest[end:].strip(_WHITESPACE):
        raise BadRequest(f"Unexpected data after the JSON value, at character {start + end + 1}.")
    return value


def check_own(payload: bytes, flat: bool = False) -> None:
    """Check JSON from another node before it enters the log. Raises BadRequest if ddb can't have encoded `payload`.

    `decode_trusted` misses three problems. A line feed would break the log file, which has one record per line. An
    unpaired surrogate or very deep nesting could not be encoded again. With `flat`, the caller knows that the nesting
    is shallow, and that check is skipped.
    """
    if LF in payload:
        raise BadRequest("JSON from another node contains an unexpected line feed.")
    if BACKSLASH in payload:
        _check_surrogates(payload)
    if not flat and len(payload) > 2 * DEPTH_MAX:
        _check_depth(payload, DEPTH_MAX + WRAPPING_LEVELS)


def check_count(payload: bytes) -> None:
    """Raise TooLarge if there are more than VALUES_MAX separators outside of strings."""
    if len(payload.translate(None, _NOT_STRUCTURE)) <= VALUES_MAX:
        return
    # Each removed string costs memory, and this many already have too many separators between them.
    if _count_separators(_outside_strings(payload, VALUES_MAX + 2)) > VALUES_MAX:
        raise TooLarge(_TOO_MANY)


def _outside_strings(payload: bytes, strings_max: int = 0) -> bytes:
    """The brackets, commas and colons of the JSON in `payload` that are not part of a string. Unless
    `strings_max` is 0, the strings after that many are not removed."""
    if BACKSLASH in payload:
        payload = payload.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Most strings hold none of those characters and shrink to "", which is much faster to remove than with `_STRING`.
    return _STRING.sub(b"", payload.translate(None, _NOT_STRUCTURE).replace(b'""', b""), count=strings_max)


def _count_separators(payload: bytes) -> int:
    return sum(map(payload.count, (b",", b":", b"[", b"{")))


def _check_surrogates(payload: bytes) -> None:
    """Raise BadRequest if the valid JSON in `payload` has a \\u escape that is an unpaired surrogate (RFC 8259
    §8.2)."""
    if _UNPAIRED_SURROGATE.search(payload.replace(b"\\\\", b"__")):
        raise BadRequest(_UNPAIRED)


def _check_depth(payload: bytes, levels: int = DEPTH_MAX) -> None:
    """Raise BadRequest if the valid JSON in `payload` is nested deeper than `levels`.

    The JSON is first reduced to its brackets, so `{"a":[1],"b":[]}` becomes `[[][]]`. Each round then removes the
    innermost pairs. If brackets remain after `levels` rounds, the nesting is deeper. This is fast because
    bytes.replace does all the work.
    """
    if len(payload.translate(None, _NOT_OPENING)) <= levels:
        return
    brackets = _outside_strings(payload).translate(_SQUARE, _NOT_BRACKETS)
    for _ in range(levels):
        if not brackets:
            return
        brackets = brackets.replace(b"[]", b"")
    if brackets:
        raise BadRequest(_TOO_DEEP)


# --------------------------------------------------------------- JSON out


def _refuse_type(value: Any) -> Any:
    hint = " Keys must be strings: use key.decode()." if isinstance(value, bytes) else ""
    raise BadRequest(f"A value of type {type(value).__name__} is not JSON serializable.{hint}")


_ENCODER: Final = json.JSONEncoder(
    ensure_ascii=False, check_circular=False, allow_nan=False, separators=(",", ":"), default=_refuse_type
)
quote_string: Final = json.encoder.encode_basestring  # a listing's reply takes a sixth longer with `_ENCODER.encode`
_encode_chunks: Callable[[Any, int], Iterable[str]]
try:  # `_ENCODER.encode` makes one of these for each call, so a batch of small records takes 30 % longer to check
    _encode_chunks = json.encoder.c_make_encoder(  # type: ignore[attr-defined]
        None, _refuse_type, quote_string, None, ":", ",", False, False, False
    )
except AttributeError, TypeError:  # it is undocumented, so another Python may lack it
    _encode_chunks = lambda value, _: [_ENCODER.encode(value)]  # noqa: E731


def encode(value: Any) -> bytes:
    """`value` as compact JSON in UTF-8. Raises BadRequest if it has no such form: NaN, Infinity, an unpaired
    surrogate, an integer of too many digits, a type that JSON lacks, or a circular reference."""
    try:
        return "".join(_encode_chunks(value, 0)).encode()
    except UnicodeEncodeError:
        raise BadRequest(_UNPAIRED) from None
    except RecursionError:
        raise BadRequest(_TOO_DEEP) from None
    except TypeError as error:
        raise BadRequest(f"Not a JSON value: {error}.") from None
    except ValueError as error:
        raise BadRequest(_TOO_LONG if "digits" in str(error) else "NaN and Infinity are not JSON.") from None


def encode_string(text: str) -> bytes:
    """`text` as a JSON string. Raises BadRequest if it holds an unpaired surrogate."""
    try:
        if len(text) > SHORT_STRING:  # fast path: a long string with nothing to escape only needs quotes
            data = text.encode()
            if len(data) > LONG_STRING_BYTES:
                if not any(map(data.__contains__, _ESCAPED)):
                    return b"".join((b'"', data, b'"'))
            elif data.translate(_ESCAPED_AS_SPACES) == data:
                return b'"%b"' % data
        return quote_string(text).encode()
    except UnicodeEncodeError:
        raise BadRequest(_UNPAIRED) from None


def splice(reply: bytes, field: bytes) -> bytes:
    """Add the encoded `field`, such as b'"id":7', to the end of `reply`, which is an encoded, non-empty JSON object."""
    # `reply` may be large, so it is kept out of the `%`, which allocates a quarter more memory than it needs.
    return reply[:-1] + b",%b}" % field


def failure(error: DdbError) -> bytes:
    """Encode the reply that reports `error` to a client."""
    return encode({"ok": False, "error": error.code, "message": printable(error.message), **error.fields})


def printable(text: str) -> str:
    """`text` with backslash escapes for characters that UTF-8 can't encode. File names in errors may have those."""
    return text.encode(errors="backslashreplace").decode()
