"""Replicated objects from before 6.0 keep their behaviour, and programs of the previous release share today's."""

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
    def note(self, anything):
        self.notes.append(anything)

    @ddb.command
    def mark(self, status: Status, pair: tuple[int, int]):
        self.notes.append([status is Status.DONE, pair])
"""
TODAY = {}
exec(CLASS, TODAY)
Pool, Status = TODAY["Pool"], TODAY["Status"]


@pytest.fixture
def old(alone, client):
    """Runs code in a program of a release, which has the object `pool`. Returns its output."""

    def run(code, release="5.1.0"):
        program = f"{CLASS}\npool = ddb.connect({alone.addresses!r}, timeout_s=60).replicated('pool', Pool)\n"
        command = [sys.executable, "-c", program + textwrap.dedent(code)]
        done = subprocess.run(command, env=releases.environment(release), capture_output=True, text=True, timeout=120)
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
def test_the_previous_release_shares_an_object_with_more_than_the_types_of_json(client, old):
    pool = client.replicated("pool", Pool)
    pool.call(Pool.mark, Status.DONE, (1, 2))
    assert (
        old("pool.call(Pool.mark, Status.DONE, (3, 4)), print(pool.read().notes[0])", releases.PREVIOUS)
        == "[True, (1, 2)]"
    )
    assert "types that need ddb 5.2.0" in client["ddb/object/pool/info/head"]["attributes"], (
        "its mark, which is ignored"
    )
    for number in range(205):  # enough for a snapshot
        pool.call(Pool.add, [number])
    assert pool.read().notes == [[True, (1, 2)], [True, (3, 4)]]
    assert old("print(len(pool.read().free))", releases.PREVIOUS) == "205"


def last_argument(pool):
    """What a command gets for a tuple that no annotation asks for."""
    pool.call(Pool.note, (0, 0))
    return pool.read().notes[-1]


@pytest.mark.slow
@pytest.mark.parametrize(("creator", "arrives"), [(releases.PREVIOUS, [0, 0]), (None, (0, 0))])
def test_both_releases_agree_on_the_arguments_in_an_object_that_either_has_created(client, old, creator, arrives):
    if creator:
        old("pool.reset()", creator)
    pool = client.replicated("pool", Pool)
    assert last_argument(pool) == arrives
    old("pool.call(Pool.note, (1, 1)), [pool.call(Pool.add, [n]) for n in range(205)]", releases.PREVIOUS)
    assert client["ddb/object/pool/info/head"]["calls"], "the previous release has stored a snapshot"
    assert last_argument(pool) == arrives
    notes = [arrives, [1, 1], arrives]
    assert pool.read().notes == client.replicated("pool", Pool).read().notes == notes
    assert old("print(pool.read().notes)", releases.PREVIOUS) == repr(notes)


@pytest.mark.slow
@pytest.mark.parametrize(("creator", "arrives"), [(releases.PREVIOUS, [0, 0]), (None, (0, 0))])
def test_an_object_gets_its_arguments_in_the_same_way_until_its_state_is_discarded(client, old, creator, arrives):
    if creator:
        old("pool.reset()", creator)
    assert last_argument(client.replicated("pool", Pool)) == arrives
    for migration in ddb.Migration(1), ddb.Migration(2, convert=lambda state: state):
        pool = client.replicated("pool", Pool, version=migration.version + 1, migrations=[migration])
        assert last_argument(pool) == arrives
    pool.reset(pool.read())
    assert last_argument(pool) == arrives
    pool.reset()
    assert last_argument(pool) == (0, 0)
