"""Replicated objects at a real node. Two objects of one name stand for two programs."""

import asyncio
import contextlib
import hashlib
import itertools
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace

import pytest

import ddb
from ddb.client.generated.replicated import replicated, replicated_follower, replicated_log
from ddb.client.replicated import local_copy, user_class
from ddb.client.replicated.local_copy import CALLS_MIN
from ddb.security.credentials import Credentials, hash_token
from ddb.tools.cli.import_export import export_data
from tests.support import processes
from tests.support.alone import node_alone
from tests.support.harness import wait
from tests.support.proving import few
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HANG_S, HOUR_S

NAME = 'a/"b"\\ 🪑'


HOSTILE = ['say "hi"\\', "🦆", 10**30, {"": [None, 1.5]}, b"\x00\xff"]


FEW = 20


@dataclass
class Journal:
    lines: list = field(default_factory=list)

    @ddb.command
    def add(self, line):
        self.lines.append(line)
        return len(self.lines)

    @ddb.command
    def add_and_fail(self, line):
        self.lines.append(line)
        raise KeyError(line)

    @ddb.command
    def everything(self, lazily=False):
        return (line for line in self.lines) if lazily else self.lines

    @ddb.command
    def add_set(self, really):
        self.lines.append({1j} if really else None)

    @ddb.command
    def remove_sets(self):
        self.lines = [line for line in self.lines if not isinstance(line, set)]


@dataclass
class Numbered:
    by_number: dict = field(default_factory=dict)

    @ddb.command
    def put(self, line):
        self.by_number[str(len(self.by_number))] = line


def numbered(old):
    return Numbered({str(number): line for number, line in enumerate(old.lines)})


TO_NUMBERED = {"version": 2, "migrations": [ddb.Migration(1, Journal, numbered)]}


@pytest.fixture
def db(client):
    client.timeout_s = HANG_S
    return client


@pytest.fixture
def often(monkeypatch):
    """A snapshot is due after FEW calls."""
    monkeypatch.setattr(local_copy, "CALLS_MIN", FEW)


@pytest.fixture
def large(monkeypatch):
    """Every state counts as too large to be checked at each use."""
    monkeypatch.setattr(local_copy, "WATCHED_BYTES", 0)


def journal(db, **options):
    return db.replicated(NAME, Journal, **options)


def add_all(one, lines):
    return [one.call(Journal.add, line) for line in lines]


def stored_calls(db):
    return sum("/log/" in key for key in db)


def before_next(monkeypatch, method, action):
    """Run `action` once, before the next use of this `method` of the log."""
    real = getattr(replicated_log.CallLog, method)

    def hooked(*args):
        monkeypatch.setattr(replicated_log.CallLog, method, real)
        action()
        return real(*args)

    monkeypatch.setattr(replicated_log.CallLog, method, hooked)


def fail(error):
    raise error


# --- calls and reads


def test_programs_apply_the_same_calls_in_one_order(db):
    ada, bob = journal(db), journal(db)
    assert [one.call(Journal.add, line) for one, line in zip(itertools.cycle([ada, bob]), HOSTILE)] == [1, 2, 3, 4, 5]
    assert ada.read() == bob.read() == journal(db).read() == Journal(HOSTILE)
    assert db.replicated("other", Journal).read() == Journal()


def test_reading_an_object_that_does_not_exist_writes_nothing(db):
    reader = journal(db)
    assert reader.read(lambda state: state.lines) == []
    assert len(db) == 0
    assert reader.call(Journal.add, line="a") == 1


def test_a_command_that_raises_keeps_its_changes_and_only_its_caller_sees_the_exception(db):
    with pytest.raises(KeyError, match="a"):
        journal(db).call(Journal.add_and_fail, "a")
    assert journal(db).call(Journal.add, "b") == 2


def test_arguments_and_results_share_nothing_with_the_state(db):
    one = journal(db)
    line = ["a"]
    one.call(Journal.add, line)
    line.append("changed")
    one.call(Journal.everything)[0].append("changed")
    one.read(lambda state: state.lines)[0].append("changed")
    one.read().lines.clear()
    assert one.read() == Journal([["a"]])


def test_a_lone_writer_needs_one_request_for_a_call(db, monkeypatch):
    monkeypatch.setattr(replicated, "FRESH_S", HOUR_S)
    one = journal(db)
    one.call(Journal.add, 0)
    asked = []
    real = db._connections.call
    monkeypatch.setattr(
        db._connections, "call", lambda request, *rest: asked.append(request["op"]) or real(request, *rest)
    )
    add_all(one, range(5))
    assert asked == ["txn"] * 5


@pytest.mark.slow
@pytest.mark.usefixtures("often")
def test_threads_share_an_object(db):
    objects = [journal(db), journal(db)]
    with ThreadPoolExecutor(16) as pool:
        places = list(pool.map(lambda n: objects[n % 2].call(Journal.add, n), range(100)))
    lines = journal(db).read().lines
    assert len(lines) == 100 and [lines[place - 1] for place in places] == list(range(100))


def test_a_read_that_uses_the_object_gets_an_error_instead_of_a_deadlock(db):
    one = journal(db)
    one.read()

    def nested(state):
        one._log.timeout_s = 0.01
        return one.call(Journal.add, "a")

    with pytest.raises(ddb.Overloaded, match="uses the object itself"):
        one.read(nested)
    assert len(db) == 0


def test_wait_for_returns_when_another_program_meets_the_condition(db):
    looked = threading.Semaphore(0)

    def third(state):
        looked.release()
        return state.lines[2:]

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(journal(db).wait_for, third)
        assert looked.acquire(timeout=HANG_S) and looked.acquire(timeout=HANG_S)
        add_all(journal(db), "abc")
        assert waiting.result() == ["c"]
    for wait_s in (0, 0.05):
        with pytest.raises(ddb.NotInTime):
            journal(db).wait_for(lambda state: state.lines[3:], wait_s)


def test_wait_for_evaluates_its_condition_once_per_batch_of_changes(db, monkeypatch):
    watches, watch = [], db.watch
    monkeypatch.setattr(db, "watch", lambda *key, **options: watches.append(watch(*key, **options)) or watches[-1])
    seen = []

    def has_three(state):
        seen.append(len(state.lines))
        if watches and not state.lines:
            add_all(journal(db), "abc")
            wait(lambda: len(watches[0]._feed.events) >= 3)
        return state.lines[2:]

    assert journal(db).wait_for(has_three) == ["c"] and seen == [0, 0, 3]


def test_reset_and_delete_clear_the_call_log_and_are_seen_by_other_replicas(db):
    ada, bob = journal(db), journal(db)
    add_all(ada, "ab")
    bob.reset(Journal(["x"]))
    assert stored_calls(db) == 0
    assert ada.call(Journal.add, "y") == 2
    bob.delete()
    assert len(db) == 0 and ada.read() == Journal()
    assert ada.call(Journal.add, "z") == 1


@pytest.mark.parametrize("options", [{"version": 0}, {"migrations": [ddb.Migration(1)]}, {"migrations": {1: len}}])
def test_wrong_options_are_refused_at_once(db, options):
    with pytest.raises(ddb.BadRequest):
        journal(db, **options)


# --- snapshots


@pytest.mark.slow
def test_snapshots_bound_the_log_even_if_each_program_calls_only_a_few_times(db):
    follower = journal(db)
    for start in range(0, CALLS_MIN + 15, 43):
        add_all(journal(db), range(start, start + 43))
        assert follower.read(lambda state: len(state.lines)) == start + 43
    assert stored_calls(db) == 15
    assert journal(db).read() == Journal(list(range(215)))


@pytest.mark.slow
def test_large_calls_trigger_an_early_snapshot(db):
    add_all(journal(db), ['"' * 300_000] * 2)
    assert stored_calls(db) == 0
    assert journal(db).read() == Journal(['"' * 300_000] * 2)


@pytest.mark.usefixtures("often")
def test_a_failed_snapshot_does_not_fail_the_call_and_is_retried_later(db, monkeypatch, caplog):
    before_next(monkeypatch, "compact", lambda: fail(ddb.OutcomeUnknown("lost")))
    one = journal(db)
    assert add_all(one, range(FEW))[-1] == stored_calls(db) == FEW
    assert "no snapshot" in caplog.text
    add_all(one, range(FEW))
    assert stored_calls(db) == 0


@pytest.mark.usefixtures("often")
def test_a_snapshot_during_a_load_does_not_lose_calls(db, monkeypatch):
    writer = journal(db)
    add_all(writer, range(5))
    before_next(monkeypatch, "load", lambda: add_all(writer, range(5, FEW + 1)))
    assert journal(db).read() == Journal(list(range(FEW + 1)))


def test_a_command_that_makes_the_state_unserializable_is_rejected_on_its_first_call(db):
    with pytest.raises(ddb.BadRequest, match=r"was not called.*Journal\.lines\[0\]\[0\] is of type complex"):
        journal(db).call(Journal.add_set, True)
    assert journal(db).read() == Journal()


@pytest.mark.usefixtures("often", "large")
def test_an_unserializable_state_stays_readable_and_accepts_only_calls_that_fix_it(db):
    one = journal(db)
    add_all(one, range(FEW - 2))
    one.call(Journal.add_set, False)
    one.call(Journal.add_set, True)
    for program in (one, journal(db)):
        with pytest.raises(ddb.BadRequest, match="is of type complex"):
            program.call(Journal.add, "a")
        assert program.read().lines[-1] == {1j}
    assert stored_calls(db) == FEW
    one.call(Journal.remove_sets)
    add_all(one, range(FEW))
    assert stored_calls(db) == 1


@pytest.mark.usefixtures("often", "large")
def test_a_state_that_is_too_large_can_shrink_step_by_step(db, monkeypatch):
    class Stack(Journal):
        @ddb.command
        def pop(self):
            return self.lines.pop()

    monkeypatch.setattr(user_class, "TEXT_BYTES_MAX", 100)
    stack = db.replicated(NAME, Stack)
    add_all(stack, [1000] * FEW)
    with pytest.raises(ddb.TooLarge, match="was not called"):
        stack.call(Stack.add, 0)
    assert [stack.call(Stack.pop) for _ in range(10)] == [1000] * 10
    assert stack.call(Stack.add, 0) == FEW - 9


# --- an error at the use that caused it


@dataclass
class Jobs:
    by_name: dict = field(default_factory=dict)
    urgent: list = field(default_factory=list)

    @ddb.command
    def add(self, name, flaw=""):
        job = self.by_name[name] = {"name": name}
        flaws = {"twice": lambda: job, "complex": complex, "not JSON": lambda: float("inf"), "clock": time.time}
        if flaw:
            self.urgent.append(flaws[flaw]())

    @ddb.command
    def hurry(self, name):
        self.urgent.append(self.by_name.get(name))

    @ddb.command
    def remove(self, name):
        del self.by_name[name]


@pytest.mark.slow
@pytest.mark.usefixtures("often")
@pytest.mark.parametrize("flaw", ["twice", "complex", "not JSON", "clock"])
def test_a_later_invalid_call_is_rejected_without_affecting_other_calls(db, flaw):
    jobs = db.replicated(NAME, Jobs)
    for number in range(2 * FEW):
        jobs.call(Jobs.add, str(number))
        if number == 10:
            with pytest.raises(ddb.BadRequest, match=f"was not called.*{flaw}"):
                jobs.call(Jobs.add, NAME, flaw)
    assert stored_calls(db) == 0 and NAME not in db.replicated(NAME, Jobs).read().by_name


def test_a_stale_replica_raises_only_for_the_call_that_made_the_state_invalid(db, monkeypatch):
    monkeypatch.setattr(replicated, "FRESH_S", HOUR_S)
    one, other = db.replicated(NAME, Jobs), db.replicated(NAME, Jobs)
    one.call(Jobs.add, "gone")
    other.call(Jobs.remove, "gone")
    one.call(Jobs.hurry, "gone")
    other.call(Jobs.add, NAME)
    with pytest.raises(ddb.ResultLost, match=r"was done.*Jobs.urgent\[1\] is a dict that the state holds twice"):
        one.call(Jobs.hurry, NAME)
    other.call(Jobs.add, "a")
    other.call(Jobs.add, "b")
    assert list(one.read().by_name) == [NAME, "a", "b"]


@pytest.mark.parametrize("line", [NAME, "x" * 200_000], ids=["small", "large"])
@pytest.mark.parametrize("use", ["read", "wait_for"])
def test_a_read_may_call_only_commands_that_change_nothing(db, use, line):
    one = journal(db)
    one.reset(Journal([line]))
    read = getattr(one, use)
    with pytest.raises(ddb.BadRequest, match="has called a command"):
        read(lambda state: state.add("a"))
    with pytest.raises(KeyError):
        read(lambda state: state.add_and_fail("b"))
    assert read(lambda state: Journal([*state.lines]).add("on a copy")) == 2
    assert read(Journal.everything) == [line]
    assert one.call(Journal.add, "c") == 2


def test_a_direct_mutation_during_a_read_is_discarded_with_a_warning(db, caplog):
    one = journal(db)
    add_all(one, "ba")
    assert one.read(lambda state: state.lines.sort() or state.lines) == ["a", "b"]
    assert one.call(Journal.everything) == ["b", "a"] and "discarded the change" in caplog.text


@simulated()
async def test_concurrent_tasks_get_only_the_errors_from_their_own_calls_and_reads(sim):
    jobs = sim.connect().replicated(NAME, Jobs)
    await jobs.call(Jobs.add, "a")
    uses = jobs.call(Jobs.add, "b"), jobs.call(Jobs.add, "c", "twice"), jobs.read(lambda state: state.add("d"))
    outcomes = await asyncio.gather(*uses, return_exceptions=True)
    assert list(map(type, outcomes)) == [type(None), ddb.BadRequest, ddb.BadRequest]
    assert list((await jobs.read()).by_name) == ["a", "b"]


# --- divergence


@pytest.mark.usefixtures("often", "large")
def test_a_mutation_during_a_read_of_a_large_state_is_detected_and_never_persisted(db):
    one = journal(db)
    add_all(one, range(5))
    one.read(lambda state: state.lines.pop())
    add_all(one, range(5, FEW))
    with pytest.raises(ddb.Diverged, match=f"After {FEW} calls") as caught:
        one.call(Journal.add, "refused")
    assert caught.value.definite
    assert one.read() == Journal(list(range(FEW)))


@pytest.mark.usefixtures("often")
def test_a_program_with_other_code_notices_even_after_later_calls(db):
    class Other(Journal):
        @ddb.command
        def add(self, line):
            self.lines.append(str(line))

    other = db.replicated(NAME, Other)
    one = journal(db)
    one.call(Journal.add, "0")
    other.read()
    add_all(one, range(2 * FEW + 5))
    with pytest.raises(ddb.Diverged):
        other.read()


@dataclass
class Moody(Journal):
    """Its copies differ, but no trial can tell."""

    mood = "calm"

    @ddb.command
    def note(self, what):
        self.lines.append({"mood": lambda: self.mood, "time": lambda: int(time.time()) // 10**10, "": str}[what]())


@pytest.mark.parametrize("calls", [["mood"], ["", "mood", ""], [""] * 30 + ["mood", ""]], ids=len)
def test_the_next_program_notices_at_once_that_its_copy_differs(db, monkeypatch, calls):
    first = db.replicated(NAME, Moody)
    for what in calls:
        first.call(Moody.note, what)
    monkeypatch.setattr(Moody, "mood", "cross")
    second = db.replicated(NAME, Moody)
    with pytest.raises(ddb.Diverged, match="differed from that of a caller"):
        second.call(Moody.note, "")
    assert len(second.read().lines) == len(calls), "nothing was called, and the second use goes on"


@pytest.mark.usefixtures("large")
def test_a_divergence_error_reports_the_line_that_reads_the_clock(db):
    first = db.replicated(NAME, Moody)
    first.call(Moody.note, "")
    first.call(Moody.note, "time")
    second = db.replicated(NAME, Moody)
    with pytest.raises(ddb.Diverged, match=r"reads the clock at .*test_replicated\.py, line"):
        second.read()
    assert second.read().lines == ["", 0]


def test_a_call_on_a_diverged_replica_raises_result_lost(db, monkeypatch):
    monkeypatch.setattr(replicated, "FRESH_S", HOUR_S)
    one, other = db.replicated(NAME, Moody), db.replicated(NAME, Moody)
    one.call(Moody.add, 0)
    other.call(Moody.note, "mood")
    monkeypatch.setattr(Moody, "mood", "cross")
    with pytest.raises(ddb.ResultLost, match="differed"):
        one.call(Moody.add, 1)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["/log/", "/state", "/info/head", "/info/count"])
@pytest.mark.parametrize("harm", [lambda db, key: db.delete(key), lambda db, key: db.put(key, None)])
def test_damaged_keys_are_reported_and_a_reset_helps(db, part, harm):
    add_all(journal(db), "abc")
    harm(db, next(key for key in db if part in key))
    with pytest.raises(ddb.Diverged, match="don't fit together"):
        journal(db).read()
    journal(db).reset()
    assert journal(db).call(Journal.add, "a") == 1


# --- not done, unknown, done


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (ddb.NoLeader("x"), ddb.NoLeader),
        (ddb.Timeout("x"), ddb.OutcomeUnknown),
        (ddb.SessionLost("x"), ddb.OutcomeUnknown),
    ],
)
def test_a_failed_append_says_whether_it_may_have_been_done(db, monkeypatch, error, told):
    one = journal(db)
    one.call(Journal.add, "a")
    before_next(monkeypatch, "_write", lambda: fail(error))
    with pytest.raises(told) as caught:
        one.call(Journal.add, "b")
    assert caught.value.definite == error.definite


def test_a_call_is_reported_as_not_applied_if_creating_the_object_has_an_unknown_outcome(db, monkeypatch):
    before_next(monkeypatch, "_write", lambda: fail(ddb.OutcomeUnknown("x")))
    with pytest.raises(ddb.DdbError, match="nothing was called") as caught:
        journal(db).call(Journal.add, "a")
    assert caught.value.definite


def test_a_read_failure_after_a_call_is_appended_is_not_marked_as_retryable(db, monkeypatch):
    one = journal(db)
    one.call(Journal.add, "a")

    def overtake():
        journal(db).call(Journal.add, "b")
        before_next(monkeypatch, "between", lambda: fail(ddb.Unreachable("x")))

    before_next(monkeypatch, "append", overtake)
    with pytest.raises(ddb.ResultLost, match="was done") as caught:
        one.call(Journal.add, "c")
    assert not caught.value.definite and not caught.value.retry
    assert one.read() == Journal(["a", "b", "c"])


def test_a_result_that_cannot_be_copied_is_lost(db):
    with pytest.raises(ddb.ResultLost, match="can't be copied"):
        journal(db).call(Journal.everything, lazily=True)
    with pytest.raises(ddb.BadRequest, match="can't be copied"):
        journal(db).read(lambda state: vars(state).keys())


@pytest.mark.usefixtures("often")
def test_short_history_retention_forces_a_reload_and_can_lose_a_result_but_not_a_call(tmp_path, monkeypatch):
    with node_alone(tmp_path, "--retain", "3") as node, ddb.connect(node.address, timeout_s=HANG_S) as db:
        slow, fast = journal(db), journal(db)
        slow.call(Journal.add, 0)
        add_all(fast, range(1, 10))
        assert slow.call(Journal.add, 10) == 11

        def overtake():
            fast.call(Journal.add, 11)
            before_next(monkeypatch, "between", lambda: add_all(fast, range(13, FEW + 10)))

        before_next(monkeypatch, "append", overtake)
        with pytest.raises(ddb.ResultLost, match="A snapshot replaced the call"):
            slow.call(Journal.add, 12)
        assert slow.read() == Journal(list(range(FEW + 10)))


@pytest.mark.usefixtures("large")
def test_an_interrupt_in_a_command_leaves_no_half_applied_call(db):
    interrupts = []

    class Pairs(Journal):
        @ddb.command
        def add(self, line):
            self.lines.append(line)
            if interrupts:
                raise interrupts.pop()
            self.lines.append(line)

    one = db.replicated(NAME, Pairs)
    one.call(Pairs.add, "a")
    interrupts.append(KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        one.call(Pairs.add, "b")
    assert one.read().lines == list("aabb")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_uses_the_object_though_a_thread_of_its_parent_held_it(db):
    one = journal(db)
    one.call(Journal.add, "parent")
    inside, forked = threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(one.read, lambda state: inside.set() or forked.wait(HANG_S))
        assert inside.wait(HANG_S)
        pid = os.fork()
        if not pid:
            status = 1
            with contextlib.suppress(BaseException):
                status = one.call(Journal.add, "child")
            os._exit(status)
        forked.set()
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 2
    assert one.call(Journal.add, "parent") == 3


# --- versions


def test_a_migration_preserves_logged_calls_and_locks_out_the_old_version(db):
    old = journal(db)
    add_all(old, HOSTILE)
    new = db.replicated(NAME, Numbered, **TO_NUMBERED)
    new.call(Numbered.put, "new")
    assert new.read() == numbered(Journal([*HOSTILE, "new"]))
    assert stored_calls(db) == 1
    for use in (old.read, lambda: old.call(Journal.add, "late")):
        with pytest.raises(ddb.WrongVersion, match="has version 2, and this program 1"):
            use()


def test_adding_a_command_requires_a_new_version_but_no_conversion_function(db):
    @dataclass
    class Titled(Journal):
        title: str = "untitled"

        @ddb.command
        def name(self, title):
            self.title = title

    add_all(journal(db), "ab")
    with pytest.raises(ddb.WrongVersion, match=r"in name\(self, title\), title\."):
        db.replicated(NAME, Titled).read()
    with pytest.raises(ddb.WrongVersion, match=r"Add ddb\.Migration\(1\)"):
        db.replicated(NAME, Titled, version=2).read()
    assert db.replicated(NAME, Titled, version=2, migrations=[ddb.Migration(1)]).read() == Titled(["a", "b"])


@pytest.mark.parametrize(
    ("migration", "error"),
    [
        (ddb.Migration(1), ddb.WrongVersion),
        (ddb.Migration(1, Journal, lambda old: 1 / 0), ZeroDivisionError),
        (ddb.Migration(1, Journal, lambda old: old), ddb.BadRequest),
        (ddb.Migration(1, Journal, lambda old: Numbered({1j: 2})), ddb.BadRequest),
    ],
)
def test_a_migration_that_fails_leaves_the_old_version_working(db, migration, error):
    old = journal(db)
    old.call(Journal.add, "a")
    with pytest.raises(error):
        db.replicated(NAME, Numbered, version=2, migrations=[migration]).read()
    assert old.call(Journal.add, "b") == 2


def test_a_renamed_attribute_needs_the_old_class_and_a_conversion(db):
    class Renamed(Journal):
        def __init__(self):
            self.rows = []

    def migrated(*how):
        return db.replicated(NAME, Renamed, version=2, migrations=[ddb.Migration(1, *how)]).read()

    add_all(journal(db), "ab")
    with pytest.raises(ddb.WrongVersion, match=r"in lines, rows\..*Migration\(1, OldClass, convert\)"):
        db.replicated(NAME, Renamed).read()
    with pytest.raises(ddb.WrongVersion, match="Renamed lacks lines of version 1"):
        migrated()
    with pytest.raises(ddb.WrongVersion, match="no attribute lines any more"):
        migrated(Journal)
    assert journal(db).read() == Journal(["a", "b"])


def test_a_call_waits_for_a_migration_pause_to_end_or_times_out(db, monkeypatch):
    monkeypatch.setattr(replicated_log, "PAUSE_TTL_S", HOUR_S)
    old = journal(db)
    old.call(Journal.add, "a")
    lease = old._log.pause_lease()
    old._log.pause(old._log.tip(), lease)
    with monkeypatch.context() as patch, pytest.raises(ddb.Conflict, match="migrating"):
        patch.setattr(replicated_follower, "now", itertools.count(step=HOUR_S).__next__)
        old.call(Journal.add, "too late")
    monkeypatch.setattr(replicated_follower, "sleep", lambda _: lease.revoke())
    assert old.call(Journal.add, "b") == 2 and lease.lost


@pytest.mark.slow
@simulated()
async def test_calls_go_on_if_the_migrating_program_dies(sim):
    async def migrate():
        await sim.connect().replicated(NAME, Numbered, **TO_NUMBERED).read()

    old = journal(sim.connect())
    await old.call(Journal.add, "a")
    sim.set_round_trip("other", 0.05)
    sim.start(migrate(), on="other")
    while await sim.connect().get(old._log._pause_key) is None:
        await asyncio.sleep(0.02)
    sim.kill("other")
    with sim.takes(replicated_log.PAUSE_TTL_S - 0.3, replicated_log.PAUSE_TTL_S + 0.7):
        assert await old.call(Journal.add, "b") == 2


def test_a_call_that_comes_after_the_pause_has_ended_is_not_lost(db, monkeypatch):
    old = journal(db)
    old.call(Journal.add, "a")

    def slip_in():
        db.delete(old._log._pause_key)
        old.call(Journal.add, "b")

    before_next(monkeypatch, "begin_epoch", slip_in)
    assert db.replicated(NAME, Numbered, **TO_NUMBERED).read() == numbered(Journal(["a", "b"]))


@simulated()
async def test_a_migration_completes_even_if_its_pause_lease_expires(sim: Observed) -> None:
    db = sim.connect(timeout_s=30)
    await db.replicated("o", Journal).call(Journal.add, "a")
    sim.delays_s["txn"] = 4
    migrating = asyncio.create_task(db.replicated("o", Numbered, **TO_NUMBERED).read())
    await asyncio.sleep(3)
    await sim.end_lease(*sim.leases)
    assert isinstance(await migrating, Numbered)


@pytest.mark.slow
@simulated()
async def test_a_migration_under_load_keeps_every_acknowledged_call(sim):
    db, acknowledged = sim.connect(), []

    async def write(writer):
        old = journal(db)
        with contextlib.suppress(ddb.WrongVersion):
            for number in itertools.count():
                await old.call(Journal.add, line := f"{writer}/{number}")
                acknowledged.append(line)

    writers = asyncio.gather(*map(write, range(4)))
    await sim.until(lambda: len(acknowledged) > 40)
    one, other = await asyncio.gather(*(db.replicated(NAME, Numbered, **TO_NUMBERED).read() for _ in range(2)))
    await writers
    assert one == other and sorted(one.by_number.values()) == sorted(acknowledged)


# --- copies of the data


@pytest.mark.slow
def test_replicas_roll_back_to_the_state_of_a_restored_backup(tmp_path, monkeypatch):
    monkeypatch.setattr(replicated, "FRESH_S", HOUR_S)
    with node_alone(tmp_path) as node, ddb.connect(node.address, timeout_s=HANG_S) as db:
        reader, caller = journal(db), journal(db)
        caller.call(Journal.add, "kept")
        assert processes.ddb(node.address, "backup", str(tmp_path / "b.db")).returncode == 0
        caller.call(Journal.add, "lost")
        reader.read()
        node.wipe()
        assert (
            processes.run("ddb.tools.cli.main", "restore", tmp_path / "b.db", "--data-dir", node.directory).returncode
            == 0
        )
        node.start()
        journal(db).call(Journal.add, "new")  # now the log is as long as before
        assert reader.read() == Journal(["kept", "new"])
        assert caller.call(Journal.everything) == ["kept", "new"]


def test_an_object_stored_by_release_5_1_0_is_still_readable(db):
    commands = ["add(self, line)", "add_and_fail(self, line)", "add_set(self, really)", "everything(self, lazily)"]
    state = '{"lines":["\\ud83e\\udd86"]}'
    head = {"epoch": "0a", "version": 1, "commands": [*commands, "remove_sets(self)"], "attributes": ["lines"]}
    stored = {
        "info/head": {**head, "calls": 200, "digest": hashlib.sha256(state.encode()).hexdigest()},
        "info/count": 202,
        "state": state,
        "log/0a/ff": ['["add",[{"$b64":"AA=="}],{}]'],
        "log/0a/00": ['["add",[],{"line":"last"}]'],
    }
    for key, value in stored.items():
        db.put(f"ddb/object/old/{key}", value)
    assert db.replicated("old", Journal).read() == Journal(["🦆", b"\0", "last"])


@pytest.mark.slow
@pytest.mark.parametrize("how", few(["export", "mirror"]))
@pytest.mark.usefixtures("often")
def test_an_export_or_mirror_round_trip_preserves_call_order(alone, db, tmp_path, how):
    def copy(source, target):
        file = str(tmp_path / "all.jsonl")
        steps = [(source, "export", file, "--force"), (target, "import", file)]
        for step in steps if how == "export" else [(source, "mirror", target, "ddb/", "--once")]:
            done = processes.ddb(*step)
            assert done.returncode == 0, done.stderr

    add_all(journal(db), range(FEW + 5))
    with node_alone(tmp_path) as node, ddb.connect(node.address, timeout_s=HANG_S) as other:
        copy(alone.addresses, node.address)
        add_all(journal(other), range(FEW + 5, FEW + 10))
        db.delete_prefix("", all_keys=True)
        copy(node.address, alone.addresses)
    assert journal(db).read() == Journal(list(range(FEW + 10)))


@pytest.mark.slow
@pytest.mark.parametrize("later_calls", few([FEW + 1, 0, 1]))
@pytest.mark.usefixtures("often")
def test_an_import_replaces_an_object_that_has_changed_since_the_export(alone, db, tmp_path, later_calls):
    file = str(tmp_path / "all.jsonl")
    one, idle = journal(db), journal(db)
    one.reset()
    idle.read()
    add_all(one, range(5))
    assert processes.ddb(alone.addresses, "export", file).returncode == 0
    add_all(one, range(later_calls))
    assert processes.ddb(alone.addresses, "import", file).returncode == 0
    assert one.read() == idle.read() == journal(db).read() == Journal(list(range(5)))
    assert one.call(Journal.add, 5) == 6


@pytest.mark.slow
def test_an_export_stays_consistent_during_concurrent_calls_and_snapshots(alone, db, tmp_path, monkeypatch):
    monkeypatch.setattr(export_data, "PAGE_ITEMS", 60)
    one = journal(db)
    numbers = itertools.count()
    add_all(one, itertools.islice(numbers, CALLS_MIN - 20))
    exporter = export_data.Exporter(db, {}, HANG_S, lambda _: add_all(one, itertools.islice(numbers, 15)))
    with (tmp_path / "all.jsonl").open("wb") as file:
        exporter.to_stream(file)
    assert exporter.sums.changes > CALLS_MIN
    assert processes.ddb(alone.addresses, "import", file.name).returncode == 0
    lines = journal(db).read().lines
    assert len(lines) > CALLS_MIN and lines == list(range(len(lines)))


# --- rights


@pytest.mark.slow
@pytest.mark.usefixtures("often")
def test_a_user_needs_rights_only_to_the_keys_of_the_object(cluster):
    secured = cluster(1, secure=True)
    admin = secured.client(timeout_s=HANG_S)
    credentials = Credentials.load(secured.registry.directory / "admin.ddb")

    def as_user(right):
        admin.call(
            {"op": "user_add", "name": right, "hash": hash_token(right), "allow": {journal(admin).prefix: right}}
        )
        return secured.client(credentials=replace(credentials, token=right), timeout_s=HANG_S)

    writer = journal(as_user("rw"))
    reading = as_user("r")
    reader = journal(reading)
    add_all(writer, range(FEW + 1))
    assert stored_calls(admin) == 1
    with pytest.raises(ddb.Forbidden) as caught:
        reader.call(Journal.add, "refused")
    assert caught.value.definite
    assert reader.wait_for(lambda state: state.lines) == list(range(FEW + 1))
    with pytest.raises(ddb.Forbidden, match="still has version 1"):
        reading.replicated(NAME, Numbered, **TO_NUMBERED).read()


# --- asyncio


@pytest.mark.slow
@simulated()
async def test_tasks_share_an_object_and_wait_for_each_other(sim):
    db = sim.connect()
    one = journal(db)
    waiting = asyncio.create_task(journal(db).wait_for(lambda state: state.lines[249:]))
    places = await asyncio.gather(*(one.call(Journal.add, n) for n in range(250)))
    lines = (await one.read()).lines
    assert [lines[place - 1] for place in places] == list(range(250))
    assert await waiting == lines[249:]


@pytest.mark.slow
@simulated()
async def test_a_cancelled_call_is_done_at_most_once_and_harms_no_other(sim):
    db = sim.connect()
    objects = [journal(db), journal(db)]
    for step in range(40):
        doomed, kept = (asyncio.create_task(objects[step % 2].call(Journal.add, f"{k}{step}")) for k in "dk")
        await asyncio.sleep(step * 0.0001)
        doomed.cancel()
        place = await kept
        lines = (await objects[0].read()).lines
        assert lines[place - 1] == f"k{step}" and len(set(lines)) == len(lines)
