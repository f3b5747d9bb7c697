"""Faults that the client had in 5.1.0 or on the way from there, each as a patch that puts it back.

The simulator finds each within the first 1,000 seeds, of which 100 run its workload. `seed` is one that finds it, by
the `invariant`. A change to the client or to the workloads may move that. To search again, begin with its last digit:

    python -m tests.tools.sim.programs --plant NAME --seed DIGIT --step 10 --seeds 100
"""

from __future__ import annotations

from typing import NamedTuple

from tests.mutants.planting import Mutant, mutant
from tests.tools.sim.programs import expiry, frozen, jobs, keys, overdue, program, recipes, twins, views
from tests.tools.sim.programs.mixed import planted as mixed
from tests.tools.sim.programs.queues import planted as queues
from tests.tools.sim.programs.queues import workers

SEEDS = 1000
TRANSPORT = "ddb.client.transport."
CORE = "ddb.client.aio.core:Core."
LOCKS = "ddb.client.aio.locks.locks:"


class FixedBug(NamedTuple):
    bug: Mutant
    invariant: str
    seed: int
    workload: str | None = None  # one of `run.BY_NAME`


def _fixed(name: str, seed: int, invariant: str, wrong: str, *texts: str) -> tuple[str, FixedBug]:
    return name, FixedBug(mutant(name, wrong, *texts), invariant, seed)


FIXED_BUGS = dict(
    [
        _fixed(
            "no-deadline", 10, keys.IN_ORDER,
            "a write has no deadline, so one that was given up arrives later",
            "ddb.client.transport.handshake:Handshake.with_deadline", "if expiry is None or self._clock_ms is None:", "if True:",
        ),
        _fixed(
            "ends-early", 240, keys.IN_ORDER,
            "a call ends while its unanswered attempt can still begin",
            TRANSPORT + "abandoned_writes:outwait", "if call.now() < at <= unless_after:", "if False:",
        ),
        _fixed(
            "write-after-cancel", 390, keys.IN_ORDER,
            "the next write does not wait for a cancelled one",
            TRANSPORT + "abandoned_writes:leaving_nothing_behind", "if first.cluster.interrupted:", "if False:",
        ),
        _fixed(
            "close-after-cancel", 250, keys.IN_ORDER,
            "`close` does not wait for a cancelled write",
            "ddb.client.transport.aio_connections:Connections.close",
            "await self._drive(outwait_interrupted(self.cluster, time.monotonic))", "pass",
        ),
        _fixed(
            "read-overtakes", 0, keys.SETTLED,
            "a read does not wait for a write whose client has given up",
            "ddb.replica.in_doubt:PendingKeys.affect", 'if read[OP] == "at":', "if True:",
        ),
        _fixed(
            "pipeline-order", 411, keys.SEEN,
            "the writes of a pipeline don't name the one before, so a repeated one overtakes",
            TRANSPORT + "attempts:_encoded", "if before is not None:", "if False:",
        ),
        _fixed(
            "pipeline-read", 281, program.SUCCEEDS,
            "writes that a node has refused are not sent again if a read behind them was answered",
            TRANSPORT + "pipelines:_settle", "if to_resend and call.is_query and call.is_harmless:", "if False:",
        ),
        _fixed(
            "overloaded-after-pause", 411, program.SUCCEEDS,
            "a write that a paused node refuses as too old raises Overloaded",
            TRANSPORT + "failover:Call.note_failure",
            "elif not error.retry:", 'elif not error.retry or "resend" in error.fields:',
        ),
        _fixed(
            "sessions-one-by-one", 301, program.SUCCEEDS,
            "a long pipeline opens each session in a round trip of its own",
            "ddb.client.aio.sessions.session_pool:SessionPool._open", "more = [OPEN] * (", "more = [] * (",
        ),
        _fixed(
            "fixed-limits", 230, program.SUCCEEDS,
            "the first question to a node has one second, however far that is, so a far client never writes",
            TRANSPORT + "probes:_ask",
            "silence_s, call.deadline_at,", "silence_s, min(call.now() + 1.0, call.deadline_at),",
        ),
        _fixed(
            "shared-line", 60, keys.SENT_ONCE,
            "large writes that share a thin line all come too late, and are sent again",
            "ddb.client.transport.deadlines:Pace.expiry", "BURST * sharing", "0",
        ),
        _fixed(
            "hidden-cause", 330, program.CAUSE,
            "the refusal of a last attempt that came too late hides that there is no leader",
            TRANSPORT + "final_error:clearer", 'if earlier is not None and "resend" in latest.fields:', "if False:",
            "ddb.service.handlers:NodeService._limit_time", "if self._state.out_of_touch_s(sent_at):", "if False:",
            TRANSPORT + "final_error:final_error", '("late", "resend")', '("late",)',
        ),
        _fixed(
            "wait-limits-requests", 94, program.SUCCEEDS,
            "with `wait_s=0`, a request has one second, whatever `timeout_s` is",
            LOCKS + "Semaphore._stand_in_line", "(request, self._db.timeout_s)", "(request, 1.0)",
        ),
        _fixed(
            "free-lock-false", 54, recipes.FREE,
            "`acquire` returns False if its leases run out, as if another program held the lock",
            LOCKS + "Semaphore._acquire", "raise LockLost(", "return False\n        raise LockLost(",
        ),
        _fixed(
            "short-close", 264, recipes.RELEASED,
            "`close` gives up on a slow cluster after two seconds, and leaves its locks to expire",
            "ddb.client.aio.leases:end_all",
            "send_last(db._connections, requests, len(extra))", "db._connections.call_many(requests, 2.0, len(extra))",
        ),
        _fixed(
            "barrier-stays", 127, recipes.NOTHING_LEFT,
            "a barrier without `ttl_s` stays held if `hold` fails",
            "ddb.client.aio.locks.barriers:Barrier._hold_for_ever", "if is_sent and not is_held else", "if False else",
        ),
        _fixed(
            "close-loses-item", 48, recipes.ONCE,
            "`close` does not wait until the item of a failed `get` is put back",
            CORE + "close", "await finish_undos(self._connections, pending(self._cluster))", "pass",
        ),
        _fixed(
            "one-try-to-put-back", 48, recipes.ONCE,
            "the item of a failed `get` gets one try, with the timeout that has just been too short",
            CORE + "_undo", "while undo.is_pending and left_s():", "while False:",
            CORE + "_undo", 'undo.give_up("The cleanup request timed out.")', "undo.answered(requests[-1], {})",
            "ddb.client.aio.cleanup:try_undo", "max(undo.timeout_s, UNDO_MIN_S)", "undo.timeout_s",
        ),
        _fixed(
            "lost-claim", 49, recipes.NOT_LOST,
            "a worker that has waited begins its block with a lease that is lost",
            "ddb.client.aio.queues.queue_attempt:Attempt._check", "if lease.lost:", "if False:",
        ),
        _fixed(
            "waiter-gives-up", 119, recipes.OUTLASTS,
            "a waiter raises in an outage that is longer than its `timeout_s`",
            "ddb.client.aio.recipe:outlast_outage", "while deadline.wait_s:", "while False:",
        ),
        _fixed(
            "dropped-client", 209, recipes.DROPPED,
            "a client that is garbage-collected stops renewing its lock, and says nothing",
            "ddb.client.aio.leases:Lease.keep", 'name = f"ddb-lease-{self.id}"',
            'name, forgettable = "", weakref.ref(self)\n'
            "            async def keep(background):\n"
            "                while lease := forgettable():\n"
            "                    pause_s = await lease._renew(background)\n"
            "                    del lease\n"
            "                    if pause_s is None:\n"
            "                        return\n"
            "                    await background.sleep(pause_s)",
            "ddb.client.aio.leases:Lease.keep", "Background(self._keep, name)", "Background(keep, name)",
        ),
    ]
)  # fmt: skip

# The workloads that run by name list the bugs that they must find, each with its invariant and a seed.
FIXED_BUGS |= {
    bug.name: FixedBug(bug, invariant, seed, workload)
    for workload, module in {
        "expiry": expiry,
        "overdue": overdue,
        "views": views,
        "jobs": jobs,
        "queues": queues,
        "workers": workers,
        "mixed": mixed,
        "twins": twins,
        "frozen": frozen,
    }.items()
    for bug, invariant, seed in module.PLANTED
}
