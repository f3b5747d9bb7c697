"""The dashboard after a user signs in, including when another user was signed in before."""

from __future__ import annotations

from contextlib import closing

import pytest

from ddb.security.credentials import hash_token
from tests.support.browser import needs_chromium
from tests.support.harness import Cluster
from tests.web.picture import sign_in

pytestmark = [needs_chromium, pytest.mark.slow]

TAB = "nav [aria-current=page]"
EVERYTHING = """[
    document.body.textContent, location.href, JSON.stringify(sessionStorage),
    ...[...document.querySelectorAll("input, textarea")].map((field) => field.value),
].join()"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("sign-in"), 1, secure=True) as cluster:
        add_user(cluster, "app", "app", {"app/": "rw", "payroll/": "rw"})
        add_user(cluster, "guest", "guest", {"app/": "r"})
        cluster.client().put("app/name", 1)
        yield cluster


def add_user(cluster, name, token, allow):
    cluster.client().call({"op": "user_add", "name": name, "hash": hash_token(token), "allow": allow})


@pytest.fixture
def revoked(browser, cluster):
    """A page with an unsaved edit, whose user was removed just before clicking Save."""
    db = cluster.client()
    add_user(cluster, "ops", "old", {"": "admin"})
    db.put("payroll/ada", "payroll value")
    with closing(browser.open(f"https://{cluster.nodes[0].address}/#keys/payroll/?key=payroll/ada")) as page:
        sign_in(page, "old")
        page.wait_text("#past", "payroll value")
        page.type("#value", "payroll draft")
        db.call({"op": "user_remove", "name": "ops"})
        page.click("#editor .main")
        page.wait_text("#sign-in", "This token is not valid.")
        yield page
        assert not page.complaints


@pytest.mark.parametrize("user", ["guest", "app"])
def test_another_user_gets_nothing_that_the_previous_one_saw_or_typed(cluster, revoked, user):
    assert "payroll" not in revoked.text()
    revoked.type("#sign-in input", user)
    revoked.reload("#sign-in button")
    revoked.wait_text("#user", user)
    revoked.wait_text("#list", "app/")
    found = revoked.run(EVERYTHING)
    assert not [secret for secret in ("payroll/ada", "payroll value", "payroll draft") if secret in found]
    assert cluster.client().get("payroll/ada").value == "payroll value"


def test_the_same_user_keeps_the_draft_even_after_a_wrong_token(cluster, revoked):
    add_user(cluster, "ops", "new", {"": "admin"})
    for token in ("wrong", "new"):
        sign_in(revoked, token)
    revoked.wait_text("#told", "Saved.")
    assert cluster.client().get("payroll/ada").value == "payroll draft"
    cluster.client().call({"op": "user_remove", "name": "ops"})


@pytest.mark.parametrize("tab", ["health", "live"])
def test_a_limited_user_who_signs_in_at_an_administrators_tab_gets_the_keys(browser, cluster, tab):
    with closing(browser.open(f"https://{cluster.nodes[0].address}/#{tab}")) as page:
        sign_in(page, "guest")
        page.wait_text("#headline", "Only the Keys and Work tabs")
        assert page.text(TAB) == "Keys" and page.run("location.hash") == "#keys/"
        page.wait_text("#list", "app/")
        assert "leader" not in page.text()


def test_copying_a_key_with_another_users_lease_asks_before_making_it_permanent(browser, cluster):
    db = cluster.client()
    lease = db.call({"op": "lease_grant", "ttl": 3600})["lease"]
    db.call({"op": "put", "key": "app/held", "value": 1, "lease": lease})
    url = f"https://{cluster.nodes[0].address}/#keys/?key=app/held"
    with closing(browser.open(url, first="confirm = (text) => (window.asked = text)")) as page:
        sign_in(page, "app")
        page.wait_text("#doing", "Edit key")
        page.type("#key", "app/copy")
        page.click("#editor .main")
        assert "expires" not in page.wait_text("#told", "Saved.")
        assert "permanent" in page.run("asked") and db.get("app/copy").value == 1
