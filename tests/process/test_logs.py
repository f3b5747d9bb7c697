"""How a log line looks at a terminal."""

import logging

import pytest

from ddb.config import node_settings
from ddb.process.logs import Sentences


def shown(formatter, template, *values, level=logging.INFO, at=1e9):
    record = logging.LogRecord("ddb", level, "", 0, template, values, None)
    record.created = at
    return formatter.format(record)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (["%r: aborted the transfer to %s: %s", "STATE", "id-2", "100%"], "Aborted the transfer to n2: 100%."),
        (["%r applied=%d: %s forwarded a write", "STATE", 7, "id-2"], "n2 forwarded a write."),
        (["%r: the disk is 100%% full. Free some space.", "STATE"], "The disk is 100% full. Free some space."),
        (["%s", "n1 says: invite --cluster-of id-2"], "n1 says: invite --cluster-of id-2"),
        (["100% done"], "100% done"),
    ],
)
def test_terminal_log_lines_use_node_names_and_omit_internal_state(line, expected):
    assert shown(Sentences(lambda id: {"id-2": "n2"}.get(id, id)), *line).split(" ", 2)[2] == expected


def test_a_log_line_shows_the_level_for_warnings_and_the_date_only_when_it_changes():
    formatter = Sentences(str)
    lines = [shown(formatter, "Hm.", level=logging.WARNING, at=at) for at in (1e9, 1e9, 1e9 + 86400)]
    assert [line.startswith("2001-09-") for line in lines] == [True, False, True]
    assert lines[1][8:] == " WARNING Hm."


def test_an_unknown_level_is_refused(capsys):
    with pytest.raises(SystemExit, match="2"):
        node_settings(["--log-level", "loud"])
    assert "must be debug, info, warning or error" in capsys.readouterr().err
