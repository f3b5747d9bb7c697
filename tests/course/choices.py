"""Design choices that Raft leaves open, as changes to version 3.5. The checker must accept them, alone or combined."""

POOL = ("import time\n", "import time\nimport concurrent.futures\n")
ASK_IN_THREADS = """for other in others:
            threading.Thread(target=self.ask_for_vote, args=(other, request), daemon=True).start()"""
ONE_ROUND = "list(pool.map(self.replicate, others))"


def with_thread(method):
    """Add a method to the node, and run it in a thread."""
    name = method.split()[1].partition("(")[0]
    start, section = "        if self.name not in NAMES:\n", "    # --- elections"
    thread = f"        threading.Thread(target=self.{name}, daemon=True).start()\n"
    return [(start, thread + start), (section, f"{method}\n{section}")]


# fmt: off
CHOICES = {
    "an election waits for its pool": [POOL, (ASK_IN_THREADS, """with concurrent.futures.ThreadPoolExecutor() as pool:
            for other in others:
                pool.submit(self.ask_for_vote, other, request)""")],
    "votes are counted at the end": [
        POOL,
        (ASK_IN_THREADS, """with concurrent.futures.ThreadPoolExecutor() as pool:
            replies = list(pool.map(lambda other: self.ask(other, request), others))
        for other, reply in zip(others, replies):
            self.ask_for_vote(other, request, reply)"""),
        ("def ask_for_vote(self, other, request):", "def ask_for_vote(self, other, request, reply):"),
        ('"""\n        reply = self.ask(other, request)\n', '"""\n'),
    ],
    "rounds": [
        POOL,
        ("threading.Thread(target=self.replicate, args=(other,), daemon=True).start()", ""),
        ("while True:\n            with self.lock:\n                self.changed.wait_for(lambda: self.has_news_for(other), HEARTBEAT_S)", "for _ in range(1):\n            with self.lock:"),
        ("time.sleep(HEARTBEAT_S)\n                continue", "continue"),
        *with_thread(f"""
    def replicate_in_rounds(self):
        pool = concurrent.futures.ThreadPoolExecutor()
        while True:
            time.sleep(HEARTBEAT_S)
            with self.lock:
                others = list(self.next) if self.leader == self.name else []
            {ONE_ROUND}
"""),
    ],
    "check-quorum": [
        ("        self.leader = self.name\n", "        self.leader, self.led_at, self.replied_at = self.name, time.monotonic(), {}\n"),
        ('if reply["matches"]:', 'self.replied_at[other] = time.monotonic()\n                if reply["matches"]:'),
        ("                is_silent = ", """                    self.replied_at[self.name] = self.heard_at
                    times = sorted(self.replied_at.get(name, self.led_at) for name in self.members)
                    if self.heard_at - times[-self.majority()] > ELECTION_TIMEOUT_S:
                        self.leader, self.votes = None, set()
                is_silent = """),
        ('if reply["granted"] and', 'if reply["granted"] and self.votes and'),
    ],
    "the paper's timeouts": [
        ("ELECTION_TIMEOUT_S = 1.0", "ELECTION_TIMEOUT_S = 0.15"),
        ("HEARTBEAT_S = 0.1", "HEARTBEAT_S = 0.05"),
    ],
    "slow timeouts": [("ELECTION_TIMEOUT_S = 1.0", "ELECTION_TIMEOUT_S = 1.45")],
    "voters stick to their leader, as in diss. §4.2.3": [
        ("if not seems_removed or self.leader is None:", "if self.leader is None or time.monotonic() - self.heard_at > ELECTION_TIMEOUT_S:"),
        ('if reply["term"] < request["term"]:', "if False:"),
    ],
    "a thread applies entries later": [
        ("    def apply_committed(self):\n", "    def apply_committed(self):\n        self.may_read |= self.term_before(self.committed) == self.term\n\n    def apply_now(self):\n"),
        ("self.base = self.committed = self.applied = ", 'self.committed = max(self.committed, snapshot["base"])\n        self.base = self.applied = '),
        *with_thread("""
    def keep_applying(self):
        while True:
            time.sleep(0.1)
            with self.lock:
                self.apply_now()
"""),
    ],
    "writes are refused until the noop is applied": [
        ("if self.leader != self.name:  # check", "if self.leader != self.name or self.term_before(self.applied) != self.term:  # check"),
    ],
    "a leader probes again after a lost snapshot": [
        ('            reply = self.ask(other, request)\n', """            reply = self.ask(other, request)
            with self.lock:
                if reply is None and "snapshot" in request and self.term == request["term"]:
                    self.next[other] = self.length()
"""),
    ],
    "one write at a time": [
        ("            return self.propose(request)\n", """            if not self.changed.wait_for(lambda: not self.replies, WRITE_TIMEOUT_S) or self.leader != self.name:
                return failure("timeout", "Another write is in flight.")
            reply = self.propose(request)
            self.changed.notify_all()
            return reply
"""),
    ],
    "a snapshot leaves some entries for followers": [
        ("        self.log = entries\n", "        self.log, self.tail = entries, []\n"),
        ("        self.data = {}\n", "        self.data, self.tail = {}, []\n"),
        ("self.restore(snapshot, self.entries_from(self.applied))", "tail = (self.tail + self.log[: self.applied - self.base])[-20:]\n        self.restore(snapshot, self.entries_from(self.applied))\n        self.tail = tail"),
        ("        if start < self.base:", """        if 0 < self.base - start < len(self.tail):
            request, end = self.message_from(self.base)
            before, *entries = self.tail[start - self.base - 1 :] + request["entries"]
            return request | {"start": start, "term_before": before["term"], "entries": entries}, end
        if start < self.base:"""),
    ],
}
# fmt: on


def choose(names):
    """The changes for choices such as "rounds + check-quorum"."""
    return [change for name in names.split(" + ") for change in CHOICES[name]]
