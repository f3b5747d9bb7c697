"""The dashboard's editor saves nothing but the user's edit, and its history shows what changed."""

from __future__ import annotations

import json
import random
import re

import pytest

from tests.support.browser import needs_chromium
from tests.support.harness import Cluster
from tests.support.proving import SEED, size

pytestmark = [needs_chromium, pytest.mark.slow]

PIECES = ["", " ", "\t", "\0", "\ufeff", "\xa0", "\x85", "\u2028", "🦉", "e\u0301", '"', "\\n", "1.0", '{"7":', "<b>"]
NAMES = ["z", "10", "2", "0", "__proto__", "toJSON", "", "🦉", ',"1":', "\\"]
LEAVES = [10**30, 1.0, -0.0, 1e300, 1e-7, 2**53 + 1, None, True, "3.10", "a\r\n", "7", {"$b64": "AP8="}, *PIECES]

# `net.fault` replaces the reply to the next write: a "timeout" or a "lost" reply after the write was applied, or a
# timeout for a write that is "dropped". `net.hold` delays reads of values. `net.pause()` stops the page's polls.
NETWORK = """
confirm = () => true;
const [load, repeat] = [fetch, setInterval];
if (top === window) window.net = { pause: (isPaused = true) => (net.isPaused = isPaused) };
window.setInterval = (poll, ms) => repeat(() => top.net.isPaused || poll(), ms);
window.fetch = async (address, options) => {
  const [{ net }, { op }] = [top, JSON.parse(options?.body ?? "{}")];
  if (op === "get") await net.hold;
  const fault = ["put", "delete"].includes(op) && net.fault;
  if (!fault) return load(address, options);
  net.fault = null;
  if (fault !== "dropped") await load(address, options);
  if (fault === "lost") throw new TypeError();
  return Response.json({ ok: false, error: "timeout", message: "Timed out." });
};
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("editor"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def page(browser, cluster):
    page = browser.open(f"http://{cluster.nodes[0].address}/#keys/", first=NETWORK)
    yield page
    assert not page.complaints
    page.close()


@pytest.fixture
def editor(page, cluster, request):
    yield Editor(page, cluster.client(), request.node.name)
    page.run("confirm = () => true, net.pause(false), net.release?.(), net.hold = net.fault = null")


class Editor:
    def __init__(self, page, db, key):
        self.page, self.db, self.key = page, db, key

    def put(self, value, **fields):
        return self.db.call({"op": "put", "key": self.key, "value": value, **fields})["rev"]

    def get(self):
        return self.db.call({"op": "get", "key": self.key})

    def open(self, *values, **fields):
        """Write `values` to another key, and open it."""
        self.key += "+"
        revs = [self.put(value, **fields) for value in values]
        self.page.run(f"import('./web/editor.js').then(({{ choose }}) => choose({json.dumps(self.key)}))")
        self.page.wait_text("#past", f"Revision {revs[-1]:,},")

    def replace(self, old, new):
        """Select `old`, and type `new` over it."""
        assert self.page.run(f"""{{
            const [field, old] = [editor.value, {json.dumps(old)}], at = field.value.indexOf(old);
            field.focus(), field.setSelectionRange(at, at + old.length), at >= 0 }}""")
        if new:
            self.page.call("Input.insertText", text=new)
        else:
            self.page.call("Input.dispatchKeyEvent", type="keyDown", key="Backspace", windowsVirtualKeyCode=8)

    def save(self, told="Revision", button=".main"):
        """Save, and return the value that the cluster has then."""
        self.page.run(f"told.textContent = '', editor.querySelector('{button}').click()")
        self.page.wait_text("#told", told)
        return self.get().get("value")

    def newest(self, selector="del, ins"):
        return self.page.run(f"[...past.firstChild.querySelectorAll('{selector}')].map((one) => one.textContent)")


def edited_text(dice):
    """A text, some edits, and the text that they should produce."""
    usual, *others = dice.sample(["\r\n", "\n", "\r"], 3)
    endings = [*dice.sample([usual] * 7 + others * 2, 11), dice.choice(["", usual, usual * 2])]
    texts = [f"{dice.choice(PIECES)}({n}){dice.choice(PIECES)}" for n in range(12)]
    lines = [text + ending for text, ending in zip(texts, endings, strict=True)]
    before = "".join(lines)
    changed, deleted, added = dice.sample(range(0, 11, 2), 3)
    typed = f"new{dice.choice(PIECES)}"
    lines[changed] = lines[changed].replace(f"({changed})", typed)
    lines[deleted] = ""
    lines[added] = f"more{usual}{lines[added]}"
    edits = [(f"({changed})", typed), (f"{texts[deleted]}\n", ""), (texts[added], f"more\n{texts[added]}")]
    return before, edits, "".join(lines)


def edited_json(dice):
    rest = {name: dict(zip(dice.sample(NAMES, 4), dice.sample(LEAVES, 4), strict=True)) for name in NAMES}
    new = dice.choice(LEAVES)
    return [rest, "old", LEAVES], [('"old"', json.dumps(new))], [rest, new, LEAVES]


@pytest.mark.proof
def test_saving_changes_nothing_but_the_edit(editor):
    dice = random.Random(SEED)
    lease = editor.db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    cases = [
        ("3.9.1", [("9.1", "10")], "3.10"),
        ('{"a": 1}\n', [('{"a": 1}', '{ "b":1.50 }')], '{ "b":1.50 }\n'),
        ("x", [("x", '"x"')], '"x"'),
        ("x", [("x", "")], ""),
        ("a\rb\nc\n", [("b", "")], "a\r\r\nc\n"),
        (1.0, [("1", "2")], 2.0),
        (10**30, [("1", "3")], 3 * 10**30),
        ({"$b64": "AP8="}, [("AP", "/P")], {"$b64": "/P8="}),
        *(make(dice) for _ in range(size(4, 100)) for make in (edited_text, edited_text, edited_json)),
    ]
    for before, edits, after in cases:
        expiry = dice.choice([{}, {"ttl": 3600}, {"lease": lease}])
        editor.open(before, **expiry)
        editor.page.wait_text("#told", "lease" if "lease" in expiry else "Revision")
        editor.save("No changes to save.")
        for old, new in edits:
            editor.replace(old, new)
        ttl = editor.get().get("ttl", 0)
        assert repr(editor.save()) == repr(after), (before, edits)
        item = editor.get()
        assert item["version"] == 2 and ttl / 2 <= item.get("ttl", 0) <= ttl
        assert len(editor.db.call({"op": "lease_list", "key": editor.key})["leases"]) == ("lease" in expiry)


def test_the_next_edit_removes_the_message_that_all_is_saved(editor, page):
    editor.open("a")
    editor.save("No changes to save.")
    editor.replace("a", "b")
    assert page.text("#told") == ""
    editor.save("Saved. Revision")
    editor.replace("b", "c")
    assert page.text("#told") == f"Revision {editor.get()['rev']:,}" and "Unsaved changes" in page.text("#fields")
    editor.save("Saved. Revision")
    page.type("#key", "another name")
    assert "Saved" not in page.text("#told")


def test_a_change_of_type_is_announced_recorded_and_can_be_undone(editor, page):
    editor.open("[1.0,\r\n2]")
    for switch in ("#as-json", "#as-text"):
        page.click(switch)
    editor.save("No changes to save.")
    page.click("#as-json")
    assert page.text("#type") == "Saving changes the type from text to a JSON array."
    assert page.text("#editor .main") == "Save as a JSON array"
    assert editor.save() == [1.0, 2]
    page.wait_text("#past", "Type changed from text to a JSON array.")
    assert editor.save(button="#past header button") == "[1.0,\r\n2]"
    assert page.run("document.activeElement.id") == "doing"

    editor.open({"$b64": "AP8="})
    editor.replace("=", "")
    assert "from bytes to a JSON object" in page.text("#type")
    page.click("#as-text")
    assert editor.save() == '{\n  "$b64": "AP8"\n}'


def test_the_editor_shows_value_types_for_new_keys_and_conflicts(editor, page):
    editor.open(7)
    page.click("#new")
    page.type("#key", editor.key)
    editor.replace("", "3.10")
    assert page.text("#type") == "Will be stored as text. Choose JSON to store a number."
    editor.save("already exists")
    assert page.text("#conflict p") == "Current value (a number):"
    assert page.text("[value=anyway]") == "Save mine as text anyway"
    editor.replace("10", "1.0")
    page.click("#as-json")
    assert editor.save("not valid JSON", "[value=anyway]") == 7
    page.click("#as-text")
    assert editor.save(button="[value=anyway]") == "3.1.0"


def test_invalid_json_is_refused_with_its_position_and_the_draft_is_kept(editor, page):
    editor.open(1)
    for text, told in {
        "": "line 1, column 1: expected a value",
        '{\n"a": 1,\n}': "line 3, column 1: expected a name in double quotes after the comma",
        "[\xa01]": "a special kind of space",
        "1 // one": "JSON has no comments",
        '["🦉" 1]': "line 1, column 6: expected a comma",
        '{"a": 1,\n "\\u0061": 2}': "line 2, column 2: this name appears twice",
        '"C:\\Users"': "line 1, column 4: unknown escape",
        '["a\n"]': "line 1, column 4: expected a closing quote",
        "\ufeff{}": "line 1, column 1: delete the invisible BOM",
        "[" * 20000: "nested too deeply",
        "1e999": "too large",
        '"\\ud800"': "surrogate",
    }.items():
        page.type("#value", text)
        assert editor.save(told) == 1
        assert page.run("editor.value.value") == text
    page.click("#as-text")
    page.type("#value", "\ud800")
    assert editor.save("surrogate") == 1


@pytest.mark.parametrize("width", [1440, 390])
def test_line_numbers_stay_beside_their_lines_through_edits_wrapping_and_scrolling(editor, page, width):
    page.resize(width, 860)
    dice = random.Random(width)
    words = ["word ", "\t", "x" * 70, "🦉", " " * 9, "a-b/"]
    editor.open("\n".join(f"({n})" + "".join(dice.choices(words, k=dice.randrange(20))) for n in range(60)))
    for old, new in (("(3)", "one\n\n\nmore"), ("\n(30)", ""), ("(59)", "end\n")):
        editor.replace(old, new)
        page.wait_drawn()
        field, copy = page.run("""{
            const [field, copy] = [editor.value, lines.firstChild];
            const shift = lines.getBoundingClientRect().top - copy.getBoundingClientRect().top;
            [[field.value.split("\\n"), field.scrollHeight, field.scrollTop],
             [[...copy.children].map((line) => line.textContent), copy.offsetHeight, Math.round(shift)]] }""")
        assert copy == field
    assert field[2] > 0 and page.run("editor.value.offsetWidth") > 0.65 * width
    page.resize(1200, 860)


def test_a_text_with_many_lines_numbers_only_those_in_view(editor, page):
    editor.open("".join(f"{n} {'x' * 300}\n" for n in range(1, 701)))
    page.run("editor.value.scrollTop = 600 * parseFloat(getComputedStyle(editor.value).lineHeight)")
    page.wait("lines.firstChild.firstChild.dataset.line === '601'")
    assert page.run("lines.firstChild.children.length") < 50
    assert page.run("Math.floor(editor.value.scrollHeight / lines.firstChild.firstChild.offsetHeight)") == 701


def test_the_line_of_a_json_error_is_highlighted_until_it_is_fixed(editor, page):
    marked = "[...lines.firstChild.children].findIndex((line) => line.matches('.marked')) + 1"
    editor.open({"a": 1, "b": 2})
    editor.replace('"b"', "b")
    assert "line 3," in page.text("#type") and page.run(marked) == 3
    editor.replace("b", '"b"')
    assert page.run(marked) == 0


def test_the_json_validator_agrees_with_the_browser_parser(page):
    dice, valid = random.Random(1), '{"a": [-1.5e+3, 0, true, null, {}], "bcd": "\\u00e9\\n"}'
    marks = ["", *'{}[]",:\\0.e- \t\n\xa0']
    texts = [valid[:at] + mark + valid[at + dice.randrange(2) :] for at in range(len(valid) + 1) for mark in marks]
    assert not page.run(f"""import('./web/syntax.js').then(({{ mistakeIn }}) => {json.dumps(texts)}.filter((text) => {{
        try {{ return JSON.parse(text), mistakeIn(text); }} catch {{ return !mistakeIn(text); }} }}))""")


def test_the_write_form_keeps_the_type_and_expiry_of_a_key(editor, page):
    page.type("#write [name=key]", editor.key)
    for old, text, told, new in (("3.9.1", "3.10", "Written", "3.10"), (1, "2", "Written", 2), (1, "x", "Not", 1)):
        editor.put(old, ttl=3600)
        page.type("#write [name=value]", text)
        page.click("#write button")
        page.wait_text("#write output", told)
        assert editor.get()["value"] == new and editor.get()["ttl"]


def test_a_diff_folds_unchanged_lines_and_the_keyboard_expands_them(editor, page):
    text = "".join(f'"line" {n}\r\n' for n in range(1, 501))
    editor.open(text, text.replace("450", "x"))
    assert page.run("editor.value.offsetHeight > 0.65 * innerHeight && fields.offsetHeight < innerHeight")
    assert editor.newest() == ['- "line" 450', '+ "line" x']
    assert editor.newest(".fold") == ["446 unchanged lines", "47 unchanged lines"]
    page.run("past.querySelector('.fold:last-child').focus()")
    page.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r", windowsVirtualKeyCode=13)
    assert page.run("document.activeElement.dataset.line") == "454"
    assert editor.newest("[data-line]")[-1] == '  "line" 500'


def test_invisible_changes_are_shown(editor):
    for old, new, shown in (
        ("a\r\n", "a\n", ["- aCRLF", "+ aLF"]),
        ("a", "a\n", ["- a", "+ aLF"]),
        ("\ta", "  a", ["- →a", "+ ··a"]),
        ("\ufeffa", "a\0", ["- BOMa", "+ aU+0000"]),
        ("1", 1, ["Type changed from text to a number."]),
        (1, 1, ["The value didn't change."]),
    ):
        editor.open(old, new)
        assert editor.newest("del, ins, p") == shown
    editor.open("a🦉b", "a🦊b")
    assert editor.newest("mark") == ["🦉", "🦊"]


def test_large_values_are_truncated_on_screen_but_saved_in_full(editor, page):
    line = random.Random(1).randbytes(1 << 19).hex()
    lines = re.sub("(.{40})", "\\1\n", line)
    editor.open(lines, lines[::-1])
    assert page.run("past.textContent.length + editor.value.value.length") < 20_000
    changed = f"{line[:9000]}X{line[9000:-9000]}Y{line[-9000:]}"
    editor.open(line, changed)
    assert editor.newest("mark") == ["X", "Y"] and len(page.text("#past")) < 5000
    assert editor.save("No changes to save.") == changed

    editor.open("a\r\n" * 5000 + "old", "a\r\n" * 5000 + "new")
    assert editor.save(button="#past header button") == "a\r\n" * 5000 + "old"
    page.click("#large button")
    editor.replace("old", "mine")
    assert editor.save() == "a\r\n" * 5000 + "mine"


def test_applying_a_diff_to_the_old_lines_produces_the_new_lines(page):
    dice = random.Random(1)
    pairs = [[dice.choices("abc", k=dice.randrange(12)) for _ in "12"] for _ in range(300)]
    numbers = list(range(3000))
    pairs += [[numbers, dice.sample(numbers, 2000)], [numbers, [n if n % 2 else -1 for n in numbers]]]
    found = page.run(f"import('./web/diff.js').then((diff) => {json.dumps(pairs)}.map((p) => diff.changedLines(...p)))")
    for (old, new), hunks in zip(pairs, found, strict=True):
        patched = list(old)
        for hunk in reversed(hunks):
            patched[hunk["i"] : hunk["iEnd"]] = new[hunk["j"] : hunk["jEnd"]]
        assert patched == new
    assert len(found[-1]) == 1500


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_selected_row_has_enough_contrast(editor, page, scheme):
    page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
    editor.put(1)
    page.wait("!!list.querySelector('a')")
    page.click("#list a")
    back, *texts = page.run("""{
        const [canvas, style] = [new OffscreenCanvas(1, 1).getContext("2d"), getComputedStyle];
        const row = list.querySelector(".chosen");
        [style(list).backgroundColor, style(row).backgroundColor, ...[...row.cells].map((one) => style(one).color)]
          .map((color) => {
            canvas.fillStyle = color, canvas.fillRect(0, 0, 1, 1);
            const [r, g, b] = [...canvas.getImageData(0, 0, 1, 1).data].map((n) => ((n / 255 + 0.055) / 1.055) ** 2.4);
            return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
          }).slice(1) }""")
    assert all(max(text / back, back / text) >= 4.5 for text in texts)  # WCAG 2, level AA


def test_breaking_a_json_file_that_is_stored_as_text_gets_a_warning(editor):
    editor.open('\ufeff{\n"a": 1\n}')
    editor.replace("1", "1,")
    editor.page.wait_text("#type.warning", "no longer valid JSON: see line 3, column 1")
    assert editor.save() == '\ufeff{\n"a": 1,\n}'


def test_another_clients_write_does_not_move_the_cursor(editor, page):
    editor.open("a=1\nb=2")
    page.run("editor.value.focus(), editor.value.setSelectionRange(7, 7)")
    editor.put("a=9\nb=2")
    page.wait_text("#told", "Another client changed this key")
    page.call("Input.insertText", text="0")
    assert page.run("editor.value.value") == "a=1\nb=20"
    assert editor.save("another client changed the key first") == "a=9\nb=2"


@pytest.mark.parametrize("button", ["[value=anyway]", "#past header button"])
def test_restoring_a_key_that_expired_while_open_asks_for_confirmation_once(editor, page, button):
    editor.open("a", ttl=3600)
    editor.db.delete(editor.key)
    page.wait_text("#told", "has expired or been deleted")
    editor.save("Not saved: the key has expired")
    page.wait("!!document.querySelector('#past header button')")
    page.run("window.questions = [], confirm = (question) => questions.push(question)")
    assert editor.save(button=button) == "a"
    assert page.run("questions") == ["This key was set to expire. Create it again as a permanent key?"]


@pytest.mark.parametrize("is_noticed", [False, True])
def test_saving_the_loaded_value_over_another_clients_change_is_a_conflict(editor, page, is_noticed):
    editor.open(False)
    page.run(f"editor.value.focus(), net.pause({json.dumps(not is_noticed)})")
    editor.put(True)
    if is_noticed:
        page.wait_text("#told", "Another client changed this key")
    assert editor.save("another client changed the key first") is True
    assert editor.save("Saved.", "[value=anyway]") is False


@pytest.mark.parametrize(("fault", "is_repeated"), [("timeout", False), ("lost", True), ("dropped", True)])
@pytest.mark.parametrize("action", ["save", "copy", "restore", "delete"])
def test_an_unconfirmed_write_is_reported_as_done_once_the_key_shows_it(editor, page, action, fault, is_repeated):
    editor.open(0.1, 2)
    page.run(f"net.pause(), net.fault = '{fault}'")
    if action in ("save", "copy"):
        page.type("#value", "0.10000000000000000001")
    if action == "copy":
        editor.key += " copy"
        page.type("#key", editor.key)
    button = {"restore": "#past header button", "delete": "[value=delete]"}.get(action, ".main")
    done, value = ("Deleted", None) if action == "delete" else ("Saved. Revision", 0.1)
    editor.save("may or may not have been", button)
    if is_repeated:
        editor.save(done, "[value=delete]" if action == "delete" else ".main")
    page.run("net.pause(false)")
    page.wait_text("#told", done)
    assert editor.get().get("value") == value and page.run("conflict.hidden && unsaved.hidden")


def test_an_unconfirmed_save_keeps_later_edits_and_takes_no_credit_for_another_value(editor, page):
    editor.open("old")
    page.run("net.pause(), net.fault = 'timeout'")
    page.type("#value", "first")
    editor.save("may or may not")
    page.type("#value", "second")
    page.run("net.pause(false), net.fault = 'dropped'")
    page.wait_text("#told", "Your latest edits are still unsaved.")
    assert editor.save("may or may not") == "first"
    editor.put("theirs")
    page.wait_text("#told", "Another client changed this key")
    assert editor.save("another client changed the key first") == "theirs"


@pytest.mark.parametrize("suffix", ["", " next"])
def test_the_editor_accepts_no_input_while_a_key_loads(editor, page, suffix):
    editor.open("old")
    page.run("net.pause(), void (net.hold = new Promise((done) => (net.release = done)))")
    editor.key += suffix
    editor.put("new")
    page.run(f"import('./web/editor.js').then(({{ choose }}) => choose({json.dumps(editor.key)}))")
    editor.replace("old", "typed")
    assert page.run("[editor.value.value, editor.key.readOnly]") == ["old", True]
    assert page.text("#doing") == "Loading …" and page.run("editor.querySelector('.main').disabled")
    page.run("net.release()")
    page.wait_text("#doing", "Edit key")
    editor.replace("new", "typed")
    assert editor.save() == "typed"


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_copy_expires_together_with_its_original(editor, page, is_taken):
    lease = editor.db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    for expiry, told in (({"ttl": 600}, "expires at"), ({}, "Saved."), ({"lease": lease}, "expires with its lease")):
        editor.open("a", **expiry)
        editor.key += " copy"
        page.type("#key", editor.key)
        if is_taken:
            editor.put("b", ttl=7200)
            editor.save("already exists")
        assert editor.save("Saved.", "[value=anyway]" if is_taken else ".main") == "a"
        page.wait_text("#told", told)
        assert expiry.get("ttl", 0) / 2 <= editor.get().get("ttl", 0) <= expiry.get("ttl", 0)
    editor.db.call({"op": "lease_revoke", "lease": lease})
    assert not editor.get()["found"]


def test_copying_a_key_that_has_expired_asks_before_making_it_permanent(editor, page):
    editor.open("a", ttl=3600)
    editor.db.delete(editor.key)
    editor.key += " copy"
    page.type("#key", editor.key)
    page.run("void (confirm = () => false)")
    assert editor.save("Not saved.") is None
    page.run("void (confirm = () => true)")
    assert editor.save("Saved.") == "a" and "expires" not in page.text("#told")


def test_copying_an_expiring_key_over_another_asks_first(editor, page):
    editor.open("a", ttl=3600)
    editor.key += " permanent"
    editor.put("b")
    page.type("#key", editor.key)
    editor.save("already exists")
    page.run("void (confirm = (question) => void (window.asked = question))")
    assert editor.save("Not saved.", "[value=anyway]") == "b" and "ttl" not in editor.get()
    assert "will then expire" in page.run("asked")


def test_leaving_after_an_unconfirmed_save_does_not_claim_to_discard_it(editor, page):
    editor.open("old")
    page.run("net.pause(), net.fault = 'timeout', void (confirm = (question) => void (window.asked = question))")
    page.type("#value", "new")
    editor.save("may or may not")
    assert not page.run("import('./web/editor.js').then(({ choose }) => choose('other'))")
    assert "may still be applied" in page.run("asked")
