"""Messages and commands in words. A wrong program may send anything, so nothing here counts on a field."""

from contextlib import suppress
from typing import Any

from course.checker.raft_messages import is_raft
from course.checker.raft_peers import reply_in_words, request_in_words
from course.checker.story import CLIENT, Message, show

LABEL_MAX = 16  # characters


def is_heartbeat(request: Message) -> bool:
    """Whether a request only says that its sender leads."""
    return request.get("op") == "heartbeat" or (request.get("op") == "append" and request.get("entries") == [])


def describe(ends: tuple[str, str], request: Message, reply: Message | None) -> dict[str, Any]:
    """A request, or with `reply` its reply. The fields stay text, because JavaScript would round large numbers."""
    sender, receiver = ends
    return {
        "sender": sender,
        "receiver": receiver,
        "op": str(request.get("op")),
        "is_reply": reply is not None,
        "is_refusal": reply is not None and not _agrees(reply),
        "is_repeatable": reply is None and may_repeat(sender, request),
        "label": _shortened(_request_label(request) if reply is None else _reply_label(reply)),
        "text": _sentence(sender, receiver, request, reply),
        "fields": [(name, show(value)) for name, value in (request if reply is None else reply).items()],
    }


def may_repeat(sender: str, request: Message) -> bool:
    """Whether the network may deliver a request twice. No program could tell a client's copy from a new write."""
    return sender != CLIENT and (request.get("op") not in ("put", "incr") or "replicate" in request)


def command_label(command: object) -> str:
    """A word for the command in an entry: the value that it writes, or its `op`."""
    if not isinstance(command, dict):
        return ""
    word = command.get("value", command.get("op"))
    return str(word)[: 2 * LABEL_MAX] if isinstance(word, str | int | float) else ""


def _agrees(reply: Message) -> bool:
    return bool(reply.get("ok") and reply.get("granted", reply.get("matches", True)))


def _sentence(sender: str, receiver: str, request: Message, reply: Message | None) -> str:
    with suppress(KeyError, TypeError, AttributeError):
        if is_raft(request) and reply is None:
            return request_in_words(receiver, request)
        if is_raft(request) and reply is not None:
            return f"{request_in_words(sender, request)} {reply_in_words(sender, request, reply)}"
    return ""  # the fields say it all


def _request_label(request: Message) -> str:
    op, entries, start = request.get("op"), request.get("entries"), request.get("start")
    if is_heartbeat(request):
        return "heartbeat"
    if op == "append" and isinstance(entries, list) and isinstance(start, int):
        return f"entry {start + 1}" if len(entries) == 1 else f"entries {start + 1}-{start + len(entries)}"
    if op in ("vote", "alive"):
        return f"{op}?"
    return f"{op} {command_label(request)}" if "value" in request else str(op)


def _reply_label(reply: Message) -> str:
    if not reply.get("ok"):
        return str(reply.get("error", "nonsense"))
    if "granted" in reply or "matches" in reply:
        return "yes" if _agrees(reply) else "no"
    if reply.get("found") is False:
        return "not found"
    return show(reply["value"]) if "value" in reply else "ok"


def _shortened(text: str) -> str:
    return text if len(text) <= LABEL_MAX else f"{text[: LABEL_MAX - 1]}…"
