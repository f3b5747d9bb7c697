"""The bugs that the workload must find, each with its invariant and a seed."""

from tests.mutants.planting import mutant
from tests.tools.sim.programs.mixed import holds, keys, queues

UNDO = "ddb.tools.cli.keys.undo:"
PLAN = "ddb.tools.cli.keys.undo_plan:"
IN_USE = "ddb.tools.cli.import_export.keys_in_use:KeysInUse."

PLANTED = [
    (mutant(
        "lock-deleted-unnoticed", "the holder of a lock renews its lease, and never looks for its key",
        "ddb.client.aio.locks.holds:Holdable._record_hold", "{hold.key: hold.token}", "{}",
    ), holds.LEARNS, 12),
    (mutant(
        "claim-deleted-unnoticed", "a worker renews its lease, and never looks for its claim",
        "ddb.client.aio.queues.queue_claim:ClaimLease.hold", "self._stands_for =", "_ =",
    ), holds.LEARNS, 3),
    (mutant(
        "undo-revives-item", "an undo takes the completion of an item for a deletion",
        PLAN + "completions", "return found", "return {}",
    ), queues.ONCE, 2),
    (mutant(
        "undo-deletes-result", "an undo leaves an item completed, but deletes its results",
        PLAN + "_why_it_stays", 'is_held(change["key"])', 'not _owner_of(change["key"])',
    ), queues.WHOLE, 4),
    (mutant(
        "undo-takes-leased-key", "an undo deletes a key that a live lease has created",
        UNDO + "_read_plan", "if one.key in leased:", "if False:",
    ), keys.KEEPS_KEY, 0),
    (mutant(
        "undo-keeps-mistake", "an undo leaves the mistaken value if the time of the old one is over",
        PLAN + "Reversal.check_time", "self.old = None", "self.reason = EXPIRED",
    ), keys.UNDONE, 12),
    (mutant(
        "undo-after-restart", "an undo gives a key the time again for which the expiry clock has stood still",
        "ddb.state.history:History._with_previous", "not self.leads_in(term)", "False",
    ), keys.NO_LONGER, 12),
    (mutant(
        "import-takes-leased-key", "an import overwrites a key, and so takes it from its lease",
        IN_USE + "sort_out", "if key in self._leased:", "if False:",
    ), keys.KEEPS_KEY, 4),
]  # fmt: skip
