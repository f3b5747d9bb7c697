"""`--only` can name several scenarios."""

import json

import pytest

from course import check, play
from tests.course.programs import changed, program

BOTH = ["--only", "votes_once", "--only", "follows"]


@pytest.mark.slow
def test_each_named_scenario_runs_even_after_a_failure(tmp_path, capsys):
    copy = changed(program("3.2"), [(' and self.vote in (None, request["candidate"])', "")], tmp_path)
    assert check.main(["raft", copy, *BOTH, "--html", str(tmp_path / "story.html")]) == 1
    assert "votes_once: failed\nfollows: passed\nOpen the diagram of votes_once" in capsys.readouterr().out
    assert check.main(["raft", copy, *BOTH, *BOTH, "--json"]) == 1
    assert [one["passed"] for one in json.loads(capsys.readouterr().out)["scenarios"]] == [False, True]


def test_a_misspelled_scenario_name_is_reported_even_among_valid_ones(capsys):
    file = str(program("3.2"))
    assert len(check.choose(check.parse(["raft", file, "--only", "folows", *BOTH]), file)) == 2
    assert "Did you mean follows?" in capsys.readouterr().err


def test_the_player_lists_every_named_scenario_and_opens_the_last(tmp_path):
    sources, first = play._choose(play._parse([str(program("3.2")), "--check", "raft", *BOTH]), tmp_path)
    assert sources[first].offer["title"] == "v3_2.py: follows"
    assert "v3_2.py: votes_once" in [source.offer["title"] for source in sources.values()]
