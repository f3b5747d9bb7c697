"""Under `ddb up`, visitors of the dashboard may break nodes, which heal again."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from ddb.local.child import LISTENING, Child
from ddb.tools.local.faults_and_restarts import FaultInjector
from tests.support.alone import proc
from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import wait
from tests.support.up import Up


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Page]:
    """The page of n1 in a cluster that `ddb up` runs, opened before the others have joined."""
    with Up(tmp_path) as up, Browser(tmp_path) as browser:
        address = wait(lambda: LISTENING.search((tmp_path / "ddb-data" / "n1.out").read_bytes()), 30)
        page = browser.open(f"http://{address[1].decode()}/", prefers_reduced_motion="reduce")
        up.wait_ready()
        page.wait_text("#headline", "can survive 1 more failure.")
        yield page
        assert not page.complaints
        up.stop(signal.SIGTERM)
    assert " was killed by SIGKILL. It will be back in 30 s." in up.said


def do(page: Page, action: str, name: str) -> None:
    """Choose a member, and what to do with it."""
    page.click(f"#members li:nth-child({name[1:]}) button")
    page.click(f"#member [value={action}]")
    page.wait("!document.querySelector('#member').open")


@pytest.mark.release
@needs_chromium
def test_faults_injected_from_the_dashboard_are_healed_when_the_user_leaves_the_tour(page: Page) -> None:
    do(page, "snapshot", "n2")
    page.wait_text("#write output", "n2 has updated its snapshot")
    page.click("#guide")
    do(page, "kill", "n1")
    page.wait_text("#facts", "n1 is unreachable")
    do(page, "isolate", "n3")
    page.wait_text("#facts", "Restart n1, or check the network. n3 is cut off.")
    assert page.text("#members").count("cut off") == 1
    page.click("#leave")
    page.wait_text("#headline", "can survive 1 more failure.", 60)


def test_injected_faults_heal_automatically(tmp_path: Path) -> None:
    processes = proc("")
    node = Child("n1", [sys.executable, "-c", "input()"], tmp_path / "log")

    def state() -> str:
        return (processes / f"{node.pid}/stat").read_text().rpartition(")")[2].split()[0]

    node.start()
    wishes = tmp_path / "faults"
    injector = FaultInjector(wishes, [node], print, heal_s=0.1)
    wishes.write_text("freeze n1\nkill somebody\n")
    injector.poll()
    wait(lambda: state() == "T")
    wait(lambda: injector.poll() or state() != "T")
    with wishes.open("a") as file:
        file.write("kill n1\n")
    injector.poll()
    assert not node.running
    wait(lambda: injector.poll() or node.running)
    node.kill()


def test_prolonging_a_fault_delays_its_automatic_healing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Child("n1", [sys.executable, "-c", "import time; time.sleep(600)"], tmp_path / "log")
    injector = FaultInjector(tmp_path / "faults", [node], print)

    def is_running_at(now: float, request: str = "") -> bool:
        with (tmp_path / "faults").open("a") as file:
            file.write(request and f"{request} n1\n")
        with monkeypatch.context() as patch:
            patch.setattr("ddb.tools.local.faults_and_restarts.time", SimpleNamespace(monotonic=lambda: now))
            injector.poll()
        return node.running

    node.start()
    try:
        pid = node.pid
        assert is_running_at(0, "prolong") and is_running_at(0, "heal") and node.pid == pid
        assert not is_running_at(0, "kill")
        assert not is_running_at(25, "prolong")
        assert not is_running_at(54)
        assert is_running_at(55)  # the page was closed
        assert not is_running_at(60, "kill")
        assert is_running_at(61, "heal")
    finally:
        node.kill()
