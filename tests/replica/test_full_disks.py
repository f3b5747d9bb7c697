"""A full disk stops a queue's producers, and puts its workers on a budget."""

import pytest

from ddb.protocol.messages import FreeSpace
from ddb.protocol.queue_keys import CLAIM, ITEM, place_of, queue_prefix
from ddb.replica.full_disks import PATIENCE_S, PAUSE_SHARE, SPENT_SHARE, WorkerBudget, space_needed
from ddb.replica.replica_state import DISK_REPORT_S

NAME = 'a/"b"\\🌊'
CLAIM_KEY, ITEM_KEY = (queue_prefix(NAME) + folder + place_of(100, 1) for folder in (CLAIM, ITEM))
PUT = ["put", NAME, 1]
COMPLETE = ["queue_complete", NAME, 1, 5]

BALLAST_BYTES = 1600
PAUSE_BYTES, BYTES_MAX = int(PAUSE_SHARE * BALLAST_BYTES), int(SPENT_SHARE * BALLAST_BYTES)
NOW = 100.0


@pytest.mark.parametrize(
    ("command", "space"),
    [
        (["delete", NAME], FreeSpace.REMOVALS),
        (["txn", [], [PUT, COMPLETE], []], FreeSpace.REMOVALS),
        (["txn", [], [PUT, COMPLETE], [["get", NAME]]], FreeSpace.REMOVALS),
        (["once", 1, 1, ["lease_grant", 1000]], FreeSpace.WORKERS),
        (["txn", [], [["put", CLAIM_KEY, 5]], []], FreeSpace.EVERYTHING),
        (PUT, FreeSpace.EVERYTHING),
        (["txn", [], [["put", ITEM_KEY, 5]], []], FreeSpace.EVERYTHING),
        (["txn", [], [COMPLETE], [["get", NAME], PUT]], FreeSpace.EVERYTHING),
    ],
)
def test_finishing_a_queue_item_needs_less_free_space_than_claiming_or_adding_one(command, space):
    assert space_needed(command) is space


def test_queue_workers_pause_after_using_part_of_their_disk_budget():
    budget = WorkerBudget(BALLAST_BYTES)
    assert [budget.spend(size, FreeSpace.WORKERS, NOW) for size in (PAUSE_BYTES, 1, 1)] == [True, True, False]


def test_completing_items_may_use_the_whole_disk_budget_once_new_claims_have_stopped():
    budget = WorkerBudget(BALLAST_BYTES)
    assert [budget.spend(size, FreeSpace.REMOVALS, NOW) for size in (BYTES_MAX - 1, 2, 1)] == [True, False, True]


@pytest.mark.parametrize(
    ("space", "is_unsaved", "after_s", "is_renewed"),
    [
        (FreeSpace.WORKERS, False, DISK_REPORT_S, True),
        (FreeSpace.WORKERS, False, DISK_REPORT_S / 2, False),
        (FreeSpace.WORKERS, True, DISK_REPORT_S, False),
        (FreeSpace.REMOVALS, False, DISK_REPORT_S, False),
        (FreeSpace.EVERYTHING, True, DISK_REPORT_S, True),
    ],
)
def test_the_worker_budget_is_renewed_only_after_members_have_had_time_to_report_full_disks(
    space, is_unsaved, after_s, is_renewed
):
    budget = WorkerBudget(BALLAST_BYTES)
    assert budget.spend(BYTES_MAX, FreeSpace.WORKERS, NOW)
    budget.tick(space, is_unsaved, NOW + after_s)
    assert budget.spend(1, space, NOW + after_s) is is_renewed


def test_a_write_waits_for_space_only_if_it_fits_the_disk_budget_and_the_disk_filled_up_recently():
    budget = WorkerBudget(BALLAST_BYTES)
    budget.tick(FreeSpace.WORKERS, False, NOW)
    budget.tick(FreeSpace.REMOVALS, False, NOW + 1)
    assert budget.may_fit_soon(BYTES_MAX, NOW + 1)
    assert not budget.may_fit_soon(BYTES_MAX + 1, NOW + 1)
    assert not budget.may_fit_soon(1, NOW + PATIENCE_S)
