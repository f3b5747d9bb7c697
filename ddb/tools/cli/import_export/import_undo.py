"""The `ddb undo` command for the writes of an import.

Invariants:
- It names no revision of another client.
- It says so if it may lack some of the import's revisions.
- Only the revisions and the keys' common prefix are kept, so memory does not grow with the number of keys.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from ddb.client.bare import Sender
from ddb.client.recipe_keys import ROOT
from ddb.errors import DdbError, Forbidden
from ddb.tools.cli.advice import command_line, option
from ddb.tools.cli.keys.undo import FROM_BACKUP, written_as_list
from ddb.util.prefix import common_prefix, folder_of

ASK_S: Final = 3.0  # the import is over, so a cluster that doesn't answer must not hold up the command for long
TOO_LARGE: Final = (
    f"This import was too large for ddb to keep all old values, so `ddb undo` can't undo all of it. {FROM_BACKUP}"
)


@dataclass(slots=True)
class Writes:
    """The writes of an import, across all of its runs. The state file has these fields."""

    revisions: list[int] = field(default_factory=list)
    prefix: str = ""  # all changed keys begin with it
    has_plain_key: bool = False  # an undo does not revert the puts of recipes' keys
    is_complete: bool = True

    def note(self, rev: int, keys: Sequence[str]) -> None:
        """Record that the revision `rev` has changed `keys`."""
        if keys:
            self.prefix = common_prefix([*keys, self.prefix] if self.revisions else keys)
            self.has_plain_key = self.has_plain_key or not all(key.startswith(ROOT) for key in keys)
            self.revisions.append(rev)

    def hint(self, client: Sender, args: argparse.Namespace, allowed: Iterable[str]) -> str:
        """Tell a user with rights to the prefixes `allowed` how to undo the writes. Empty if an undo would do
        nothing."""
        if not self.has_plain_key:
            return ""
        revisions = sorted(set(self.revisions))
        # A control character can't be pasted. A shorter prefix undoes the same, because the revisions are exact.
        prefix = "".join(itertools.takewhile(str.isprintable, self.prefix))
        folder = folder_of(prefix)
        if folder and folder.startswith(tuple(allowed)):
            prefix = folder
        request = {"op": "history", "prefix": prefix, "from": revisions[0], "limit": 1, "versions": True, "gaps": True}
        how = ""
        try:
            if client.call(request, timeout_s=ASK_S).get("gaps"):
                return TOO_LARGE
        except Forbidden:
            prefix, how = "PREFIX", ", once for each of your prefixes"
        except DdbError:
            pass  # the command will work when the cluster is back
        command = command_line(args, "undo", [written_as_list(revisions)], option("--prefix", prefix))
        part = "" if self.is_complete else "Not all writes are known, so the command may cover only part. "
        return f"{part}To undo this{how}: {command}"
