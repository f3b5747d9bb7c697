"""One real node, whose peers the check plays.

A scenario sends the node what a peer would send, and decides what becomes of each message from the node: it is
answered, lost, or its reply is held back. So the rare cases happen on purpose, and not by luck.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar

from course.checker.cluster import NOTHING_DONE, get, incr, leader_in, put
from course.checker.differences import difference
from course.checker.inspected import Inspected
from course.checker.network import Held, Network
from course.checker.processes import NAMES, Found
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

WAIT_S = 10.0  # for the next move of the node, which may be an election on a slow machine
TIMEOUT_S_MIN = 0.15  # the shortest election timeout that docs/course/messages.md allows
TIMEOUT_S_MAX = 3.5  # longer than the longest
SOON_S = 1.0  # for work that a node may leave to another thread, such as applying entries
QUEUED_S = 0.3  # a write that isn't in the log by then is waiting for the previous one
ENDING_S = 3.0  # a process may have closed its connections, and not have ended yet
KEY = "city"  # all writes of these scenarios go to it

Filter = Callable[[Message], bool]  # it sees an `install` as an `append` that has a `snapshot`


def everything(_request: Message) -> bool:
    """A filter for a peer that is well connected."""
    return True


def nothing(_request: Message) -> bool:
    """A filter for a peer that is cut off."""
    return False


def carries(message: Message, value: str) -> bool:
    """Whether a message or an entry has the write of `value`, in whichever form the program keeps it."""
    return value in json.dumps(message)


def all_but(value: str) -> Filter:
    """A filter for a peer that never gets the entry that writes `value`."""
    return lambda request: not carries(request, value)


class Peer:
    """A node that the check plays."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.log: list[Message] = []
        self.hears: Filter = nothing
        self.gives_errors = False  # whether it answers each message with an error
        self.sent_to_it: list[Message] = []  # by the real node, whether it was heard or lost
        self.holds: Filter = nothing  # the reply to such a message is held back
        self.held: Held | None = None  # from then on, the peer hears nothing more
        self.released = threading.Event()

    def number_of(self, value: str) -> int | None:
        """The number of the entry in its log that writes `value`. The first entry has number 1."""
        return next((number for number, entry in enumerate(self.log, 1) if carries(entry, value)), None)


class Peers(Inspected):
    """The peers of the real node, which is called `node`. A subclass knows the messages of its versions."""

    node: ClassVar[str]
    registered: ClassVar[tuple[str, ...]] = NAMES  # the node and its peers
    requests: ClassVar[dict[str, Fields]]  # by `op`: the fields of a message between nodes
    replies: ClassVar[dict[str, Fields]]

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = (self.node,)
        self.peers = {name: Peer(name) for name in self.registered if name != self.node}
        self.network = Network(self.addresses, self._deliver, self.registered)
        self.forwarded: list[Message] = []  # the requests of clients that the node has passed on
        self.last_exchange = ""  # the last message to the node and its reply, as JSON
        self._lock = threading.Lock()  # the peers answer one message at a time
        self._has_sent_nonsense = False

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.network.close()

    def __getitem__(self, name: str) -> Peer:
        return self.peers[name]

    def registry_of(self, name: str) -> str:
        """The network plays the registry."""
        return self.network.registries[name]

    def tell(self, step: str) -> None:
        """Add a sentence to the story."""
        self.story.tell(step)

    # --- messages from the node ----------------------------------------------------------------------------------

    def knows(self, request: Message) -> bool:
        """Whether the played peers answer this kind of request."""
        return request.get("op") in list(self.requests)

    def flaw_in(self, request: Message) -> str:
        """Describe why the node's request is malformed, or return ""."""
        return difference(self.requests[request["op"]], request, allows_more=True) if self.knows(request) else ""

    def answer(self, peer: Peer, request: Message) -> Message:
        """The reply of a played peer that follows the rules."""
        raise NotImplementedError

    def describe(self, receiver: str, request: Message, reply: Message | None) -> str | None:
        """A message between nodes and its reply in words. None if it is not worth telling."""
        raise NotImplementedError

    def observe(self, peer: Peer, request: Message, reply: Message | None) -> None:
        """Called for each of the node's requests. A lost or delayed reply is None."""

    def has_lost_its_majority(self) -> bool:
        """Whether the node stepped down as leader after the scenario cut it off."""
        return False

    def excuses(self, wrong: Wrong) -> bool:
        """A leader that rightly stepped down can't finish the scenario. It must still do nothing unsafe."""
        if isinstance(wrong, Stalled | Interrupted) and self.has_lost_its_majority():
            self.tell(f"{self.node} lost contact with a majority and stepped down. That is allowed, so the run ended.")
            return True
        return False

    def _deliver(self, _sender: str, receiver: str, request: Message) -> Message | Held | None:
        peer = self.peers[receiver]
        if not self.knows(request):
            self.note_request(self.node, request, self.flaw_in(request))
            step = f"{self.node} sent {receiver} {show(request)}.\nThe reply was lost."
            self.story.note(step, Exchange(self.node, receiver, request))
            self.forwarded.append(request)
            return None
        if missing_field(request, self.requests[request["op"]]):
            self._reject(request)
            return None
        with self._lock:
            try:
                is_heard = peer.held is None and peer.hears(as_append(request))
                is_held = is_heard and peer.holds(as_append(request))
                reply = self.answer(peer, request) if is_heard else None
                words = self.describe(receiver, request, reply)
            except (KeyError, TypeError, IndexError):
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
            if is_heard:  # the scenario drops the others on purpose
                self.story.traffic.add(time.monotonic(), self.node, receiver, request, reply)
            peer.sent_to_it.append(as_append(request))
            return peer.held if is_held else reply

    def _reject(self, request: Message) -> None:
        self.note_request(self.node, request, self.flaw_in(request) or "The checker could not interpret it.")
        self._has_sent_nonsense = True

    def hear(self, hears: Filter, *names: str) -> None:
        """From now on, these peers get the messages that the filter lets through. Without names: all."""
        with self._lock:
            for name in names or self.peers:
                self.peers[name].hears = hears

    @contextmanager
    def holding(self, name: str, holds: Filter) -> Iterator[None]:
        """Hold a peer's reply to the next such message back until the end of the block. It hears no later ones."""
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
        """After `holding`, let the peer hear messages again."""
        with self._lock:
            self.peers[name].holds, self.peers[name].held = nothing, None

    def let_calls_time_out(self) -> None:
        """Stop prolonging the calls whose replies are held back."""
        for peer in self.peers.values():
            if peer.held and not peer.released.is_set():
                peer.held.is_silent = True

    @setup()
    def wait_until_held(self, *names: str, op: str = "append") -> Message:
        """Wait for the message that `holding` means, at one of these peers. Return it. A failure names the `op`."""

        def held() -> Held | None:
            with self._lock:  # so that the message is in `sent_to_it`, too
                return next(filter(None, [self.peers[name].held for name in names]), None)

        otherwise = f"{self.node} should have sent `{op}` to {' or '.join(names)} at this point, but did not."
        return self.wait(held, otherwise).request

    def expect_parallel_calls(self, op: str) -> None:
        """All peers hold their replies back. The node must call each of them without waiting for another."""
        self.wait_until_held(*self.peers, op=op)
        if not self.poll(lambda: all(peer.held for peer in self.peers.values()), WAIT_S):
            self.expect_to_answer()
            raise Stalled(f"{self.node} sent `{op}` to only one node, and then waited for the reply.")

    def expect_to_answer(self) -> None:
        """The node must answer `status`, whatever else it waits for."""
        if stuck := self.stuck_node():
            raise Wrong(stuck)

    def wait(self, find: Callable[[], Found | None], otherwise: str) -> Found:
        """Wait until `find` returns something true. If it doesn't, the node is wrong as `otherwise` says."""
        began_at = time.monotonic()

        def look() -> Found | None:
            if self._has_sent_nonsense:
                raise Blocked(self.obstacle)
            if not self.is_running(self.node):
                raise Blocked(f"{self.node} exited.")
            if time.monotonic() - began_at > TIMEOUT_S_MAX:  # it isn't waiting for a timer, so perhaps for a reply
                self.let_calls_time_out()
            return find()

        found = self.poll(look, WAIT_S)
        if found is None:
            raise Stalled(f"{otherwise} The checker waited for {WAIT_S:.0f} seconds.")
        return found

    @setup()
    def let_it_react(self, name: str) -> None:
        """Wait until the node has sent a peer three more messages. By then, it has acted on the earlier replies."""
        sent = self.peers[name].sent_to_it
        count = len(sent) + 3
        self.wait(
            lambda: len(sent) >= count or self.has_lost_its_majority(),
            f"{self.node} should have kept sending {name} `append` requests.",
        )

    # --- messages to the node ------------------------------------------------------------------------------------

    def offer(self, request: Message) -> Message | None:
        """Send the node a peer's message. Return its reply, or None if it gives none or an error."""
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
        """The same as `offer`, but the node must reply."""
        reply = self.offer(request)
        if reply is None:
            fields = ", ".join(f"`{field}`" for field in ("ok", *self.replies[request["op"]]))
            raise Blocked(f"{self.node} should reply with {fields}. The request and its reply:\n{self.last_exchange}")
        return reply

    def status(self) -> Message:
        """The node's `role`, `leader` and `term`, and from its log `last` and `commit`."""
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
        """Send a client's request, and don't wait for the reply. It is empty if none comes."""
        future: Future[Message] = Future()
        threading.Thread(target=lambda: future.set_result(self.call(self.node, request) or {}), daemon=True).start()
        return future

    def _is_ready_for_a_retry(self, reply: Message) -> bool:
        """A new leader may turn clients away until its `noop` is committed and applied. If it did, wait for that."""
        if reply.get("error") not in NOTHING_DONE:
            return False
        self.let_calls_time_out()
        self.pause(SOON_S)
        status = self.status()
        return bool(status["role"] == "leader" and status["commit"])

    @setup()
    def do(self, request: Message, may_retry: bool = True) -> Message:
        """The reply to a client's request at the node, which leads and has a follower."""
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
        """The same, and the reply must have the `expected` fields."""
        if found := difference(expected, self.do(request)):
            raise Wrong(f"The reply should contain {show(expected)}. {found}")

    def begin_write(self, value: str) -> Future[Message]:
        """Let a client write at the leader. Return the future reply as soon as the leader's log has grown."""
        return self._begin_entry(put(KEY, value), f'write "{value}"')

    def begin_incr(self, key: str) -> Future[Message]:
        """The same for an `incr`."""
        return self._begin_entry(incr(key), f'add 1 to "{key}"')

    def begin_incrs(self, key: str, count: int) -> list[Future[Message]]:
        """Several clients send an `incr`, in order. A leader may keep each one waiting until the previous commits."""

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
        """Those clients must get 1, 2, and so on."""
        replies, counts = [self.reply_to(write) for write in writes], list(range(1, len(writes) + 1))
        if [reply.get("value") for reply in replies] == counts:
            return
        if (status := self.status())["commit"] < status["last"]:  # then the replies are not to blame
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
        """Wait for the reply to a write that a client has begun. It is empty if none comes."""
        reply = write.result()
        words = f"The client got {show(reply)}" if reply else "The client got no reply."
        self.story.tell(words, Exchange(CLIENT, self.node, None, reply or None))
        return reply

    def write_before_a_reply_arrives(self, name: str) -> None:
        """A peer answers a message from before a write, which no peer ever gets. The node must not commit it."""
        with self.holding(name, lambda request: request["op"] == "append"):
            self.wait_until_held(name)
            reply = self.begin_write("Oslo")
        self.let_it_react(name)
        self.expect_uncommitted("Oslo", reply)

    def write_at_a_follower(self) -> None:
        """A client writes at the node, whose leader gets the write, but gives no reply."""
        request = put(KEY, "Oslo")
        self.story.tell(f'A client asked {self.node} to write "Oslo".', Exchange(CLIENT, self.node, request))
        reply = self.reply_to(self.begin(request))
        if len(self.forwarded) > 1:
            raise Wrong(f"{self.node} forwarded the write {len(self.forwarded)} times.")
        if reply.get("ok") or (self.forwarded and reply.get("error") in NOTHING_DONE):
            raise Wrong(f"{self.node} could not know whether the write took effect, but it replied {show(reply)}.")

    def expect_committed_at_most(self, count: int, reason: str) -> None:
        """The node must not take more entries as committed."""
        committed = self.status()["commit"]
        if committed > count:
            raise Wrong(f"{self.node} counted {committed} of its entries as committed, even though {reason}.")

    def expect_uncommitted(self, value: str, reply: Future[Message]) -> None:
        """No peer has got the write of this value. The node must not act as if one had."""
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
        """The reply to a client's read. It may be an error: a node need not answer without its peers."""
        reply = self.begin(get(KEY)).result()
        self.story.tell_of_client(self.node, get(KEY), reply)
        return reply
