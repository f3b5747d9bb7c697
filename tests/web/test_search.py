"""The dashboard finds keys by a part of their names."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from ddb.security.credentials import hash_token
from tests.support.browser import needs_chromium
from tests.support.harness import Cluster
from tests.web.picture import sign_in

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '<img src=x onerror=alert(1)>"\\\u0001🦉'
KEYS = [
    "banner", "Banner/top", "flags/banner", "flags/dark", "site/BANNER/text", "app/flags/x", "x/ΟΔΟΣ", "x/Ärger",
    "x/İzmir", "x/Straße", "x/cafe\u0301", "x/a.b", "x/axb", "x/[a]*(", f"x/{HOSTILE}",
]  # fmt: skip
# Records the search's scans. A test can hold their replies back, make them fail, or make up an endless list of keys.
NETWORK = """
const load = fetch;
if (top === window) window.net = { scans: [], hold: null, fails: false, isEndless: false };
window.fetch = async (address, options) => {
  const [{ net }, request] = [top, JSON.parse(options?.body ?? "{}")];
  if (!request.columns) return load(address, options);
  net.scans.push(request);
  if (request.start) await net.hold;
  if (request.start && net.fails) return Response.json({ ok: false, error: "overloaded", message: "Too busy." });
  if (!net.isEndless) return load(address, options);
  return Response.json({ ok: true, more: true, keys: Array(request.limit).fill("k") });
};
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("search"), 1) as cluster:
        put(cluster, [*KEYS, *(f"many/{n:04}" for n in range(2500))])
        yield cluster


@pytest.fixture
def page(browser, cluster):
    with closing(browser.open(f"http://{cluster.nodes[0].address}/#keys", first=NETWORK)) as page:
        page.wait_text("#list", "flags/")
        yield page
        assert not page.complaints


def put(cluster, keys):
    cluster.client().batch([{"op": "put", "key": key, "value": 1} for key in keys])


def matches(page):
    texts = page.run("[...document.querySelectorAll('#matches a')].map((link) => link.textContent)")
    return [json.loads(text) if text.startswith('"') else text for text in texts]


def found(page, text=None):
    if text is not None:
        page.type("#find", text)
    page.wait_text("#searched", "contain", 60)
    return matches(page)


def test_the_search_finds_any_part_of_a_name_in_any_case_and_reads_no_values(page):
    assert found(page, "banner") == ["Banner/top", "flags/banner", "site/BANNER/text"]
    assert page.text("#searched") == "3 other keys contain “banner”." and "banner" in page.text("#list")
    for text, wanted in {
        "BANNER/": ["Banner/top", "site/BANNER/text"],
        "οδοσ": ["x/ΟΔΟΣ"],
        "ärg": ["x/Ärger"],
        "izmir": ["x/İzmir"],
        "STRASSE": ["x/Straße"],
        "CAFÉ": ["x/cafe\u0301"],
        "a.b": ["x/a.b"],
        "]*(": ["x/[a]*("],
        '>"\\': [f"x/{HOSTILE}"],
        "🦉": [f"x/{HOSTILE}"],
        "/2499": ["many/2499"],
        "nowhere": [],
    }.items():
        assert found(page, text) == wanted
    assert "No keys contain “nowhere”." in page.text("#browse") and "prefix" not in page.text("#browse")
    assert page.run("net.scans.every((scan) => scan.keys_only && scan.limit <= 1000)")


def test_browsing_a_folder_starts_no_search(page):
    page.click("#list [title='flags/']")
    page.wait_text("#found", "2 keys")
    assert page.run("[containing.hidden, net.scans.length]") == [True, 0]
    assert found(page, "flags") == ["app/flags/x"]


def test_a_match_opens_by_keyboard_and_the_search_survives_a_reload(cluster, page):
    assert found(page, "dark") == ["flags/dark"]
    page.run("document.querySelector('#find').focus()")
    page.press("ArrowDown")
    page.run("document.activeElement.click()")
    page.wait("key.value === 'flags/dark' && editor.contains(document.activeElement)")
    page.press("Escape")
    assert page.run("document.activeElement.title") == "flags/dark"
    page.reload()
    assert found(page) == ["flags/dark"]
    put(cluster, ["x/dark"])
    page.run("document.querySelector('#find').focus()")
    page.press("Enter")
    assert found(page) == ["flags/dark", "x/dark"]
    page.click("#matches li:last-child a")
    page.wait("key.value === 'x/dark'")
    page.run("confirm = () => true, editor.querySelector('[value=delete]').click()")
    page.wait("document.querySelector('#matches .chosen.deleted')?.title === 'x/dark'")


def test_matches_appear_as_they_arrive_and_a_late_reply_is_ignored(page):
    page.run("void (net.hold = new Promise((done) => (net.release = done)))")
    page.type("#find", "99")
    page.wait_text("#matches", "many/0099")
    assert page.text("#searched").startswith("Searching")
    page.wait("net.scans.length === 2")
    page.type("#find", "/2499")
    page.run("net.release()")
    assert found(page) == ["many/2499"]


def test_a_search_that_stops_says_so_and_can_be_continued(page):
    wanted = [f"many/{n:04}" for n in range(1000, 2000)]
    assert found(page, "ny/1") == wanted[:500]
    assert "incomplete" in page.text("#searched")
    page.run("net.fails = true")
    page.click("#further")
    assert "incomplete" in page.wait_text("#searched", "Too busy.")
    page.run("net.fails = false")
    for _ in range(2):
        page.click("#further")
        assert found(page) == wanted
    assert "incomplete" not in page.text("#searched") and page.run("further.hidden")

    page.run("net.isEndless = true")
    assert found(page, "nowhere") == []
    assert "incomplete. It stopped after reading 200,000 keys" in page.text("#searched")


def test_a_user_finds_only_the_keys_that_it_may_read_also_without_a_leader(tmp_path, browser):
    with Cluster(tmp_path, 3, secure=True) as cluster:
        put(cluster, KEYS)
        allow = {"site/": "rw", "flags/": "r", "flags/b": "rw", "": "metrics"}
        cluster.client().call({"op": "user_add", "name": "app", "hash": hash_token("app"), "allow": allow})
        cluster.wait_equal()
        with closing(browser.open(f"https://{cluster.nodes[0].address}/#keys/banner")) as page:
            sign_in(page, "app")
            assert found(page) == ["flags/banner", "site/BANNER/text"]
            assert "2 keys that you may read" in page.text("#browse") and "may not" not in page.text("#browse")
            for node in cluster.nodes[1:]:
                node.kill()
            page.wait_text("#stale", "may lack changes", 30)
            assert found(page, "flags") == ["flags/banner", "flags/dark"]
            assert "other" not in page.text("#searched")


def deleted(page, text):
    """Search for `text`, and return the names under Deleted keys."""
    page.type("#find", text)
    page.click("#deleted summary")
    page.wait("gone.closest('details').innerText.includes('in the history')")
    return page.text("#gone-note"), page.run("[...gone.querySelectorAll('a')].map((link) => link.title).sort()")


@pytest.mark.parametrize("user", ["admin", "app"])
def test_deleted_keys_match_the_search_and_include_internal_keys_only_on_request(tmp_path, browser, user):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        db, allow = cluster.client(), {"flags/": "rw", "site/": "r", "ddb/": "r"}
        db.call({"op": "user_add", "name": "app", "hash": hash_token("app"), "allow": allow})
        keys = ["flags/banner", "flags/dark", "site/BANNER/text", "site/flags/x"]
        for key in [*keys, "ddb/lock/a"]:
            db.put(key, 1)
            db.delete(key)
        db.put("flags/kept", 1)
        with closing(browser.open(f"https://{cluster.nodes[0].address}/#keys")) as page:
            sign_in(page, "app" if user == "app" else (cluster.registry.directory / "admin.ddb").read_text())
            page.wait_text("#list", "flags/")
            note, names = deleted(page, "")
            assert names == keys and "To see internal keys, search for “ddb/”." in note
            assert deleted(page, "ddb/lock")[1] == ["lock/a"]
            assert deleted(page, "flags/")[1] == ["banner", "dark"]
            assert deleted(page, "s/banner")[1] == ["flags/banner"]
            assert deleted(page, "banner")[1] == ["flags/banner", "site/BANNER/text"]
            page.click("#gone [title='flags/banner']")
            page.wait_text("#past", "Restore")
            page.click("#past header button")
            page.wait_text("#gone-note", "1 deleted key in the history.")
            assert not page.complaints
