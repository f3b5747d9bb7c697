"""The dashboard against a fake cluster inside the browser, whose failures and timing the test controls."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.support.browser import Browser, Page, needs_chromium, served
from tests.support.processes import REPOSITORY

pytestmark = needs_chromium

FAKE = """
const [later, load] = [setTimeout, fetch];
window.setTimeout = (act, ms) => later(act, ms / 20);
window.fake = { nodes: ["n1"], traced: [] };
const members = ["n1", "n2", "n3"].map((name, at) => ({ name, address: at ? `${name}:1` : location.host }));
const answer = {
  members: () => ({ members }),
  count: () => ({ count: 0 }),
  scan: () => ({ items: [], more: false, rev: 1 }),
};
window.fetch = top !== window ? top.fetch : async (address, { body } = {}) => {
  const { host, pathname } = new URL(address, location);
  if (pathname === "/nodes") {
    fake.looks += 1;
    return Response.json({ nodes: fake.nodes.map((name) => ({ name, address: "n:1" })) });
  }
  if (pathname === "/trace") {
    fake.traced.push(host);
    if (fake.isSilent) await new Promise(() => {});
    return Response.json({ message: "Not for you." }, { status: 403 });
  }
  if (pathname === "/watch") return new Response(new ReadableStream());
  if (pathname !== "/rpc") return load(address);
  const request = JSON.parse(body);
  return Response.json({ ok: true, ...answer[request.op]?.(request) });
};
"""


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of the page's files, laid out as a node serves them."""
    root = tmp_path_factory.mktemp("files")
    for path in ("web", "web/index.html", "web/registry.html"):
        (root / path.removeprefix("web/")).symlink_to(REPOSITORY / "ddb" / path)
    with served(root) as url:
        yield url


@pytest.fixture(scope="module")
def page(browser: Browser, files: str) -> Iterator[Page]:
    """The page that lists keys."""
    page = browser.open(f"{files}/index.html#keys", first=FAKE)
    yield page
    assert not page.complaints


@pytest.fixture
def keys(page: Page) -> Page:
    """The same, once it has listed them."""
    page.wait_text("#found", "There are no keys yet.")
    return page


@pytest.mark.slow
def test_a_forbidden_trace_request_shows_a_notice_and_does_not_trigger_failover(keys: Page) -> None:
    asked = keys.wait("fake.traced.length > 3 && fake.traced")
    assert len(set(asked)) == 1
    keys.wait_text("#headline", "Only the Keys and Work tabs are available.")


@pytest.mark.slow
def test_hidden_playback_shortcuts_are_ignored_and_refreshes_do_not_disturb_screen_readers(
    browser: Browser, files: str, keys: Page
) -> None:
    for key in (" ", "ArrowLeft"):
        keys.press(key)
    keys.wait_drawn()
    assert keys.run("document.querySelector('#pause').textContent") == "Pause"  # it is on another part of the page
    assert keys.text("nav [aria-current=page]") == "Keys"
    assert keys.run("!!document.querySelector('#headline').closest('[aria-live]')")
    assert not keys.run("!!document.querySelector('#facts').closest('[aria-live], [role]')")  # it changes all the time

    registry = browser.open(f"{files}/registry.html", first=FAKE)
    registry.wait_text("#nodes", "n1 at n:1")
    registry.run("document.querySelector('#nodes a').focus(), fake.looks = 0")
    registry.wait("fake.looks > 2")
    assert registry.run("document.activeElement.textContent") == "n1 at n:1"
    registry.run("fake.nodes.push('n2')")
    registry.wait_text("#nodes", "n2 at n:1")
    registry.close()


def test_stepping_back_before_anything_has_happened_is_harmless(browser: Browser, files: str) -> None:
    live = browser.open(f"{files}/index.html#live", first=f"{FAKE} fake.isSilent = true;")
    live.wait_text("nav [aria-current=page]", "Live")
    live.press("ArrowLeft")
    assert not live.complaints
    live.close()


def test_an_unknown_url_fragment_shows_the_first_tab(keys: Page) -> None:
    keys.run("location.hash = 'work'")
    keys.wait_text("nav [aria-current=page]", "Work")
    keys.run("location.hash = '/x'")
    keys.wait_text("nav [aria-current=page]", "Keys")  # the user is no administrator


@pytest.mark.slow
def test_a_recording_whose_oldest_rows_were_dropped_can_be_saved_and_replayed(
    browser: Browser, files: str, keys: Page
) -> None:
    lose = """
        import('/web/recording.js').then(({ Recording }) => {
            const recording = new Recording();
            recording.rows = Array.from({ length: 40000 }, (_, n) => ({ at: 1e12 + n, base: 1e12, marks: [], arrows: [] }));
            const event = { event: "connected", node: "n1", peer: "n2" };
            [1, 2].forEach((n) => recording.take({ ...event, n, at: 1.1e12 }));
            recording.settle(performance.now() + 500); // whatever the time of day is
            return JSON.stringify({ ...recording.toJSON(), rows: recording.rows.slice(0, 5) });
        })"""
    saved = keys.run(lose)
    show = f"""
        document.addEventListener("readystatechange", () => {{
            const script = document.createElement("script");
            Object.assign(script, {{ type: "application/json", id: "recording", textContent: {json.dumps(saved)} }});
            document.body.append(script);
        }}, {{ once: true }});"""
    page = browser.open(f"{files}/index.html", first=FAKE + show)
    page.wait_text("#facts", "Step through it")
    assert "2001" in page.text("#facts")
    for _ in range(3):
        page.press("ArrowLeft")
    page.wait("document.querySelector('#scrub').value === '2'")
    assert page.text("#moment").count(":") == 2
    assert not page.complaints
    page.close()


def test_a_recording_with_missing_events_still_pairs_messages_and_identifies_the_leader(page: Page) -> None:
    to_n3 = {"node": "n1", "peer": "n3", "first": 68, "last": 68, "term": 2}
    events: list[dict[str, object]] = [
        {"event": "sent", "message": "append"},  # is lost: n3 has only just started
        {"event": "sent", "message": "append"},
        {"event": "received", "message": "append_reply"},
        {"event": "sent", "message": "append"},
        {"event": "received", "message": "append_reply"},
        {"event": "role", "role": "leader", "leader": "n1"},
        {"event": "sent", "message": "vote_request"},
        {"event": "received", "message": "vote_reply"},
    ]
    events = [{**to_n3, "n": n, "at": 1000 + n, **event} for n, event in enumerate(events)]
    arrows, leader = page.run(
        f"""import('/web/recording.js').then(({{ Recording }}) => {{
            const recording = new Recording();
            {json.dumps(events)}.forEach((event) => recording.take(event));
            recording.take({{ event: "state", at: 5000, members: [{{ name: "n1", answers: true }}] }});
            recording.settle(Infinity);
            const arrows = recording.rows.flatMap((row) => row.arrows);
            return [arrows.map((one) => `${{one.from}} ${{one.start}}-${{one.end}}`), recording.membersAt(7)[0].leader];
        }})"""
    )
    assert arrows == ["n1 0-null", "n1 0-1", "n3 1-2", "n1 3-4", "n3 4-5", "n1 7-8", "n3 8-9"]
    assert leader == "n1"  # before the page was opened


def test_an_event_received_before_its_cause_is_displayed_after_the_cause(page: Page) -> None:
    rows = page.run(
        """import('/web/recording.js').then(async ({ Recording }) => {
            const [recording, append] = [new Recording(), { message: "append", n: 1, at: 1, first: 5, last: 5 }];
            recording.take({ ...append, event: "received", node: "n2", peer: "n1" });
            const told = performance.now();
            await new Promise((done) => setTimeout(done, 20));
            recording.take({ ...append, event: "appended", node: "n1" });
            recording.take({ ...append, event: "sent", node: "n1", peer: "n2", n: 2 });
            recording.settle(told + 500);
            recording.settle(Infinity);
            return recording.rows.map(({ marks, arrows }) => [marks.length, arrows.length]);
        })"""
    )
    assert rows == [[1, 0], [0, 1], [1, 0]]


def test_the_new_leader_is_shown_before_its_followers_despite_clock_skew(page: Page) -> None:
    order = page.run(
        """import('/web/recording.js').then(({ Recording }) => {
            const [recording, role] = [new Recording(), { event: "role", term: 3, leader: "n3" }];
            recording.take({ ...role, node: "n1", n: 1, at: 1, role: "follower" }); // its clock is behind
            recording.take({ ...role, node: "n3", n: 1, at: 5, role: "candidate", leader: null });
            recording.take({ ...role, node: "n3", n: 2, at: 6, role: "leader" });
            recording.settle(Infinity);
            return recording.rows.map(({ marks }) => marks.map((mark) => mark.role).join());
        })"""
    )
    assert order == ["candidate", "leader", "follower"]
