"""Opens a page of `course.play`. A port, unlike a file, is also reachable from outside WSL or a dev container."""

import os
import threading
import webbrowser

from course import play
from course.guide.background import Send


def serve(arguments: list[str], send: Send) -> None:
    """Serve the page until interrupted, and send a sentence that says where it is."""

    def announce(url: str) -> None:
        send(f"Open {url} if your browser doesn't show it.")
        threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()

    os.environ.pop("TERM", None)  # rules out text browsers, which can't run the page
    play.main(arguments, announce)
    send("Can't open the page. Check that your file exists, and try again.")
