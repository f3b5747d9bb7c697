"""The view *Health* of the dashboard: its plots, their axes and their legends."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import Cluster

pytestmark = needs_chromium

# Gives each member an hour of samples that ends at 12:02 UTC, if the test has set `made`.
AN_HOUR = """
const load = fetch;
window.fetch = async (address, options) => {
  if (!top.made || !options?.body?.includes('"health"')) return load(address, options);
  const samples = Array.from({ length: 360 }, (_, n) => ({
    at: Date.UTC(2030, 0, 1, 12, 2) - 10000 * (359 - n),
    requests_per_s: options.body.includes('"n5"') ? undefined : 120, // n5 runs an older release
    commit_ms: n === 100 ? 2500 : null,
    fsync_ms: n < 100 || n >= 200 ? 0.27 : null,
    latency_ms: { other: 30 },
    leader_changes: 0,
    memory_bytes: 90 * 2 ** 20,
    disk_free_bytes: 700 * 2 ** 30,
  }));
  return Response.json({ ok: true, samples });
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
    assert each(page, "li")[0] == [*(f"n{n}: 120 req/s" for n in range(1, 5)), "n5: requires a newer ddb version"]
    assert "NaN" not in page.run("document.querySelector('#health').outerHTML")
    assert ticks[1:] == ["0 1 2 3", "0 0.1 0.2 0.3", "0 10 20 30", "0 1", "0 50 100", "0 200 400 600 800"]
    assert each(page, ".time") == [["16:45", "17:00", "17:15", "17:30"]] * 7
    assert each(page, "li")[5] == [f"n{n}: 90 MiB" for n in range(1, 6)]
    for looks in ("stroke", "strokeDasharray"):
        legend = each(page, ".swatch path", f"getComputedStyle(one).{looks}")[5]
        assert len(set(legend)) == 5
        assert legend == each(page, ".plot .series:not(.dots)", f"getComputedStyle(one).{looks}")[5]

    pieces = "one.getAttribute('d').split('M').length - 1"
    assert each(page, ".dots", pieces)[1] == [1] * 5  # a single sample is a dot
    assert each(page, ".plot .series:not(.dots)", pieces)[2] == [2] * 5  # no line crosses a time without samples
    boxes = [box for plot in each(page, "text, li", "one.getBoundingClientRect().toJSON()") for box in plot]
    assert all(box["left"] >= 0 and box["right"] <= 390 for box in boxes)


@pytest.mark.slow
def test_all_members_are_plotted_and_a_dead_member_is_labeled_no_data(five: tuple[Cluster, Page]) -> None:
    cluster, page = five
    dead = next(node for node in cluster.nodes if node.address != page.run("location.host"))
    dead.kill()
    page.run("window.made = false, location.hash = 'live', location.hash = 'health'")
    for said in [f"{dead.name}: no data", *(f"{node.name}: " for node in cluster.running)]:
        page.wait(f"[...document.querySelectorAll('#health section')].at(-1)?.innerText.includes('{said}')", 60)
    assert len(each(page, "h2")) == 7
    assert "NaN" not in page.run("document.querySelector('#health').outerHTML")
