"""The recording of a scenario shows the run that the check has judged."""

import re
from dataclasses import replace

import pytest

from course.checker.runner import Runner
from course.checker.scenario import scenarios_in
from course.recording.stories import record_story
from course.rules import majorities, members, partitions, promises, saving, schedules, snapshots, voting
from tests.course.programs import changed, program

TALKATIVE = ("            reply = refuse(", '            print("at", time.monotonic())\n            reply = refuse(')


def recorded(file, version, scenario, **changes):
    runner = Runner(str(file), version, [4])
    assert runner.run(scenario) is None
    record = replace(runner.records[scenario], **changes)
    return record, record_story(str(file), version, scenario, record, None)["events"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "scenario"),
    [
        ("2.2", promises.replicates),
        ("3.0", scenarios_in(majorities)[0]),
        ("3.2", voting.ignores_late_votes),
        ("3.2", saving.remembers_its_vote),
        ("3.2", scenarios_in(partitions)[0]),
        ("3.4", scenarios_in(snapshots)[0]),
        ("3.5", scenarios_in(members)[-1]),
        ("3.5", schedules.survives_random_changes),
    ],
)
def test_each_request_comes_at_the_same_time_and_nodes_have_arrows(tmp_path, version, scenario):
    record, events = recorded(changed(program(version), [TALKATIVE], tmp_path), version, scenario)
    for name, output in record.output.items():
        printed = "".join(event["text"] for event in events if event["kind"] == "output" and event["node"] == name)
        assert re.findall(r"(?m)^at .*", printed) == re.findall(r"(?m)^at .*", output) != []
    arrived = {event["id"] for event in events if event.get("fate") == "arrived"}
    sent = [event for event in events if event["kind"] == "sent" and event["id"] in arrived]
    assert any(one["is_reply"] and "client" not in (one["sender"], one["receiver"]) for one in sent)


def test_a_run_on_real_time_has_the_messages_roles_and_votes_of_its_story():
    _, events = recorded(program("3.2"), "3.2", voting.votes_once, seed=None)
    assert [event["label"] for event in events if event["kind"] == "sent"][:4] == ["vote?", "yes", "vote?", "no"]
    states = [(event["name"], event["state"]) for event in events if event["kind"] == "node"]
    assert ("n3", "n1") in [(name, state.get("vote")) for name, state in states]
    assert ("n2", "candidate") in [(name, state.get("role")) for name, state in states]
