"""A read's three steps, its turn among other reads, and its deadline."""

import math

import pytest

from ddb.config import Bounds
from ddb.errors import BadRequest, CorruptStore
from ddb.protocol.commands import prepare_read
from ddb.protocol.messages import Append, ReadRequest
from ddb.protocol.request_size import ROW_BYTES, SMALL_ROWS
from ddb.replica.reads import BUSY_S, GETS_PER_TIME_CHECK, LARGE_REPLY_BYTES, LEASES_LARGE, SLOW_S, TURN_S
from ddb.state.expiry import BEHIND
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tracing.observer import hook
from tests.support.replica_cluster import Asked
from tests.support.scripted_member import GET, KEY, PUT, ScriptedReplica

USER = 7
SMALL_GET = prepare_read(GET)
USERS_GET = ["as", USER, SMALL_GET, SMALL_GET]
SMALL_SCAN = prepare_read({"op": "scan", "prefix": KEY})
MEDIUM_GET = prepare_read({"op": "get", "key": "medium"})  # counts as two rows
MEDIUM_SCAN = prepare_read({"op": "scan", "prefix": "medium"})
LARGE_GET = prepare_read({"op": "get", "key": "large"})
WHOLE_TURN_S = 1.1 * TURN_S


class Connection:
    def __init__(self, pipelined=1):
        self.pending = [None] * pipelined


@pytest.fixture
def member():
    """A follower that has applied three puts, and is up to date."""
    member = ScriptedReplica().follow()
    large = "x" * max(SMALL_ROWS * ROW_BYTES, LARGE_REPLY_BYTES)
    member.append(PUT, {**PUT, "key": "medium", "value": "x" * ROW_BYTES})
    member.append({**PUT, "key": "large", "value": large})
    member.replica.machine.users.add(USER, "ann", "0" * 64, {KEY: "rw"})
    member.finish_saves()
    member.confirm()
    member.sent.clear()
    return member


def reader(member, connection=None, is_writable=True):
    asked = Asked(member.now + 60)
    asked.connection, asked.is_writable = connection, is_writable
    return asked


def read(member, command=SMALL_GET, **options):
    asked = reader(member, **options)
    member.replica.reads.linearizable(command, asked)
    return asked


def read_stale(member, command=SMALL_GET, max_lag_s=math.inf, **options):
    asked = reader(member, **options)
    member.replica.reads.stale(command, asked, member.now, max_lag_s)
    return asked


def answered(reads):
    return [asked.done for asked in reads]


def make_busy(member, command=SMALL_SCAN, read_s=2 * SLOW_S):
    member.read_s = read_s
    read_stale(member, command)
    member.read_s = 0.0
    member.looked_up.clear()


def is_overtaken(member, command, connection=None):
    """Whether `command` is answered after another client's small get that arrived later."""
    other = prepare_read({"op": "get", "key": "other"})
    reads = [read(member, command, connection=connection), read(member, other)]
    member.confirm()
    assert all(asked.body["ok"] for asked in reads)
    return member.looked_up[-1] != other


def waiting_for(member, what):
    """A read that has to wait for `what`."""
    if what == "its turn":
        make_busy(member)
    member.holds_reads = what == "expiry"
    asked = read(member, LARGE_GET, is_writable=False)
    if what == "the leader":
        member.flush()
    elif what != "the flush":
        member.confirm(member.applied + (what == "the log"))
    asked.is_writable, member.holds_reads = True, False
    assert not asked.done
    return asked


STAGES = ["the flush", "the leader", "the log", "expiry", "its turn"]


# --- the read index


def test_a_read_waits_until_its_read_index_is_applied(member):
    asked = read(member)
    assert not member.confirm(member.applied + 1)
    assert not asked.done
    member.append({**PUT, "value": "new"})
    assert (asked.body["value"], asked.body["leader"]) == ("new", "b:1")


@pytest.mark.parametrize(("reply_to", "expected"), [(0, [True, True, False]), (1, [True, True, True])])
def test_a_read_index_serves_only_the_reads_that_arrived_before_its_request(member, reply_to, expected):
    reads = [read(member), read(member)]
    member.flush()
    reads.append(read(member))
    member.flush()
    for _ in range(2):  # a duplicate changes nothing
        member.confirm(request=member.messages(ReadRequest)[reply_to])
        assert answered(reads) == expected
    assert len(member.messages(ReadRequest)) == 2


def test_a_follower_asks_for_a_read_index_regularly_and_repeats_an_unanswered_request(member):
    counts = []
    for _ in range(5):
        member.append()
        member.tick(0.6 * member.state.reply_timeout_s)
        counts.append(len(member.messages(ReadRequest)))
    assert counts == [0, 1, 1, 2, 2]
    assert len(set(member.messages(ReadRequest))) == 1


def test_a_new_connection_makes_a_follower_repeat_its_newest_request(member):
    reads = [waiting_for(member, "the leader") for _ in range(2)]
    member.sent.clear()
    member.replica.connected("b")
    member.tick()
    member.confirm()
    assert all(answered(reads))


def test_a_follower_immediately_requests_a_read_index_from_a_new_leader_and_retries_pending_reads(member):
    member.follow("c")
    assert [request.dst for request in member.messages(ReadRequest)] == ["c"]
    asked = waiting_for(member, "the leader")
    member.follow("b")
    member.confirm()
    assert asked.body["leader"] == "b:1" and len(member.looked_up) == 1


def test_the_metrics_show_how_long_clients_waited_for_a_read_index(member):
    waiting_for(member, "the leader")
    member.work(0.25)
    member.confirm()
    times = member.replica.reads.confirm_times
    assert (sum(times.counts), times.sum_s) == (1, 0.25)


def test_a_lagging_member_drops_some_read_indexes_but_still_answers_every_read(member, monkeypatch):
    monkeypatch.setattr("ddb.replica.reads.CONFIRMED_MAX", 4)
    asked = read(member)
    for ahead in range(1, 6):
        member.append()
        member.tick(1.1 * member.state.reply_timeout_s)
        member.confirm(member.applied + ahead)
    lags = set()
    for _ in range(5):
        member.append(PUT)
        lags.add(read_stale(member).body["lag"])
    assert asked.body["ok"] and len(lags) == 3


def test_a_read_callback_runs_once_the_member_is_up_to_date(member):
    def refuse():
        raise BadRequest("no")

    member.holds_reads = True  # these callers read no key, so expiry doesn't delay them
    readers = replied, refused, taken_over = [reader(member) for _ in range(3)]
    for asked, then in zip(readers, [lambda: b'{"rev":%d}' % member.applied, refuse, lambda: None]):
        member.replica.reads.confirm(asked, then)
    member.confirm(4)
    member.append(PUT)
    assert (replied.body, refused.body["error"], taken_over.body) == ({"rev": 4}, "bad_request", None)


# --- refusals


def test_reads_over_the_queue_limit_are_refused_and_large_reads_count_towards_it():
    member = ScriptedReplica(bounds=Bounds(reads_waiting_max=3)).follow()
    member.replica.reads.confirm(reader(member, is_writable=False), lambda: b"{}", LEASES_LARGE)
    member.confirm()
    reads = [read(member) for _ in range(3)]
    member.confirm()
    assert [asked.body.get("error") for asked in reads] == [None, None, "overloaded"]
    assert len(member.looked_up) == 2


@pytest.mark.parametrize(
    ("user", "command", "error"),
    [(USER, SMALL_GET, None), (USER, MEDIUM_GET, "forbidden"), (USER + 1, SMALL_GET, "unauthorized")],
)
def test_a_user_reads_only_with_the_right_to_do_so(member, user, command, error):
    assert read_stale(member, ["as", user, command, command]).body.get("error") == error


def test_after_a_read_finds_a_damaged_row_all_reads_fail_immediately(member):
    def damaged(key):
        raise CorruptStore("damaged")

    make_busy(member)
    undo = hook(member.replica.machine.table, "row", before=damaged)
    assert read_stale(member).body["error"] == "no_leader"
    undo()
    assert member.state.corrupt
    assert read_stale(member, LARGE_GET).body["error"] == "no_leader"


# --- stale reads


def test_a_stale_read_reports_its_lag_since_the_last_confirmed_read_index_request():
    member = ScriptedReplica().follow()
    assert read_stale(member).body["lag"] is None
    member.work(0.25)
    member.confirm()
    member.work(0.25)
    assert read_stale(member, max_lag_s=0.5).body["lag"] == 0.5
    assert read_stale(member, max_lag_s=0.4).body["error"] == "no_leader"


def test_only_a_linearizable_read_waits_for_expiry(member):
    member.holds_reads = True
    asked = read(member)
    member.confirm()
    assert not member.tick()
    assert read_stale(member).done and not asked.done
    member.holds_reads = False
    member.flush()
    assert not asked.done, "trying again in every turn would slow down the expiry"
    assert not member.tick()
    assert asked.body["leader"] == "b:1" and member.replica.idle


def test_a_queued_large_stale_read_checks_its_lag_limit_when_it_is_served(member):
    make_busy(member)
    patient, strict = read_stale(member, LARGE_GET), read_stale(member, LARGE_GET, max_lag_s=1)
    member.work(2)
    member.flush()
    assert patient.body["lag"] >= 2 and strict.body["error"] == "no_leader"


# --- turns


@pytest.mark.parametrize(
    ("command", "per_turn"), [(SMALL_GET, GETS_PER_TIME_CHECK), (USERS_GET, GETS_PER_TIME_CHECK), (SMALL_SCAN, 1)]
)
def test_reads_that_outlast_a_turn_continue_in_the_next_one(member, command, per_turn):
    member.read_s = WHOLE_TURN_S
    reads = [read(member, command) for _ in range(per_turn + 2)]
    assert member.confirm()
    assert answered(reads) == [True] * per_turn + [False] * 2
    member.read_s = 0.0
    assert not member.flush()
    assert all(answered(reads)) and len(member.looked_up) == len(reads)


def test_a_single_get_with_a_large_reply_can_use_up_the_time_slice(member):
    member.read_s = WHOLE_TURN_S
    reads = [read(member, LARGE_GET), read(member)]
    assert member.confirm()
    assert answered(reads) == [True, False]


@pytest.mark.parametrize(
    ("is_busy", "pipelined", "command", "expected"),
    [
        (False, 1, LARGE_GET, False),
        (False, SMALL_ROWS, MEDIUM_SCAN, False),
        (False, SMALL_ROWS + 1, MEDIUM_SCAN, True),
        (False, SMALL_ROWS + 1, MEDIUM_GET, False),
        (True, 0, LARGE_GET, True),
        (True, SMALL_ROWS // 2, MEDIUM_GET, False),
        (True, SMALL_ROWS // 2 + 1, MEDIUM_GET, True),
        (True, SMALL_ROWS + 1, SMALL_GET, False),
    ],
)
def test_a_read_in_an_expensive_pipeline_is_overtaken_by_small_reads(member, is_busy, pipelined, command, expected):
    if is_busy:
        make_busy(member)
    assert is_overtaken(member, command, Connection(pipelined)) is expected


@pytest.mark.parametrize(
    ("command", "read_s", "later_s", "expected"),
    [
        (SMALL_SCAN, 2 * SLOW_S, BUSY_S / 2, True),
        (LARGE_GET, 2 * SLOW_S, BUSY_S / 2, True),
        (SMALL_SCAN, 2 * SLOW_S, 2 * BUSY_S, False),
        (SMALL_SCAN, SLOW_S / 2, BUSY_S / 2, False),
    ],
)
def test_large_reads_are_deprioritized_only_for_a_short_time_after_a_slow_read(
    member, command, read_s, later_s, expected
):
    make_busy(member, command, read_s)
    member.tick(later_s)
    assert is_overtaken(member, LARGE_GET) is expected


def test_a_get_stays_behind_a_large_read_of_its_own_connection(member):
    connection = Connection(SMALL_ROWS + 1)
    scan = read(member, MEDIUM_SCAN, connection=connection, is_writable=False)
    member.confirm()
    assert not member.tick(2 * BUSY_S)
    read(member, connection=connection)
    member.confirm()
    scan.is_writable = True
    member.flush()
    assert member.looked_up == [MEDIUM_SCAN, SMALL_GET] and scan.body["leader"] == "b:1"


def test_each_loop_iteration_answers_as_many_large_reads_as_fit_in_its_time_slice(member):
    make_busy(member)
    member.read_s = 0.6 * TURN_S
    connection = Connection()
    reads = [read(member, LARGE_GET, connection=connection) for _ in range(3)]
    assert member.confirm()
    assert answered(reads) == [True, True, False]
    assert not member.flush()
    assert all(answered(reads))


def test_large_reads_are_rate_limited_while_small_reads_are_waiting(member):
    make_busy(member)
    member.read_s = WHOLE_TURN_S
    reads = [read_stale(member, LARGE_GET) for _ in range(3)]
    counts = []
    for _ in range(3):
        assert member.replica.reads.answer_large(others_wait=True)
        counts.append(sum(answered(reads)))
        member.work(0.6 * BUSY_S)
    assert counts == [1, 1, 2]


def test_replies_to_the_leader_do_not_wait_for_large_reads(member):
    waiting_for(member, "its turn")
    member.append()
    assert member.pushed == member.sent


# --- slow clients, snapshots and deadlines


def test_a_client_that_stops_reading_gets_only_a_few_replies_and_does_not_delay_others(member, monkeypatch):
    monkeypatch.setattr("ddb.replica.reads.BYTES_BEFORE_BACKPRESSURE", 1.5 * ROW_BYTES)
    reads = [read(member, MEDIUM_GET, is_writable=False) for _ in range(3)] + [read(member)]
    member.confirm()
    assert answered(reads) == [True, True, False, True]
    assert not member.tick() and not reads[2].done
    reads[2].is_writable = True
    member.tick()
    assert reads[2].body["ok"]


def test_deferred_reads_that_outlast_a_turn_continue_in_the_next_one(member):
    member.holds_reads = True
    reads = [read(member) for _ in range(3)]
    member.confirm()
    member.holds_reads, member.read_s = False, 0.6 * TURN_S
    assert member.tick()
    assert answered(reads) == [True, True, False]
    assert not member.flush()
    assert all(answered(reads)) and len(member.looked_up) == 3


@pytest.mark.parametrize("what", ["expiry", "its turn"])
def test_a_read_that_has_already_failed_is_not_looked_up(member, what):
    waiting_for(member, what).fail(BadRequest("the client has left"))
    member.replica.reads.tick(member.now)
    member.flush()
    assert member.replica.idle and not member.looked_up


@pytest.mark.parametrize("what", ["expiry", "its turn"])
def test_a_confirmed_read_never_sees_an_older_snapshot_that_was_installed_meanwhile(member, what):
    asked = waiting_for(member, what)
    member.replica.restored(StateMachine(MemoryTable()))
    member.tick()
    member.confirm(3)
    assert not asked.done
    member.raft.reapply(0)
    member.flush()
    member.flush()
    assert asked.body["found"]


def test_a_queued_stale_read_served_from_a_new_snapshot_reports_an_unknown_lag(member):
    make_busy(member)
    asked = read_stale(member, LARGE_GET)
    member.replica.restored(StateMachine(MemoryTable(), 1))
    member.flush()
    assert (asked.body["found"], asked.body["lag"]) == (False, None)


@pytest.mark.parametrize("what", STAGES)
def test_a_member_is_not_idle_while_a_read_waits(member, what):
    asked = waiting_for(member, what)
    assert not member.replica.idle
    assert member.replica.reads.in_flight() == ([asked] if what in ("the leader", "the log") else [])


@pytest.mark.parametrize(("has_leader", "slow_apply_s"), [(True, 0.2), (True, 0), (False, 0.2)])
@pytest.mark.parametrize("what", STAGES)
def test_a_read_fails_at_its_deadline_wherever_it_waits(member, what, has_leader, slow_apply_s):
    asked = waiting_for(member, what)
    member.replica.reads.expire(asked.reply_by - 1)
    assert not asked.done
    if has_leader:
        member.replica.step(Append("b", "a", 1, 0, 0, 0, 0), asked.reply_by)
    member.state.slow_apply_s = slow_apply_s
    member.replica.reads.expire(asked.reply_by)
    is_load = (has_leader and slow_apply_s) or what in ("expiry", "its turn")
    assert asked.body["error"] == ("overloaded" if is_load else "no_leader")
    assert (asked.body["message"] == BEHIND) is (what == "expiry")
    assert member.replica.idle


def test_a_confirmed_read_that_waits_behind_others_reports_overload(member):
    member.read_s = WHOLE_TURN_S
    _, asked = read(member, SMALL_SCAN), read(member)
    member.confirm()
    member.replica.reads.expire(asked.reply_by)
    assert asked.body["error"] == "overloaded"


def test_a_large_stale_read_times_out_only_if_its_client_is_not_reading_replies(member):
    make_busy(member)
    reads = reading, stuck = read_stale(member, LARGE_GET), read_stale(member, LARGE_GET, is_writable=False)
    member.replica.reads.expire(stuck.reply_by - 1)
    assert not any(answered(reads))
    member.replica.reads.expire(stuck.reply_by)
    member.flush()
    assert reading.body["ok"] and stuck.body["error"] == "overloaded"
