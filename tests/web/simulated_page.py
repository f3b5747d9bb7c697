"""The dashboard on a simulated cluster. The same steps always draw the same picture, however busy the machine is."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ddb.errors import DdbError
from ddb.tracing import faults
from tests.support.browser import Browser, Page, served
from tests.support.processes import REPOSITORY
from tests.support.simulated import Simulated
from tests.support.trace_reader import Reader
from tests.web.picture import LAPTOP

CONNECTION = """
export * from "./network.js";
export let serving = "";
window.asked = [];
export async function ask(request, isRead, decode, host) {
  // Real timers send these requests, which must not disturb the simulation.
  if (["work_status", "health"].includes(request.op)) return { ok: true };
  return new Promise((answer) => asked.push({ request, host, answer }));
}
export function follow(take) {
  const { now } = performance;
  window.feed = (events) => {
    performance.now = () => -1e6; // every event came long ago, so none has to wait for its row
    for (const event of events) {
      if (event.event === "state") [serving, Date.now] = [event.node, () => event.at];
      take(event);
    }
    performance.now = now;
    dispatchEvent(new Event("resize")); // the page would get to these events only with its next timer
  };
}
"""


class SimulatedPage:
    """Passes the requests of `page` to a simulated cluster, and its trace back. `ddb up` is simulated too."""

    def __init__(self, page: Page, seed: int, faults_file: Path, members: int) -> None:
        self.page = page
        self.sim = Simulated(members, seed, replace_after_s=1000.0)
        self._faults_file = faults_file
        self._dead: set[str] = set()
        self._reader = Reader()
        self.sim.settle()
        self._trace_at((self.sim.followers or [self.sim.leader])[0])
        self.run(2.0)

    def _trace_at(self, name: str) -> None:
        self._server = name
        self.sim.cluster.hosts[name].happens(self.sim.node(name).service._traces.trace, ({}, self._reader))

    def run(self, for_s: float) -> None:
        """Let simulated time pass, and show the page what has happened."""
        self.sim.run(for_s)
        self.page.run(f"feed({json.dumps(self._reader.events)})")
        self._reader.events.clear()
        self.page.wait_drawn()

    def press(self, selector: str) -> None:
        """Click there, answer the page's requests, and let their effects happen."""
        self.page.click(selector)
        while asked := self.page.run("asked[0]"):
            reply = self._answer(asked["request"], asked.get("host", "").partition(":")[0])
            self.page.run(f"asked.shift().answer({json.dumps(reply)})")
        self.run(3.0)

    def _answer(self, request: dict[str, Any], at: str) -> dict[str, Any]:
        name, action = request.get("name"), request.get("do")
        if action == "kill":
            self._kill(request["name"])
        elif action == "heal" and name in self._dead:
            self._dead.remove(name)
            self.sim.cluster.hosts[name].start()
        # Ignore "prolong", which a real timer sends at unpredictable times, and `trace`, which needs no answer here.
        elif action != "prolong" and request["op"] != "trace":
            replies = list[Any]()
            self.sim.cluster.ask(request, at or self._connected(), request.get("timeout", 5.0), replies.append)
            self.sim.wait(lambda: replies)
            self.run(0.0)
            reply = replies[0]
            return (
                {"ok": False, "error": reply.code, "message": reply.message} if isinstance(reply, DdbError) else reply
            )
        return {"ok": True}

    def _connected(self) -> str:
        alive = [self._server, *sorted(set(self.sim.cluster.nodes) - self._dead)]
        return next(name for name in alive if not self.sim.node(name).cluster.peers.isolated)

    def _kill(self, name: str) -> None:
        self._faults_file.touch()
        self._dead.add(name)
        self.sim.cluster.hosts[name].die(power=False)
        if name == self._server:
            self._trace_at(min(set(self.sim.cluster.nodes) - self._dead))


@contextlib.contextmanager
def simulated_page(
    browser: Browser, directory: Path, seed: int, members: int = 3, **features: str
) -> Iterator[SimulatedPage]:
    """Open the page with connection.js replaced. `features` are media features."""
    web = shutil.copytree(REPOSITORY / "ddb" / "web", directory / "web")
    shutil.copy(web / "index.html", directory)
    (web / "connection.js").rename(web / "network.js")
    (web / "connection.js").write_text(CONNECTION)
    with served(directory) as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv(faults.FILE, str(directory / "faults"))
        page = browser.open(url, *LAPTOP, **features)
        page.wait("!!window.feed")
        yield SimulatedPage(page, seed, directory / "faults", members)
        assert not page.complaints
        page.close()
