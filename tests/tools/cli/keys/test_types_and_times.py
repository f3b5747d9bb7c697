"""The command line tells text from the value that it looks like, and says when keys expire."""

import json
import re
import sys
from types import SimpleNamespace

import pytest

from ddb.tools.cli import formats, main
from ddb.tools.cli.keys import type_changes
from ddb.tools.cli.keys.type_changes import TypeWarning
from tests.support.changes import put
from tests.support.timeouts import HOUR_S

KEY = 'flags/"dark"\\🦉'


@pytest.fixture
def run(client, capsys, monkeypatch):
    def run_main(*argv, terminal=False):
        with monkeypatch.context() as patch:
            patch.setenv("TERM", "dumb")
            patch.setattr(type_changes, "FREE_S", HOUR_S)
            patch.setattr(sys.stdout, "isatty", lambda: terminal)
            assert main.main(["--server", client.servers[0], *argv]) == 0
        return capsys.readouterr()

    return run_main


def test_put_warns_if_text_replaces_a_flag_or_a_number_or_looks_like_the_json_that_it_replaces(client, run):
    assert not run("put", KEY, "true").err
    flags = [(True, text, "a boolean") for text in ("false", "False", "off", "", "turned off by Ada")]
    for old, text, kind in (*flags, (10**30, "5\n", "a number"), (0.5, "0,7", "a number"), (None, "[]", "null")):
        client.put(KEY, old)
        out, err = run("put", KEY, text)
        assert f"held {kind}, and now holds text" in err and "-t json" in err
        assert (out, client.get(KEY).value) == (f"revision {client.get(KEY).rev}\n", text)
    for old, *argv in (("true", "false"), ([], "text"), (True, "false", "-t", "json"), (True, "x", "-t", "bytes")):
        client.put(KEY, old)
        assert not run("put", KEY, *argv).err


def test_other_commands_warn_once(client, run, tmp_path):
    file = tmp_path / "flags.csv"
    file.write_text("key,value\n" + "".join(f"flags/{number:04},off\n" for number in range(2500)))
    text = client.put("flags/0000", "on").rev
    puts = [{"op": "put", "key": f"flags/{number:04}", "value": "off"} for number in range(3)]
    txn = json.dumps({"then": puts})
    for argv in (["revert", "flags/0000", "--to", str(text)], ["txn", txn], ["import", str(file)]):
        for number in (0, 1, 2, 2000):
            client.put(f"flags/{number:04}", True)
        err = run(*argv).err
        assert err.count("held a boolean, and now holds text") == 1 and f"undo {client.get('flags/0000').rev} " in err
    assert "held" not in run("import", str(file)).err and client.get("flags/2000").value == "off"


def test_bulk_writes_check_less_once_the_time_budget_is_spent(monkeypatch):
    asked = []
    client = SimpleNamespace(call=lambda request, timeout_s: asked.append(request) or {"changes": []})
    monkeypatch.setattr(type_changes, "time", SimpleNamespace(monotonic=lambda: TypeWarning._began_at + 10))
    for spent_s in (0.1, 0.3, 0.4):
        monkeypatch.setattr(TypeWarning, "_spent_s", spent_s)
        TypeWarning(client).check([put("a/long", "a long text"), put("a/flag", "off"), put("number", 5)], 7)
    assert [request.get("key") or request["prefix"] for request in asked] == ["a/", "a/flag"]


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
