"""The dashboard at `/` of every node, as its visitors see it."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ddb.security.credentials import hash_token
from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import Cluster, wait
from tests.support.processes import REPOSITORY
from tests.support.raw_connection import Talk
from tests.web.picture import sign_in

pytestmark = needs_chromium

HOSTILE = '<img src=x onerror=alert(1)>"\\\u0001🦉'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("web"), 3) as cluster:
        yield cluster


@pytest.fixture
def page(cluster: Cluster, browser: Browser) -> Iterator[Page]:
    """The page of a follower of a healthy cluster."""
    cluster.start_nodes()
    cluster.wait_ready()
    page = browser.open(f"http://{cluster.followers()[0].address}/", prefers_reduced_motion="reduce")
    page.wait_text("#headline", "can survive 1 more failure")
    yield page
    assert not page.complaints
    page.close()


def write(page: Page, key: str, value: str) -> int:
    """Write on the page. Returns the revision that it tells."""
    page.type("#write [name=key]", key)
    page.type("#write [name=value]", value)
    page.run("document.querySelector('#write output').textContent = ''")
    page.click("#write button")
    said = page.wait_text("#write output", "Written as revision")
    return int(said.partition("revision ")[2].partition(".")[0])


def test_the_event_list_traces_a_write_until_every_node_applies_it(cluster: Cluster, page: Page) -> None:
    leader, served_by = cluster.leader().name, cluster.followers()[0].name
    rev = write(page, HOSTILE, HOSTILE)
    item = cluster.client().get(HOSTILE)
    assert (item.value, item.rev) == (HOSTILE, rev)
    for node in cluster.nodes:
        page.wait_text("#story tbody", f"{node.name}\tapplies revision {rev}")
    lines = [line.partition("\t")[2] for line in page.text("#story tbody").splitlines()]
    way = [
        f"{served_by}\tforwards a client's write to {leader}, the leader",
        f"{leader}\tappends revision {rev} to its log",
        f"{leader}\tsends revision {rev} to {served_by}",
        f"{served_by}\thas revision {rev} on disk",
        f"{served_by}\ttells {leader} that revision {rev} is on its disk",
        f"{leader}\ttells {served_by} that revision {rev} is committed",
        f"{served_by}\tapplies revision {rev} to its data",
    ]
    for part in (way[:5], way[:3] + way[5:]):  # a majority may have it before this follower
        assert [lines.index(step) for step in part] == sorted(lines.index(step) for step in part)
    assert f"write {rev}" in page.text("#diagram")


@pytest.mark.release
def test_expiry_clock_entries_are_collapsed_like_heartbeats(cluster: Cluster, page: Page) -> None:
    db = cluster.client()
    db.put("expiring", 1, ttl_s=3600)
    try:
        rev = write(page, "mine", "stays in sight")
        wait(lambda: db.call({"op": "count"})["rev"] >= rev + 2)
        db.put("lookalike", [["expire", 1, []]])
        last = db.get("lookalike").rev
        story = page.wait_text("#story tbody", f"appends revision {last} ")
        assert not re.search(rf"revision {rev + 1}\b", story)
        assert "of heartbeats" in page.text("#diagram")
        page.wait("!!document.querySelector('#logs .internal[title*=clock]')")
    finally:
        db.delete("expiring")


@pytest.mark.slow
def test_the_example_in_the_write_form_does_not_overwrite_a_different_value(cluster: Cluster, page: Page) -> None:
    db = cluster.client()
    for _ in range(2):
        page.click("#write button")
        page.wait_text("#write output", "Written as revision")
        page.run("import('/web/connection.js').then(({ ask }) => ask({ op: 'get', key: 'hello' }))")  # its node has it
    db.put("hello", HOSTILE)
    page.click("#write button")
    page.wait_text("#write output", "Not written")
    assert db.get("hello").value == HOSTILE
    write(page, "hello", "Rome")
    assert db.get("hello").value == "Rome"


def test_the_readme_includes_a_dashboard_screenshot(cluster: Cluster, browser: Browser) -> None:
    """To have a new picture made, delete the old one."""
    picture = REPOSITORY / "docs" / "live.png"
    if not picture.exists():
        cluster.start_nodes()
        page = browser.open(f"http://{cluster.wait_ready().address}/", 1100, 720)
        page.wait_text("#headline", "can survive 1 more failure")
        write(page, "city", "Oslo")
        page.wait_text("#diagram", "3 s of heartbeats", 30)
        page.screenshot(picture)
        page.close()
    assert "(docs/live.png)" in (REPOSITORY / "README.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_recording_continues_while_paused_and_the_saved_file_opens_offline(
    cluster: Cluster, browser: Browser, page: Page
) -> None:
    rev = write(page, "a", "1")
    assert cluster.client().get("a").value == 1
    page.wait_text("#story tbody", f"applies revision {rev}")
    page.press(" ")
    page.wait_text("#pause", "Resume")
    cluster.client().put("b", "2")
    page.click("#now")
    page.wait_text("#story tbody", f"revision {rev + 1} is committed")  # it was recorded meanwhile

    page.click("#save")
    file = wait(lambda: list(browser.downloads.glob("*.html")), what="the file")[0]
    assert "<img src=x" not in file.read_text()
    offline = browser.open(f"file://{file}")
    offline.wait_text("#story tbody", f"applies revision {rev}")
    assert offline.text("#headline") == "Saved recording"
    assert offline.run("document.querySelector('#members').inert")  # what is shown there is not the cluster of today
    before = offline.run("document.querySelector('#diagram').innerHTML")
    offline.press("ArrowLeft")
    offline.wait(f"document.querySelector('#diagram').innerHTML !== {json.dumps(before)}")
    assert not offline.complaints
    offline.close()


@pytest.mark.slow
def test_a_failover_is_shown_even_on_the_page_served_by_the_dead_leader(
    cluster: Cluster, browser: Browser, page: Page
) -> None:
    old = cluster.leader()
    its_own = browser.open(f"http://{old.address}/", prefers_reduced_motion="reduce")
    its_own.wait_text("#headline", "can survive 1 more failure")
    old.kill()
    new = cluster.leader()
    other = next(node for node in cluster.running if node is not new)
    for one in (page, its_own):
        one.wait_text("#headline", "At risk: one more failure stops writes.")
        one.wait_text("#facts", f"{old.name} is unreachable. Restart it.")
        one.wait_text("#facts", f"Leader: {new.name}.")
        one.wait_text("#story tbody", f"{other.name}\tvotes for {new.name}")
        one.wait_text("#members", "✕ silent")
    new.kill()
    for one in (page, its_own):
        one.wait_text("#headline", "Outage: only 1 of 3 members up.")
        one.wait_text("#facts", f"Restart {' and '.join(sorted([old.name, new.name]))}, or check the network.")
    other.kill()
    page.wait_text("#headline", "Offline: can't reach any member.")
    page.wait_text("#moment", "waiting")
    # The headline and the player react immediately, but the picture follows only after SETTLE_MS (recording.js).
    wait(lambda: page.text("#members").count("✕ silent") == 3, what="all three members are shown as silent")
    cluster.start_nodes()
    page.wait_text("#headline", "can survive 1 more failure")
    its_own.close()


@pytest.mark.release
def test_a_write_from_the_dashboard_is_highlighted_under_heavy_load(cluster: Cluster, page: Page) -> None:
    many = b"".join(b'{"op":"put","key":"load","value":%d}\n' % n for n in range(64))
    stop = threading.Event()

    def load() -> None:
        with Talk(cluster.leader().address) as talk:
            while not stop.is_set():
                talk.send(many)
                for _ in range(64):
                    talk.line()

    def is_in_the_next_rows() -> bool:
        """Move on with the slider. In the live picture, later writes may push mine out before anybody looks."""
        nonlocal row
        row = min(row + 3, page.run("Number(document.querySelector('#scrub').max)"))
        page.type("#scrub", str(row))
        page.wait_drawn()
        return page.run("document.querySelectorAll('#story .mine').length") > 5

    threads = [threading.Thread(target=load) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        row = page.run("Number(document.querySelector('#scrub').max)")
        write(page, "during", "load")
        wait(is_in_the_next_rows, 30, "the story tells of my write")
        assert "Leader: " in page.text("#facts")
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@pytest.mark.slow
def test_the_tour_can_be_stepped_through_without_fault_injection(cluster: Cluster, page: Page) -> None:
    page.click("#guide")
    for step in (1, 4, 5, 7, 8, 9, 10, 11, 12, 14, 15):  # the others continue a step that was skipped
        assert page.text("#tour h2").startswith(f"Step {step} of 15")
        if step == 5:
            page.wait_text("#tour", "Fault injection requires a cluster started with “ddb up”.")
            page.click("#members button")
            assert "Fault injection is only available" in page.text("#member")
            assert page.run("document.querySelector('#faults').hidden")
            page.click("#member [value=close]")
        page.click("#skip")
    assert page.run("document.querySelector('#tour').hidden")


@pytest.mark.slow
def test_the_registry_page_links_to_the_nodes(cluster: Cluster, browser: Browser) -> None:
    assert cluster.registry
    cluster.start_nodes()
    page = browser.open(f"http://{cluster.registry.address}/")
    page.wait_text("#headline", "3 registered")
    assert page.run("document.querySelector('#nodes a').href") in [f"http://{node.address}/" for node in cluster.nodes]
    assert not page.complaints
    page.close()


@pytest.mark.slow
def test_a_secured_cluster_wants_a_token(tmp_path: Path, browser: Browser) -> None:
    with Cluster(tmp_path, 3, secure=True) as cluster:
        assert cluster.registry
        credentials = (cluster.registry.directory / "admin.ddb").read_text()
        page = browser.open(f"https://{cluster.nodes[0].address}/", prefers_reduced_motion="reduce")
        for attempt in ("wrong", credentials):
            page.wait("document.querySelector('#sign-in').open")
            assert page.text("#headline") == "Connecting to the cluster …"
            page.type("#sign-in input", attempt)
            page.click("#sign-in button")
        page.wait_text("#headline", "can survive 1 more failure")
        page.wait_text("#user", "Signed in as admin")
        assert page.text("nav [aria-current=page]") == "Health"
        page.click("nav [href='#live']")
        rev = write(page, "city", "Oslo")
        page.wait_text("#story tbody", f"applies revision {rev}")
        cluster.nodes[0].kill()
        page.wait_text("#headline", "one more failure stops writes")
        assert write(page, "city", "Rome") > rev
        assert not page.complaints
        page.close()


@pytest.mark.slow
def test_a_sign_in_survives_reloads_until_the_user_signs_out_or_is_removed(tmp_path: Path, browser: Browser) -> None:
    token = "t" * 43
    with Cluster(tmp_path, 1, secure=True) as cluster:
        db, url = cluster.client(), f"https://{cluster.nodes[0].address}/"
        db.call({"op": "user_add", "name": "ops", "hash": hash_token(token), "allow": {"": "admin"}})
        page = browser.open(url)
        sign_in(page, token)
        page.wait_text("#facts", "Leader: n1")
        page.reload()
        page.wait_text("#facts", "Leader: n1")
        assert token not in page.run("location.href + document.cookie + JSON.stringify(localStorage)")
        with closing(browser.open(url)) as other:
            other.wait("document.querySelector('#sign-in').open")

        page.reload("#sign-out")
        page.wait("document.querySelector('#sign-in').open")
        assert page.run("sessionStorage.length") == 0 and "n1" not in page.text()
        sign_in(page, token)  # signing out doesn't revoke the token
        page.wait_text("#facts", "Leader: n1")

        db.call({"op": "user_remove", "name": "ops"})
        page.reload()
        page.wait_text("#sign-in", "This token is not valid.")
        assert cluster.registry
        page.type("#sign-in input", (cluster.registry.directory / "admin.ddb").read_text())
        page.reload("#sign-in button")
        page.wait_text("#facts", "Leader: n1")
        assert not page.complaints
        page.close()

        blocked = "Object.defineProperty(window, 'sessionStorage', { get() { throw new Error() }, configurable: true })"
        page = browser.open(url, first=blocked)
        sign_in(page, (cluster.registry.directory / "admin.ddb").read_text())
        page.wait_text("#facts", "Leader: n1")
