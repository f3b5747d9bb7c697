"""The benchmark of the course's page."""

import pytest

from bench import play
from bench.browser import chromium
from tests.support.browser import needs_chromium


@needs_chromium
@pytest.mark.release
def test_each_kind_of_command_is_measured(monkeypatch):
    monkeypatch.setattr(play, "REST_S", 0.05)
    with chromium() as browser:
        figures = play.measure(browser, nodes=3, run_s=10)
    assert len(figures["a step"]) == 11 and min(figures["a new move there"]) > 0
