"""The exercises of docs/course/threads.md, and the lock of version 1.0."""

import subprocess
import sys
import textwrap

import pytest

from course import bug, check
from course.rules.threads import loses_no_increment
from course.runners.runner import Runner
from course.runners.stages import THREADS, groups_of
from tests.course.play.playing import Player, serving
from tests.course.programs import changed, program
from tests.support.browser import needs_chromium
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY
from tests.web.conftest import browser as browser


def edit(name, old, body, setup, more):
    depth = len(old) - len(old.lstrip())
    imports = ("import threading\n", f"import queue, random, threading, time\n{setup}\n")
    return name, [(old, textwrap.indent(body, " " * depth) if body else old), imports, *more]


def increment(body, setup="lock = threading.Lock()", *more):
    return edit("increment", "    seen = count\n    count = seen + 1", body, setup, more)


def deadlock(body, setup="", *more):
    old = "        with self.lock:\n            self.coins -= amount\n            other.receive(amount)"
    return edit("deadlock", old, body, setup, more)


def wakeup(body, setup="", notify="changed.notify_all()"):
    old = '    with lock:\n        changed.wait()\n        print("reply:", reply)'
    return edit("wakeup", old, body and f'{body}\nprint("reply:", reply)', setup, [("changed.notify_all()", notify)])


LOCKED = "with lock:\n  seen = count\n  count = seen + 1"
PAY = "self.coins -= amount; other.receive(amount)"
MOVE = "self.coins -= amount; other.coins += amount"
WAIT_FOR = "with lock: changed.wait_for(lambda: reply is not None)"
IN_MAIN = ("a.start()\nb.start()", "def main():\n  a.start()\n  b.start()\nmain()")
BACK_OFF = f"""while True:
  with self.lock:
    if other.lock.acquire(timeout=0.1):
      {MOVE}
      return other.lock.release()
  time.sleep(random.random())"""

FIXES = {
    "lock": increment(LOCKED),
    "call after the lock": deadlock("with self.lock: self.coins -= amount\nother.receive(amount)"),
    "wait_for": wakeup(WAIT_FOR),
    "RLock, started from main": increment(LOCKED, "lock = threading.RLock()", IN_MAIN),
    "semaphore and print": increment(f"{LOCKED}\nprint('count:', seen)", "lock = threading.Semaphore()"),
    "spin lock": increment("while not lock.acquire(False): pass\ncount += 1\nlock.release()"),
    "count in a queue": increment("count = box.get() + 1\nbox.put(count)", "box = queue.Queue(); box.put(0)"),
    "call before the lock": deadlock("other.receive(amount)\nwith self.lock: self.coins -= amount"),
    "ordered locks": deadlock(f"x, y = sorted([self, other], key=lambda n: n.name)\nwith x.lock, y.lock: {MOVE}"),
    "shared RLock": deadlock("", "shared = threading.RLock()", ("threading.Lock()", "shared")),
    "outer semaphore": deadlock(f"with turn, self.lock: {PAY}", "turn = threading.Semaphore()"),
    "back off": deadlock(BACK_OFF),
    "while": wakeup("with changed:\n  while reply is None: changed.wait()"),
    "if": wakeup("with lock:\n  if reply is None: changed.wait()"),
    "event": wakeup("done.wait()", "done = threading.Event()", "done.set()"),
    "semaphore": wakeup("done.acquire()", "done = threading.Semaphore(0)", "done.release()"),
    "queue": wakeup("reply = box.get()", "box = queue.SimpleQueue()", "box.put(reply)"),
    "polling": wakeup("while reply is None: time.sleep(0.001)"),
    "spinning": wakeup("while reply is None: pass"),
}
MISTAKES = {
    "+=": (increment("count += 1"), '"count: 1"'),
    "deadlock": (deadlock(""), "Thread A waits for a lock that thread B holds"),
    "wakeup": (wakeup(""), "Thread A waits to be notified"),
    "increment": (increment(""), '"count: 1"'),
    "one line": (increment("count = count + 1"), '"count: 1"'),
    "random sleep": (increment("time.sleep(random.random())\ncount += 1"), '"count: 1"'),
    "one thread sleeps": (increment("time.sleep(5 * (threading.current_thread() is b))\ncount += 1"), '"count: 1"'),
    "new lock": (increment("with threading.Lock(): count += 1"), '"count: 1"'),
    "locked write": (increment("seen = count\nwith lock: count = seen + 1"), '"count: 1"'),
    "two blocks": (increment("with lock: seen = count\nwith lock: count = seen + 1"), '"count: 1"'),
    "no release": (increment("lock.acquire()\ncount += 1"), "never released"),
    "early join": (increment("", "", ("a.start()", "a.start(); a.join()")), "at the same time"),
    "endless loop": (increment("while True: pass"), "still running"),
    "endless loop at the top": (increment("", "while True: pass"), "hangs"),
    "no lock in pay": (deadlock(PAY), "instead of"),
    "no lock of the other": (deadlock(f"with self.lock: {MOVE}"), "instead of"),
    "no call": (deadlock("with self.lock: self.coins -= amount"), '"coins: 7 9"'),
    "an RLock each": (deadlock("", "", ("threading.Lock()", "threading.RLock()")), "thread B holds"),
    "shared Lock": (deadlock("", "shared = threading.Lock()", ("= threading.Lock()  #", "= shared #")), "it already"),
    "sleep before paying": (deadlock(f"time.sleep(amount)\nwith self.lock: {PAY}"), "hangs"),
    "sleep for the reply": (wakeup("time.sleep(5)"), '"reply: None"'),
    "sleep before notify": (wakeup("", "", "time.sleep(1); changed.notify_all()"), "hangs"),
    "timeout": (wakeup("with lock: changed.wait(10)"), '"reply: None"'),
    "long timeout": (wakeup("with lock: changed.wait(60)"), "hangs"),
    "test outside the lock": (wakeup("while reply is None:\n  with lock: changed.wait()"), "hangs"),
    "no notify": (wakeup(WAIT_FOR, "", "pass"), "hangs"),
    "polling with the lock": (wakeup("with lock:\n  while reply is None: time.sleep(0.1)"), "thread A holds"),
    "syntax error": (increment("def"), "SyntaxError"),
    "no lambda": (wakeup("with lock: changed.wait_for(reply is not None)"), "TypeError"),
    "unsimulated": (increment("", "import os; os.fork()"), "can't simulate"),
}


def copy_of(name, changes, directory):
    return changed(REPOSITORY / "course" / "threads" / f"{name}.py", changes, directory)


def failure_of(name, changes, directory):
    return Runner(copy_of(name, changes, directory), name).run(*groups_of(name)["Threads"])


@pytest.mark.slow
@pytest.mark.ci_cases(3)
@pytest.mark.parametrize("fix", FIXES)
def test_a_correct_fix_passes(tmp_path, fix):
    failure = failure_of(*FIXES[fix], tmp_path)
    assert failure is None, str(failure)


@pytest.mark.slow
@pytest.mark.ci_cases(3)
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_wrong_fix_is_explained_in_at_most_three_lines(tmp_path, mistake):
    exercise, symptom = MISTAKES[mistake]
    failure = failure_of(*exercise, tmp_path)
    assert symptom in (failure.crash.traceback if failure.crash else failure.wrong)
    assert sum(len(textwrap.wrap(line, 78)) for line in failure.wrong.splitlines()) <= 3


@pytest.mark.parametrize("fix", list(FIXES)[:3])
def test_a_fixed_program_prints_what_its_docstring_says(tmp_path, fix):
    printed = subprocess.check_output([sys.executable, "-I", copy_of(*FIXES[fix], tmp_path)], text=True, timeout=60)
    assert f'always print "{printed.strip()}"' in bug.buggy(FIXES[fix][0])


def test_code_in_the_threads_chapter_matches_the_exercise_programs():
    code = "".join("".join(map(bug.buggy, THREADS)).split())
    for _, block in blocks((REPOSITORY / "docs/course/threads.md").read_text(encoding="utf-8"), "python"):
        assert "".join(block.split()) in code


NO_LOCK = ("with self.lock:", "if True:")
SPAWN = "threading.Thread(target=talk, args=(server, connection), daemon=True).start()"
WRITE = "self.data[key] = number + 1"
ACTOR = ("import os\n", "import os, concurrent.futures\nactor = concurrent.futures.ThreadPoolExecutor(1)\n")
ASYNCIO = """    import asyncio
    async def handle(reader, writer):
        async for line in reader:
            request = json.loads(line)
            writer.write(json.dumps(refuse(request, server.fields) or server.answer(request)).encode() + b"\\n")
        writer.close()
    async def main():
        await (await asyncio.start_server(handle, sock=listener)).serve_forever()
    asyncio.run(main())
    while True:"""
SERVERS = {
    "no lock": ([NO_LOCK], 1),
    "+=": ([NO_LOCK, (WRITE, "self.data[key] += 1")], 1),
    "locked write": ([NO_LOCK, (WRITE, f"with self.lock: {WRITE}")], 1),
    "one thread": ([NO_LOCK, (SPAWN, "talk(server, connection)")], 0),
    "actor": ([NO_LOCK, ACTOR, ("server.answer(request)", "actor.submit(server.answer, request).result()")], 0),
    "asyncio": ([NO_LOCK, ("    while True:", ASYNCIO)], 0),
    "real processes": ([("print(__doc__)", "os.system('true')")], 0),
}


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("server", SERVERS)
def test_the_first_server_must_not_lose_an_increment(tmp_path, capsys, server):
    changes, code = SERVERS[server]
    assert check.main(["1.0", changed(program("1.0"), changes, tmp_path), "--strict"]) == code
    assert ("the result was 6" in capsys.readouterr().out) == bool(code)
    assert loses_no_increment not in groups_of("2.0")["Promises to clients"]


@needs_chromium
@pytest.mark.slow
def test_the_player_shows_the_read_and_write_of_an_increment_as_separate_steps(browser, tmp_path):
    copy = copy_of(*increment("count += 1"), tmp_path)
    with serving(copy, "--check", "increment", "--only", "counts_both_increments") as url, Player(browser, url) as page:
        assert "count += 1" not in page.text("#turns")
        page.click("step", "step")
        assert page.text("#turns").count("count: 0") == 2
        assert "Thread B has read, but not yet written" in page.text("#source")
        page.click("step", "step")
        assert "count = 1 was 0" in page.text("#turns") and "count stays 1" in page.text("#turns")
        page.at_variable("count")
        assert "count = 1 was 0" in page.text(".marked")
        page.press("Home", "+", "+", "+", "p")
        assert "The verdict" in page.text("#details")
