"""The grammar of the log: which commands there are, how they nest, and from which feature level on.

A *command* is a JSON array that begins with its name, such as `["put", "city", "Oslo"]`. commands.py builds one
from a request. The method with its name applies it, in state/kv.py or state/queues.py.

A *wrapper* is a command that ends with another command. An entry has each wrapper at most once, in this order:

    ["timed", 5000, ["level", 2, ["as", 7, ["once", 12, 1, ["txn", …]]]]]

Some parts of commands are objects:

    OPTIONS:   any of {"if": [CONDITION, …], "ttl": TTL_MS, "keep_ttl": true}, or "lease" in the place of the last two
    CONDITION: {"key": KEY, "op": "=", "rev": 12}, or "version", "value" or "exists" in the place of "rev",
               or {"start": KEY, "end": KEY or null, "op": "=", "rev": 12}, or "count" in the place of "rev"
    ALLOW:     {PREFIX: "r", "rw" or "", …}, {"": "admin"} or {"": "metrics"}
    RANGE:     {"start": KEY, "end": KEY or null}, in a scan with "limit", "reverse" and "keys_only" besides

A read outside of a txn is never logged, and has three more forms. `["at", REV, READ]` and `["history", QUERY]` read the
past (state/history.py). `["as", USER, ASKED, READ]` answers READ if the user has the right to ASKED. Those two differ
only if a worker thread does the real read afterwards (service/reading.py). Outside of a txn, a scan's RANGE may also
have "columns".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from ddb.protocol.operations import OPERATIONS

Command = list[Any]

Prepared = tuple[bytes, Command]
"""A checked write in two forms: `(entry, command)`. The entry is the command encoded as JSON, for the log."""

LEVELS: Final = (1, 5)
"""The lowest and the highest feature level that this version knows (cluster/upgrades.py). A new cluster begins with the
highest. Level 2 came with 5.1.0, level 3 with 5.2.0, level 4 with 5.3.0, and level 5 with 5.4.0."""
LEVEL_MIN: Final = 5  # a leader raises an older cluster to this level; old logs and 5.9.0's leaders may have lower ones
LIMITS_LEVEL: Final = 2  # a session also stores long replies, and the conditions of an entry read each range only once
LEASE_TIME_LEVEL: Final = 2  # the leader logs when overdue leases end
ORDER_LEVEL: Final = 3  # a write in a session can name the write that must be applied before it
EXPIRY_LEVEL: Final = 3  # a key can have a `ttl`
KEEP_TTL_LEVEL: Final = 4  # a put can have `keep_ttl`
QUEUE_LEVEL: Final = 4  # the cluster numbers and hands out the items of queues
QUEUE_REPAIR_LEVEL: Final = 5  # a queue repairs plain writes, keeps tracebacks, and can promote or retry all items


class Form(NamedTuple):
    """The `parts` that follow a command's name, and the feature `level` from which the log may hold it. A question mark
    follows a part that may be missing."""

    parts: str = ""
    level: int = 1


COMMANDS: Final = {
    "put": Form("KEY VALUE OPTIONS?"),
    "delete": Form("KEY OPTIONS?"),
    "incr": Form("KEY BY OPTIONS?"),
    "delete_range": Form("START END"),
    "batch": Form("PUTS_AND_DELETES"),
    "txn": Form("CONDITIONS THEN ELSE"),
    "get": Form("KEY"),
    "scan": Form("RANGE"),
    "count": Form("RANGE"),
    "session_open": Form(),
    "session_close": Form("CLIENT"),
    "lease_grant": Form("TTL_MS"),
    "lease_revoke": Form("LEASE"),
    "user_add": Form("NAME HASH_OF_TOKEN ALLOW"),
    "user_allow": Form("NAME ALLOW"),
    "user_remove": Form("NAME"),
    "queue_put": Form("QUEUE VALUES PRIORITY DELAY_S", QUEUE_LEVEL),
    "queue_take": Form("QUEUE LEASE WORKER ATTEMPTS_MAX BACKOFF_S", QUEUE_LEVEL),
    "queue_get": Form("QUEUE", QUEUE_LEVEL),
    "queue_complete": Form("QUEUE NUMBER LEASE", QUEUE_LEVEL),
    "queue_give_back": Form("QUEUE NUMBER LEASE ERROR TRACEBACK?", QUEUE_LEVEL),
    "queue_release": Form("QUEUE LEASE", QUEUE_LEVEL),
    "queue_retry": Form("QUEUE NUMBER", QUEUE_LEVEL),
    "queue_drop": Form("QUEUE NUMBER", QUEUE_LEVEL),
    "queue_clear": Form("QUEUE START UPTO", QUEUE_LEVEL),
    "queue_retry_all": Form("QUEUE START UPTO", QUEUE_REPAIR_LEVEL),
    "queue_promote": Form("QUEUE NUMBER START UPTO", QUEUE_REPAIR_LEVEL),
    # The wrappers.
    "timed": Form("CLOCK COMMAND", EXPIRY_LEVEL),  # at this reading of the expiry clock (state/expiry.py)
    "level": Form("LEVEL COMMAND", LIMITS_LEVEL),  # under the rules of this feature level
    "as": Form("USER COMMAND"),  # with the rights of the user who has this id
    "once": Form("CLIENT SEQ AFTER? COMMAND"),  # at most once, and only after the write AFTER, a [CLIENT, SEQ]
    # No client can ask for these.
    "noop": Form(),
    "expire": Form("CLOCK KEYS", EXPIRY_LEVEL),
    "session_expire": Form("UNUSED"),
    "lease_expire": Form("LEASES"),
    "lease_time": Form("CLOCK OVERDUE RENEWED", LEASE_TIME_LEVEL),
    "outcome": Form("PUTS_AND_DELETES REPLY"),  # what a command did under older rules (engine/migration.py)
}

READS: Final = frozenset({"get", "scan", "count"})
WRAPPERS: Final = frozenset(op for op, form in COMMANDS.items() if form.parts.endswith(" COMMAND"))
COMPOUND: Final = WRAPPERS | {"batch", "txn"}  # commands that contain other commands
_KEYS_AT: Final = {
    op: [n for n, part in enumerate(form.parts.split(), 1) if part == "KEY"] for op, form in COMMANDS.items()
}
KEY_WRITES: Final = frozenset(op for op in COMMANDS if _KEYS_AT[op]) - READS
ON_RANGES: Final = frozenset(op for op, form in COMMANDS.items() if form.parts in ("RANGE", "START END"))
ON_QUEUES: Final = frozenset(op for op, form in COMMANDS.items() if form.parts.startswith("QUEUE"))
HANDING_OUT: Final = frozenset({"queue_take", "queue_get"})  # their replies hold an item
REMOVALS: Final = frozenset(op for op, operation in OPERATIONS.items() if operation.on_full_disk)

# Positions in a command, for code that does not unpack the whole list.
OP: Final = 0  # the name of any command
KEY: Final = 1  # in a put, delete, incr or get
PUT_VALUE: Final = 2
OPTIONS: Final = -1  # in a put, delete or incr that has options
RANGE: Final = 1  # in a scan or count
INNER: Final = -1  # the wrapped command in one of the WRAPPERS
USER: Final = 1  # in an `as`
BATCH_PARTS: Final = 1
TXN_CONDITIONS: Final = 1
TXN_THEN: Final = 2
TXN_ELSE: Final = 3
QUEUE_VALUES: Final = 2  # in a queue_put
QUEUE_DELAY: Final = -1
TAKE_LEASE: Final = 2
TRACEBACK: Final = 5  # in a queue_give_back that has one
PLAIN_PUT_LENGTH: Final = 3


def unwrapped(command: Command) -> Command:
    """The command inside all wrappers of `command`."""
    while command[OP] in WRAPPERS:
        command = command[INNER]
    return command


def wrapper(command: Command, op: str) -> Command | None:
    """The wrapper of `command` that is called `op`, or None if it has no such wrapper."""
    while command[OP] in WRAPPERS:
        if command[OP] == op:
            return command
        command = command[INNER]
    return None


def user_of(command: Command) -> int:
    """The id of the user who has sent `command`, or 0 for a client with all rights."""
    found = wrapper(command, "as")
    user: int = 0 if found is None else found[USER]
    return user


def at_level(level: int, entry: bytes, command: Command) -> Prepared:
    """Wrap a write in a `level` command if the cluster's feature `level` could change its outcome.

    The leader calls this before it proposes the write. The entry then names the rules that apply to it, so it has the
    same effect when a node replays it after an upgrade.
    """
    if level >= LIMITS_LEVEL:
        write = unwrapped(command)
        if wrapper(command, "once"):
            depends_on_level = may_reply_much(write)
        else:
            depends_on_level = any("start" in condition for condition in conditions_in(write))
        if depends_on_level:
            return b'["level",%d,%b]' % (LIMITS_LEVEL, entry), ["level", LIMITS_LEVEL, command]
    return entry, command


def timed(clock_ms: int, entry: bytes, command: Command) -> Prepared:
    """Wrap a write in a `timed` command. The leader does this with the first write of a batch that `has_ttl`."""
    return b'["timed",%d,%b]' % (clock_ms, entry), ["timed", clock_ms, command]


def is_plain_put(command: Command) -> bool:
    """Whether `command` is a put without options, so that its value comes last."""
    return command[OP] == "put" and len(command) == PLAIN_PUT_LENGTH


def is_sure_put(command: Command) -> bool:
    """Whether `command` is a put that can't fail, because it has no option but perhaps a `ttl`. Most writes are."""
    if command[OP] != "put":
        return False
    return len(command) == PLAIN_PUT_LENGTH or (len(command[OPTIONS]) == 1 and "ttl" in command[OPTIONS])


def has_ttl(write: Command) -> bool:
    """Whether `write`, which is none of the WRAPPERS, may give a key a time to live."""
    if write[OP] in COMPOUND:
        return any(has_ttl(part) for part in _parts_of(write) if len(part) > PLAIN_PUT_LENGTH)
    if write[OP] == "queue_put":
        return bool(write[QUEUE_DELAY])
    return len(write) > PLAIN_PUT_LENGTH and write[OP] in ("put", "incr") and "ttl" in write[OPTIONS]


def may_reply_much(command: Command) -> bool:
    """Whether the reply to `command` may contain stored values, and so be long. That is true of a txn, of a take,
    and of a conditional put or delete, which returns the current value if its condition fails."""
    has_options = (command[OP], len(command)) in (("put", 4), ("delete", 3))
    return "if" in command[OPTIONS] if has_options else command[OP] == "txn" or command[OP] in HANDING_OUT


def conditions_in(command: Command) -> Sequence[dict[str, Any]]:
    """The conditions of `command` itself, without those of commands in it."""
    if not may_reply_much(command) or command[OP] in HANDING_OUT:
        return ()
    conditions: list[dict[str, Any]] = command[TXN_CONDITIONS] if command[OP] == "txn" else command[OPTIONS]["if"]
    return conditions


def with_parts(commands: Sequence[Command]) -> Sequence[Command]:
    """Return `commands`, followed by all commands that are nested in them at any depth."""
    compound = [command for command in commands if command[OP] in COMPOUND]
    if not compound:
        return commands
    return [*commands, *with_parts([part for command in compound for part in _parts_of(command)])]


def _parts_of(compound: Command) -> Sequence[Command]:
    if compound[OP] in WRAPPERS:
        return [compound[INNER]]
    parts: list[Command] = compound[BATCH_PARTS] if compound[OP] == "batch" else compound[TXN_THEN] + compound[TXN_ELSE]
    return parts


def level_of(command: Command) -> int:
    """The lowest feature level that has `command` and all commands in it."""
    if has_traceback(unwrapped(command)):
        return QUEUE_REPAIR_LEVEL
    return max(KEEP_TTL_LEVEL if _keeps_ttl(part) else COMMANDS[part[OP]].level for part in with_parts([command]))


def has_traceback(write: Command) -> bool:
    """Whether `write`, which is none of the WRAPPERS, gives an item back with a traceback."""
    return write[OP] == "queue_give_back" and len(write) > TRACEBACK


def _keeps_ttl(command: Command) -> bool:
    return command[OP] == "put" and len(command) > PLAIN_PUT_LENGTH and "keep_ttl" in command[OPTIONS]


def removes(command: Command) -> bool:
    """Whether `command` only removes or reads data, or changes a user's rights, so that a full disk is no reason to
    refuse it."""
    return {part[OP] for part in with_parts([command])} <= COMPOUND | READS | REMOVALS


def named_keys(command: Command) -> list[str]:
    """The parts of `command` that its form calls KEY."""
    return [command[position] for position in _KEYS_AT.get(command[OP], ())]


def written_keys(commands: Sequence[Command]) -> set[str]:
    """The keys that `commands` may put, increment or delete by name. Keys in ranges or on leases are not included."""
    keys = {command[KEY] for command in with_parts(commands) if command[OP] in KEY_WRITES}
    return keys.union(*[command[-1] for command in commands if command[OP] == "expire"])


def overwritten_keys(commands: Sequence[Command]) -> set[str]:
    """The keys that `commands` write with sure puts. Puts inside a batch or a txn are not included."""
    return {write[KEY] for write in map(unwrapped, commands) if is_sure_put(write)}


def blindly_put_keys(commands: Sequence[Command]) -> set[str]:
    """The keys that `commands` write with sure puts, also inside a batch. A txn may depend on what its keys hold."""
    writes = [write for write in map(unwrapped, commands) if write[OP] != "txn"]
    return {part[KEY] for part in with_parts(writes) if is_sure_put(part)}
