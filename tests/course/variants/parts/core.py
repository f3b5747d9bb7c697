"""Raft without I/O, threads or a clock.

The program that drives it keeps these rules:
- It saves the term, the vote and the log before it sends any request or reply.
- It calls `on_reply` once for each request of `take_requests`, with None if no reply comes.
- It restarts the election timer when `restart_timer` is set, and clears that flag.
"""

from parts import log, machine, protocol

ENTRIES_MAX = 200


class Raft:
    def __init__(self, name, term, vote, entries):
        self.name = name
        self.peers = [peer for peer in protocol.NAMES if peer != name]
        self.term, self.vote, self.log = term, vote, log.Log(entries)
        self.saved = (term, vote)
        self.leader = None
        self.committed = 0
        self.machine = machine.Machine()
        self.restart_timer = True
        self.votes = set()
        self.next, self.match = {}, {}
        self.busy = set()  # the peers with an unanswered `append` of this term
        self.requests = []

    @property
    def leads(self):
        return self.leader == self.name

    def take_unsaved(self):
        """Return the term, the vote and the change of the log, or None if nothing has changed."""
        if self.saved == (self.term, self.vote) and not self.log.has_changes():
            return None
        self.saved = (self.term, self.vote)
        return *self.saved, *self.log.take_changes()

    def take_requests(self):
        requests, self.requests = self.requests, []
        return requests

    def apply_committed(self):
        """Yield the identity and the reply of each newly committed entry."""
        for entry in self.log.entries[self.machine.applied : self.committed]:
            reply = self.machine.apply(entry["command"])
            yield (self.machine.applied, entry["term"]), reply

    def enter_term(self, term):
        if term > self.term:
            self.restart_timer |= self.leads  # a former leader gives its successor time
            self.term, self.vote, self.leader = term, None, None

    def on_election_timeout(self):
        self.restart_timer = True
        if not self.leads:
            self.enter_term(self.term + 1)
            self.vote, self.votes = self.name, {self.name}
            self.requests += [(peer, protocol.vote_request(self)) for peer in self.peers]

    def on_vote(self, request):
        self.enter_term(request["term"])
        granted = (
            request["term"] == self.term
            and self.vote in (None, request["candidate"])
            and (request["last_term"], request["length"]) >= self.log.position()
        )
        if granted:
            self.vote = request["candidate"]
            self.restart_timer = True
        return {"ok": True, "term": self.term, "granted": granted}

    def on_append(self, request):
        self.enter_term(request["term"])
        reply = {"ok": True, "term": self.term, "matches": False, "length": len(self.log)}
        if request["term"] == self.term:
            self.leader = request["leader"]
            self.restart_timer = True
            start, entries = request["start"], request["entries"]
            if self.log.has(start, request["term_before"]):
                self.log.merge(start, entries)
                self.committed = max(self.committed, min(request["committed"], start + len(entries)))
                reply["matches"] = True
        return reply

    def on_reply(self, peer, request, reply):
        if protocol.is_ok(reply):
            self.enter_term(reply["term"])
        if request["term"] != self.term:
            return
        if request["op"] == "append":
            self.busy.discard(peer)
            if protocol.is_ok(reply):  # otherwise the next heartbeat tries again
                self.note_progress(peer, request, reply)
        elif protocol.is_ok(reply) and reply["granted"]:
            self.votes.add(peer)
            if len(self.votes) >= protocol.MAJORITY and self.leader is None:
                self.lead()

    def note_progress(self, peer, request, reply):
        if reply["matches"]:
            self.next[peer] = self.match[peer] = request["start"] + len(request["entries"])
            lengths = [len(self.log), *self.match.values()]
            self.committed = max(self.committed, self.log.committable(lengths, self.term))
        else:
            self.next[peer] = max(0, min(request["start"] - 1, reply["length"]))
        if self.next[peer] < len(self.log):
            self.replicate(peer)

    def lead(self):
        self.leader = self.name
        self.next = dict.fromkeys(self.peers, len(self.log))
        self.match = dict.fromkeys(self.peers, 0)
        self.busy.clear()
        self.propose({"op": "noop"})

    def propose(self, command):
        """At a leader: add an entry, and return its identity."""
        identity = self.log.add(self.term, command)
        self.broadcast()
        return identity

    def broadcast(self):
        for peer in self.peers:
            self.replicate(peer)

    def replicate(self, peer):
        if self.leads and peer not in self.busy:
            self.busy.add(peer)
            self.requests.append((peer, protocol.append_request(self, self.next[peer], ENTRIES_MAX)))
