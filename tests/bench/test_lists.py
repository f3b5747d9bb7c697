"""The benchmark of the lists of queues, at tiny sizes."""

import pytest

from bench.browser import CHROMIUM
from tests.bench.running import output_of, rows_of


@pytest.mark.release
def test_queue_listing_is_measured_for_the_cli_and_the_web_page(tmp_path):
    sizes = ("--queues", "3", "--items", "1001", "--rounds", "1", "--nodes", "1", "--keys", "10", "--warm-up", "0")
    output = output_of("lists", tmp_path, *sizes, forked=False)
    rows = [row for row in rows_of(output) if row[0] != "data"]
    assert [row[0] for row in rows[:2]] == ["3 queues of 1 item", "1 queue of 1,001 items"]
    assert all(int(row[2].replace(",", "")) > 0 for row in rows)
    if CHROMIUM:
        assert [(row[1], row[-1]) for row in rows[2:]] == [("closed", "0"), ("open", "0")] * 2
    else:
        assert "Chromium is not installed" in output
