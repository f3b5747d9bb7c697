"""The state machine: what each command of the log does to keys, sessions and leases.

It keeps its data in a `Table` (table.py), and does not know whether that is in memory or on a disk.

Invariants:
- The same batches, applied in order, give the same rows, replies and digest on every node. Sessions keep replies, so
  this includes the texts of errors, also between nodes of two versions.
- So a rule changes only for the entries that name a later feature level (`commands.at_level`).
- A command that is refused has changed nothing. If a transaction fails halfway, its changes are undone, newest first.
- A command that this version does not know stops the node, because skipping it would let the copies drift apart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from operator import eq, gt, lt, ne
from typing import Any, Final
from zlib import crc32

from ddb.errors import BadRequest, Forbidden, Overloaded, SessionExpired, TooLarge, Unauthorized, invariant
from ddb.protocol.codec import begins_cluster, decode_batch
from ddb.protocol.messages import Batch, Command
from ddb.state.commands import LIMITS_LEVEL, READS, SCAN_LIMIT_MAX, WRAPPERS, may_reply_much, with_parts
from ddb.state.leases import Leases, seconds
from ddb.state.rights import Rights
from ddb.state.sessions import REPLIES_BYTES_MAX, Sessions, check_reply
from ddb.state.table import DIGEST_MASK, ReadableTable, Row, Table, checksum
from ddb.state.users import User, Users
from ddb.wire import decode_trusted, encode, encode_string, failure

_COMPARE: Final[dict[str, Callable[[Any, Any], bool]]] = {"=": eq, "!=": ne, "<": lt, ">": gt}

Change = tuple[int, str, Row | None, Row | None, int]
"""rev, key, the row now (None: deleted), the row before (None: there was none), the session that wrote (0: none). After
a plain put, the row before may be only a `Table.header`."""

COUNTER_DIGITS_MAX: Final = 100  # of an integer that can be incremented
TOO_LONG: Final = "Too many long replies are due at once, so nothing was done; try again later."
OVERLOADED: Final = b'{"ok":false,"error":"overloaded"'
REPLY_BYTES_MAX: Final = 16 << 20  # of one txn's results
TXN_ROWS_MAX: Final = 20_000  # read by the range operations of one txn, and again by its range conditions
SCANNED_ROW_WORK: Final = 8  # a row that a scan returns costs as much as this many counted rows
COMPARED_BYTES_MAX: Final = 16 << 20  # of the values that the conditions of one entry have read
BATCH_COMPARED_BYTES_MAX: Final = 32 << 20  # by all conditions of one batch: each node reads them in one turn
DELETED_ROWS_MAX: Final = 2000  # by one step of a delete_range
DELETED_BYTES_MAX: Final = 4 << 20  # of the values that one such step deletes, not counting the last
SCAN_BYTES_MAX: Final = 4 << 20  # of one scan's items
BATCH_REPLY_BYTES_MAX: Final = 32 << 20  # of all but the small replies to one batch; every node builds them
SMALL_REPLY_BYTES: Final = 4 << 10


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
        self.on_changes: Callable[[Batch, list[Change]], None] | None = None
        self._changes: list[Change] = []
        self._attached: list[tuple[str, int]] = []  # keys whose lease this batch has changed, with the old lease
        self._level = 1  # the feature level whose rules hold for the entry that is being applied
        self._client = 0  # the session whose write is being applied
        self._user: User | None = None  # the user whose write is being applied; None has all rights
        self._reply_bytes_left = 0  # for the replies to this batch
        self._compared_bytes_left = 0  # for the conditions of this batch
        self._apply_by_op: dict[str, Callable[[int, Command], bytes]] = {
            "put": self._put,
            "delete": self._delete,
            "delete_range": self._delete_range,
            "incr": self._incr,
            "batch": self._batch,
            "txn": self._txn,
            "level": self._at_level,
            "once": self._once,
            "session_open": self._session_open,
            "session_close": self._session_close,
            "session_expire": self._session_expire,
            "lease_grant": self._lease_grant,
            "lease_revoke": self._lease_revoke,
            "lease_expire": self._lease_expire,
            "lease_time": self._lease_time,
            "as": self._as,
            "user_add": self._user_add,
            "user_allow": self._user_allow,
            "user_remove": self._user_remove,
            "outcome": self._outcome,
            "noop": lambda rev, _: b'{"ok":true,"rev":%d}' % rev,
        }
        self._known = READS.union(self._apply_by_op)

    def close(self) -> None:
        """Stop applying. Sessions and leases are then freed with the last reference to this machine."""
        self._apply_by_op.clear()  # its methods refer to the machine

    def check(self, batch: Batch) -> None:
        """Raise BadRequest if this version can't apply `batch`. A follower must not append such a batch, because it
        would then stop at every start."""
        try:
            names = {command[0] for command in batch.commands or []}
            if names != {"put"}:  # which has no parts
                names = {command[0] for command in with_parts(batch.commands or [])}
        except (LookupError, TypeError, AttributeError):
            names = {"?"}
        if not names <= self._known:
            raise BadRequest(
                f"The log has a {min(names - self._known, key=repr)!r:.50}, which this version of ddb can't apply. "
                "Start this node with the version that the leader has, or a later one."
            )

    def apply_batch(self, batch: Batch) -> list[bytes]:
        """Apply the entries of `batch` and return their replies, one each, in order.

        A configuration changes no row, but its entry has a reply, too. Raises InvariantError if the batch is not the
        next one or holds an unknown command, and CorruptStore if the table is damaged. After either, the table must not
        be used again.
        """
        rev = batch.first
        if rev != self.applied + 1:  # checked first, because making the message costs more than the batch
            invariant(False, f"batches are applied in order: {batch} does not follow {self.applied}")
        if batch.config is not None:
            self.applied = batch.last
            if begins_cluster(batch):  # the old one may have answered later writes of sessions, and later keepalives
                self.sessions.expire(list(self.sessions.last_uses()))
                self.leases.renew(list(self.leases.overdue))
                self._digest_records()
            return [b'{"ok":true,"rev":%d}' % rev]
        commands = batch.commands if batch.commands is not None else decode_batch(batch.data).commands
        invariant(commands is not None and len(commands) == batch.last - rev + 1, "a batch has its entries")
        self._reply_bytes_left = BATCH_REPLY_BYTES_MAX
        self._compared_bytes_left = BATCH_COMPARED_BYTES_MAX
        replies = self._run(commands or (), rev, 1)
        self.applied = batch.last  # only now, because a damaged table stops this
        self._digest_records()
        self._attached.clear()
        if self._changes:
            if self.on_changes is not None:
                self.on_changes(batch, self._changes)
            self._changes = []
        return replies

    def _digest_records(self) -> None:
        """Add the changes of the system records to the digest."""
        table = self.table
        table.digest = (table.digest + table.system_records.growth) & DIGEST_MASK
        table.system_records.growth = 0

    def _run(self, commands: Iterable[Command], rev: int, step: int) -> list[bytes]:
        """Apply entries of the log from the revision `rev` on, and return their replies. A `step` of 0 instead of 1
        means that the commands are parts of one entry, which have no replies."""
        # This is the hot path, and locals are quicker than attributes.
        table = self.table
        recent = table.recent
        row_of = table.header if step else table.row  # only the parts of an entry may be undone
        put = table.put
        quote = encode_string
        changes = self._changes
        client = self._client
        leased = self.leases.of
        recording = self.on_changes is not None or not step  # a later part may fail, and then these are undone
        special = recording or bool(leased)
        added = 0  # to the digest, by the plain puts below
        grown = 0  # bytes that they add to the values in `recent`
        replies: list[bytes] = []
        try:
            for command in commands:
                if command[0] == "as" and self._is_allowed_plain_put(command):
                    command = command[2]  # it has the same effect whoever does it
                if command[0] == "put" and len(command) == 3:
                    # The same as `_put` and `_change`, inlined: most writes are plain puts. A row that changed lately
                    # is replaced in `recent` without `row` and `put`, which saves a third of the time.
                    _, key, value = command
                    if type(value) is not bytes:
                        value = quote(value) if type(value) is str else encode(value)
                    old = recent.get(key)
                    replaces = old is not None
                    if old is not None or (old := row_of(key)) is not None:
                        created = old[2]
                        version = old[3] + 1
                        added -= old[4] * old[4]
                    else:
                        created = rev
                        version = 1
                    crc = crc32(b"%b\n%b\n%d %d %d" % (key.encode(), value, rev, created, version))
                    row = (value, rev, created, version, crc)
                    if replaces:
                        recent[key] = row
                        grown += len(value) - len(old[0])  # type: ignore[index]
                    else:
                        put(key, row, old)
                    added += crc * crc
                    if special:
                        if recording:
                            changes.append((rev, key, row, old, client))
                        if key in leased:
                            self._attach(key, 0)
                    if step:
                        replies.append(b'{"ok":true,"rev":%d,"version":%d}' % (rev, version))
                elif step:
                    replies.append(self._apply(rev, command))
                    special = recording or bool(leased)
                else:
                    self._apply_by_op[command[0]](rev, command)
                rev += step
        finally:
            table.digest = (table.digest + added) & DIGEST_MASK
            table.grown(grown)
        return replies

    def _apply(self, rev: int, command: Command) -> bytes:
        do = self._apply_by_op.get(command[0])
        if do is None:
            invariant(False, f"entry {rev} holds {command[0]!r}, which this version of ddb can't apply; upgrade it")
            raise AssertionError
        mark = len(self._changes), len(self._attached)
        try:
            if self._reply_bytes_left < 0 and may_reply_much(command):  # don't build a reply only to drop it
                raise Overloaded(TOO_LONG)
            reply = do(rev, command)
            if len(reply) > SMALL_REPLY_BYTES:
                self._charge_reply(command[0], reply)
            return reply
        except (BadRequest, TooLarge, Overloaded, SessionExpired, Unauthorized, Forbidden) as error:
            self._undo(*mark)
            return failure(error)

    def _charge_reply(self, op: str, reply: bytes) -> None:
        """Count a long reply against its limit. Raises TooLarge or Overloaded, and the command is then undone."""
        if op == "user_allow":
            return  # this can't be undone
        if self._client and self._level < LIMITS_LEVEL:
            check_reply(reply)
        elif op not in WRAPPERS:  # the command in it was counted, and a session may have kept the reply
            self._spend(len(reply))

    def _spend(self, reply_bytes: int) -> None:
        self._reply_bytes_left -= reply_bytes
        if self._reply_bytes_left < 0:
            raise Overloaded(TOO_LONG)

    def _at_level(self, rev: int, command: Command) -> bytes:
        _, self._level, inner = command
        try:
            return self._apply(rev, inner)
        finally:
            self._level = 1

    def _change(self, rev: int, key: str, old: Row | None, row: Row | None) -> None:
        """Replace `old` with `row` (None: there is none), and remember the change."""
        table = self.table
        if row is not None:
            table.put(key, row, old)
            table.digest += row[4] * row[4]
        elif old is not None:
            table.remove(key, old)
        if old is not None:
            table.digest -= old[4] * old[4]
        table.digest &= DIGEST_MASK
        self._changes.append((rev, key, row, old, self._client))

    def _undo(self, changes: int, attached: int) -> None:
        """Roll this batch back to the point at which it had that many `changes` and `attached` keys."""
        while len(self._changes) > changes:
            rev, key, row, old, _ = self._changes.pop()
            self._change(rev, key, row, old)
            self._changes.pop()
        while len(self._attached) > attached:
            self.leases.attach(*self._attached.pop())

    def _attach(self, key: str, lease: int) -> None:
        """Attach `key` to `lease` (0: to none), and remember the old lease."""
        old = self.leases.attach(key, lease)
        if old != lease:
            self._attached.append((key, old))

    def _write(self, rev: int, key: str, old: Row | None, value: bytes) -> Row:
        """Put `value` under `key`. Each write is a new version, even the second one in the same entry."""
        created = rev if old is None else old[2]
        version = 1 if old is None else old[3] + 1
        row = (value, rev, created, version, checksum(key, value, rev, created, version))
        self._change(rev, key, old, row)
        return row

    def _put(self, rev: int, command: Command) -> bytes:
        key = command[1]
        value = command[2]
        options = command[3] if len(command) > 3 else {}
        lease = options.get("lease", 0)
        if lease:
            self.leases.require(lease, self._owner)
        old = self.table.row(key)
        if not self._all_hold(options.get("if", ())):
            return _not_applied(b"", old)
        data = value if type(value) is bytes else encode(value)
        row = self._write(rev, key, old, data)
        self._attach(key, lease)
        applied = b',"applied":true' if "if" in options else b""
        return b'{"ok":true%b,"rev":%d,"version":%d}' % (applied, rev, row[3])

    def _delete(self, rev: int, command: Command) -> bytes:
        _, key, *options = command
        old = self.table.row(key)
        if options and not self._all_hold(options[0]["if"]):
            return _not_applied(b',"deleted":0', old)
        if old is not None:
            self._change(rev, key, old, None)
            self._attach(key, 0)
        applied = b',"applied":true' if options else b""
        return b'{"ok":true%b,"deleted":%d,"rev":%d}' % (applied, old is not None, rev)

    def _delete_range(self, rev: int, command: Command) -> bytes:
        """Delete the first keys of a range. The reply says in `next` where the next entry should continue."""
        _, start, end = command
        found: list[tuple[str, Row]] = []
        size = 0
        following = b"null"
        for key, row in self.table.rows(start, end):
            if len(found) == DELETED_ROWS_MAX or size > DELETED_BYTES_MAX:
                following = encode_string(key)
                break
            found.append((key, row))
            size += len(row[0])
        for key, row in found:
            self._change(rev, key, row, None)
            self._attach(key, 0)
        return b'{"ok":true,"deleted":%d,"next":%b,"rev":%d}' % (len(found), following, rev)

    def _delete_whole_range(self, rev: int, command: Command) -> tuple[bytes, int]:
        """Delete a range as a part of a transaction. Returns the reply and the number of deleted keys."""
        reply = decode_trusted(self._delete_range(rev, command))
        if reply.pop("next") is not None:
            raise TooLarge(
                f"A transaction may delete ranges of {DELETED_ROWS_MAX} keys or {DELETED_BYTES_MAX} bytes of values; "
                "delete this one outside of it, or in parts."
            )
        return encode(reply), reply["deleted"]

    def _all_hold(self, conditions: Iterable[dict[str, Any]]) -> bool:
        if conditions and self._compared_bytes_left < 0:
            raise Overloaded("Other conditions have compared large values just now, so nothing was done; try again.")
        values = _Values(self._level)
        try:
            return all(holds(self.table, condition, values) for condition in conditions)
        finally:
            self._compared_bytes_left -= values.bytes

    def _incr(self, rev: int, command: Command) -> bytes:
        _, key, by = command
        old = self.table.row(key)
        value = (0 if old is None else _integer(key, old[0])) + by
        row = self._write(rev, key, old, encode(value))
        return b'{"ok":true,"value":%b,"rev":%d,"version":%d}' % (row[0], rev, row[3])

    def _batch(self, rev: int, command: Command) -> bytes:
        self._run(command[1], rev, 0)
        return b'{"ok":true,"rev":%d}' % rev

    def _outcome(self, rev: int, command: Command) -> bytes:
        """Do the writes, and give the reply, that were decided before the entry came into this log."""
        _, writes, reply = command
        self._run(writes, rev, 0)
        return str(reply).encode()

    def _txn(self, rev: int, command: Command) -> bytes:
        _, conditions, then, otherwise = command
        succeeded = self._all_hold(conditions)
        results: list[bytes] = []
        bytes_left = REPLY_BYTES_MAX
        rows_left = TXN_ROWS_MAX
        for operation in then if succeeded else otherwise:
            op = operation[0]
            if op == "scan":
                result, looked_at = _scan(self.table, operation[1], rev, rows_left // SCANNED_ROW_WORK + 1)
                rows_left -= SCANNED_ROW_WORK * looked_at
            elif op == "count":
                result, looked_at = _count(self.table, operation[1], rev, rows_left)
                rows_left -= looked_at
            elif op == "delete_range":
                result, deleted = self._delete_whole_range(rev, operation)
                rows_left -= deleted
            else:
                result = answer(self.table, operation, rev) if op == "get" else self._apply_by_op[op](rev, operation)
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

    # --- users --------------------------------------------------------------------------------------------------

    @property
    def _owner(self) -> int:
        """The id of the user who owns new sessions and leases, or 0."""
        return 0 if self._user is None else self._user.id

    def lease_owner(self, user: int) -> int | None:
        """The owner whose leases `user` may see, renew and revoke, or None for all. Raises Unauthorized."""
        return None if not user or self.users.require(user).rights.is_admin else user

    def _is_allowed_plain_put(self, command: Command) -> bool:
        """Whether the write of a user is a put without options, and the user may do it."""
        _, id, inner = command
        user = self.users.by_id.get(id)
        return inner[0] == "put" and len(inner) == 3 and user is not None and inner[1].startswith(user.rights.writable)

    def _as(self, rev: int, command: Command) -> bytes:
        _, id, inner = command
        user = self.users.require(id)
        user.rights.check(inner)
        self._user = user
        try:
            return self._apply(rev, inner)
        finally:
            self._user = None

    def _user_add(self, rev: int, command: Command) -> bytes:
        self.users.add(rev, *command[1:])
        return b'{"ok":true,"rev":%d}' % rev

    def _user_allow(self, rev: int, command: Command) -> bytes:
        _, name, changes = command
        user = self.users.named(name)
        now = self.users.change(user, changes)
        if not now.rights.include(user.rights):
            self._take_away(now)
        return b'{"ok":true,"allow":%b,"rev":%d}' % (encode(now.rights.by_prefix), rev)

    def _user_remove(self, rev: int, command: Command) -> bytes:
        user = self.users.named(command[1])
        self.users.remove(user)
        self._take_away(replace(user, rights=Rights({})))
        self.leases.end_unused(user.id)
        return b'{"ok":true,"rev":%d}' % rev

    def _take_away(self, user: User) -> None:
        """`user` has lost rights. Its sessions may keep replies that it may not read any more, and its leases may have
        keys that it may not write any more."""
        self.sessions.close_all(user.id)
        self.leases.take_away(user.id, lambda key: key.startswith(user.rights.writable))

    # --- sessions and leases ------------------------------------------------------------------------------------

    def _once(self, rev: int, command: Command) -> bytes:
        _, client, seq, *after, inner = command
        reply = self.sessions.recall(client, seq, rev, self._owner)
        if reply is None:
            if after and not self.sessions.has_applied(after[0][0], after[0][1], self._owner):
                # That write was refused or lost on its way. Its repetition would overwrite this one.
                raise Overloaded("The write before this one is missing, so nothing was done; send both.", resend=True)
            self._client = client
            reply = self._apply(rev, inner)
            self._client = 0
            if not reply.startswith(OVERLOADED):  # the same write may be sent again
                self.sessions.keep(client, seq, rev, reply)
        elif len(reply) > REPLIES_BYTES_MAX:  # each repetition gets a copy on its way to the client
            self._spend(len(reply))
        return reply

    def _session_open(self, rev: int, _: Command) -> bytes:
        self.sessions.open(rev, self._owner)
        return b'{"ok":true,"client":%d,"rev":%d}' % (rev, rev)

    def _session_close(self, rev: int, command: Command) -> bytes:
        return b'{"ok":true,"closed":%d,"rev":%d}' % (self.sessions.close(command[1], self._owner), rev)

    def _session_expire(self, rev: int, command: Command) -> bytes:
        return b'{"ok":true,"expired":%d,"rev":%d}' % (self.sessions.expire(command[1]), rev)

    def _lease_grant(self, rev: int, command: Command) -> bytes:
        self.leases.grant(rev, command[1], self._owner)
        return b'{"ok":true,"lease":%d,"ttl":%b,"rev":%d}' % (rev, encode(seconds(command[1])), rev)

    def _lease_revoke(self, rev: int, command: Command) -> bytes:
        self.leases.require(command[1], self.lease_owner(self._owner))
        return b'{"ok":true,"deleted":%d,"rev":%d}' % (self._end_leases(rev, [command[1]]), rev)

    def _lease_expire(self, rev: int, command: Command) -> bytes:
        existing = [lease for lease in command[1] if lease in self.leases.ttl_ms]
        return b'{"ok":true,"deleted":%d,"rev":%d}' % (self._end_leases(rev, existing), rev)

    def _lease_time(self, rev: int, command: Command) -> bytes:
        self.leases.note_time(*command[1:])
        return b'{"ok":true,"rev":%d}' % rev

    def _end_leases(self, rev: int, leases: list[int]) -> int:
        """End `leases`, and delete their keys. Returns the number of deleted keys."""
        deleted = 0
        for lease in leases:
            keys = self.leases.end(lease)
            self.table.prefetch(keys)
            for key in keys:
                row = self.table.row(key)
                invariant(row is not None, "an attached key is there")
                self._change(rev, key, row, None)
                deleted += 1
        return deleted


def _not_applied(more: bytes, old: Row | None) -> bytes:
    if old is None:
        return b'{"ok":true,"applied":false%b,"found":false,"value":null,"rev":0}' % more
    return b'{"ok":true,"applied":false%b,"found":true,"value":%b,"rev":%d}' % (more, old[0], old[1])


def _integer(key: str, value: bytes) -> int:
    if not value.removeprefix(b"-").isdigit():
        raise BadRequest(f"The value under {_name(key)} is not an integer, so it can't be incremented.")
    if len(value) > COUNTER_DIGITS_MAX:
        raise BadRequest(
            f"The integer under {_name(key)} has more than {COUNTER_DIGITS_MAX} digits, so it can't be incremented."
        )
    return decode_trusted(value)  # type: ignore[no-any-return]


def _name(key: str) -> str:
    """`key` for an error, the same on every node: `repr` depends on the version of Python."""
    return encode_string(key if len(key) <= 60 else key[:57] + "…").decode()


# -------------------------------------------------------------- conditions


class _Values:
    """Reads what the conditions of one entry compare, and decodes each value once. From LIMITS_LEVEL on, it also
    examines each range once."""

    def __init__(self, level: int = 1) -> None:
        self.bytes = 0
        self._level = level
        self._rows = 0
        self._ranges: dict[tuple[str, str | None], tuple[int, int]] = {}
        self._decoded: dict[str, Any] = {}

    def decoded(self, key: str, row: Row) -> Any:
        """The decoded value of `row`, the row of `key`. Raises TooLarge."""
        if key not in self._decoded:
            self.bytes += len(row[0])
            if self.bytes > COMPARED_BYTES_MAX:
                raise TooLarge(
                    f"The values that these conditions compare have more than {COMPARED_BYTES_MAX} bytes; "
                    "compare the keys' `rev` instead."
                )
            self._decoded[key] = decode_trusted(row[0])
        return self._decoded[key]

    def of_range(self, table: ReadableTable, condition: dict[str, Any]) -> int:
        """The number of keys in a range, or the revision of their latest change. Raises TooLarge."""
        bounds = condition["start"], condition["end"]
        if bounds not in self._ranges or self._level < LIMITS_LEVEL:
            self._ranges[bounds] = self._examine(table, *bounds)
        count, newest = self._ranges[bounds]
        return count if "count" in condition else newest

    def _examine(self, table: ReadableTable, start: str, end: str | None) -> tuple[int, int]:
        newest = 0
        count = 0
        for _, row in table.rows(start, end):
            newest = max(newest, row[1])
            count += 1
            self.bytes += len(row[0])
            if self._rows + count > TXN_ROWS_MAX or self.bytes > COMPARED_BYTES_MAX:
                raise TooLarge(self._refusal())
        self._rows += count
        return count, newest

    def _refusal(self) -> str:
        keys = f"{TXN_ROWS_MAX} keys"
        values = f"{COMPARED_BYTES_MAX} bytes of values"
        if self._level < LIMITS_LEVEL:
            return f"The ranges in these conditions have more than {keys}, or {values}; use smaller ones."
        excess = values if self.bytes > COMPARED_BYTES_MAX else keys
        return f"These conditions examine more than {excess}; use smaller ranges."


def holds(table: ReadableTable, condition: dict[str, Any], values: _Values) -> bool:
    """Whether a condition from state/commands.py holds in `table`.

    An absent key has revision 0, version 0 and no value, so only `!=` holds for its value. `null` is a value. `<` and
    `>` compare two numbers exactly, or two strings by code points. They don't hold between other values.

    The `rev` of a range is the highest of its keys. If that and the `count` are as they were, nothing in the range has
    changed: a new or changed key would have a higher revision, and without one, a deleted key would be missing.
    """
    compare = _COMPARE[condition["op"]]
    if "start" in condition:
        return compare(values.of_range(table, condition), condition["count" if "count" in condition else "rev"])
    row = table.row(condition["key"])
    if "rev" in condition:
        return compare(0 if row is None else row[1], condition["rev"])
    if "version" in condition:
        return compare(0 if row is None else row[3], condition["version"])
    if "exists" in condition:
        return compare(row is not None, condition["exists"])
    op = condition["op"]
    wanted = condition["value"]
    if row is None:
        return bool(op == "!=")
    if op in ("<", ">"):
        held = values.decoded(condition["key"], row)
        ordered = (type(held) is str and type(wanted) is str) or (_is_number(held) and _is_number(wanted))
        return ordered and compare(held, wanted)
    same = row[0] == encode(wanted)
    if not same and type(wanted) is not str:  # a string has one encoding, `1` and `1.0` are equal
        same = json_equal(values.decoded(condition["key"], row), wanted)
    return same is (op == "=")


def _is_number(value: Any) -> bool:
    return type(value) is int or type(value) is float


def json_equal(a: Any, b: Any) -> bool:
    """Whether two decoded values are equal as JSON: `1` equals `1.0`, `true` does not equal `1`, and the order of an
    object's names does not matter. Python compares an int with a float exactly."""
    if _is_number(a):
        return _is_number(b) and bool(a == b)
    if type(a) is not type(b):
        return False
    if type(a) is list:
        return len(a) == len(b) and all(map(json_equal, a, b))
    if type(a) is dict:
        return len(a) == len(b) and all(name in b and json_equal(value, b[name]) for name, value in a.items())
    return bool(a == b)


# ------------------------------------------------------------------- reads


def answer(table: ReadableTable, command: Command, rev: int) -> bytes:
    """The reply to a read from `commands.prepare_read`. `rev` is the last revision of `table`. Raises CorruptStore."""
    op = command[0]
    if op == "get":
        return get_reply(command[1], table.row(command[1]))
    if op == "count":
        return _count(table, command[1], rev)[0]
    invariant(op == "scan", f"{op!r} is a read")
    return _scan(table, command[1], rev)[0]


def get_reply(key: str, row: Row | None) -> bytes:
    """The reply to a `get` of `key`, which has this `row`."""
    name = encode_string(key)
    if row is None:
        return b'{"ok":true,"found":false,"key":%b,"value":null,"rev":0,"created":0,"version":0}' % name
    value, rev, created, version = row[:4]
    end = b',"rev":%d,"created":%d,"version":%d}' % (rev, created, version)
    # `%` would take a quarter more memory at first. With large values, that leaves holes that the next reply can't use.
    return b"".join((b'{"ok":true,"found":true,"key":', name, b',"value":', value, end))


def _count(table: ReadableTable, range: dict[str, Any], rev: int, most: int | None = None) -> tuple[bytes, int]:
    """The reply, and how many rows were looked at. The number of all keys is known, so that takes none. If there are
    more than `most`, both numbers may be wrong."""
    count = table.count(range["start"], range["end"], most)
    looked_at = 0 if range["start"] == "" and range["end"] is None else count
    return b'{"ok":true,"count":%d,"rev":%d}' % (count, rev), looked_at


def _scan(table: ReadableTable, range: dict[str, Any], rev: int, most: int = SCAN_LIMIT_MAX) -> tuple[bytes, int]:
    """The reply, and how many rows are in it: at most `most`."""
    limit = min(range["limit"], most)
    keys_only = range["keys_only"]
    items: list[bytes] = []
    size = 0
    more = b"false"
    for key, row in table.rows(range["start"], range["end"], range["reverse"]):
        value = b"" if keys_only else b'"value":%b,' % row[0]
        item = b'{"key":%b,%b"rev":%d,"created":%d,"version":%d}' % (encode_string(key), value, row[1], row[2], row[3])
        size += len(item)
        if len(items) == limit or (items and size > SCAN_BYTES_MAX):
            more = b"true"
            break
        items.append(item)
    return b'{"ok":true,"items":[%b],"more":%b,"rev":%d}' % (b",".join(items), more, rev), len(items)
