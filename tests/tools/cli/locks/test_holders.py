"""`ddb locks` lists holders, and frees a lock."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from ddb.errors import LockLost, NotInTime
from ddb.tools.cli import main
from ddb.tools.cli.locks import holders
from ddb.tools.cli.shell import completion
from tests.support.harness import wait

NAME = 'a/"b"%2F\\🌊'


@pytest.fixture
def run(client, capsys):
    def run_main(*words, code=0):
        assert main.main(["--server", client.servers[0], "locks", *words]) == code
        return capsys.readouterr().out

    return run_main


def test_locks_lists_every_election_semaphore_and_read_lock_holder(client, run):
    with (
        client.election(NAME, value="\x1b[2J"),
        client.semaphore("s", 2, value=1),
        client.semaphore("s", 2, value=10**30),
        client.read_lock("r", value="a"),
        client.read_lock("r", value="b"),
    ):
        listed = json.loads(run("--json"))["locks"]
        assert [(one["name"], one["holder"]) for one in listed] == [
            ("r", "a"), ("r", "b"), (NAME, "\x1b[2J"), ("s", 1), ("s", 10**30),
        ]  # fmt: skip
        assert all(one["held_is_exact"] for one in listed) and "\x1b" not in run()
        assert completion.offers(client, ["locks", "free"], "a/", 60) == [(NAME, True)]
        run("free", "s", "--yes", code=2)
        run("free", NAME, code=2)
        run("free", NAME, "--token", "1", "--yes", code=3)
    assert run() == "No lock is held.\n"


def test_a_freed_lock_goes_to_the_waiter_and_its_holder_learns_of_it(client, run):
    first, second = client.lock(NAME, value="hung"), client.lock(NAME, value="next")
    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(LockLost), first:
            with pytest.raises(NotInTime, match="held by 'hung'"), client.lock(NAME, wait_s=0):
                pass
            waiting = pool.submit(second.acquire, 60)
            wait(lambda: len(first.contenders()) == 2)
            assert json.loads(run("free", NAME, "--yes", "--json"))["freed"]["waiters"] == ["next"]
            assert waiting.result()
        (hold,) = holders._holds(client, NAME)
        assert hold.item.value == "next"
        pool.submit(second.release).result()


def test_free_ends_no_later_hold(client, run, monkeypatch):
    lock = client.lock(NAME)
    lock.acquire()
    monkeypatch.setattr(holders, "confirm", lambda *_: (lock.release(), lock.acquire()))
    run("free", NAME, code=4)
    assert [holder.token for holder in lock.holders()] == [lock.token]
    lock.release()
