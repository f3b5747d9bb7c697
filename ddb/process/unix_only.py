"""The servers import this first. On Windows it exits with a clear message, before a Unix-only import can fail."""

import sys

from ddb.util.system import IS_UNIX, NEEDS_UNIX

if not IS_UNIX:
    sys.exit(f"ddb: A node or a registry {NEEDS_UNIX}.")
