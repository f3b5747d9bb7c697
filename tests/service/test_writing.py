"""A node's replies to requests that take several steps."""

from __future__ import annotations

from unittest import mock

import pytest

from ddb.errors import Forbidden, NoLeader, Timeout
from ddb.service.writing import RangeDelete, Writing


def test_a_lagging_node_catches_up_on_the_feature_level_before_refusing_a_new_kind_of_write() -> None:
    raft, writes, reads, other = (mock.Mock() for _ in range(4))
    raft.config.level = 3
    Writing(raft, writes, reads, other, other, other, other).write(
        {"op": "put", "key": "a", "value": 1, "keep_ttl": True}, other
    )
    assert not writes.add.called
    raft.config.level = 4
    _, caught_up = reads.confirm.call_args.args
    caught_up()
    assert writes.add.call_args.args[0] == b'["put","a",1,{"keep_ttl":true}]'


@pytest.mark.parametrize("lags_in", ["level", "rights"])
def test_a_write_that_waits_for_its_node_to_catch_up_keeps_its_user_and_deadline(lags_in) -> None:
    raft, writes, reads, other = (mock.Mock() for _ in range(4))
    raft.config.level = 3 if lags_in == "level" else 4
    check_rights = mock.Mock(side_effect=[Forbidden("Not yet."), None] if lags_in == "rights" else None)
    responder = mock.Mock(begin_by=12.5)
    request = {"op": "put", "key": "a", "value": 1, "keep_ttl": True}
    Writing(raft, writes, reads, other, check_rights, other, other).write(request, responder, user=7)
    assert not writes.add.called and responder.connection.await_reply.called
    raft.config.level = 4
    reads.confirm.call_args.args[1]()
    entry, _, _, begin_by = writes.add.call_args.args
    assert (entry, begin_by) == (b'["as",7,["put","a",1,{"keep_ttl":true}]]', 12.5)


def test_a_partially_applied_range_delete_is_never_reported_as_a_definite_failure() -> None:
    unsure = b'{"ok":false,"error":"timeout","message":"It may have been done."}'
    of_later = b'{"ok":false,"error":"of_a_later_version","message":"This version does not know it."}'
    refused = b'{"ok":false,"error":"forbidden","message":"You may write nothing here any more."}'
    for first, last, told in (
        (True, refused, b'{"ok":true,"deleted":2,"rev":7,"more":true}'),
        (True, NoLeader("It was lost."), b'{"ok":true,"deleted":2,"rev":7,"more":true}'),
        (True, Timeout("It may have been done."), None),
        (True, unsure, unsure),
        (True, of_later, of_later),
        (False, refused, refused),
    ):
        responder = mock.Mock(reply_by=10.0)
        delete = RangeDelete(mock.Mock(), mock.Mock(now=lambda: 1.0), None, responder, 0)
        if first:
            delete.reply(b'{"ok":true,"deleted":2,"next":"c","rev":7}')
        if isinstance(last, bytes):
            delete.reply(last)
        else:
            delete.fail(last)
        assert [call.args[0] for call in responder.reply.call_args_list] == ([] if told is None else [told])
        assert responder.fail.called is (told is None)
