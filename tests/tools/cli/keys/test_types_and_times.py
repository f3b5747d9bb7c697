"""The command line tells text from the value that it looks like, and says when keys expire."""

import re
import sys

import pytest

from ddb.tools.cli import formats, main


@pytest.fixture
def run(client, capsys, monkeypatch):
    def run_main(*argv, terminal=False):
        with monkeypatch.context() as patch:
            patch.setenv("TERM", "dumb")
            patch.setattr(sys.stdout, "isatty", lambda: terminal)
            assert main.main(["--server", client.servers[0], *argv]) == 0
        return capsys.readouterr()

    return run_main


def test_json_like_text_is_quoted_in_tables_only_on_a_terminal(client, run):
    client.put("1", False)
    client.put("2", "false")
    for argv in (["scan"], ["get", "1", "2"]):
        assert re.search(r'1 +false\b.*\n.*2 +"false"', run(*argv, "-o", "table", terminal=True).out)
        assert '"' not in run(*argv, "-o", "table").out


def test_only_a_terminal_shows_the_time_left(client, run):
    client.put("a", 1)
    client.put("b", 2, ttl_s=2.99 * 86400)
    for argv in (["scan"], ["get", "a", "b"], ["scan", "-o", "table"], ["get", "a", "b", "-o", "table"]):
        *_, permanent, expiring = run(*argv, terminal=True).out.splitlines()
        assert permanent.endswith("1") and expiring.endswith("  (expires in 2d23h)")
        assert "expires" not in run(*argv).out
    assert formats.time_left({"ttl": 0.001}) == "(expires in 1s)"
