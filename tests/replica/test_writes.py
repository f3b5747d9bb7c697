"""The path of a write, one step at a time: what a member proposes, forwards and answers."""

import math
from dataclasses import replace

import pytest

from ddb import strict_json
from ddb.config import Bounds, Timing
from ddb.errors import BadRequest
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import LEVELS, LIMITS_LEVEL, OP, QUEUE_LEVEL
from ddb.protocol.messages import DiskFull, Forward, ForwardReply, FreeSpace
from ddb.protocol.request_size import LONG_BYTES, ROW_BYTES, SMALL_ROWS
from ddb.replica.full_disks import PATIENCE_S, SPENT_SHARE, WorkerBudget
from ddb.replica.replica_state import DISK_REPORT_S
from ddb.replica.writes import NOT_DONE, Writes
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tracing.observer import hook
from tests.support.replica_cluster import Asked, ReplicaCluster

KEY = 'a/"b"\\🌊'
PUT = {"op": "put", "key": KEY, "value": 10**30}
TTL_PUT = {**PUT, "ttl": 60}
INCR = {"op": "incr", "key": KEY}
DELETE = {"op": "delete", "key": KEY}
GRANT = {"op": "lease_grant", "ttl": 60}
TAKE = {"op": "queue_take", "queue": KEY, "lease": 1}
LARGE = {"op": "batch", "ops": [PUT] * (SMALL_ROWS + 1)}
OK = b'{"ok":true}'


class Connection:
    def __init__(self, pipelined=0):
        self.pending = [None] * pipelined


class Member:
    """One of three members. The others do nothing, and no time passes, unless the test runs the `cluster`."""

    def __init__(self, role, level=LEVELS[-1], **bounds):
        self.cluster = cluster = ReplicaCluster(bounds=Bounds(**bounds), level=level)
        leader = cluster.leader()
        follower, self.third = "abc".replace(leader, "")
        cluster.answer(cluster.read(follower, KEY))  # tells the follower the leader's clock
        self.name, self.peer = (leader, follower) if role == "leader" else (follower, leader)
        self.replica = cluster.replicas[self.name]
        self.state, self.raft, self.now = self.replica.state, self.replica.raft, cluster.now
        self.sent = []
        hook(self.state, "send", before=self.sent.append)

    @property
    def writes(self):
        return self.replica.writes

    def use_callbacks(self, holds_writes=lambda now, may_use_reserve: False, **callbacks):
        replica = self.replica
        replica.writes = Writes(self.state, replica.machine, replica.clock, holds_writes, lambda: 0, 0, **callbacks)

    def add(self, request=PUT, connection=None, timeout_s=60, begin_s=math.inf):
        asked = Asked(self.now + timeout_s)
        asked.connection = connection or Connection()
        self.writes.add(*prepare(request, level=LEVELS[-1]), asked, self.now + begin_s)
        return asked

    def send(self, *requests, after_s=0):
        """Add `requests`, and send the queued writes. Returns the leader's batches, or the follower's Forwards."""
        for request in requests:
            self.add(request)
        last_index, count = self.raft.log.last_index, len(self.sent)
        self.writes.send(self.now + after_s)
        return [batch for batch in self.raft.log.batches() if batch.first > last_index] or self.sent[count:]

    def receive_forward(self, *requests, **fields):
        entries = tuple(prepare(request)[0] for request in requests)
        forward = Forward(self.peer, self.name, self.raft.term, 1, (1 << 40,) * len(entries), entries)
        self.writes.on_forward(replace(forward, **fields))

    def receive_reply(self, forward, *replies):
        self.writes.on_forward_reply(ForwardReply(forward.dst, self.name, forward.ticket, replies))

    def forward_replies(self):
        replies = [body for message in self.sent if type(message) is ForwardReply for body in message.replies]
        return [body if body == NOT_DONE else strict_json.decode(body).get("error", "ok") for body in replies]

    def queued(self):
        return [write.waiter for write in self.writes.queue]


@pytest.fixture
def leader():
    return Member("leader")


@pytest.fixture
def follower():
    return Member("follower")


@pytest.fixture(params=["leader", "follower"])
def member(request):
    return Member(request.param)


def outcomes(*asked):
    return [one.body.get("error", "ok") if one.done else "waits" for one in asked]


def ops(batches):
    return [[command[OP] for command in batch.commands] for batch in batches]


# --- the queue


def test_a_member_is_idle_only_when_its_writes_are_answered(member):
    asked = member.add()
    assert not member.writes.idle
    member.send()
    assert not member.writes.idle
    assert member.cluster.answer(asked)["ok"] and member.writes.idle


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_decoding_a_large_request_waits_for_small_writes_in_flight_and_for_queue_space(role):
    member = Member(role, writes_waiting_max=2)
    small = member.add()
    member.send(LARGE)
    oldest = member.add()
    assert member.writes.before_long_request() == [small]
    assert outcomes(member.add(), member.add()) == ["waits", "overloaded"]
    assert member.writes.before_long_request() == [small, oldest]


def test_a_queued_write_counts_the_memory_of_its_decoded_values(leader):
    numbers = {**PUT, "value": [0] * 200}
    leader.add(numbers)  # its value stays encoded
    leader.add(DELETE)
    leader.add({"op": "batch", "ops": [DELETE] * 20})
    leader.receive_forward(numbers)
    encoded, short, batch, decoded = (write.size / len(write.entry) for write in leader.writes.queue)
    assert encoded == short == 1 and 2 < batch < decoded < 20


def test_a_write_is_classified_as_large_by_its_size_and_pipeline_depth(leader):
    heavy = {**PUT, "value": "x" * ROW_BYTES}
    cases = [(PUT, SMALL_ROWS, False), (PUT, SMALL_ROWS + 1, True), (heavy, SMALL_ROWS, True), (LARGE, 0, True)]
    for request, pipelined, is_large in cases:
        leader.add(request, Connection(pipelined))
        assert [write.is_large for write in leader.writes.queue.take_all()] == [is_large]


def test_a_forwarded_write_overtakes_a_large_one_from_the_same_follower_only_if_marked_small(leader):
    leader.receive_forward(LARGE)
    leader.receive_forward(PUT)
    leader.receive_forward(INCR, small=True)
    leader.receive_forward(DELETE, src=leader.third)
    assert ops(leader.send()) == [["incr", "delete"], ["batch", "put"]]


def test_heartbeats_can_be_sent_before_each_slow_step_of_a_huge_write(leader):
    chances = []
    leader.use_callbacks(keep_alive=lambda: chances.append(1))
    leader.receive_forward(PUT)
    assert not chances
    leader.receive_forward({**PUT, "value": "x" * LONG_BYTES})
    assert len(chances) == 2, "one before checking it, and one before counting its rows"


def test_the_quota_of_a_user_who_flooded_the_queue_is_reset_later():
    leader = Member("leader", writes_waiting_max=4)

    def write_as(user):
        asked = Asked(math.inf)
        leader.writes.add(*prepare(PUT, user), asked)
        return asked

    assert outcomes(*map(write_as, [1, 1, 1])) == ["waits", "waits", "overloaded"]
    leader.send()
    leader.writes.expire(leader.now)
    assert outcomes(*map(write_as, [2, 2, 1])) == ["waits"] * 3


# --- proposing


@pytest.mark.parametrize("request_", [PUT, LARGE], ids=["small", "large"])
def test_a_leader_proposes_batches_up_to_its_limit(request_):
    leader = Member("leader", batch_cost_max=1, batches_in_flight_max=3)
    assert len(leader.send(*[request_] * 4)) == 3


def test_large_batches_count_towards_the_limit_until_they_are_applied(leader):
    assert leader.send(LARGE)
    leader.raft.commit = leader.raft.log.last_index
    assert leader.send(LARGE)
    assert ops(leader.send(LARGE, PUT)) == [["put"]]


@pytest.mark.parametrize(("after_s", "is_committed", "count"), [(0.1, False, 0), (0.3, False, 1), (0.3, True, 0)])
def test_a_second_large_batch_is_proposed_only_if_committing_is_slower_than_applying(
    leader, after_s, is_committed, count
):
    leader.state.slow_apply_s = 0.2
    (first,) = leader.send(LARGE, after_s=1)
    if is_committed:
        leader.raft.commit = first.last
    assert len(leader.send(LARGE, after_s=1 + after_s)) == count


def test_small_writes_bypass_checkpoint_throttling_only_while_large_writes_are_waiting(leader):
    leader.use_callbacks(holds_writes=lambda now, may_use_reserve: not may_use_reserve)
    assert not leader.send(PUT)
    assert ops(leader.send(LARGE)) == [["put"]]


def test_writes_with_a_ttl_wait_while_expiry_lags(leader):
    leader.use_callbacks(holds_ttl=lambda: True)
    assert ops(leader.send(TTL_PUT, {**LARGE, "ops": [TTL_PUT, *LARGE["ops"]]}, DELETE)) == [["delete"]]


def test_a_leader_with_corrupt_data_proposes_nothing(leader):
    leader.state.set_corrupt(True)
    assert not leader.send(PUT)


def test_a_large_write_stays_queued_if_checking_a_small_one_finds_corrupt_data(leader):
    leader.use_callbacks(clear_way=lambda writes: leader.replica.mark_corrupt("the test says so") or [])
    large = leader.add(LARGE)
    assert not leader.send(PUT) and leader.queued() == [large]


@pytest.mark.parametrize("request_", [TTL_PUT, TAKE])
def test_a_leader_proposes_only_plain_puts_until_it_has_applied_an_entry_of_its_term(leader, request_):
    leader.replica.clock.applied(leader.raft.term - 1)
    assert leader.send(PUT)
    assert not leader.send(PUT, request_)
    leader.replica.clock.applied(leader.raft.term)
    assert leader.send()


@pytest.mark.parametrize("request_", [TTL_PUT, {**INCR, "ttl": 60}, {**TAKE, "backoff": 1}])
def test_only_the_first_time_dependent_write_in_a_batch_logs_the_clock(leader, request_):
    untimed = [PUT, {**PUT, "lease": 1}]
    assert ops(leader.send(*untimed, request_, request_)) == [["put", "put", "timed", request_["op"]]]


@pytest.mark.parametrize(("level", "op"), [(LIMITS_LEVEL - 1, "put"), (LIMITS_LEVEL, "level")])
def test_a_write_that_depends_on_the_feature_level_records_the_level_in_its_entry(level, op):
    assert ops(Member("leader", level).send({**PUT, "if": [{"prefix": KEY, "count": 0}]})) == [[op]]


def test_a_write_is_refused_below_its_feature_level():
    assert Member("leader", QUEUE_LEVEL).send(TAKE)
    old = Member("leader", QUEUE_LEVEL - 1)
    asked = old.add(TAKE)
    assert ops(old.send(PUT, DELETE)) == [["put", "delete"]]
    assert outcomes(asked) == ["bad_request"]


def test_the_batch_cost_of_revoking_a_lease_depends_on_its_number_of_keys():
    leader = Member("leader", batch_cost_max=3)
    lease = leader.cluster.answer(leader.add(GRANT))["lease"]
    for key in (KEY, 2 * KEY):
        assert leader.cluster.answer(leader.add({**PUT, "key": key, "lease": lease}))["ok"]
    assert ops(leader.send({"op": "lease_revoke", "lease": lease}, PUT)) == [["lease_revoke"], ["put"]]


# --- forwarding


def test_a_follower_forwards_writes_only_if_it_is_connected_and_knows_the_leaders_clock(follower):
    follower.state.leader_ahead_s = None
    assert not follower.send(PUT)
    follower.state.leader_ahead_s = 0.0
    follower.state.disconnected(follower.peer, follower.now)
    follower.raft.leader = follower.peer  # a heartbeat came over the leader's own connection
    assert not follower.send()
    follower.state.connected(follower.peer)
    assert follower.send()


def test_a_forwarded_write_carries_its_earliest_deadline_converted_to_the_leaders_clock(follower):
    follower.state.leader_ahead_s = 500 - follower.now
    follower.add(timeout_s=2, begin_s=3)
    follower.add(timeout_s=2, begin_s=1)
    (forward,) = follower.send()
    assert forward.deadlines_ms == pytest.approx((502_000, 501_000), abs=1)


def test_writes_count_as_large_while_their_connection_has_an_unanswered_large_write(follower):
    connection = Connection()
    follower.add(LARGE, connection)
    (large,) = follower.send()
    follower.add(PUT, connection)
    other, behind = follower.send(DELETE)
    assert (large.small, behind.small, other.small) == (False, False, True)
    for forward in (large, behind):
        follower.receive_reply(forward, OK)
    follower.add(PUT, connection)
    assert follower.send()[0].small


@pytest.mark.parametrize(("flood", "other"), [(PUT, LARGE), (LARGE, PUT)], ids=["small", "large"])
def test_small_and_large_writes_have_separate_limits_on_unanswered_bytes(monkeypatch, flood, other):
    monkeypatch.setattr("ddb.replica.writes.FORWARDED_BYTES_MAX", 3 * len(prepare(flood)[0]))
    follower = Member("follower", batch_cost_max=1)
    forwards = follower.send(*[flood] * 5)
    assert len(forwards) == 3
    assert len(follower.send(other)) == 1
    follower.receive_reply(forwards[0], OK)
    assert len(follower.send()) == 1


def test_a_follower_forwards_few_large_writes_while_applying_is_slow():
    follower = Member("follower", batch_cost_max=1, batches_in_flight_max=2)
    follower.state.slow_apply_s = 0.2
    assert [forward.small for forward in follower.send(*[PUT, LARGE] * 3)] == [True] * 3 + [False] * 2


def test_a_leader_returns_writes_that_were_forwarded_for_another_term(leader):
    leader.receive_forward(PUT, DELETE, term=leader.raft.term - 1)
    assert leader.forward_replies() == [NOT_DONE] * 2 and leader.writes.idle


def test_a_follower_returns_writes_that_were_forwarded_to_it(follower):
    follower.receive_forward(PUT)
    assert follower.forward_replies() == [NOT_DONE] and follower.writes.idle


def test_a_leader_rejects_only_the_invalid_and_expired_writes_in_a_forwarded_batch(leader):
    entry, _ = prepare(PUT)
    leader.receive_forward(entries=(entry, b'["frobnicate"]', entry), deadlines_ms=(1 << 40, 1 << 40, 0))
    leader.cluster.until(leader.forward_replies, within_s=0.1)
    assert leader.forward_replies() == ["ok", "bad_request", "overloaded"]


def test_long_replies_that_do_not_fit_in_one_message_become_timeouts(leader, monkeypatch):
    long = strict_json.encode({"ok": True, "value": KEY * 200})
    monkeypatch.setattr("ddb.replica.writes.FORWARD_REPLY_BYTES_MAX", 2 * len(long))
    leader.receive_forward(*[PUT] * 4)
    (batch,) = leader.send()
    leader.writes.applied(batch, [long, long, long, OK], leader.now)
    assert leader.forward_replies() == ["ok", "ok", "timeout", "ok"]


# --- answering


def test_an_applied_batch_answers_only_its_own_writes_and_records_the_commit_latency(leader):
    first = leader.add()
    (batch,) = leader.send()
    second = leader.add()
    leader.send()
    leader.writes.applied(batch, [OK], leader.now + 2)
    assert outcomes(first, second) == ["ok", "waits"] and not leader.queued()
    assert leader.writes.commit_times.sum_s == pytest.approx(2)


@pytest.mark.parametrize("offset", [-1, 0, 1])
def test_a_proposed_write_is_requeued_when_an_entry_of_a_later_term_is_applied(leader, offset):
    asked = leader.add()
    (batch,) = leader.send()
    index = batch.first + offset
    leader.writes.applied(replace(batch, first=index, last=index, term=batch.term + 1), [OK], leader.now)
    assert not asked.done and leader.queued() == [asked]


def test_a_follower_accepts_only_the_reply_that_matches_its_forwarded_request(follower):
    asked = follower.add()
    (forward,) = follower.send()
    follower.receive_reply(replace(forward, ticket=forward.ticket + 1), OK)
    follower.receive_reply(replace(forward, dst=follower.third), OK)
    with pytest.raises(BadRequest):
        follower.receive_reply(forward, OK, OK)
    assert not asked.done
    follower.receive_reply(forward, OK)
    assert asked.body == {"ok": True, "leader": f"{follower.peer}:1"}


# --- leader changes and snapshots


def test_a_follower_forgets_its_leader_and_requeues_a_write_that_the_leader_returns_unapplied(follower):
    asked = follower.add()
    follower.receive_reply(*follower.send(), NOT_DONE)
    assert follower.raft.leader is None and follower.queued() == [asked]


@pytest.mark.parametrize("is_reelected", [False, True])
def test_a_write_returned_from_an_earlier_term_is_forwarded_to_the_current_leader(follower, is_reelected):
    (forward,) = follower.send(PUT)
    follower.raft.leader = current = follower.peer if is_reelected else follower.third
    if is_reelected:
        follower.writes.leader_changed(follower.now)
    follower.receive_reply(forward, NOT_DONE)
    assert [again.dst for again in follower.send()] == [current]


def test_after_a_leader_change_new_writes_wait_for_those_in_flight(member):
    member.add(timeout_s=0.01)
    member.send()
    member.writes.leader_changed(member.now)
    assert not member.send(PUT)
    member.writes.expire(member.now + 0.02)
    assert member.send()


def test_a_former_leader_returns_the_queued_writes_of_its_followers(leader):
    own = leader.add()
    leader.receive_forward(PUT)
    leader.writes.leader_changed(leader.now)
    assert leader.forward_replies() == [NOT_DONE] and leader.queued() == [own]


def test_a_former_leader_waits_one_election_timeout_for_the_proposed_writes_of_its_followers(leader):
    own = leader.add()
    leader.receive_forward(PUT)
    (batch,) = leader.send()
    leader.writes.leader_changed(leader.now)
    for timeouts, replies in [(0.9, []), (1.1, ["timeout"])]:
        leader.writes.expire(leader.now + timeouts * Timing().election_timeout_s)
        assert leader.forward_replies() == replies
    leader.writes.applied(batch, [OK, OK], leader.now + 1)
    assert outcomes(own) == ["ok"] and leader.forward_replies() == ["timeout"]


def test_a_former_leader_forgets_the_forwarded_writes_that_it_gave_up_on(leader):
    leader.receive_forward(PUT)
    leader.send()
    leader.writes.leader_changed(leader.now)
    leader.writes.expire(leader.now + 2 * Timing().election_timeout_s)
    assert leader.writes.idle


@pytest.mark.parametrize(
    ("has_leader", "timeouts", "outcome"), [(True, 0.9, "waits"), (True, 1.1, "timeout"), (False, 1.1, "waits")]
)
def test_a_follower_gives_up_on_the_old_leader_soon_after_it_knows_a_new_one(follower, has_leader, timeouts, outcome):
    asked = follower.add()
    follower.send()
    follower.raft.leader = follower.third if has_leader else None
    follower.replica.flush(follower.now + 1)
    follower.writes.expire(follower.now + 1 + timeouts * follower.state.reply_timeout_s)
    assert outcomes(asked) == [outcome]


def test_a_broken_connection_fails_only_the_writes_that_it_carried(follower):
    asked = follower.add()
    follower.send()
    follower.writes.disconnected(follower.third)
    assert not asked.done
    follower.writes.disconnected(follower.peer)
    assert outcomes(asked) == ["timeout"] and follower.writes.idle


def test_a_snapshot_leaves_the_outcome_of_proposed_writes_unknown(leader):
    asked = leader.add()
    leader.send()
    leader.writes.restored(StateMachine(MemoryTable()))
    assert outcomes(asked) == ["timeout"] and leader.writes.idle


def test_writes_are_classified_as_large_using_the_rows_of_a_newly_installed_snapshot(leader):
    assert leader.cluster.answer(leader.add({**PUT, "value": "x" * SMALL_ROWS * ROW_BYTES}))["ok"]
    leader.add({"op": "delete_range", "prefix": KEY})
    leader.writes.restored(StateMachine(MemoryTable()))
    leader.add({"op": "delete_range", "prefix": KEY})
    assert [write.is_large for write in leader.writes.queue.take_all()] == [True, False]


# --- deadlines


def test_no_write_is_sent_once_its_deadline_has_come(member):
    late = [member.add(timeout_s=0.25), member.add(begin_s=0.25)]
    assert not member.send(after_s=0.25)
    assert outcomes(*late) == ["overloaded"] * 2
    assert late[0].body.get("resend", False) is member.state.is_leader


def test_a_follower_keeps_its_writes_while_its_leader_is_silent(follower):
    asked = follower.add(timeout_s=2)
    assert not follower.send(after_s=1)
    follower.writes.expire(follower.now + 2)
    assert outcomes(asked) == ["no_leader"]


def test_a_queued_write_expires_at_the_earlier_of_its_deadlines(follower):
    follower.raft.forget_leader()
    asked = [follower.add(timeout_s=1), follower.add(begin_s=1), follower.add()]
    follower.writes.expire(follower.now + 1)
    assert outcomes(*asked) == ["no_leader", "no_leader", "waits"] and follower.queued() == asked[2:]


def test_each_write_in_flight_times_out_at_its_own_deadline(member):
    asked = [member.add(timeout_s=2, begin_s=1), member.add(timeout_s=1)]
    member.send()
    member.writes.expire(member.now + 1)
    assert outcomes(*asked) == ["waits", "timeout"]
    member.writes.expire(member.now + 2)
    assert outcomes(*asked) == ["timeout", "timeout"] and member.writes.idle


# --- full disks


@pytest.fixture
def full(leader):
    """A leader whose disk has space only for workers, and whose budget pays for one GRANT."""
    leader.state.free_space = FreeSpace.WORKERS
    leader.writes.worker_budget = WorkerBudget(int(1.5 * len(prepare(GRANT)[0]) / SPENT_SHARE))
    leader.writes.renew_budget(leader.now)
    return leader


def test_a_write_over_the_budget_waits_and_holds_back_those_behind_it(full):
    asked = [full.add(request) for request in (GRANT, DELETE, GRANT, {**DELETE, "key": KEY * 10}, PUT)]
    assert ops(full.send()) == [["lease_grant", "delete"]]
    assert outcomes(*asked) == ["waits"] * 4 + ["read_only"] and full.queued() == asked[2:4]
    assert full.cluster.answer(asked[2])["rev"] < full.cluster.answer(asked[3])["rev"]


def test_a_queue_worker_is_refused_only_if_the_disk_stays_full(full):
    full.state.free_space = FreeSpace.REMOVALS
    asked = full.add(GRANT)
    assert not full.send() and not asked.done
    assert ops(full.send(DELETE, after_s=2 * PATIENCE_S)) == [["delete"]]
    assert outcomes(asked) == ["read_only"]


@pytest.mark.parametrize("is_queued", [False, True], ids=["proposed", "queued"])
def test_the_budget_is_not_renewed_before_the_writes_are_saved(full, is_queued):
    checkpoints = full.cluster.checkpoints[full.name]
    checkpoints.holds_writes = is_queued
    batches = full.send(GRANT, GRANT)
    full.writes.renew_budget(full.now + 2 * DISK_REPORT_S)
    checkpoints.holds_writes = False
    assert ops(batches + full.send(after_s=2 * DISK_REPORT_S)) == [["lease_grant"]]


def test_a_write_that_stays_queued_is_charged_only_once(full):
    checkpoints = full.cluster.checkpoints[full.name]
    checkpoints.holds_writes = True
    assert not full.send(GRANT)
    checkpoints.holds_writes = False
    assert full.send()


def test_the_budget_does_not_apply_once_the_disk_has_space_again(full):
    full.state.free_space = FreeSpace.EVERYTHING
    assert ops(full.send(GRANT, GRANT, PUT)) == [["lease_grant", "lease_grant", "put"]]


def test_on_a_full_disk_a_failed_queue_item_keeps_its_error_but_not_its_traceback(full):
    request = {"op": "queue_give_back", "queue": KEY, "number": 1, "lease": 1, "error": KEY}
    (batch,) = full.send({**request, "traceback": "line 1"})
    entry, command = prepare(request)
    assert batch.commands == [command] and entry in batch.data


def test_a_write_waits_for_the_next_leader_while_a_leader_with_a_full_disk_hands_over(full):
    full.raft.transfer(full.peer, full.now)
    assert full.cluster.answer(full.add())["ok"]


@pytest.mark.parametrize("space", [FreeSpace.NOTHING, FreeSpace.REMOVALS])
def test_a_refusal_names_the_full_disks_and_suggests_deleting_only_if_that_works(leader, space):
    for name in (leader.third, leader.peer):
        leader.state.on_disk_report(DiskFull(name, leader.name, space, False), leader.now)
    message = leader.cluster.answer(leader.add())["message"]
    assert f"{leader.peer}, {leader.third}" in message
    assert ("delet" in message.lower()) is (space is FreeSpace.REMOVALS)
