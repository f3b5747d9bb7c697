"""The servers import this first. On Windows it ends the process with one line, before another import fails."""

import sys

from ddb.config import IS_UNIX, NEEDS_UNIX

if not IS_UNIX:
    sys.exit(f"ddb: A node or a registry {NEEDS_UNIX}.")
