"""The simulator as a whole: a seed decides the run, many seeds find no violation, and they cover what is rare.

The default run tries the same seeds each time, so that it fails only for a change. The long form draws new ones.
`DDB_SIM_SEED` is the first seed, and `DDB_SIM_SEEDS` says how many runs there are at least.
"""

from __future__ import annotations

import gc
import os
import random
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from ddb.replication import Leadership
from ddb.store import Store
from ddb.tools.cli.main import main
from ddb.tools.sim.faults import KINDS, draw_faults
from ddb.tools.sim.invariants import MAJORITY
from ddb.tools.sim.report import Tally, describe
from ddb.tools.sim.run import LINEARIZABLE, Options, Result, Simulation, minimize, run
from ddb.tools.sim.watchers import BEGINS
from ddb.util.launcher import command_of
from tests.support.processes import environment
from tests.support.proving import LONG, few, size

ROOT = Path(__file__).parents[3]
JOBS = max(1, min(4, os.cpu_count() or 1))
FIRST = int(os.environ.get("DDB_SIM_SEED") or size(100, random.randrange(1 << 32)))
COUNT = int(os.environ.get("DDB_SIM_SEEDS") or size(8, 64))
COUNT_MAX = COUNT + 400
EVENTFUL = (19, 52, 2, 6)  # seeds that show everything in `RARE`, until the code changes and others are needed

RARE = {
    "append of an old leader refused",
    "bit flipped in the log",
    "bit flipped in the snapshot",
    "candidate ignored because a leader is heard",
    "conflicting entries overwritten",
    "connection timed out",
    "crash between two effects",
    "damaged node joined as a new one",
    "disk wiped",
    "elected with uncommitted entries of older terms",
    "election left to a higher rank",
    "leader stepped down by itself",
    "leadership transferred",
    "learner promoted",
    "lease expired",
    "lease kept alive",
    "lease revoked",
    "message lost",
    "message overtaken",
    "message repeated",
    "old snapshot refused",
    "registry wiped",
    "removed node joined as a new one",
    "session expired",
    "snapshot installed",
    "voter removed",
    "write of a forgotten session refused",
    "write of a session repeated",
} | {f"fault: {kind}" for kind in KINDS}


def missing(results: list[Result]) -> list[str]:
    """The rare events that have never happened."""
    return sorted(RARE - set().union(*(result.events for result in results)))


def run_all(seeds: Sequence[int]) -> list[Result]:
    """A few runs take less time here than other processes need to start."""
    if len(seeds) <= 8 and not LONG:
        return [run(Options(seed)) for seed in seeds]
    with ProcessPoolExecutor(JOBS) as pool:
        return list(pool.map(run, map(Options, seeds)))


@pytest.fixture(scope="module")
def eventful() -> list[Result]:
    return run_all(EVENTFUL)


@pytest.fixture(scope="module")
def results(eventful: list[Result]) -> list[Result]:
    """`COUNT` runs: the eventful ones, and others from the seed `FIRST` on."""
    return eventful + run_all(range(FIRST + len(EVENTFUL), FIRST + COUNT))


def assert_no_violation(results: list[Result]) -> None:
    broken = [result for result in results if result.violation is not None]
    assert not broken, "\n".join(line for result in broken[:3] for line in describe(result))


@pytest.mark.release
@pytest.mark.proof
def test_no_seed_finds_a_violation(eventful: list[Result]) -> None:
    assert_no_violation(eventful)


@pytest.mark.release
@pytest.mark.proof
def test_the_seeds_together_cover_every_rare_event(results: list[Result]) -> None:
    """It runs more seeds as long as something rare has not happened."""
    results = list(results)
    while missing(results) and len(results) < COUNT_MAX:
        first = FIRST + len(results)
        results += run_all(range(first, first + 4))
    assert_no_violation(results)
    tally = Tally()
    for result in results:
        tally.add(result, 0.0)
    never = missing(results)
    assert not never, f"from seed {FIRST} on, these events never happened in {len(results)} runs: {never}"
    assert tally.operations > 10 * len(results)


@pytest.mark.proof
def test_the_checker_reaches_a_verdict_on_most_histories(results: list[Result]) -> None:
    undecided = sum(result.events["history too hard to judge"] for result in results)
    assert undecided <= 1 + len(results) / 20


def trace(seed: int, hash_seed: str) -> str:
    command = [sys.executable, "-m", "ddb", "sim", "--seed", str(seed), "--trace"]
    variables = environment(PYTHONHASHSEED=hash_seed)
    return subprocess.run(
        command, env=variables, cwd=ROOT, capture_output=True, text=True, check=True, timeout=120
    ).stdout


@pytest.mark.release
@pytest.mark.proof
@pytest.mark.parametrize("seed", size([19], [6, 19, 33]))
def test_the_same_seed_gives_the_same_trace_in_every_process(seed: int) -> None:
    first = trace(seed, "0")
    assert first.count("\n") > 500
    assert trace(seed, "1") == first


@pytest.mark.release
def test_a_run_is_fully_determined_by_its_seed() -> None:
    one, two = run(Options(6)), run(Options(6))
    assert (one.plan, one.faults, one.events, one.steps, one.state) == (
        two.plan,
        two.faults,
        two.events,
        two.steps,
        two.state,
    )
    assert run(Options(16)).steps != one.steps


def test_each_seed_picks_a_subset_of_the_allowed_fault_kinds() -> None:
    kinds = [{fault.kind for fault in draw_faults(random.Random(seed), 30.0, None)} for seed in range(40)]
    assert set().union(*kinds) == set(KINDS)
    assert min(map(len, kinds)) < 10 < max(map(len, kinds))
    assert {fault.kind for fault in draw_faults(random.Random(1), 30.0, ("kill", "pause"))} == {"kill", "pause"}
    assert draw_faults(random.Random(1), 30.0, ()) == []


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.proof
@pytest.mark.parametrize(("nodes", "election"), few([(3, "bully"), (5, "raft"), (7, "bully")]))
def test_a_cluster_without_faults_works(nodes: int, election: str) -> None:
    result = run(Options(1, nodes=nodes, election=election, faults=(), steps=size(8000, None)))
    assert result.violation is None
    assert (result.plan.nodes, result.plan.election) == (nodes, election)
    assert result.operations > 40
    assert not any(what.startswith("fault") for what in result.events)


def test_a_restarted_node_never_uses_an_old_request_number() -> None:
    simulation = Simulation(Options(1, nodes=3, faults=()))
    cluster = simulation.cluster
    numbers = set()
    for _ in range(3):
        while cluster.node("n1") is None:
            cluster.clock.step(1e9)
        node = cluster.node("n1")
        assert node is not None
        numbers |= {
            node.engine.replica.writes._request_id,
            node.service._calls._last_id,
            node.engine.replica.raft._pre_vote_id,
        }
        cluster.kill("n1", power=False, restart_s=0.1)
    assert len(numbers) == 9


# --- a planted bug


@pytest.fixture
def half_is_a_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader commits what half of the voters hold."""

    def advance(self: Leadership) -> None:
        voters = self._raft.config.voters
        matches = sorted(self.progress[one].match if one in self.progress else self._raft.durable for one in voters)
        index = matches[len(voters) // 2 + (len(voters) > 2)] if len(voters) > 1 else matches[0]
        if index > self._raft.commit and index >= self.term_begin:
            self._raft.commit = index

    monkeypatch.setattr(Leadership, "advance_commit", advance)


def broken_seed() -> Result:
    for seed in range(20):
        result = run(Options(seed))
        if result.violation is not None and result.violation.invariant == MAJORITY:
            return result
    raise AssertionError("a planted bug is not found")


@pytest.mark.slow
@pytest.mark.usefixtures("half_is_a_majority")
def test_a_violation_is_described_and_can_be_replayed() -> None:
    result = broken_seed()
    assert result.violation is not None
    assert result.violation.invariant == MAJORITY
    told = list(describe(result))
    assert told[0] == f"VIOLATION: it must be true that {MAJORITY}"
    assert f"seed {result.options.seed}, step {result.steps}" in told[1]
    assert len(told) > 15
    assert told[-1].strip() == f"{command_of()} sim --seed {result.options.seed} --trace --until {result.steps}"
    again = run(replace(result.options, until=result.steps))
    assert again.violation is not None
    assert str(again.violation) == str(result.violation)
    assert run(replace(result.options, until=result.steps - 1)).violation is None


@pytest.mark.slow
@pytest.mark.usefixtures("half_is_a_majority")
def test_minimize_finds_fewer_faults_that_violate_the_same_invariant(capsys: pytest.CaptureFixture[str]) -> None:
    first = broken_seed()
    small = minimize(first.options, lambda text: None)
    assert small.keep is not None
    assert len(small.keep) < len(first.faults)
    found = run(small)
    assert found.violation is not None
    assert found.violation.invariant == MAJORITY
    assert main(["sim", "--seed", str(small.seed), "--minimize"]) == 1
    said = capsys.readouterr().out
    assert "faults that the violation needs:" in said
    assert f"--keep {','.join(map(str, small.keep))}" in said or not small.keep


@pytest.mark.slow
def test_stale_reads_that_claim_to_be_fresh_are_found_by_the_checker(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a node answers from its own state, only the clients can tell: by what they read, and by where watches
    begin."""
    from ddb.replica.reads import Reads

    def read(self: Reads, command: object, waiter: object) -> None:
        self._answer(command, waiter, b"")  # type: ignore[arg-type]

    monkeypatch.setattr(Reads, "linearizable", read)
    found = set[str]()
    for seed in range(16, 56):
        violation = run(Options(seed, faults=("isolate", "split", "slow-links", "pause"))).violation
        if violation is not None:
            found.add(violation.invariant)
        if LINEARIZABLE in found:
            break
    assert LINEARIZABLE in found and found <= {LINEARIZABLE, BEGINS}


# --- the command


@pytest.mark.slow
def test_the_command_reports_one_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "--seed", "3", "--nodes", "3"]) == 0
    said = capsys.readouterr().out
    assert said.startswith("seed 3: 3 nodes, election ")
    assert "times faster than real time" in said
    assert "\nfaults: " in said


def test_sim_prints_the_state_of_the_nodes_at_the_last_step(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "--seed", "3", "--nodes", "3", "--faults", "none", "--trace", "--until", "700"]) == 0
    said = capsys.readouterr().out
    assert "the nodes at that step:\n  n1: n1@" in said
    assert " is leader in term " in said
    assert "700 steps" in said


@pytest.mark.slow
def test_sim_runs_several_seeds_and_prints_json(capsys: pytest.CaptureFixture[str]) -> None:
    import json

    assert main(["sim", "--seed", "1", "--seeds", "4", "--jobs", "2", "--until", "800", "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["runs"], told["violations"]) == (4, [])
    assert told["steps"] == 3200


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--faults", "earthquake"], "Unknown fault 'earthquake'"),
        (["--nodes", "2"], "--nodes"),
        (["--keep", "a"], "--keep must be a comma-separated list of integers"),
        (["--seed", "-1"], "--seed"),
        (["--election", "king"], "--election"),
    ],
)
def test_an_invalid_option_prints_a_one_line_error(
    arguments: list[str], sentence: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sim", *arguments]) == 2
    said = capsys.readouterr().err
    assert sentence in said
    assert said.count("\n") == 1


@pytest.mark.slow
def test_finished_runs_do_not_pile_up_in_memory() -> None:
    def stores_after_a_run() -> int:
        run(Options(seed=1, nodes=1, faults=()))
        gc.collect()
        return sum(type(one) is Store for one in gc.get_objects())

    first = stores_after_a_run()
    assert stores_after_a_run() <= first
