"""`ddb user` manages the users of a secured cluster, and `ddb secure` makes their credentials mandatory."""

from __future__ import annotations

import argparse
import os
import re
from pathlib import Path
from typing import Any, Final

from ddb.client.generated.client import Client
from ddb.client.transport.servers import OF_REGISTRY, VARIABLE
from ddb.errors import DdbError
from ddb.protocol.commands import PREFIXES_MAX
from ddb.protocol.recipe_lines import ROOT
from ddb.security.credentials import Credentials, hash_token, new_token
from ddb.security.grants import enforceable, in_force
from ddb.state.rights import Rights
from ddb.tools.cli.arguments import Action, Argument, command, options_of, servers_in, utf8
from ddb.tools.cli.console import (
    OK,
    WHO_STOPS,
    UsageError,
    complain,
    is_utf8,
    one_key,
    say,
    say_json,
    say_who_stops,
    show,
    show_table,
)
from ddb.tools.cli.streams import is_stream

RIGHTS: Final = {"r": "r", "rw": "rw", "none": ""}


def _right(text: str) -> tuple[str, str]:
    """Parse a value of --allow, like `jobs/:rw`, into the prefix and the right."""
    prefix, colon, right = text.rpartition(":")
    if not colon or right not in RIGHTS or not is_utf8(prefix) or re.search(":(r|rw|none)[, ]", prefix):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not PREFIX:r, PREFIX:rw or PREFIX:none; repeat --allow for several"
        )
    if not prefix:
        raise argparse.ArgumentTypeError(f"{text!r} has an empty prefix; if you mean all keys, use --all-keys {right}")
    return prefix, RIGHTS[right]


_GRANTS: Final = (
    Argument("--allow PREFIX:RIGHT …", "grant r, rw or none on a prefix (repeatable)", _right),
    Argument("--all-keys r|rw|none", "the same for all keys"),
    Argument("--admin", "grant full administrator access"),
    Argument("--metrics", "grant read access to metrics"),
)
_NEEDS_ADMIN: Final = (
    "Requires administrator credentials. Alternatively, on a node's host, pass --server DIR/ddb.sock, where DIR is "
    "the node's data directory."
)
_ACTIONS: Final = (
    Action(
        "add",
        "NAME",
        """Create a user and write its credentials file.

        Only you can read the file. See docs/security.md for how to use it.
        """,
        (
            *_GRANTS,
            Argument("--like USER", "copy the rights of USER, for example to rotate a token", utf8),
            Argument("--file FILE", "where to write the credentials (default: NAME.ddb)", Path),
        ),
        note=_NEEDS_ADMIN,
    ),
    Action(
        "allow",
        "NAME",
        """Change a user's rights on the specified prefixes.

        Rights only add up. `none` also removes the rights on longer prefixes. Revocation takes effect immediately, even
        for open watches. Affected locks and queue items are lost when their leases expire.
        """,
        _GRANTS,
        note=f"{_NEEDS_ADMIN}\n\n{WHO_STOPS}",
    ),
    Action("remove", "NAME", "Remove a user, revoking its rights immediately.", note=f"{_NEEDS_ADMIN}\n\n{WHO_STOPS}"),
    Action("list", "", "List users and their rights.", note=_NEEDS_ADMIN),
)


@command(
    Argument("add|allow|remove|list", "the action"),
    Argument("[NAME]", "the user's name", utf8),
    *options_of(_ACTIONS),
    actions=_ACTIONS,
    examples=(
        "ddb user add app --allow jobs/:rw --allow config/:r",
        "ddb user add app2 --like app",
        "ddb user add ada --admin",
        "ddb user add prometheus --metrics",
        "ddb user allow app --allow config/:none",
        "ddb user remove app",
        "ddb user list",
    ),
    note=f"{_NEEDS_ADMIN}\n\n{WHO_STOPS}",
)
def user(client: Client, args: argparse.Namespace) -> int:
    """Manage users and their rights in a secured cluster."""
    action = args.choice
    grants = [*args.allow, *([("", RIGHTS[args.all_keys])] if args.all_keys else [])]
    allow = {"": "admin"} if args.admin else dict(grants) | ({"": "metrics"} if args.metrics else {})
    if (args.name is None) != (action == "list"):
        raise UsageError(f"`ddb user {action}` {'does not accept' if action == 'list' else 'requires'} a user name.")
    if args.admin and (args.metrics or grants):
        raise UsageError("--admin already grants all rights, so it can't be combined with other rights.")
    if args.metrics and args.all_keys:
        raise UsageError("--metrics can't be combined with --all-keys. Use --allow, such as --allow ddb/queue/:r.")
    if twice := [prefix for prefix, right in grants if allow[prefix] != right]:
        raise UsageError(f"--allow gives {twice[0]!r} two different rights. Keep one.")
    if args.like is not None:
        if action != "add":
            raise UsageError(f"`ddb user {action}` does not accept --like.")
        if allow:
            raise UsageError("--like copies all rights. Use it alone, and then change them with `ddb user allow`.")
        return _add(client, args, _rights_of(client, args.like))
    if bool(allow) != (action in ("add", "allow")):
        verb = "does not accept" if allow else "requires"
        raise UsageError(f"`ddb user {action}` {verb} --allow, --all-keys, --admin or --metrics.")
    if args.file is not None and action != "add":
        raise UsageError(f"`ddb user {action}` does not accept --file.")
    if action == "list":
        return _list(client, args)
    if action == "add":
        return _add(client, args, allow)
    users = client.call({"op": "user_list"})["users"]
    before = Rights(next((user["allow"] for user in users if user["name"] == args.name), {}))
    if not args.admin and [user["name"] for user in users if user["allow"].get("") == "admin"] == [args.name]:
        raise UsageError(f"{args.name} is the only administrator. Add another first: `ddb user add NAME --admin`.")
    if action == "remove":
        reply = client.call({"op": "user_remove", "name": args.name})
        show(args, reply, f"{args.name} was removed at revision {reply['rev']}")
    else:
        changes = enforceable(before.by_prefix, allow)  # a node of 5.9.0 doesn't check this itself
        reply = client.call({"op": "user_allow", "name": args.name, "allow": changes})
        show(args, reply, f"{args.name} may use: {_shown(reply['allow'])}")
    after = Rights(reply.get("allow", {}))
    if not after.is_admin and any(not prefix.startswith(before.readable) for prefix in after.readable):
        complain(f"{args.name} can also read earlier values of the new keys. To erase those, see `ddb purge --help`.")
    taken = [prefix for prefix in before.writable if not prefix.startswith(after.writable)]
    if any(prefix.startswith(ROOT) or ROOT.startswith(prefix) for prefix in taken):
        say_who_stops(args)
    return OK


def _rights_of(client: Client, name: str) -> dict[str, str]:
    for user in client.call({"op": "user_list"})["users"]:
        if user["name"] == name:
            return in_force(user["allow"])
    raise UsageError(f"There is no user {name!r} to copy the rights from. See `ddb user list`.")


def _add(client: Client, args: argparse.Namespace, allow: dict[str, str]) -> int:
    """Add a user. The credentials file is written first, so that a failure can't leave a user whose token is lost."""
    rights = list(enforceable({}, allow).items())
    path = args.file or Path(f"{args.name}.ddb")
    if args.file is None and path.name != f"{args.name}.ddb":
        raise UsageError(f"{args.name!r} can't be used as a file name. Add --file FILE.")
    if is_stream(path):
        raise UsageError(f"{path} is not a regular file. Choose a new file with --file.")
    authority = client.call({"op": "authority"})["authority"]
    registry = [server for server in servers_in(os.environ.get(VARIABLE)).split(",") if server.startswith(OF_REGISTRY)]
    credentials = Credentials([*(member.address for member in client.members()), *registry], authority, new_token())
    try:
        credentials.save(path)
    except FileExistsError:
        reason = "It may hold the only copy of a token, so choose another file with --file."
        if any(user["name"] == args.name for user in client.call({"op": "user_list"})["users"]):
            reason = f"So does the user {args.name}. Keep the file. To change rights, see `ddb user allow --help`."
        raise UsageError(f"{path} already exists. {reason}") from None
    # Over time, the user in --like may have got more rights than one request can grant.
    first, *rest = (dict(rights[at : at + PREFIXES_MAX]) for at in range(0, len(rights) or 1, PREFIXES_MAX))
    request = {"op": "user_add", "name": args.name, "hash": hash_token(credentials.token), "allow": first}
    try:
        reply = client.call(request)
    except DdbError as error:
        if error.definite:
            path.unlink()
        raise
    for more in rest:
        client.call({"op": "user_allow", "name": args.name, "allow": more})
    show(args, {**reply, "file": str(path)}, f"saved the credentials of {args.name} to {path}")
    if args.like is not None and not args.json:
        say(f"{args.name} may use: {_shown(allow)}")
    return OK


def _list(client: Client, args: argparse.Namespace) -> int:
    reply = client.call({"op": "user_list"})
    if args.json:
        say_json(reply)
        return OK
    rows = [[user["name"], _shown(user["allow"])] for user in reply["users"]]
    show_table(["USER", "MAY USE"], rows) if rows else say("There are no users.")
    return OK


def _shown(allow: dict[str, Any]) -> str:
    if allow.get("") == "admin":
        return "everything (administrator)"
    shown = [
        f"{one_key(prefix)}:{right}" if prefix else right if right == "metrics" else f"all keys ({right})"
        for prefix, right in sorted(in_force(allow).items())
    ]
    return ", ".join(shown) or "nothing"


@command(examples=("ddb secure",))
def secure(client: Client, args: argparse.Namespace) -> int:
    """Require credentials from all clients from now on.

    This is the last step in securing a running cluster (docs/security.md). First restart each node with --join, keeping
    its --insecure, and give every client its credentials. A cluster that was secured from the start does not need this
    command.
    """
    reply = client.call({"op": "secure"})
    return show(args, reply, f"clients need credentials as of revision {reply['rev']}")
