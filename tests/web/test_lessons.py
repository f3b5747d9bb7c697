"""Under `ddb up`, visitors of the live page may break nodes, and a tour tells them what that means."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb.operations.child import LISTENING, Child
from ddb.operations.fault_injection import FaultInjector
from tests.cli.test_up import Up
from tests.support.alone import proc
from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import wait


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Page]:
    """The page of n1 in a cluster that `ddb up` runs, opened before the others have joined."""
    up = Up(tmp_path)
    with Browser(tmp_path) as browser:
        address = wait(lambda: LISTENING.search((tmp_path / "ddb-data" / "n1.out").read_bytes()), 30)
        page = browser.open(f"http://{address[1].decode()}/", prefers_reduced_motion="reduce")
        up.wait_ready()
        page.wait_text("#headline", "n1 leads. The cluster survives 1 more failure.")
        yield page
        assert not page.complaints
    up.process.terminate()
    up.process.wait()
    assert " was killed by SIGKILL. It will be back in 30 s." in up.said


def do(page: Page, action: str, name: str) -> None:
    """Choose a member, and what to do with it."""
    page.click(f"#members li:nth-child({name[1:]}) button")
    page.click(f"#member [value={action}]")
    page.wait("!document.querySelector('#member').open")


@pytest.mark.slow
@needs_chromium
def test_a_visitor_breaks_the_cluster_and_learns_why_a_write_needs_a_majority(page: Page) -> None:
    def leader() -> str:
        return page.text("#headline").split()[0]

    def go_on(said: str) -> None:
        page.wait_text("#next", "Next")
        assert said in page.text("#tour").replace("\n", " ")
        page.click("#next")

    page.click("#guide")
    page.click("#write button")
    go_on("The cluster accepted your write")
    go_on("half of the members, had it on disk")
    page.click("#back")
    go_on("Recording continues")
    page.wait_text("#pause", "Pause")
    do(page, "snapshot", "n2")
    page.wait_text("#write output", "n2 has updated its snapshot")
    do(page, "transfer", "n2")
    go_on("starts a new term")
    first = leader()
    do(page, "kill", first)
    go_on("Its connections broke")
    go_on("the new leader has every committed write")
    page.click("#write button")
    go_on("the remaining members are still a majority")
    second = leader()
    do(page, "freeze", second)
    go_on("can't tell whether the others are dead")
    do(page, "restart", first)
    page.wait_text("#headline", "leads")
    page.click("#write button")
    page.wait_text("#tour h2", "Your write succeeded because a majority was back.")
    first = leader()
    do(page, "kill", first)
    go_on("can't tell whether the others are dead")
    page.click("#write button")
    go_on("any two of them share a member")
    do(page, "restart", first)
    do(page, "restart", second)
    go_on("No committed write was lost.")

    do(page, "kill", "n1")
    page.wait_text("#facts", "n1 does not answer")
    do(page, "isolate", "n3")
    page.wait_text("#facts", "Restart n1 and n3")


def test_what_was_broken_heals_by_itself(tmp_path: Path) -> None:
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
