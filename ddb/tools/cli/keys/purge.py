"""`ddb purge`: erase the earlier values of a key from every member. engine/purge.py does the work on each of them.

A leader may send its files to another member at any time. So the leader is purged first, and the command starts over
if the leader or the members have changed by the end.
"""

from __future__ import annotations

import argparse
from typing import Any, Final

from ddb.client.generated.client import Client, connect
from ddb.errors import DdbError, Forbidden
from ddb.tools.admin.cluster_status import View, ask_all_of
from ddb.tools.cli.arguments import TIMEOUT_S, Argument, command, utf8
from ddb.tools.cli.confirmation import YES, confirm
from ddb.tools.cli.console import ERROR, OK, complain, say, say_json

ROUNDS_MAX: Final = 3


@command(
    Argument("KEY", "the key", utf8),
    Argument("--end-sessions", "end the sessions that may hold an earlier value; their writes in flight may fail"),
    YES,
    examples=("ddb purge config/password",),
    timeout_s=120.0,
)
def purge(client: Client, args: argparse.Namespace) -> int:
    """Erase the earlier values of a key from all members.

    The current value stays, so overwrite or delete the key first. The history of all keys is dropped up to this key's
    last change, but other keys keep their versions. Existing backups are not changed.

    Only administrators can purge, and every member must be running. Each needs free space for a copy of its snapshot,
    and may take up to --timeout. If the command fails, run it again.
    """
    key = args.key
    if client.call({"op": "get", "key": key}, timeout_s=args.timeout if args.waits else TIMEOUT_S)["found"]:
        complain(f"The current value of {key!r} stays. If that is the secret, overwrite or delete the key first.")
    else:
        complain(f"There is no key {key!r} now. Unless you have deleted it, check its spelling; it can't be a folder.")
    complain(
        "This drops the history of all keys up to this key's last change. `ddb undo` and watches can't go back before "
        "that any more, but other keys keep their versions."
    )
    if not confirm(args, f"Erase the earlier values of {key!r} permanently?"):
        say("Nothing was changed.")
        return ERROR
    replies = _purge_all(client, args)
    names = sorted(name for name, _ in replies)
    sessions = sorted({session for _, reply in replies for session in reply["sessions"]})
    folders = [f"{folder} on {name}" for name, reply in replies for folder in reply["folders"]]
    if args.json:
        say_json({"ok": True, "key": key, "members": names, "sessions": sessions, "folders": folders})
    else:
        say(f"purged {', '.join(names)}")
    if sessions:
        complain(
            f"Not erased: the stored replies of open sessions ({', '.join(map(str, sessions))}). They come from "
            "transactions that read this key, or from failed conditions on any key, so they may hold an earlier value. "
            "To erase them too, purge again with --end-sessions."
        )
    if folders:
        complain(f"Not erased: the old data in {', '.join(folders)}. Delete it if you no longer need it.")
    return OK


def _purge_all(client: Client, args: argparse.Namespace) -> list[tuple[str, dict[str, Any]]]:
    """Purge each member, and return their names and replies. Raises a DdbError that names those that failed."""
    views = ask_all_of(client, discover=args.discover)
    for _ in range(ROUNDS_MAX):
        before = _leadership(views)
        # A member that is receiving its first snapshot doesn't list any members yet, but the leader lists it.
        ids = {id for _, listed in before for id in listed}
        members = [view for view in views if view.id in ids or view.status is None or view.status.get("members")]
        outcomes = [(view.name, _purge_one(view, args)) for view in sorted(members, key=lambda view: not view.leads)]
        views = ask_all_of(client, discover=args.discover)
        if is_settled := bool(before) and before == _leadership(views):
            break
    failures = [f"{name} was not purged: {why}" for name, why in outcomes if isinstance(why, str)]
    if failures or not is_settled:
        reason = " ".join(failures) or "The leader or the members kept changing."
        raise DdbError(f"The purge is incomplete. {reason} Run it again when that is fixed.")
    return [(name, reply) for name, reply in outcomes if isinstance(reply, dict)]


def _leadership(views: list[View]) -> list[tuple[int, set[str]]]:
    """The term and the members of each leader."""
    statuses = [view.status for view in views if view.status and view.leads]
    return [(status["term"], {member["id"] for member in status["members"]}) for status in statuses]


def _purge_one(view: View, args: argparse.Namespace) -> dict[str, Any] | str:
    """The member's reply, or why it has failed."""
    if view.status is None:
        return view.error.message if view.error else "Add its address to --server, or omit --no-discover."
    try:
        with connect(view.address, timeout_s=args.timeout, discover=False, unreachable_s=0) as member:
            request = {"op": "purge", "key": args.key, "end_sessions": args.end_sessions}
            return member.call({**request, "timeout": min(args.timeout, 3600)})
    except Forbidden:
        raise
    except DdbError as error:
        return error.message
