"""The kind of operating system. The servers need Unix, and the client does not."""

import signal
from typing import Final

IS_UNIX: Final = hasattr(signal, "SIGQUIT")
"""Whether the system has the signals, process groups and file locks of POSIX. Windows lacks them."""
NEEDS_UNIX: Final = "needs Linux, macOS or WSL"
