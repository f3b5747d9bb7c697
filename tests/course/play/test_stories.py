"""The recording of a scenario shows the run that the check has judged."""

import re
from dataclasses import replace

import pytest

from course.bug import BUGS
from course.checker.scenario import scenarios_in
from course.recording.stories import record_story
from course.rules import majorities, members, partitions, promises, saving, schedules, snapshots, voting
from course.runners.runner import Runner
from tests.course.programs import changed, program

TALKATIVE = ("            reply = refuse(", '            print("at", time.monotonic())\n            reply = refuse(')


def recorded(file, version, scenario, **changes):
    runner = Runner(str(file), version, [4])
    assert runner.run(scenario) is None
    record = replace(runner.records[scenario], **changes)
    return record, record_story(str(file), version, scenario, record, None)["events"]


@pytest.mark.release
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
def test_a_recording_matches_the_timing_of_the_checked_run_and_includes_peer_messages(tmp_path, version, scenario):
    record, events = recorded(changed(program(version), [TALKATIVE], tmp_path), version, scenario)
    for name, output in record.output.items():
        printed = "".join(event["text"] for event in events if event["kind"] == "output" and event["node"] == name)
        assert re.findall(r"(?m)^at .*", printed) == re.findall(r"(?m)^at .*", output) != []
    arrived = {event["id"] for event in events if event.get("fate") == "arrived"}
    sent = [event for event in events if event["kind"] == "sent" and event["id"] in arrived]
    assert any(one["is_reply"] and "client" not in (one["sender"], one["receiver"]) for one in sent)


def test_a_recording_of_a_real_time_run_includes_messages_roles_and_votes():
    _, events = recorded(program("3.2"), "3.2", voting.votes_once, seed=None)
    assert [event["label"] for event in events if event["kind"] == "sent"][:4] == [
        "vote?",
        "granted",
        "vote?",
        "denied",
    ]
    states = [(event["name"], event["state"]) for event in events if event["kind"] == "node"]
    assert ("n3", "n1") in [(name, state.get("vote")) for name, state in states]
    assert ("n2", "candidate") in [(name, state.get("role")) for name, state in states]


@pytest.mark.release
def test_repeated_client_polls_do_not_become_separate_playback_steps(tmp_path):
    copy = changed(program("2.2"), [BUGS["2.2"]], tmp_path)
    runner = Runner(copy, "2.2")
    failure = runner.run(promises.replicates)
    *events, end = record_story(copy, "2.2", promises.replicates, runner.records[promises.replicates], failure)[
        "events"
    ]
    *_, last = (event for event in events if event["kind"] == "sent" and event["receiver"] == "client")
    misses = [event["is_step"] for event in events if event.get("label") == last["label"]]
    assert len(misses) > 10 and not any(misses[-10:])
    assert "expected:" in end["summary"] and "got:" in end["summary"]
