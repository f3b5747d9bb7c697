"""`ddb revert`: give one key an earlier value again, or put a folder back as it was."""

from __future__ import annotations

import argparse
from datetime import datetime

from ddb.client.generated.client import Client
from ddb.protocol.recipe_lines import ROOT
from ddb.tools.cli.advice import command_line
from ddb.tools.cli.arguments import Argument, command, utf8
from ddb.tools.cli.confirmation import YES
from ddb.tools.cli.console import NotFound, UsageError, complain
from ddb.tools.cli.formats import ALL_FORMATS, show_row
from ddb.tools.cli.keys import past_plan, undo
from ddb.tools.cli.keys.past import Past, Unknown, When, is_permanent, of_folder, of_key
from ddb.tools.cli.moments import revision_or_time, shown


@command(
    Argument("[KEY]", "the key", utf8),
    Argument("--prefix PREFIX", "put all keys with this prefix back as they were at R", utf8),
    Argument("--to R", "the revision or time to go back to (required)", revision_or_time),
    Argument("--skip-unknown", "skip keys whose state at R can't be proved"),
    Argument("--skip-changed", "skip keys that are modified while the command runs"),
    Argument("--dry-run", "list all changes without applying them"),
    YES,
    examples=(
        "ddb revert config/python --to 12",
        "ddb revert --prefix config/ --to 12",
        "ddb revert --prefix config/ --to 2h",
    ),
    formats=ALL_FORMATS,
    timeout_s=30.0,
    exit_codes="3 if that value is not kept or no key has changed, 4 if keys are unknown or were just modified",
    too_many="Specify the revision or time with --to, and quote a time with spaces.",
)
def revert(client: Client, args: argparse.Namespace) -> int:
    """Restore an earlier value of a key, or an earlier state of a folder.

    R is a revision, a time such as 2h (ago), or a local time such as 2027-01-05T09:00. For KEY, a revision must be the
    one that wrote the value, which `ddb history KEY` shows. The value is written as a new revision, without a TTL or
    lease, even if the key was changed or deleted since.

    With --prefix, it also deletes the keys that were added after R. It previews the changes and asks for confirmation,
    as `ddb undo` does. See docs/undo.md.
    """
    if (args.key is None) == (args.prefix is None):
        raise UsageError("Specify either KEY or --prefix PREFIX.")
    if (args.key or args.prefix or "").startswith(ROOT):
        raise UsageError(f"Keys under {ROOT} belong to recipes, and can't be restored one by one. Use `ddb undo`.")
    return _revert_key(client, args) if args.prefix is None else _revert_folder(client, args)


def _revert_key(client: Client, args: argparse.Namespace) -> int:
    key = args.key
    listing = f"`{command_line(args, 'history', [key])}` lists the key's revisions."
    listing += " For the keys in a folder, use --prefix." if key.endswith("/") else ""
    if not args.to:
        raise UsageError(
            f"Specify a revision or a time with --to. {listing} To reverse a whole revision, use `ddb undo`."
        )
    if args.dry_run:
        raise UsageError("--dry-run requires --prefix. To see the value of a key, run `ddb get KEY --rev R`.")
    past = of_key(client, args, key, _when(client, args, {"key": key}), {})
    rev = _revision(past, args)
    old = past.state(key)
    if isinstance(args.to, datetime):
        if not isinstance(old, dict):
            raise NotFound(f"{old.value if old else f'There was no key {key!r} then.'} {listing}")
    elif old is None and key in past.during:
        deleted = past.during[key][0].get("previous")
        advice = f"To restore the deleted value, use --to {deleted['rev']}." if deleted else listing
        raise UsageError(f"Revision {rev} deleted {key!r}. {advice}")
    elif old is not Unknown.TEMPORARY and not (isinstance(old, dict) and old.get("rev", rev) == rev):
        raise NotFound(f"Revision {rev} didn't change {key!r}, or is no longer kept. {listing}")
    if not isinstance(old, dict) or not is_permanent(old):
        raise UsageError("That value had a TTL or a lease, so it would have ended. To write it again, use `ddb put`.")
    reply = client.call_once({"op": "put", "key": key, "value": old["value"]})
    plain = f"restored the value from revision {old.get('rev', rev)} as revision {reply['rev']}"
    return show_row(args, reply, plain, "rev", key=key, rev=reply["rev"], version=reply["version"])


def _revert_folder(client: Client, args: argparse.Namespace) -> int:
    if args.to is None:
        listing = command_line(args, "history", [], [f"--prefix={args.prefix}", "--versions"])
        raise UsageError(f"Specify the last good revision or a time with --to. `{listing}` lists the changes.")
    which = {"prefix": args.prefix}
    past, plan = past_plan.best(of_folder(client, args, which, _when(client, args, which)), past_plan.reverting)
    rev = _revision(past, args)
    if not plan:
        raise NotFound(f"No key that begins with {args.prefix!r} has changed since revision {rev}.")
    return undo.carry_out(client, plan, args)


def _when(client: Client, args: argparse.Namespace, which: dict[str, str]) -> When:
    """What --to stands for. The node's coarse table of times only says where the search of the versions begins."""
    if not isinstance(args.to, datetime):
        return When(args.to, args.to)
    at_ms = int(args.to.timestamp() * 1000)
    rev = client.call({"op": "history", **which, "locate": at_ms, "to": 0}).get("located", 0)
    return When(rev, rev, at_ms)


def _revision(past: Past, args: argparse.Namespace) -> int:
    """The revision of --to. For a time, this tells the user, or raises NotFound if the nodes can't tell."""
    if isinstance(args.to, datetime):
        if not past.first:
            raise NotFound(f"Nothing was changed, because the nodes know of no write up to {shown(args.to)}.")
        complain(f"Going back to {shown(args.to)}. The last known write up to then is revision {past.first}.")
    return past.first
