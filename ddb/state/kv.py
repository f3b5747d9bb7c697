"""The state machine: what each command of the log does to keys, sessions and leases.

Raft gives every member the same log. The members then have the same data only if applying an entry is deterministic
(Raft §2). So nothing here reads a clock, draws a random number, or depends on the version of Python. The data is kept
in a `Table` (table.py), which may be in memory or on a disk.

protocol/grammar.py lists the commands. The method with a command's name applies it, so begin with `_put`. The
commands of queues have their methods in queues.py.

Invariants:
- The same batches, applied in order, give the same rows, replies and digest on every node. That includes the wording of
  errors, even between two versions of ddb, because sessions store replies and the digest covers sessions.
- A new rule applies only to entries that name a later feature level (`grammar.at_level`). Otherwise an upgraded node A
  could accept an entry that an older node B refuses, and their data would differ.
- A command that is refused has changed nothing. If a transaction fails halfway, its changes are undone, newest first.
- A command that this version does not know stops the node. If B skipped an entry that A and C applied, it would serve
  different data from then on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any, Final

from ddb.errors import BadRequest, Forbidden, Overloaded, SessionExpired, TooLarge, Unauthorized, invariant
from ddb.protocol.codec import begins_cluster, decode_batch
from ddb.protocol.grammar import (
    COMMANDS,
    INNER,
    KEY,
    LIMITS_LEVEL,
    ON_QUEUES,
    OP,
    OPTIONS,
    PLAIN_PUT_LENGTH,
    PUT_VALUE,
    QUEUE_VALUES,
    RANGE,
    READS,
    TAKE_LEASE,
    USER,
    WRAPPERS,
    Command,
    is_sure_put,
    may_reply_much,
    with_parts,
)
from ddb.protocol.messages import Batch
from ddb.protocol.queue_keys import QUEUES, Write, folder_end, queue_prefix
from ddb.state.conditions import TXN_ROWS_MAX, ConditionReader, holds
from ddb.state.expiry import EXPIRED, LoggedClock, has_ended, ttl_field
from ddb.state.leases import Leases, seconds
from ddb.state.queries import answer, count_reply, scan_reply
from ddb.state.queues import NOT_FOUND, Queues
from ddb.state.rights import Rights
from ddb.state.sessions import REPLIES_BYTES_MAX, Sessions, check_reply
from ddb.state.table import (
    CHECKSUM,
    CREATED,
    DIGEST_MASK,
    ENDS,
    PROGRESS_ROWS,
    REV,
    VALUE,
    VERSION,
    Row,
    Table,
    checksum,
)
from ddb.state.users import User, Users
from ddb.strict_json import decode_trusted, encode, encode_string, failure

Change = tuple[int, str, Row | None, Row | None, int, str, int]
"""One change to one key: `(rev, key, new row, old row, session, user, old end)`. The new row is None for a deletion,
and the old row is None for a new key. After a put without a condition, the old row may be only a header (see
`Table.header`). The session is 0 for a write outside of sessions, or EXPIRED. `user` is the name of who wrote, or "".
The old end says how the old row was to end: never (0), WITH_LEASE, or at this time of day, in milliseconds."""
WITH_LEASE: Final = 1

TOO_LONG: Final = "Too many long replies are due at once, so nothing was done; try again later."
OVERLOADED: Final = b'{"ok":false,"error":"overloaded"'

# Every member applies every entry on its event loop, so one slow entry would stall all members at once. These limits
# bound the work. They count rows and bytes, not seconds, so that all members refuse the same entries.
COUNTER_DIGITS_MAX: Final = 100  # `incr` refuses a stored integer with more digits
# A txn whose results add up to more bytes than this is undone, and fails with TooLarge.
REPLY_BYTES_MAX: Final = 16 << 20
SCANNED_ROW_WORK: Final = 8  # each row that a scan returns counts as this many rows against TXN_ROWS_MAX
# A node applies a batch of log entries without a break. Once the conditions in a batch have examined more bytes of
# values than this, its remaining entries with conditions fail with Overloaded.
BATCH_COMPARED_BYTES_MAX: Final = 32 << 20
DELETED_ROWS_MAX: Final = 2000  # one delete_range entry deletes at most this many keys
DELETED_BYTES_MAX: Final = 4 << 20  # a delete_range entry also stops once its deleted values exceed this size
# Every node builds the replies to a batch of log entries. Once they exceed this many bytes in total, the batch's
# remaining txns and conditional writes fail with Overloaded.
BATCH_REPLY_BYTES_MAX: Final = 32 << 20
SMALL_REPLY_BYTES: Final = 4 << 10  # a reply up to this size does not count against BATCH_REPLY_BYTES_MAX


class StateMachine:
    """Applies batches to a table, in the order of the log.

    `applied` is the last index applied. `on_changes` is called after each batch that changed something, with the batch
    and its changes in order.
    """

    def __init__(self, table: Table, applied: int = 0) -> None:
        self.table = table
        self.applied = applied
        self.sessions = Sessions(table.system_records)
        self.leases = Leases(table.system_records)
        self.users = Users(table.system_records)
        self.clock = LoggedClock(table.system_records)
        self.queues = Queues(table, self.leases, self.clock)
        self.on_changes: Callable[[Batch, list[Change]], None] | None = None
        self._changes: list[Change] = []
        self._attached: list[tuple[str, int]] = []  # (key, old lease) for each change of a key's lease, for `_undo`
        self._entry_level = 1  # the feature level whose rules hold for the entry that is being applied
        self._client = 0  # the session whose write is being applied
        self._user: User | None = None  # the user whose write is being applied; None means all rights
        self._reply_bytes_left = 0  # how much of BATCH_REPLY_BYTES_MAX the current batch has left
        self._compared_bytes_left = 0  # how much of BATCH_COMPARED_BYTES_MAX the current batch has left
        self._apply_by_op: dict[str, Callable[[int, Command], bytes]] = {
            op: self._on_queue if op in ON_QUEUES else getattr(self, f"_{op}") for op in COMMANDS if op not in READS
        }

    def close(self) -> None:
        """Make the machine unusable, so that Python frees its sessions and leases without a garbage collection."""
        self._apply_by_op.clear()  # the bound methods in this dict form a reference cycle with the machine

    def check(self, batch: Batch) -> None:
        """Raise BadRequest if `batch` has a command that this version does not know.

        A follower checks this before it appends a batch. Once such a batch was in its log and committed, the follower
        would stop when it applies the batch, and again at every restart.
        """
        try:
            names = {command[OP] for command in batch.commands or []}
            if names != {"put"}:  # puts contain no other commands, so a batch of puts needs no deeper search
                names = {command[OP] for command in with_parts(batch.commands or [])}
        except LookupError, TypeError, AttributeError:
            names = {"?"}
        if not names <= COMMANDS.keys():
            raise BadRequest(
                f"The log has a {min(names - COMMANDS.keys(), key=repr)!r:.50}, which this version of ddb can't apply. "
                "Start this node with the version that the leader has, or a later one."
            )

    def apply_batch(self, batch: Batch) -> list[bytes]:
        """Apply the entries of `batch` and return their replies, one each, in order.

        An entry that changes the members changes no row, but it gets a reply, too. Raises InvariantError if the batch
        is not the next one or holds an unknown command, and CorruptStore if the table is damaged. After either, the
        table must not be used again.
        """
        rev = batch.first
        # Entries are applied in log order, each exactly once (Raft §5.3). A member that skipped or repeated an `incr`
        # would have another count than the others. The `if` avoids formatting the message for every batch.
        if rev != self.applied + 1:
            invariant(False, f"batches are applied in order: {batch} does not follow {self.applied}")
        if batch.config is not None:
            self.applied = batch.last
            if begins_cluster(batch):
                # This cluster was restored from a backup, and the old cluster may have run on after that backup. It may
                # have answered writes that the sessions here don't know, so they can't recognize retries and are
                # closed. It may also have answered keepalives, so leases that were about to expire get their full ttl
                # again.
                self.sessions.expire(list(self.sessions.last_uses()))
                self.leases.renew(list(self.leases.overdue))
            self.queues.set_level(batch.config.level)
            self._jump_numbers(batch, batch.config.level)
            self._digest_records()
            return [b'{"ok":true,"rev":%d}' % rev]
        commands = batch.commands if batch.commands is not None else decode_batch(batch.data).commands
        invariant(commands is not None and len(commands) == batch.last - rev + 1, "a batch has its entries")
        self._reply_bytes_left = BATCH_REPLY_BYTES_MAX
        self._compared_bytes_left = BATCH_COMPARED_BYTES_MAX
        self.clock.begin_batch(batch.term, batch.at_ms)
        replies = [self._apply_entry(index, command) for index, command in enumerate(commands or (), rev)]
        self.applied = batch.last  # not earlier, because a damaged table raises an error halfway
        self._digest_records()
        self._attached.clear()
        if self._changes:
            if self.on_changes is not None:
                self.on_changes(batch, self._changes)
            self._changes = []
        return replies

    def _jump_numbers(self, batch: Batch, level: int) -> None:
        """Keep the queues of a restored cluster from using the old cluster's numbers again."""
        for key, number in self.queues.numbers.jump(batch.last, level, begins_cluster(batch)).items():
            if old := self.table.row(key):
                self._store(batch.last, key, old, b"%d" % number, old[ENDS])
        self._changes.clear()  # the history of a new cluster begins after this batch

    def _digest_records(self) -> None:
        """Update the table's digest (its checksum) for the changes to sessions, leases and users since the last
        call, and cut it to its 64 bits."""
        self.sessions.save()
        table = self.table
        table.digest = (table.digest + table.system_records.growth) & DIGEST_MASK
        table.system_records.growth = 0

    def _apply_entry(self, rev: int, command: Command) -> bytes:
        """Apply one entry, and return its reply. Most entries are puts that can't fail, and take a short cut."""
        is_sure = command[OP] == "put" and (len(command) == PLAIN_PUT_LENGTH or is_sure_put(command))  # saves a call
        if is_sure and QUEUES not in command[KEY]:  # a repair needs the whole old row
            return self._put(rev, command, is_final=True)
        if reply := self._put_if_admitted(rev, command):
            return reply
        reply = self._apply(rev, command)
        if self.queues.plainly_written:
            for writes in self.queues.repairs():
                self._write_all(rev, writes)
        return reply

    def _put_if_admitted(self, rev: int, command: Command) -> bytes | None:
        """The short cut for a put that can't fail, if `_as` and `_once` would certainly let it pass. For any other
        command or wrapper, this does nothing and returns None."""
        write = command[INNER] if command[OP] == "as" else command
        put = write[INNER] if write[OP] == "once" else write
        if not is_sure_put(put) or QUEUES in put[KEY]:
            return None
        user, owner, client, seq = None, 0, 0, 0
        if write is not command:
            user = self.users.by_id.get(owner := command[USER])
            if user is None or not put[KEY].startswith(user.rights.writable):
                return None
        if put is not write:
            _, client, seq, *after, _ = write
            for earlier_client, earlier_seq in after:  # at most one
                if not self.sessions.has_applied(earlier_client, earlier_seq, owner):
                    return None
            if not self.sessions.is_new(client, seq, owner):
                return None
        self._user, self._client = user, client
        reply = self._put(rev, put, is_final=True)
        self._user, self._client = None, 0
        if seq:
            self.sessions.keep(client, seq, rev, reply)
        return reply

    def _apply(self, rev: int, command: Command) -> bytes:
        """Apply one command, and return its reply. If the command is refused, the reply is the error."""
        do = self._apply_by_op.get(command[OP])
        if do is None:
            invariant(False, f"entry {rev} holds {command[OP]!r}, which this version of ddb can't apply; upgrade it")
            raise AssertionError
        mark = len(self._changes), len(self._attached)
        try:
            if self._reply_bytes_left < 0 and may_reply_much(command):  # don't build a reply only to drop it
                raise Overloaded(TOO_LONG)
            reply = do(rev, command)
            if len(reply) > SMALL_REPLY_BYTES:
                self._charge_reply(command[OP], reply)
            return reply
        except (BadRequest, TooLarge, Overloaded, SessionExpired, Unauthorized, Forbidden) as error:
            # The entry is committed and stays in the log, so a refusal is a result like any other. Without the undo, a
            # txn that debits one key and then fails to credit another would be half applied.
            self._undo(*mark)
            self.queues.numbers.undo(rev)
            self.queues.plainly_written.clear()
            return failure(error)

    def _charge_reply(self, op: str, reply: bytes) -> None:
        """Count a reply above SMALL_REPLY_BYTES against the size limits. Raises TooLarge if a session can't store it,
        and Overloaded if the batch's replies exceed BATCH_REPLY_BYTES_MAX. The command is then undone."""
        if op == "user_allow":
            return  # `_undo` can't restore a user's rights, so this reply must not be refused
        if self._client and self._entry_level < LIMITS_LEVEL:
            check_reply(reply)
        elif op not in WRAPPERS:
            # A wrapper such as `once` passes on the reply of its inner command, which was counted already. Refusing it
            # now could also undo a write that a session has just recorded as done.
            self._spend_reply_budget(len(reply))

    def _spend_reply_budget(self, reply_bytes: int) -> None:
        self._reply_bytes_left -= reply_bytes
        if self._reply_bytes_left < 0:
            raise Overloaded(TOO_LONG)

    # --- the steps that all commands share ----------------------------------------------------------------------

    def _store(self, rev: int, key: str, old: Row | None, value: bytes, ends_ms: int = 0) -> Row:
        """Put `value` under `key`, until `ends_ms` if that is not 0. Each write is a new version, even the second one
        in the same entry."""
        created = rev if old is None else old[CREATED]
        version = 1 if old is None else old[VERSION] + 1
        row = (value, rev, created, version, checksum(key, value, rev, created, version, ends_ms), ends_ms)
        self._change(rev, key, old, row)
        return row

    def _change(self, rev: int, key: str, old: Row | None, row: Row | None) -> None:
        """Replace the row `old` with `row`, update the digest, and record the change for the history and for `_undo`.
        `old` is None for a new key, and `row` is None for a deletion."""
        table = self.table
        if row is not None:
            table.put(key, row, old)
            table.digest += row[CHECKSUM] * row[CHECKSUM]
        elif old is not None:
            table.remove(key, old)
        old_end = 0
        if old is not None:
            table.digest -= old[CHECKSUM] * old[CHECKSUM]
            if old[ENDS]:
                old_end = self.clock.time_of_day_ms(old[ENDS])
            elif key in self.leases.of:
                old_end = WITH_LEASE
        writer = "" if self._user is None else self._user.name
        self._changes.append((rev, key, row, old, self._client, writer, old_end))
        if not len(self._changes) % PROGRESS_ROWS:
            table.on_progress()
        if QUEUES in key:  # quicker than `startswith`
            self.queues.changed(rev, key, old, row)

    def _undo(self, changes: int, attached: int) -> None:
        """Undo the newest changes, until `_changes` has only `changes` items and `_attached` has only `attached`."""
        while len(self._changes) > changes:
            rev, key, row, old, *_ = self._changes.pop()
            self._change(rev, key, row, old)
            self._changes.pop()  # `_change` has recorded the undo itself as a change
        while len(self._attached) > attached:
            self.leases.attach(*self._attached.pop())

    def _attach(self, key: str, lease: int) -> None:
        """Attach `key` to `lease` (0: to none), and remember the old lease."""
        old = self.leases.attach(key, lease)
        if old != lease:
            self._attached.append((key, old))

    def _all_hold(self, conditions: Iterable[dict[str, Any]]) -> bool:
        """Whether all `conditions` are true. Raises TooLarge or Overloaded if they would read too much data."""
        if conditions and self._compared_bytes_left < 0:
            raise Overloaded("Other conditions have compared large values just now, so nothing was done; try again.")
        values = ConditionReader(self._entry_level)
        try:
            return all(holds(self.table, condition, values) for condition in conditions)
        finally:
            self._compared_bytes_left -= values.bytes

    # --- keys ---------------------------------------------------------------------------------------------------

    def _put(self, rev: int, command: Command, is_final: bool = False) -> bytes:
        """Set a key to a value if the conditions hold, and give it its lease or its time.

        `is_final` says that the put can neither fail nor be undone, so that the header of the old row suffices.
        """
        key, value = command[KEY], command[PUT_VALUE]
        old = self.table.header(key) if is_final else self.table.row(key)
        lease = ends_ms = 0
        reply = b'{"ok":true,"rev":%d,"version":%d}'
        if len(command) > PLAIN_PUT_LENGTH:
            options = command[OPTIONS]
            if lease := options.get("lease", 0):
                # The lease may have ended since the client sent this put. Nothing would ever delete its key then.
                self.leases.require(lease, self._owner)
            if "if" in options:
                # Conditions are tested now, not when the request arrives. If two clients both put a key "if it does not
                # exist", both requests may arrive while it is missing, but only the first in the log succeeds.
                if not self._all_hold(options["if"]):
                    return _not_applied(b"", old)
                reply = b'{"ok":true,"applied":true,"rev":%d,"version":%d}'
            if old is not None and "keep_ttl" in options:
                # A lease is an end, too. If the key lost it here, it would stay for ever.
                ends_ms = old[ENDS]
                lease = self.leases.of.get(key, 0)
            else:
                ends_ms = self._end_for(options)
        data = value if type(value) is bytes else encode_string(value) if type(value) is str else encode(value)
        row = self._store(rev, key, old, data, ends_ms)
        if lease or key in self.leases.of:  # otherwise the end of an old lease would delete the new value
            self._attach(key, lease)
        return reply % (rev, row[VERSION])

    def _delete(self, rev: int, command: Command) -> bytes:
        _, key, *options = command
        old = self.table.row(key)
        if options and not self._all_hold(command[OPTIONS]["if"]):
            return _not_applied(b',"deleted":0', old)
        if old is not None:
            self._change(rev, key, old, None)
            self._attach(key, 0)
            if info := self.queues.after_delete(key):
                self._delete(rev, ["delete", info])
        applied = b',"applied":true' if options else b""
        return b'{"ok":true%b,"deleted":%d,"rev":%d}' % (applied, old is not None, rev)

    def _delete_range(self, rev: int, command: Command) -> bytes:
        """Delete the keys of a range until DELETED_ROWS_MAX or DELETED_BYTES_MAX is reached. The reply's `next` is the
        first key that is left, or null if the whole range is deleted."""
        _, start, end = command
        found: list[tuple[str, Row]] = []
        size = 0
        following = b"null"
        for key, row in self.table.rows(start, end):
            if len(found) == DELETED_ROWS_MAX or size > DELETED_BYTES_MAX:
                following = encode_string(key)
                break
            found.append((key, row))
            size += len(row[VALUE])
        for key, row in found:
            self._change(rev, key, row, None)
            self._attach(key, 0)
        if following != b"null":
            self.queues.expect_deletion(end)
        return b'{"ok":true,"deleted":%d,"next":%b,"rev":%d}' % (len(found), following, rev)

    def _delete_whole_range(self, rev: int, command: Command) -> tuple[bytes, int]:
        """Delete a range as a part of a transaction. Returns the reply and the number of deleted keys. Raises TooLarge
        if the range exceeds DELETED_ROWS_MAX or DELETED_BYTES_MAX."""
        reply = decode_trusted(self._delete_range(rev, command))
        if reply.pop("next") is not None:
            raise TooLarge(
                f"A transaction may delete ranges of {DELETED_ROWS_MAX} keys or {DELETED_BYTES_MAX} bytes of values; "
                "delete this one outside of it, or in parts."
            )
        return encode(reply), reply["deleted"]

    def _incr(self, rev: int, command: Command) -> bytes:
        _, key, by, *options = command
        old = self.table.row(key)
        value = self.queues.count_from(key, 0 if old is None else _integer(key, old[VALUE])) + by
        # Only the `incr` that creates a counter sets its end. Otherwise a rate limit would never end for a busy client.
        ends_ms = self._end_for(options[0] if options else {}) if old is None else old[ENDS]
        row = self._store(rev, key, old, encode(value), ends_ms)
        ttl = ttl_field(ends_ms, self.clock.read_ms) if ends_ms else b""
        return b'{"ok":true,"value":%b,"rev":%d,"version":%d%b}' % (row[VALUE], rev, row[VERSION], ttl)

    def _batch(self, rev: int, command: Command) -> bytes:
        _, parts = command
        for part in parts:
            self._apply_by_op[part[OP]](rev, part)
        return b'{"ok":true,"rev":%d}' % rev

    def _txn(self, rev: int, command: Command) -> bytes:
        _, conditions, then, otherwise = command
        succeeded = self._all_hold(conditions)
        results: list[bytes] = []
        bytes_left = REPLY_BYTES_MAX
        rows_left = TXN_ROWS_MAX
        for operation in then if succeeded else otherwise:
            result, rows = self._txn_step(rev, operation, rows_left)
            rows_left -= rows
            if rows_left < 0:
                raise TooLarge(
                    f"A transaction may look at {TXN_ROWS_MAX} keys in ranges, or return "
                    f"{TXN_ROWS_MAX // SCANNED_ROW_WORK} of them; look at fewer, or ask outside of it."
                )
            bytes_left -= len(result)
            if bytes_left < 0:
                raise TooLarge(f"The results of the transaction are over {REPLY_BYTES_MAX} bytes; read less in it.")
            results.append(result)
        outcome = b"true" if succeeded else b"false"
        return b'{"ok":true,"succeeded":%b,"results":[%b],"rev":%d}' % (outcome, b",".join(results), rev)

    def _txn_step(self, rev: int, operation: Command, rows_left: int) -> tuple[bytes, int]:
        """Apply one operation of a txn. Returns its result, and what it counts against TXN_ROWS_MAX."""
        op = operation[OP]
        if op == "get":
            return answer(self.table, operation, rev, self.clock.read_ms), 0
        if op == "scan":
            most = rows_left // SCANNED_ROW_WORK + 1
            result, rows = scan_reply(self.table, operation[RANGE], rev, self.clock.read_ms, most)
            return result, SCANNED_ROW_WORK * rows
        if op == "count":
            return count_reply(self.table, operation[RANGE], rev, rows_left)
        if op == "delete_range":
            return self._delete_whole_range(rev, operation)
        return self._apply_by_op[op](rev, operation), len(operation[QUEUE_VALUES]) if op == "queue_put" else 0

    # --- queues -------------------------------------------------------------------------------------------------

    def _on_queue(self, rev: int, command: Command) -> bytes:
        op, name, *parts = command
        if op == "queue_take":
            self.leases.require(command[TAKE_LEASE], self._owner)
        rows = size = 0
        while rows < DELETED_ROWS_MAX and size <= DELETED_BYTES_MAX:
            writes, fields = getattr(self.queues, op)(rev, queue_prefix(name), *parts)
            self._write_all(rev, writes)
            if fields != NOT_FOUND or not writes:
                break
            # A take has set an item aside. It goes on to the next, with as much work as a `delete_range` may do.
            rows += len(writes)
            size += sum(len(write.value or b"") for write in writes)
        return b'{"ok":true,%b,"rev":%d}' % (fields, rev)

    def _write_all(self, rev: int, writes: list[Write]) -> None:
        for key, value, ends_ms, lease in writes:
            old = self.table.row(key)
            if value is not None:
                self._store(rev, key, old, value, ends_ms)
            elif old is not None:
                self._change(rev, key, old, None)
            self._attach(key, lease)
            self.queues.plainly_written.pop(key, None)  # the queue has decided this write itself

    # --- elections and upgrades ---------------------------------------------------------------------------------

    def _noop(self, rev: int, _: Command) -> bytes:
        """A new leader logs this, to commit the entries of earlier terms (Raft §8)."""
        return b'{"ok":true,"rev":%d}' % rev

    def _level(self, rev: int, command: Command) -> bytes:
        _, self._entry_level, inner = command
        try:
            return self._apply(rev, inner)
        finally:
            self._entry_level = 1

    def _outcome(self, rev: int, command: Command) -> bytes:
        """Apply an entry that a migration wrote. It lists the writes and the reply that the original command had under
        an older version's rules (engine/migration.py)."""
        _, writes, reply = command
        self._batch(rev, ["batch", writes])
        return str(reply).encode()

    # --- keys that expire ---------------------------------------------------------------------------------------

    def _timed(self, rev: int, command: Command) -> bytes:
        _, clock_ms, inner = command
        self.clock.set(rev, clock_ms)
        return self._apply(rev, inner)

    def _end_for(self, options: dict[str, Any]) -> int:
        """When a key ends that is written now with these `options`. It is 0 if they have no `ttl`."""
        return self.clock.read_ms() + options["ttl"] if "ttl" in options else 0

    def _expire(self, rev: int, command: Command) -> bytes:
        _, clock_ms, keys = command
        self.clock.set(rev, clock_ms)
        for key in keys:
            # A client may have deleted the key, or written it again, after the leader proposed this entry.
            row = self.table.row(key)
            if row is not None and has_ended(row, clock_ms):
                if move := self.queues.when_due(key):
                    self._write_all(rev, move)
                else:
                    self._client = EXPIRED
                    self._change(rev, key, row, None)
                    self._client = 0
        return b'{"ok":true,"rev":%d}' % rev

    # --- users --------------------------------------------------------------------------------------------------

    @property
    def _owner(self) -> int:
        """The id of the user whose write is being applied, or 0. That user owns the sessions and leases it creates."""
        return 0 if self._user is None else self._user.id

    def value_lengths(self, start: str, end: str | None, reverse: bool, expected: int) -> Iterator[int]:
        """The length in bytes of each value in a range (for protocol/request_size.py, like the next two methods)."""
        return (len(row[VALUE]) for _, row in self.table.rows(start, end, reverse, expected))

    def lease_key_count(self, lease: int) -> int:
        """The number of keys that are attached to `lease`."""
        return self.leases.key_count(lease)

    def queue_range(self, name: str) -> dict[str, str]:
        """The range that holds all keys of a queue."""
        prefix = queue_prefix(name)
        return {"start": prefix, "end": folder_end(prefix)}

    def lease_owner(self, user: int) -> int | None:
        """Whose leases `user` may see, renew and revoke: its own (the result is `user`), or everybody's (None) if it
        has all rights. Raises Unauthorized if the user was removed."""
        return None if not user or self.users.require(user).rights.is_admin else user

    def _as(self, rev: int, command: Command) -> bytes:
        """Apply a write on behalf of a user.

        The rights are checked here, in log order. If only the receiving node checked them, a follower that has not yet
        applied a revocation would let the user's write through.
        """
        _, id, inner = command
        user = self.users.require(id)
        user.rights.check(inner)
        self._user = user
        try:
            return self._apply(rev, inner)
        finally:
            self._user = None

    def _user_add(self, rev: int, command: Command) -> bytes:
        _, name, token_hash, allow = command
        self.users.add(rev, name, token_hash, allow)
        return b'{"ok":true,"rev":%d}' % rev

    def _user_allow(self, rev: int, command: Command) -> bytes:
        _, name, changes = command
        user = self.users.named(name)
        changed = self.users.change(user, changes)
        if not changed.rights.include(user.rights):
            self._revoke_access(changed)
        return b'{"ok":true,"allow":%b,"rev":%d}' % (encode(changed.rights.by_prefix), rev)

    def _user_remove(self, rev: int, command: Command) -> bytes:
        _, name = command
        user = self.users.named(name)
        self.users.remove(user)
        self._revoke_access(replace(user, rights=Rights({})))
        self.leases.end_unused(user.id)
        return b'{"ok":true,"rev":%d}' % rev

    def _revoke_access(self, user: User) -> None:
        """Close the indirect ways to keys that `user` has just lost the rights to.

        A retry in one of its sessions could return a stored reply with values that it may no longer read. Revoking one
        of its leases could delete keys that it may no longer write.
        """
        self.sessions.close_all(user.id)
        self.leases.take_away(user.id, lambda key: key.startswith(user.rights.writable))

    # --- sessions and leases ------------------------------------------------------------------------------------

    def _once(self, rev: int, command: Command) -> bytes:
        """Apply a write of a session, unless it was applied before (Raft §8, dissertation §6.3).

        Leader A commits an `incr`, and crashes before it replies. The client retries at the new leader B, so the log
        has the write twice. The second entry must return the stored reply, or the counter would grow by two.
        """
        _, client, seq, *after, inner = command
        reply = self.sessions.recall(client, seq, rev, self._owner)
        if reply is None:
            for earlier_client, earlier_seq in after:  # at most one
                # Suppose the client sent x=1 and then x=2, but the first write was lost, or refused as `overloaded`. If
                # x=2 were applied now, the retry of x=1 would overwrite it.
                if not self.sessions.has_applied(earlier_client, earlier_seq, self._owner):
                    raise Overloaded(
                        "The write before this one is missing, so nothing was done; send both.", resend=True
                    )
            self._client = client
            reply = self._apply(rev, inner)
            self._client = 0
            # `overloaded` asks the client to retry. If the session stored that reply, every retry would get it, too.
            if not reply.startswith(OVERLOADED):
                self.sessions.keep(client, seq, rev, reply)
        elif len(reply) > REPLIES_BYTES_MAX:
            # A stored reply is copied each time it is sent, so many retries of a long one could exhaust the memory.
            self._spend_reply_budget(len(reply))
        return reply

    def _session_open(self, rev: int, _: Command) -> bytes:
        self.sessions.open(rev, self._owner)
        return b'{"ok":true,"client":%d,"rev":%d}' % (rev, rev)

    def _session_close(self, rev: int, command: Command) -> bytes:
        _, client = command
        return b'{"ok":true,"closed":%d,"rev":%d}' % (self.sessions.close(client, self._owner), rev)

    def _session_expire(self, rev: int, command: Command) -> bytes:
        _, unused = command
        return b'{"ok":true,"expired":%d,"rev":%d}' % (self.sessions.expire(unused), rev)

    def _lease_grant(self, rev: int, command: Command) -> bytes:
        _, ttl_ms = command
        self.leases.grant(rev, ttl_ms, self._owner)
        return b'{"ok":true,"lease":%d,"ttl":%b,"rev":%d}' % (rev, encode(seconds(ttl_ms)), rev)

    def _lease_revoke(self, rev: int, command: Command) -> bytes:
        _, lease = command
        self.leases.require(lease, self.lease_owner(self._owner))
        return b'{"ok":true,"deleted":%d,"rev":%d}' % (self._end_leases(rev, [lease]), rev)

    def _lease_expire(self, rev: int, command: Command) -> bytes:
        _, leases = command
        # A client may have revoked one of these leases after the leader proposed this entry.
        existing = [lease for lease in leases if lease in self.leases.ttl_ms]
        return b'{"ok":true,"deleted":%d,"rev":%d}' % (self._end_leases(rev, existing), rev)

    def _lease_time(self, rev: int, command: Command) -> bytes:
        _, clock_ms, overdue, renewed = command
        self.leases.note_time(clock_ms, overdue, renewed)
        return b'{"ok":true,"rev":%d}' % rev

    def _end_leases(self, rev: int, leases: list[int]) -> int:
        """End `leases`, and delete their keys. Returns the number of deleted keys."""
        deleted: list[tuple[str, Row]] = []
        for lease in leases:
            keys = self.leases.keys(lease)
            self.table.prefetch(keys)
            for key in keys:
                row = self.table.row(key)
                invariant(row is not None, "an attached key is there")
                self._change(rev, key, row, None)
                assert row is not None
                deleted.append((key, row))
            self.leases.end(lease)  # only now, so that the changes say that the keys had a lease
        for key, row in deleted:
            self._write_all(rev, self.queues.after_lease(key, row))
        return len(deleted)


def _not_applied(more: bytes, old: Row | None) -> bytes:
    """The reply to a write whose condition is false. It shows the key's current row `old`, and the fields in `more`."""
    if old is None:
        return b'{"ok":true,"applied":false%b,"found":false,"value":null,"rev":0}' % more
    return b'{"ok":true,"applied":false%b,"found":true,"value":%b,"rev":%d}' % (more, old[VALUE], old[REV])


def _integer(key: str, value: bytes) -> int:
    if not value.removeprefix(b"-").isdigit():
        raise BadRequest(f"The value under {_quoted(key)} is not an integer, so it can't be incremented.")
    if len(value) > COUNTER_DIGITS_MAX:
        raise BadRequest(
            f"The integer under {_quoted(key)} has more than {COUNTER_DIGITS_MAX} digits, so it can't be incremented."
        )
    return decode_trusted(value)  # type: ignore[no-any-return]


def _quoted(key: str) -> str:
    """Quote `key` for an error message. This avoids `repr`, whose output depends on the version of Python: sessions
    store error messages, so they must be the same on every node."""
    return encode_string(key if len(key) <= 60 else key[:57] + "…").decode()
