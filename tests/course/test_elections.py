"""Two candidates whose timers collide get out of step: by their random timeouts, or else by the simulator's jitter."""

from contextlib import closing
from functools import partial

import pytest

from course.simulation.simulator import Simulator
from tests.course.elections import collide
from tests.course.programs import changed, program
from tests.support.proving import few, size

FIXED_TIMEOUTS = [("self.patience_s = ELECTION_TIMEOUT_S * random.uniform(1, 2)", "")]


def collisions(file, has_jitter, seeds):
    with closing(Simulator(str(file), ["course.check"])) as simulator:
        return [simulator.run(partial(collide, has_jitter), seed) for seed in seeds]


@pytest.mark.slow
def test_fixed_timeouts_collide_forever_on_exact_timers(tmp_path):
    [(wrong, term)] = collisions(changed(program("3.2"), FIXED_TIMEOUTS, tmp_path), False, [0])
    assert "did not agree on a live leader" in wrong and term > 20


@pytest.mark.release
@pytest.mark.proof
def test_jitter_separates_fixed_timeouts_within_a_few_rounds(tmp_path):
    results = collisions(changed(program("3.2"), FIXED_TIMEOUTS, tmp_path), True, range(size(5, 200)))
    assert all(wrong is None and 3 < term <= 14 for wrong, term in results), results


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("version", few(["3.2", "3.1", "3.3", "3.4", "3.5"]))
def test_random_timeouts_need_no_jitter(version):
    assert [wrong for wrong, _ in collisions(program(version), False, range(3))] == [None] * 3
