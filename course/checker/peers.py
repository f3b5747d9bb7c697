"""Tests one real node against fake peers, which the checker impersonates.

A scenario sends the node the messages that a peer would send. It also decides whether each message from the node is
answered, dropped, or answered late. This lets it trigger rare cases deliberately instead of relying on luck.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar

from course.checker.cluster import NOTHING_DONE, get, incr, leader_in, put
from course.checker.differences import difference
from course.checker.inspected import Inspected
from course.checker.network import Held, Network
from course.checker.processes import NAMES
from course.checker.raft_messages import Fields, as_append, missing_field
from course.checker.story import (
    CLIENT,
    Blocked,
    Declined,
    Exchange,
    Interrupted,
    Message,
    Stalled,
    Wrong,
    listed,
    setup,
    show,
)

WAIT_S = 10.0  # how long to wait for the node's next action, which may be an election on a slow machine
TIMEOUT_S_MIN = 0.15  # the shortest election timeout that docs/course/messages.md allows
TIMEOUT_S_MAX = 3.5  # longer than the longest election timeout allowed
SOON_S = 1.0  # how long to wait for background work, such as applying entries
QUEUED_S = 0.3  # a write that isn't in the log after this long is queued behind the previous one
ENDING_S = 3.0  # how long a process may take to exit after it closes its connections
KEY = "city"  # the key that all writes in these scenarios use
CLIENT_OPS = ("status", "get", "put", "incr", "session_open", "snapshot", "member_add", "member_remove")

Filter = Callable[[Message], bool]  # a filter sees an `install` as an `append` with a `snapshot` field


def everything(_request: Message) -> bool:
    """Let every request through. This is the filter for a fully connected peer."""
    return True


def nothing(_request: Message) -> bool:
    """Drop every request. This is the filter for a peer that is cut off."""
    return False


def carries(message: Message, value: str) -> bool:
    """Return whether a message or an entry contains the write of `value`, however the program represents it."""
    return value in json.dumps(message)


def all_but(value: str) -> Filter:
    """Return a filter that drops any request containing the write of `value`."""
    return lambda request: not carries(request, value)


def _read(log: list[Message], key: object) -> Message:
    """Return the reply to a `get`, once the entries of this log have been applied."""
    reply = {"ok": True, "found": False, "key": key, "value": None}
    for command in (entry.get("command", entry) for entry in log):
        if isinstance(command, dict) and command.get("key") == key:
            number: Any = reply["value"] if reply["found"] else 0
            if command.get("op") == "put" or (command.get("op") == "incr" and type(number) is int):
                reply |= {"found": True, "value": command.get("value") if command["op"] == "put" else number + 1}
    return reply


class Peer:
    """A fake node that the checker impersonates."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.log: list[Message] = []
        self.term = 0  # the highest one that it has heard of
        self.leader: str | None = None  # of that term
        self.committed = 0
        self.hears: Filter = nothing
        self.gives_errors = False  # whether it answers each message with an error
        self.sent_to_it: list[Message] = []  # every request from the real node, whether delivered or dropped
        self.holds: Filter = nothing  # selects the request whose reply is held back
        self.held: Held | None = None  # once this is set, the peer receives no more messages
        self.released = threading.Event()

    def number_of(self, value: str) -> int | None:
        """Return the number (starting at 1) of the entry that writes `value`, or None if the log doesn't have it."""
        return next((number for number, entry in enumerate(self.log, 1) if carries(entry, value)), None)


class Peers(Inspected):
    """The fake peers of the real node, whose name is in `node`. Subclasses implement each version's protocol."""

    node: ClassVar[str]
    registered: ClassVar[tuple[str, ...]] = NAMES  # the node and its peers
    requests: ClassVar[dict[str, Fields]]  # the required fields of each `op` that nodes send to each other
    replies: ClassVar[dict[str, Fields]]

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = (self.node,)
        self.peers = {name: Peer(name) for name in self.registered if name != self.node}
        self.network = Network(self.addresses, self._deliver, self.registered)
        self.forwarded: list[Message] = []  # client requests that the node sent to a peer
        self.last_exchange = ""  # the last message to the node and its reply, as JSON
        self._lock = threading.Lock()  # the peers answer one message at a time
        self._has_sent_nonsense = False
        self._loses_writes = False  # the replies to those that the node forwards

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.network.close()

    def __getitem__(self, name: str) -> Peer:
        return self.peers[name]

    def registry_of(self, name: str) -> str:
        """Return the address of the fake registry that the network provides for this node."""
        return self.network.registries[name]

    def tell(self, step: str) -> None:
        """Add a sentence to the story."""
        self.story.tell(step)

    # --- messages from the node ----------------------------------------------------------------------------------

    def knows(self, request: Message) -> bool:
        """Return whether the fake peers handle this kind of request."""
        return request.get("op") in list(self.requests)

    def flaw_in(self, request: Message) -> str:
        """Describe why the node's request is malformed, or return ""."""
        return difference(self.requests[request["op"]], request, allows_more=True) if self.knows(request) else ""

    def answer(self, peer: Peer, request: Message) -> Message:
        """Return the reply that a correct peer would give."""
        raise NotImplementedError

    def heartbeat_to(self, peer: Peer) -> Message:
        """Return a heartbeat from the node. A peer that would hear it also hears the node's client requests."""
        raise NotImplementedError

    def status_of(self, peer: Peer) -> Message:
        """Return a peer's reply to `status`."""
        leader = {"name": peer.leader, "address": self.addresses.get(peer.leader)} if peer.leader else None
        log = {"last": len(peer.log), "commit": peer.committed}
        return {"ok": True, "node": peer.name, "role": "follower", "term": peer.term, "leader": leader, "log": log}

    def describe(self, receiver: str, request: Message, reply: Message | None) -> str | None:
        """Describe a request between nodes and its reply. Return None if they aren't worth including in the story."""
        raise NotImplementedError

    def observe(self, peer: Peer, request: Message, reply: Message | None) -> None:
        """Let a subclass inspect each request from the node. `reply` is None if it was lost or held back."""

    def has_lost_its_majority(self) -> bool:
        """Return whether the node stepped down as leader after the scenario cut it off."""
        return False

    def excuses(self, wrong: Wrong) -> bool:
        """Return whether a failure is excused because the leader legitimately stepped down.

        Such a node can't finish the scenario, so a lack of progress is excused. Unsafe behavior never is.
        """
        if isinstance(wrong, Stalled | Interrupted) and self.has_lost_its_majority():
            self.tell(f"{self.node} lost contact with a majority and stepped down. That is allowed, so the run ended.")
            return True
        return False

    def _deliver(self, _sender: str, receiver: str, request: Message) -> Message | Held | None:
        peer = self.peers[receiver]
        if not self.knows(request):
            self.note_request(self.node, request, self.flaw_in(request))
            self.forwarded.append(request)
            reply = self._answer_as_to_a_client(peer, request)
            step = f"{self.node} sent {receiver} {show(request)}.\n{show(reply) if reply else 'It got no reply.'}"
            self.story.note(step, Exchange(self.node, receiver, request, reply))
            return reply
        if missing_field(request, self.requests[request["op"]]):
            self._reject(request)
            return None
        with self._lock:
            try:
                # A leader may confirm a read by asking for votes again. That needs only a working link.
                is_probe = request["op"] == "vote" and peer.leader == self.node and request["term"] <= peer.term
                is_heard = peer.held is None and peer.hears(self.heartbeat_to(peer) if is_probe else as_append(request))
                is_held = is_heard and peer.holds(as_append(request))
                reply = self.answer(peer, request) if is_heard else None
                words = self.describe(receiver, request, reply)
            except KeyError, TypeError, IndexError:
                self._reject(request)
                return None
            self.story.logs.saw(self.node, receiver, request, reply)
            self.observe(peer, request, None if is_held else reply)
            exchange = Exchange(self.node, receiver, request, reply, is_lost=not is_heard, is_held=is_held)
            if is_held:
                self.story.tell(f"{words}\nThis reply was delayed in the network.", exchange)
                peer.held = Held(as_append(request), reply, peer.released)
            elif words and peer.hears is not nothing:
                self.story.note(words, exchange)
            if is_heard:  # don't record messages that the scenario drops on purpose
                self.story.traffic.add(time.monotonic(), self.node, receiver, request, reply)
            peer.sent_to_it.append(as_append(request))
            return peer.held if is_held else reply

    def _answer_as_to_a_client(self, peer: Peer, request: Message) -> Message | None:
        """A node may use the clients' requests, too: for example, to confirm a read by asking for `status`."""
        if (op := request.get("op")) not in CLIENT_OPS:
            self.unknown_request = self.unknown_request or (
                f"{self.node} sent {peer.name} {show(request)}\nThe checker plays {peer.name}, and can't answer that "
                "request. Use only those in docs/course/messages.md."
            )
            return None
        with self._lock:
            if peer.held is not None or not peer.hears(self.heartbeat_to(peer)):
                return None
            if op == "status":
                return self.status_of(peer)
            if op == "get":
                return _read(peer.log[: peer.committed], request.get("key"))
        unsure = {"ok": False, "error": "timeout", "message": "This node can't tell whether the request took effect."}
        return None if self._loses_writes else unsure

    def _reject(self, request: Message) -> None:
        self.note_request(self.node, request, self.flaw_in(request) or "The checker could not interpret it.")
        self._has_sent_nonsense = True

    def hear(self, hears: Filter, *names: str) -> None:
        """Set the filter that decides which messages reach these peers. If no names are given, set it for all peers."""
        with self._lock:
            for name in names or self.peers:
                self.peers[name].hears = hears

    @contextmanager
    def holding(self, name: str, holds: Filter) -> Iterator[None]:
        """Hold back a peer's reply to the next message that matches `holds`, until the end of the `with` block.

        The peer receives no further messages after that one.
        """
        peer = self.peers[name]
        peer.holds = holds
        try:
            yield
            if peer.held is not None and not peer.held.is_silent:
                self.story.tell(
                    f"{name}'s delayed reply finally arrived.", Exchange(self.node, name, None, peer.held.reply)
                )
        finally:
            peer.released.set()

    def reconnect(self, name: str) -> None:
        """Let a peer receive messages again after `holding`."""
        with self._lock:
            self.peers[name].holds, self.peers[name].held = nothing, None

    def let_calls_time_out(self) -> None:
        """Stop keeping alive the calls whose replies are held back, so that they can time out."""
        for peer in self.peers.values():
            if peer.held and not peer.released.is_set():
                peer.held.is_silent = True

    @setup()
    def wait_until_held(self, *names: str, op: str = "append") -> Message:
        """Wait until one of these peers holds back a reply (see `holding`), and return the request.

        `op` is used only in the failure message.
        """

        def held() -> Held | None:
            with self._lock:  # ensures that the message is also in `sent_to_it`
                return next(filter(None, [self.peers[name].held for name in names]), None)

        otherwise = f"{self.node} should have sent `{op}` to {' or '.join(names)} at this point, but did not."
        return self.wait(held, otherwise).request

    def expect_parallel_calls(self, op: str) -> None:
        """Check that the node calls all its peers in parallel. Every peer must be set to hold back its reply."""
        self.wait_until_held(*self.peers, op=op)
        if not self.poll(lambda: all(peer.held for peer in self.peers.values()), WAIT_S):
            self.expect_to_answer()
            raise Stalled(f"{self.node} sent `{op}` to only one node, and then waited for the reply.")

    def expect_to_answer(self) -> None:
        """Check that the node still answers `status`, even if it is waiting for something else."""
        if stuck := self.stuck_node():
            raise Wrong(stuck)

    def wait[Found](self, find: Callable[[], Found | None], otherwise: str) -> Found:
        """Wait until `find` returns a truthy value, and return it. On timeout, fail with the message `otherwise`."""
        began_at = time.monotonic()

        def look() -> Found | None:
            if self._has_sent_nonsense:
                raise Blocked(self.obstacle)
            if not self.is_running(self.node):
                raise Blocked(f"{self.node} exited.")
            # By now the node can't be waiting for a timer, so it may be waiting for a held reply.
            if time.monotonic() - began_at > TIMEOUT_S_MAX:
                self.let_calls_time_out()
            return find()

        found = self.poll(look, WAIT_S)
        if found is None:
            raise Stalled(f"{otherwise} The checker waited for {WAIT_S:.0f} seconds.")
        return found

    @setup()
    def let_it_react(self, name: str) -> None:
        """Wait until the node sends a peer three more messages, by which time it has processed the earlier replies."""
        sent = self.peers[name].sent_to_it
        count = len(sent) + 3
        self.wait(
            lambda: len(sent) >= count or self.has_lost_its_majority(),
            f"{self.node} should have kept sending {name} `append` requests.",
        )

    # --- messages to the node ------------------------------------------------------------------------------------

    def offer(self, request: Message) -> Message | None:
        """Send the node a message from a peer. Return the reply, or None if it is missing, malformed or an error."""
        reply = self.call(self.node, request)
        self.last_exchange = f"{show(request)}\n{show(reply) if reply else 'no reply'}"
        if reply and reply.get("ok"):
            self.note_reply(self.node, request, reply, difference(self.replies[request["op"]], reply))
        is_usable = reply and reply.get("ok") and not missing_field(reply, self.replies[request["op"]])
        reply = reply if is_usable else None
        sender = request.get("leader") or request["candidate"]
        self.story.logs.saw(sender, self.node, request, reply)
        self.story.tell(self.describe(self.node, request, reply) or "", Exchange(sender, self.node, request, reply))
        return reply

    def send(self, request: Message) -> Message:
        """Like `offer`, but fail unless the node gives a valid reply."""
        reply = self.offer(request)
        if reply is None:
            fields = ", ".join(f"`{field}`" for field in ("ok", *self.replies[request["op"]]))
            raise Blocked(f"{self.node} should reply with {fields}. The request and its reply:\n{self.last_exchange}")
        return reply

    def status(self) -> Message:
        """Return the node's `role`, `leader` and `term`, along with its log's `last` and `commit`, in one flat dict."""
        reply = self.call(self.node, {"op": "status"}) or {}
        if not reply:
            has_ended = self.poll(lambda: not self.is_running(self.node), ENDING_S)
            raise Blocked(f"{self.node} exited." if has_ended else f"{self.node} did not reply to `status`.")
        if reply.get("ok") is False:
            raise Blocked(f'{self.node}\'s `status` should have "ok":true.\n{show(reply)}')
        log = reply["log"] if isinstance(reply.get("log"), dict) else {}
        status = {**reply, **log, "leader": leader_in(reply)}
        if field := missing_field(status, self.replies["status"]):
            flaw = difference(self.replies["status"], status)
            raise Blocked(f"{self.node}'s `status` has no valid `{field}`. {flaw}\n{show(reply)}")
        return status

    # --- clients -------------------------------------------------------------------------------------------------

    def begin(self, request: Message) -> Future[Message]:
        """Send a client request without waiting. The future's result is empty if no reply arrives."""
        future: Future[Message] = Future()
        threading.Thread(target=lambda: future.set_result(self.call(self.node, request) or {}), daemon=True).start()
        return future

    def _is_ready_for_a_retry(self, reply: Message) -> bool:
        """If the node turned a client away, wait briefly and return whether it is now ready for a retry.

        A new leader may reject requests until its `noop` is committed and applied.
        """
        if reply.get("error") not in NOTHING_DONE:
            return False
        self.let_calls_time_out()
        self.pause(SOON_S)
        status = self.status()
        return bool(status["role"] == "leader" and status["commit"])

    @setup()
    def do(self, request: Message, may_retry: bool = True) -> Message:
        """Send a client request and return the reply. The node must be the leader and have a reachable follower."""
        reply = self.begin(request).result()
        self.story.tell_of_client(self.node, request, reply)
        if may_retry and self._is_ready_for_a_retry(reply):
            return self.do(request, may_retry=False)
        if reply.get("error") in ("timeout", *NOTHING_DONE):
            raise Interrupted(
                f"{self.node} was the leader and n1 was accepting all its entries, "
                "so the request should have completed."
            )
        return reply

    def expect(self, request: Message, expected: Message) -> None:
        """Like `do`, but also check that the reply has the `expected` fields."""
        if found := difference(expected, self.do(request)):
            raise Wrong(f"The reply should contain {show(expected)}. {found}")

    def begin_write(self, value: str) -> Future[Message]:
        """Send a client's write to the leader. Return a future for the reply as soon as the leader's log has grown."""
        return self._begin_entry(put(KEY, value), f'write "{value}"')

    def begin_incr(self, key: str) -> Future[Message]:
        """Like `begin_write`, but send an `incr`."""
        return self._begin_entry(incr(key), f'add 1 to "{key}"')

    def begin_incrs(self, key: str, count: int) -> list[Future[Message]]:
        """Send an `incr` from each of `count` clients, in order, and return futures for the replies.

        A leader is allowed to queue each request until the previous one commits.
        """

        def begin_another() -> Future[Message]:
            last = self.status()["last"]
            step = f'Another client asked {self.node} to add 1 to "{key}".'
            self.story.tell(step, Exchange(CLIENT, self.node, incr(key)), may_repeat=True)
            reply = self.begin(incr(key))
            self.poll(lambda: self.status()["last"] > last, QUEUED_S)
            return reply

        length, first = self.status()["last"], self.begin_incr(key)
        if self.status()["last"] == length:
            raise Declined(f"{self.node} did not append the write to its log.")
        return [first, *(begin_another() for _ in range(count - 1))]

    def expect_counts(self, writes: list[Future[Message]]) -> None:
        """Check that the clients from `begin_incrs` receive the counts 1, 2, 3 and so on."""
        replies, counts = [self.reply_to(write) for write in writes], list(range(1, len(writes) + 1))
        if [reply.get("value") for reply in replies] == counts:
            return
        if (status := self.status())["commit"] < status["last"]:  # the bug is in the commit logic, not the replies
            self.note_obstacle(
                f"The checker waited for {self.node} to commit entry {status['last']}, but it never did."
            )
        is_unfinished = any(reply.get("error") in ("timeout", *NOTHING_DONE) for reply in replies)
        values = listed([str(count) for count in counts])
        raise (Interrupted if is_unfinished else Wrong)(f"The clients should have received {values}, in that order.")

    @setup()
    def _begin_entry(self, request: Message, words: str, may_retry: bool = True) -> Future[Message]:
        last = self.status()["last"]
        self.story.tell(f"A client asked {self.node} to {words}.", Exchange(CLIENT, self.node, request))
        reply = self.begin(request)
        self.wait(
            lambda: reply.done() or self.status()["last"] > last, f"{self.node} did not append the write to its log."
        )
        if reply.done() and reply.result().get("error") in NOTHING_DONE:
            if may_retry and self._is_ready_for_a_retry(reply.result()):
                return self._begin_entry(request, words, may_retry=False)
            raise Declined(f"{self.node} should have been the leader, but it replied {show(reply.result())}.")
        return reply

    def reply_to(self, write: Future[Message]) -> Message:
        """Wait for the reply to a pending write and return it. The result is empty if no reply arrives."""
        reply = write.result()
        words = f"The client got {show(reply)}" if reply else "The client got no reply."
        self.story.tell(words, Exchange(CLIENT, self.node, None, reply or None))
        return reply

    def write_before_a_reply_arrives(self, name: str) -> None:
        """Check that the node doesn't commit a write based on the reply to an earlier `append`.

        The peer's reply is held back until the write is in the leader's log. No peer ever receives the write itself.
        """
        with self.holding(name, lambda request: request["op"] == "append"):
            self.wait_until_held(name)
            reply = self.begin_write("Oslo")
        self.let_it_react(name)
        self.expect_uncommitted("Oslo", reply)

    def write_at_a_follower(self) -> None:
        """Send a write to the node while it is a follower, and drop the leader's reply to the forwarded request.

        The node must not forward the write twice, or claim to know whether it took effect.
        """
        request, self._loses_writes = put(KEY, "Oslo"), True
        self.story.tell(f'A client asked {self.node} to write "Oslo".', Exchange(CLIENT, self.node, request))
        reply = self.reply_to(self.begin(request))
        if (count := sum(carries(one, "Oslo") for one in self.forwarded)) > 1:
            raise Wrong(f"{self.node} forwarded the write {count} times.")
        if reply.get("ok") or (count and reply.get("error") in NOTHING_DONE):
            raise Wrong(f"{self.node} could not know whether the write took effect, but it replied {show(reply)}.")

    def expect_committed_at_most(self, count: int, reason: str) -> None:
        """Check that the node considers at most `count` entries committed."""
        committed = self.status()["commit"]
        if committed > count:
            raise Wrong(f"{self.node} counted {committed} of its entries as committed, even though {reason}.")

    def expect_uncommitted(self, value: str, reply: Future[Message]) -> None:
        """Check that the node doesn't acknowledge, commit or apply the write of `value`, which no peer has received."""
        if reply.done() and self.reply_to(reply).get("ok"):
            raise Wrong(f"{self.node} acknowledged the write before any other node had it.")
        self.hear(nothing)
        count = max(len(peer.log) for peer in self.peers.values())
        self.expect_committed_at_most(count, f"no follower had more than {count}")
        for peer in self.peers.values():
            if peer.sent_to_it and peer.sent_to_it[-1].get("committed", 0) > count:
                raise Wrong(f"{self.node} told {peer.name} that an entry was committed before any follower had it.")
        if self.read().get("value") == value:
            raise Wrong(f"{self.node} applied the write before any other node had it.")

    def read(self) -> Message:
        """Send a client's read and return the reply. It may be an error, since a node may need its peers for reads."""
        reply = self.begin(get(KEY)).result()
        self.story.tell_of_client(self.node, get(KEY), reply)
        return reply
