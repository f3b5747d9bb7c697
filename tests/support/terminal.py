"""Runs a program in a real terminal, so that a test can send it keystrokes and read the screen.

If tmux is available, the screen is what a user would see, after tmux has processed colours and cursor movements.
Otherwise, it is the program's output to a pseudo-terminal with the escape sequences removed, which is good enough to
search for text.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import re
import select
import shlex
import shutil
import signal
import struct
import subprocess
import termios
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from tests.support.harness import wait
from tests.support.processes import HAS_PROC, state

TMUX = shutil.which("tmux")
COLUMNS, LINES = 100, 40
ESCAPES = re.compile(r"\x1b\[[0-9;?]*[ -/]*[@-~]|\x1b[=>]|\x07|\r")
ENTER, TAB, UP, CTRL_C, CTRL_D = "\n", "\t", "\x1b[A", "\x03", "\x04"


class _Kind(Protocol):
    def type(self, keys: str) -> None: ...
    def screen(self) -> str: ...
    def pid(self) -> int: ...
    def alive(self) -> bool: ...
    def close(self) -> None: ...


class Terminal:
    """Runs `argv` in a terminal. Use it as a context manager."""

    def __init__(
        self, argv: Sequence[str], directory: Path, env: dict[str, str], tmux: bool | None = None, size=(COLUMNS, LINES)
    ) -> None:
        env = {**env, "TERM": "screen" if TMUX else "xterm"}
        with_tmux = TMUX is not None if tmux is None else tmux
        self._kind: _Kind = (_Tmux if with_tmux else _Pty)(argv, directory, env, *size)

    def type(self, keys: str) -> None:
        """Send `keys` to the program, as if a user had typed them."""
        self._kind.type(keys)

    def screen(self) -> str:
        """Return the text that is currently on the screen."""
        return self._kind.screen()

    def wait_for(self, text: str, timeout_s: float = 10.0) -> None:
        """Wait until `text` appears on the screen."""
        try:
            wait(lambda: text in self.screen(), timeout_s, f"{text!r} on the screen")
        except AssertionError:
            print(self.screen())
            raise

    def interrupt(self, prompt: str) -> None:
        """Press Ctrl-C and wait for a new `prompt`. Anything typed before the prompt appears would be lost."""
        # Python's `input` misses a signal that arrives after it prints the prompt but before it blocks on a read.
        wait(lambda: not HAS_PROC or state(self._kind.pid()) == "S", what="the program waits")
        before = self.screen().count(prompt)
        self.type(CTRL_C)
        try:
            wait(lambda: self.screen().count(prompt) > before, what=f"{prompt!r} after Ctrl-C")
        except AssertionError:
            print(self.screen())
            raise

    def leave(self, prompt: str) -> None:
        """Wait for `prompt`, press Ctrl-D, and wait for the program to exit.

        The terminal would discard anything typed before the prompt appears.
        """
        wait(lambda: self.screen().rstrip().endswith(prompt), what=f"{prompt!r} at the end of the screen")
        self.type(CTRL_D)
        self.wait_ended()

    def wait_ended(self) -> None:
        """Wait for the program to exit."""
        wait(lambda: not self._kind.alive(), what="the program ends")

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        self._kind.close()


class _Tmux:
    def __init__(self, argv: Sequence[str], directory: Path, env: dict[str, str], columns: int, lines: int) -> None:
        self._directory = directory
        self._env = env
        settings = [f"{name}={value}" for name, value in env.items()]
        command = shlex.join(["exec", "env", "-i", *settings, *argv])
        size = ["-x", str(columns), "-y", str(lines)]
        self._tmux("-f", os.devnull, "new-session", "-d", "-c", str(directory), *size, command)

    def _tmux(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        assert TMUX is not None
        # Use a private tmux server with a short socket path; it exits when its only session does.
        whole = [TMUX, "-S", "tmux", *argv]
        env = {**self._env, "LC_ALL": "C.UTF-8"}
        return subprocess.run(
            whole, capture_output=True, encoding="utf-8", cwd=self._directory, env=env, check=check, timeout=20
        )

    def type(self, keys: str) -> None:
        self._tmux("send-keys", "-H", *(f"{byte:x}" for byte in keys.replace("\n", "\r").encode()))

    def screen(self) -> str:
        return self._tmux("capture-pane", "-p", check=False).stdout

    def pid(self) -> int:
        return int(self._tmux("display-message", "-p", "#{pane_pid}").stdout)

    def alive(self) -> bool:
        return self._tmux("has-session", check=False).returncode == 0

    def close(self) -> None:
        self._tmux("kill-server", check=False)


class _Pty:
    def __init__(self, argv: Sequence[str], directory: Path, env: dict[str, str], columns: int, lines: int) -> None:
        ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))
        self._process = subprocess.Popen(
            argv, cwd=directory, env=env, stdin=theirs, stdout=theirs, stderr=theirs,
            preexec_fn=lambda: os.login_tty(0),  # make this the controlling terminal, so that Ctrl-C sends SIGINT
        )  # fmt: skip
        os.close(theirs)
        self._ours = ours
        self._seen = b""

    def type(self, keys: str) -> None:
        os.write(self._ours, keys.replace("\n", "\r").encode())

    def screen(self) -> str:
        with contextlib.suppress(OSError):  # the program has closed its end of the terminal
            while select.select([self._ours], [], [], 0)[0]:
                data = os.read(self._ours, 65536)
                if not data:
                    break
                self._seen += data
        return ESCAPES.sub("", self._seen.decode(errors="replace"))

    def pid(self) -> int:
        return self._process.pid

    def alive(self) -> bool:
        self.screen()  # drain the output, so that the program doesn't block on a full buffer
        return self._process.poll() is None

    def close(self) -> None:
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGKILL)
        self._process.wait()
        os.close(self._ours)
