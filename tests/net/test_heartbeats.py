"""A leader's heartbeats extend the deadlines of waiting writes."""

from __future__ import annotations

from unittest import mock

import pytest

from ddb.net.heartbeats import Heartbeats
from ddb.net.responders import FrameResponder


@pytest.mark.parametrize(
    ("reply_by_max", "leads_until_s", "paused_s", "ends_s"),
    [(4.5, 9.0, 0.0, 4.5), (0.0, 9.0, 0.0, 0.9), (4.5, 0.0, 0.0, 0.9), (4.5, 2.1, 0.0, 2.6), (4.5, 9.0, 1.0, 0.9)],
    ids=["a busy leader", "not allowed", "a follower", "a leader that steps down", "a leader that was frozen"],
)
def test_only_an_active_leader_extends_request_deadlines_and_only_up_to_the_maximum(
    reply_by_max: float, leads_until_s: float, paused_s: float, ends_s: float
) -> None:
    connection = mock.Mock(closed=False, stream=None)
    responder, heartbeats = FrameResponder(connection), Heartbeats(mock.Mock(unserved=set))
    responder.reply_by, responder.reply_by_max = 0.9, reply_by_max
    connection.pending = [responder]
    heartbeats.add(responder)
    for tick in range(24):
        now_s = paused_s + tick / 4
        heartbeats.tick(now_s, now_s < leads_until_s)
    assert responder.reply_by == pytest.approx(ends_s)
