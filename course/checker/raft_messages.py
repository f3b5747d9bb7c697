"""The fields and meaning of the Raft messages between nodes, as defined in docs/course/messages.md."""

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
    """Return the name of the first of `fields` that is missing from `message` or has the wrong type, or None."""
    for name, kind in fields.items():
        if not isinstance(message.get(name), dict if isinstance(kind, dict) else kind):
            return name
        if isinstance(kind, dict) and (inner := missing_field(message[name], kind)):
            return f"{name}.{inner}"
    return None


def is_install(request: Message) -> bool:
    """Return whether a request is a standard `install`. Before version 3.4, a program may define its own `install`."""
    return request.get("op") == "install" and not missing_field(request, REQUESTS["install"])


def is_raft(request: Message) -> bool:
    """Return whether a request is one of the Raft requests that the checker validates."""
    return request.get("op") in ("vote", "append") or is_install(request)


def is_pre_vote(request: Message) -> bool:
    """Return whether a request is marked as a pre-vote, either by its `op` or by an extra field in a `vote`."""
    words = [request.get("op")]
    if words == ["vote"]:
        words = [word for field, value in request.items() if value for word in (field, value)]
    return any(re.search(r"(?i)pre.?vot|^(is_)?pre$", str(word)) for word in words)


def as_append(request: Message) -> Message:
    """Convert an `install` to the equivalent `append`. Return any other request unchanged.

    An accepted `install` reveals as much about the logs as a heartbeat that starts at the snapshot's base.
    """
    if not is_install(request):
        return request
    base, term = request["snapshot"]["base"], request["snapshot"]["base_term"]
    return {**request, "op": "append", "start": base, "term_before": term, "entries": [], "committed": base}


def members_in(message: object) -> list[str] | None:
    """Return the sorted `members` of a status, snapshot or command, or None if they are missing or malformed."""
    members = message.get("members") if isinstance(message, dict) else None
    return sorted(members) if isinstance(members, list) and all(type(name) is str for name in members) else None


def configured_by(entry: Message) -> list[str] | None:
    """Return the members that a `configure` entry sets, or None for any other entry."""
    command = entry.get("command")
    return members_in(command) if isinstance(command, dict) and command.get("op") == "configure" else None
