"""A correct Raft with asyncio, with the protocol of course/v3_3.py. The course's checker must accept it.

    python3 coroutines.py NAME ADDRESS REGISTRY

A task holds an asyncio.Lock from its first change until the disk has them all, so no other task acts on unsaved state.
No timeout cancels a task that holds the lock. Unlike the course's program, it:

- calls fsync through asyncio.to_thread;
- limits each whole request with wait_for, on a connection of its own;
- counts votes with asyncio.wait, and gathers new tasks for replication in each term that it leads;
- backs up a whole term at a time (§5.3), with an optional field `conflict_term` in refusals;
- puts reads into the log, and handles SIGTERM and SIGINT in the loop.
"""

import asyncio
import os
import random
import signal
import sys
import traceback
from bisect import bisect_left, bisect_right
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from operator import itemgetter
from pathlib import Path

from parts import log, machine, protocol, records, registry

HEARTBEAT_S = 0.1
ELECTION_TIMEOUT_S = (0.6, 1.2)
CALL_TIMEOUT_S = 1.0
CLIENT_TIMEOUT_S = 2.0
ENTRIES_MAX = 100
LINE_BYTES_MAX = 1 << 30

term_of = itemgetter("term")
tasks = set()  # the loop itself keeps only weak references


def spawn(coroutine):
    task = asyncio.create_task(coroutine)
    tasks.add(task)
    task.add_done_callback(on_done)
    return task


def on_done(task):
    tasks.discard(task)
    if not task.cancelled() and task.exception():
        crash(task.exception())


def crash(error):
    traceback.print_exception(error)
    os._exit(1)


def now():
    return asyncio.get_running_loop().time()


async def call(address, request, timeout_s=CALL_TIMEOUT_S):
    """Send a request once. Return the reply, or None."""

    async def exchange():
        reader, writer = await asyncio.open_connection(*protocol.host_and_port(address), limit=LINE_BYTES_MAX)
        with closing(writer):
            writer.write(protocol.encode(request))
            await writer.drain()
            return protocol.decode(await reader.readline())

    try:
        return await asyncio.wait_for(exchange(), timeout_s) if address else None
    except OSError:  # includes TimeoutError
        return None


class Node:
    fields = protocol.NODE_FIELDS

    def __init__(self, name):
        self.name = name
        self.peers = [peer for peer in protocol.NAMES if peer != name]
        path = Path(f"{name}.raft")
        self.file = path.open("ab")
        self.term, self.vote, entries, size = records.replay(path.read_bytes())
        self.file.truncate(size)
        os.fsync(self.file.fileno())
        records.sync_directory(path.parent)
        self.lock = asyncio.Lock()
        self.log = log.Log(entries)
        self.leader = None
        self.committed = 0
        self.machine = machine.Machine()
        self.news = {}  # by peer: the event that wakes its replication
        self.clients = {}  # by the identity of an entry: the future for its reply
        self.addresses = {}
        self.restart_timer()

    @asynccontextmanager
    async def transaction(self):
        """Hold the lock, and save all changes before releasing it."""
        async with self.lock:
            before = (self.term, self.vote)
            yield
            if (self.term, self.vote) != before or self.log.has_changes():
                try:
                    self.file.write(records.pack(self.term, self.vote, *self.log.take_changes()))
                    self.file.flush()
                    await asyncio.to_thread(os.fsync, self.file.fileno())
                except OSError as error:
                    crash(error)

    async def register(self, address, registry_address):
        while True:
            reply = await call(registry_address, {"op": "register", "name": self.name, "address": address})
            if protocol.is_ok(reply):
                self.addresses = protocol.addresses_in(reply)
            await asyncio.sleep(HEARTBEAT_S)

    # --- requests ----------------------------------------------------------------------------------------------------

    async def answer(self, request):
        async with self.transaction():
            match request["op"]:
                case "status":
                    return protocol.status(self, self.addresses)
                case "vote":
                    return self.on_vote(request)
                case "append":
                    return self.on_append(request)
            leader = self.leader
            if leader == self.name:
                identity = self.log.add(self.term, request)
                result = self.clients[identity] = asyncio.get_running_loop().create_future()
                for event in self.news.values():
                    event.set()
        if leader != self.name:
            return (
                protocol.refuse_to_forward(request, leader, self.addresses)
                or await call(self.addresses[leader], request | {"forward": False}, CLIENT_TIMEOUT_S)
                or protocol.TIMEOUT
            )
        try:
            return await asyncio.wait_for(result, CLIENT_TIMEOUT_S)
        except TimeoutError:
            return protocol.TIMEOUT
        finally:
            del self.clients[identity]

    def on_vote(self, request):
        self.enter_term(request["term"])
        is_free = request["term"] == self.term and self.vote in (None, request["candidate"])
        granted = is_free and (request["last_term"], request["length"]) >= self.log.position()
        if granted:
            self.vote = request["candidate"]
            self.restart_timer()
        return {"ok": True, "term": self.term, "granted": granted}

    def on_append(self, request):
        self.enter_term(request["term"])
        reply = {"ok": True, "term": self.term, "matches": False, "length": len(self.log)}
        if request["term"] < self.term:
            return reply
        self.leader = request["leader"]
        self.restart_timer()
        start, entries = request["start"], request["entries"]
        if self.log.has(start, request["term_before"]):
            self.log.merge(start, entries)
            self.commit(min(request["committed"], start + len(entries)))
            reply["matches"] = True
        elif 0 < start <= len(self.log):
            reply["conflict_term"] = self.log.term_at(start)
        return reply

    def commit(self, length):
        for entry in self.log.entries[self.committed : max(self.committed, length)]:
            self.committed += 1
            reply = self.machine.apply(entry["command"])
            result = self.clients.get((self.committed, entry["term"]))
            if result and not result.done():
                result.set_result(reply)

    # --- elections ---------------------------------------------------------------------------------------------------

    def restart_timer(self):
        self.election_at = now() + random.uniform(*ELECTION_TIMEOUT_S)

    def enter_term(self, term):
        if term > self.term:
            if self.leader == self.name:
                self.restart_timer()
            self.term, self.vote, self.leader = term, None, None

    async def watch_leader(self):
        while True:
            await asyncio.sleep(max(0.001, self.election_at - now()))
            async with self.transaction():
                if self.leader == self.name:
                    self.restart_timer()
                    continue
                if now() < self.election_at:
                    continue
                self.enter_term(self.term + 1)
                self.vote = self.name
                request = protocol.vote_request(self)
            self.restart_timer()
            spawn(self.campaign(request))

    async def ask_for_vote(self, peer, request):
        reply = await call(self.addresses.get(peer), request)
        if not protocol.is_ok(reply):
            return False
        async with self.transaction():
            self.enter_term(reply["term"])
        return reply["granted"]

    async def campaign(self, request):
        """Collect votes. With a majority, lead until the term ends."""
        term, votes = request["term"], 1
        pending = {spawn(self.ask_for_vote(peer, request)) for peer in self.peers}
        while pending and votes < protocol.MAJORITY:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            votes += sum(task.result() for task in done)
        async with self.transaction():
            if votes < protocol.MAJORITY or self.term != term or self.leader is not None:
                return
            self.leader = self.name
            self.news = {peer: asyncio.Event() for peer in self.peers}
            start = len(self.log)
            self.log.add(term, {"op": "noop"})
        matched = dict.fromkeys(self.peers, 0)
        await asyncio.gather(*(self.replicate(peer, term, start, matched) for peer in self.peers))

    # --- replication -------------------------------------------------------------------------------------------------

    async def replicate(self, peer, term, start, matched):
        while True:
            async with self.lock:
                if self.term != term:
                    return
                news = self.news[peer]
                news.clear()
                request = protocol.append_request(self, start, ENTRIES_MAX)
            reply = await call(self.addresses.get(peer), request)
            if not protocol.is_ok(reply):
                await asyncio.sleep(HEARTBEAT_S)
                continue
            async with self.transaction():
                self.enter_term(reply["term"])
                if self.term != term:
                    return
                if reply["matches"]:
                    start = matched[peer] = start + len(request["entries"])
                    self.commit(self.log.committable([len(self.log), *matched.values()], term))
                else:
                    start = self.back_up(start, reply)
                if start < len(self.log):
                    continue
            with suppress(TimeoutError):
                await asyncio.wait_for(news.wait(), HEARTBEAT_S)

    def back_up(self, start, refusal):
        """Return the next `start` to try. Going back too far only sends some entries again."""
        if refusal["length"] < start:
            return refusal["length"]
        start = bisect_left(self.log.entries, self.log.term_at(start), key=term_of)
        if "conflict_term" in refusal:  # the follower has no entry of a later term before the conflict
            start = min(start, bisect_right(self.log.entries, refusal["conflict_term"], key=term_of))
        return start


class Registry:
    fields = protocol.REGISTRY_FIELDS

    def __init__(self):
        self.lock = asyncio.Lock()
        self.registry = registry.Registry()

    async def answer(self, request):
        async with self.lock:
            return self.registry.answer(request, now())


async def talk(server, reader, writer):
    with suppress(OSError, asyncio.CancelledError), closing(writer):  # only the shutdown cancels this task
        async for line in reader:
            request = protocol.decode(line)
            writer.write(protocol.encode(protocol.refuse(request, server.fields) or await server.answer(request)))
            await writer.drain()


async def main(name, address, registry_address):
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    if name == "registry":
        server = Registry()
    else:
        server = Node(name)
        spawn(server.register(address, registry_address))
        spawn(server.watch_leader())
    listener = await asyncio.start_server(partial(talk, server), *protocol.host_and_port(address), limit=LINE_BYTES_MAX)
    await stopping.wait()
    listener.close()
    await server.lock.acquire()  # never released, so the shutdown cancels no task in the middle of a save


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
