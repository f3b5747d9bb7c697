"""The bugs that the workload must find, each with its invariant and a seed."""

from tests.mutants.planting import mutant
from tests.tools.sim.programs.queues import model, workload

QUEUES = "ddb.state.queues:Queues."
ATTEMPT = "ddb.client.aio.queues.queue_attempt:Attempt."

PLANTED = [
    (mutant(
        "numbers-start-over", "a queue forgets its numbers when its keys are deleted",
        "ddb.state.queue_numbers:Numbers.last", "return max(floor, int(remembered))", "pass",
    ), model.NUMBERED, 4),
    (mutant(
        "urgent-item-waits", "an item that becomes free goes behind the candidates that are known",
        "ddb.state.queue_fronts:Fronts.offer", "heappush(front.places, item.place)", "front.places.append(item.place)",
    ), model.IN_ORDER, 0),
    (mutant(
        "one-attempt-more", "an item fails only when it has exceeded `attempts_max`",
        QUEUES + "_after_failure", "info.is_used_up", "0 < info.attempts_max < info.attempts",
    ), model.ATTEMPTS, 4),
    (mutant(
        "death-is-no-failure", "the item of a killed worker is free again, whatever its attempts",
        QUEUES + "after_lease", "return writes", "return []", QUEUES + "_end_claim", "info.is_used_up", "False",
    ), model.ATTEMPTS, 7),
    (mutant(
        "deleted-claim-is-no-failure", "an item waits again when the claim of its last attempt is deleted",
        QUEUES + "_end_claim", "info.is_used_up", "False",
    ), model.ATTEMPTS, 50),
    (mutant(
        "backoff-from-old-reading", "the backoff after a killed worker counts from the last logged reading",
        QUEUES + "needs_clock", "leases] if is_running:", "leases] if False:",
    ), model.NEVER_EARLY, 6),
    (mutant(
        "backoff-stays", "a backoff does not double",
        QUEUES + "_after_failure", " << doublings", "",
    ), model.NEVER_EARLY, 42),
    (mutant(
        "clear-takes-running", "`clear` also removes the items that workers have",
        QUEUES + "queue_clear", " if self._table.row(item.within(CLAIM)) is None", "",
    ), model.KEPT, 14),
    (mutant(
        "retry-keeps-attempts", "`retry` does not give an item its attempts back",
        QUEUES + "queue_retry", "Info()", "self._info(item)",
    ), model.ATTEMPTS, 0),
    (mutant(
        "enqueue-after-completion", "the last write of a block follows its completion in a request of its own",
        ATTEMPT + "_complete", "queue.completion(claim.number, lease.id, writes)",
        "requests.txn((), writes[-1:], ()); await self._db.call(queue.completion(claim.number, lease.id, writes[:-1]))",
    ), workload.ATOMIC, 0),
    (mutant(
        "dead-worker-called", "a node calls only one idle worker for an item, even if that one never comes",
        "ddb.service.idle_workers:IdleWorkers.turn", "now >= line.called_at + PATIENCE_S", "False",
    ), workload.REACHES, 2),
]  # fmt: skip
