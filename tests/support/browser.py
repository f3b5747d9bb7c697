"""Drives headless Chromium through the DevTools protocol.

Usage: `with Browser(downloads) as browser: page = browser.open(url)`. The protocol runs over two pipes, so no port is
needed. Each message is JSON, terminated by a NUL byte.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import os
import selectors
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from tests.support.harness import wait

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
TIMEOUT_S = 20.0
FLAGS = (
    "--headless=new", "--remote-debugging-pipe", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
    "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-extensions",
    "--disable-sync", "--no-proxy-server", "--force-color-profile=srgb", "--hide-scrollbars", "--ignore-certificate-errors", "--disable-backgrounding-occluded-windows", "--mute-audio",
    # These flags halve the browser's work by avoiding processes and rendering that no test needs.
    "--disable-gpu-compositing", "--disable-software-rasterizer", "--disable-site-isolation-trials", "--disable-breakpad",
    "--disable-ipc-flooding-protection",  # on a fast machine, a test navigates more than 200 times in 10 s
    ("--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,PreloadTopChromeWebUI,Translate,MediaRouter,"
    "OptimizationHints,SpareRendererForSitePerProcess,BackForwardCache,RenderDocument,ProactivelySwapBrowsingInstance"),
)  # fmt: skip

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium here")


@contextlib.contextmanager
def served(directory: Path) -> Iterator[str]:
    """Serve the files in `directory` over HTTP, and yield the server's URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(directory))) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


class Browser:
    """A browser process. It saves downloaded files in the `downloads` directory."""

    def __init__(self, downloads: Path) -> None:
        self.downloads = downloads
        self._ids = itertools.count(1)
        self._received = b""
        self.events: list[dict[str, Any]] = []
        self._profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        read_here, write_there = os.pipe()
        read_there, write_here = os.pipe()
        self._in, self._out = read_here, write_here
        # Chromium reads from file descriptor 3 and writes to 4. A shell redirects the pipes to those descriptors, so it
        # doesn't matter whether this process is already using them.
        shell = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null', "sh"]
        command = [*shell, str(CHROMIUM), *FLAGS, f"--user-data-dir={self._profile.name}", "about:blank"]
        self._process = subprocess.Popen(
            command, stdin=read_there, stdout=write_there, stderr=subprocess.DEVNULL, start_new_session=True
        )
        os.close(read_there)
        os.close(write_there)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._in, selectors.EVENT_READ)
        self.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(downloads))
        first = wait(lambda: [one for one in self.call("Target.getTargets")["targetInfos"] if one["type"] == "page"])
        # Windows are reused, because opening one takes longer than most tests.
        self.empty_windows: list[str] = [first[0]["targetId"]]

    def call(self, method: str, session: str | None = None, **params: Any) -> dict[str, Any]:
        """Call the DevTools `method` and return its result."""
        id = next(self._ids)
        message = {"id": id, "method": method, "params": params, **({"sessionId": session} if session else {})}
        os.write(self._out, json.dumps(message).encode() + b"\0")
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            message = self._read(deadline)
            if message.get("id") == id:
                assert "error" not in message, f"{method}: {message['error']}"
                result: dict[str, Any] = message["result"]
                return result
            self.events.append(message)

    def _read(self, deadline: float) -> dict[str, Any]:
        while b"\0" not in self._received:
            assert self._selector.select(max(0.0, deadline - time.monotonic())), "the browser does not answer"
            data = os.read(self._in, 1 << 20)
            assert data, "the browser has ended"
            self._received += data
        one, _, self._received = self._received.partition(b"\0")
        message: dict[str, Any] = json.loads(one)
        return message

    def open(self, url: str, width: int = 1200, height: int = 860, first: str = "", **features: str) -> Page:
        """Open `url` in a new page. The script `first` runs before the page's own scripts.

        `features` are CSS media features to emulate, such as `prefers_color_scheme="dark"`.
        """
        if self.empty_windows:
            target = self.empty_windows.pop()
        else:
            target = self.call("Target.createTarget", url="about:blank", newWindow=True)["targetId"]
        session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        page = Page(self, target, session)
        for domain in ("Page", "Runtime", "Log"):
            page.call(f"{domain}.enable")
        page.resize(width, height)
        if features:
            media = [{"name": name.replace("_", "-"), "value": value} for name, value in features.items()]
            page.call("Emulation.setEmulatedMedia", features=media)
        page.call("Emulation.setFocusEmulationEnabled", enabled=True)
        page.call("Page.addScriptToEvaluateOnNewDocument", source=first)
        page.call("Page.navigate", url=url)
        page.wait("document.readyState === 'complete' && location.href !== 'about:blank'")
        return page

    def __enter__(self) -> Browser:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._selector.close()
        os.close(self._in)
        os.close(self._out)
        self._profile.cleanup()


class Page:
    """A page that is open in a `Browser`."""

    def __init__(self, browser: Browser, target: str, session: str) -> None:
        self._browser = browser
        self._target = target
        self._session = session

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Call the DevTools `method` on this page and return its result."""
        return self._browser.call(method, self._session, **params)

    def run(self, script: str) -> Any:
        """Evaluate the JavaScript expression `script` and return its value. If it is a promise, await it first."""
        done = self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True, userGesture=True)
        assert "exceptionDetails" not in done, json.dumps(done["exceptionDetails"])[:2000]
        return done["result"].get("value")

    def wait(self, script: str, timeout_s: float = 15.0) -> Any:
        """Wait until `script` evaluates to a truthy value, and return that value."""
        return wait(lambda: self.run(script), timeout_s, script)

    def reload(self, button: str = "") -> None:
        """Reload the page, or click a `button` that does so, and wait until it has loaded again."""
        self._browser.events = [event for event in self._browser.events if event["method"] != "Page.frameNavigated"]
        path = self.run("location.pathname")
        if button:
            self.click(button)
        else:
            self.call("Page.reload")
        self.wait_navigated(path)

    def wait_navigated(self, path: str) -> None:
        """Wait until the page has loaded `path`. A script can't wait for this, because navigation would abort it."""

        def has_navigated() -> bool:
            self._browser.call("Browser.getVersion")  # making a call also collects any pending events
            return any(
                event["params"]["frame"]["url"].endswith(path)
                for event in self._browser.events
                if (event.get("sessionId"), event["method"]) == (self._session, "Page.frameNavigated")
            )

        wait(has_navigated, TIMEOUT_S, path)
        self.wait("document.readyState === 'complete'")

    def wait_text(self, selector: str, text: str, timeout_s: float = 15.0) -> str:
        """Wait until the element matching `selector` shows `text`, and return all of its visible text."""
        seen = ""

        def is_there() -> bool:
            nonlocal seen
            seen = self.text(selector)
            return text in seen

        try:
            wait(is_there, timeout_s)
        except AssertionError:
            raise AssertionError(f"{selector} does not say {text!r}, but:\n{seen}") from None
        return seen

    def text(self, selector: str = "body") -> str:
        """Return the visible text of the element matching `selector`."""
        script = f"(node => node.innerText ?? node.textContent)(document.querySelector({json.dumps(selector)}))"
        return str(self.run(script))

    def click(self, selector: str) -> None:
        """Click the element matching `selector`."""
        self.run(f"document.querySelector({json.dumps(selector)}).click()")

    def double_click(self, selector: str) -> None:
        """Double-click the element matching `selector` with the mouse, letting the page render after each click."""
        box = self.run(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")
        place = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        for count in (1, 2):
            for kind in ("mousePressed", "mouseReleased"):
                self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=count, **place)
            self.wait_drawn()

    def type(self, selector: str, text: str) -> None:
        """Set the field matching `selector` to `text`, as if the user had typed it."""
        self.run(
            f"(() => {{ const field = document.querySelector({json.dumps(selector)}); field.value = {json.dumps(text)};"
            " field.dispatchEvent(new Event('input', {bubbles: true})); })()"
        )

    def press(self, key: str) -> None:
        """Press and release a key, such as "ArrowLeft"."""
        for kind in ("keyDown", "keyUp"):
            self.call(
                "Input.dispatchKeyEvent", type=kind, key=key, text=key if kind == "keyDown" and len(key) == 1 else ""
            )

    def resize(self, width: int, height: int) -> None:
        """Set the size of the viewport. A width below 600 pixels emulates a phone."""
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600
        )

    def wait_drawn(self) -> None:
        """Wait until the page has drawn two more frames."""
        self.run("new Promise(requestAnimationFrame).then(() => new Promise(requestAnimationFrame)).then(() => 0)")

    def close(self) -> None:
        """Close the page, but keep its window for the next page to reuse."""
        self.run("BeforeUnloadEvent.prototype.preventDefault = () => {}")  # don't ask about unsaved edits
        self.run("sessionStorage.clear()")
        self.call("Page.navigate", url="about:blank")
        self.wait("location.href === 'about:blank'")
        self.call("Log.clear")
        self._browser.call("Target.detachFromTarget", sessionId=self._session)
        self._browser.empty_windows.append(self._target)

    def screenshot(self, path: Path) -> None:
        """Save a screenshot of the viewport as a PNG file."""
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot", format="png")["data"]))

    @property
    def complaints(self) -> list[str]:
        """The errors that the browser has reported: exceptions and Content-Security-Policy violations."""
        self.run("0")
        found = []
        for event in self._browser.events:
            if event.get("sessionId") != self._session:
                continue
            params = event.get("params", {})
            if event["method"] == "Runtime.exceptionThrown":
                found.append(json.dumps(params["exceptionDetails"])[:500])
            elif event["method"] == "Log.entryAdded" and params["entry"]["source"] in ("security", "javascript"):
                found.append(params["entry"]["text"])
        return found
