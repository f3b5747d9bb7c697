"""A correct Raft with many threads, with the protocol of course/v3_3.py. The course's checker must accept it.

    python3 thread_pool.py NAME ADDRESS REGISTRY

One RLock with several Conditions guards the state. Unlike the course's program, it:

- runs its loops in a ThreadPoolExecutor, and uses as_completed to watch them and to count votes;
- has no daemon threads, and lets the main thread return;
- keeps connections open in a threading.local;
- saves in a disk thread, many changes at once (group commit). Replies to peers and requests for votes wait for it;
- sends entries while the leader's own write is under way, and counts the leader only afterwards. So the followers alone
  can commit an entry (Ongaro's thesis, §10.2.1);
- applies entries in a thread of its own, puts reads into the log, and draws timeouts from random.SystemRandom.
"""

import os
import random
import socket
import sys
import threading
import time
import traceback
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import partial

from parts import log, machine, protocol, records, registry

HEARTBEAT_S = 0.1
ELECTION_TIMEOUT_S = (0.7, 1.4)
CALL_TIMEOUT_S = 0.6
CLIENT_TIMEOUT_S = 2.0
ENTRIES_MAX = 500


class Connection(threading.local):
    """Each thread's connection to the address that it has called last."""

    def __init__(self):
        self.address = self.sock = self.lines = None

    def call(self, address, request, timeout_s=CALL_TIMEOUT_S):
        """Send a request once. Return the reply, or None."""
        if address is None:
            return None
        reply = None
        with suppress(OSError):
            if address != self.address:
                self.close()
                self.sock = socket.create_connection(protocol.host_and_port(address), timeout_s)
                self.address, self.lines = address, self.sock.makefile("rb")
            self.sock.settimeout(timeout_s)
            self.sock.sendall(protocol.encode(request))
            reply = protocol.decode(self.lines.readline())
        if reply is None:
            self.close()  # a late reply must not answer the next request
        return reply

    def close(self):
        if self.address:
            self.address = None
            self.lines.close()
            self.sock.close()


connection = Connection()


class Node:
    fields = protocol.NODE_FIELDS

    def __init__(self, name, address, registry_address):
        self.name, self.address, self.registry_address = name, address, registry_address
        self.peers = [peer for peer in protocol.NAMES if peer != name]
        self.random = random.SystemRandom()
        self.path = f"{name}.records"
        with open(self.path, "a+b") as file:
            file.seek(0)
            self.term, self.vote, entries, size = records.replay(file.read())
            file.truncate(size)
            os.fsync(file)
        records.sync_directory(os.curdir)

        self.lock = threading.RLock()
        self.disk_changed = threading.Condition(self.lock)
        self.log_grew = threading.Condition(self.lock)
        self.commit_grew = threading.Condition(self.lock)
        self.log = log.Log(entries)
        self.changes = 0  # counts the changes of the term, the vote and the log
        self.changes_saved = 0
        self.leader = None
        self.committed = 0
        self.next, self.match = {}, {}  # `match` includes the leader's own disk
        self.clients = {}  # by the identity of an entry: the future for its reply
        self.addresses = {}
        self.restart_timer()

    def loops(self):
        replicators = [partial(self.replicate, peer) for peer in self.peers]
        return [self.register, self.write_to_disk, self.apply, self.watch_leader, *replicators]

    def register(self):
        request = {"op": "register", "name": self.name, "address": self.address}
        while True:
            reply = connection.call(self.registry_address, request)
            if protocol.is_ok(reply):
                with self.lock:
                    self.addresses = protocol.addresses_in(reply)
            time.sleep(HEARTBEAT_S)

    # --- the disk ----------------------------------------------------------------------------------------------------

    def save_soon(self):
        with self.disk_changed:
            self.changes += 1
            self.disk_changed.notify_all()

    def wait_for_disk(self):
        """Wait until all changes so far are saved. This releases the lock, however often the thread holds it."""
        with self.disk_changed:
            changes = self.changes
            self.disk_changed.wait_for(lambda: self.changes_saved >= changes)

    def write_to_disk(self):
        with open(self.path, "ab") as file:
            while True:
                with self.disk_changed:
                    self.disk_changed.wait_for(lambda: self.changes > self.changes_saved)
                    changes, term, vote = self.changes, self.term, self.vote
                    start, entries = self.log.take_changes()
                file.write(records.pack(term, vote, start, entries))
                file.flush()
                os.fsync(file)
                with self.disk_changed:
                    self.changes_saved = changes
                    self.disk_changed.notify_all()
                    if self.leader == self.name and self.term == term:  # then the log has only grown meanwhile
                        self.note_match(self.name, start + len(entries))

    # --- requests ----------------------------------------------------------------------------------------------------

    def answer(self, request):
        handler = {"status": self.on_status, "vote": self.on_vote, "append": self.on_append}.get(request["op"])
        if handler is None:
            return self.on_command(request)
        with self.lock:
            reply = handler(request)
            self.wait_for_disk()  # even if nothing has changed: a duplicate confirms what the first copy has brought
        return reply

    def on_status(self, _request):
        return protocol.status(self, self.addresses)

    def on_vote(self, request):
        self.enter_term(request["term"])
        is_free = request["term"] == self.term and self.vote in (None, request["candidate"])
        granted = is_free and (request["last_term"], request["length"]) >= self.log.position()
        if granted:
            self.vote = request["candidate"]
            self.save_soon()
            self.restart_timer()
        return {"ok": True, "term": self.term, "granted": granted}

    def on_append(self, request):
        self.enter_term(request["term"])
        refusal = {"ok": True, "term": self.term, "matches": False, "length": len(self.log)}
        if request["term"] < self.term:
            return refusal
        self.leader = request["leader"]
        self.restart_timer()
        if not self.log.has(request["start"], request["term_before"]):
            return refusal
        self.log.merge(request["start"], request["entries"])
        if self.log.has_changes():
            self.save_soon()
        self.commit(min(request["committed"], request["start"] + len(request["entries"])))
        return refusal | {"matches": True}

    def on_command(self, request):
        with self.lock:
            leader, addresses = self.leader, self.addresses
            if leader == self.name:
                identity = self.propose(request)
                result = self.clients[identity] = Future()
        if leader != self.name:
            return (
                protocol.refuse_to_forward(request, leader, addresses)
                or connection.call(addresses[leader], request | {"forward": False}, CLIENT_TIMEOUT_S)
                or protocol.TIMEOUT
            )
        try:
            return result.result(CLIENT_TIMEOUT_S)
        except TimeoutError:
            return protocol.TIMEOUT
        finally:
            with self.lock:
                del self.clients[identity]

    # --- elections ---------------------------------------------------------------------------------------------------

    def restart_timer(self):
        with self.lock:
            self.election_at = time.monotonic() + self.random.uniform(*ELECTION_TIMEOUT_S)

    def enter_term(self, term):
        with self.lock:
            if term > self.term:
                if self.leader == self.name:
                    self.restart_timer()
                self.term, self.vote, self.leader = term, None, None
                self.save_soon()

    def watch_leader(self):
        while True:
            time.sleep(HEARTBEAT_S / 4)
            with self.lock:
                if self.leader == self.name or time.monotonic() < self.election_at:
                    continue
                self.enter_term(self.term + 1)
                self.vote = self.name
                self.save_soon()
                request = protocol.vote_request(self)
                self.wait_for_disk()
                self.restart_timer()
                addresses = self.addresses
            threading.Thread(target=self.campaign, args=(request, addresses)).start()

    def campaign(self, request, addresses):
        votes = 1
        for future in as_completed([begin_call(addresses.get(peer), request) for peer in self.peers]):
            reply = future.result()
            if not protocol.is_ok(reply):
                continue
            votes += reply["granted"]
            with self.lock:
                self.enter_term(reply["term"])
                if votes >= protocol.MAJORITY and self.term == request["term"] and self.leader is None:
                    self.leader = self.name
                    self.next = dict.fromkeys(self.peers, len(self.log))
                    self.match = dict.fromkeys(protocol.NAMES, 0)
                    self.propose({"op": "noop"})

    # --- the log -----------------------------------------------------------------------------------------------------

    def propose(self, command):
        with self.log_grew:
            identity = self.log.add(self.term, command)
            self.save_soon()
            self.log_grew.notify_all()
            return identity

    def replicate(self, peer):
        while True:
            with self.log_grew:
                self.log_grew.wait_for(
                    lambda: self.leader == self.name and self.next[peer] < len(self.log), HEARTBEAT_S
                )
                if self.leader != self.name:
                    continue
                request = protocol.append_request(self, self.next[peer], ENTRIES_MAX)
                address = self.addresses.get(peer)
            reply = connection.call(address, request)
            if not protocol.is_ok(reply):
                time.sleep(HEARTBEAT_S)
                continue
            with self.lock:
                self.enter_term(reply["term"])
                if self.term != request["term"]:
                    continue
                if reply["matches"]:
                    self.next[peer] = request["start"] + len(request["entries"])
                    self.note_match(peer, self.next[peer])
                else:
                    self.next[peer] = max(0, min(request["start"] - 1, reply["length"]))

    def note_match(self, name, length):
        with self.lock:
            self.match[name] = length
            self.commit(self.log.committable(self.match.values(), self.term))

    def commit(self, length):
        with self.commit_grew:
            if length > self.committed:
                self.committed = length
                self.commit_grew.notify()

    def apply(self):
        store = machine.Machine()  # only this thread uses it
        while True:
            with self.commit_grew:
                while store.applied == self.committed:
                    self.commit_grew.wait()
                entries = self.log.entries[store.applied : self.committed]
            for entry in entries:
                reply = store.apply(entry["command"])
                with self.lock:
                    result = self.clients.get((store.applied, entry["term"]))
                if result:
                    result.set_result(reply)


class Registry:
    fields = protocol.REGISTRY_FIELDS

    def __init__(self):
        self.lock = threading.Lock()
        self.registry = registry.Registry()

    def loops(self):
        return []

    def answer(self, request):
        with self.lock:
            return self.registry.answer(request, time.monotonic())


def begin_call(address, request):
    """Send a request from a new thread, and return a future for the reply."""
    future = Future()

    def run():
        future.set_result(connection.call(address, request))
        connection.close()

    threading.Thread(target=run).start()
    return future


def talk(server, sock):
    with suppress(OSError), sock, sock.makefile("rb") as lines:
        for line in lines:
            request = protocol.decode(line)
            sock.sendall(protocol.encode(protocol.refuse(request, server.fields) or server.answer(request)))
    connection.close()


def accept(server, listener):
    while True:
        with suppress(ConnectionError):
            sock, _ = listener.accept()
            threading.Thread(target=talk, args=(server, sock)).start()


def supervise(futures):
    """End the process when a loop fails, as the disk thread does after a failed fsync."""
    for future in as_completed(futures):
        traceback.print_exception(future.exception())
        os._exit(1)


def main(name, address, registry_address):
    server = Registry() if name == "registry" else Node(name, address, registry_address)
    listener = socket.create_server(protocol.host_and_port(address))
    loops = [*server.loops(), partial(accept, server, listener)]
    # An executor refuses new work once the main thread has returned, so it gets all of its work now.
    pool = ThreadPoolExecutor(len(loops), thread_name_prefix=name)
    threading.Thread(target=supervise, args=([pool.submit(loop) for loop in loops],)).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
