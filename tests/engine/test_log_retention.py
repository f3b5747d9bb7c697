"""How much of its log a leader keeps for the members that get a snapshot."""

from types import SimpleNamespace

import pytest

from ddb.engine.log_retention import CATCH_UP_TIMEOUT_S, WHOLE_LOG, LogRetention


def catching_up(**matches):
    """The retention and the progress of a leader whose members installed a snapshot at 1000 s."""
    progress = {peer: SimpleNamespace(match=match) for peer, match in matches.items()}
    retention = LogRetention(SimpleNamespace(progress=progress))
    for peer in progress:
        retention.keep_for(peer, 1000.0)
    return retention, progress


@pytest.mark.parametrize(("pinned", "droppable"), [(WHOLE_LOG, 0), (50, 50), (150, 100)])
def test_the_entries_after_a_pin_stay_until_it_is_released(pinned, droppable):
    retention, _ = catching_up()
    retention.pin(pinned)
    assert retention.droppable(100) == droppable
    retention.unpin()
    assert retention.droppable(100) == 100


def test_the_slowest_member_determines_how_much_log_is_kept():
    retention, _ = catching_up(a=70, b=50, c=60)
    assert retention.droppable(100) == 50


def test_a_member_that_has_caught_up_no_longer_blocks_log_compaction():
    retention, _ = catching_up(a=100)
    assert [retention.droppable(index) for index in (100, 200)] == [100, 200]


def test_a_removed_member_holds_nothing_back():
    retention, progress = catching_up(a=50)
    del progress["a"]
    assert retention.droppable(100) == 100


@pytest.mark.parametrize(("after_s", "droppable"), [(CATCH_UP_TIMEOUT_S - 1, 50), (CATCH_UP_TIMEOUT_S, 100)])
def test_a_member_has_a_limited_time_to_catch_up(after_s, droppable):
    retention, _ = catching_up(a=50)
    retention.tick(1000.0 + after_s)
    assert retention.droppable(100) == droppable
