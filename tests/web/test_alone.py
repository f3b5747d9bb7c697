"""The live page with a cluster that is made up in the browser, so that it can fail and hurry as a test wants."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.browser import Browser, Page, needs_chromium
from tests.support.processes import REPOSITORY

pytestmark = needs_chromium

FAKE = """
const [later, load] = [setTimeout, fetch];
window.setTimeout = (act, ms) => later(act, ms / 20);
window.fake = { keys: [..."bdfhj"], limit: 3, rev: 1, fails: false, nodes: ["n1"], traced: [] };
fake.put = (...keys) => {
  fake.keys = [...new Set([...fake.keys, ...keys])].sort();
  fake.tell(...keys.map((key) => ({ event: "put", key, value: 1, rev: ++fake.rev, version: 1 })));
};
fake.listed = () => [...document.querySelectorAll("#list span")].map((one) => one.textContent).join(" ");
const members = ["n1", "n2", "n3"].map((name, at) => ({ name, address: at ? `${name}:1` : location.host }));
const answer = {
  members: () => ({ members }),
  count: () => ({ count: fake.keys.length }),
  scan: ({ start = "" }) => {
    const found = fake.keys.filter((key) => key >= start);
    const items = found.slice(0, fake.limit).map((key) => ({ key, rev: 1 }));
    return { items, more: found.length > items.length, rev: fake.rev };
  },
};
window.fetch = top !== window ? top.fetch : async (address, { body } = {}) => {
  const { host, pathname } = new URL(address, location);
  if (pathname === "/nodes") {
    fake.looks += 1;
    return Response.json({ nodes: fake.nodes.map((name) => ({ name, address: "n:1" })) });
  }
  if (pathname === "/trace") {
    fake.traced.push(host);
    return Response.json({ message: "Not for you." }, { status: 403 });
  }
  if (pathname === "/watch") {
    const lines = (events) => events.map((event) => `data: ${JSON.stringify(event)}\\n\\n`).join("");
    const start = (stream) => (fake.tell = (...events) => stream.enqueue(new TextEncoder().encode(lines(events))));
    return new Response(new ReadableStream({ start }));
  }
  if (pathname !== "/rpc") return load(address);
  const request = JSON.parse(body);
  return Response.json(fake.fails ? { ok: false, message: "No leader." } : { ok: true, ...answer[request.op]?.(request) });
};
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("downloads")) as browser:
        yield browser


@pytest.fixture(scope="module")
def files() -> Iterator[str]:
    """The URL of the page's files."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(REPOSITORY / "ddb"))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/web"
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def page(browser: Browser, files: str) -> Iterator[Page]:
    """The page that lists keys."""
    page = browser.open(f"{files}/index.html#keys", first=FAKE)
    yield page
    assert not page.complaints


@pytest.fixture
def keys(page: Page) -> Page:
    """The same, with the first three of five keys."""
    page.run("Object.assign(fake, { keys: [...'bdfhj'], limit: 3, tell: null })")
    page.type("#find", "")
    page.wait("!!fake.tell")
    lists(page, "b d f")
    return page


def lists(page: Page, keys: str) -> None:
    """Wait until the page lists these keys."""
    page.wait(f"fake.listed() === {json.dumps(keys)}", 5)


@pytest.mark.slow
def test_any_text_is_read_quickly_and_numbers_stay_as_they_are(keys: Page) -> None:
    values = r"""[`"${"x".repeat(9e6)}"`, `"${"\\n".repeat(1e6)}"`, '{"1.0":"1.0 \\" 2.0","\\\\":7}',
        "[1.0,-0.0,-1E+5,1e300,9007199254740993]"]"""
    others = r"""["{1.0: 2}", "{" + '\\"a\\":'.repeat(4e4)]"""
    kept = keys.run(
        f"""Promise.all([import('/web/connection.js'), import('/web/keys.js')]).then(([connection, keys]) => {{
            const isKept = (text) => connection.format(connection.parse(text)) === text;
            return [...{values}.map(isKept), ...{others}.map((text) => keys.valueIn(text) === text)];
        }})"""
    )
    assert kept == [True] * 6


def test_the_list_of_keys_stays_right_while_others_write(keys: Page) -> None:
    keys.run("fake.put('a')")
    lists(keys, "a b d f")
    keys.run("fake.put('c', 'g')")
    lists(keys, "a b c d f")
    keys.run("document.querySelector('#more').click(), document.querySelector('#more').click()")
    lists(keys, "a b c d f g h j")
    for key in ("i", "ee", "e", "k"):
        keys.run(f"fake.put('{key}')")
    lists(keys, "a b c d e ee f g h i j k")

    keys.run(
        """(async () => {
            fake.put("gone");
            await new Promise((done) => later(done, 2)); // the page has heard of it, and not shown it
            [fake.keys, fake.fails] = [["a", "b"], true];
            document.querySelector("#find").dispatchEvent(new Event("input"));
        })()"""
    )
    keys.wait_text("#found", "No leader.")
    assert keys.run("fake.listed()") == ""
    keys.run("fake.fails = false")
    lists(keys, "a b")


@pytest.mark.slow
def test_the_list_of_keys_does_not_grow_without_limit(keys: Page) -> None:
    keys.run("fake.limit = 10")
    keys.type("#find", "")
    lists(keys, "b d f h j")
    keys.run("fake.put(...Array.from({ length: 5000 }, (_, n) => `c${n + 1000}`))")
    keys.wait_text("#found", "5,000 of 5,005")
    assert keys.run("fake.listed().slice(-11)") == "c5997 c5998"
    keys.run("fake.put('c1', 'cc')")
    keys.wait_text("#found", "5,000 of 5,007")
    assert keys.run("fake.listed().slice(0, 10)") == "b c1 c1000"
    keys.click("#more")
    keys.wait("fake.listed().endsWith(' c5999 cc d f h j')")


def test_a_page_whose_user_may_not_see_the_trace_stays_at_its_node(keys: Page) -> None:
    asked = keys.wait("fake.traced.length > 3 && fake.traced")
    assert len(set(asked)) == 1
    keys.wait_text("#headline", "You can only see keys on this page.")


def test_keyboard_and_screen_reader_are_told_what_concerns_them(browser: Browser, files: str, keys: Page) -> None:
    for key in (" ", "ArrowLeft"):
        keys.press(key)
    keys.run("new Promise(requestAnimationFrame).then(() => new Promise(requestAnimationFrame)).then(() => 0)")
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


def test_an_address_with_an_unknown_part_shows_the_live_view(keys: Page) -> None:
    keys.run("location.hash = '/x'")
    keys.wait_text("nav [aria-current=page]", "Live")
    keys.press("ArrowLeft")  # before anything has happened
    keys.run("location.hash = 'keys'")
    keys.wait_text("nav [aria-current=page]", "Keys")


def test_a_recording_that_has_lost_its_beginning_is_saved_and_shown(browser: Browser, files: str, keys: Page) -> None:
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
