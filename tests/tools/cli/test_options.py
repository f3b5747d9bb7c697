"""The options of put, del, get, scan, count, lease, sim and completion, against a real node."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from ddb.tools.sim.run import Options, run
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb
from tests.tools.cli.closed_ports import NOBODY

KEY = 'a "b" \\ 🌊'


def value(client: Client) -> object:
    return client.get(KEY, None)


def test_put_accepts_raw_bytes_or_base64(client: Client) -> None:
    ddb(client.servers[0], "put", KEY, "--file", "-", "--bytes", stdin=b"\x00\xff")
    assert value(client) == b"\x00\xff"
    ddb(client.servers[0], "put", KEY, "AQID\nBA==\n", "-t", "base64", "--if-value", "AP8=")
    assert value(client) == b"\x01\x02\x03\x04"
    for wrong in ("no base64!", "🌊"):
        assert ddb(client.servers[0], "put", KEY, wrong, "-tbase64").stderr == "ddb: The value is not base64.\n"


def test_a_put_may_depend_on_the_version(client: Client) -> None:
    codes = [ddb(client.servers[0], "put", KEY, f"v{n}", "--if-version", str(n)).returncode for n in (1, 0, 0, 1, 3)]
    assert (codes, value(client)) == ([4, 0, 4, 0, 4], "v1")


@pytest.mark.parametrize(
    ("stored", "fails", "holds"),
    [
        ("x", "--if-version 2", "--if-version 1"),
        ("x", "--if-absent", "--if-exists"),
        ('"\\', "--if-value x", '--if-value "\\'),
        (5, "--if-value 5", "--if-value 5 -t json"),
        (b"5", "--if-value 5", "--if-value 5 --bytes"),
    ],
)
def test_a_key_is_deleted_only_if_the_condition_holds(client: Client, stored: object, fails: str, holds: str) -> None:
    client.put(KEY, stored)
    assert ddb(client.servers[0], "del", KEY, *fails.split()).returncode == 4
    assert ddb(client.servers[0], "del", "--all", *holds.split()).returncode == 2
    assert value(client) == stored
    assert ddb(client.servers[0], "del", KEY, *holds.split()).returncode == 0
    assert value(client) is None


def test_a_condition_read_from_standard_input_applies_to_every_key(client: Client) -> None:
    client.batch([{"op": "put", "key": key, "value": "x"} for key in "ab"])
    assert ddb(client.servers[0], "del", "-", "--if-file", "-", stdin=b"a\n").returncode == 2
    assert ddb(client.servers[0], "del", "a", "b", "--if-file", "-", stdin=b"x").returncode == 0
    assert client.count() == 0


def test_a_value_with_a_leading_dash_and_a_space_is_not_parsed_as_an_option(client: Client) -> None:
    ddb(client.servers[0], "put", KEY, "-v --verbose")
    assert value(client) == "-v --verbose"


def test_count_takes_a_range(client: Client) -> None:
    client.batch([{"op": "put", "key": key, "value": 1} for key in ("a", "b", "c", "🌊")])
    ranges = ("--start b", "--end b", "--start b --end 🌊")
    assert [ddb(client.servers[0], "count", *words.split()).stdout for words in ranges] == ["3\n", "1\n", "2\n"]
    assert ddb(client.servers[0], "count", "a", "--end", "b").returncode == 2


@pytest.mark.slow
def test_a_stale_read_fails_at_a_node_that_lags_more_than_allowed(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        cluster.wait_equal()
        left = cluster.followers()[0]
        wait(lambda: left.status()["lag"] is not None, what="it has heard from the leader")
        for node in cluster.nodes:
            if node is not left:
                node.kill()
        wait(lambda: left.status()["lag"] > 0.01, what="it lags")
        for words, code in ((["get", "k"], 3), (["scan"], 0), (["count"], 0)):
            assert ddb(left.address, *words, "--stale", "--max-lag", "1000").returncode == code
            refused = ddb(left.address, *words, "--stale", "--max-lag", "0.01", "--timeout", "0.2")
            assert (refused.returncode, refused.stdout) == (5, "")


def test_a_lease_is_renewed_once(client: Client) -> None:
    lease = str(client.call({"op": "lease_grant", "ttl": 600})["lease"])
    assert ddb(client.servers[0], "lease", "keepalive", lease, "--once").stdout == f"lease {lease} renewed for 600 s\n"
    client.lease_revoke(int(lease))
    assert ddb(client.servers[0], "lease", "keepalive", lease, "--once").returncode == 3


def test_completion_lists_the_next_level_of_keys_or_nothing(client: Client) -> None:
    client.batch([{"op": "put", "key": key, "value": 1} for key in ("a/1/x", "a/1/y", f"a/{KEY}", "a/two\nlines", "b")])
    assert ddb(client.servers[0], "completion", "keys", "--timeout", "30", "--", "a/").stdout == f"a/1/\na/{KEY}\n"
    ran = ddb(NOBODY, "completion", "keys", "--timeout", "0.01", DDB_SERVER=client.servers[0])
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "", "")


def test_no_fault_is_injected_after_the_step_limit() -> None:
    trace: list[str] = []
    result = run(Options(seed=1, nodes=3, faults=("pause",), steps=500), trace.append)
    struck = [int(line.split()[0]) for line in trace if "--- pause at" in line]
    assert result.violation is None and 0 < len(struck) < len(result.faults) and max(struck) < 600
    assert "--steps 500" in result.options.command(1)


def test_sim_accepts_steps_and_global_options_before_the_command_name() -> None:
    ran = ddb(NOBODY, "--timeout=1", "-o", "json", "sim", "--seed", "1", "--nodes", "3", "--steps", "100")
    report = json.loads(ran.stdout)
    assert report["simulated_s"] < 30 and report["events"] and not report["violations"]
