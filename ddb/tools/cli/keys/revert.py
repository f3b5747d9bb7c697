"""`ddb revert`: give one key an earlier value again, or put a folder back as it was.

Unlike `ddb undo`, it needs no complete history, so it also works with the versions that nodes keep of each key.
"""

from __future__ import annotations

import argparse
import time

from ddb.client.generated.client import Client
from ddb.protocol.recipe_lines import ROOT
from ddb.tools.cli import calls
from ddb.tools.cli.advice import command_line
from ddb.tools.cli.arguments import Argument, command, positive, utf8
from ddb.tools.cli.confirmation import YES
from ddb.tools.cli.console import NotFound, UsageError, complain
from ddb.tools.cli.formats import ALL_FORMATS, show_row
from ddb.tools.cli.keys import undo
from ddb.tools.cli.keys.leased_keys import leased_among
from ddb.tools.cli.keys.past import Item, Past, Unknown, of_key
from ddb.tools.cli.keys.undo_plan import GAP, HELD, UNPROVED, Reversal, return_to


@command(
    Argument("[KEY]", "the key", utf8),
    Argument("--prefix PREFIX", "put all keys with this prefix back as they were at R", utf8),
    Argument("--to R", "the revision to go back to; for KEY, the one that wrote the value (required)", positive),
    Argument("--skip-unknown", "skip keys whose state at R can't be proved"),
    Argument("--skip-changed", "skip keys that are modified while the command runs"),
    Argument("--dry-run", "list all changes without applying them"),
    YES,
    examples=("ddb revert config/python --to 12", "ddb revert --prefix config/ --to 12"),
    formats=ALL_FORMATS,
    timeout_s=30.0,
    exit_codes="3 if that value is not kept or no key has changed, 4 if keys are unknown or were just modified",
    too_many="Specify the revision with --to.",
)
def revert(client: Client, args: argparse.Namespace) -> int:
    """Restore an earlier value of a key, or an earlier state of a folder.

    Find the revision with `ddb history KEY`. The value is written as a new revision, without a TTL or lease, even if
    the key was changed or deleted since. It can't restore a value that had a TTL or a lease, or the key of a recipe.

    With --prefix, it also deletes the keys that were added after R. It previews the changes and asks for confirmation,
    as `ddb undo` does. If it can't prove what some keys were, it names them and changes nothing. See docs/undo.md.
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
        raise UsageError(f"Specify a revision with --to. {listing} To reverse a whole revision, use `ddb undo`.")
    if args.dry_run:
        raise UsageError("--dry-run requires --prefix. To see the value of a key, run `ddb get KEY --rev R`.")
    past = of_key(client, args, key, args.to, {})
    old = past.state(key)
    if old is None and key in past.written:
        deleted = past.written[key][0].get("previous")
        advice = f"To restore the deleted value, use --to {deleted['rev']}." if deleted else listing
        raise UsageError(f"Revision {args.to} deleted {key!r}. {advice}")
    if old is not Unknown.TEMPORARY and not (isinstance(old, dict) and old.get("rev", args.to) == args.to):
        raise NotFound(f"Revision {args.to} didn't change {key!r}, or is no longer kept. {listing}")
    if not isinstance(old, dict) or "ttl" in old or "leased" in old:
        raise UsageError("That value had a TTL or a lease, so it would have ended. To write it again, use `ddb put`.")
    reply = client.call_once({"op": "put", "key": key, "value": old["value"]})
    plain = f"restored the value from revision {args.to} as revision {reply['rev']}"
    return show_row(args, reply, plain, "rev", key=key, rev=reply["rev"], version=reply["version"])


def _revert_folder(client: Client, args: argparse.Namespace) -> int:
    prefix, rev = args.prefix, args.to
    if rev is None:
        listing = command_line(args, "history", [], [f"--prefix={prefix}", "--versions"])
        raise UsageError(f"Specify the last good revision with --to. `{listing}` lists the changes.")
    now: dict[str, Item] = {}
    for page in calls.pages(client.call, {"op": "scan", "prefix": prefix}):
        now |= {item["key"]: item for item in page["items"] if item["rev"] > rev}
    if rev > page["rev"]:
        raise UsageError(f"There is no revision {rev} yet; the latest is {page['rev']}.")
    leased = leased_among(client, list(now))
    asked_at = time.monotonic()
    plans = []
    for past in calls.from_each_member(client, args, lambda member: Past(member, {"prefix": prefix}, rev, now)):
        keys = sorted(key for key in now.keys() | past.next.keys() if not key.startswith(ROOT))
        plan = [Reversal(key, None, reason=HELD) if key in leased else _reversal(past, key, asked_at) for key in keys]
        plan += [Reversal(gap, None, reason=GAP) for gap in sorted(past.gaps)]
        unknown = sum(one.reason in (UNPROVED, GAP) for one in plan)
        plans.append((len(plan) - unknown, -unknown, plan))
        if not unknown:
            break
    *_, plan = max(plans, key=lambda found: found[:2]) if unknown else plans[-1]
    if not plan:
        raise NotFound(f"No key that begins with {prefix!r} has changed since revision {rev}.")
    if rev < past.floor:
        complain("Keys that had a TTL or a lease at that revision aren't brought back, because they have no versions.")
    return undo.carry_out(client, plan, args)


def _reversal(past: Past, key: str, asked_at: float) -> Reversal:
    old = past.state(key)
    if old in (Unknown.UNPROVED, Unknown.TEMPORARY):
        return Reversal(key, None, reason=UNPROVED)
    return return_to(key, old if isinstance(old, dict) else None, past.now.get(key), asked_at)
