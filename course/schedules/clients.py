"""The clients of a run. They increment a counter, write unique values, and read. Every reply is checked."""

import itertools
from collections.abc import Callable, Sequence
from functools import partial

from course.checker.clients import COUNTER
from course.checker.cluster import NOTHING_DONE, get, incr, put
from course.checker.history import NotLinearizable, Operation, judge
from course.checker.peers import KEY
from course.checker.story import CLIENT, Message
from course.schedules import guarantees
from course.schedules.actions import Ask
from course.schedules.entries import Entries
from course.schedules.messages import Messages
from course.schedules.trace import Call, Origin, Trace
from course.simulation.scheduler import scheduler


class Clients:
    """Sends each request from a separate client, which waits indefinitely for the reply."""

    def __init__(self, names: Sequence[str], messages: Messages, entries: Entries, trace: Trace) -> None:
        self.stale_reads = True
        self._names = names
        self._messages = messages
        self._entries = entries
        self._fail = trace.fail
        self._history: dict[Operation, Call] = {}  # the operations on the counter
        self._refused: list[Call] = []
        self._numbers = itertools.count(1)

    def ask(self, ask: Ask) -> None:
        """Execute an `Ask` action."""
        if ask.op == "session":
            self._messages.call(Call(CLIENT, ask.node, {"op": "session_open"}, scheduler.now), self._send_twice)
        elif ask.op == "snapshot":
            self.send(ask.node, {"op": ask.op})
        elif ask.member:
            self.send(ask.node, {"op": ask.op, "name": ask.member})
        elif ask.op == "put":
            self.send(ask.node, self.new_put())
        else:
            self.send(ask.node, incr(COUNTER) if ask.op == "incr" else get(COUNTER))

    def new_put(self) -> Message:
        """Build a `put` with a unique value, which lets the checker find the entry for this particular attempt."""
        return put(KEY, f"town {next(self._numbers):03}")

    def send(
        self, node: str, request: Message, then: Callable[[Call], object] = bool, origin: Origin = "sender"
    ) -> Call:
        """Send a request. Call `then` when the reply arrives, or when it becomes clear that none will."""
        call = Call(CLIENT, node, request, scheduler.now, origin)
        operation = Operation(request["op"], node, scheduler.now)

        def finish(_: Call) -> None:
            if call.fate == "lost" or (call.reply or {}).get("error") in NOTHING_DONE:
                self._history.pop(operation, None)
                self._refused.append(call)
            self._judge_reply(operation, call)
            then(call)

        if request.get("key") == COUNTER:
            self._history[operation] = call
        self._messages.call(call, finish)
        return call

    def _send_twice(self, opening: Call) -> None:
        """Send the same `incr` to two nodes, within one session. The two requests count as a single operation."""
        if opening.reply and opening.reply.get("ok") and "client" in opening.reply:
            request = incr(COUNTER, client=opening.reply["client"], seq=1)
            operation = Operation("incr", opening.receiver, scheduler.now)
            for node in (opening.receiver, self._names[self._names.index(opening.receiver) - 1]):
                call = self._history[operation] = Call(CLIENT, node, request, scheduler.now)
                self._messages.call(call, partial(self._judge_reply, operation))

    def _judge_reply(self, operation: Operation, call: Call) -> None:
        node, reply = call.receiver, call.reply
        if not (reply and reply.get("ok")):
            return
        if operation.op == "put" and not self._committable(call.request["value"]):
            self._fail(guarantees.COMMITS, node, f"{node} acknowledged a write that was not committed.", call)
        if operation not in self._history:
            return
        value = reply.get("value") if reply.get("found", True) else 0
        if type(value) is not int:
            self._fail(
                guarantees.LINEARIZABLE,
                node,
                "The reply's `value` is not an integer. Does this reply belong to a different entry?",
                call,
            )
        elif value > (count := self._committable(COUNTER)):
            wrong = (
                f"{node} reported a count of {value}, but the committed entries allow at most {count}. "
                "An entry was applied either twice or before it was committed."
            )
            self._fail(guarantees.LINEARIZABLE, node, wrong, call)
        elif operation.value is None:
            operation.node, operation.value, operation.ended_s = node, value, scheduler.now
            self._history[operation] = call
        elif operation.value != value:
            wrong = "The same write in a session got two different replies."
            self._fail(guarantees.LINEARIZABLE, node, wrong, self._history[operation], call)

    def _committable(self, word: str) -> int:
        """Count the entries that may be committed and contain `word`, however the program represents its commands."""
        return sum(word in entry.text for entry in self._entries.committable.values())

    def judge_history(self) -> None:
        """Check that all the replies so far are consistent with each other and with the committed entries."""
        for call, entry in itertools.product(self._refused, self._entries.committed.values()):
            if call.request["op"] == "put" and call.request["value"] in entry.text:
                wrong = f"{call.receiver} told the client that the write had no effect, but the write was committed."
                self._fail(guarantees.LINEARIZABLE, call.receiver, wrong, call, entry.call)
        try:
            judge(list(self._history), self.stale_reads)
        except NotLinearizable as error:
            last = error.operations[-1]
            is_stale = last.op == "get" and len(error.operations) > 1
            guarantee = guarantees.FRESH_READS if is_stale else guarantees.LINEARIZABLE
            self._fail(guarantee, last.node, f"{error.reason}.", *(self._history[one] for one in error.operations))
