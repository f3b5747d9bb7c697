"""The question that a command asks before it destroys something."""

from __future__ import annotations

import argparse
import sys
from typing import Final

from ddb.tools.cli.arguments import Argument
from ddb.tools.cli.console import UsageError, agrees

YES: Final = Argument("--yes", "don't ask for confirmation")


def confirm(args: argparse.Namespace, question: str) -> bool:
    """Whether the user has given --yes, or agrees to `question`. Raises UsageError if nobody can be asked."""
    if args.yes:
        return True
    if args.json or not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError(
            "Can't ask for confirmation in non-interactive mode. Nothing was changed. To proceed, add --yes."
        )
    return agrees(question)
