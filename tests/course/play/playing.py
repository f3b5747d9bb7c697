"""`python3 -m course.play` as a real process, and a player who uses its page with the mouse."""

import json
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from urllib.parse import urlsplit

from tests.support.processes import REPOSITORY

IDLE = """new Promise((done) => {
  const look = () => document.body.matches(".busy, .collecting") ? setTimeout(look, 5) : done(true);
  look();
})"""
FREE_POINT = """(selector) => {
  const element = [...document.querySelectorAll(selector)].at(-1);
  if (!element || element.disabled) return null;
  element.scrollIntoView({ block: "nearest" });
  const box = element.getBoundingClientRect();
  const shares = [0.5, 0.3, 0.7];
  return shares.flatMap((x) => shares.map((y) => ({ x: box.x + x * box.width, y: box.y + y * box.height })))
    .find(({ x, y }) => element.contains(document.elementFromPoint(x, y)));
}"""


@contextmanager
def serving(*arguments, cwd=REPOSITORY):
    """The URL that the command prints."""
    command = [sys.executable, "-m", "course.play", *map(str, arguments)]
    with subprocess.Popen(command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            line = process.stdout.readline()
            assert line.startswith("Open "), line + process.stdout.read()
            yield re.search(r"http://127\.0\.0\.1:\d+/", line)[0]
        finally:
            process.terminate()
        assert process.stdout.read() == ""  # it ends when the simulations have ended, too


def post(url, request, **headers):
    """The reply, with its `status`."""
    address = urlsplit(url)
    with closing(HTTPConnection(address.netloc, timeout=120)) as connection:
        connection.request("POST", address.path, json.dumps(request), {"Content-Type": "application/json", **headers})
        reply = connection.getresponse()
        return json.load(reply) | {"status": reply.status}


def run_in(page):
    """The run in a saved file."""
    return json.loads(re.search(r'<script id="data".*?>(.*?)</script>', page.read_text(encoding="utf-8"))[1])["run"]


class Player:
    """The page on a projector. Each method returns when the page has done all that follows from it."""

    def __init__(self, browser, url, **features):
        self.page = browser.open(url, 1280, 720, **{"prefers_reduced_motion": "reduce", **features})
        self.text = self.page.text
        self.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        complaints = self.page.complaints
        self.page.close()
        assert complaints == []

    def wait(self):
        self.page.wait(f"Promise.race([{IDLE}, new Promise((done) => setTimeout(done, 5000))])", timeout_s=120)

    def point_at(self, selector):
        place = self.page.run(f"({FREE_POINT})({json.dumps(selector)})")
        assert place, f"{selector} is missing, hidden or disabled:\n{self.text()}"
        for kind in ("mousePressed", "mouseReleased"):
            self.page.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **place)

    def click(self, *commands):
        for command in commands:
            self.point_at(f'[data-do="{command}"]')
            self.wait()

    def at_node(self, name, *moves):
        self.click(f"node {name}", *(f"move {move} {name}" for move in moves))

    def at_message(self, label, *moves):
        self.point_at(f'#stage .message[aria-label="{label}"]')
        self.wait()
        self.click(*(f"carry {move}" for move in moves))

    def click_on(self, words):
        """Click the last button in the details that has these words."""
        buttons = "[...document.querySelectorAll('#details button')]"
        command = self.page.run(
            f"{buttons}.findLast((one) => one.textContent.includes({json.dumps(words)}))?.dataset.do"
        )
        assert command, f"{words!r} is missing:\n{self.text('#details')}"
        self.click(command)

    def at_variable(self, name, part=".value"):
        self.point_at(f'[data-name="{name}"] {part}')
        self.wait()

    def variable(self, name):
        return self.text(f'[data-name="{name}"] td')

    def choose(self, command, value):
        self.page.type(f'select[data-do="{command}"]', str(value))
        self.wait()

    def press(self, *keys):
        for key in keys:
            codes = {"Tab": {"windowsVirtualKeyCode": 9}, "Enter": {"windowsVirtualKeyCode": 13, "text": "\r"}}
            self.page.call("Input.dispatchKeyEvent", type="keyDown", key=key, **codes.get(key, {}))
            self.page.call("Input.dispatchKeyEvent", type="keyUp", key=key)
            self.wait()

    def step_until(self, words):
        """Step until the banner or the latest lines of the story have these words."""
        news = "[...document.querySelectorAll('#banner, .latest')].map((one) => one.textContent).join()"
        for _ in range(40):
            self.click("step")
            if words in self.page.run(news):
                return
        raise AssertionError(f"{words!r} never comes:\n{self.text()}")

    def node(self, name):
        script = f"[...document.querySelectorAll('[data-do=\"node {name}\"] text')].map((one) => one.textContent)"
        return " ".join(" ".join(self.page.run(script)).split())
