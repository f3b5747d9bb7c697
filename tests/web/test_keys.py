"""The view *Keys* of the dashboard: folders, the search and the editor."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Iterator
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote

import pytest

from ddb import Client
from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import Cluster, wait
from tests.support.proving import size

pytestmark = needs_chromium

HOSTILE = '<img src=x onerror=alert(1)>"\\\u0001🦉'
ODD = [
    "/", "//", "/etc/hosts", "a", "a/", "a//b", "a/b", "a/b/c", "a.", "a0", " /x", "../x", "100%/#?&=+", "%2F/x",
    '"q"/"r"', "<b>x</b>", f"{HOSTILE}/{HOSTILE}", "\0/\0", "\uffff", "\uffff/x", "🦉", "🦉/🦉", "\U0010ffff",
    "\U0010ffff/\U0010ffff", "\U0010ffff/\U0010ffff/", "k" * 4095 + "/",
]  # fmt: skip

# Counts the keys that the page scans, and records the keys that it gets and the bytes of its gets and watches. A
# test can delay the replies to scans, or make reads fail.
NETWORK = """
const load = fetch;
if (top === window) window.net = { scanned: 0, got: [], bytes: 0, held: 0, hold: null, fails: false };
window.fetch = async (address, options) => {
  const { net } = top;
  const { op, key } = JSON.parse(options?.body ?? "{}");
  if (op && net.fails) return Response.json({ ok: false, error: "no_leader", message: "No leader." });
  const response = await load(address, options);
  if (op === "put") net.put = options.body;
  if (op === "get") net.got.push(key);
  if (op === "get" || address.includes("/watch")) {
    const transform = (piece, out) => ((net.bytes += piece.length), out.enqueue(piece));
    return new Response(response.body.pipeThrough(new TransformStream({ transform })), response);
  }
  if (op !== "scan") return response;
  const reply = await response.json();
  net.scanned += reply.items?.length ?? 0;
  if (net.hold) await (net.held++, net.hold);
  return Response.json(reply, { status: response.status });
};
window.confirm = (text) => ((window.asked = text), !text.startsWith("Discard"));
"""
NAMES = "[...document.querySelectorAll('#list td > *')].map((one) => one.title)"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("keys"), 3) as cluster:
        yield cluster


@pytest.fixture
def db(cluster: Cluster) -> Client:
    """A client of a cluster without keys."""
    cluster.start_nodes()
    cluster.wait_ready()
    db = cluster.client()
    while db.call({"op": "delete_range", "prefix": ""})["more"]:
        pass
    return db


@pytest.fixture
def page(cluster: Cluster, browser: Browser, db: Client) -> Iterator[Page]:
    """The keys, at a follower."""
    page = browser.open(f"http://{cluster.followers()[0].address}/#keys", first=NETWORK)
    page.wait_text("#facts", "Leader: ", 60)  # so it knows the other members
    page.wait_text("#found", "There are no keys yet.")
    yield page
    assert not page.complaints
    page.close()


def put(db: Client, keys: Iterable[str]) -> None:
    ops = [{"op": "put", "key": key, "value": 1} for key in keys]
    for first in range(0, len(ops), 5000):
        db.batch(ops[first : first + 5000])


def expected(keys: Iterable[str], folder: str) -> list[str]:
    """The names in `folder`. Python sorts by code points, like the database."""
    rests = sorted({"".join(key[len(folder) :].partition("/")[:2]) for key in keys if key.startswith(folder)})
    return [rest or folder for rest in rests]


def names(page: Page) -> list[str]:
    return [json.loads(text) if text.startswith('"') else text for text in page.run(NAMES)]


def lists(page: Page, wanted: list[str]) -> None:
    """Wait until the page lists exactly these names."""
    try:
        wait(lambda: names(page) == wanted, 30)
    except AssertionError:
        assert names(page) == wanted


def click(page: Page, name: str) -> None:
    wait(lambda: name in names(page), 30, name)
    page.click(f"#list tbody tr:nth-child({names(page).index(name) + 1}) td > *")


def holds(page: Page, field: str, text: str) -> None:
    page.wait(f"document.querySelector('{field}').value === {json.dumps(text)}")


def press_enter(page: Page) -> None:
    page.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r", windowsVirtualKeyCode=13)


def open_second_line(page: Page) -> None:
    page.press("ArrowDown")
    page.press("ArrowDown")
    press_enter(page)


def previews(page: Page, wanted: list[str]) -> None:
    """Wait until the first lines of the list show these values."""
    script = f"[...list.querySelectorAll('td:nth-child(2)')].slice(0, {len(wanted)}).map((one) => one.textContent)"
    try:
        wait(lambda: page.run(script) == wanted, 30)
    except AssertionError:
        assert page.run(script) == wanted


def put_back(page: Page, rev: int) -> None:
    button = f"#past [aria-label$='revision {rev:,}']"
    page.wait(f'!!document.querySelector("{button}")')
    page.click(button)


def write(db: Client, key: str, value: object, **fields: object) -> int:
    """Put a JSON value, and return the revision."""
    rev: int = db.call({"op": "put", "key": key, "value": value, **fields})["rev"]
    return rev


@pytest.mark.release
def test_keys_with_unusual_names_are_reachable_through_folders_and_the_back_button_works(
    db: Client, page: Page
) -> None:
    put(db, ODD)
    opened = []

    def visit(folder: str) -> None:
        here = expected(ODD, folder)
        lists(page, here)
        assert page.run("document.querySelectorAll('#breadcrumb a').length") == 1 + folder.count("/")
        for at, name in enumerate(here):
            key = folder if at == 0 and folder in ODD else folder + name
            page.click(f"#list tbody tr:nth-child({at + 1}) td > *")
            if key != folder and name.endswith("/"):
                visit(key)
                page.run("history.back()")
                lists(page, here)
            else:
                page.wait(f"[{json.dumps(key)}, JSON.stringify({json.dumps(key)})].includes(editor.key.value)")
                opened.append(key)
                page.run("history.back()")
                page.wait("editor.hidden")

    visit("")
    assert opened == sorted(ODD)
    assert page.text("#list thead").split() == ["Name", "Value", "Version", "Revision"]
    assert not page.run("!!document.querySelector('#keys img, #list b')")


@pytest.mark.slow
def test_a_link_opens_any_key(db: Client, page: Page) -> None:
    keys = [*ODD, "?key=?key=", "a#b", "a%2Fb", "a%", "a@b,$", "\xa0", "..", "a+b c"]
    put(db, keys)
    for key in keys:
        page.run(f"import('./web/editor.js').then(({{ choose }}) => choose({json.dumps(key)}))")
        link = page.run("location.href")
        page.click("#close")
        assert page.run("location.hash") == "#keys/"
        page.call("Page.navigate", url=link)
        page.wait_text("#doing", "Edit key")
        assert page.run("import('./web/values.js').then(({ keyIn }) => keyIn(editor.key.value))") == key
        assert page.run("location.href") == link


@pytest.mark.slow
def test_back_reload_and_other_tabs_keep_the_prefix_and_the_open_key(db: Client, page: Page) -> None:
    db.put("app/a?", "first")
    db.put("app/b", "second")
    for name in ("app/", "a?", "b"):
        click(page, name)
    holds(page, "#value", "second")
    page.type("#value", "unsaved")
    page.run("history.back()")  # the visitor refuses to discard the edit, and then undoes it
    page.wait("window.asked && location.hash.endsWith('app/b')")
    page.type("#value", "second")
    page.run("history.back()")
    holds(page, "#value", "first")
    assert page.run("location.hash") == "#keys/app/?key=app/a%3F"
    page.reload()
    holds(page, "#value", "first")
    lists(page, ["a?", "b"])

    page.type("#value", "unsaved")
    for tab in ("nav [href='#health']", "#to-keys"):
        page.click(tab)
        page.wait(f'document.querySelector("{tab}").ariaCurrent === "page"')
    assert page.run("[window.asked, editor.value.value]") == [None, "unsaved"]
    assert not page.run("unsaved.hidden")
    page.click("#breadcrumb a")  # the visitor refuses to discard the edit
    lists(page, ["app/"])
    assert page.run("[location.hash, editor.value.value]") == ["#keys/?key=app/a%3F", "unsaved"]

    page.type("#value", "first")
    page.click("#new")
    page.call("Input.insertText", text="made")
    page.click("#editor .main")
    page.wait("location.hash === '#keys/?key=made'")
    page.run("history.back()")
    holds(page, "#key", "app/a?")
    page.run("location.hash = 'keys/?key=100%'")
    page.wait_text("#told", "This key doesn't exist.")
    holds(page, "#key", "100%")


@pytest.mark.release
@pytest.mark.proof
def test_a_huge_folder_is_not_read_to_list_its_siblings(db: Client, page: Page) -> None:
    many = size(5000, 100_000)
    page.type("#find", "elsewhere")
    put(db, ["a", "z/1", "zz", *(f"many/{n:06}" for n in range(many))])
    page.type("#find", "")
    page.wait_text("#found", f"2 folders and 2 keys ({many + 3:,} keys in total)")
    assert names(page) == ["a", "many/", "z/", "zz"]
    assert page.run("net.scanned") < 200

    click(page, "many/")
    page.wait_text("#found", f"500 keys so far ({many:,} keys in total)")
    page.click("#more")
    lists(page, [f"{n:06}" for n in range(1000)])
    page.type("#find", "many/00499")
    lists(page, [f"00499{n}" for n in range(10)])
    page.wait_text("#found", "10 keys")
    assert page.run("location.hash") == "#keys/many/00499"


@pytest.mark.release
@pytest.mark.proof
def test_folders_appear_and_vanish_while_others_write(db: Client, page: Page) -> None:
    put(db, ["a/1", "a/2", "b/1", "c/1", "c", "d/1"])
    lists(page, ["a/", "b/", "c", "c/", "d/"])
    for key in ("a/1", "b/1", "c/1"):
        db.delete(key)
    lists(page, ["a/", "c", "d/"])
    rev = db.call({"op": "put", "key": "c", "value": 2})["rev"]
    page.wait(f"document.querySelector('#list tr:nth-child(2)').cells[3].textContent === '{rev:,}'")
    page.wait_text("#found", "2 folders and 1 key (3 keys in total)")

    put(db, ["e/1", "e/2"])
    db.delete("e/2")  # usually before the page has shown the folder
    lists(page, ["a/", "c", "d/", "e/"])

    keys, dice = {"a/2", "c", "d/1", "e/1"}, random.Random(1)
    for _ in range(size(3, 40)):
        for key in dice.choices(ODD, k=40):
            db.delete(key) if key in keys else db.put(key, 1)
            keys ^= {key}
        lists(page, expected(keys, ""))


@pytest.mark.slow
def test_a_late_reply_does_not_undo_a_newer_change(db: Client, page: Page) -> None:
    put(db, ["a/1", "z"])
    lists(page, ["a/", "z"])
    page.run("void (net.hold = new Promise((done) => (net.release = done)))")
    db.delete("a/1")
    page.wait("net.held")  # this reply says that the folder is empty
    put(db, ["a/2", "b"])
    page.run("net.hold = null, net.release()")
    lists(page, ["a/", "b", "z"])


@pytest.mark.slow
def test_the_list_survives_failed_reads_and_the_death_of_its_node(cluster: Cluster, db: Client, page: Page) -> None:
    put(db, ["a/1", "b/1"])
    lists(page, ["a/", "b/"])
    page.run("net.fails = true")
    db.delete("a/1")
    page.wait_text("#found", "No leader.")
    page.run("net.fails = false")
    page.wait_text("#found", "1 folder (1 key in total)")
    next(node for node in cluster.nodes if node.address == page.run("location.host")).kill()
    put(db, ["c/1"])
    lists(page, ["b/", "c/"])


@pytest.mark.release
def test_the_list_does_not_grow_without_limit(db: Client, page: Page) -> None:
    keys = [f"k{n:04}" for n in range(5050)]
    put(db, keys)
    page.wait_text("#found", "5,000 keys so far (5,050 keys in total)", 60)
    put(db, ["a", "z"])
    lists(page, ["a", *keys[:4999]])
    page.click("#more")
    lists(page, ["a", *keys, "z"])


@pytest.mark.slow
def test_the_keyboard_reaches_folders_and_keys(db: Client, page: Page) -> None:
    put(db, ["a", "b/x", "b/y"])
    lists(page, ["a", "b/"])
    page.run("document.querySelector('#find').focus()")
    open_second_line(page)
    lists(page, ["x", "y"])
    open_second_line(page)
    holds(page, "#key", "b/y")
    page.wait("!!document.activeElement.closest('#editor')")
    page.press("Escape")
    put(db, ["b/a"])
    lists(page, ["a", "x", "y"])
    assert page.run("document.activeElement.title") == "y"
    page.click("#breadcrumb a")
    lists(page, ["a", "b/"])


@pytest.mark.slow
def test_a_new_key_defaults_to_the_current_folder_and_asks_before_overwriting(db: Client, page: Page) -> None:
    db.put("app/name", "old")
    page.type("#find", "app/n")
    page.click("#new")
    holds(page, "#key", "app/")
    page.call("Input.insertText", text="name")
    page.type("#value", "new")
    for _ in range(2):
        page.run("told.textContent = ''")
        page.click("#editor .main")
        page.wait_text("#told", "Not created: this key already exists.")
    assert (page.text("#theirs"), db.get("app/name").value) == ("old", "old")
    page.click("#editor [value=anyway]")
    page.wait_text("#past", "+ new")

    page.click("#new")
    page.call("Input.insertText", text="next/one")
    page.run("[1, 2].forEach(() => document.querySelector('#editor .main').click())")
    lists(page, ["name", "next/"])
    page.wait_text("#doing", "Edit key")
    assert page.run("conflict.hidden")

    page.type("#find", json.dumps("two\nlines/"))
    page.click("#new")
    page.call("Input.insertText", text="x")
    page.click("#editor .main")
    lists(page, ["x"])
    assert db.get("two\nlines/x").value == ""


@pytest.mark.slow
def test_a_key_is_edited_without_overwriting_what_others_wrote(db: Client, page: Page) -> None:
    db.put(HOSTILE, 9007199254740993)
    click(page, HOSTILE)
    holds(page, "#value", "9007199254740993")
    page.type("#value", "not saved")
    for button in ("#list a", "#new", "#close"):
        page.click(button)
        assert page.run("[asked, (asked = '')][0]") == "Discard your unsaved changes?"
    page.type("#value", "9007199254740993")
    assert page.text("#type") == "Stored as a number."
    page.click("#editor .main")
    page.wait_text("#told", "No changes to save")
    page.type("#value", '{"exact": [9007199254740993, 1.0, -0.0, 1e300], "text": "<b>"}')
    page.click("#editor .main")
    page.wait_text("#past", "+     9007199254740993,")
    assert str(db.get(HOSTILE).value) == "{'exact': [9007199254740993, 1.0, -0.0, 1e+300], 'text': '<b>'}"

    page.type("#value", '{"exact": 07}')
    page.click("#editor .main")
    page.wait_text("#told", "This is not valid JSON")
    page.type("#value", '"mine"')
    db.put(HOSTILE, "theirs")
    page.wait_text("#told", "Another client changed this key")
    page.click("#editor .main")
    page.wait_text("#theirs", "theirs")
    assert db.get(HOSTILE).value == "theirs"
    page.click("#editor [value=anyway]")
    page.wait_text("#past", "+ mine")
    assert db.get(HOSTILE).value == "mine"
    page.click("#editor [value=delete]")
    page.wait_text("#found", "There are no keys yet.")
    page.wait_text("#told", "Deleted at revision ")
    assert HOSTILE not in db


@pytest.mark.slow
def test_the_editor_shows_what_was_stored_and_guards_an_unsaved_edit(db: Client, page: Page) -> None:
    asks_before_leaving = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))"
    db.put("a", 1)
    click(page, "a")
    holds(page, "#value", "1")
    page.type("#value", "0.10000000000000000001")
    assert page.run(asks_before_leaving)
    page.click("#editor .main")
    holds(page, "#value", "0.1")
    assert not page.run(asks_before_leaving)


@pytest.mark.slow
def test_an_edited_key_keeps_its_ttl(db: Client, page: Page) -> None:
    db.put("code", 1, ttl_s=3600)

    page.type("#find", "code")
    click(page, "code")
    page.wait_text("#told", "The key expires at")
    page.type("#value", "2")
    page.click("#editor .main")
    page.wait_text("#past", "+ 2")
    assert db.get("code").ttl_s == pytest.approx(3600, abs=120)
    assert page.run("JSON.parse(net.put).keep_ttl")


@pytest.mark.slow
def test_an_edited_key_keeps_its_lease_and_is_still_watched_from_another_folder(db: Client, page: Page) -> None:
    several_lines = '"two\r\nlines\t'
    lease = db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    db.call({"op": "put", "key": several_lines, "value": 1, "lease": lease})
    page.type("#find", '"\\"two\\r"')
    click(page, several_lines)
    page.wait_text("#past", "+ 1")
    page.type("#value", "2")
    page.click("#editor .main")
    page.wait_text("#past", "+ 2")
    assert db.get(several_lines).value == 2
    page.wait_text("#told", "The key expires with its lease.")
    page.type("#find", "elsewhere/")
    db.call({"op": "lease_revoke", "lease": lease})
    page.wait_text("#told", "its lease expired or was revoked")
    assert several_lines not in db


PREVIEWS = [
    ("Oslo 🦉", "Oslo 🦉"),
    ("<b>x</b>", "<b>x</b>"),
    ("", '""'),
    ("1.0", '"1.0"'),
    (" a", '" a"'),
    ('a,"value":\\\n\0\x85\u202e', r'a,"value":\↵ \u0000\u0085\u202e'),
    ("a:\r\n  b\tc\n", "a:↵ b→c↵"),
    ('{"a": 1}', '"{"a": 1}"'),
    ("x" + "\n" * 1000, "x" + "↵ " * 59 + "…"),
    ("xx" + "\n" * 1000, "xx" + "↵ " * 58 + "…"),  # the cut splits an escape
    ("wait…", "wait…"),
    (None, "null"),
    ([10**30, 1.0, {"a": -0.0}], f'[{10**30},1.0,{{"a":-0.0}}]'),
    ({"$b64": "aGkA/w=="}, r'b"hi\x00\xff"'),
    ({"$b64": "YWJj" * 1000}, 'b"' + "abc" * 27 + "…"),
    ({"$b64": "no!"}, '{"$b64":"no!"}'),
    ("🦉" * 1000, "🦉" * 119 + "…"),
    ([1.0] * 1000, "[" + "1.0," * 29 + "1.0…"),
]


@pytest.mark.slow
def test_the_list_shows_the_beginning_of_each_value_and_follows_changes(db: Client, page: Page) -> None:
    keys = [f'x/{n:02},"value":' + "\1" * 4000 for n in range(len(PREVIEWS))]
    page.type("#find", "elsewhere")
    for key, (value, _) in zip(keys, PREVIEWS, strict=True):
        write(db, key, value)
    page.type("#find", "x/")
    previews(page, [text for _, text in PREVIEWS])
    for key, (value, _) in zip(keys, reversed(PREVIEWS), strict=True):
        write(db, key, value)
    previews(page, [text for _, text in reversed(PREVIEWS)])
    assert sorted(page.run("net.got")) == sorted(keys * 2)
    assert not page.run("!!document.querySelector('#list b')")


@pytest.mark.release
def test_previews_are_fetched_only_once_and_only_for_visible_rows(db: Client, page: Page) -> None:
    page.type("#find", "elsewhere")
    db.put("big", "x" * 12_000_000)
    put(db, ["big/inside", *(f"k{n:03}" for n in range(300))])
    for prefix in ("", "b", "bi", ""):
        page.type("#find", prefix)
        previews(page, ["x" * 119 + "…", ""])
    page.wait_text("#found", "301 keys")
    page.run("list.scrollTop = list.scrollHeight")
    page.wait("list.querySelector('tbody').lastChild.cells[1].textContent === '1'")
    got = page.run("net.got")
    assert len(got) == len(set(got)) < 100 and "big/inside" not in got
    assert page.run("net.bytes") < 20_000


@pytest.mark.release
def test_watch_events_omit_values_and_a_hot_key_is_read_at_most_once_a_second(db: Client, page: Page) -> None:
    began_ms = page.run("performance.now()")
    for n in range(100):
        db.put("busy", f"{n}" + "x" * 50_000)
        db.put("folder/unseen", "x" * 50_000)
    previews(page, ["99" + "x" * 117 + "…", ""])
    got, now_ms = page.run("[net.got, performance.now()]")
    assert set(got) == {"busy"} and len(got) <= 1 + (now_ms - began_ms) / 1000
    assert page.run("net.bytes") < 50_000


@pytest.mark.slow
def test_restoring_an_old_value_is_exact_and_keeps_the_ttl(db: Client, page: Page) -> None:
    values = [10**30, 1.0, "1.0", "", None, HOSTILE, "a\r\nb\n", {"$b64": "AP8="}, [-0.0], "long\n" * 500 + "x" * 3000]
    revs = [write(db, "k", value) for value in values]
    for n in range(12):
        write(db, "k", n, ttl=3600)
    click(page, "k")
    page.wait_text("#past", "+ 11")
    for value, rev in zip(values, revs, strict=True):
        page.wait("!older.hidden")
        page.click("#older")
        page.run("told.textContent = ''")
        put_back(page, rev)
        page.wait_text("#told", "The key expires at")
        assert repr(db.call({"op": "get", "key": "k"})["value"]) == repr(value)
    assert not page.run("!!document.querySelector('#keys img')")


@pytest.mark.slow
def test_deleting_the_key_of_a_recipe_says_who_stops(db: Client, page: Page) -> None:
    db.put("ddb/held", "me")
    page.type("#find", "ddb/")
    click(page, "held")
    holds(page, "#value", "me")
    page.click("#editor [value=delete]")
    page.wait_text("#told", "Deleted")
    assert "keeps running" in page.run("asked")


@pytest.mark.slow
def test_restoring_a_value_asks_before_discarding_edits_or_concurrent_writes(db: Client, page: Page) -> None:
    lease = db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    old = write(db, "guarded", "old")
    write(db, "guarded", "new", lease=lease)
    click(page, "guarded")
    holds(page, "#value", "new")
    page.type("#value", "unsaved")
    put_back(page, old)
    assert page.run("[asked, editor.value.value]") == ["Discard your unsaved changes?", "unsaved"]

    page.type("#value", "new")
    page.run("document.querySelector('#past button').focus()")
    write(db, "guarded", "theirs", lease=lease)
    page.wait_text("#told", "Another client changed this key")
    press_enter(page)
    page.wait_text("#theirs", "theirs")
    assert db.get("guarded").value == "theirs"
    page.click("#editor [value=anyway]")
    page.wait_text("#told", "The key expires with its lease.")
    assert db.get("guarded").value == "old"


@pytest.mark.slow
def test_deleted_keys_are_listed_and_restoring_a_leased_key_needs_confirmation(db: Client, page: Page) -> None:
    lease = db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    put(db, [*(f"gone/sub/{n:03}" for n in range(150)), "gone/back"])
    rev = write(db, "gone/lock", "me", lease=lease)
    db.call({"op": "delete_range", "prefix": "gone/"})
    db.put("gone/back", 2)
    page.type("#find", "gone/")
    page.click("#deleted summary")
    page.wait_text("#gone-note", "100 deleted keys so far.")
    page.click("#gone-more")
    page.wait_text("#gone-note", "151 deleted keys in the history.")
    db.delete("gone/back")
    page.wait_text("#gone li", "back")

    page.click("#gone [title=lock]")
    page.run("void (confirm = (text) => ((window.asked = text), window.agrees))")
    put_back(page, rev)
    assert "permanent" in page.run("asked") and "gone/lock" not in db
    page.run("window.agrees = true")
    put_back(page, rev)
    previews(page, ["me"])
    assert not page.run("!!document.querySelector('#gone [title=lock]')")


@pytest.mark.slow
def test_a_deleted_value_older_than_the_history_can_be_restored_by_keyboard(tmp_path: Path, browser: Browser) -> None:
    with Cluster(tmp_path, 1, retain=10, keep_versions_for=0) as cluster:
        db = cluster.client()
        rev = write(db, HOSTILE, [10**30, 1.0])

        def is_forgotten() -> bool:
            db.put("other", 1)
            return not db.call({"op": "history", "key": HOSTILE})["changes"]

        wait(is_forgotten)
        db.delete(HOSTILE)
        page = browser.open(f"http://{cluster.nodes[0].address}/#keys")
        lists(page, ["other"])
        page.run("document.querySelector('#find').focus()")
        open_second_line(page)
        page.wait_text("#gone-note", "1 deleted key")
        page.press("ArrowDown")
        press_enter(page)
        page.wait_text("#past", f"Revision {rev}, earlier value")
        for _ in ("Close", "key", "switch", "value", "Create", "Restore"):
            page.call("Input.dispatchKeyEvent", type="keyDown", key="Tab", windowsVirtualKeyCode=9)
        press_enter(page)
        page.wait_text("#doing", "Edit key")
        assert repr(db.get(HOSTILE).value) == repr([10**30, 1.0])
        assert page.run("!!document.activeElement.closest('#editor')") and not page.complaints
        page.close()


@pytest.mark.slow
def test_versions_older_than_the_history_are_marked_and_can_be_restored(tmp_path: Path, browser: Browser) -> None:
    with Cluster(tmp_path, 1, retain=0) as cluster:
        db = cluster.client()
        missing = write(db, HOSTILE, "the eleventh newest")
        first = write(db, HOSTILE, [10**30, 1.0])
        for number in range(8):
            write(db, HOSTILE, number)
        write(db, HOSTILE, "last")
        put(db, ["gone", "back"])
        db.delete("gone"), db.delete("back")
        db.put("back", "without a version", ttl_s=3600)
        db.snapshot()
        page = browser.open(f"http://{cluster.nodes[0].address}/#keys/?key={quote(HOSTILE)}")
        page.wait_text("#past", "changes may be missing")
        page.wait_text("#past", f"Revision {missing}, earlier value")
        assert page.run("document.querySelectorAll('#past button').length") == 10
        put_back(page, first)
        wait(lambda: repr(db.get(HOSTILE).value) == repr([10**30, 1.0]))

        page.click("#deleted summary")
        page.wait_text("#gone-note", "1 deleted key in the history. Older deletions may be missing.")
        page.wait_text("#gone", "gone")

        db.put(HOSTILE, "temporary", ttl_s=3600)
        page.wait_text("#past", "The new value had a TTL or a lease, so it isn't kept.")
        assert not page.complaints
        page.close()


@pytest.mark.slow
def test_json_parsing_handles_huge_strings_and_preserves_number_formatting(page: Page) -> None:
    values = r"""[`"${"x".repeat(9e6)}"`, `"${"\\n".repeat(1e6)}"`, '{"1.0":"1.0 \\" 2.0","\\\\":7}',
        "[1.0,-0.0,-1E+5,1e300,9007199254740993]"]"""
    others = r"""["{1.0: 2}", "{" + '\\"a\\":'.repeat(4e4)]"""
    kept = page.run(
        f"""Promise.all([import('/web/json.js'), import('/web/values.js')]).then(([json, values]) => {{
            const isKept = (text) => json.format(json.parse(text)) === text;
            return [...{values}.map(isKept), ...{others}.map((text) => values.valueIn(text) === text)];
        }})"""
    )
    assert kept == [True] * 6


@pytest.mark.release
def test_the_keys_of_a_replaced_cluster_are_forgotten(
    cluster: Cluster, browser: Browser, db: Client, page: Page
) -> None:
    put(db, ["a"])
    click(page, "a")
    page.wait_text("#past", "+ 1")
    for server in cluster.servers:
        server.wipe()
    cluster.start()  # another cluster, at the same addresses
    page.wait_text("#found", "There are no keys yet.", 60)
    page.wait_text("#doing", "New key")
    assert page.text("#past") == ""
    browser.events.clear()  # it complained of nodes that were no members yet


@pytest.mark.slow
def test_a_user_limited_to_one_prefix_can_browse_and_edit_only_that_prefix(tmp_path: Path, browser: Browser) -> None:
    token, folder = "t" * 43, "jobs & more/"
    with Cluster(tmp_path, 1, secure=True) as cluster:
        db = cluster.client()
        put(db, ["secret", f"{folder}a/1", f"{folder}b"])
        db.call({"op": "user_add", "name": "app", "hash": sha256(token.encode()).hexdigest(), "allow": {folder: "rw"}})
        page = browser.open(f"https://{cluster.nodes[0].address}/")
        page.wait("document.querySelector('#sign-in').open")
        page.type("#sign-in input", token)
        # Sign in just as another request is refused. That must not reopen the dialog, which would block all typing.
        click_now = "() => window.clicked ??= !document.querySelector('#sign-in button').click()"
        page.run(f"void import('./web/connection.js').then(({{ ask }}) => ask({{ op: 'status' }}, true, {click_now}))")
        page.wait_text("#headline", "Only the Keys and Work tabs")
        page.wait_text("nav [aria-current=page]", "Keys")
        page.wait_text("#user", "app")
        assert page.text("nav").splitlines() == ["Keys", "Work", "Signed in as app", "Sign out"]
        assert not page.run("document.querySelector('#headline [href]')")
        click(page, folder)
        lists(page, ["a/", "b"])
        db.delete(f"{folder}a/1")
        page.click("#new")
        page.call("Input.insertText", text="c")
        page.click("#editor .main")
        lists(page, ["b", "c"])

        db.put(f"{folder}c", "later")
        page.wait_text("#past", "+ later")
        assert page.text("#past li:nth-child(2) small").endswith(", by app")
        db.call({"op": "user_allow", "name": "app", "allow": {folder: "r"}})
        page.wait_text("#doing", "View key (read-only)")
        page.wait_text("#past", "+ later")  # the page loads the list again
        assert "You may not write this key." in page.text("#fields") and "Restore" not in page.text("#past")
        assert page.run("editor.value.readOnly && [...editor.querySelectorAll('.writes')].every((one) => one.disabled)")
        page.click("#past button")  # as if it were clicked before the page knew
        page.wait_text("#told", "You may not write")
        holds(page, "#value", "later")
        assert db.get(f"{folder}c").value == "later"

        db.call({"op": "user_allow", "name": "app", "allow": {"mine/": "rw"}})
        page.type("#key", "mine/copy")
        page.wait("!editor.querySelector('.main').disabled")
        page.click("#editor .main")
        page.wait_text("#told", "Saved.")
        assert db.get("mine/copy").value == "later" and "You may not" not in page.text("#fields")

        page.run("location.hash = 'keys/?key=secret'")
        page.wait_text("#doing", "This key can't be read")
        page.wait_text("#told", "You may not read")
        page.wait_text("#found", "You may read only the keys with these prefixes.")
        lists(page, [folder, "mine/"])
        page.type("#find", folder)
        lists(page, ["b", "c"])
        db.call({"op": "user_allow", "name": "app", "allow": {folder: ""}})
        page.wait_text("#found", "You may not read")
        lists(page, [])
        cluster.nodes[0].kill()
        page.wait_text("#headline", "Offline")
        assert not page.complaints
        page.close()
