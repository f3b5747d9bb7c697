"""A state machine with one queue. The test supplies the leader's clock readings."""

from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare, well_formed
from ddb.protocol.grammar import at_level, timed, unwrapped
from ddb.protocol.queue_keys import parse, place_of, queue_prefix
from ddb.state.table import ENDS
from ddb.strict_json import decode, decode_value
from tests.support.state_machines import MemoryMachine, whole_digest

NAME = 'a/"\\%🦉'
PREFIX = queue_prefix(NAME)


def key(folder, number, priority=100):
    return f"{PREFIX}{folder}/{place_of(priority, number)}"


class Db(MemoryMachine):
    def __init__(self, level=5):
        super().__init__()
        self.machine.queues.set_level(level)
        self.clock_ms = 1000
        self.lease = self.grant()

    def grant(self):
        return self.ask("lease_grant", ttl=10)["lease"]

    def send(self, user=0, **request):
        """Apply a write the way a follower does, by decoding the bytes of the leader's log entry."""
        entry, command = prepare(request, user)
        assert well_formed(entry, decode_value(entry))
        entry, command = at_level(4, entry, command)
        if request.get("delay") or self.machine.queues.needs_clock(unwrapped(command)):
            entry, _ = timed(self.clock_ms, entry, command)
        (reply,) = self.machine.apply_batch(encode_batch(self.machine.applied + 1, 1, 77, [entry]))
        return decode(reply)

    def __call__(self, op, **fields):
        lease = {"lease": self.lease} if op in ("take", "complete", "give_back") else {}
        return self.send(op=f"queue_{op}", queue=NAME, **(lease | fields))

    def wait(self, ms):
        self.clock_ms += ms
        self.apply(["expire", self.clock_ms, [key for key, row in self.table.rows() if row[ENDS]]])

    def numbers(self, folder):
        assert self.table.digest == whole_digest(self.table)
        return [item.number for key, _ in self.table.rows() if (item := parse(key)) and item.folder == f"{folder}/"]
