"""A state machine with a history and a real snapshot file, without Raft."""

from ddb.config import CheckpointPolicy
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import timed
from ddb.state.history import History, prepare_history
from ddb.state.kv import StateMachine
from ddb.store import Store
from ddb.strict_json import decode


class Db:
    def __init__(self, path, **policy):
        self.path, self.policy = path, CheckpointPolicy(**policy)
        self.open()

    def open(self):
        self.store = Store.open(self.path)
        self.machine = StateMachine(self.store, self.store.meta.applied)
        self.history = History(self.machine.applied, self.policy, self.store)
        self.machine.on_changes = self.history.take

    def write(self, request, user=0):
        entry, _ = prepare(request, user)
        entries = [timed(0, b'["noop"]', ["noop"])[0], entry] if request.get("ttl") and "key" in request else [entry]
        return decode(self.machine.apply_batch(encode_batch(self.machine.applied + 1, 1, 0, entries))[-1])

    def read(self, **request):
        return decode(self.history.answer(self.store, prepare_history(request), self.machine.applied))

    def changes(self):
        return self.read(op="history", previous=True, limit=1000)["changes"]

    def begin(self):
        return self.store.begin_checkpoint(self.machine.applied, 1, None, self.history.extract(self.machine.applied))

    def checkpoint(self):
        begun = self.begin()
        begun.write()
        self.store.finish_checkpoint(begun)

    def restart(self):
        self.checkpoint()
        self.store.close()
        self.open()
