"""Correct designs that differ from the sample solutions."""

READ_INDEX = [
    ('return self.read(request["key"])', "return self.write(request)"),
    (
        "        self.data = {}\n",
        """        self.data = {}
        self.reads = 0  # that have begun here
        self.confirmed = {}  # by node: the reads that had begun before the last request that it answered
""",
    ),
    (
        "            return self.propose(request)\n",
        """            return self.lead_read(request["key"]) if request["op"] == "get" else self.propose(request)

    def lead_read(self, key):
        self.reads += 1
        number, term = self.reads, self.term
        self.confirmed[self.name] = number
        self.changed.notify_all()

        def is_confirmed():
            count = sum(self.confirmed.get(name, 0) >= number for name in self.members)
            return count >= self.majority() and self.term == term == self.term_before(self.committed)

        if not self.changed.wait_for(is_confirmed, WRITE_TIMEOUT_S):
            return failure("timeout", "No majority has confirmed this leader.")
        return {"ok": True, "found": key in self.data, "key": key, "value": self.data.get(key)}
""",
    ),
    ("start = self.next[other]", "start, reads = self.next[other], self.reads"),
    ('if reply["matches"]:', 'self.confirmed[other] = reads\n                if reply["matches"]:'),
    (
        "self.next[other] < self.length()",
        "(self.next[other] < self.length() or self.confirmed.get(other, 0) < self.reads)",
    ),
]
"""For 3.5: linearizable reads that take no place in the log. The leader waits for a round of heartbeats."""
