"""Uses the real site in Chromium, both from disk and from a subdirectory of a web server."""

import json
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.docsite.mistakes import provoke
from tests.support.browser import Browser, Page, needs_chromium, served
from tests.support.manual import examples
from tests.support.processes import REPOSITORY
from tests.support.troubleshooting import QUOTES

pytestmark = needs_chromium

SITE = REPOSITORY / "build/site"
MARKDOWN = {
    str(path.relative_to(REPOSITORY).with_suffix(".html")): path.read_text(encoding="utf-8")
    for path in sorted(REPOSITORY.glob("docs/**/*.md"))
}
SEARCHES = {
    "compare-and-swap": "client",
    "optimistic": "client",
    "at-least-once": "queues",
    "dead-letter": "queues",
    "fencing token": "recipes",
    "Leader Completeness": "course/safety",
    "split vote": "course/split",
    "Paxos": "course/beyond",
    "rolling upgrade": "upgrade",
    "TTL": "expiry",
    "remove member": "operations",
    "RBAC": "users",
    "prometheus metrics": "metrics",
}
METHODS = {
    "db.put": "Client.put",
    "db.get()": "Client.get",
    "Client.scan": "Client.scan",
    "db.lock": "Client.lock",
    "db.watch": "Client.watch",
    "delete_prefix": "Client.delete_prefix",
    ".incr": "Client.incr",
    "tx.items": "Attempt.items",
    "queue.work": "Queue.work",
    "lock.acquire": "Lock.acquire",
    "ddb.connect": "ddb.connect",
    "ddb.start_node": "ddb.start_node",
    "db.semaph": "Client.semaphore",
    "db.transct": "Client.transact",
    "LockLost": "ddb.LockLost",
    "view.age_s": "View.age_s",
}


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    assert (SITE / "index.html").exists(), "build the site first: bin/test -e docs"
    with Browser(tmp_path_factory.mktemp("downloads")) as browser:
        browser.call("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
        yield browser


@pytest.fixture(scope="module", params=["file", "http"])
def base(request: pytest.FixtureRequest) -> Iterator[str]:
    with served(SITE.parent) as url:
        yield f"{url}/site" if request.param == "http" else SITE.as_uri()


@contextmanager
def visit(browser: Browser, path: str, base: str = SITE.as_uri(), **options: Any) -> Iterator[Page]:
    """Open a page. Afterwards, check that no script failed and that nothing was requested from outside the site."""
    with closing(browser.open("data:text/html,", **options)) as page:
        page.call("Network.enable")
        browser.events.clear()
        page.call("Page.navigate", url=f"{base}/{path}")
        page.wait_navigated(path.partition("#")[0])
        yield page
        assert page.complaints == []
        requests = [event["params"] for event in browser.events if event["method"] == "Network.requestWillBeSent"]
        assert requests
        for url in (request["request"]["url"] for request in requests):
            assert url.startswith((base, "data:", base.removesuffix("site") + "favicon.ico"))


def each(page: Page, selector: str, expression: str) -> list[Any]:
    return page.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((node) => {expression})")


def results(page: Page) -> list[str]:
    return each(page, "#results a", "node.getAttribute('href').split('#')[0]")


def copied(page: Page, selector: str = "") -> list[str]:
    """Click each copy button under `selector`, and read the clipboard."""
    texts = []
    for index in range(len(each(page, f"{selector} .copy", "0"))):
        button = f"document.querySelectorAll('{selector} .copy')[{index}]"
        page.run(f"{button}.click()")
        page.wait(f"{button}.textContent === 'Copied'")
        texts.append(page.run("(window.hiddenClipboard ?? navigator.clipboard).readText()"))
    return texts


@pytest.fixture(scope="module")
def search(browser: Browser) -> Iterator[Page]:
    with closing(browser.open(f"{SITE.as_uri()}/search.html")) as page:
        page.wait("document.querySelector('#status')?.textContent")
        yield page
        assert page.complaints == []


def top_three(search: Page, query: str) -> list[str]:
    search.type("#query", query.replace("\n", " "))
    return each(search, "#results a", "node.textContent.split(' › ').at(-1)")[:3]


@pytest.mark.parametrize(("query", "expected"), SEARCHES.items())
def test_a_standard_term_finds_its_page_in_the_top_three(search: Page, query: str, expected: str) -> None:
    search.type("#query", query)
    assert f"docs/{expected}.html" in results(search)[:3]


@pytest.mark.parametrize(("query", "expected"), METHODS.items())
def test_a_method_name_finds_its_entry(search: Page, query: str, expected: str) -> None:
    assert expected in top_three(search, query)


def test_a_pasted_error_or_traceback_finds_its_fix(search: Page, tmp_path: Path) -> None:
    for error in list(provoke(tmp_path)):
        quotes = [one for one in QUOTES if one.matches(error.message) and one.error in ("", type(error).__name__)]
        assert quotes, f"Troubleshooting does not quote {error!r}"
        for pasted in (f"ddb: {error}", "".join(traceback.format_exception(error))):
            assert quotes[0].heading in top_three(search, pasted), pasted


def test_search_ignores_addresses_and_json_around_an_error_message(search: Page) -> None:
    nodes = "vm-8050-2a11 at 127.0.0.1:8050 and vm-8051-f063 at 127.0.0.1:8051"
    assert "No leader" in top_three(
        search, f"ddb: There is no majority: 2 of 3 voters don't answer. Start {nodes} again."
    )
    reply = '{"ok":false,"error":"bad_request","message":"Method POST is not allowed for /kv/city."}'
    assert "An HTTP request fails" in top_three(search, reply)


def test_every_quoted_message_finds_its_section(search: Page) -> None:
    assert [one.text for one in QUOTES if one.heading not in top_three(search, one.text)] == []


def test_search_does_not_treat_a_unit_suffix_as_a_word_prefix(search: Page) -> None:
    search.type("#query", "wait_s")
    assert {word for word in each(search, "#results mark", "node.textContent") if word.startswith("s")} == {"s"}


def test_search_lists_each_matching_section_once(search: Page) -> None:
    search.type("#query", "lease")
    links = each(search, "#results a", "node.href")
    assert len(links) == len(set(links)) > len(set(results(search)))


def test_a_sidebar_search_shows_excerpts_that_link_to_the_matching_section(browser: Browser, base: str) -> None:
    with visit(browser, "docs/course/v1_0.html", base) as page:
        page.type(".sidebar-search", "split vote")
        page.run("document.querySelector('.sidebar-search').form.submit()")
        page.wait_navigated("area=default")
        assert "split" in each(page, "#results mark", "node.textContent")
        page.click("#results a")
        page.wait_navigated("docs/course/split.html")
        assert "split vote" in page.text(":target")


def test_search_tolerates_punctuation_inflections_and_unfinished_words(browser: Browser) -> None:
    with visit(browser, "search.html") as page:
        for query in ("split-vote", '"SPLIT VOTES"', "split_vote("):
            page.type("#query", query)
            assert results(page)[0] == "docs/course/split.html", query
        for length in range(8, 16):
            page.type("#query", "troubleshooting"[:length])
            assert results(page)[0] == "docs/troubleshooting.html", length
        for query, status in {
            "xyzzy": "No results",
            "<img src=xyzzy>": "result",
            "*": "Type a word",
            "the": "results.",
        }.items():
            page.type("#query", query)
            assert status in page.text("#status")


@pytest.mark.parametrize("path", [path for path, text in MARKDOWN.items() if "```mermaid" in text])
def test_every_diagram_is_drawn(browser: Browser, path: str) -> None:
    with visit(browser, path, width=375) as page:
        page.wait(f"document.querySelectorAll('.diagram > svg').length === {MARKDOWN[path].count('```mermaid')}", 60)
        assert page.run("document.documentElement.scrollWidth") == 375


def test_diagrams_follow_the_theme(browser: Browser, base: str) -> None:
    with visit(browser, "docs/queues.html", base, prefers_color_scheme="dark") as page:
        fill = "getComputedStyle(document.querySelector('.diagram text') ?? document.body).fill"
        ink = f"parseFloat({fill}.replace('color(srgb', ''))"  # the share of red in a label, from 0 to 1
        page.wait(f"{ink} > 0.5", 60)
        page.click(".theme-toggle")
        page.wait(f"{ink} < 0.5", 60)
        page.run("localStorage.clear()")


def test_a_page_without_diagrams_does_not_load_mermaid(browser: Browser) -> None:
    with visit(browser, "docs/views.html") as page:
        assert page.run("typeof mermaid") == "undefined"


@pytest.mark.parametrize("path", ["docs/start.html", "docs/cli.html"], ids=["commands", "heredoc"])
def test_copy_buttons_copy_the_commands_that_the_documentation_tests_run(browser: Browser, path: str) -> None:
    with visit(browser, path) as page:
        commands = [example.command for example in examples(MARKDOWN[path])]
        assert copied(page, ".highlight-console") == commands


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        ("host1$ a \\\n  b\noutput\n> output\nall$ c\n", ["a \\\n  b", "c"]),
        ("$ cat <<END\n> $ a\n>\n> END\n", ["cat <<END\n$ a\n\nEND"]),
        (">>> if a:\n...     b\n1\n>>> c\nTraceback\n...\n", ["if a:\n    b\n\nc"]),
        ("a = 1\n\n> b\n", ["a = 1\n\n> b"]),
    ],
)
def test_other_blocks_are_copied_even_without_the_clipboard_api(
    browser: Browser, shown: str, expected: list[str]
) -> None:
    plain_http = "window.hiddenClipboard = navigator.clipboard; delete Navigator.prototype.clipboard"
    with visit(browser, "source/LICENSE.html", first=plain_http) as page:
        page.run(f"document.querySelector('pre').textContent = {json.dumps(shown)}")
        page.run("document.querySelector('.copy').remove()")
        page.run(f"void eval({json.dumps((SITE / '_static/copy.js').read_text())})")
        assert copied(page) == expected


def test_source_directories_and_files_open_in_the_browser(browser: Browser, base: str) -> None:
    with visit(browser, "index.html", base) as page:
        for target in ("source/ddb/client.html", "client/__init__.py.html"):
            page.click(f"article a[href='{target}']")
            page.wait_navigated(target)
        assert page.text(".listing pre") == (REPOSITORY / "ddb/client/__init__.py").read_text(encoding="utf-8")


def test_the_sidebar_lists_every_page_once(browser: Browser) -> None:
    with visit(browser, "index.html") as page:
        links = each(page, ".sidebar-tree a", "node.getAttribute('href')")
        assert [path for path in MARKDOWN if links.count(path) != 1] == []


def test_the_sidebar_shows_the_current_page(browser: Browser) -> None:
    with visit(browser, "docs/testing.html", width=1200, height=700) as page:
        assert 0 < page.run("document.querySelector('.current-page').getBoundingClientRect().bottom") < 700


def test_the_introduction_plays_and_links_to_the_course(browser: Browser, base: str) -> None:
    with visit(browser, "index.html", base) as page:
        page.click(".sidebar-tree a[href$='intro.html']")
        page.wait_navigated("intro.html")
        first = page.text("#caption")
        page.press("ArrowRight")
        page.wait(f"document.querySelector('#caption').innerText !== {json.dumps(first)}")
        page.click("#site-links [rel=next]")
        page.wait_navigated("course/README.html")
    with visit(browser, "docs/course/intro.html#999", base) as page:
        page.click(".ending [rel=next]")
        page.wait_navigated("course/v1_0.html")


@pytest.mark.parametrize("name", ["index", "docs/guarantees", "docs/course/intro", "source/ddb/wire.py", "search"])
def test_pages_fit_a_phone(browser: Browser, name: str) -> None:
    with visit(browser, f"{name}.html?q=test", width=375, height=667) as page:
        assert page.run("document.documentElement.scrollWidth") == 375
