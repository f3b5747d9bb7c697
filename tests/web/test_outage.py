"""The dashboard of a secured cluster during an outage, and after it."""

from __future__ import annotations

from contextlib import closing

import pytest

from ddb.security.credentials import hash_token
from tests.support import releases
from tests.support.browser import needs_chromium
from tests.support.harness import Cluster, wait
from tests.web.picture import members, sign_in

pytestmark = [needs_chromium, pytest.mark.slow]

KEY, VALUE = 'app/"🦉"', 'a:\n  b: "\\ <b>\n'
LINK = "keys/app/?key=app/%22%F0%9F%A6%89%22"
WRITE_BUTTONS = "#new, #editor .main, #editor [value=delete]"


def filled(cluster):
    db = cluster.client(timeout_s=30)
    db.call({"op": "user_add", "name": "app", "hash": hash_token("app"), "allow": {"app/": "rw"}})
    db.put("app/gone", 1)
    db.delete("app/gone")
    db.put(KEY, "old")
    db.put(KEY, VALUE)
    db.queue("mail").put(1)
    cluster.wait_equal()
    return db


def signed_in(browser, cluster, node, fragment, token=None):
    page = browser.open(f"https://{node.address}/#{fragment}")
    sign_in(page, token or (cluster.registry.directory / "admin.ddb").read_text())
    return closing(page)


def shows_the_stale_key(page):
    page.wait_text("#stale", "may lack changes made after")
    page.wait_text("#list", 'a:↵ b: "\\ <b>↵')
    page.wait_text("#past", "- old")
    assert page.run("[editor.value.value, editor.value.readOnly]") == [VALUE, True]
    assert page.run(f"[...document.querySelectorAll('{WRITE_BUTTONS}')].every((button) => button.disabled)")
    assert "Restore" not in page.text("#past")


@pytest.mark.parametrize("others", [None, releases.PREVIOUS])
def test_every_tab_works_without_a_leader_and_recovers_by_itself(tmp_path, browser, others):
    cluster = Cluster(tmp_path, 3, secure=True)
    survivor, *dead = cluster.nodes
    releases.install(others, *dead)
    with cluster:
        db = filled(cluster)
        versions = [node.status()["version"] for node in cluster.nodes]
        with signed_in(browser, cluster, survivor, "health") as early:
            wait(lambda: [row["Version"] for row in members(early) if row["Free disk"].endswith("iB")] == versions)
            for node in dead:
                node.kill()
            early.wait_text("#timeline", "n1 has had no leader for")
            early.reload()
            early.wait_text("#timeline", "n1 has had no leader for")

        with (
            signed_in(browser, cluster, survivor, "health") as health,
            signed_in(browser, cluster, survivor, LINK, "app") as keys,
        ):
            health.wait_text("#headline", "Outage: only 1 of 3 members up.")
            health.wait_text("#facts", "Restart n2 and n3")
            health.wait_text("#overview", "The cluster needs 1 more member")
            health.wait("!!document.querySelector('#plots .shade')")
            assert [row["Role"] == "unreachable" for row in members(health)] == [False, True, True]
            health.run("location.hash = 'work'")
            health.wait_text("#queues", "mail")
            health.wait_text("#stale", "Read-only, possibly stale.")
            health.click("#queues [value=waiting]")
            assert "Drop" not in health.wait_text("#items", "Show")

            shows_the_stale_key(keys)
            keys.click("#deleted summary")
            keys.wait_text("#gone", "gone")

            cluster.start_nodes()
            db.put(KEY, "new")
            db.put("app/added", 1)
            keys.wait_text("#list", "added", 30)
            keys.wait("editor.value.value === 'new' && !editor.value.readOnly && !stale.offsetHeight")
            keys.type("#value", "edited")
            keys.click("#editor .main")
            wait(lambda: db.get(KEY).value == "edited")
            keys.run("location.hash = 'health'")
            keys.wait(f"location.hash === '#{LINK}'")
            assert "n1" not in keys.text("#health")

            health.wait_text("#items", "Drop")
            health.run("location.hash = 'health'")
            health.wait_text("#headline", "can survive 1 more failure", 30)
            health.wait_text("#timeline", "Outage: No leader for", 30)
            assert "Not responding" not in health.text("#overview")
            assert not health.complaints and not keys.complaints


def test_an_unsaved_edit_outlasts_an_outage(tmp_path, browser):
    with Cluster(tmp_path, 3, secure=True) as cluster:
        db = filled(cluster)
        survivor = cluster.followers()[0]  # it keeps naming the frozen leader
        frozen = [node for node in cluster.nodes if node is not survivor]
        with signed_in(browser, cluster, survivor, LINK) as page:
            page.wait_text("#past", "- old")
            page.type("#value", "unsaved")
            for node in frozen:
                node.stop_signal()
            page.wait_text("#doing", "read-only", 30)
            page.wait_text("#fields", "Unsaved changes")
            for node in frozen:
                node.cont()
            page.wait_text("#doing", "Edit key", 30)
            page.click("#editor .main")
            page.wait_text("#told", "Saved. Revision")
            assert db.get(KEY).value == "unsaved"


def test_signing_out_asks_about_an_edit_and_then_hides_the_data_even_if_the_node_is_frozen(tmp_path, browser):
    with Cluster(tmp_path, 3, secure=True) as cluster:
        filled(cluster)
        with signed_in(browser, cluster, cluster.nodes[0], LINK) as page:
            page.wait_text("#past", "- old")
            page.type("#value", "unsaved")
            click = "document.querySelector('#sign-out').click(), [sessionStorage.length, keys.offsetHeight > 0]"
            assert page.run(f"confirm = () => false, {click}") == [1, True]
            cluster.nodes[0].stop_signal()
            browser.events.clear()  # so that the last line waits for the reload
            assert page.run(f"confirm = () => true, {click}") == [0, False]
            cluster.nodes[0].cont()
            page.wait_navigated("/")


def test_a_token_that_cannot_be_checked_waits_for_a_leader(tmp_path, browser):
    with Cluster(tmp_path, 3, secure=True) as cluster:
        filled(cluster)
        survivor = cluster.nodes[0]
        for node in cluster.nodes:
            node.kill()
        survivor.start()
        with (
            signed_in(browser, cluster, survivor, LINK) as right,
            signed_in(browser, cluster, survivor, "health", "wrong") as wrong,
        ):
            for page in (right, wrong):
                page.wait_text("#headline", "No leader: can't check your token.")
            wrong.wait_text("#health", "Start the other nodes.")
            right.wait_text("#stale", "can't check your token")
            cluster.start_nodes()
            wrong.wait_text("#sign-in", "This token is not valid.", 30)
            right.wait_text("#doing", "Edit key", 30)
            right.wait_text("#list", "🦉", 30)
            assert right.run("editor.value.value") == VALUE
