"""`ddb revert`: give one key an earlier value again.

Unlike `ddb undo`, it needs no complete history, so it also works with the versions that nodes keep of each key.
"""

from __future__ import annotations

import argparse
from typing import Any

from ddb.client.generated.client import Client
from ddb.state.recipe_lines import ROOT
from ddb.tools.cli.advice import command_line
from ddb.tools.cli.arguments import Argument, command, revision, utf8
from ddb.tools.cli.console import NotFound, UsageError
from ddb.tools.cli.formats import ALL_FORMATS, show_row
from ddb.tools.cli.leased_keys import leased_among


@command(
    Argument("KEY", "the key", utf8),
    Argument("--to R", "the revision that wrote the value (required)", revision),
    examples=("ddb revert config/python --to 12",),
    formats=ALL_FORMATS,
    exit_codes="3 if that value is not kept",
    too_many="Specify the revision with --to.",
)
def revert(client: Client, args: argparse.Namespace) -> int:
    """Restore an earlier value of a key.

    Find the revision with `ddb history KEY`. The value is written as a new revision, without a TTL or lease, even if
    the key was changed or deleted since. It can't restore a value that had a TTL or a lease, or the key of a recipe.
    """
    key = args.key
    listing = f"`{command_line(args, 'history', [key])}` lists the key's revisions."
    if not args.to:
        raise UsageError(f"Specify a revision with --to. {listing} To reverse a whole revision, use `ddb undo`.")
    if key.startswith(ROOT):
        raise UsageError(f"Keys under {ROOT} belong to recipes, and can't be restored one by one. Use `ddb undo`.")
    old = _written_at(client, key, args.to, listing)
    if "ttl" in old or "leased" in old:
        raise UsageError("That value had a TTL or a lease, so it would have ended. To write it again, use `ddb put`.")
    reply = client.call_once({"op": "put", "key": key, "value": old["value"]})
    plain = f"restored the value from revision {args.to} as revision {reply['rev']}"
    return show_row(args, reply, plain, "rev", key=key, rev=reply["rev"], version=reply["version"])


def _written_at(client: Client, key: str, rev: int, listing: str) -> dict[str, Any]:
    """Find the put of `key` at `rev`. The change after it comes first, because only that tells of a lease."""
    request = {"op": "history", "key": key, "versions": True, "previous": True, "limit": 1}
    later = client.call({**request, "from": rev + 1})["changes"]
    previous: dict[str, Any] | None = later[0].get("previous") if later else None
    if previous and previous["rev"] == rev:
        return previous
    changes: list[dict[str, Any]] = client.call({**request, "from": rev, "to": rev})["changes"]
    if not changes:
        raise NotFound(f"Revision {rev} didn't change {key!r}, or is no longer kept. {listing}")
    if changes[-1]["event"] == "delete":
        deleted = changes[0].get("previous")
        advice = f"To restore the deleted value, use --to {deleted['rev']}." if deleted else listing
        raise UsageError(f"Revision {rev} deleted {key!r}. {advice}")
    return changes[-1] | ({"leased": True} if not later and leased_among(client, [key]) else {})
