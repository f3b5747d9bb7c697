"""Checks a client's request, and turns it into a command, the form in which the log stores it (protocol/grammar.py).

`prepare` encodes the value of a put only once. The command holds it as `bytes`, and the row keeps the same bytes.

Invariants:
- A request is checked as a whole before anything is proposed. Whether a command succeeds depends on the data alone.
- A request is refused if it has a `client`, `seq`, `lease` or `ttl` that would have no effect, so that nobody relies on
  it. So is a request with an unknown field in a condition or in a nested operation. The service has checked the
  request's own unknown fields before (protocol/unknown_fields.py).
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final

from ddb.errors import BadRequest, TooLarge
from ddb.protocol.grammar import (
    COMPOUND,
    KEY,
    ON_RANGES,
    OP,
    ORDER_LEVEL,
    PLAIN_PUT_LENGTH,
    READS,
    Command,
    Prepared,
    has_traceback,
    is_plain_put,
    user_of,
)
from ddb.protocol.operations import OPERATIONS
from ddb.protocol.queue_keys import CLAIM, PLACE_LENGTH, PRIORITY, PRIORITY_MAX, queue_prefix
from ddb.protocol.spelling import suggestion
from ddb.protocol.unknown_fields import check_unknown
from ddb.strict_json import check_own, encode, encode_string, optional

KEY_BYTES_MAX: Final = 4096
SHORT_KEY_LENGTH_MAX: Final = KEY_BYTES_MAX // 4  # a key of this many characters always fits, at 4 bytes each in UTF-8
ENTRY_BYTES_MAX: Final = 16 << 20  # the size limit for one command in the log
# A request fails with TooLarge if it has more operations than this in a `batch` or in one branch of a txn, or more
# conditions in its `if`.
OPERATIONS_MAX: Final = 10_000
# A request fails with TooLarge if its `if` tests more key ranges than this, or if one branch of a txn has more
# operations on ranges. Each range may be slow to read.
RANGES_MAX: Final = 20
SCAN_LIMIT: Final = 1000  # how many items a scan returns if the request gives no limit
SCAN_LIMIT_MAX: Final = 10_000
# A scan stops with `more: true` before its items exceed this many bytes. It returns its first item at any size.
SCAN_BYTES_MAX: Final = 4 << 20
HISTORY_LIMIT_MAX: Final = 1000
END_OF_KEY: Final = "\0"  # a key with this ending is the end of the range that has only this key

TTL_MS_MAX: Final = 365 * 24 * 3600 * 1000  # the longest time to live of a lease or a key: one year
WHOLE_MAX: Final = 2**53  # larger integers lose precision in languages that read JSON numbers as floats
USER_NAME_MAX: Final = 100  # characters
PREFIXES_MAX: Final = 100  # the most prefixes in one `allow` object
RIGHTS: Final = ("r", "rw", "")
PREFIX_BYTES_MAX: Final = KEY_BYTES_MAX - len(CLAIM) - PLACE_LENGTH  # so that a recipe's longest key still fits
NOTE_LENGTH_MAX: Final = 1000  # a queue keeps this many characters of an error, or of a worker's name
TRACEBACK_BYTES_MAX: Final = 4000  # as JSON, so that an item's `Info` has room for it beside two notes full of escapes

COMPARISONS: Final = frozenset({"=", "!=", "<", ">"})
SUBJECTS: Final = ("rev", "version", "value", "exists")
RANGE_SUBJECTS: Final = ("rev", "count")
_CONDITION_NAMES: Final = (*SUBJECTS, "count", "op", "key", "prefix", "start", "end")
CONDITION_FIELDS: Final = frozenset(_CONDITION_NAMES)
_TOP_LEVEL_FIELDS: Final = ("if", "rev", "brief", "columns", "read", "max_lag")
NESTED_FIELDS: Final = {
    op: ("op", *(name for name in OPERATIONS[op].fields if name not in _TOP_LEVEL_FIELDS))
    for op in ("put", "delete", "delete_range", "incr", "get", "scan", "count", "queue_put", "queue_complete")
}
"""The fields of each operation within a batch or txn. It has no condition of its own, and reads what is there now."""
_NESTED_SETS: Final = {op: frozenset(fields) for op, fields in NESTED_FIELDS.items()}
OPERATION_FIELDS: Final = frozenset({"if", "client", "seq", "rev"}).union(*NESTED_FIELDS.values())
"""An operation within a batch or txn may have these fields. The first four are refused with a more helpful error than
that of an unknown field."""

PROGRESS_PARTS: Final = 256
OnProgress = Callable[[], None] | None


def prepare(
    request: dict[str, Any], user: int = 0, level: int = ORDER_LEVEL, on_progress: OnProgress = None
) -> Prepared:
    """Check a write request, and return its log entry and its command.

    Raises BadRequest if the request is malformed, and TooLarge if it exceeds a limit of this module. `user` is the id
    of the user who sent it, or 0 for a client with all rights. `level` is the cluster's feature level. A large batch or
    txn calls `on_progress` after every few hundred parts.
    """
    op = request.get("op")
    prepare_op = _PREPARE.get(op) if type(op) is str else None
    if prepare_op is None:
        raise BadRequest(f"{_shown(op)} is not a write operation; expected {_listed(sorted(WRITES), 'or')}.")
    if op != "put" and not _RESTRICTED_FIELDS.isdisjoint(request):  # a put accepts all of these fields
        _refuse_useless(request)
    prepared = prepare_op(request, on_progress) if op in COMPOUND else prepare_op(request)
    if ("client" in request or "seq" in request) and op != "session_close":
        prepared = _once(request, prepared, level)
    entry, command = prepared
    if user:
        entry = b'["as",%d,%b]' % (user, entry)
        prepared = entry, ["as", user, command]
    size = len(entry)
    if size > ENTRY_BYTES_MAX:
        raise TooLarge(
            f"The write needs {size} bytes in the log, but the limit is {ENTRY_BYTES_MAX}. Split it into smaller "
            "writes."
        )
    return prepared


def prepare_read(request: dict[str, Any]) -> Command:
    """Check a get, scan or count. Returns the command, for `queries.answer`. Raises BadRequest if the request is
    malformed, and TooLarge if a key is too long."""
    op = request.get("op")
    if op == "get":
        return ["get", _key(request)]
    if op == "scan":
        return ["scan", _scan(request)]
    if op == "count":
        return ["count", _range(request)]
    raise BadRequest(f"{_shown(op)} is not a read operation; expected {_listed(sorted(READS), 'or')}.")


def is_brief(request: dict[str, Any]) -> bool:
    """Whether a read is a get with `brief`. Raises BadRequest if that field is misused."""
    if request["op"] != "get" or not _flag(request, "brief"):
        return False
    if request.get("rev") is not None:
        raise BadRequest("`brief` can't be combined with `rev`; it applies only to a key's current value.")
    return True


def named_queue(request: dict[str, Any]) -> str | None:
    """The prefix of the request's optional `queue`. Raises BadRequest or TooLarge."""
    return None if request.get("queue") is None else queue_prefix(_queue_name(request, "queue"))


def well_formed(entry: bytes, command: Any, on_progress: OnProgress = None) -> bool:
    """Whether `entry` and its decoded form `command` are something that `prepare` could have produced.

    The leader checks each write that another member forwards. If an entry that can't be applied were committed, it
    would stop every node, and stop it again at each restart.
    """
    if len(entry) > ENTRY_BYTES_MAX or type(command) is not list or not command:
        return False
    try:
        check_own(entry, flat=type(command[-1]) is str and len(command) == PLAIN_PUT_LENGTH)
        if is_plain_put(command):
            _key({"key": command[KEY]})
            return True
        expected, _ = prepare(_request_for(command), user_of(command), on_progress=on_progress)
        return expected == entry
    except BadRequest, TooLarge, LookupError, TypeError, ValueError, OverflowError:
        return False


def prefix_end(prefix: str) -> str | None:
    """The first string after all strings that begin with `prefix`; None if there is none. Keys are ordered by code
    points. After U+D7FF comes U+E000, because surrogates are no characters, and nothing comes after U+10FFFF."""
    stem = prefix.rstrip("\U0010ffff")
    if not stem:
        return None
    last = ord(stem[-1]) + 1
    return stem[:-1] + chr(0xE000 if last == 0xD800 else last)


# ------------------------------------------------------------------ writes


def _refuse_useless(request: dict[str, Any]) -> None:
    """Raise BadRequest if the request has a field that its operation would ignore, such as `if` or `ttl`."""
    for field, (ops, refusal) in _REFUSED_BY.items():
        if request.get(field) is not None and request["op"] in ops:
            raise BadRequest(refusal)


def _refuse_unknown(part: dict[str, Any], known: frozenset[str], suggested: Sequence[str]) -> None:
    """Raise BadRequest if a condition or a nested operation has an unknown field. If a misspelt field were ignored, the
    request would do something that the client did not mean. The error names the nearest of the `suggested` fields."""
    if not part.keys() <= known:
        name = min(part.keys() - known)
        raise BadRequest(f"Unknown field {_shown(name)}.{suggestion(name, suggested)}")


def _once(request: dict[str, Any], prepared: Prepared, level: int) -> Prepared:
    """Wrap the write `prepared` in a `once` command if the request names a session. Otherwise return it unchanged."""
    client, seq = request.get("client"), request.get("seq")
    if not (type(client) is int and type(seq) is int and 0 < client <= WHOLE_MAX and 0 < seq <= WHOLE_MAX):
        if client is None and seq is None:
            return prepared
        client, seq = whole(request, "client"), whole(request, "seq")  # raises the error that fits
    entry, command = prepared
    match request.get("after") if level >= ORDER_LEVEL else None:
        case None:
            return b'["once",%d,%d,%b]' % (client, seq, entry), ["once", client, seq, command]
        case [other, its_seq] as after if type(other) is type(its_seq) is int and other > 0 and its_seq > 0:
            entry = b'["once",%d,%d,[%d,%d],%b]' % (client, seq, other, its_seq, entry)
            return entry, ["once", client, seq, after, command]
    raise BadRequest("`after` must be a list containing the `client` and `seq` of the preceding write.")


def _put(request: dict[str, Any]) -> Prepared:
    key = _key(request)
    if "value" not in request:
        raise BadRequest("A put needs a `value`, which can be any JSON value, including null.")
    value = request["value"]
    data = encode_string(value) if type(value) is str else encode(value)
    if "if" in request or "lease" in request or "keep_ttl" in request:
        options: dict[str, Any] = {}
        conditions = _conditions(request, key)
        if conditions is not None:
            options["if"] = conditions
        if request.get("lease") is not None:
            options["lease"] = whole(request, "lease")
        if request.get("ttl") is not None:
            if "lease" in options:
                raise BadRequest("Specify either `lease` or `ttl`, not both.")
            options["ttl"] = _ttl_ms(request, "ttl")
        if _flag(request, "keep_ttl"):
            if "lease" in options:
                raise BadRequest("Specify either `lease` or `keep_ttl`, not both.")
            options["keep_ttl"] = True
        if options:
            return b'["put",%b,%b,%b]' % (encode_string(key), data, encode(options)), ["put", key, data, options]
    elif "ttl" in request and request["ttl"] is not None:  # the same bytes as above, but quicker
        ttl_ms = _ttl_ms(request, "ttl")
        return b'["put",%b,%b,{"ttl":%d}]' % (encode_string(key), data, ttl_ms), ["put", key, data, {"ttl": ttl_ms}]
    return b'["put",%b,%b]' % (encode_string(key), data), ["put", key, data]


def _delete(request: dict[str, Any]) -> Prepared:
    key = _key(request)
    conditions = _conditions(request, key)
    command: Command = ["delete", key] if conditions is None else ["delete", key, {"if": conditions}]
    return encode(command), command


def _delete_range(request: dict[str, Any]) -> Prepared:
    if all(request.get(name) is None for name in ("prefix", "start", "end")):
        raise BadRequest('A delete_range needs a `prefix`, `start` or `end`. To delete all keys, use `"prefix":""`.')
    range = _range(request)
    command: Command = ["delete_range", range["start"], range["end"]]
    return encode(command), command


def _incr(request: dict[str, Any]) -> Prepared:
    key, by = _key(request), optional(request, "by", 1)
    if type(by) is not int:
        raise BadRequest(f"`by` must be a whole number, not {_shown(by)}.")
    if request.get("ttl") is not None:
        command: Command = ["incr", key, by, {"ttl": _ttl_ms(request, "ttl")}]
        return encode(command), command
    return b'["incr",%b,%b]' % (encode_string(key), encode(by)), ["incr", key, by]


def _batch(request: dict[str, Any], on_progress: OnProgress) -> Prepared:
    if request.get("ops") is None:
        raise BadRequest('A batch needs `ops`: a list like [{"op":"put","key":"a","value":1}].')
    entry, commands = _operations(request, "ops", {"put": _put, "delete": _delete}, on_progress)
    return b'["batch",%b]' % entry, ["batch", commands]


def _txn(request: dict[str, Any], on_progress: OnProgress) -> Prepared:
    conditions = _conditions(request, None, on_progress) or []
    then, then_commands = _operations(request, "then", _IN_TXN, on_progress)
    other, other_commands = _operations(request, "else", _IN_TXN, on_progress)
    for name, commands in (("then", then_commands), ("else", other_commands)):
        if sum(command[OP] in ON_RANGES for command in commands) > RANGES_MAX:
            raise TooLarge(f"`{name}` has more than {RANGES_MAX} operations on ranges; split the transaction.")
    return b'["txn",%b,%b,%b]' % (encode(conditions), then, other), ["txn", conditions, then_commands, other_commands]


def _with_listed_fields(request: dict[str, Any]) -> Prepared:
    """Prepare a write whose command is just its name and the request's fields, as `_FIELDS` lists them."""
    op = request["op"]
    command: Command = [op, *[check(request, field) for field, check in _FIELDS[op].items()]]
    return encode(command), command


def _give_back(request: dict[str, Any]) -> Prepared:
    """Without a traceback, the command keeps the form that older members know."""
    _, command = _with_listed_fields(request)
    if traceback := traceback_end(_optional_string(request, "traceback")):
        command.append(traceback)
    return encode(command), command


def traceback_end(text: str) -> str:
    """As much of the end of `text` as a queue keeps."""
    text = text[-TRACEBACK_BYTES_MAX:].encode(errors="backslashreplace").decode()
    while (excess := len(encode_string(text)) - len('""') - TRACEBACK_BYTES_MAX) > 0:
        text = text[math.ceil(excess / len(r"\u0000")) :]  # no character takes more bytes than such an escape
    return text


def _ttl_ms(request: dict[str, Any], field: str) -> int:
    ttl_s: Any = request.get(field)
    if ttl_s.__class__ not in (int, float) or not 0.001 <= ttl_s <= TTL_MS_MAX / 1000:
        what = "a lease lives without a keep-alive" if request["op"] == "lease_grant" else "the key lives"
        raise BadRequest(
            f"`ttl` is how long {what}. It must be 0.001 to {TTL_MS_MAX // 1000} seconds, not {_shown(ttl_s)}."
        )
    return milliseconds(ttl_s)


def milliseconds(time_s: float) -> int:
    """Convert a time from a request, rounding up."""
    return time_s * 1000 if type(time_s) is int else math.ceil(round(time_s * 1000, 3))


def _user_name(request: dict[str, Any], field: str) -> str:
    name: Any = request.get(field)
    if type(name) is not str or not 1 <= len(name) <= USER_NAME_MAX or not name.isprintable():
        raise BadRequest(f"`name` must be a user name of 1 to {USER_NAME_MAX} printable characters.")
    return name


def _token_hash(request: dict[str, Any], field: str) -> str:
    token_hash: Any = request.get(field)
    if type(token_hash) is not str or re.fullmatch("[0-9a-f]{64}", token_hash) is None:
        raise BadRequest("`hash` must be the SHA-256 of the user's token, as 64 lowercase hexadecimal digits.")
    return token_hash


def _allow(request: dict[str, Any], field: str) -> dict[str, str]:
    allow: Any = request.get(field)
    if type(allow) is not dict or len(allow) > PREFIXES_MAX:
        raise BadRequest(
            f'`allow` must be an object that maps up to {PREFIXES_MAX} prefixes to permissions, like {{"jobs/":"rw"}}.'
        )
    for prefix, right in allow.items():
        _check_key_size(prefix, "A prefix in `allow`")
        if right not in RIGHTS and (prefix or right not in ("admin", "metrics")):
            raise BadRequest(
                'A permission must be "r", "rw", or "" to revoke access. The empty prefix also accepts "admin" and '
                '"metrics".'
            )
    return dict(allow)


def whole(request: dict[str, Any], name: str, least: int = 1, most: int = WHOLE_MAX, default: int | None = None) -> int:
    """Return the integer in the request's field `name`, or `default` if the field is missing. Raises BadRequest unless
    the result is an integer from `least` to `most`."""
    number: Any = optional(request, name, default)
    if type(number) is not int or not least <= number <= most:
        rule = _ID_MEANS.get(name, f"`{name}` must be a whole number from {least} to {most}")
        raise BadRequest(f"{rule}, not {_shown(number)}.")
    return number


_ID_MEANS: Final = {
    "lease": "`lease` must be an id returned by lease_grant",
    "client": "In a session, `client` must be the id returned by session_open",
    "seq": "With `client`, `seq` must be a positive integer that increases with each write",
}


def _operations(
    request: dict[str, Any],
    field: str,
    known: dict[str, Callable[[dict[str, Any]], Prepared]],
    on_progress: OnProgress,
) -> tuple[bytes, list[Command]]:
    """Check the list of operations in the request's `field`. Returns them as an encoded JSON array, and as commands."""
    operations = optional(request, field, [])
    if type(operations) is not list:
        raise BadRequest(f"`{field}` must be a list of operations, not {_shown(operations)}.")
    if len(operations) > OPERATIONS_MAX:
        raise TooLarge(
            f"`{field}` has {len(operations)} operations, but the limit is {OPERATIONS_MAX}; split the request."
        )
    entries: list[bytes] = []
    commands: list[Command] = []
    for number, operation in enumerate(_paced(operations, on_progress)):
        op = operation.get("op") if type(operation) is dict else None
        prepare_op = known.get(op) if type(op) is str else None
        if prepare_op is None:
            raise BadRequest(
                f"`{field}`[{number}] must be an object whose `op` is {_listed(sorted(known), 'or')}, "
                f"not {_shown(operation if op is None else op)}.{suggestion(op, known) if type(op) is str else ''}"
            )
        try:
            if not (op == "put" and len(operation) == 3 and "key" in operation and "value" in operation):
                _check_nested_fields(operation)
            entry, command = prepare_op(operation)
        except BadRequest as error:
            raise BadRequest(f"`{field}`[{number}]: {error.message}") from None
        entries.append(entry)
        commands.append(command)
    return b"[%b]" % b",".join(entries), commands


def _paced(parts: list[Any], on_progress: OnProgress) -> Iterable[Any]:
    """Go through `parts`. If they are many, call `on_progress` before each PROGRESS_PARTS of them."""
    if on_progress is None or len(parts) <= PROGRESS_PARTS:
        return parts

    def section(start: int) -> list[Any]:
        on_progress()
        return parts[start : start + PROGRESS_PARTS]

    return chain.from_iterable(map(section, range(0, len(parts), PROGRESS_PARTS)))


def _check_nested_fields(operation: dict[str, Any]) -> None:
    """Raise BadRequest if an operation within a batch or txn has a field that it must not have there."""
    if not _RESTRICTED_FIELDS.isdisjoint(operation):
        if any(operation.get(name) is not None for name in ("if", "client", "seq")):
            raise BadRequest(
                "`if`, `client` and `seq` are allowed only at the top level of a request. For conditions, use a txn "
                "with `if`."
            )
        _refuse_useless(operation)
    if not _NESTED_SETS[operation["op"]].issuperset(operation):
        check_unknown(operation, OPERATIONS[operation["op"]])
        _refuse_unknown(operation, OPERATION_FIELDS, NESTED_FIELDS[operation["op"]])


# ------------------------------------------------------------------ queues


def _queue_name(request: dict[str, Any], field: str) -> str:
    name = _key(request, field)
    _check_key_size(queue_prefix(name), "This queue's key prefix", PREFIX_BYTES_MAX)
    return name


def _queue_values(request: dict[str, Any], field: str) -> list[Any]:
    values = request.get(field)
    if ("value" in request) == (values is not None):
        raise BadRequest("A queue_put needs either a `value` or a list of `values`.")
    if values is None:
        return [request["value"]]
    if type(values) is not list or not values:
        raise BadRequest("`values` must be a list with at least one item.")
    if len(values) > OPERATIONS_MAX:
        raise TooLarge(f"`values` has {len(values)} items, but the limit is {OPERATIONS_MAX}; split the request.")
    return values


def _wait_s(request: dict[str, Any], field: str) -> Any:
    wait_s = optional(request, field, 0)
    if wait_s.__class__ not in (int, float) or not 0 <= wait_s <= TTL_MS_MAX / 1000:
        raise BadRequest(f"`{field}` must be between 0 and {TTL_MS_MAX // 1000} seconds, not {_shown(wait_s)}.")
    return wait_s


def _optional_string(request: dict[str, Any], field: str) -> str:
    text = optional(request, field, "")
    if type(text) is not str:
        raise BadRequest(f"`{field}` must be a string, not {_shown(text)}.")
    return text


def _truncated_string(request: dict[str, Any], field: str, length_max: int = NOTE_LENGTH_MAX) -> str:
    """Silently drops the characters after `length_max`, so never use this for a value that must be stored whole."""
    return _optional_string(request, field)[:length_max]


def _whole_or_none(request: dict[str, Any], field: str, least: int = 1) -> int | None:
    return None if request.get(field) is None else whole(request, field, least)


# -------------------------------------------------------------- conditions


def _conditions(
    request: dict[str, Any], own_key: str | None, on_progress: OnProgress = None
) -> list[dict[str, Any]] | None:
    """Check the conditions in the request's `if`, and fill in their defaults. A condition without a key or a range is
    about `own_key`, the key that the request writes. Returns None if there is no `if`."""
    given = request.get("if")
    if given is None:
        return None
    conditions = given if type(given) is list else [given]
    if len(conditions) > OPERATIONS_MAX:
        raise TooLarge(f"`if` has {len(conditions)} conditions, but the limit is {OPERATIONS_MAX}.")
    checked = [_condition(condition, own_key) for condition in _paced(conditions, on_progress)]
    ranges = [(condition["start"], condition["end"]) for condition in checked if "start" in condition]
    if len(set(ranges)) > RANGES_MAX or len(ranges) > len(RANGE_SUBJECTS) * RANGES_MAX:
        raise TooLarge(
            f"`if` may test {RANGES_MAX} ranges with {len(RANGE_SUBJECTS) * RANGES_MAX} conditions at most, but this "
            f"request has {len(set(ranges))} ranges and {len(ranges)} conditions. Merge some of the ranges."
        )
    return checked


def _condition(condition: Any, own_key: str | None) -> dict[str, Any]:
    if type(condition) is not dict:
        raise BadRequest(f'A condition is an object like {{"key":"a","rev":12}}, not {_shown(condition)}.')
    _refuse_unknown(condition, CONDITION_FIELDS, _CONDITION_NAMES)
    subjects: tuple[str, ...] = SUBJECTS
    if any(condition.get(name) is not None for name in ("prefix", "start", "end")):
        if condition.get("key") is not None:
            raise BadRequest("A condition can test a `key` or a range, not both.")
        where, subjects = _range(condition), RANGE_SUBJECTS
    elif own_key is None or condition.get("key") is not None:
        where = {"key": _key(condition, "key", "A condition's ")}
    else:
        where = {"key": own_key}
    op = optional(condition, "op", "=")
    if type(op) is not str or op not in COMPARISONS:
        raise BadRequest(f"A condition's `op` must be {_listed(['=', '!=', '<', '>'], 'or')}, not {_shown(op)}.")
    tested = {*SUBJECTS, *RANGE_SUBJECTS}
    given = [name for name in tested if condition.get(name) is not None or (name == "value" and name in condition)]
    if len(given) != 1 or given[0] not in subjects:
        whose = "" if subjects is SUBJECTS else " on a range"
        names = _listed([f"`{name}`" for name in subjects], "or")
        raise BadRequest(
            f"A condition{whose} must test exactly one of {names}. To test several, use a list of conditions."
        )
    (subject,) = given
    wanted = condition[subject]
    if subject in ("rev", "version", "count") and (type(wanted) is not int or wanted < 0):
        raise BadRequest(
            f"A condition's `{subject}` must be a non-negative integer (0 if no key exists), not {_shown(wanted)}."
        )
    if subject == "exists" and (type(wanted) is not bool or op not in ("=", "!=")):
        raise BadRequest("A condition's `exists` must be true or false, and supports only `=` and `!=`.")
    return {**where, "op": op, subject: wanted}


# ------------------------------------------------------------------- reads


def _scan(request: dict[str, Any]) -> dict[str, Any]:
    limit = whole(request, "limit", 1, SCAN_LIMIT_MAX, SCAN_LIMIT)
    flags = {name: _flag(request, name) for name in ("reverse", "keys_only")}
    if _flag(request, "columns"):  # otherwise it stays absent, because older nodes must read the scans of a logged txn
        flags["columns"] = True
    return {**_range(request), "limit": limit, **flags}


def _range(request: dict[str, Any]) -> dict[str, Any]:
    bounds = {name: request.get(name) for name in ("prefix", "start", "end")}
    for name, value in bounds.items():
        if value is not None:
            # A bound may be one character (4 bytes) longer than the longest key. A client appends a character to the
            # last key to get the next page, and `prefix_end` may also return a longer string.
            _check_key_size(value, f"`{name}`", KEY_BYTES_MAX + (0 if name == "prefix" else 4))
    prefix = bounds["prefix"] or ""
    ends = [end for end in (bounds["end"], prefix_end(prefix)) if end is not None]
    return {"start": max(bounds["start"] or "", prefix), "end": min(ends, default=None)}


# ------------------------------------------------- commands of other members


def _request_for(command: Any) -> dict[str, Any]:
    """The inverse of `prepare`: rebuild the request that `command` came from. For a malformed command, this raises an
    error or returns a request that does not give the same command again."""
    match command:
        case ["put", key, value, *options]:
            return {"op": "put", "key": key, "value": value, **_fields_for(options)}
        case ["delete", key, *options]:
            return {"op": "delete", "key": key, **_fields_for(options)}
        case ["incr", key, by, *options]:
            return {"op": "incr", "key": key, "by": by, **_fields_for(options)}
        case ["delete_range", start, end]:
            return {"op": "delete_range", "start": start, "end": end}
        case ["batch", list(commands)]:
            return {"op": "batch", "ops": [*map(_request_for, commands)]}
        case ["txn", conditions, list(then), list(other)]:
            return {
                "op": "txn",
                "if": conditions,
                "then": [*map(_request_for, then)],
                "else": [*map(_request_for, other)],
            }
        case ["get", key]:
            return {"op": "get", "key": key}
        case ["scan" | "count" as op, range]:
            return {"op": op, **range}
        case ["lease_grant", ttl_ms]:
            return {"op": "lease_grant", "ttl": ttl_ms / 1000}
        case ["as", _, inner]:
            return _request_for(inner)
        case ["once", client, seq, inner]:
            return {**_request_for(inner), "client": client, "seq": seq}
        case ["once", client, seq, after, inner]:
            return {**_request_for(inner), "client": client, "seq": seq, "after": after}
        case ["queue_give_back", *_, traceback] if has_traceback(command):
            return {**_request_for(command[:-1]), "traceback": traceback}
        case [op, *values]:
            return {"op": op, **dict(zip(_FIELDS[op], values, strict=True))}
    raise TypeError


def _fields_for(options: list[Any]) -> dict[str, Any]:
    """The fields of a request that give a command's `options`, which are one object or none."""
    fields = {**options[0]} if options else {}
    if "ttl" in fields:
        fields["ttl"] /= 1000
    return fields


# ------------------------------------------------------------------- parts


def _key(request: dict[str, Any], field: str = "key", whose: str = "") -> str:
    key: Any = request.get(field)
    if type(key) is str and 0 < len(key) <= SHORT_KEY_LENGTH_MAX:
        return key
    name = f"{whose}`{field}`"
    _check_key_size(key, name)
    if not key:
        raise BadRequest(f"{name} must not be empty.")
    return str(key)


def _flag(request: dict[str, Any], name: str) -> bool:
    value = optional(request, name, False)
    if type(value) is not bool:
        raise BadRequest(f"`{name}` must be true or false, not {_shown(value)}.")
    return value


def _check_key_size(key: Any, name: str, bytes_max: int = KEY_BYTES_MAX) -> None:
    if type(key) is not str:
        raise BadRequest(f"{name} must be a string, not {_shown(key)}.")
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise BadRequest(f"{name} contains an unpaired surrogate.") from None
    if size > bytes_max:
        raise TooLarge(f"{name} is {size} bytes long, but the limit is {bytes_max}.")


def _shown(value: Any) -> str:
    """Describe `value` for an error message, in at most 60 characters."""
    if value is None:
        return "null or missing"
    if isinstance(value, dict | list):
        return "an object" if isinstance(value, dict) else "a list"
    text = encode(value).decode() if not isinstance(value, str) else encode_string(value[:60]).decode()
    return text if len(text) <= 60 else text[:57] + "…"


def _listed(names: list[str], word: str = "and") -> str:
    return f"{', '.join(names[:-1])} {word} {names[-1]}"


def _prepared_read(request: dict[str, Any]) -> Prepared:
    if request.get("rev") is not None:
        raise BadRequest("`rev` is not allowed on a read inside a transaction. Read past revisions separately.")
    command = prepare_read(request)
    return encode(command), command


_Checks = dict[str, Callable[[dict[str, Any], str], Any]]
_PAGING: Final[_Checks] = {
    "start": partial(_truncated_string, length_max=KEY_BYTES_MAX),
    "upto": partial(_whole_or_none, least=0),
}
_FIELDS: Final[dict[str, _Checks]] = {
    "session_open": {},
    "session_close": {"client": whole},
    "lease_grant": {"ttl": _ttl_ms},
    "lease_revoke": {"lease": whole},
    "user_add": {"name": _user_name, "hash": _token_hash, "allow": _allow},
    "user_allow": {"name": _user_name, "allow": _allow},
    "user_remove": {"name": _user_name},
    "queue_put": {
        "queue": _queue_name,
        "values": _queue_values,
        "priority": partial(whole, least=0, most=PRIORITY_MAX, default=PRIORITY),
        "delay": _wait_s,
    },
    "queue_take": {
        "queue": _queue_name,
        "lease": whole,
        "worker": _truncated_string,
        "attempts_max": _whole_or_none,
        "backoff": _wait_s,
    },
    "queue_get": {"queue": _queue_name},
    "queue_complete": {"queue": _queue_name, "number": whole, "lease": whole},
    "queue_give_back": {"queue": _queue_name, "number": whole, "lease": whole, "error": _truncated_string},
    "queue_release": {"queue": _queue_name, "lease": whole},
    "queue_retry": {"queue": _queue_name, "number": whole},
    "queue_drop": {"queue": _queue_name, "number": whole},
    "queue_clear": {"queue": _queue_name, **_PAGING},
    "queue_retry_all": {"queue": _queue_name, **_PAGING},
    "queue_promote": {"queue": _queue_name, "number": _whole_or_none, **_PAGING},
}
"""The fields of each write that `_with_listed_fields` prepares, in the order in which the command has them."""
_REPEATABLE: Final = ("delete_range", "user_add", "user_allow", "user_remove")
_REFUSED_BY: Final = {
    "if": (
        {"incr", "batch", "delete_range", *_FIELDS},
        "This operation does not support `if`. Wrap it in a txn and put the condition there.",
    ),
    "lease": (
        {"delete", "incr", "batch", "delete_range", "txn"},
        "This operation does not support `lease`. Set it on a put instead.",
    ),
    "ttl": ({"batch", "txn"}, "Set `ttl` on each put or incr, not on the whole request."),
    "keep_ttl": ({"batch", "txn"}, "Set `keep_ttl` on each put, not on the whole request."),
    "client": ({"session_open", *_REPEATABLE}, "Omit `client`: this operation is safe to retry without it."),
    "seq": ({"session_open", "session_close", *_REPEATABLE}, "Omit `seq`: this operation is safe to retry without it."),
}
"""For each field: the writes that refuse it because it would have no effect there, and the error message."""
_RESTRICTED_FIELDS: Final = frozenset(_REFUSED_BY)
_PREPARE: Final[dict[str, Callable[..., Prepared]]] = {
    "put": _put,
    "delete": _delete,
    "delete_range": _delete_range,
    "incr": _incr,
    "batch": _batch,
    "txn": _txn,
    **dict.fromkeys(_FIELDS, _with_listed_fields),
    "queue_give_back": _give_back,
}
WRITES: Final = frozenset(_PREPARE)
_IN_TXN: Final[dict[str, Callable[[dict[str, Any]], Prepared]]] = {
    **{op: _PREPARE[op] for op in NESTED_FIELDS if op not in READS},
    **dict.fromkeys(READS, _prepared_read),
}
