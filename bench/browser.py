"""A page in headless Chromium, which speaks its DevTools protocol over two pipes."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
TIMEOUT_S = 60.0
FLAGS = (
    "--headless=new", "--remote-debugging-pipe", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
    "--no-first-run", "--disable-background-networking", "--disable-component-update", "--no-proxy-server",
    "--disable-breakpad", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--window-size=1200,860",
)  # fmt: skip


class Browser:
    """Opens pages in a running Chromium. Raises RuntimeError if that fails."""

    def __init__(self, requests: int, replies: int) -> None:
        self._requests = requests
        self._replies = replies
        self._received = b""

    @contextlib.contextmanager
    def showing(self, url: str, text: str) -> Iterator[Callable[[str], Any]]:
        """Keep `url` open during the block, which begins when the page shows `text`. It can run scripts there."""
        target = self._call("Target.createTarget", {"url": url})
        session = self._call("Target.attachToTarget", {**target, "flatten": True})
        look = {"expression": f"!document.hidden && document.body?.innerText.includes({json.dumps(text)})"}
        deadline = time.monotonic() + TIMEOUT_S
        while not self._call("Runtime.evaluate", look, **session)["result"].get("value"):
            if time.monotonic() > deadline:
                raise RuntimeError(f"{url} does not show {text!r}")
            time.sleep(0.1)
        yield lambda script: self._run(script, session)
        self._call("Target.closeTarget", target)

    def page_pids(self) -> list[int]:
        """The processes that run pages."""
        processes = self._call("SystemInfo.getProcessInfo", {})["processInfo"]
        return [process["id"] for process in processes if process["type"] == "renderer"]

    def _run(self, script: str, session: dict[str, str]) -> Any:
        done = self._call("Runtime.evaluate", {"expression": script, "awaitPromise": True}, **session)
        if "exceptionDetails" in done:
            raise RuntimeError(f"a script has failed: {done['result']}")
        return done["result"].get("value")

    def _call(self, method: str, params: dict[str, Any], **session: str) -> Any:
        os.write(self._requests, json.dumps({"id": 1, "method": method, "params": params, **session}).encode() + b"\0")
        while "id" not in (message := self._read()):
            pass  # an event
        if "error" in message:
            raise RuntimeError(f"Chromium refused {method}: {message['error']}")
        return message["result"]

    def _read(self) -> Any:
        while b"\0" not in self._received:
            is_ready = select.select([self._replies], [], [], TIMEOUT_S)[0]
            if not is_ready or not (data := os.read(self._replies, 1 << 16)):
                raise RuntimeError("Chromium does not answer")
            self._received += data
        message, _, self._received = self._received.partition(b"\0")
        return json.loads(message)


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    """Run Chromium during the block."""
    with tempfile.TemporaryDirectory(prefix="bench-browser-", ignore_cleanup_errors=True) as profile:
        # Chromium reads from the descriptor 3, and writes to 4.
        shell = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh"]
        command = [*shell, str(CHROMIUM), *FLAGS, f"--user-data-dir={profile}", "about:blank"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as child:
            assert child.stdin and child.stdout
            try:
                browser = Browser(child.stdin.fileno(), child.stdout.fileno())
                with browser.showing("about:blank", ""):
                    pass  # Chromium's start must not slow the first measurement
                yield browser
            finally:
                os.killpg(child.pid, signal.SIGKILL)
