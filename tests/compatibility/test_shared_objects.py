"""A program of 5.1.0 and one of today share a replicated object."""

import subprocess
import sys
import textwrap

import pytest

import ddb
from tests.support import releases

CLASS = """
import enum
import ddb

class Status(enum.StrEnum):
    DONE = "done"

class Pool:
    def __init__(self):
        self.free, self.notes = set(), []

    def __getstate__(self):
        return {"free": sorted(self.free), "notes": self.notes}

    def __setstate__(self, state):
        self.free, self.notes = set(state["free"]), state["notes"]

    @ddb.command
    def add(self, numbers):
        self.free.update(numbers)

    @ddb.command
    def take(self):
        self.notes.append(self.free.pop())

    @ddb.command
    def mark(self, status: Status, pair: tuple[int, int]):
        self.notes.append([status is Status.DONE, pair])
"""
TODAY = {}
exec(CLASS, TODAY)
Pool, Status = TODAY["Pool"], TODAY["Status"]


@pytest.fixture
def old(alone, client):
    """Runs code in a program of 5.1.0, which has the object `pool`. Returns its output."""

    def run(code):
        program = f"{CLASS}\npool = ddb.connect({alone.addresses!r}, timeout_s=60).replicated('pool', Pool)\n"
        command = [sys.executable, "-c", program + textwrap.dedent(code)]
        done = subprocess.run(command, env=releases.environment("5.1.0"), capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run


def test_calls_made_by_5_1_0_replay_with_the_same_results(client, old):
    told = old("""
        pool.call(Pool.add, [8, 1]), pool.call(Pool.take), pool.call(Pool.mark, Status.DONE, (1, 2))
        pool.call(Pool.mark, {"$set": [1]}, {"$b64": "AA=="})
        print(pool.read().notes)
    """)
    assert told == repr(client.replicated("pool", Pool).read().notes)
    assert told.startswith("[8, [False, [1, 2]]"), "today, these calls would give something else"


@pytest.mark.slow
def test_an_object_created_by_5_1_0_turns_tuples_into_lists_until_it_is_converted(client, old, caplog):
    def last_pair(version, *migrations):
        pool = client.replicated("pool", Pool, version=version, migrations=migrations)
        pool.call(Pool.mark, "done", (1, 2))
        return pool.read().notes[-1][1]

    old("pool.call(Pool.mark, 'done', (1, 2))")
    assert last_pair(1) == [1, 2] and "migrate this ddb 5.1.0 object" in caplog.text
    assert old("print(pool.read().notes)") == "[[False, [1, 2]], [False, [1, 2]]]"
    assert last_pair(2, ddb.Migration(1)) == [1, 2]
    assert last_pair(3, ddb.Migration(2, convert=lambda state: state)) == (1, 2)


@pytest.mark.slow
def test_old_and_new_clients_share_an_object_until_a_new_value_type_locks_out_5_1_0(client, old):
    pool = client.replicated("pool", Pool)
    for number in range(205):
        pool.call(Pool.add, [number])
    assert old("[pool.call(Pool.add, [-1 - n]) for n in range(205)], print(len(pool.read().free))") == "410"
    assert len(pool.read().free) == 410

    pool.call(Pool.mark, Status.DONE, (1, 2))
    refusal = old("""
        try:
            pool.call(Pool.add, [1000])
        except ddb.WrongVersion as error:
            print(error)
    """)
    assert "differs from version 1 of the object 'pool' in types that need ddb 5.2.0" in refusal
    state = client.replicated("pool", Pool).read()
    assert state.notes == [[True, (1, 2)]] and 1000 not in state.free
