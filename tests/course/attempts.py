"""Plausible but wrong attempts at the rules that students discover, as changes to each rule's obvious version."""

VOTE = 'may_vote = request["term"] == self.term'
LONGER = 'request["length"] >= len(self.log)'
LAST_TERM = "self.term_before(len(self.log))"
STORE = "self.store(start, entries)"
COMMIT = "if length > self.committed:"
FLUSH = "self.file.flush()"
READ = 'return self.read(request["key"])'
NO_VALUE = 'failure("no_leader", "")'
LEASE = "self.commit()\n                    self.confirmed_at = time.monotonic()"

# fmt: off
ATTEMPTS = {
    "two-winners": {
        "denies the same candidate": [(VOTE, f"{VOTE} and self.vote is None")],
        "votes only once ever": [(VOTE, f'{VOTE} and vars(self).setdefault("chosen", request["candidate"]) == request["candidate"]')],
        "votes unless it knows a leader": [(VOTE, f"{VOTE} and self.leader is None")],
        "prefers the higher name": [(VOTE, f'{VOTE} and (self.vote or "") <= request["candidate"]')],
        "waits between votes": [(VOTE, f"{VOTE} and (self.vote is None or time.monotonic() - self.heard_at > 0.5)")],
        "misspells the vote": [(VOTE, f"{VOTE} and (self.vote is None or self.voted == request['candidate'])")],
    },
    "wrong-winner": {
        "compares only the last terms": [(LONGER, f'request["last_term"] >= {LAST_TERM}')],
        "wants both to be no less": [(LONGER, f'{LONGER} and request["last_term"] >= {LAST_TERM}')],
        "wants either to be no less": [(LONGER, f'({LONGER} or request["last_term"] >= {LAST_TERM})')],
        "compares the lengths first": [(LONGER, f'(request["length"], request["last_term"]) >= (len(self.log), {LAST_TERM})')],
        "wants equal lengths": [(LONGER, 'request["length"] == len(self.log)')],
    },
    "late-message": {
        "ignores heartbeats": [(STORE, f"entries and {STORE}")],
        "stores only what makes the log longer": [(STORE, f"start + len(entries) > len(self.log) and {STORE}")],
        "never truncates": [(STORE, "self.store(len(self.log), entries[len(self.log) - start :])")],
        "keeps the tail": [(STORE, "self.store(start, entries + self.log[start + len(entries) :])")],
    },
    "undone-commit": {
        "waits for all nodes": [("])[len(NAMES) // 2]", "])[0]")],
        "tests the last entry of the log": [(COMMIT, f"if length > self.committed and {LAST_TERM} == self.term:")],
        "never commits an old entry": [(COMMIT, "if length > self.committed and self.term_before(self.committed + 1) == self.term:")],
        "allows the term before": [(COMMIT, "if length > self.committed and self.term_before(length) >= self.term - 2:")],
    },
    "power-cut": {
        "syncs before the flush": [(FLUSH, f"os.fsync(self.file.fileno())\n            {FLUSH}")],
        "sleeps": [(FLUSH, f"{FLUSH}\n            time.sleep(0.01)")],
        "syncs only a vote": [(FLUSH, f'{FLUSH}\n            record.get("vote") and os.fsync(self.file.fileno())')],
    },
    "old-answer": {
        "trusts a recent reply": [("self.commit()\n", f"{LEASE}\n"), (READ, f"{READ} if time.monotonic() - self.confirmed_at < 1 else {NO_VALUE}")],
        "waits for a heartbeat": [(READ, f"time.sleep(HEARTBEAT_S)\n                {READ} if self.leader == self.name else {NO_VALUE}")],
        "accepts any reply": [(READ, f'{READ} if any(self.ask(one, {{"op": "status"}}) for one in self.others) else {NO_VALUE}')],
    },
}
# fmt: on
