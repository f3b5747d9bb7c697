"""`python -m bench.queues`, with tiny sizes."""

from __future__ import annotations

import pytest

from tests.bench.running import output_of, rows_of

TINY = ("--rounds", "1", "--workers", "2", "--items", "40", "--waiting", "100", "--idle", "3")


@pytest.mark.release
@pytest.mark.parametrize(
    ("part", "titles", "least"),
    [
        ("requests", ["2"], [1, 2]),
        pytest.param("speed", ["2"], [1], marks=pytest.mark.slow),
        pytest.param("long", ["short", "waiting", "delayed", "failed"], [10, 0.01], marks=pytest.mark.slow),
        pytest.param("idle", ["3"], [3], marks=pytest.mark.slow),
    ],
)
def test_each_queue_benchmark_prints_the_expected_rows(tmp_path, part, titles, least):
    _, *rows = rows_of(output_of("queues", tmp_path, "--only", part, *TINY, forked=False))
    assert [row[0] for row in rows] == titles
    assert all(float(row[column].replace(",", "")) >= low for row in rows for column, low in enumerate(least, 1))
