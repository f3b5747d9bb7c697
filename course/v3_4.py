"""ddb 3.4: a snapshot replaces the old entries. See docs/course/v3_4.md.

Press Enter to restart killed processes, or Ctrl-C to stop everything. In another terminal, try:

  echo '{"op":"status"}' | nc 127.0.0.1 8050
  echo '{"op":"put","key":"city","value":"Oslo"}' | nc 127.0.0.1 8050
  echo '{"op":"snapshot"}' | nc 127.0.0.1 8050
"""

import atexit
import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

if sys.platform != "win32":  # Windows has no fcntl; see the end of this file
    import fcntl

NAMES = ("n1", "n2", "n3", "n4", "n5")[: int(os.environ.get("COURSE_NODES", 3))]  # the node names; usually three
FIRST_PORT = int(os.environ.get("FIRST_PORT", 8049))  # the registry's port; the nodes use the ports after it
CALL_TIMEOUT_S = 0.5
WRITE_TIMEOUT_S = 2.0
HEARTBEAT_S = 0.1
ELECTION_TIMEOUT_S = 1.0  # a leader that stays silent this long is replaced
DIRECTORY = "course-data"  # holds the files of all nodes
ENTRIES_MAX = 1000  # limit on entries per `append`, so that the reply arrives in time
SNAPSHOT_EVERY = 1000  # take a snapshot after applying this many entries
FORGET_S = 3.0  # the registry stops listing a node that stays silent this long


class Node:
    """A server that stores keys and their values."""

    def __init__(self, name, address, registry):
        self.name = name
        self.address = address
        self.registry = registry  # the registry's address, which is all a node needs to find the others
        self.path = os.path.join(DIRECTORY, f"{name}.log")
        self.others = [other for other in NAMES if other != name]
        self.fields = {
            "get": {"key": str},
            "put": {"key": str, "value": object},
            "incr": {"key": str},
            "session_open": {},
            "status": {},
            "snapshot": {},
            "vote": {"term": int, "candidate": str, "last_term": int, "length": int},  # RequestVote
            "append": {"term": int, "leader": str, "start": int, "term_before": int, "entries": list, "committed": int},
            "install": {"term": int, "leader": str, "snapshot": dict},  # InstallSnapshot
        }
        self.addresses = {}  # node name -> address, as listed by the registry
        self.patience_s = ELECTION_TIMEOUT_S * (2 - NAMES.index(name) / len(self.others))  # n1 waits longest
        self.lock = threading.Lock()  # guards the fields below: a thread must hold it to use them
        self.changed = threading.Condition(self.lock)  # wakes threads that are waiting for those fields to change
        self.leader = None  # the leader's name, if known
        self.heard_at = time.monotonic()  # when the election timer was last reset
        self.term = 0  # increases with each election; at most one leader per term (currentTerm in Raft's Figure 2)
        self.vote = None  # the candidate this node voted for in the current term (votedFor)
        self.votes = set()  # the nodes that voted for this node
        self.snapshot = {"base": 0, "base_term": 0, "data": {}, "sessions": []}  # replace it, never mutate it
        self.base = 0  # number of entries the snapshot covers (lastIncludedIndex); all log lengths include them
        self.log = []  # the writes after the snapshot, in order, each with its term (log[])
        self.committed = 0  # number of committed entries, which no later leader can replace (commitIndex)
        self.applied = 0  # number of entries applied to the data (lastApplied)
        self.may_read = False  # stays False until a leader tells us how much of the log is committed
        self.replies = {}  # (index, term) of an entry -> the reply for the client that is waiting on it
        self.data = {}
        self.sessions = {}  # client ID -> (sequence number of its latest write, the reply to that write)
        self.next = {}  # per follower: the number of entries the leader assumes the follower has (nextIndex - 1)
        self.match = {}  # per follower: the number of entries the leader knows the follower has (matchIndex)

    def start(self):
        """Start the node's background work."""
        self.open_file()
        self.load()
        threading.Thread(target=self.stay_registered, daemon=True).start()
        threading.Thread(target=self.watch_leader, daemon=True).start()
        for other in self.others:
            threading.Thread(target=self.replicate, args=(other,), daemon=True).start()

    # --- client requests -----------------------------------------------------------------------------------------

    def answer(self, request):
        """Handle a request and return the reply."""
        if request["op"] == "status":
            with self.lock:
                return self.status()
        if request["op"] == "vote":
            return self.give_vote(request)
        if request["op"] == "append":
            return self.append(request)
        if request["op"] == "install":
            fields = {"install": {"base": int, "base_term": int, "data": dict, "sessions": list}}
            return refuse({**request["snapshot"], "op": "install"}, fields) or self.install(request)
        if request["op"] == "snapshot":
            with self.lock:
                self.take_snapshot()
                return {"ok": True, "base": self.base}
        if request["op"] == "get":
            return self.read(request["key"])
        return self.write(request)

    def status(self):
        """Report this node's state and which node it believes is the leader."""
        role = "leader" if self.leader == self.name else "follower"
        leader = {"name": self.leader, "address": self.addresses.get(self.leader)} if self.leader else None
        log = {"base": self.base, "last": self.length(), "commit": self.committed}
        return {"ok": True, "node": self.name, "role": role, "term": self.term, "leader": leader, "log": log}

    def read(self, key):
        """Look up a key in this node's own copy of the data, which may be stale."""
        with self.lock:
            if not self.may_read:  # just started: the snapshot may be missing committed writes
                return failure("no_leader", "This node has not heard from a leader yet; try again in a moment.")
            return {"ok": True, "found": key in self.data, "key": key, "value": self.data.get(key)}

    def write(self, request):
        """Route a write to the leader."""
        client, seq = request.get("client"), request.get("seq")
        if "client" in request and not (type(client) is int and type(seq) is int and seq > 0):
            return failure("bad_request", "`client` must be what session_open returned, and `seq` a number from 1 on.")
        with self.lock:
            leader = self.leader
        if leader is None:
            return failure("no_leader", "No leader is known here now, so nothing was done; try again in a moment.")
        if leader == self.name or request.get("forward") is False:
            return self.lead_write(request)
        reply = self.ask(leader, {**request, "forward": False}, WRITE_TIMEOUT_S)
        return reply or failure("timeout", "The leader did not answer; the write may have been done.")

    def lead_write(self, request):
        """Append a write to the log, then wait until it is committed and applied."""
        with self.lock:
            if self.leader != self.name:
                return failure("not_leader", "This node is not the leader, so nothing was done; try again.")
            return self.propose(request)

    def propose(self, command):
        """As the leader, append an entry and wait for its result. The entry may be compacted during the wait."""
        self.store(self.length(), [{"term": self.term, "command": command}])  # Leader Append-Only
        index, term = self.length(), self.term
        self.replies[index, term] = failure("timeout", "No majority has answered in time; the write may still be done.")
        self.changed.notify_all()
        self.changed.wait_for(lambda: self.applied >= index, WRITE_TIMEOUT_S)
        return self.replies.pop((index, term))

    def apply_once(self, command):
        """Apply a command unless it is a duplicate, in which case return the original reply."""
        if command["op"] == "session_open":
            client = self.applied + 1  # this entry's log index, which makes a unique client ID
            self.sessions[client] = (0, None)
            return {"ok": True, "client": client}
        if "client" not in command:
            return self.apply(command)
        client, seq = command["client"], command["seq"]
        if client not in self.sessions or seq < self.sessions[client][0]:
            return failure("session_expired", f"Nothing is known of write {seq} of client {client}.")
        last_seq, last_reply = self.sessions[client]
        if seq > last_seq:
            last_reply = self.apply(command)
            self.sessions[client] = (seq, last_reply)
        return last_reply

    def apply(self, command):
        """Apply a command to the data and return the reply."""
        if command["op"] == "noop":
            return {"ok": True}
        key = command["key"]
        if command["op"] == "put":
            self.data[key] = command["value"]
            return {"ok": True}
        number = self.data.get(key, 0)
        if type(number) is not int:
            return failure("bad_request", f"The value under {key!r} is not a whole number.")
        self.data[key] = number + 1
        return {"ok": True, "value": number + 1}

    # --- the other nodes -----------------------------------------------------------------------------------------

    def stay_registered(self):
        """Register with the registry periodically, and learn the other nodes' addresses from its reply."""
        while True:
            reply = call(self.registry, {"op": "register", "name": self.name, "address": self.address})
            if reply is not None:
                self.addresses = {node["name"]: node["address"] for node in reply["nodes"]}
            time.sleep(HEARTBEAT_S)

    def ask(self, name, request, timeout_s=CALL_TIMEOUT_S):
        """Send a request to another node. Return its reply, or None if it doesn't answer in time."""
        address = self.addresses.get(name)
        return call(address, request, timeout_s) if address else None

    def replicate(self, other):
        """As the leader, keep sending `other` the entries it is missing. An `append` with no entries is a heartbeat.

        There is one thread per peer, so a frozen peer can't delay the rest.
        """
        while True:
            with self.lock:
                self.changed.wait_for(lambda: self.has_news_for(other), HEARTBEAT_S)
                if self.leader != self.name:
                    continue
                start = self.next[other]
                request, end = self.message_from(start)
            reply = self.ask(other, request)
            if reply is None or not reply["ok"]:
                time.sleep(HEARTBEAT_S)
                continue
            with self.lock:
                self.enter_term(reply["term"])
                if self.term > request["term"]:
                    continue
                if reply["matches"]:
                    self.next[other] = self.match[other] = end
                    self.commit()
                else:  # the logs differ before `start`, so back up and retry
                    self.next[other] = min(start - 1, reply["length"])

    def message_from(self, start):
        """Return the request for a follower with `start` entries, and how many it will have if it accepts."""
        if start < self.base:  # the entries it needs were compacted, so send InstallSnapshot
            return {"op": "install", "term": self.term, "leader": self.name, "snapshot": self.snapshot}, self.base
        request = {
            "op": "append",  # AppendEntries in Figure 2 of the Raft paper
            "term": self.term,
            "leader": self.name,  # leaderId
            "start": start,  # prevLogIndex
            "term_before": self.term_before(start),  # prevLogTerm
            "entries": self.entries_from(start)[:ENTRIES_MAX],
            "committed": self.committed,  # leaderCommit
        }
        return request, start + len(request["entries"])

    def has_news_for(self, other):
        """Return whether this node is the leader and has entries to send to `other`."""
        return self.leader == self.name and self.next[other] < self.length()

    def commit(self):
        """Commit the entries that a majority has. With three nodes, that is the second-longest matching prefix.

        Counting copies can only commit an entry from the leader's current term; earlier entries are committed with it.
        Until then, an entry from an older term can be overwritten even if a majority has it (Raft §5.4.2, Figure 8).
        """
        length = sorted([self.length(), *self.match.values()])[len(NAMES) // 2]
        if length > self.committed and self.term_before(length) == self.term:  # ensures Leader Completeness
            self.committed = length
            self.apply_committed()

    def append(self, request):
        """Handle AppendEntries: accept the leader's entries after the first `start`, if the logs match that far."""
        with self.lock:
            self.enter_term(request["term"])
            start, entries = request["start"], request["entries"]
            reply = {"ok": True, "term": self.term, "matches": False, "length": self.length()}
            if request["term"] < self.term:
                return reply  # stale term: our higher term tells the old leader to step down
            self.leader = request["leader"]
            self.heard_at = time.monotonic()
            if not self.has(start, request["term_before"]):
                return reply  # failed the consistency check, which ensures Log Matching
            for index, entry in enumerate(entries, start):
                if not self.has(index + 1, entry["term"]):
                    if index < self.committed:  # State Machine Safety: never replace a committed entry
                        stop(f"{self.name} stops: {self.leader} has lost committed writes.")
                    self.store(index, entries[index - start :])  # replaces any conflicting entries
                    break
            self.committed = max(self.committed, min(request["committed"], start + len(entries)))
            self.apply_committed()
            return {**reply, "matches": True}  # `matches` is called success in the paper

    def apply_committed(self):
        """Apply the newly committed entries to the data (Raft's state machine)."""
        while self.applied < self.committed:
            entry = self.log[self.applied - self.base]
            reply = self.apply_once(entry["command"])
            self.applied += 1
            if (self.applied, entry["term"]) in self.replies:  # a different term means a different entry
                self.replies[self.applied, entry["term"]] = reply
        if self.term_before(self.applied) == self.term:  # until then, a new leader's commitIndex may be stale
            self.may_read = True
        if self.applied - self.base >= SNAPSHOT_EVERY:
            self.take_snapshot()
        self.changed.notify_all()

    # --- the log and its snapshot --------------------------------------------------------------------------------

    def length(self):
        """Return the total number of entries, including those that the snapshot covers."""
        return self.base + len(self.log)

    def entries_from(self, start):
        """Return the log without its first `start` entries."""
        assert start >= self.base  # a negative index would silently count from the end
        return self.log[start - self.base :]

    def term_before(self, index):
        """Return the term of entry number `index`, counting from 1. Logs that agree on it match up to that entry."""
        assert index >= self.base
        return self.log[index - self.base - 1]["term"] if index > self.base else self.snapshot["base_term"]

    def has(self, length, term):
        """Return whether this node has the leader's first `length` entries, given the term of the last one."""
        if length <= self.base:
            return True  # they are committed, so the leader has them too (Leader Completeness, Raft §5.4.3)
        return length <= self.length() and self.term_before(length) == term

    def take_snapshot(self):
        """Compact the log: replace the applied entries with a snapshot of the state they produced (Raft §7)."""
        snapshot = {
            "base": self.applied,  # lastIncludedIndex
            "base_term": self.term_before(self.applied),  # lastIncludedTerm
            "data": dict(self.data),
            "sessions": [[client, seq, reply] for client, (seq, reply) in self.sessions.items()],
        }
        self.restore(snapshot, self.entries_from(self.applied))
        self.rewrite_file()

    def install(self, request):
        """Handle InstallSnapshot (Figure 13): adopt the leader's snapshot unless we have already committed that far."""
        with self.lock:
            self.enter_term(request["term"])
            if request["term"] < self.term:
                return {"ok": True, "term": self.term, "matches": False}
            self.leader = request["leader"]
            self.heard_at = time.monotonic()
            snapshot = request["snapshot"]
            if snapshot["base"] > self.committed:
                fits = self.has(snapshot["base"], snapshot["base_term"])  # the leader may rely on our later entries
                self.restore(snapshot, self.entries_from(snapshot["base"]) if fits else [])
                self.rewrite_file()
            return {"ok": True, "term": self.term, "matches": True}

    def restore(self, snapshot, entries):
        """Reset the in-memory state to a snapshot followed by `entries`. This doesn't touch the disk."""
        self.sessions = {client: (seq, reply) for client, seq, reply in snapshot["sessions"]}
        self.data = dict(snapshot["data"])  # copy it, or later writes would change the snapshot
        self.base = self.committed = self.applied = snapshot["base"]
        self.snapshot = snapshot
        self.log = entries

    # --- the disk ------------------------------------------------------------------------------------------------

    def open_file(self):
        """Open this node's log file, creating it if necessary. A file lock keeps other processes from using it."""
        os.makedirs(DIRECTORY, exist_ok=True)
        self.lock_file = open(f"{self.path}.lock", "wb")  # separate, because `rewrite_file` replaces the log file
        try:
            fcntl.flock(self.lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            sys.exit(f"{self.name} can't start: another process uses {self.path}.")
        self.file = open(self.path, "a+b")
        self.sync_directories()

    def sync_directories(self):
        """Sync the parent directories. A new file isn't durable until they are on disk too."""
        for directory in (DIRECTORY, "."):
            descriptor = os.open(directory, os.O_RDONLY)
            os.fsync(descriptor)
            os.close(descriptor)

    def load(self):
        """Recover the persistent state (currentTerm, votedFor and log[]) from the file."""
        os.fsync(self.file.fileno())  # a killed process may have left lines that haven't reached the disk yet
        self.file.seek(0)
        lines = self.file.readlines()
        for number, line in enumerate(lines, 1):
            try:
                record = json.loads(line) if line.endswith(b"\n") else None
            except ValueError:
                record = None
            if record is None and number < len(lines):
                sys.exit(f"{self.name} can't start: line {number} of {self.file.name} is damaged.")
            if record is None:  # a crash tore the last line; it was never acknowledged, so truncate it
                self.file.truncate(sum(map(len, lines[:-1])))
            elif "vote" in record:
                self.term, self.vote = record["term"], record["vote"]
            elif "snapshot" in record:
                self.restore(record["snapshot"], [])
            else:
                self.log[record["start"] - self.base :] = record["entries"]

    def store(self, start, entries):
        """Replace everything after the first `start` entries with `entries`, both in memory and on disk."""
        self.log[start - self.base :] = entries
        self.save({"start": start, "entries": entries})

    def save(self, record):
        """Append a record to the file and wait until it is on disk. Only then is it safe to tell anyone about it."""
        try:
            self.file.write(json.dumps(record).encode() + b"\n")
            self.file.flush()
            os.fsync(self.file.fileno())
        except OSError as error:
            stop(f"{self.name} stops: its log can't be written ({error}).")

    def rewrite_file(self):
        """Replace the file with one that starts with the snapshot. A power failure leaves one or the other intact."""
        try:
            self.file.close()
            self.file = open(f"{self.path}.new", "wb")
            self.save({"snapshot": self.snapshot})
            self.save({"term": self.term, "vote": self.vote})
            self.save({"start": self.base, "entries": self.log})
            os.replace(f"{self.path}.new", self.path)  # the file stays open under its new name
            self.sync_directories()
        except OSError as error:
            stop(f"{self.name} stops: its snapshot can't be written ({error}).")

    # --- elections -----------------------------------------------------------------------------------------------

    def watch_leader(self):
        """Start an election when the leader has been silent for too long."""
        while True:
            time.sleep(HEARTBEAT_S)
            with self.lock:
                if self.leader == self.name:
                    self.heard_at = time.monotonic()  # so that if it steps down, it gives its successor time
                is_silent = time.monotonic() - self.heard_at > self.patience_s
            if is_silent:
                self.hold_election()

    def hold_election(self):
        """Become a candidate: start a new term and ask the other nodes for their votes."""
        with self.lock:
            self.patience_s = ELECTION_TIMEOUT_S * random.uniform(1, 2)  # fixed timeouts could collide in every round
            self.enter_term(self.term + 1)
            self.vote_for(self.name)
            self.votes = {self.name}
            self.heard_at = time.monotonic()
            request = {
                "op": "vote",  # RequestVote in Figure 2 of the Raft paper
                "term": self.term,
                "candidate": self.name,  # candidateId
                "last_term": self.term_before(self.length()),  # lastLogTerm
                "length": self.length(),  # lastLogIndex
            }
        for other in self.others:
            threading.Thread(target=self.ask_for_vote, args=(other, request), daemon=True).start()

    def ask_for_vote(self, other, request):
        """Send RequestVote to one node. Become the leader once a majority has voted for this node."""
        reply = self.ask(other, request)
        if reply is None:
            return
        with self.lock:
            self.enter_term(reply["term"])
            if reply["granted"] and request["term"] == self.term:
                self.votes.add(other)
                if len(self.votes) > len(NAMES) // 2 and self.leader is None:  # Election Safety
                    self.lead()

    def give_vote(self, request):
        """Handle RequestVote: vote for at most one candidate per term, never one that may lack a committed entry."""
        with self.lock:
            self.enter_term(request["term"])
            may_vote = request["term"] == self.term and self.vote in (None, request["candidate"])  # Election Safety
            own_log = (self.term_before(self.length()), self.length())
            granted = may_vote and (request["last_term"], request["length"]) >= own_log  # ensures Leader Completeness
            if granted:
                self.vote_for(request["candidate"])
                self.heard_at = time.monotonic()
            return {"ok": True, "term": self.term, "granted": granted}  # `granted` is called voteGranted in the paper

    def enter_term(self, term):
        """Become a follower on seeing a higher term. A node gets one vote in each term."""
        if term > self.term:
            self.term = term
            self.leader = None
            self.vote_for(None)

    def vote_for(self, candidate):
        """Persist the term and the vote before telling anyone. A node that forgot them could vote twice in a term."""
        self.vote = candidate
        self.save({"term": self.term, "vote": candidate})

    def lead(self):
        """Become the leader. Committing an entry from the new term also commits those left by earlier leaders."""
        self.leader = self.name
        self.next = dict.fromkeys(self.others, self.length())
        self.match = dict.fromkeys(self.others, 0)
        self.store(self.length(), [{"term": self.term, "command": {"op": "noop"}}])
        self.changed.notify_all()


class Registry:
    """A server that knows the address of every node."""

    def __init__(self):
        self.fields = {"nodes": {}, "register": {"name": str, "address": str}}
        self.lock = threading.Lock()
        self.addresses = {}  # node name -> address
        self.heard_at = {}  # node name -> when it last registered

    def answer(self, request):
        """Record the address if a node is registering. Return the nodes that have registered recently."""
        with self.lock:
            now = time.monotonic()
            if request["op"] == "register":
                self.addresses[request["name"]] = request["address"]
                self.heard_at[request["name"]] = now
            alive = [name for name in sorted(self.addresses) if now - self.heard_at[name] < FORGET_S]
            return {"ok": True, "nodes": [{"name": name, "address": self.addresses[name]} for name in alive]}


def failure(error, message):
    """Build an error reply, with a code for programs and a message for people."""
    return {"ok": False, "error": error, "message": message}


def refuse(request, fields):
    """Return an error reply if the request is malformed, or else None. `fields` lists what each `op` requires."""
    if type(request) is not dict or request.get("op") not in list(fields):  # `op` may be unhashable
        return failure("bad_request", f"Send a JSON object in one line. Its `op` must be one of: {', '.join(fields)}.")
    for name, kind in fields[request["op"]].items():
        if name not in request or not isinstance(request[name], kind):
            return failure("bad_request", f"`{name}` is missing or of the wrong type.")
    return None


def call(address, request, timeout_s=CALL_TIMEOUT_S):
    """Send a request to another process. Return its reply, or None if the call fails or times out."""
    try:
        with socket.create_connection(address.split(":"), timeout_s) as connection:
            connection.sendall(json.dumps(request).encode() + b"\n")
            return json.loads(connection.makefile("rb").readline())
    except (OSError, ValueError):
        return None


def talk(server, connection):
    """Serve one client. Each line it sends is a request, and each request gets a one-line reply."""
    with suppress(OSError), connection, connection.makefile("rb") as lines:  # the client may hang up at any time
        for line in lines:
            try:
                request = json.loads(line)
            except (ValueError, RecursionError):
                request = None
            reply = refuse(request, server.fields) or server.answer(request)
            connection.sendall(json.dumps(reply, separators=(",", ":")).encode() + b"\n")


def stop(reason):
    """Exit immediately. It is better to give no answer than a wrong one."""
    print(reason, file=sys.stderr)
    os._exit(1)


def serve(server, name, address):
    """Listen on an address and serve each client in a separate thread."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # exit on Ctrl-C without a traceback
    try:
        host, port = address.split(":")
        listener = socket.create_server((host, int(port)))
    except (OSError, ValueError, OverflowError):
        sys.exit(f"Can't listen at {address}. Stop `ddb up` or the last program with Ctrl-C, or correct the address.")
    print(f"{name:8}  {address}  pid {os.getpid()}", flush=True)
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=talk, args=(server, connection), daemon=True).start()


# ============================================================================
# YOU CAN STOP READING HERE.
# The rest is the launcher, which starts the processes and shows their output.
# ============================================================================
PROCESSES = {}  # name -> the process that `launch` started
ERROR_THREADS = {}  # name -> the thread that relays that process's stderr


def launch():
    """Run the registry and the nodes as processes. Enter restarts any that were killed; Ctrl-C stops them all."""
    for number in (signal.SIGTERM, signal.SIGHUP):  # treat `kill` and a closed terminal like Ctrl-C
        signal.signal(number, signal.default_int_handler)
    print(__doc__)
    addresses = {name: f"127.0.0.1:{FIRST_PORT + i}" for i, name in enumerate(("registry", *NAMES))}
    with suppress(KeyboardInterrupt, EOFError):
        while True:
            for names in (["registry"], NAMES):  # start the registry first, because the nodes need it
                missing = [name for name in names if name not in PROCESSES or PROCESSES[name].poll() is not None]
                for name in missing:
                    PROCESSES[name] = subprocess.Popen(
                        [sys.executable, __file__, name, addresses[name], addresses["registry"]],
                        env={**os.environ, "PYTHONBREAKPOINT": "__main__.skip_breakpoint"},
                        stdin=subprocess.DEVNULL,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.PIPE,
                        errors="backslashreplace",
                        process_group=0,
                    )
                    atexit.register(PROCESSES[name].kill)  # Ctrl-C doesn't reach other process groups
                for name in missing:
                    follow(name)
            input()


def follow(name):
    """Relay a process's output until it is listening, then hand off to a thread: a full pipe would block `print`."""
    ERROR_THREADS[name] = threading.Thread(target=show, args=(name, "stderr"), daemon=True)
    ERROR_THREADS[name].start()
    for line in PROCESSES[name].stdout:
        if line.endswith(f"  pid {PROCESSES[name].pid}\n"):
            sys.stdout.write(line)
            return threading.Thread(target=show, args=(name, "stdout"), daemon=True).start()
        print(f"{name}: {line.rstrip()}")
    ERROR_THREADS[name].join()
    sys.exit(f"{name} could not start (exit code {PROCESSES[name].wait()}).")


def show(name, stream):
    """Relay each line in a single write, because `print` could interleave the output of two threads."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))  # these must wake `input`
    for line in getattr(PROCESSES[name], stream):
        with suppress(OSError):  # keep reading even if our output is closed, for example by `| head`
            os.write(getattr(sys, stream).fileno(), f"{name}: {line.rstrip()}\n".encode())


def skip_breakpoint(**_):
    """Stand in for `breakpoint()`, because the processes can't share the keyboard."""
    sys.breakpointhook = lambda **_: None
    print("breakpoint() is skipped here. It opens the debugger when you run course.check with --only.")


if __name__ == "__main__":
    if sys.platform == "win32":
        sys.exit("On Windows, the course needs WSL: install it with `wsl --install`, and run this there.")
    if sys.version_info < (3, 15):
        sys.exit(f"The course needs Python 3.15 or later, and this is {sys.version.split()[0]}: get one at python.org.")
    if not sys.stdout.isatty():  # Python would otherwise buffer output that goes to a pipe
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    if len(sys.argv) == 1:
        launch()
    elif len(sys.argv) == 4 and sys.argv[1] == "registry":
        serve(Registry(), "registry", sys.argv[2])
    elif len(sys.argv) == 4 and sys.argv[1] in NAMES:
        node = Node(name=sys.argv[1], address=sys.argv[2], registry=sys.argv[3])
        node.start()
        serve(node, node.name, node.address)
    else:
        sys.exit("Start this program without arguments.")
