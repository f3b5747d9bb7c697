"""Whatever takes a time from a person understands units."""

import contextlib
import json

import pytest

from ddb import config
from ddb.protocol import fields, words
from ddb.protocol.operations import OPERATIONS
from ddb.tools.cli.arguments import COMMANDS, find
from ddb.tools.cli.console import UsageError
from tests.support.processes import ddb
from tests.support.raw_connection import Talk, http

SPELLINGS = ("30", "3e1", "30s", "0.5min", "29s1000ms")


def takes_fractions(argument):
    with contextlib.suppress(UsageError):
        return argument.convert("1.5") == 1.5


def test_every_command_option_parses_durations_the_same_way():
    times = [one for name in COMMANDS for one in find(name).options if takes_fractions(one)]
    assert {"ttl", "wait", "timeout", "every", "delay"} < {one.name for one in times}
    for one in times:
        assert {one.convert(text) for text in SPELLINGS} == {30}


@pytest.mark.parametrize("text", SPELLINGS)
def test_server_options_and_environment_variables_parse_durations_the_same_way(text, monkeypatch):
    monkeypatch.setenv("DDB_REPLACE_AFTER", text)
    node = config.node_settings(["--election-timeout", text])
    assert node.timing.election_timeout_s == node.replace_after_s == config.registry_settings(["--ttl", text]).ttl == 30


@pytest.mark.slow
def test_commands_accept_durations_with_units(alone):
    for line in ("queue put q 1 --delay 0ms", "queue work q --ttl 30s --limit 1 -- true", "lock l --wait 5m -- true"):
        done = ddb(alone.addresses, "--timeout", "1m", *line.split())
        assert done.returncode == 0, done.stderr
    assert json.loads(ddb(alone.addresses, "lease", "grant", "1h30m", "--json").stdout)["ttl"] == 5400


def test_text_commands_parse_durations_only_in_fields_measured_in_seconds():
    for op, operation in OPERATIONS.items():
        for name in operation.known_fields - {"op"}:
            line = " ".join([op, *(f"{one}=5m" for one in {name, *operation.required})])
            is_time = "seconds" in fields.meaning(op, name) or name == "timeout_max"
            assert words.parse(line.encode(), OPERATIONS)[name] == (300 if is_time else "5m"), line


def test_a_node_accepts_durations_in_text_commands_and_http_queries(alone, client):
    with Talk(alone.addresses) as talk:
        assert json.loads(talk.send(b"lease_grant ttl=90min timeout=1m\n").line())["ttl"] == 5400
    with Talk(alone.addresses) as talk:
        assert talk.send(http("PUT", "/kv/a?ttl=1w2d&timeout=1m", b"1")).response().status == 201
        found = talk.send(http("GET", "/kv/a?read=stale&max_lag=1h")).response()
        assert round(float(found.headers["x-ddb-ttl"]) / 86400) == 9
        assert b"a time such as" in talk.send(http("PUT", "/kv/a?ttl=1h30", b"1")).response().body
        assert talk.send(http("GET", "/kv/a?rev=5m")).response().status == 400
