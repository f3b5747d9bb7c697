"""A correct Raft as an actor, with the protocol of course/v3_3.py. The course's checker must accept it.

    python3 actor.py NAME ADDRESS REGISTRY

One thread owns the state, and the others post events to its queue. It saves after each event, and only then sends.
Unlike the course's program, it:

- has no lock, and keeps its state in the globals of parts/state.py;
- uses threading.Timer for timeouts, and datetime.now as its clock;
- pickles dataclasses into a temporary file, which then replaces the old one;
- uses argparse, logging, socketserver and uuid;
- keeps the rules in a core without I/O, and puts reads into the log.
"""

import argparse
import hashlib
import logging
import os
import pickle
import queue
import random
import socket
import socketserver
import sys
import tempfile
import threading
import uuid
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from parts import core, protocol, records, registry, state

HEARTBEAT_S = 0.1
ELECTION_TIMEOUT_S = (0.7, 1.4)
CALL_TIMEOUT_S = 0.6
CLIENT_TIMEOUT = timedelta(seconds=2)
FILE_NAME = "state.pickle"

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Entry:
    term: int
    command: dict


@dataclass
class Saved:
    term: int
    vote: str | None
    log: list[Entry]


@dataclass
class Client:
    reply_to: queue.Queue
    expires_at: datetime


# --- the disk --------------------------------------------------------------------------------------------------------


def load(name):
    state.directory = Path(f"{name}-data")
    state.directory.mkdir(exist_ok=True)
    for leftover in list(state.directory.glob("*.tmp")):
        leftover.unlink()
    records.sync_directory(".")
    records.sync_directory(state.directory)  # a killed process may have left its last rename unsynced
    saved = Saved(0, None, [])
    with suppress(FileNotFoundError):
        digest, _, body = (state.directory / FILE_NAME).read_bytes().partition(b"\n")
        if hashlib.sha256(body).hexdigest().encode() != digest:
            sys.exit(f"The file of {name} is damaged.")
        saved = pickle.loads(body)
    state.raft = core.Raft(name, saved.term, saved.vote, [vars(entry) for entry in saved.log])
    logger.info("starts in term %d with %d entries", saved.term, len(saved.log))


def save():
    entries = [Entry(entry["term"], entry["command"]) for entry in state.raft.log.entries]
    body = pickle.dumps(Saved(state.raft.term, state.raft.vote, entries))
    with tempfile.NamedTemporaryFile(dir=state.directory, suffix=".tmp", delete=False) as file:
        file.write(hashlib.sha256(body).hexdigest().encode() + b"\n" + body)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, state.directory / FILE_NAME)
    records.sync_directory(state.directory)


# --- the actor -------------------------------------------------------------------------------------------------------


def act():
    try:
        while True:
            handler, arguments = state.mailbox.get()
            handler(*arguments)
            if state.raft:
                finish_event()
    except Exception:  # after a failed save, the node must confirm nothing more
        logger.exception("stops")
        os._exit(1)


def finish_event():
    raft = state.raft
    if raft.take_unsaved():
        save()
    while state.replies:
        reply_to, reply = state.replies.pop()
        reply_to.put(reply)
    for identity, reply in raft.apply_committed():
        if client := state.clients.pop(identity, None):
            client.reply_to.put(reply)
    for peer, request in raft.take_requests():
        send(state.addresses.get(peer), request, partial(raft.on_reply, peer, request))
    if raft.restart_timer:
        raft.restart_timer = False
        if state.election_timer:
            state.election_timer.cancel()
        state.election_id = uuid.uuid4()
        state.election_timer = post_later(random.uniform(*ELECTION_TIMEOUT_S), on_election_timeout, state.election_id)


def on_election_timeout(election_id):
    if election_id == state.election_id:  # a timer can fire just before it is cancelled
        state.raft.on_election_timeout()
        if not state.raft.leads:
            logger.info("campaigns in term %d", state.raft.term)


def on_heartbeat():
    state.raft.broadcast()
    now = datetime.now(UTC)
    for identity, client in list(state.clients.items()):
        if now >= client.expires_at:
            del state.clients[identity]
            client.reply_to.put(protocol.TIMEOUT)
    post_later(HEARTBEAT_S, on_heartbeat)


def on_request(request, reply_to):
    def reply(message):
        state.replies.append((reply_to, message or protocol.TIMEOUT))

    raft = state.raft
    if request["op"] == "status":
        reply(protocol.status(raft, state.addresses))
    elif request["op"] == "vote":
        reply(raft.on_vote(request))
    elif request["op"] == "append":
        reply(raft.on_append(request))
    elif raft.leads:
        state.clients[raft.propose(request)] = Client(reply_to, datetime.now(UTC) + CLIENT_TIMEOUT)
    elif error := protocol.refuse_to_forward(request, raft.leader, state.addresses):
        reply(error)
    else:
        send(state.addresses[raft.leader], request | {"forward": False}, reply, CLIENT_TIMEOUT.total_seconds())


def on_registry_request(nodes, request, reply_to):
    reply_to.put(nodes.answer(request, datetime.now(UTC).timestamp()))


def register(options):
    def on_reply(reply):
        if protocol.is_ok(reply):
            state.addresses = protocol.addresses_in(reply)
        post_later(HEARTBEAT_S, register, options)

    send(options.registry, {"op": "register", "name": options.name, "address": options.address}, on_reply)


# --- the other threads -----------------------------------------------------------------------------------------------


def post(handler, *arguments):
    state.mailbox.put((handler, arguments))


def post_later(delay_s, handler, *arguments):
    timer = threading.Timer(delay_s, post, (handler, *arguments))
    timer.daemon = True
    timer.start()
    return timer


def send(address, request, on_reply, timeout_s=CALL_TIMEOUT_S):
    """Send a request from a new thread. The actor then calls `on_reply` with the reply, or None."""
    threading.Thread(target=lambda: post(on_reply, call(address, request, timeout_s)), daemon=True).start()


def call(address, request, timeout_s):
    if address is None:
        return None
    try:
        with socket.create_connection(protocol.host_and_port(address), timeout_s) as sock, sock.makefile("rb") as lines:
            sock.sendall(protocol.encode(request))
            return protocol.decode(lines.readline())
    except OSError as error:
        logger.debug("no reply from %s: %s", address, error)
        return None


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        reply_to = queue.Queue(maxsize=1)
        with suppress(OSError):
            for line in self.rfile:
                request = protocol.decode(line)
                reply = protocol.refuse(request, self.server.fields)
                if reply is None:
                    post(self.server.on_request, request, reply_to)
                    reply = reply_to.get()
                self.wfile.write(protocol.encode(reply))


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address, fields, on_request):
        super().__init__(protocol.host_and_port(address), Handler)
        self.fields = fields
        self.on_request = on_request


def main():
    parser = argparse.ArgumentParser(description="Run a Raft node or the registry.")
    parser.add_argument("name", choices=["registry", *protocol.NAMES])
    parser.add_argument("address")
    parser.add_argument("registry")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s {options.name} %(levelname)s %(message)s")
    if options.name == "registry":
        server = Server(options.address, protocol.REGISTRY_FIELDS, partial(on_registry_request, registry.Registry()))
    else:
        load(options.name)
        server = Server(options.address, protocol.NODE_FIELDS, on_request)
        post(register, options)
        post(on_heartbeat)
    threading.Thread(target=act, name="actor", daemon=True).start()
    with server:
        server.serve_forever()


if __name__ == "__main__":
    main()
