"""A few seeds of the operator's workload, and proof that it finds faults."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ddb.cluster import moves
from ddb.cluster.contacts import Contacts
from ddb.engine import outdated_copy
from ddb.tools.sim.invariants import Violation
from tests.cluster.operators.healing import HEALS
from tests.cluster.operators.workload import EXCLUDED, run


@pytest.mark.parametrize("seed", [*range(1, 7), 50, 167, 713])  # on 5.8.0, 5, 50 and 167 end in a deadlock
def test_no_incident_breaks_an_invariant(seed):
    run(seed)


def test_a_seed_replays():
    first, second = [], []
    run(2, first.append)
    run(2, second.append)
    assert [line[:7] for line in first] == [line[:7] for line in second] != []


@pytest.mark.release
def test_it_finds_a_lost_write_if_members_admit_every_incarnation(monkeypatch):
    monkeypatch.setattr(moves, "decide_move", lambda claim, known: moves.Move.ADMIT)
    with pytest.raises(Violation):
        for seed in range(1, 300):
            run(seed)


def test_it_finds_a_deadlock_if_members_do_not_share_addresses(monkeypatch):
    listen = Contacts.on_introduction
    monkeypatch.setattr(Contacts, "on_introduction", lambda self, said: listen(self, {**said, "callers": {}}))
    with pytest.raises(Violation, match=HEALS):
        run(5)


def test_it_finds_a_lost_write_if_nodes_trust_every_copy(monkeypatch):
    monkeypatch.setattr(outdated_copy, "_why_outdated", lambda *_: "")
    with pytest.raises(Violation, match="acknowledged writes are lost"):
        run(200046)


def test_the_manual_lists_the_same_exclusions():
    page = (Path(__file__).parents[3] / "docs/guarantees.md").read_text(encoding="utf-8")
    table = page.partition("| situation | ")[2].partition("\n\n")[0]
    assert re.findall(r"(?m)^\| (.+?) \|", table) == list(EXCLUDED.values())
