"""Opens a page of `course.play`. A port, unlike a file, is also reachable from outside WSL or a dev container."""

import os
import threading
import webbrowser
from typing import NamedTuple
from urllib.parse import urlsplit

from course import play
from course.guide.background import Send


class Page(NamedTuple):
    """A page that is being served."""

    port: int
    notice: str  # says where it is


def serve(arguments: list[str], port: int, send: Send) -> None:
    """Serve the page until interrupted, and send a `Page`. If `port` is 0 or taken, use any free one."""

    def announce(url: str) -> None:
        actual = urlsplit(url).port or 0
        lines = [f"Open {url} if your browser doesn't show it."]
        if port not in (0, actual):
            lines.insert(0, f"Port {port} is taken, so the page has moved.")
        if os.environ.get("SSH_CONNECTION"):
            lines.append(f"Over SSH, you need a tunnel: ssh -L {actual}:127.0.0.1:{actual} HOST")
        send(Page(actual, "\n".join(lines)))
        threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()

    os.environ.pop("TERM", None)  # rules out text browsers, which can't run the page
    for choice in dict.fromkeys([port, 0]):
        play.main([*arguments, f"--port={choice}"], announce)  # returns only if it can't start
    send("Can't open the page. Check that your file exists, and try again.")
