"""The benchmark of the formats that `ddb import` reads."""

import sys

from bench import formats
from ddb.tools.cli.import_export.import_formats.recognition import FORMATS
from tests.tools.cli.import_export.reading import read


def test_every_format_is_measured():
    assert {read(case.content(3), case.name)[1].form for case in formats.cases()} == set(FORMATS)


def test_the_table_has_a_row_for_each_case(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["formats", "--entries", "2", "20"])
    formats.main()
    assert capsys.readouterr().out.count("\n") == 1 + len(list(formats.cases()))
