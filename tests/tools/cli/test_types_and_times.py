"""The command line tells text from the value that it looks like, and says when keys expire."""

import re
import sys

import pytest

from ddb.tools.cli import formats, main

KEY = 'flags/"dark"\\🦉'


@pytest.fixture
def run(client, capsys, monkeypatch):
    def run_main(*argv, terminal=False):
        with monkeypatch.context() as patch:
            patch.setenv("TERM", "dumb")
            patch.setattr(sys.stdout, "isatty", lambda: terminal)
            assert main.main(["--server", client.servers[0], *argv]) == 0
        return capsys.readouterr()

    return run_main


def test_put_warns_only_if_text_that_reads_as_json_replaces_another_type(client, run):
    assert not run("put", KEY, "true").err
    for old, text, kind in ((True, "false", "a boolean"), (10**30, "5\n", "a number"), (None, "[]", "null")):
        client.put(KEY, old)
        out, err = run("put", KEY, text)
        assert f"held {kind}, and now holds text" in err and "-t json" in err
        assert (out, client.get(KEY).value) == (f"revision {client.get(KEY).rev}\n", text)
    for old, *argv in (("true", "false"), (True, "falsely"), (True, "false", "-t", "json"), (1, '"2"', "-t", "json")):
        client.put(KEY, old)
        assert not run("put", KEY, *argv).err


def test_json_like_text_is_quoted_in_tables_only_on_a_terminal(client, run):
    client.put("1", False)
    client.put("2", "false")
    for argv in (["scan"], ["get", "1", "2"], ["history", "--from", str(client.get("1").rev)]):
        assert re.search(r'1 +false .*\n.*2 +"false" ', run(*argv, "-o", "table", terminal=True).out)
        assert '"' not in run(*argv, "-o", "table").out


def test_only_a_terminal_shows_the_time_left(client, run):
    client.put("a", 1)
    client.put("b", 2, ttl_s=2.99 * 86400)
    for argv in (["scan"], ["get", "a", "b"], ["scan", "-o", "table"], ["get", "a", "b", "-o", "table"]):
        *_, permanent, expiring = run(*argv, terminal=True).out.splitlines()
        assert permanent.endswith("1") and expiring.endswith("  (expires in 2d 23h)")
        assert "expires" not in run(*argv).out
    assert formats.time_left({"ttl": 0.001}) == "(expires in 1s)"
