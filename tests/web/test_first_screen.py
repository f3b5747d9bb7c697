"""The tab on which the dashboard opens, and what an operator finds there during an outage."""

from __future__ import annotations

import re
import socket
from contextlib import closing

import pytest

from tests.support.browser import needs_chromium
from tests.support.harness import Cluster
from tests.web.picture import LAPTOP, PHONE, boxes, labels
from tests.web.simulated_page import simulated_page

pytestmark = [needs_chromium, pytest.mark.slow]

TAB = "nav [aria-current=page]"
# Records each tab that was ever visible.
TABS_SEEN = """
window.tabs = new Set();
const look = () => document.querySelectorAll("main:not([hidden])").forEach((main) => tabs.add(main.id));
new MutationObserver(look).observe(document, { subtree: true, childList: true, attributes: true });
"""


def opened(browser, node, fragment=""):
    return closing(browser.open(f"http://{node.address}/{fragment}", first=TABS_SEEN))


def first_tabs(browser, node, headline, fragment=""):
    with opened(browser, node, fragment) as page:
        page.wait_text("#headline", headline)
        return page.run("[...tabs]")


def test_a_single_healthy_node_opens_on_live(tmp_path, browser):
    with Cluster(tmp_path, 1) as cluster:
        assert first_tabs(browser, cluster.nodes[0], "At risk") == ["live"]


def test_trouble_opens_health_but_never_changes_the_tab_of_an_open_page(tmp_path, browser):
    with Cluster(tmp_path, 3) as cluster, opened(browser, cluster.leader()) as page:
        survivor, (first, second) = cluster.leader(), cluster.followers()
        page.wait_text("#write", "and watch it replicate")
        page.wait(f"document.querySelector('#overview').textContent.match(/iB/g)?.length === {len(cluster.nodes)}")
        first.kill()
        page.wait_text("#headline", "At risk")
        assert first_tabs(browser, survivor, "At risk") == ["health"]
        second.kill()
        assert "replicate" not in page.wait_text("#write", "Writes need a leader.")
        assert first_tabs(browser, survivor, "Outage") == ["health"]
        assert first_tabs(browser, survivor, "Outage", "#live") == ["live"]
        assert page.run("[...tabs]") == ["live"]

        page.click("#headline a")
        page.wait_text(TAB, "Health")
        assert "no data" not in page.wait_text("#legend", first.name)
        page.run("history.back()")
        page.wait_text(TAB, "Live")
        cluster.start_nodes()
        page.wait_text("#write", "and watch it replicate", 30)
        assert not page.complaints


@pytest.mark.parametrize(("members", "survivors"), [(3, 1), (5, 2)])
def test_the_rounds_of_a_hopeless_election_share_one_row(tmp_path, browser, members, survivors):
    with simulated_page(browser, tmp_path, 1, members, prefers_reduced_motion="reduce") as simulated:
        page, sim = simulated.page, simulated.sim
        dead = [sim.leader, *sim.followers[survivors:]]
        for name in dead:
            sim.cluster.hosts[name].die(power=False)
        seen = []
        for _ in range(2):
            page.run("feed([{ trace: true, at: Date.now() }])")  # the page reconnects regularly during an outage
            simulated.run(15.0)
            rounds = re.findall(r"(\d+) more rounds", page.text("#story"))
            seen.append((int(rounds[-1]), page.run("scrub.max"), labels(page).count("may I lead?")))
            assert f"{rounds[-1]} more rounds like this" in labels(page)
        assert seen[1][0] > seen[0][0] + 3 and seen[0][1:] == seen[1][1:]
        assert re.fullmatch(r"2\d s without a leader", labels(page)[-1])
        assert page.run("document.querySelectorAll('#diagram polyline.lost').length") >= len(dead)

        for name in dead:
            sim.cluster.hosts[name].start()
        simulated.run(10.0)
        assert page.run("headline.textContent").startswith("Healthy")
        page.click("#pause")
        page.wait("document.querySelector('#story').innerText.includes('votes for') || void back.click()")


@pytest.mark.parametrize("name", ["vm-805{}-c6b6", "Adas-MacBook-Pro-805{}-3fa9"])
def test_default_names_do_not_wrap_in_the_event_list(tmp_path, browser, name):
    cluster = Cluster(tmp_path, 3)
    for number, node in enumerate(cluster.nodes):
        node.name = name.format(number)
    with cluster, opened(browser, cluster.leader(), "#live") as page:
        page.wait_text("#headline", "Healthy")
        page.click("#write button")
        page.wait_text("#story", "applies revision")
        for size in (LAPTOP, PHONE):
            page.resize(*size)
            story, *names = boxes(page, "#story, #story span")
            assert {one.text for one in names} >= {node.name for node in cluster.nodes}
            assert all(one.bottom - one.top < 25 and one.right <= story.right + 1 for one in names)


def test_with_ipv6_the_page_links_to_the_members_that_it_cannot_switch_to(tmp_path, browser):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 on this machine")
    with Cluster(tmp_path, 3, hosts=["[::1]"] * 3) as cluster, opened(browser, cluster.nodes[0]) as page:
        page.wait_text("#headline", "Healthy")
        page.click("#headline a")
        dead, *others = cluster.nodes
        dead.kill()
        page.wait_text("#headline", "Offline: can't reach this node.")
        links = page.run("[...facts.querySelectorAll('a')].map((link) => link.href)")
        assert sorted(links) == sorted(f"http://{node.address}/#health" for node in others)
        assert "Restart" not in page.text()  # the page knows nothing about the others
        assert not [one for one in page.complaints if "Policy" in one]
        with closing(browser.open(links[0])) as other:
            other.wait_text("#overview", "unreachable")
        dead.start()
        page.wait_text("#headline", "Healthy", 30)
        assert "Last contact" in page.text()
