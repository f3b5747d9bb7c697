"""A correct Raft in one thread, with the protocol of course/v3_3.py. The course's checker must accept it.

    python3 select_loop.py NAME ADDRESS REGISTRY

Each round of the loop handles the ready sockets, and then saves. Messages wait in buffers until the save is done.
Unlike the course's program, it:

- uses non-blocking sockets with select.select and connect_ex, and keeps its connections open;
- never reads a clock, and counts ticks instead;
- writes binary records with a CRC, through os.open and os.write;
- keeps the rules in a core without I/O, and puts reads into the log.
"""

import errno
import os
import random
import select
import socket
import sys
from functools import partial

from parts import core, protocol, records, registry

TICK_S = 0.02
ROUNDS_PER_TICK = 20
HEARTBEAT_TICKS = 4
ELECTION_TICKS = (35, 70)
SILENCE_TICKS = 35
CLIENT_TICKS = 90


class Connection:
    """A socket with buffers. It carries one request at a time."""

    def __init__(self, sock, address=None):
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock
        self.address = address  # None if the other side has connected
        self.connecting = address is not None
        self.received, self.unsent = bytearray(), bytearray()
        self.ended = False  # the other side sends no more
        self.owes_reply = False
        self.on_reply = None
        self.silent_ticks = self.silent_ticks_max = 0

    def fileno(self):
        return self.sock.fileno()

    def reply(self, message):
        self.unsent += protocol.encode(message)
        self.owes_reply = False

    def take_message(self):
        line, _, self.received = self.received.partition(b"\n")
        return protocol.decode(line)

    def write(self):
        if self.connecting and (code := self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
            raise OSError(code, os.strerror(code))
        self.connecting = False
        del self.unsent[: self.sock.send(self.unsent)]

    def read(self):
        chunk = self.sock.recv(65536)
        self.received += chunk
        self.ended = not chunk
        self.silent_ticks = 0


class Loop:
    """The network. A subclass provides `fields` and `on_request`."""

    def __init__(self, address):
        self.listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.listener.bind(protocol.host_and_port(address))
        self.listener.listen(128)
        self.listener.setblocking(False)
        self.connections = []
        self.ticks = 0

    def run(self):
        while True:
            self.tick()
            self.finish_round()
            for _ in range(ROUNDS_PER_TICK):  # the limit lets time pass under load, too
                if not self.poll():
                    break
                self.finish_round()
            # Only a wait that no socket can interrupt has a known length.
            select.select([], [], [], TICK_S)

    def poll(self):
        """Handle the sockets that are ready. Return whether there were any."""
        readers = [each for each in self.connections if not each.ended and not each.connecting]
        writers = [each for each in self.connections if each.unsent]
        readable, writable, _ = select.select([self.listener, *readers], writers, [], TICK_S / ROUNDS_PER_TICK)
        for connection in list(self.connections):
            try:
                if connection in writable:
                    connection.write()
                if connection in readable:
                    connection.read()
            except BlockingIOError:
                pass
            except OSError:
                self.close(connection)
        for connection in list(self.connections):  # after all writes, so that no new message leaves before the save
            self.dispatch(connection)
        if self.listener in readable:
            try:
                self.connections.append(Connection(self.listener.accept()[0]))
            except OSError:
                pass  # the client has hung up already
        return bool(readable or writable)

    def dispatch(self, connection):
        while b"\n" in connection.received and not connection.owes_reply:
            message = connection.take_message()
            if connection.address:
                on_reply, connection.on_reply = connection.on_reply, None
                if on_reply:
                    on_reply(message)
            elif error := protocol.refuse(message, self.fields):
                connection.reply(error)
            else:
                connection.owes_reply = True
                self.on_request(message, connection.reply)
        if connection.ended and not connection.owes_reply and not connection.unsent:
            self.close(connection)

    def call(self, address, request, on_reply, silent_ticks_max=SILENCE_TICKS):
        """Send a request once. `on_reply` gets the reply, or None."""
        idle = (each for each in self.connections if each.address == address and not each.on_reply and not each.ended)
        connection = (next(idle, None) or self.connect(address)) if address else None
        if connection is None:
            on_reply(None)
            return
        connection.unsent += protocol.encode(request)
        connection.on_reply = on_reply
        connection.silent_ticks, connection.silent_ticks_max = 0, silent_ticks_max

    def connect(self, address):
        connection = Connection(socket.socket(), address)
        if connection.sock.connect_ex(protocol.host_and_port(address)) not in (0, errno.EINPROGRESS):
            connection.sock.close()
            return None
        self.connections.append(connection)
        return connection

    def close(self, connection):
        self.connections.remove(connection)
        connection.sock.close()
        if connection.on_reply:
            connection.on_reply(None)

    def tick(self):
        self.ticks += 1
        for connection in list(self.connections):
            connection.silent_ticks += 1
            if connection.address and connection.silent_ticks > connection.silent_ticks_max:
                self.close(connection)  # a late reply must not answer the next request

    def finish_round(self):
        """Runs before the messages of this round leave."""


class Registry(Loop):
    fields = protocol.REGISTRY_FIELDS

    def __init__(self, address):
        super().__init__(address)
        self.registry = registry.Registry()

    def on_request(self, request, reply):
        reply(self.registry.answer(request, self.ticks * TICK_S))


class Node(Loop):
    fields = protocol.NODE_FIELDS

    def __init__(self, name, address, registry_address):
        self.file = os.open(f"{name}.wal", os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
        term, vote, entries, size = records.replay(b"".join(iter(partial(os.read, self.file, 65536), b"")))
        os.ftruncate(self.file, size)
        os.fsync(self.file)
        records.sync_directory(".")
        super().__init__(address)
        self.raft = core.Raft(name, term, vote, entries)
        self.registration = {"op": "register", "name": name, "address": address}
        self.registry_address = registry_address
        self.registering = False
        self.addresses = {}
        self.clients = {}  # by the identity of an entry: the last tick for the reply, and the function that sends it
        self.election_tick = None

    def on_request(self, request, reply):
        raft = self.raft
        if request["op"] == "status":
            reply(protocol.status(raft, self.addresses))
        elif request["op"] == "vote":
            reply(raft.on_vote(request))
        elif request["op"] == "append":
            reply(raft.on_append(request))
        elif raft.leads:
            self.clients[raft.propose(request)] = (self.ticks + CLIENT_TICKS, reply)
        elif error := protocol.refuse_to_forward(request, raft.leader, self.addresses):
            reply(error)
        else:
            forwarded = {**request, "forward": False}
            self.call(self.addresses[raft.leader], forwarded, lambda got: reply(got or protocol.TIMEOUT), CLIENT_TICKS)

    def on_registered(self, reply):
        self.registering = False
        if protocol.is_ok(reply):
            self.addresses = protocol.addresses_in(reply)

    def tick(self):
        if self.ticks % HEARTBEAT_TICKS == 0:
            self.raft.broadcast()
            if not self.registering:
                self.registering = True
                self.call(self.registry_address, self.registration, self.on_registered)
        if self.ticks == self.election_tick:
            self.raft.on_election_timeout()
        for identity, (last_tick, reply) in list(self.clients.items()):
            if self.ticks >= last_tick:
                del self.clients[identity]
                reply(protocol.TIMEOUT)
        super().tick()

    def finish_round(self):
        raft = self.raft
        if unsaved := raft.take_unsaved():  # an OSError here ends the process
            record = memoryview(records.pack(*unsaved))
            while record:
                record = record[os.write(self.file, record) :]
            os.fsync(self.file)
        for identity, result in raft.apply_committed():
            if identity in self.clients:
                _, reply = self.clients.pop(identity)
                reply(result)
        for peer, request in raft.take_requests():
            self.call(self.addresses.get(peer), request, partial(raft.on_reply, peer, request))
        if raft.restart_timer:
            raft.restart_timer = False
            self.election_tick = self.ticks + random.randint(*ELECTION_TICKS)


if __name__ == "__main__":
    loop = Registry(sys.argv[2]) if sys.argv[1] == "registry" else Node(*sys.argv[1:])
    loop.run()
