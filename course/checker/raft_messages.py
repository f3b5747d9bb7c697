"""The messages between Raft's nodes, as docs/course/messages.md defines them: their fields, and their meaning."""

import re
from typing import Any

Message = dict[str, Any]
Fields = dict[str, "type | Fields"]

REQUESTS: dict[str, Fields] = {
    "vote": {"term": int, "candidate": str, "last_term": int, "length": int},
    "append": {"term": int, "leader": str, "start": int, "term_before": int, "entries": list, "committed": int},
    "install": {
        "term": int,
        "leader": str,
        "snapshot": {"base": int, "base_term": int, "data": dict, "sessions": list},
    },
}
REPLIES: dict[str, Fields] = {
    "vote": {"term": int, "granted": bool},
    "append": {"term": int, "matches": bool, "length": int},
    "install": {"term": int, "matches": bool},
    "status": {"role": str, "term": int, "last": int, "commit": int},
}
NO_PRE_VOTE = (
    "The course's protocol doesn't support pre-vote: every `vote` request is a real one. See docs/course/messages.md."
)


def missing_field(message: Message, fields: Fields) -> str | None:
    """The name of the first of `fields` that `message` lacks, or has with another type."""
    for name, kind in fields.items():
        if not isinstance(message.get(name), dict if isinstance(kind, dict) else kind):
            return name
        if isinstance(kind, dict) and (inner := missing_field(message[name], kind)):
            return f"{name}.{inner}"
    return None


def is_install(request: Message) -> bool:
    """Whether a request brings a snapshot. Before version 3.4, a program may have an `install` of its own design."""
    return request.get("op") == "install" and not missing_field(request, REQUESTS["install"])


def is_raft(request: Message) -> bool:
    """Whether a request is one that the check judges."""
    return request.get("op") in ("vote", "append") or is_install(request)


def is_pre_vote(request: Message) -> bool:
    """Whether a request calls itself a pre-vote, in its `op` or in an extra field of a `vote`."""
    words = [request.get("op")]
    if words == ["vote"]:
        words = [word for field, value in request.items() if value for word in (field, value)]
    return any(re.search(r"(?i)pre.?vot|^(is_)?pre$", str(word)) for word in words)


def as_append(request: Message) -> Message:
    """An accepted `install` says as much about the logs as a heartbeat at its base. Other requests stay as they are."""
    if not is_install(request):
        return request
    base, term = request["snapshot"]["base"], request["snapshot"]["base_term"]
    return {**request, "op": "append", "start": base, "term_before": term, "entries": [], "committed": base}


def members_in(message: object) -> list[str] | None:
    """The sorted `members` of a status, a snapshot or a command. None if it has no proper ones."""
    members = message.get("members") if isinstance(message, dict) else None
    return sorted(members) if isinstance(members, list) and all(type(name) is str for name in members) else None


def configured_by(entry: Message) -> list[str] | None:
    """The members that an entry puts in force. None for all but a `configure`."""
    command = entry.get("command")
    return members_in(command) if isinstance(command, dict) and command.get("op") == "configure" else None
