"""Seeded random requests get the same answers from real Consul and from two fronts of a cluster of three nodes.

DDB_TEST_PROGRAMS_RUNS=N makes N runs of about a minute each. DDB_TEST_PROGRAMS_SEED is the seed of the first one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.programs import installed
from tests.programs.reference_bad_input import BAD_INPUT
from tests.programs.reference_comparison import Comparison, Difference, Send
from tests.programs.reference_consul import RealConsul
from tests.programs.reference_faults import FAULTS
from tests.programs.reference_requests import NODE, VERBS, Requests
from tests.support.consul import Front
from tests.support.harness import Cluster

SEED = int(os.environ.get("DDB_TEST_PROGRAMS_SEED", "1"))
RUNS = int(os.environ.get("DDB_TEST_PROGRAMS_RUNS", "1"))
STEPS = 3000

IMPORTANT = {
    *(f"{read}: {status}" for read in ("get", "raw", "recurse", "keys", "separator", "renew") for status in (200, 404)),
    *(f"{write}: {done}" for write in ("cas", "cas 0", "delete cas", "release") for done in (True, False)),
    *(f"acquire {key}: {done}" for key in ("free key", "held key", "after destroy") for done in (True, False)),
    *(f"{kind}: True" for kind in ("put", "delete", "delete recurse")),
    *(f"{kind}: 200" for kind in ("create", "info", "list", "node")),
    *(f"verb {verb}: done" for verb in VERBS),
    *(f"verb {verb}: failed" for verb in VERBS.keys() - {"set", "delete", "delete-tree", "get-tree"}),
    *(f"txn of {shape}: 200" for shape in ("any keys", "one key", "delete, set", "delete-tree, set")),
    *(f"block on {what}: waited, index kept" for what in ("key", "prefix", "sessions")),
    *(f"block on {what}: at once, index higher" for what in ("key", "prefix", "sessions")),
    "acquire free key: 500",
    "destroy: key released",
    "destroy: key deleted",
    "put: identical write",
    "txn: identical write",
    "txn: several errors",
    "redirect: 301",
    "bad input: 400",
}
"""The kinds of answers that every run must meet. Only a lock delay refuses to lock a free key."""


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Send]]:
    directory = tmp_path_factory.mktemp("reference")
    with (
        RealConsul(installed.find("consul"), directory, NODE) as consul,
        Cluster(directory, 3) as cluster,
        Front(directory, cluster.addresses, "--node", NODE, name="front0") as one,
        Front(directory, cluster.addresses, "--node", NODE, name="front1") as other,
    ):
        yield [consul.send, one.send, other.send]


@pytest.fixture
def servers(running: list[Send]) -> list[Send]:
    """Consul and the two fronts, without sessions and keys. Lock delays remain, so each test needs its own seed."""
    for send in running[:2]:
        for session in send("GET", "/v1/session/list", None).json:
            assert send("PUT", f"/v1/session/destroy/{session['ID']}", None).json is True
        assert send("DELETE", "/v1/kv/?recurse", None).json is True
    return running


@pytest.mark.parametrize("seed", range(SEED, SEED + RUNS))
def test_random_requests_get_the_same_answers(seed: int, servers: list[Send]) -> None:
    consul, *fronts = servers
    comparison = Comparison(seed, consul, fronts)
    try:
        Requests(comparison).run(STEPS)
    except BaseException:
        print(*comparison.log, f"DDB_TEST_PROGRAMS_SEED={seed} repeats these requests.", sep="\n")
        raise
    print(f"{len(comparison.log)} requests:", *sorted(comparison.kinds.items()), sep="\n")
    assert not IMPORTANT - set(+comparison.kinds)


def test_all_bad_input_gets_the_same_answers(servers: list[Send]) -> None:
    consul, *fronts = servers
    differences = []
    for request in BAD_INPUT:
        try:
            Comparison(0, consul, fronts).ask(request)
        except Difference as difference:
            differences.append(str(difference))
    assert not differences, "\n\n".join(differences)


@pytest.mark.parametrize("name", FAULTS)
def test_the_comparison_detects_a_bug_injected_into_the_gateways(name: str, servers: list[Send]) -> None:
    consul, *fronts = servers
    plant, sign = FAULTS[name]
    comparison = Comparison(-1 - list(FAULTS).index(name), consul, [plant(front) for front in fronts])
    with pytest.raises(Difference) as caught:
        Requests(comparison).run(STEPS)
    assert sign in str(caught.value)
