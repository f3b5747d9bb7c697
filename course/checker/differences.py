"""Describes how a JSON value differs from the expected one."""

from collections.abc import Collection
from difflib import get_close_matches
from itertools import zip_longest
from typing import Any

from course.checker.raft_messages import REPLIES, REQUESTS, is_raft
from course.checker.story import SHOWN_MAX, Message, show

KINDS = {
    bool: "true or false",
    int: "an integer",
    float: "a float",
    str: "a string",
    list: "a list",
    dict: "an object",
}


def difference(expected: Any, actual: Any, path: str = "", allows_more: bool = False) -> str:
    """Describe the first difference, or return "" if there is none.

    A type in `expected` matches any value of that type. The outermost object may have extra fields. With `allows_more`,
    nested objects may have them too.
    """
    place = f"`{path}`" if path else "It"
    if isinstance(expected, type):
        return "" if isinstance(actual, expected) else f"{place} should be {KINDS[expected]}, but is {_typed(actual)}."
    if isinstance(expected, dict):
        return difference(dict, actual, path) or _of_objects(expected, actual, path, allows_more)
    if isinstance(expected, list):
        return difference(list, actual, path) or _of_lists(expected, actual, path, allows_more)
    if expected == actual:
        return ""
    if type(expected) is not type(actual):
        return f"{place} should be {show(expected)}, but is {_typed(actual)}."
    if isinstance(expected, str) and len(show(expected)) > SHOWN_MAX:  # `show` might omit the part that differs
        start = [one == other for one, other in zip_longest(expected, actual)].index(False)
        place, expected, actual = f"Starting at character {start + 1}, {place}", expected[start:], actual[start:]
    return f"{place} should be {show(expected)}, but is {show(actual)}."


def _of_objects(expected: Message, actual: Message, path: str, allows_more: bool) -> str:
    prefix, others = path and f"{path}.", [name for name in actual if name not in expected]
    for name, value in expected.items():
        if name not in actual:
            similar = most_similar(name, others)
            return f"`{prefix}{name}` is missing." + (similar and f" Is `{similar}` a misspelling of it?")
        if found := difference(value, actual[name], prefix + name, allows_more):
            return found
    return f"`{prefix}{others[0]}` should not be there." if others and path and not allows_more else ""


def _of_lists(expected: list[Any], actual: list[Any], path: str, allows_more: bool) -> str:
    for index, (one, other) in enumerate(zip(expected, actual, strict=False)):
        if found := difference(one, other, f"{path}[{index}]", allows_more):
            return found
    if len(actual) < len(expected):
        return f"`{path}[{len(actual)}]` is missing. It should be {show(expected[len(actual)])}."
    if len(actual) > len(expected):
        return f"`{path}[{len(expected)}]` should not be there. It is {show(actual[len(expected)])}."
    return ""


def _typed(value: object) -> str:
    return show(value) if value is None or isinstance(value, bool) else f"{KINDS[type(value)]}: {show(value)}"


def most_similar(name: str, others: Collection[str]) -> str:
    """Return the string in `others` that most closely resembles `name`, or "" if none is close."""
    by_lower_case = {other.lower(): other for other in others}
    return "".join(by_lower_case[match] for match in get_close_matches(name.lower(), by_lower_case, 1, cutoff=0.72))


def flaw_in_list(message: Message, field: str, inner: str, kind: type = str) -> str:
    """Check that `field` is a list of objects whose `inner` field has the type `kind`. Return the error, or ""."""
    if flaw := difference({field: list}, message):
        return flaw
    return difference([{inner: kind}] * len(message[field]), message[field], field, allows_more=True)


def flaw_in_request(request: Message) -> str:
    """Describe why a Raft request is malformed. Return "" for a valid one, or for any other request."""
    if not is_raft(request):
        meant = [op for op, fields in REQUESTS.items() if not difference(fields, request, allows_more=True)]
        return difference({"op": meant[0]}, request) if meant else ""
    flaw = difference(REQUESTS[request["op"]], request, allows_more=True)
    return flaw or (flaw_in_list(request, "entries", "term", int) if request["op"] == "append" else "")


def flaw_in_reply(request: Message, reply: Any) -> str:
    """Describe why the reply to a request is malformed. Return "" for a valid reply."""
    if reply is None:
        return "It is `null`, which is Python's `None`. Is a method missing a `return`?"
    if flaw := difference({"ok": bool}, reply):
        return flaw
    if not reply["ok"] and ("granted" in reply or "matches" in reply):
        return "`ok` should be true, even when the node denies a vote or rejects entries."
    if not reply["ok"]:
        return difference({"error": str}, reply)
    return difference(REPLIES[request["op"]], reply) if is_raft(request) and "term" in request else ""
