"""Listings are complete, show one revision, and tell similar keys apart."""

import json
import sys
import tempfile
import threading

import pytest

from ddb.errors import Compacted
from ddb.tools.cli import main
from ddb.tools.cli.keys import listing
from tests.support.harness import wait
from tests.support.processes import ddb

KEY = 'a "b" \\ 🌊'
VALUES = {f"{KEY}/{n}": value for n, value in enumerate(['"\\', 10**30, None, [[{}]], "", 0.1, "🌊"])}


@pytest.fixture
def at_terminal(client, capsys, monkeypatch):
    def run(*words):
        with monkeypatch.context() as patch:
            patch.setattr(sys.stdout, "isatty", lambda: True)
            patch.setenv("NO_COLOR", "1")
            assert main.run(["--server", client.servers[0], *words]) == 0
        return capsys.readouterr().out

    return run


def lines(client, *words):
    ran = ddb(client.servers[0], *words)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines()


def test_only_a_table_in_a_terminal_stops_after_100_changes(client, at_terminal):
    with client.pipeline() as pipeline:
        puts = [pipeline.put("counted", n) for n in range(1150)]
    assert lines(client, "history", "counted", "-o", "raw") == [str(n) for n in range(1150)]
    for versions in ([], ["--versions"]):
        whole = json.loads(*lines(client, "history", "counted", "--json", *versions))
        assert (len(whole["changes"]), whole["more"]) == (1150, False)
    assert len(lines(client, "history", "counted")) == 1151
    assert len(at_terminal("history", "counted", "-o", "csv").splitlines()) == 1151
    assert len(at_terminal("history", "counted").splitlines()) == 101
    assert len(lines(client, "log", "--from", str(puts[0].result.rev), "-o", "raw")) >= 1150


def test_only_a_terminal_gets_a_part_of_a_queue(client, at_terminal):
    client.queue("mail").put_all(range(30))
    assert lines(client, "queue", "show", "mail", "-o", "raw") == [str(n) for n in range(30)]
    assert len(at_terminal("queue", "show", "mail").splitlines()) == 21


def test_a_piped_table_has_whole_values(client):
    client.put("long", "x" * 100)
    assert lines(client, "history", "long")[-1].endswith("x" * 100)


def test_a_limit_splits_a_revision_unless_a_program_could_continue_with_from(client):
    client.update({f"many/{n}": n for n in range(1000)})
    words = ("history", "--prefix", "many/", "--limit", "5")
    assert len(lines(client, *words, "--versions", "-o", "raw")) == 5
    assert json.loads(*lines(client, *words, "--versions", "--json"))["more"]
    assert len(lines(client, *words, "--versions")) == len(lines(client, *words, "--reverse")) == 6
    assert len(lines(client, *words, "-o", "raw")) == 1000


def test_history_refuses_a_folder_but_not_a_key_that_ends_in_a_slash(client):
    client.put("folder/a", 1)
    ran = ddb(client.servers[0], "history", "folder/", "--json")
    assert ran.returncode == 2 and "history --prefix folder/" in ran.stderr
    client.put("folder/", "a key")
    client.delete("folder/")
    assert lines(client, "history", "folder/", "-o", "raw") == ["a key", ""]


class Busy:
    """Changes all keys after each request."""

    def __init__(self, client):
        self.client = client
        self.requests = 0

    def call(self, request):
        reply = self.client.call(request)
        self.client.delete_prefix(KEY)
        self.client.update({f"{key}/new": 1 for key in VALUES})
        self.requests += 1
        return reply


def no_file(**_):
    raise PermissionError


@pytest.mark.parametrize("fields", [{}, {"reverse": True}, {"read": "stale"}])
@pytest.mark.parametrize("file", ["large", "full", "missing"])
def test_a_scan_shows_one_revision(client, monkeypatch, fields, file):
    monkeypatch.setattr(listing, "PAGE_ITEMS", 2)
    if file == "full":
        monkeypatch.setattr(listing, "AHEAD_BYTES_MAX", 1)
    elif file == "missing":
        monkeypatch.setattr(tempfile, "TemporaryFile", no_file)
    client.update(VALUES)
    pages = listing.pages(Busy(client), {"op": "scan", **fields}, None)
    found = [(item["key"], item["value"]) for page in pages for item in page["items"]]
    assert found == list(VALUES.items())[:: -1 if "reverse" in fields else 1]


def test_a_scan_does_not_wait_for_its_reader(client, monkeypatch):
    monkeypatch.setattr(listing, "PAGE_ITEMS", 2)
    client.update(VALUES)
    busy = Busy(client)
    pages = listing.pages(busy, {"op": "scan"}, None)
    next(pages)
    wait(lambda: busy.requests == 4, what="all pages are read")
    client.call({"op": "purge", "prefix": KEY})  # this drops the history
    assert [item["key"] for page in pages for item in page["items"]] == list(VALUES)[2:]


def test_a_scan_fails_if_its_revision_is_gone(client, monkeypatch):
    class Purging(Busy):
        def call(self, request):
            reply = super().call(request)
            client.call({"op": "purge", "prefix": KEY})
            return reply

    monkeypatch.setattr(listing, "PAGE_ITEMS", 2)
    client.update(VALUES)
    with pytest.raises(Compacted, match="The list is incomplete"):
        list(listing.pages(Purging(client), {"op": "scan"}, None))


def test_a_scan_stops_reading_when_its_reader_leaves():
    class Endless:
        def call(self, request):
            return {"items": [{"key": "a"}], "more": True, "rev": 1}

    before = set(threading.enumerate())
    pages = listing.pages(Endless(), {"op": "scan"}, None)
    next(pages)
    pages.close()
    wait(lambda: before.issuperset(threading.enumerate()), what="the thread ends")


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("app/timeout ", '"app/timeout "'),
        (" app", '" app"'),
        ("app\u00a0", '"app\\u00a0"'),
        ("app\u3164", '"app\\u3164"'),
        ("app\ufe0f", '"app\\ufe0f"'),
        ("cafe\u0301", '"cafe\\u0301"'),
        ("café ❤\ufe0f x", "café ❤\ufe0f x"),
    ],
)
def test_a_terminal_shows_what_sets_a_key_apart(client, at_terminal, key, shown):
    rev = client.put(key, "on ").rev
    for words in (
        ["scan"],
        ["scan", "-o", "table"],
        ["history", key],
        ["watch", "--from", str(rev), "--limit", "1"],
        ["diff", str(rev - 1), str(rev)],
    ):
        out = at_terminal(*words)
        assert shown in out and '"on "' in out and (shown[0] == '"' or f'"{key}' not in out), words
    assert shown in at_terminal("undo", str(rev), "--dry-run")
    piped = ddb(client.servers[0], "scan", "--keys-only").stdout
    assert piped == f"{key if key.isprintable() else shown}\n"
    for listed in (piped, shown):
        client.put(key, 1)
        assert ddb(client.servers[0], "del", "-", stdin=listed.encode()).returncode == 0
