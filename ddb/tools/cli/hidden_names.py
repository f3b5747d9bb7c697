"""How a list says that the user's rights may have shortened it. Whether they have is itself hidden."""

from __future__ import annotations

import argparse

from ddb.client.generated.client import Client
from ddb.protocol.recipe_lines import ROOT
from ddb.tools.admin.recipes import readable
from ddb.tools.cli.console import complain


def hidden(client: Client, what: str, *kinds: str) -> str:
    """A warning if the user's rights may hide recipes of these `kinds` from a list, or else an empty string."""
    allowed = readable(client)
    roots = [root for kind in kinds if not (root := f"{ROOT}{kind}/").startswith(allowed)]
    if not roots:
        return ""
    return f"Some {what} may be hidden. To see them all, you need read access to {', '.join(roots)}."


def partial(warning: str) -> dict[str, bool]:
    """The field that tells a program of the `warning`, if there is one."""
    return {"partial": True} if warning else {}


def warn(args: argparse.Namespace, warning: str) -> None:
    """Print the `warning` after a table. The formats for scripts stay silent, because cron mails each message."""
    if warning and not args.json and getattr(args, "output", None) in (None, "table"):
        complain(warning)
