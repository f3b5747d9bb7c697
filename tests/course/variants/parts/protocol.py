"""The members of the cluster, and the messages of docs/course/messages.md."""

import json
import os

NAMES = [f"n{number}" for number in range(1, int(os.environ.get("COURSE_NODES", 3)) + 1)]
MAJORITY = len(NAMES) // 2 + 1

REGISTRY_FIELDS = {"nodes": {}, "register": {"name": str, "address": str}}
NODE_FIELDS = {
    "get": {"key": str},
    "put": {"key": str, "value": object},
    "incr": {"key": str},
    "session_open": {},
    "status": {},
    "vote": {"term": int, "candidate": str, "last_term": int, "length": int},
    "append": {"term": int, "leader": str, "start": int, "term_before": int, "entries": list, "committed": int},
}


def failure(error, message):
    return {"ok": False, "error": error, "message": message}


NO_LEADER = failure("no_leader", "This node knows no leader, so nothing was done.")
NOT_LEADER = failure("not_leader", "This node does not lead, so nothing was done.")
TIMEOUT = failure("timeout", "The outcome is unknown.")


def encode(message):
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def decode(line):
    """Return the JSON object in a line, or None."""
    try:
        message = json.loads(line)
    except ValueError, RecursionError:
        return None
    return message if isinstance(message, dict) else None


def is_ok(reply):
    return reply is not None and reply.get("ok") is True


def refuse(request, fields):
    """Return the error for a malformed request, or None."""
    if request is None or not isinstance(request.get("op"), str) or request["op"] not in fields:
        return failure("bad_request", f"Send a JSON object whose `op` is one of: {', '.join(fields)}.")
    for name, kind in fields[request["op"]].items():
        if name not in request or kind not in (object, type(request[name])):
            return failure("bad_request", f"`{name}` is missing or of the wrong type.")
    if request["op"] in ("put", "incr") and "client" in request:
        client, seq = request["client"], request.get("seq")
        if type(client) is not int or type(seq) is not int or seq < 1:
            return failure("bad_request", "`client` must be a number, and `seq` a number from 1 on.")
    return None


def refuse_to_forward(request, leader, addresses):
    """Return the error of a follower that can't pass a request on, or None."""
    if "forward" in request:
        return NOT_LEADER
    return None if leader in addresses else NO_LEADER


def status(node, addresses):
    return {
        "ok": True,
        "node": node.name,
        "role": "leader" if node.leader == node.name else "follower",
        "term": node.term,
        "leader": {"name": node.leader, "address": addresses.get(node.leader)} if node.leader else None,
        "log": {"last": len(node.log), "commit": node.committed},
    }


def vote_request(node):
    last_term, length = node.log.position()
    return {"op": "vote", "term": node.term, "candidate": node.name, "last_term": last_term, "length": length}


def append_request(node, start, entries_max):
    return {
        "op": "append",
        "term": node.term,
        "leader": node.name,
        "start": start,
        "term_before": node.log.term_at(start),
        "entries": node.log.entries[start : start + entries_max],
        "committed": node.committed,
    }


def addresses_in(reply):
    return {node["name"]: node["address"] for node in reply["nodes"]}


def host_and_port(address):
    host, _, port = address.rpartition(":")
    return host, int(port)
