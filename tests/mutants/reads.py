"""Bugs of linearizable reads (ReadIndex, dissertation §6.4), and of the listing cache."""

from __future__ import annotations

from tests.mutants.planting import Mutant, mutant

LEAD = "ddb.replication:Leadership."
MEMBER = "ddb.replica.reads:Reads."
CACHE = "ddb.state.listing_cache:"
COMPARED = "state/test_listing_cache.py::test_cached_listings_equal_uncached_ones_whatever_happens"
INDEX = "ddb.read_index:ReadIndex."

READS: list[Mutant] = [
    mutant(
        "follower serves linearizable reads itself",
        "a follower answers from its own state without asking the leader",
        MEMBER + "ask_leader",
        "self._request_id += 1",
        "if not self._state.is_leader:\n        reads, self.waiting = self.waiting, []\n        for read in reads:\n"
        "            self._answer(*read, b'')\n        return\n    self._request_id += 1",
        claim="replica/test_replica.py::test_a_write_at_any_member_is_done_once_and_seen_at_every_member",
    ),
    mutant(
        "leader serves reads from its own state",
        "a member that believes to lead answers from its own state, and asks nobody",
        MEMBER + "ask_leader",
        "self._request_id += 1",
        "if self._state.is_leader:\n        reads, self.waiting = self.waiting, []\n        for read in reads:\n"
        "            self._answer(*read, b'')\n        return\n    self._request_id += 1",
        claim="replica/test_replica.py::test_a_stale_leader_answers_neither_a_write_nor_a_read",
    ),
    mutant(
        "reads before the leader has committed in its own term",
        "a new leader takes its commit index for the cluster's",
        LEAD + "_start_read_round",
        " or not self.has_committed:",
        ":",
        claim="scripts/noop.txt",
    ),
    mutant(
        "reads without confirming leadership",
        "a leader that was replaced still answers",
        LEAD + "_finish_read_round",
        " or not self.is_majority(lambda _, progress: progress.round >= reads.round)",
        "",
        LEAD + "_start_read_round",
        "if len(self._raft.config.voters) == 1:",
        "if True:",
        claim="test_raft_dissertation.py::test_a_deposed_leader_neither_commits_old_entries_nor_serves_stale_reads",
    ),
    mutant(
        "an earlier echo confirms a later read",
        "an answer to the round before counts for this one",
        LEAD + "_finish_read_round",
        "progress.round >= reads.round",
        "progress.round >= reads.round - 1",
        claim="scripts/read_round.txt",
    ),
    mutant(
        "any answer confirms a read",
        "an echo of whatever round shows that the leader is followed",
        LEAD + "_finish_read_round",
        "progress.round >= reads.round",
        "progress.heard_at > 0",
        claim="scripts/read_round.txt",
    ),
    mutant(
        "a read joins the round that is under way",
        "a read that came later is confirmed by what was asked before",
        INDEX + "ask",
        "self.waiting.append((member, request_id))",
        "(self.confirming or self.waiting).append((member, request_id))",
        claim="scripts/read_round.txt",
    ),
    mutant(
        "a read does not wait until its index is applied",
        "a member that lags answers a confirmed read from its old state",
        MEMBER + "answer",
        "while confirmed and confirmed[0].index <= applied:",
        "while confirmed:",
    ),
    mutant(
        "a learner confirms a read",
        "learners count when the leader asks whether it is still followed",
        LEAD + "is_majority",
        "voters = self._raft.config.voters",
        "voters = tuple(m.id for m in self._raft.config.members)",
        claim="scripts/learner.txt",
    ),
    mutant(
        "a half confirms a read",
        "half of an even cluster is taken for a majority, as by a leader that the other half has replaced",
        LEAD + "is_majority",
        "return 2 * agreed > len(voters)",
        "return 2 * agreed >= len(voters)",
        claim="scripts/learner.txt",
    ),
    mutant(
        "a stale state is not said to be wrong",
        "a member whose digest differs goes on serving",
        "ddb.replica.digests:Digests.is_wrong",
        "return majority_agrees and",
        "return False and",
        claim="replica/test_replica.py::test_a_follower_with_a_mismatched_digest_stops_serving_reads_and_cannot_campaign",
    ),
    mutant(
        "a deletion leaves its cached run",
        "only a put invalidates, so listings still show a deleted key",
        "ddb.store:Store.put",
        "if self.listings.by_form:",
        "if self.listings.by_form and row:",
        claim=COMPARED,
    ),
    mutant(
        "a new key leaves its cached run",
        "only a key that the run has invalidates it, so listings miss a new key",
        CACHE + "ListingCache.invalidate",
        "if run := runs.covering(key):",
        "if (run := runs.covering(key)) and key in run.keys:",
        claim=COMPARED,
    ),
    mutant(
        "a snapshot leaves the cached runs",
        "listings show the data from before a snapshot was installed",
        "ddb.store:Store._load",
        "self.listings.clear()",
        "pass",
        claim=COMPARED,
    ),
    mutant(
        "a ttl is cached",
        "listings show the time that a key had left when it was first listed",
        CACHE + "_keep",
        "if page.with_ttl.isdisjoint(some):",
        "if True:",
        claim=COMPARED,
    ),
]
