"""A node hides its join code from `ps`, where any local user could read it and join the cluster.

The node overwrites its arguments in place. Restarting itself without them would change the name of the process, and
would rerun any program that calls `main`.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from pathlib import Path
from typing import Final

log = logging.getLogger("ddb.node")

SECRET_LETTERS: Final = 16  # a code's last letters; the others are the authority's public fingerprint
ARGUMENTS_AT: Final = 45  # the position of `arg_start` among the fields after the name (proc_pid_stat(5))


def hide_join_code(code: str) -> None:
    """Mask the secret part of `code`. The command that `ps` shows can still restart a node that has joined."""
    if not any(word in (code, f"--join={code}") for word in sys.orig_argv):
        return
    visible = os.fsencode(code)
    masked = re.sub(rb"\w", b"X", visible[::-1], count=SECRET_LETTERS)[::-1]
    process = Path("/proc/self")
    try:
        start = int((process / "stat").read_bytes().rpartition(b")")[2].split()[ARGUMENTS_AT])
        with open(process / "mem", "r+b") as memory:
            os.pwrite(memory.fileno(), (process / "cmdline").read_bytes().replace(visible, masked), start)
    except OSError, IndexError:
        log.warning("Other users of this host can see the join code in `ps`. Pass it with --join-file instead.")
