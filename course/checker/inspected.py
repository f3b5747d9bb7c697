"""Inspects the messages of the processes, so that a malformed message isn't reported as a broken rule."""

import json
import re

from course.checker.differences import flaw_in_reply
from course.checker.processes import Processes
from course.checker.raft_messages import NO_PRE_VOTE, is_pre_vote
from course.checker.story import Message, show


class Inspected(Processes):
    """Processes whose messages are checked for obstacles, such as a malformed reply.

    An obstacle doesn't fail a scenario by itself. But if the scenario does fail, the first obstacle is reported as the
    cause.
    """

    obstacle = ""
    unknown_request = ""  # describes a request that the checker left unanswered because it isn't in the protocol

    def note_obstacle(self, sentence: str) -> None:
        """Record an obstacle: an event after which a failure proves nothing about the scenario's rule."""
        self.obstacle = self.obstacle or sentence

    def note_request(self, sender: str, request: Message, flaw: str) -> None:
        """Record an obstacle if a request is malformed or is a pre-vote."""
        if is_pre_vote(request):
            self.note_obstacle(f"{sender} sent {show(request)}\n{NO_PRE_VOTE}")
        elif flaw:
            self.note_obstacle(f"{sender} sent a malformed request. {flaw}\n{show(request)}")

    def note_reply(self, sender: str, request: Message, reply: object, flaw: str) -> None:
        """Record an obstacle if a reply is malformed."""
        if flaw:
            exchange = f"request:  {show(request)}\nreply:    {show(reply)}"
            self.note_obstacle(f"{sender}'s reply to `{request.get('op')}` is malformed. {flaw}\n{exchange}")

    def decode(self, name: str, request: Message, line: bytes) -> Message | None:
        """Parse a reply, and record an obstacle if something is wrong with it."""
        try:
            reply = json.loads(line)
        except ValueError:
            if line.endswith(b"\n"):  # a killed process may leave half a line
                self.note_reply(name, request, line.decode(errors="replace"), "It is not a single line of JSON.")
            return None
        self.note_reply(name, request, reply, flaw_in_reply(request, reply))
        return reply if isinstance(reply, dict) else None

    def unlisted_request(self) -> str:
        """Return a line of advice if the story ends with a request that the program has never heard of, or else ""."""
        exchange = next((step.exchange for step in reversed(self.story.steps) if step.exchange), None)
        if not (exchange and exchange.request and (op := exchange.request.get("op"))):
            return ""
        # This is the error text of `refuse`. If `get` is missing too, it is about a nested request, as in a batch.
        known = re.findall(r"\w+", str(exchange.reply).partition("`op` must be one of")[2])
        return f"\nThe request `{op}` isn't listed in `self.fields` yet." if "get" in known and op not in known else ""
