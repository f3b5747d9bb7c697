"""An exception that the program logs is not a crash, but the verdict still shows it."""

import pytest

from course.rules import schedules, voting
from course.runners.real_time import Pace, RealTime
from course.runners.runner import Runner
from tests.course.programs import changed, program

pytestmark = pytest.mark.slow

GIVE_VOTE = "    def give_vote(self, request):\n"
VOTES_TWICE = (' and self.vote in (None, request["candidate"])', "")
HELPERS = """
import logging, traceback
def slip(*_):
    return {}["oops"]
async def slip_in_task():
    slip()
async def start_task(asyncio):
    asyncio.create_task(slip_in_task())
    await asyncio.sleep(0.01)
def catch(then, work=slip):
    try:
        work()
    except Exception:
        then()
def serve_one(socketserver):
    with socketserver.TCPServer(("127.0.0.1", 0), slip) as server, socket.create_connection(server.server_address):
        server.handle_request()
class Node:"""
HANDLED = {
    "logging": "catch(lambda: logging.exception('ignored'))",
    "buried": "catch(traceback.print_exc); print('chatter\\n' * 50)",
    "chained": "catch(traceback.print_exc, lambda: catch(slip))",
}
CRASHES = {
    "after a logged one": "catch(traceback.print_exc, lambda: 1 / 0); slip()",
    "asyncio": "import asyncio; asyncio.run(start_task(asyncio))",
    "socketserver": "import socketserver; serve_one(socketserver)",
    "logs and exits": "catch(traceback.print_exc); os._exit(1)",
    "chained": "catch(slip, lambda: 1 / 0)",
    "own hook": "threading.excepthook = lambda crash: traceback.print_exception(crash.exc_value); slip()",
}


def with_line(line, directory, *changes):
    changes = [("class Node:", HELPERS), (GIVE_VOTE, f"{GIVE_VOTE}        {line}\n"), *changes]
    return changed(program("3.1"), changes, directory)


@pytest.fixture(params=["simulated", pytest.param("real", marks=pytest.mark.release)])
def failure_of(request, monkeypatch):
    if request.param == "real":
        monkeypatch.setattr(Pace, "has_kept_up", lambda pace: True)  # these failures don't depend on timing
        return lambda copy: RealTime(copy, "3.1").run(voting.votes_once).failure
    return lambda copy: Runner(copy, "3.1").run(voting.votes_once)


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("name", HANDLED)
def test_a_logged_error_is_shown_once_beside_the_broken_rule(tmp_path, failure_of, name):
    failure = failure_of(with_line(HANDLED[name], tmp_path, VOTES_TWICE))
    assert not failure.crash and failure.blames_its_rule(), str(failure)
    assert "KeyError: 'oops'" in str(failure) and str(failure).count("of mine.py, in slip") == 1


@pytest.mark.ci_cases(3)
@pytest.mark.parametrize("name", CRASHES)
def test_an_unhandled_error_is_a_crash(tmp_path, failure_of, name):
    failure = failure_of(with_line(CRASHES[name], tmp_path, VOTES_TWICE))
    assert failure.crash.place.endswith("in slip") and failure.crash.traceback.endswith("KeyError: 'oops'")
    assert "oops" not in failure.logged_errors


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("line", "error"), [("1 / 0", "ZeroDivisionError"), ("if:", "SyntaxError")])
def test_an_error_at_startup_is_a_crash(tmp_path, failure_of, line, error):
    copy = changed(program("3.1"), [("class Node:", f"{line}\nclass Node:")], tmp_path)
    assert error in failure_of(copy).crash.traceback


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("then", "is_crash"), [("stop('Giving up.')", False), ("os._exit(1)", True)])
def test_a_random_schedule_distinguishes_logged_errors_from_crashes(tmp_path, then, is_crash):
    copy = with_line(f"{HANDLED['logging']}; {then}", tmp_path)
    failure = Runner(copy, "3.1", [1]).run(schedules.survives_random_schedules)
    assert bool(failure.crash) == is_crash and "of mine.py, in slip" in str(failure)
