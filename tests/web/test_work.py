"""The view *Work* of the dashboard, and the page's layout."""

from __future__ import annotations

import re
import time
from hashlib import sha256

import pytest

from ddb.client.recipe_keys import prefix_of
from ddb.state.queue_orders import intent_of
from ddb.tools.cli.console import WHO_STOPS
from tests.support.browser import needs_chromium
from tests.support.harness import Cluster, wait

pytestmark = needs_chromium

HOSTILE = '<img src=x onerror=alert(1)>"\\%2F/🦉'
RECORDING = """
const load = fetch;
if (top === window) window.sent = [];
window.fetch = async (address, options) => {
  const request = JSON.parse(options?.body ?? "{}");
  const isHeader = request.op === "work_status" && !request.queue;
  if (isHeader) top.polls = (top.polls ?? 0) + 1;
  else if (request.op && !["status", "health", "members"].includes(request.op)) top.sent.push(request); // not polls
  const reply = await top.intercept?.(request);
  return reply ? Response.json(reply) : load(address, request.op ? { ...options, body: JSON.stringify(request) } : options);
};
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("work"), 1) as cluster:
        yield cluster


@pytest.fixture
def db(cluster):
    db = cluster.client()
    while db.call({"op": "delete_range", "prefix": "ddb/"})["more"]:
        pass
    return db


@pytest.fixture
def page(browser, cluster, db):
    page = browser.open(f"http://{cluster.nodes[0].address}/#work", first=RECORDING)
    page.wait_text("#work-read", "As of")
    yield page
    assert not page.run("document.images.length")
    assert not page.complaints
    page.close()


def shows(page, section, label, texts):
    page.click("#work-refresh")
    cells = f"""[...document.querySelectorAll('#{section} [data-label="{label}"]')].map((one) => one.textContent)"""
    try:
        wait(lambda: page.run(cells) == texts, what=f"{label}: {texts}")
    except AssertionError as error:
        error.add_note(f"The page shows: {page.text('#work')}\nIts last requests: {page.run('top.sent?.slice(-9)')}")
        raise


def grant(db):
    return db.call({"op": "lease_grant", "ttl": 600})["lease"]


def contend(db, kind, name, value, mark=""):
    lease = grant(db)
    key = f"{prefix_of(kind, name)}{mark}{lease:016x}"
    return key, db.call({"op": "put", "key": key, "value": value, "lease": lease})["rev"]


def take(db, queue, error=None):
    request = {"queue": queue, "lease": grant(db)}
    number = db.call({"op": "queue_take", "worker": "<b>w", "attempts_max": 1, **request})["number"]
    if error:
        db.call({"op": "queue_give_back", "number": number, "error": error, **request})


def fail(db, queue, values):
    """Put items that have failed, and return their numbers."""
    db.queue(queue).put_all(values)
    request = {"queue": queue, "lease": grant(db)}
    taken = db._call_many([{"op": "queue_take", "attempts_max": 1, "worker": "<b>w", **request} for _ in values], None)
    db._call_many(
        [{"op": "queue_give_back", "number": one["number"], "error": HOSTILE, **request} for one in taken], None
    )
    return [one["number"] for one in taken]


def open_items(page, state, values):
    page.click("#work-refresh")
    page.wait(f"!!document.querySelector('#queues [value={state}]')")
    page.click(f"#queues [value={state}]")
    shows(page, "items", "Value", values)


def hold(page, condition):
    """Hold the first request that meets the JavaScript `condition` back, until the page runs `release()`."""
    page.run(
        f"window.intercept = (request) => !window.release && {condition} && new Promise((go) => (release = go)), 0"
    )


@pytest.mark.slow
def test_releasing_a_lock_needs_confirmation_and_the_holder_detects_the_loss(db, page):
    lock = db.lock(HOSTILE, ttl_s=3, value="<i>hung")
    lock.acquire()
    contend(db, "lock", HOSTILE, "second")
    [lease] = db.call({"op": "lease_list", "key": next(iter(db.scan_all("ddb/lock/"))).key})["leases"]
    shows(page, "locks", "Waiters", ["1 (next: second)"])
    for answer, told in (("no", "Nothing was changed"), ("yes", f"Released {HOSTILE}.")):
        page.click("[value=release]")
        assert HOSTILE in page.wait_text("#destroy", "<i>hung")
        assert " ".join(WHO_STOPS.split()) in page.text("#destroy").replace("“", "`").replace("”", "`")
        page.click(f"#destroy [value={answer}]")
        page.wait_text("#work-told", told)
    shows(page, "locks", "Holder", ["second"])
    assert lease["lease"] not in [one["lease"] for one in db.call({"op": "lease_list"})["leases"]]
    wait(lambda: lock.lost, what="the holder to learn of it")


@pytest.mark.slow
def test_the_release_button_does_nothing_if_the_lock_holder_has_changed(db, page):
    key, _ = contend(db, "lock", "a", "first")
    shows(page, "locks", "Holder", ["first"])
    page.click("[value=release]")
    db.call({"op": "put", "key": key, "value": "later", "lease": grant(db)})
    shows(page, "locks", "Holder", ["later"])
    page.click("#destroy .main")
    page.wait_text("#work-told", "nothing was released")
    assert db.get(key).value == "later"


@pytest.mark.slow
def test_the_lock_list_shows_every_holder_and_excludes_waiters(db, page):
    contend(db, "election", "e", "leader")
    for index, mark in enumerate("rrwr"):
        contend(db, "rwlock", "rw", f"{mark}{index}", mark)
    with db.semaphore("s", 20, value="s0"):
        for index in range(1, 22):
            contend(db, "semaphore", "s", f"s{index}", "20-")
        shows(page, "locks", "Holder", ["leader", "r0", "r1", *(f"s{index}" for index in range(17))])
        page.click("#locks [value=next]")
        shows(page, "locks", "Holder", ["s17", "s18", "s19"])


@pytest.mark.slow
def test_failed_items_are_retried_and_dropped(db, page):
    queue = db.queue(HOSTILE)
    queue.put_all([10**30, "<img src=x>", "runs", "waits"])
    queue.put("later", delay_s=600)
    for error in (HOSTILE, "full", None):
        take(db, HOSTILE, error)
    shows(page, "queues", "Running", ["1"])
    states = {"waiting": ["waits"], "running": ["runs"], "delayed": ["later"], "failed": [str(10**30), "<img src=x>"]}
    for state, values in states.items():
        assert page.text(f"#queues [value={state}]") == str(len(values))
        page.click(f"#queues [value={state}]")
        shows(page, "items", "Value", values)
    shows(page, "items", "Error", [HOSTILE, "full"])
    shows(page, "items", "Worker", ["<b>w"] * 2)
    assert "permissions" not in page.text("#work")
    page.resize(360, 640)
    assert page.run("document.documentElement.scrollWidth") <= 360
    page.click("[value=retry]")
    shows(page, "items", "Item", ["2"])
    page.click("[value=drop]")
    page.wait_text("#destroy", "<img src=x>")
    assert len(queue.failed()) == 1
    page.click("#destroy .main")
    page.wait_text("#work-told", "Item 2 was dropped")
    assert not queue.failed() and queue.get() == 10**30


@pytest.mark.slow
def test_focus_moves_to_a_nearby_element_when_the_focused_button_disappears(db, page):
    def press(selector):
        page.run(f"document.querySelector('{selector}').focus()")
        page.click(selector)

    def has_focus(selector):
        page.wait(f"document.activeElement === document.querySelector('{selector}')")

    fail(db, "q", ["a", "b", "c"])
    contend(db, "lock", "a", "first")
    open_items(page, "failed", ["a", "b", "c"])
    assert page.run("[...document.querySelectorAll('th')].every((one) => one.textContent)")
    press("[value=retry]")
    shows(page, "items", "Value", ["b", "c"])
    has_focus("[value=retry]")
    press("[value=drop]")
    page.click("#destroy .main")
    shows(page, "items", "Value", ["c"])
    has_focus("[value=drop]")
    press("#retry-all")
    page.wait_text("#work-told", "Retried 1 item")
    has_focus("#retry-all")
    press("#items-close")
    has_focus("#queues h2")
    shows(page, "locks", "Holder", ["first"])
    press("[value=release]")
    page.click("#destroy .main")
    has_focus("#locks h2")

    key, _ = contend(db, "lock", "a", "second")
    shows(page, "locks", "Holder", ["second"])
    press("[value=release]")
    db.delete(key)
    shows(page, "locks", "Holder", [])
    page.click("#destroy [value=no]")
    has_focus("#locks h2")


@pytest.mark.slow
def test_jobs_show_whether_they_run_have_died_or_are_overdue(db, page):
    at = time.time() - 7200
    _, token = contend(db, "once", "a", "host")
    for name, result, more in (("a", "running", {}), ("b", "running", {"overdue_s": 86400}), ("c", "failed", {})):
        run = {"host": "h", "token": token, "started_at": at, "result": result, "error": name == "c" and HOSTILE}
        db.put(f"ddb/once/{name}/record", {"every_s": 3600.0, "created_at": at, "runs": [run], **more})
    db.put("ddb/once/d/record", {"runs": [None]})
    shows(page, "jobs", "Result", ["running", "died", f"failed: {HOSTILE}", "The record is corrupt."])
    shows(page, "jobs", "Last success", ["never (overdue)", "never", "never (overdue)", ""])
    shows(page, "jobs", "", ["Release", "", "", ""])


@pytest.mark.release
def test_long_lists_are_paginated_and_need_few_requests(db, page):
    page.run("location.hash = 'live'")
    names = [f"q{index:03}" for index in range(1000)]
    db._call_many([{"op": "queue_put", "queue": name, "value": 1} for name in names], None)
    for _ in range(20):
        db.queue("q000").put_all([1] * 1000)
    page.run("sent.length = 0, location.hash = 'work'")
    page.wait_text("#queues", "20,001")
    sent = page.run("sent")
    assert len(sent) < 50 and {one["op"] for one in sent} <= {"ping", "scan", "work_status"}
    page.click("#queues [value=next]")
    shows(page, "queues", "Name", names[20:40])
    page.click("#queues [value=previous]")
    shows(page, "queues", "Name", names[:20])
    page.type("#work-find", "q99")
    shows(page, "queues", "Name", names[990:])


@pytest.mark.slow
def test_auto_refresh_is_throttled_and_pauses_while_the_page_is_hidden(db, page):
    # The page's clock moves only with its requests, 100 ms for each, and when the test says so.
    page.run("window.skipped = 0, performance.now = () => skipped + 100 * sent.length")
    ticks = "new Promise((done) => setTimeout(done, 600))"
    page.run("document.querySelector('#work-read').textContent = '', document.querySelector('#work-refresh').click()")
    page.wait_text("#work-read", "As of")
    before = page.run("sent.length")
    took_ms = 100 * (before - 1 - page.run("sent.findLastIndex((one) => one.op === 'ping')"))
    db.queue("new").put(1)
    page.run(f"skipped += {20 * took_ms}, {ticks}")
    assert page.run("sent.length") == before
    page.run(f"Object.defineProperty(document, 'hidden', {{value: true, configurable: true}}), skipped += 1e6, {ticks}")
    assert page.run("sent.length") == before
    page.run("delete document.hidden")
    page.wait_text("#queues", "new")


@pytest.mark.slow
def test_users_see_only_readable_entries_and_can_act_only_on_writable_ones(tmp_path, browser):
    token = "t" * 43
    with Cluster(tmp_path, 1, secure=True) as cluster:
        db = cluster.client()
        for name in ("a", "ab", "secret"):
            contend(db, "lock", name, "host")
            fail(db, name, [1])
        allow = {"ddb/queue/a/": "r", "ddb/lock/a": "r", "ddb/lock/ab/": "rw", "ddb/lock/secret/0": "r"}
        db.call({"op": "user_add", "name": "app", "hash": sha256(token.encode()).hexdigest(), "allow": allow})
        page = browser.open(f"https://{cluster.nodes[0].address}/#work")
        page.wait("document.querySelector('#sign-in').open")
        page.type("#sign-in input", token)
        page.click("#sign-in button")
        shows(page, "locks", "", ["", "Release"])
        page.click("[value=release]")
        page.click("#destroy .main")
        page.wait_text("#work-told", "Released ab.")
        shows(page, "locks", "Name", ["a"])
        page.wait_text("#stuck", "1 failed item (your permissions may hide others).")
        page.wait_text("#jobs", "None. Your permissions may hide some entries.")
        open_items(page, "failed", ["1"])
        assert "Retry" not in page.text("#items") and "permissions" in page.text("#locks")
        page.close()


@pytest.mark.slow
def test_the_layout_adapts_to_desktop_and_phone_screens(page):
    page.run("location.hash = 'keys'")
    page.wait("document.querySelector('#list').offsetWidth > 0.9 * innerWidth")
    page.resize(360, 560)
    page.run("location.hash = 'live'")
    page.wait("document.querySelector('#pause').offsetWidth")
    assert "ddb" in page.text("#top")
    assert page.run("scrollTo(0, 0), document.querySelector('#pause').getBoundingClientRect().bottom <= innerHeight")


@pytest.mark.slow
def test_an_item_that_changes_state_after_the_scan_is_not_shown(db, page):
    first, _ = fail(db, "q", ["leaves", "stays"])
    shows(page, "queues", "Failed", ["2"])
    page.run("performance.now = () => 0")  # the lists no longer refresh by themselves
    hold(page, "request.op === 'get'")
    page.click("#queues [value=failed]")
    page.wait("!!window.release")
    db.call({"op": "queue_retry", "queue": "q", "number": first})
    page.run("release()")
    assert page.wait_text("#items", "1 row disappeared").count("Drop") == 1


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("state", ["failed", "waiting", "running"])
def test_the_drop_button_does_nothing_if_the_item_has_changed_state(db, page, state):
    [number] = fail(db, "q", ["precious"])
    lease = grant(db)
    leave = {
        "failed": {"op": "queue_retry", "queue": "q", "number": number},
        "waiting": {"op": "queue_take", "queue": "q", "lease": lease},
        "running": {"op": "queue_release", "queue": "q", "lease": lease},
    }
    for earlier in list(leave)[: list(leave).index(state)]:
        db.call(leave[earlier])
    open_items(page, state, ["precious"])
    page.click("[value=drop]")
    assert ("keeps running" in page.wait_text("#destroy", "precious")) == (state == "running")
    db.call(leave[state])
    page.click("#destroy .main")
    page.wait_text("#work-told", "nothing was dropped")

    open_items(page, "running" if state == "waiting" else "waiting", ["precious"])
    before = db.call({"op": "count"})["rev"]
    page.click("[value=drop]")
    page.click("#destroy .main")
    page.wait_text("#work-told", f"Item {number} was dropped")
    assert [item.key for item in db.scan_all("ddb/queue/q/")] == ["ddb/queue/q/tickets"]
    changes = db.call({"op": "history", "prefix": "ddb/queue/", "from": before + 1})["changes"]
    assert intent_of(changes) is None  # so `ddb undo` brings it back


@pytest.mark.slow
def test_the_item_list_shows_a_preview_and_the_detail_view_shows_the_full_item(db, page):
    fail(db, "q", [["x" * 5000, 10**30, 1.0]])
    [info] = db.scan_all("ddb/queue/q/info/")
    traceback = f"Traceback:\n  line 1\n{HOSTILE}"
    db.put(info.key, {**info.value, "traceback": traceback})
    open_items(page, "failed", ['["' + "x" * 118 + "…"])
    assert all(one["brief"] for one in page.run("sent") if "/dead/" in one.get("key", ""))
    page.click("[value=show]")
    page.wait_text("#item", "Traceback")
    state, *rest = page.run("[...document.querySelectorAll('#item dd')].map((one) => one.innerText)")
    assert re.fullmatch(r"failed for \d+ s", state)
    assert rest == ["1", "<b>w", HOSTILE, traceback, f'[\n  "{"x" * 5000}",\n  {10**30},\n  1.0\n]']


@pytest.mark.slow
def test_item_and_lock_ages_are_shown_and_items_are_listed_while_the_node_is_still_counting(db, page):
    contend(db, "lock", "a", "holder")
    db.queue("q").put("runs")
    take(db, "q")
    page.click("#work-refresh")
    for label in ("Held for", "Oldest", "Longest running"):
        page.wait(f"""/^\\d+ s$/.test(document.querySelector('[data-label="{label}"]')?.textContent)""")
    page.run(
        """window.intercept = (request) => request.op === "work_status" && { ok: false, error: "overloaded" }, 0"""
    )
    shows(page, "queues", "Running", ["?"])
    open_items(page, "running", ["runs"])


@pytest.mark.slow
def test_the_header_warns_about_stuck_work_on_any_tab_and_clears_stale_warnings(db, page):
    colour = "(one => (one.dataset.mood = 'good', getComputedStyle(one).borderColor))(document.querySelector('#top'))"
    changed = "document.dispatchEvent(new Event('visibilitychange'))"
    page.run("location.hash = 'health'")
    page.wait("stuck.hidden")
    green = page.run(colour)
    fail(db, "q", [1, 2])
    with pytest.raises(ZeroDivisionError):
        db.once("job", lambda: 1 / 0, every_s=0.01)
    page.wait_text("#top", "2 failed items, 1 failed job, 1 overdue job. Open the Work tab")
    assert page.run(colour) != green
    polls = page.run("Object.defineProperty(document, 'hidden', {value: true, configurable: true}), polls")
    assert page.run(f"{changed}, polls") == polls
    page.run("window.intercept = ({ op }) => op === 'work_status' && { ok: false, error: 'overloaded' }, 0")
    page.run(f"delete document.hidden, {changed}")
    assert "failed items" not in page.wait_text("#top", "currently unavailable")
    stalled = "{ ok: true, waiting: 3, failing: 3, stalled: 1, oldest: 172, oldest_is_exact: true }"
    page.run(f"window.intercept = ({{ op }}) => op === 'work_status' && {stalled}, location.hash = 'work', {changed}")
    page.wait_text("#top", "3 failing items, 1 stalled queue.")
    assert "2 min 52 s" in page.wait_text("#queues", "q (3 failing) (stalled)")


@pytest.mark.slow
def test_retry_all_shows_progress_or_the_reason_it_was_rejected(db, page):
    for _ in range(3):
        fail(db, "q", [1] * 1000)
    open_items(page, "failed", ["1"] * 20)
    page.run("window.intercept = ({ op }) => op === 'queue_retry_all' && { ok: false, message: 'Upgrade first.' }, 0")
    page.click("#retry-all")
    page.wait_text("#work-told", "Upgrade first.")
    page.wait_text("#top", "3,000 failed items")
    hold(page, "request.upto")
    page.click("#retry-all")
    page.wait("!!window.release")
    assert re.match(r"Retried [1-9][\d,]* items in q so far", page.text("#work-told"))
    assert "Drop" not in page.text("#items")
    page.run("release()")
    page.wait_text("#work-told", "Retried 3,000 items in q.")
    shows(page, "queues", "Waiting", ["3,000"])
    page.wait("stuck.hidden")
