"""The seeded programs of tests/tools/sim/programs/ find nothing in the client, and each fault that is put back."""

import random
from unittest import mock

import pytest

from ddb.errors import Unreachable
from tests.mutants.planting import planted
from tests.support.proving import few, size
from tests.tools.sim.programs.faults import Conditions, Scenario, Trouble
from tests.tools.sim.programs.fixed_bugs import FIXED_BUGS, SEEDS
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.run import BY_NAME, WORKLOADS, Run


@pytest.mark.proof
@pytest.mark.ci_cases(len(WORKLOADS))
@pytest.mark.parametrize("seed", few(range(size(3, 30) * len(WORKLOADS))))
def test_seeded_client_workloads_violate_no_invariant(seed):
    run = Run(seed).play()
    assert run.violation is None, run.story


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.ci_cases(len(BY_NAME))
@pytest.mark.parametrize("workload", BY_NAME)
@pytest.mark.parametrize("seed", range(size(3, 30)))
def test_each_named_workload_violates_no_invariant(workload, seed):
    run = Run(seed, workload).play()
    assert run.violation is None, run.story


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.ci_cases(3)
@pytest.mark.parametrize("seed", range(size(2, 30) * len(WORKLOADS)))
def test_with_fail_fast_only_an_outage_fails_a_call_early(seed):
    run = Run(seed, fail_fast=True).play()
    assert run.violation is None, run.story


@pytest.mark.release
@pytest.mark.parametrize("name", FIXED_BUGS)
def test_each_reintroduced_bug_is_detected(name):
    fixed = FIXED_BUGS[name]

    def finds(seed):
        violation = Run(seed, fixed.workload).play().violation
        return violation and violation.invariant == fixed.invariant

    others = range(SEEDS // 10) if fixed.workload else range(fixed.seed % len(WORKLOADS), SEEDS, len(WORKLOADS))
    with planted(fixed.bug):
        seed = next(filter(finds, [fixed.seed, *others]), None)
    assert seed is not None, "no seed finds this bug any more"
    assert seed == fixed.seed, f"The seed of {name!r} is stale. Replace {fixed.seed} with {seed}."


@pytest.mark.parametrize(
    ("hit", "began_at", "timeout_s", "is_excused"),
    [("p1", 3.9, 1.0, True), ("p2", 3.9, 1.0, False), ("p1", 4.1, 1.0, False), ("p1", 3.9, 5.0, False)],
)
@pytest.mark.parametrize("earlier_requests_s", [0, 2])
def test_packet_loss_excuses_only_affected_calls_that_had_no_time_to_fail_over(
    hit, began_at, timeout_s, is_excused, earlier_requests_s
):
    run = mock.Mock(scenario=Scenario(timeouts_s=(timeout_s,), discovering=0), conditions=Conditions(), fail_fast=False)
    run.faults.troubles = [Trouble("drop packets", hit, began_at=3.0, ends_at=4.0, served_at=4.0, over_at=6.0)]
    run.sim.followers = ["n1"]
    run.sim.now = began_at - earlier_requests_s
    with pytest.raises(Unreachable), Program(run, "p1", random.Random(0)).expecting("take"):
        run.sim.now = began_at + timeout_s
        raise Unreachable("No server answered.")
    assert run.fail.called != is_excused


def test_every_reintroduced_bug_still_applies_to_the_current_code():
    for fixed in FIXED_BUGS.values():
        with planted(fixed.bug):
            assert fixed.seed < SEEDS


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("workload", few([None, "queues", "mixed"]))
def test_a_seed_gives_the_same_run_every_time(workload):
    first, second = (Run(8, workload).play() for _ in range(2))
    assert first.done > 5 and first.story == second.story
