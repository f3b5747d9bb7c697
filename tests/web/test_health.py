"""The view *Health* of the dashboard: the table of members, and the plots."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from ddb import __version__
from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import Cluster, wait
from tests.web.picture import members

pytestmark = needs_chromium

# Gives each member an hour of samples that ends at 12:02 UTC, if the test has set `made`.
AN_HOUR = """
const load = fetch;
window.fetch = async (address, options) => {
  if (!top.made || !options?.body?.includes('"health"')) return load(address, options);
  const samples = Array.from({ length: 360 }, (_, n) => ({
    at: Date.UTC(2030, 0, 1, 12, 2) - 10000 * (359 - n),
    requests_per_s: 120,
    commit_ms: n === 100 ? 2500 : null,
    fsync_ms: n < 100 || n >= 200 ? 0.27 : null,
    latency_ms: { other: 30 },
    leader_changes: 0,
    memory_bytes: 90 * 2 ** 20,
    disk_free_bytes: 700 * 2 ** 30,
  }));
  const now = samples.at(-1).at;
  const entry = (ago, until, fields) => ({ at: now - 60000 * ago, until, text: "", details: [], ...fields });
  const entries = [
    entry(6, null, { kind: "absence", leaderless: true }),
    entry(20, null, { kind: "absence", leaderless: false }),
    entry(30, now - 60000 * 15, { kind: "outage", leaderless: true }),
    entry(90, now - 60000 * 80, { kind: "outage", leaderless: true }),
  ];
  return Response.json({ ok: true, samples, timeline: { now, since: 0, has_leader: true, entries } });
};
"""


@pytest.fixture(scope="module")
def five(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Page]]:
    """A cluster of five, and its leader's page on a phone in India, whose time zone has a half-hour offset."""
    directory = tmp_path_factory.mktemp("health")
    with Cluster(directory, 5) as cluster, Browser(directory) as browser:
        page = browser.open(f"http://{cluster.wait_ready().address}/", 390, 664, first=AN_HOUR)
        page.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
        page.wait_text("#headline", "can survive 2 more failures", 60)
        yield cluster, page
        assert not page.complaints


def each(page: Page, selector: str, script: str = "one.textContent") -> list[list[Any]]:
    """For each plot, the values of `script` for the elements that match `selector`."""
    found: list[list[Any]] = page.run(
        f"""[...document.querySelectorAll('#health section')]
            .map((plot) => [...plot.querySelectorAll('{selector}')].map((one) => {script}))"""
    )
    return found


@pytest.mark.release
def test_each_plot_has_round_tick_values_and_shows_its_unit_time_axis_and_legend(five: tuple[Cluster, Page]) -> None:
    _, page = five
    page.run("window.made = true, location.hash = 'health'")
    page.wait_text("#health", "peak 700 GiB")
    assert each(page, ".unit") == [["req/s"], ["s"], ["ms"], ["ms"], ["changes"], ["MiB"], ["GiB"]]
    ticks = [" ".join(labels) for labels in each(page, ".value")]
    assert ticks[0] == "0 50 100 150"
    legend = ["n1", "n2", "n3", "n4", "n5", "No leader"]
    assert page.text("#legend").splitlines() == legend
    assert "NaN" not in page.run("document.querySelector('#health').outerHTML")
    assert ticks[1:] == ["0 1 2 3", "0 0.1 0.2 0.3", "0 10 20 30", "0 1", "0 50 100", "0 200 400 600 800"]
    assert each(page, ".time") == [["16:45", "17:00", "17:15", "17:30"]] * 7
    assert each(page, "title")[5][:5] == [f"n{n}, last sample: 90 MiB" for n in range(1, 6)]
    for looks in ("getComputedStyle(one).fill", "one.getAttribute('d')"):
        keys = page.run(f"[...legend.querySelectorAll('.marker')].map((one) => {looks})")
        assert len(set(keys)) == 5
        assert keys == list(dict.fromkeys(each(page, ".marker", looks)[5]))
    places = each(page, ".marker", "one.parentNode.getAttribute('x')")
    assert len(set(places[5])) == len(places[5])  # the lines coincide, but no marker hides another
    assert len(places[1]) == 5  # a single sample is a marker

    pieces = "one.getAttribute('d').split('M').length - 1"
    assert each(page, ".series", pieces)[2] == [2] * 5  # no line crosses a time without samples
    percents = "['x', 'width'].map((name) => Math.round(parseFloat(one.getAttribute(name))))"
    assert each(page, ".shade", percents) == [[[90, 10], [50, 25]]] * 7
    boxes = [box for plot in each(page, "text", "one.getBoundingClientRect().toJSON()") for box in plot]
    assert all(box["left"] >= 0 and box["right"] <= 390 for box in boxes)


@pytest.mark.slow
def test_a_dead_member_keeps_its_row_and_its_lines(five: tuple[Cluster, Page]) -> None:
    cluster, page = five
    page.run("location.hash = 'health'")
    page.reload()
    page.wait("document.querySelectorAll('#plots section:last-child .series:not([d=\"\"])').length === 5", 60)
    leader = cluster.leader()
    dead = next(node for node in cluster.followers() if node.address != page.run("location.host"))
    for node, row in zip(cluster.nodes, members(page), strict=True):
        assert re.fullmatch(r"[\d.]+ [MGT]iB", row.pop("Free disk"))
        role = "leader" if node is leader else "follower"
        assert list(row.values())[:6] == [node.name, role, node.address, __version__, "0 revisions", "now"]

    dead.kill()
    for _ in range(3):
        cluster.client().put("k", 1)
    page.wait_text("#headline", "Degraded: can survive 1 more failure.")
    row = wait(lambda: next((row for row in members(page) if row["Role"] == "unreachable"), None))
    assert (row["Name"], row["Address"], row["Version"]) == (dead.name, dead.address, __version__)
    assert row["Free disk"].endswith("iB") and re.search(r"\d+ s ago", row["Last contact"])
    page.wait("/^[3-9] revisions/.test(document.querySelector('.down [data-label=Lag]').textContent)")
    page.wait_text("#overview", "catches up by itself")
    assert "no data" not in page.text("#legend")

    page.reload()
    page.wait("document.querySelectorAll('#plots section:last-child .series:not([d=\"\"])').length === 5")
    page.run("addEventListener('pagehide', () => sessionStorage.clear())")  # as in a new browser tab
    page.reload()
    page.wait_text("#legend", f"{dead.name} (no data)")
    page.wait_text("#overview .down", " ago")
    assert len(each(page, "h3")) == 7
    assert "NaN" not in page.run("document.querySelector('#health').outerHTML")
    assert page.run("document.documentElement.scrollWidth") <= 390
