"""The benchmark of a month of imports."""

import sys

import pytest

from bench import month


@pytest.mark.slow
def test_a_short_month_ends_with_an_undo_that_keeps_the_edits(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["month", "--days", "3", "--tenants", "200", "--increments", "100"])
    month.main()
    printed = capsys.readouterr().out
    assert "200 keys have 3 versions" in printed and "200 of 200 keys are as expected" in printed
