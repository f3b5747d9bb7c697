"""Guards: inside the block of a lock, each write has the condition that the lock's key still exists.

A holder may be frozen for longer than its lease lasts. Only the cluster can tell whether its next write comes too late
(Kleppmann, "How to do distributed locking", 2016). So `guarded` adds the condition to a request, and `unguarded` turns
the reply into what the original request would have got, or into LockLost.

A write's own conditions keep their meaning. If one of them tests a lock's key, the write gets no guard for that lock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from ddb.client.runtime.blocks import Holds
from ddb.errors import BadRequest, LockLost
from ddb.protocol.commands import NESTED_FIELDS
from ddb.protocol.grammar import READS

Request = Mapping[str, Any]
_WRAPPED: Final = {op: NESTED_FIELDS[op] for op in ("put", "delete", "delete_range", "incr", "queue_put")}
"""The writes that can become the only operation of a txn, each with the fields that it keeps there."""
_UNGUARDABLE: Final = ("queue_retry", "queue_retry_all", "queue_promote", "queue_drop", "queue_clear")


def require(holds: Holds) -> None:
    """Raise LockLost if one of `holds` may have been lost."""
    for hold, title in holds.items():
        if hold.lost:
            hold.refuse(is_lost=True)
            raise LockLost(f"The {title} was lost; another client may now hold it.")


def require_open(buffered: Holds, holds: Holds) -> None:
    """Raise BadRequest if writes were `buffered` under a lock that is no longer among the caller's `holds`. They could
    overwrite those of its next holder."""
    for hold, title in buffered.items():
        if hold not in holds:
            raise BadRequest(
                f"A write was buffered under the {title}, but would be sent after its release, so nothing was sent. "
                "Write with the client itself, or hold the lock around the whole pipeline or `take`."
            )


class Guarded(dict[str, Any]):
    """The `original` write with the conditions of `holds`. If it `has_own` conditions too, its `else` ends with a read
    of each lock's key."""

    __slots__ = ("has_own", "holds", "original")
    original: Request
    holds: Holds
    has_own: bool

    @property
    def is_brief(self) -> bool:
        """Whether its reply is short as long as the locks are held."""
        return not self.has_own and self.original["op"] not in ("txn", "batch")


def guarded[R: Request](request: R, holds: Holds) -> R | Guarded:
    """Return `request` with the guards of `holds` if it is a write. If it can't carry them, `require` the holds."""
    op = request.get("op")
    own = _listed(request.get("if"))
    if own:
        tested = [condition.get("key") for condition in own if isinstance(condition, dict)]
        holds = {hold: title for hold, title in holds.items() if hold.key not in tested}
    if not holds or not isinstance(op, str):
        return request
    guards = [{"key": hold.key, "exists": True} for hold in holds]
    if op in ("put", "delete") and not own:  # the usual case needs no txn
        sent = Guarded(request)
        sent["if"] = guards
    elif op in _UNGUARDABLE or (op == "txn" and _has_writes(request.get("else"))):  # a false guard would run `else`
        require(holds)
        return request
    elif op in _WRAPPED or op == "batch" or (op == "txn" and _has_writes(request.get("then"))):
        sent = _as_txn(request, own)
        sent["if"] = [*guards, *sent["if"]]
        if own:
            sent["else"] += [{"op": "get", "key": hold.key} for hold in holds]
    else:
        return request
    sent.original, sent.holds, sent.has_own = request, holds, bool(own)
    return sent


def _as_txn(request: Request, own: list[Any]) -> Guarded:
    """Build the txn that does what the write `request` with the conditions `own` does."""
    txn = Guarded(request, op="txn")
    if request["op"] == "batch":
        txn["then"] = txn.pop("ops", None)
    elif request["op"] in _WRAPPED:
        write = {name: txn.pop(name) for name in _WRAPPED[request["op"]] if name in request and name != "op"}
        txn["then"] = [{"op": request["op"], **write}]
        if own:
            own = [_about(write.get("key"), condition) for condition in own]
            txn["else"] = [{"op": "get", "key": write.get("key")}]
    txn["if"], txn["else"] = own, _listed(txn.get("else"))
    return txn


def unguarded(sent: Request, reply: dict[str, Any], is_repeated: bool = False) -> dict[str, Any] | LockLost:
    """Return the reply to the original of `sent`, or the error if a guard has failed. `is_repeated` says that the write
    may have been sent before."""
    if not isinstance(sent, Guarded):
        return reply
    op = sent.original["op"]
    if sent["op"] != "txn":
        return reply if reply["applied"] else _refusal(sent.holds, is_repeated)
    results: list[dict[str, Any]] = reply["results"]
    if not reply["succeeded"]:
        results, keys = results[: -len(sent.holds)], results[-len(sent.holds) :]
        if not sent.has_own:
            return _refusal(sent.holds, is_repeated)
        if lost := {hold: title for (hold, title), key in zip(sent.holds.items(), keys) if not key["found"]}:
            return _refusal(lost, is_repeated)
    if op == "txn":
        return {**reply, "results": results}
    if op == "batch":
        return {"ok": True, "rev": reply["rev"]}
    (result,) = results
    if reply["succeeded"]:
        return result | ({"applied": True} if sent.has_own else {"more": False} if op == "delete_range" else {})
    current = {"found": result["found"], "value": result.get("value"), "rev": result["rev"] if result["found"] else 0}
    return {"ok": True, "applied": False, **({"deleted": 0} if op == "delete" else {}), **current}


def _refusal(suspects: Holds, is_repeated: bool) -> LockLost:
    """The error for a write that was refused because at least one of the `suspects` is lost."""
    lost = {hold: title for hold, title in suspects.items() if hold.lost or len(suspects) == 1}
    for hold in lost or suspects:
        hold.refuse(is_lost=bool(lost))
    error = LockLost(f"The write was refused because the {' or the '.join((lost or suspects).values())} was lost.")
    error.definite = not is_repeated
    return error


def _listed(parts: Any) -> list[Any]:
    return [] if parts is None else list(parts) if isinstance(parts, list | tuple) else [parts]


def _has_writes(operations: Sequence[Any] | None) -> bool:
    return not all(isinstance(one, dict) and one.get("op") in tuple(READS) for one in _listed(operations))


def _about(key: object, condition: Any) -> Any:
    """The `condition` of a write to `key`. In a txn, it must name the key that it is about."""
    if isinstance(condition, dict) and all(condition.get(name) is None for name in ("key", "prefix", "start", "end")):
        return {**condition, "key": key}
    return condition
