"""The checker's peers answer what a real node answers, and any other request is named as the cause of a stall."""

import pytest

from course import skeleton
from course.rules import committing, reading, voting
from course.runners.runner import Runner
from course.runners.stages import stages_together
from course.schedules.search import is_random
from tests.course.programs import changed

pytestmark = pytest.mark.slow

CONFIRMED_READ = """        if request["op"] == "ping":
            return {"ok": True, "term": self.term}
        if request["op"] == "get":
            with self.lock:
                term, leader, is_ready = self.term, self.leader, self.term_before(self.committed) == self.term
            if leader != self.name:
                reply = not request.get("forward") is False and self.ask(leader, {**request, "forward": False})
                return reply or failure("no_leader", "The leader did not answer.")
            replies = [self.ask(other, {"op": "status"}) for other in self.others]
            if not is_ready or sum(bool(reply) and reply["term"] == term for reply in replies) < len(NAMES) // 2:
                return failure("no_leader", "No majority has confirmed this leader.")
"""
PING = [('{"op": "status"}) for', '{"op": "ping"}) for'), ('"status": {},', '"status": {}, "ping": {},')]


def runner(directory, *changes):
    confirms = ('        if request["op"] == "get":\n', CONFIRMED_READ)
    return Runner(changed(skeleton.PROGRAM, [confirms, *changes], directory), "3.2")


VOTE = '{"op": "vote", "term": %s, "candidate": self.name, "last_term": 0, "length": 0}'


@pytest.mark.parametrize("probe", ['{"op": "status"}', VOTE % "term", VOTE % 0], ids=["status", "vote", "stale vote"])
def test_a_leader_may_confirm_a_read_with_any_request_that_reveals_the_term(tmp_path, probe):
    checker = runner(tmp_path, ('{"op": "status"}) for', f"{probe}) for"))
    scenarios = [one for group in stages_together(["reading"]).values() for one in group if not is_random(one)]
    assert [str(failure) for _, failure in checker.run_all(scenarios) if failure] == []


def test_a_status_from_a_later_term_confirms_nothing(tmp_path):
    failure = runner(tmp_path, (' and reply["term"] == term for', " for")).run(reading.a_refusal_confirms_nothing)
    assert "stale read" in failure.wrong


def test_a_peer_answers_a_read_from_the_entries_that_it_knows_are_committed(tmp_path):
    waits = """time.sleep(0.3) or self.ask(other, request) for other in self.others if request.get("key") == "city"]
            assert not any(replies) or replies[0]["value"] == self.data["city"], replies
            replies = [self.ask(other, {"op": "status"}) for"""
    checker = runner(tmp_path, ('self.ask(other, {"op": "status"}) for', waits))
    assert checker.run(committing.commits_with_a_majority) is None
    assert any('"found":true' in step.text for step in checker.records[committing.commits_with_a_majority].steps[:-2])


def test_an_invented_request_is_named_as_the_cause(tmp_path):
    checker = runner(tmp_path, *PING)
    for scenario in (committing.commits_what_it_inherits, committing.commits_with_a_majority):
        failure = checker.run(scenario)
        assert '{"op":"ping"}' in failure.wrong and "messages.md" in failure.wrong and not failure.blames_its_rule()


def test_an_invented_request_does_not_excuse_a_second_vote(tmp_path):
    pings = ('            return self.give_vote(request)', '            return self.ask("n1", {"op": "ping"}) or self.give_vote(request)')  # fmt: skip
    failure = runner(tmp_path, pings, ('self.vote in (None, request["candidate"])', "True")).run(voting.votes_once)
    assert failure.blames_its_rule() and "ping" not in failure.wrong
