"""A correct Raft on top of SQLite, with the protocol of course/v3_3.py. The course's checker must accept it.

    python3 database.py NAME ADDRESS REGISTRY        NAME is n1, n2, n3 or registry

Each event takes one lock and runs as one transaction, which commits before any message leaves. Unlike the course's
program, it:

- keeps the term, the vote, the log and even the applied keys in SQLite;
- has slow random election timeouts, and ignores candidates while it hears a leader (Raft §6, last paragraph);
- stops leading when no majority has answered for an election timeout;
- sends all missing entries at once, without waiting for the reply to the last message;
- adds fields of its own to messages and entries, and needs none of them from a peer;
- puts reads into the log, begins a term with a `barrier` entry, and numbers sessions by term and index.
"""

import json
import os
import random
import socket
import socketserver
import sqlite3
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import Any

Json = dict[str, Any]

MEMBERS = {"n1", "n2", "n3"}
QUORUM = 2
TICK_S = 0.25
ELECTION_MIN_S, ELECTION_MAX_S = 1.5, 3.0
PEER_TIMEOUT_S = 1.0
COMMIT_TIMEOUT_S = 4.0
LISTED_S = 2.5
SCHEMA = """
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA wal_checkpoint;  -- syncs a transaction that a killed process wrote but did not sync
    CREATE TABLE IF NOT EXISTS log (position INTEGER PRIMARY KEY, term INTEGER NOT NULL, entry TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS maps (map TEXT, key TEXT, value TEXT NOT NULL, PRIMARY KEY (map, key));
"""
CLIENT_FIELDS = {"get": {"key": str}, "incr": {"key": str}, "put": {"key": str, "value": object}, "session_open": {}}


def refusal(code: str, text: str) -> Json:
    return {"ok": False, "error": code, "message": text}


def spawn(function: Callable[..., None], *arguments: Any) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def exchange(address: str, message: Json, timeout_s: float) -> Json:
    """Send one message on a new connection. The reply is a refusal if the other side does not answer."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host, port), timeout_s) as peer, peer.makefile("rw", encoding="utf-8") as stream:
            print(json.dumps(message), file=stream, flush=True)
            return json.loads(stream.readline())
    except OSError, ValueError:
        return refusal("timeout", f"{address} did not answer. It may have done the request.")


class Map:
    """A dictionary in the database. Keys and values are stored as JSON, so any string and any integer fits."""

    def __init__(self, db: sqlite3.Connection, name: str) -> None:
        self.db, self.name = db, name

    def get(self, key: Any, default: Any = None) -> Any:
        row = self.db.execute(
            "SELECT value FROM maps WHERE map = ? AND key = ?", (self.name, json.dumps(key))
        ).fetchone()
        return json.loads(row[0]) if row else default

    def __setitem__(self, key: Any, value: Any) -> None:
        self.db.execute("REPLACE INTO maps VALUES (?, ?, ?)", (self.name, json.dumps(key), json.dumps(value)))


class Log:
    """The entries, at positions from 0 on."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db

    def __len__(self) -> int:
        return self.db.execute("SELECT coalesce(max(position) + 1, 0) FROM log").fetchone()[0]

    def term_at(self, position: int) -> int | None:
        row = self.db.execute("SELECT term FROM log WHERE position = ?", (position,)).fetchone()
        return 0 if position == -1 else row and row[0]

    def first_of_term(self, term: int | None) -> int:
        """The position at which a term begins, or the end of the log if the term has no entry."""
        return self.db.execute(
            "SELECT coalesce(min(position), ?) FROM log WHERE term = ?", (len(self), term)
        ).fetchone()[0]

    def between(self, start: int, end: int) -> list[Json]:
        rows = self.db.execute(
            "SELECT entry FROM log WHERE position >= ? AND position < ? ORDER BY position", (start, end)
        )
        return [json.loads(text) for (text,) in rows]

    def merge(self, start: int, entries: list[Json]) -> None:
        """Add the entries that are missing. A conflicting entry goes, with all after it (§5.3)."""
        for position, entry in enumerate(entries, start):
            if self.term_at(position) != entry["term"]:
                self.db.execute("DELETE FROM log WHERE position >= ?", (position,))
                self.db.execute("INSERT INTO log VALUES (?, ?, ?)", (position, entry["term"], json.dumps(entry)))


@dataclass
class Follower:
    """A leader's knowledge of another member."""

    send_from: int
    stored: int = 0
    answered_at: float = field(default_factory=time.monotonic)


class Member:
    """A Raft member. It leads while it has `followers`, and is a candidate while it has `supporters`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.operations = CLIENT_FIELDS | {
            "status": {},
            "vote": {"candidate": str, "term": int, "length": int, "last_term": int},
            "append": {"leader": str, "term": int, "entries": list, "start": int, "term_before": int, "committed": int},
        }
        os.makedirs("course-data", exist_ok=True)
        os.fsync(parent := os.open(".", os.O_RDONLY))  # SQLite syncs only the directory that holds its files
        os.close(parent)
        self.db = sqlite3.connect(f"course-data/{name}.sqlite", check_same_thread=False)
        self.db.executescript(SCHEMA)
        self.log = Log(self.db)
        self.meta, self.keys, self.sessions = (Map(self.db, name) for name in ("meta", "keys", "sessions"))
        self.mutex = threading.Lock()
        self.outbox: list[tuple[str, Json]] = []
        self.addresses: dict[str, str] = {}
        self.leader: str | None = None
        self.followers: dict[str, Follower] = {}
        self.supporters: set[str] = set()
        self.waiting: dict[tuple[int, int], SimpleQueue[Json]] = {}  # by position and term, which identify an entry
        self.leader_heard_at = time.monotonic()  # it may have heard one just before a restart
        self.postpone_election()

    @property
    def term(self) -> int:
        return self.meta.get("term", 0)

    @property
    def applied(self) -> int:
        """The number of entries that are known to be committed. The same transaction applies them."""
        return self.meta.get("applied", 0)

    @contextmanager
    def event(self) -> Iterator[None]:
        """Handle one event: change the state, commit it to disk, and only then send the messages."""
        with self.mutex:
            try:
                with self.db:
                    yield
            except Exception:  # the rollback leaves memory and disk in disagreement
                traceback.print_exc()
                os._exit(1)
            while self.outbox:
                spawn(self.deliver, *self.outbox.pop())

    def handle(self, request: Json) -> Json:
        if request["op"] in CLIENT_FIELDS:
            return self.on_client(request)
        handlers = {"status": self.on_status, "vote": self.on_vote, "append": self.on_append}
        with self.event():
            return {"ok": True, **handlers[request["op"]](request), "term": self.term, "node": self.name}

    def on_status(self, _: Json) -> Json:
        return {
            "role": "leader" if self.followers else "follower",
            "leader": {"name": self.leader, "address": self.addresses.get(self.leader)} if self.leader else None,
            "log": {"commit": self.applied, "last": len(self.log)},
        }

    def announce(self, address: str, registry: str) -> None:
        while True:
            listing = exchange(registry, {"op": "register", "name": self.name, "address": address}, PEER_TIMEOUT_S)
            for node in listing.get("nodes", ()):
                self.addresses[node["name"]] = node["address"]
            time.sleep(TICK_S)

    def deliver(self, peer: str, request: Json) -> None:
        """Send a message, and handle its reply. Replies may arrive in any order."""
        reply = exchange(self.addresses[peer], request, PEER_TIMEOUT_S)
        if reply["ok"]:
            with self.event():
                self.adopt(reply["term"])
                if request["term"] != self.term:
                    return
                if request["op"] == "append" and self.followers:
                    self.on_append_reply(peer, request, reply)
                elif request["op"] == "vote" and self.supporters and reply["granted"]:
                    self.on_support(peer)

    def post(self, peer: str, op: str, **fields: Any) -> None:
        if peer in self.addresses:
            self.outbox.append((peer, {"op": op, "term": self.term, "sent_at": time.time(), **fields}))

    # ---- Leader election

    def keep_time(self) -> None:
        while True:
            time.sleep(random.uniform(TICK_S / 2, TICK_S))
            with self.event():
                now = time.monotonic()
                in_touch = sum(now - follower.answered_at < ELECTION_MAX_S for follower in self.followers.values())
                if 1 + in_touch >= QUORUM:
                    self.broadcast()
                elif self.followers:
                    self.follow(None)
                elif now > self.campaign_at:
                    self.campaign()

    def postpone_election(self) -> None:
        self.campaign_at = time.monotonic() + random.uniform(ELECTION_MIN_S, ELECTION_MAX_S)

    def follow(self, leader: str | None) -> None:
        if leader or self.followers:
            self.postpone_election()
        self.leader, self.followers, self.supporters = leader, {}, set()

    def adopt(self, term: int) -> None:
        if term > self.term:
            self.meta["term"], self.meta["vote"] = term, None
            self.follow(None)

    def campaign(self) -> None:
        self.adopt(self.term + 1)
        self.meta["vote"] = self.name
        self.supporters = {self.name}
        self.postpone_election()
        length = len(self.log)
        for peer in MEMBERS - {self.name}:
            self.post(peer, "vote", candidate=self.name, length=length, last_term=self.log.term_at(length - 1))

    def on_vote(self, request: Json) -> Json:
        if self.followers or time.monotonic() - self.leader_heard_at < ELECTION_MIN_S:
            return {"granted": False, "reason": "has a leader"}  # it does not even adopt the term (§6)
        self.adopt(request["term"])
        if request["term"] < self.term:
            return {"granted": False, "reason": "old term"}
        if self.meta.get("vote") not in (None, request["candidate"]):
            return {"granted": False, "reason": "has voted"}
        own_term = self.log.term_at(len(self.log) - 1)
        if request["last_term"] < own_term or (request["last_term"] == own_term and request["length"] < len(self.log)):
            return {"granted": False, "reason": "old log"}
        self.meta["vote"] = request["candidate"]
        self.postpone_election()
        return {"granted": True}

    def on_support(self, peer: str) -> None:
        self.supporters.add(peer)
        if len(self.supporters) >= QUORUM:
            self.leader, self.supporters = self.name, set()
            self.followers = {other: Follower(len(self.log)) for other in MEMBERS - {self.name}}
            self.submit({"op": "barrier", "leader": self.name})

    # ---- Log replication

    def submit(self, command: Json) -> None:
        self.log.merge(len(self.log), [{"term": self.term, "command": command, "author": self.name, "at": time.time()}])
        self.broadcast()

    def broadcast(self) -> None:
        for peer in self.followers:
            self.push(peer)

    def push(self, peer: str) -> None:
        start = self.followers[peer].send_from
        suffix = {"term_before": self.log.term_at(start - 1), "entries": self.log.between(start, len(self.log))}
        self.post(peer, "append", leader=self.name, committed=self.applied, start=start, **suffix)

    def on_append(self, request: Json) -> Json:
        if request["term"] < self.term:
            return {"matches": False, "length": len(self.log)}
        self.adopt(request["term"])
        self.follow(request["leader"])
        self.leader_heard_at = time.monotonic()
        own_term = self.log.term_at(request["start"] - 1)
        if own_term != request["term_before"]:  # the hint lets the leader skip a whole term (§5.3)
            return {"matches": False, "length": len(self.log), "retry_from": self.log.first_of_term(own_term)}
        self.log.merge(request["start"], request["entries"])
        self.apply_up_to(min(request["start"] + len(request["entries"]), request["committed"]))
        return {"matches": True, "length": len(self.log)}

    def on_append_reply(self, peer: str, request: Json, reply: Json) -> None:
        follower = self.followers[peer]
        follower.answered_at = time.monotonic()
        if reply["matches"]:
            follower.stored = max(follower.stored, request["start"] + len(request["entries"]))
            follower.send_from = follower.stored
            on_quorum = max(other.stored for other in self.followers.values())  # the leader is the second of three
            if self.log.term_at(on_quorum - 1) == self.term:  # copies of an older entry prove nothing (§5.4.2)
                self.apply_up_to(on_quorum)
        elif request["start"] == follower.send_from > 0:  # otherwise a newer reply has overtaken this one
            follower.send_from = min(request["start"] - 1, reply.get("retry_from", reply["length"]))
            self.push(peer)

    # ---- Clients and the state machine

    def on_client(self, request: Json) -> Json:
        command = {name: request[name] for name in ("op", *CLIENT_FIELDS[request["op"]])}
        if "client" in request and request["op"] in ("put", "incr"):
            command.update(client=request["client"], seq=request.get("seq"))
            if {type(command["client"]), type(command["seq"])} != {int} or command["seq"] < 1:
                return refusal("bad_request", "`client` and `seq` must be integers, and `seq` starts at 1.")
        with self.event():
            leader, slot = self.leader, (len(self.log), self.term)
            if leader == self.name:
                outcome = self.waiting[slot] = SimpleQueue()
                self.submit(command)
        if leader == self.name:
            try:
                return outcome.get(timeout=COMMIT_TIMEOUT_S)
            except Empty:
                return refusal("timeout", "No quorum has stored the request yet. It may be done later.")
            finally:
                with self.mutex:
                    del self.waiting[slot]
        if not request.get("forward", True):
            return refusal("not_leader", "Another member leads. Try again.")
        if leader not in self.addresses:
            return refusal("no_leader", "This member knows no leader. Try again.")
        return exchange(self.addresses[leader], {**command, "forward": False}, COMMIT_TIMEOUT_S + PEER_TIMEOUT_S)

    def apply_up_to(self, end: int) -> None:
        for position, entry in enumerate(self.log.between(self.applied, end), self.applied):
            result = self.run_in_session(entry["command"], new_client=entry["term"] << 32 | position)
            self.meta["applied"] = position + 1
            if outcome := self.waiting.get((position, entry["term"])):
                outcome.put(result)  # safe before this transaction commits: a quorum has the entry on disk

    def run_in_session(self, command: Json, new_client: int) -> Json:
        if command["op"] == "session_open":
            self.sessions[new_client] = {"seq": 0}
            return {"ok": True, "client": new_client}
        if "client" not in command:
            return self.run(command)
        session = self.sessions.get(command["client"])
        if session is None or session["seq"] > command["seq"]:
            return refusal("session_expired", "The reply to this write is not known.")
        if session["seq"] < command["seq"]:
            session = self.sessions[command["client"]] = {"seq": command["seq"], "reply": self.run(command)}
        return session["reply"]

    def run(self, command: Json) -> Json:
        op, key = command["op"], command.get("key")
        if op == "get":
            value = self.keys.get(key, ...)
            return {"ok": True, "key": key, "found": value is not ..., "value": None if value is ... else value}
        if op == "incr":
            count = self.keys.get(key, 0)
            if isinstance(count, bool) or not isinstance(count, int):
                return refusal("bad_request", "The key holds something other than an integer.")
            self.keys[key] = count + 1
            return {"ok": True, "value": count + 1}
        if op == "put":
            self.keys[key] = command["value"]
        return {"ok": True}  # a `barrier` and a peer's `noop` change nothing


class Listing:
    """The registry: the members that have announced themselves lately."""

    def __init__(self) -> None:
        self.operations = {"register": {"address": str, "name": str}, "nodes": {}}
        self.rows: dict[str, Json] = {}

    def handle(self, request: Json) -> Json:
        if request["op"] == "register":
            self.rows[request["name"]] = {
                "name": request["name"],
                "address": request["address"],
                "at": time.monotonic(),
            }
        oldest = time.monotonic() - LISTED_S
        return {"ok": True, "nodes": [row for _, row in sorted(self.rows.copy().items()) if row["at"] > oldest]}


class Connection(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        try:
            for line in self.rfile:
                self.wfile.write(f"{json.dumps(self.respond(line))}\n".encode())
        except OSError:
            pass  # the client has hung up

    def respond(self, line: bytes) -> Json:
        service = self.server.service
        try:
            request = json.loads(line)
            valid = all(isinstance(request[name], kind) for name, kind in service.operations[request["op"]].items())
        except ValueError, LookupError, TypeError, RecursionError:
            valid = False
        if not valid:
            return refusal("bad_request", f"Send one of {', '.join(service.operations)} as JSON, with all its fields.")
        return service.handle(request)


class Listener(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128
    service: Member | Listing


def main(name: str, address: str, registry: str) -> None:
    host, _, port = address.rpartition(":")
    listener = Listener((host, int(port)), Connection)
    if name == "registry":
        listener.service = Listing()
    else:
        listener.service = member = Member(name)
        spawn(member.announce, address, registry)
        spawn(member.keep_time)
    print(f"{name:8}  {address}  pid {os.getpid()}", flush=True)
    listener.serve_forever()


if __name__ == "__main__":
    if len(sys.argv) == 4 and sys.argv[1] in MEMBERS | {"registry"}:
        main(*sys.argv[1:])
    else:
        sys.exit(__doc__)
