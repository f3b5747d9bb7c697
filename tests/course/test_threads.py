"""A verdict about something that did not happen says what the threads were doing."""

from contextlib import closing
from functools import partial
from textwrap import dedent

import pytest

from course.rules import appending, committing, schedules, voting
from course.simulation.simulator import Simulator
from tests.course.jobs import run_script
from tests.course.student import file_before, first_failure, staged

pytestmark = pytest.mark.slow

SKIP = "if self.leader != self.name:\n                    continue"
RETURN = SKIP, SKIP.replace("continue", "return")
START = "        for other in self.others:\n            threading.Thread(target=self.replicate, args=(other,), daemon=True).start()\n"
ASK = "reply = self.ask(other, request)\n            if reply is None or"
SENDS, COMMITS = appending.sends_heartbeats_and_writes, committing.commits_with_a_majority


def test_a_thread_that_exited_early_is_reported_instead_of_the_next_task(tmp_path):
    text = file_before("appending", "lead_write")
    line = text.partition(SKIP)[0].count("\n") + 2
    verdict = first_failure(text.replace(*RETURN), [SENDS], tmp_path).verdict()
    assert verdict["This may be the cause:"].startswith(f"`replicate` returned at line {line},")
    assert "Your next task:" not in verdict and "Why it matters:" not in verdict


def test_a_per_term_thread_that_exits_is_not_reported_as_lost(tmp_path):
    lead = "        self.leader = self.name\n"
    text = file_before("saving").replace(*RETURN).replace(START, "")
    text = text.replace(lead, f"{lead}        if self.term > 20: return\n{START}")
    failure = first_failure(text, [appending.leads_again], tmp_path)
    assert "`replicate` (for n1 and n2) returned" in str(failure) and not failure.lost_threads


def test_a_wrong_reply_is_reported_without_a_thread_dump(tmp_path):
    text = file_before("saving").replace(*RETURN).replace('self.vote_for(request["candidate"])', "pass")
    failure = first_failure(text, staged("voting"), tmp_path)
    assert failure.scenario is voting.votes_once and not failure.threads and "Election Safety" in str(failure)


@pytest.mark.ci_cases(3)
@pytest.mark.parametrize(
    ("scenario", "change", "said"),
    [
        (COMMITS, (">= index, W", "> index, W"), "`len(self.replies)` was 3, `index` was 3."),
        (SENDS, (START, ""), "`replicate` has never been started"),
        (schedules.survives_random_schedules, RETURN, "n1, n2, n3: `replicate` (6 threads) returned at line 170"),
        (COMMITS, ("]))\n        self.changed.notify_all()", "]))"), "no `notify` woke the thread"),
        (SENDS, (SKIP, SKIP.replace("continue", "break")), "`break` at line 170, because `self.leader != self.name`"),
        (SENDS, ("self.replicate, args=(other,)", "lambda: self.replicate(other)"), "(2 threads, all for n2)"),
        (SENDS, ("(other), HEARTBEAT_S)", "(other))"), "is waiting at line 168, with no timeout"),
        (appending.waits_for_no_follower, (ASK, f"    {ASK}"), "181, while holding the lock that `replicate` took at line 167"),
        (COMMITS, ("applied = ", "time.sleep(2); applied = "), "waited earlier at line 127, while holding the lock"),
        (COMMITS, ("def watch_leader(self):", "def watch_leader(self):\n        self.watch_leader()"), "line repeated"),
    ],
)  # fmt: skip
def test_the_verdict_shows_the_bug(tmp_path, scenario, change, said):
    text = " ".join(str(first_failure(file_before("saving").replace(*change), [scenario], tmp_path)).split())
    assert said in text and "Log Matching" not in text and "stay_registered" not in text, text


PRELUDE = """import asyncio, concurrent.futures, threading, time; lock = threading.RLock()
def go(work, *args): threading.Thread(target=work, args=args).start()
"""
DUMPS = {
    "a waiting thread holds no lock, and equal ones are grouped (JDK-8361926, yugabyte-db 5738)": (
        """
        def work():
            with lock: threading.Condition(lock).wait()
        for _ in range(30): go(work)
        """,
        ["`work` (30 threads) is waiting at line 4:"],
    ),
    "a lock has an owner and a line, even after that thread ended (openj9 284, geode 3114)": (
        """
        plain = threading.Lock()
        def take(): plain.acquire()
        def want(): plain.acquire()
        go(take); go(want)
        """,
        ["`want` is blocked at line 5, on the lock that `take` took at line 4 and never released:", "`take` finished."],
    ),
    "a pool's jobs are told apart, and its idle workers are left out (py-spy 853, debugpy 1572)": (
        """
        def fails(name): return {}[name]
        def sleeps(name): time.sleep(99)
        pool = concurrent.futures.ThreadPoolExecutor(3)
        pool.submit(fails, "n1"); pool.submit(int); time.sleep(0.1); pool.submit(lambda: sleeps("n2"))
        """,
        ["`fails` (for n1) ended with `KeyError` at line 3.", "`sleeps` (for n2) is sleeping at line 4:"],
    ),
    "timers that have ended don't pile up (debugpy 1862)": (
        """
        def tick(): threading.Timer(0.01, tick).start()
        tick()
        """,
        ["`tick` finished."],
    ),
    "asyncio's tasks show, also outside the main thread (debugpy 1114, cpython 149230)": (
        """
        async def rest(): await asyncio.sleep(99)
        async def beat(n):
            while n: await rest()
        async def main(): await asyncio.gather(beat("n1"), beat(0))
        go(asyncio.run, main())
        """,
        [
            "`beat` ended after its loop at line 5, because `n` was false.",
            "`main` is waiting at line 6:",
            "`rest` (for n1) is sleeping at line 3, called from `beat` at line 5:",
        ],
    ),
    "reading values runs none of the program's code (py-spy 77)": (
        """
        class Loud(dict):
            def __repr__(self): print("repr")
            def __len__(self): print("len")
        def work(items):
            with lock: threading.Condition(lock).wait_for(lambda: items.pop() in Loud() or 10**5000 in {7: 0})
        go(work, ["🚢"])
        """,
        [
            "`work` is waiting at line 7, with no timeout:",
            "At its last check, `items.pop()` was '🚢', `Loud()` was an object, `10 ** 5000` was an object, "
            "`{7: 0}` was {7: …}. No `notify` has come during this wait.",
        ],
    ),
}  # fmt: skip


@pytest.mark.parametrize(("code", "expected"), DUMPS.values(), ids=DUMPS)
def test_thread_dumps_handle_edge_cases_known_from_other_debuggers(tmp_path, code, expected):
    (tmp_path / "mine.py").write_text(PRELUDE + dedent(code).lstrip(), encoding="utf-8")
    with closing(Simulator(str(tmp_path / "mine.py"), ["tests.course.jobs"])) as simulator:
        text = simulator.run(partial(run_script, "start a, sleep 1, threads"), 0)
    assert [line.removeprefix("a: ") for line in text.splitlines() if not line.startswith(" ")] == expected
