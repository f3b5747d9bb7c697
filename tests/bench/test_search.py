"""The benchmark of the dashboard's search, at a tiny size."""

import pytest

from tests.bench.running import output_of, rows_of
from tests.support.browser import needs_chromium


@needs_chromium
@pytest.mark.release
def test_gets_are_measured_without_and_with_a_search(tmp_path):
    output = output_of("search", tmp_path, "--keys", "1500", "--rounds", "1", "--nodes", "1", forked=False)
    rows = [row for row in rows_of(output) if row[0] != "keys"]
    assert [row[:2] for row in rows] == [["1,500", "idle"], ["1,500", "searching"]]
    assert all(float(figure) > 0 for row in rows for figure in row[2:])
