"""Refuses a write with a field that looks like a condition or a branch, but that ddb does not know, such as `cas`.

The server ignores unknown fields (docs/protocol.md). If it ignored these, a write that was meant to be conditional
would be done unconditionally. The list below has misspellings of ddb's own words, and the words that etcd, Consul,
Redis, ZooKeeper, DynamoDB and HTTP use.

Only requests are checked, never entries of the log. So this list may grow without a new feature level.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from ddb.errors import BadRequest

NAME_MAX: Final = 60  # a field name of more characters than this is not examined

_WORDS: Final = re.compile(
    r"""(?P<if>
        iff?|ifs|fi|if(not?|none|un)?(match|exist|absent|present|missing|modified|rev|ver|val|eq|ne$|index).*
        |(pre)?cond(ition.*|s)?|compare.*|comparisons?|cmp|cas|casindex|checks?|guards?|when|where|unless|onlyif.*
        |expect(ed)?(rev.*|ver.*|val.*|index)?|(prev|previous|old)(value|val|index|exists?|rev|revision|version)
        |(mod|create|resource)?(rev|revision|version)|modifyindex|etag|match
        |(not|must|mustnot)?exists?|absent|createonly|nx|xx|acquire|release
    )|(?P<then>then|thn|thne|tehn|(on)?success)
    |(?P<else>else|els|esle|elif|elseif|orelse|otherwise|(on)?fail(ure)?)""",
    re.VERBOSE,
)
_BEGINS_WITH_IF: Final = re.compile(r"[Ii]f[-_A-Z]|IF[-_]")
_NO_LETTER: Final = re.compile(r"[\W_]+")
_LISTS: Final = {"txn": ("then", "else"), "batch": ("ops",)}  # the fields that hold an op's nested operations
_ADVICE: Final = {
    "if": 'Put conditions in the top-level field `if`, as in "if":{"key":"a","rev":12}',
    "then": "To run operations when the conditions hold, use `then` in a txn",
    "else": "To run operations when a condition fails, use `else` in a txn",
}


def ddb_word(name: str) -> str | None:
    """Which of `if`, `then` and `else` the field `name` means, if any. Letter case and punctuation don't count."""
    if len(name) > NAME_MAX:
        return None
    if _BEGINS_WITH_IF.match(name):
        return "if"
    matched = _WORDS.fullmatch(_NO_LETTER.sub("", name).lower())
    return matched.lastgroup if matched else None


def _is_condition(value: Any) -> bool:
    """Whether `value` looks like one of ddb's conditions, such as `{"key":"a","rev":12}`, or like a list of them."""
    first = value[0] if type(value) is list and value else value
    if type(first) is not dict or not first.keys() <= {"key", "op", "exists", "rev", "version"}:
        return False
    has_number = type(first.get("rev")) is int or ("key" in first and type(first.get("version")) is int)
    return has_number or type(first.get("exists")) is bool


def refuse_restraint(op: str, name: str, value: Any) -> None:
    """Raise BadRequest if the unknown field or HTTP parameter `name` asks the write `op` to do less than it would, as
    `"dry_run":true` does."""
    word = _NO_LETTER.sub("", name[:NAME_MAX]).lower()
    is_off = value in (False, "false", "0")
    if word == "dryrun" and not is_off:
        advice = "There is no dry run for writes; read the keys first instead"
    elif word in ("overwrite", "replace") and is_off:
        advice = 'To avoid overwriting a value, use "if":{"exists":false} or the header If-None-Match: *'
    elif (op, word) == ("delete_range", "limit"):
        advice = "To delete fewer keys, narrow the range with `end`"
    else:
        return
    raise BadRequest(f"`{name}` is not supported in this {op}, so nothing was done. {advice}.")


def refuse_foreign(write: dict[str, Any], names: Iterable[str]) -> None:
    """Raise BadRequest if one of the fields `names` of `write` means a condition or a branch, and would be ignored."""
    op = write["op"]
    # A `value` may look like anything. A write that can't take an `if` is refused later, with better advice.
    own = ("if", "value", *_LISTS.get(op, ()))
    if "created" in write:
        # The client puts back a whole item that a scan returned. Its `rev` and `version` are then not conditions.
        own += ("rev", "version")
    for name in sorted(names):
        if name in own or write[name] is None:
            continue
        refuse_restraint(op, name, write[name])
        word = "then" if (op, name) == ("txn", "ops") else ddb_word(name)
        if word is None and _is_condition(write[name]):
            word = "if"
        if word is not None:
            raise BadRequest(f"`{name}` is not supported in this {op}, so nothing was done. {_ADVICE[word]}.")
