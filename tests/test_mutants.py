"""Planted bugs (tests/mutants) are noticed by a test or by the simulator. Each is planted in a process of its own.

The default run plants one bug in eight, and CI plants all that a test notices. `bin/test -e release` also replays each
recorded run of the simulator, with and without its bug.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from tests.mutants import CATALOGUE
from tests.mutants.claims import check, module_of
from tests.mutants.forks import Forks
from tests.mutants.planting import Mutant, Patch, Rotten, mutant, planted
from tests.mutants.simulated import recorded, search, simulate

# A worker of pytest-xdist has a thread. The forked processes take none of its locks.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

CLAIMED = [bug for bug in CATALOGUE if bug.claim]
CLAIMS = sorted({bug.claim for bug in CLAIMED})
SAMPLE = CLAIMED[::8]
FOUND = recorded()
SIMULATED = [bug for bug in CATALOGUE if bug.name in FOUND]
RUNS = sorted({(FOUND[bug.name].aim, FOUND[bug.name].seed) for bug in SIMULATED})
for _claim in CLAIMS:
    module_of(_claim)  # once, here, rather than in each forked process


def sampled(cases: list[Any], sample: list[Any]) -> list[Any]:
    """All `cases`. Those outside of `sample` are slow."""
    return [pytest.param(case, marks=[] if case in sample else [pytest.mark.slow]) for case in cases]


def work_of(item: pytest.Item) -> tuple[Callable[[], Any], Mutant | None] | None:
    """What the test `item` has done in a process of its own, and with which mutant."""
    call: Any = getattr(item, "callspec", None)
    name, values = getattr(item, "originalname", ""), call.params if call is not None else {}
    if name == test_each_mutant_is_caught_by_its_designated_test.__name__:
        return partial(check, values["bug"].claim), values["bug"]
    if name == test_each_designated_test_passes_without_its_mutant.__name__:
        return partial(check, values["claim"]), None
    if name == test_the_simulator_finds_the_mutant.__name__:
        found = FOUND[values["bug"].name]
        return partial(simulate, found.aim, found.seed), values["bug"]
    if name == test_without_a_mutant_the_simulator_finds_nothing.__name__:
        return partial(simulate, values["aim"], values["seed"]), None
    return None


def assert_is_the_planted_bug(outcome: str) -> None:
    """A patch that uses a name which the code no longer has fails too, but proves nothing."""
    assert not any(sign in outcome for sign in ("does not end", "NameError", "AttributeError")), outcome


@pytest.fixture(scope="module")
def forks(request: pytest.FixtureRequest) -> Iterator[Forks]:
    """The processes of all chosen tests of this file, in the order of these."""
    made = Forks(patience_s=200.0)
    for item in request.session.items:
        if item.path == request.path and (work := work_of(item)) is not None:
            made.add(item.nodeid, *work)
    yield made
    made.close()


@pytest.fixture
def outcome(forks: Forks, request: pytest.FixtureRequest) -> Any:
    """What came of this test's process."""
    return forks.result(request.node.nodeid)


def test_the_catalogue_has_at_least_55_mutants_with_unique_names() -> None:
    names = [bug.name for bug in CATALOGUE]
    assert len(set(names)) == len(names) >= 55


def test_every_mutant_is_caught_by_something() -> None:
    assert [bug.name for bug in CATALOGUE if not bug.claim and bug.name not in FOUND] == []


def test_every_recorded_simulator_run_refers_to_an_existing_mutant() -> None:
    assert FOUND.keys() <= {bug.name for bug in CATALOGUE}


def test_every_mutant_can_be_applied_to_the_current_code_and_reverted() -> None:
    rotten = []
    for bug in CATALOGUE:
        try:
            with planted(bug):
                pass
        except Rotten as error:
            rotten.append(f"{bug}: {error}")
    assert not rotten, "\n".join(rotten)


@pytest.mark.parametrize("bug", sampled(CLAIMED, SAMPLE), ids=str)
def test_each_mutant_is_caught_by_its_designated_test(bug: Mutant, outcome: str | None) -> None:
    assert outcome is not None, f"{bug.claim} does not notice: {bug.wrong}"
    assert_is_the_planted_bug(outcome)


@pytest.mark.parametrize("claim", sampled(CLAIMS, [bug.claim for bug in SAMPLE]), ids=str)
def test_each_designated_test_passes_without_its_mutant(claim: str, outcome: str | None) -> None:
    assert outcome is None


@pytest.mark.release
@pytest.mark.parametrize("bug", SIMULATED, ids=str)
def test_the_simulator_finds_the_mutant(bug: Mutant, outcome: str | None) -> None:
    assert outcome is not None, f"{FOUND[bug.name]} is stale. To record a new run: python3 -m tests.mutants --recorded"
    assert_is_the_planted_bug(outcome)


@pytest.mark.slow
def test_the_simulator_finds_a_string_escaping_bug_in_log_replay_within_ten_seeds() -> None:
    (bug,) = [bug for bug in CATALOGUE if bug.name == "a replay does not escape strings"]
    with planted(bug):
        assert search("rot", range(1, 11)) is not None  # these faults restart nodes


@pytest.mark.release
@pytest.mark.parametrize(("aim", "seed"), RUNS, ids=str)
def test_without_a_mutant_the_simulator_finds_nothing(aim: str, seed: int, outcome: str | None) -> None:
    assert outcome is None


# --- planting


class Box:
    """Something to plant mutants in."""

    def __init__(self) -> None:
        self.kept = 1

    @property
    def value(self) -> int:
        return self.kept

    @classmethod
    def made(cls) -> Box:
        return cls()

    def shown(self) -> str:
        return super().__repr__()[:0] + f"{self.value}"


HERE = f"{__name__}:Box."


@pytest.mark.parametrize(
    ("bug", "look", "right", "wrong"),
    [
        (mutant("m", "", HERE + "__init__", "= 1", "= 2"), lambda: Box().kept, 1, 2),
        (mutant("m", "", HERE + "value", "self.kept", "-self.kept"), lambda: Box().value, 1, -1),
        (mutant("m", "", HERE + "made", "cls()", "None"), lambda: Box.made() is None, False, True),
        (mutant("m", "", HERE + "shown", "[:0] +", "[:0] + 'x' +"), lambda: Box().shown(), "1", "x1"),
        (
            mutant("m", "", HERE + "__init__", "= 1", "= 2", HERE + "value", "self.kept", "-self.kept"),
            lambda: Box().value,
            1,
            -2,
        ),
        (
            mutant("m", "", HERE + "__init__", "self.kept", "self.other", HERE + "__init__", "= 1", "= self.kept = 3"),
            lambda: Box().value,
            1,
            3,
        ),
    ],
)
def test_a_mutant_changes_the_behavior_of_a_function_until_it_is_reverted(
    bug: Mutant, look: Callable[[], object], right: object, wrong: object
) -> None:
    assert look() == right
    with planted(bug):
        assert look() == wrong
    assert look() == right


@pytest.mark.parametrize(
    "patch",
    [
        Patch(HERE + "shown", "nowhere", ""),
        Patch(HERE + "shown", "r", ""),
        Patch(HERE + "gone", "r", ""),
        Patch(f"{__name__}:HERE", "r", ""),
    ],
    ids=["not there", "there twice", "no such function", "no function"],
)
def test_a_mutant_whose_patch_does_not_apply_raises_an_error(patch: Patch) -> None:
    with pytest.raises(Rotten), planted(Mutant("m", "", (patch,))):
        pass
