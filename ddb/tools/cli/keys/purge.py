"""`ddb purge`: erase the earlier values of keys from every member. engine/purge.py does the work on each of them.

A leader may send its files to another member at any time. So the leader is purged first, and the command starts over
if the leader or the members have changed by the end.

Invariant: the command succeeds only if each member has confirmed, with its id, that no earlier value is left.
"""

from __future__ import annotations

import argparse
import re
from typing import Any, Final

from ddb.client.generated.client import Client, connect
from ddb.errors import DdbError, Forbidden
from ddb.protocol.queue_keys import WITH_VALUE, parse
from ddb.protocol.recipe_lines import ROOT
from ddb.state.history import key_range
from ddb.tools.admin.cluster_status import View, ask_all_of
from ddb.tools.cli.arguments import TIMEOUT_S, Argument, command, utf8
from ddb.tools.cli.confirmation import YES, confirm
from ddb.tools.cli.console import ERROR, NOT_FOUND, OK, UsageError, complain, say, show

ROUNDS_MAX: Final = 3
BALANCER_TRIES: Final = 10
NAMED_MAX: Final = 5
OBJECTS: Final = f"{ROOT}object/"

Reply = dict[str, Any]


@command(
    Argument("[KEY]", "the key", utf8),
    Argument("--prefix PREFIX", "purge all keys with this prefix instead", utf8),
    YES,
    examples=("ddb purge config/password", "ddb purge --prefix tenant/9/"),
    timeout_s=120.0,
    exit_codes="3 if no member knew the key",
)
def purge(client: Client, args: argparse.Namespace) -> int:
    """Erase the earlier values of a key from all members.

    The current value stays, so overwrite or delete the key first. The history of all keys is dropped up to this key's
    last change, but other keys keep their versions. Sessions that store a value end. Existing backups are not changed.

    Only administrators can purge, and every member must be running. Each needs free space for a copy of its snapshot,
    and may take up to --timeout. If the command fails, run it again.
    """
    if (args.key is None) == (args.prefix is None):
        raise UsageError("Specify either a KEY or --prefix.")
    which = {"key": args.key} if args.prefix is None else {"prefix": args.prefix}
    name = repr(args.key) if args.prefix is None else f"the keys under {args.prefix!r}"
    request = {"op": "scan", **key_range(which), "keys_only": True, "limit": NAMED_MAX}
    now = client.call(request, timeout_s=args.timeout if args.waits else TIMEOUT_S)
    if staying := ", ".join(repr(item["key"]) for item in now["items"]) + " and more" * now["more"]:
        complain(f"The current value of {staying} stays. If that is the secret, overwrite or delete it first.")
    complain(
        f"This drops the history of all keys up to the last change of {name}. Watches can't go back before that any "
        "more, but other keys keep their versions, from which `ddb undo --prefix` works."
    )
    if not confirm(args, f"Erase the earlier values of {name} permanently?"):
        say("Nothing was changed.")
        return ERROR
    replies, is_found = _purge_all(client, args, which)
    if left := [*_other_files(replies), *_moved_item(client, args.key or ""), *_stored_calls(client, args)]:
        raise DdbError(f"The purge is incomplete. {' '.join(left)}")
    names = sorted(name for name, _ in replies)
    if args.json or is_found:
        show(args, {"ok": True, **which, "found": is_found, "members": names}, f"purged {', '.join(names)}")
    if not is_found:
        complain(
            f"No member knew {name}, so check the spelling; for a folder, use --prefix. If the name is right, its "
            "earlier values are gone from all members."
        )
    return OK if is_found else NOT_FOUND


def _other_files(replies: list[tuple[str, Reply]]) -> list[str]:
    paths = ", ".join(f"{path} on {name}" for name, reply in replies for path in reply["folders"])
    return [f"ddb doesn't erase {paths}, which may hold earlier values. Delete or move that."] if paths else []


def _moved_item(client: Client, key: str) -> list[str]:
    """An item gets another key when it fails or is delayed, so its value may still be in the queue."""
    item = parse(key)
    others = [item.within(folder) for folder in WITH_VALUE if folder != item.folder] if item else []
    found = [other for other in others if client.call({"op": "get", "key": other})["found"]]
    return [f"The item is still in its queue, as {other!r}. Use `ddb queue drop`, and purge again." for other in found]


def _stored_calls(client: Client, args: argparse.Namespace) -> list[str]:
    """A replicated object keeps its calls in keys, so they show its earlier states."""
    if one := re.match(f"{OBJECTS}[^/]+/", args.key or args.prefix):
        prefix = one[0]
    elif args.prefix and (OBJECTS.startswith(args.prefix) or args.prefix.startswith(OBJECTS)):
        prefix = max(args.prefix, OBJECTS)
    else:
        return []
    keys = (item.key for item in client.scan_all(prefix, keys_only=True))
    logs = sorted({log[0] for key in keys if (log := re.match(f"{OBJECTS}[^/]+/log/", key))})
    advice = "Stop that object's writers, call `obj.reset(obj.read())`, and purge again."
    return [f"The calls in {log!r} may hold earlier values. {advice}" for log in logs]


def _purge_all(client: Client, args: argparse.Namespace, which: Reply) -> tuple[list[tuple[str, Reply]], bool]:
    """Purge each member. Returns their names and replies, and whether any knew one of the keys. Raises a DdbError that
    names those that failed."""
    views = ask_all_of(client, discover=args.discover)
    is_found = False
    for _ in range(ROUNDS_MAX):
        before = _leadership(views)
        # A member that is receiving its first snapshot doesn't list any members yet, but the leader lists it.
        ids = {id for _, listed in before for id in listed}
        members = [view for view in views if view.id in ids or view.status is None or view.status.get("members")]
        members.sort(key=lambda view: not view.leads)
        outcomes = [(view.name, _purge_one(view, args, which)) for view in members]
        replies = [(name, reply) for name, reply in outcomes if isinstance(reply, dict)]
        is_found = is_found or any(reply["found"] for _, reply in replies)
        views = ask_all_of(client, discover=args.discover)
        if is_settled := bool(before) and before == _leadership(views):
            break
    failures = [f"{name} was not purged: {why}" for name, why in outcomes if isinstance(why, str)]
    if failures or not is_settled:
        reason = " ".join(failures) or "The leader or the members kept changing."
        raise DdbError(f"The purge is incomplete. {reason} Run it again when that is fixed.")
    return replies, is_found


def _leadership(views: list[View]) -> list[tuple[int, set[str]]]:
    """The term and the members of each leader."""
    statuses = [view.status for view in views if view.status and view.leads]
    return [(status["term"], {member["id"] for member in status["members"]}) for status in statuses]


def _purge_one(view: View, args: argparse.Namespace, which: Reply) -> Reply | str:
    """The member's reply, or why it has failed."""
    if view.status is None:
        return view.error.message if view.error else "Add its address to --server, or omit --no-discover."
    # The address at which the member has answered may be that of a load balancer, and lead to another one next time.
    for address in (view.address, view.own_address, *[view.address] * BALANCER_TRIES):
        with connect(address, timeout_s=args.timeout, discover=False, unreachable_s=0) as member:
            is_reached = False
            try:
                if is_reached := member.status(timeout_s=TIMEOUT_S)["id"] == view.id:
                    reply = member.call({"op": "purge", **which, "timeout": min(args.timeout, 3600)})
                    if "id" not in reply:
                        return "Its release leaves values in sessions. Upgrade it."
                    if reply["id"] == view.id:
                        return reply
            except Forbidden:
                raise
            except DdbError as error:
                if is_reached or address == view.address:
                    return error.message
    return f"{view.address} leads to other nodes. Pass each member's own address to --server."
