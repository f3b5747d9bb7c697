"""Commands that take something away from a running program say whether it stops."""

import sys

import pytest

from ddb.errors import LockLost
from ddb.tools.cli import arguments
from ddb.tools.cli.locks import holders
from ddb.tools.cli.main import main

SAID = "keeps running"


@pytest.fixture
def says(client, capsys):
    def says(*words):
        assert main(["--server", client.servers[0], *map(str, words)]) == 0
        out, err = capsys.readouterr()
        assert SAID not in out
        return SAID in err

    return says


@pytest.mark.parametrize("name", ["locks", "lease", "queue", "once", "user", "del"])
def test_help_warns_that_work_in_progress_keeps_running(name):
    assert SAID in arguments.find(name).help


def test_locks_free_warns_that_the_holder_keeps_running_before_it_prompts(client, says, capsys, monkeypatch):
    with pytest.raises(LockLost), client.lock("a"):
        assert not says("locks", "free", "a", "--yes", "--json")
    monkeypatch.setattr(holders, "confirm", lambda *_: SAID in capsys.readouterr().err)
    with pytest.raises(LockLost), client.lock("a"):
        says("locks", "free", "a")


def test_queue_drop_warns_that_the_worker_keeps_running_only_for_a_running_item(client, says):
    queue = client.queue("q")
    running, waiting = queue.put(1), queue.put(2)
    with pytest.raises(LockLost), queue.take():
        assert not says("queue", "drop", "q", waiting, "--yes")
        assert says("queue", "drop", "q", running, "--yes")


def test_lease_revoke_warns_that_the_holder_keeps_running_only_on_a_terminal(client, says, monkeypatch):
    with pytest.raises(LockLost), client.lock("a") as lock:
        assert not says("lease", "revoke", lock.lease.id)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with pytest.raises(LockLost), client.lock("a") as lock:
        assert says("lease", "revoke", lock.lease.id)


@pytest.mark.parametrize("option", [(), ("--prefix",)])
def test_del_warns_that_a_lock_holder_keeps_running_only_on_a_terminal(client, says, monkeypatch, option):
    with pytest.raises(LockLost), client.lock("a") as lock:
        assert not says("del", *option, lock.key)
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    client.put("plain", 1)
    assert not says("del", *option, "plain")
    with pytest.raises(LockLost), client.lock("a") as lock:
        assert says("del", *option, "d" if option else lock.key)
