"""Hints for habits from etcdctl, redis-cli, their Python clients and other tools. These are not aliases: a hint only
adds to an error message.

A habit has one of these forms. Letter case, dashes and underscores don't count.

    decr            a command, an operation or a method of the client
    get prefix      one of those with an option, a keyword or a subcommand
    * endpoints     an option or a keyword, wherever it appears
    Lease.refresh   a method of another class

tests/protocol/test_hints.py tries the recommendations.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

Interface = Literal["cli", "words", "python"]


class Hint(NamedTuple):
    """The advice for the comma-separated `habits`. The `{}` in `sentence` stands for the text to type: on the command
    line, as words at `nc`, or in Python. It is empty where the hint does not apply."""

    habits: str
    sentence: str
    cli: str = ""
    words: str = ""
    python: str = ""


RENAMED: Final = "Did you mean {}?"
HINTS: Final = (
    # The same thing under another name
    Hint("set, write, insert, update", RENAMED, "put", "put", "await db.put(KEY, VALUE)"),
    Hint("read", RENAMED, "get", "get", "await db.get(KEY)"),
    Hint("mget", "Use {} for each key.", "ddb get KEY", "get KEY", "await db.get(KEY)"),
    Hint("del, delete, rm, remove, unlink", RENAMED, "del", "delete", "await db.delete(KEY)"),
    Hint("increment, incrby", RENAMED, "incr", "incr", "await db.incr(KEY, N)"),
    Hint("ls, list", RENAMED, "scan", "scan", "db.scan_all(PREFIX)"),
    Hint("dbsize", RENAMED, "count", "count", "await db.count()"),
    Hint("info, stats, endpoint", RENAMED, "status", "status", "await db.status()"),
    Hint("member, cluster", RENAMED, "members", "members", "await db.members()"),
    Hint("move-leader, failover", RENAMED, "transfer", "transfer", "await db.transfer()"),
    Hint("rollback", RENAMED, "undo"),
    Hint("start", RENAMED, "up"),
    Hint("make-mirror", RENAMED, "mirror"),
    Hint("alarm", RENAMED, "doctor"),
    Hint("check perf", RENAMED, "bench"),
    Hint("version", RENAMED, "--version"),
    # Reading
    Hint(
        "keys, scan_iter, get_prefix, get_all, get prefix, get keys-only, get limit, scan match, scan count",
        "To list the keys with a prefix, use {}.",
        "ddb scan PREFIX",
        "scan PREFIX",
        "db.scan_all(PREFIX)",
    ),
    Hint(
        "range, get_range, get from-key",
        "To list a range of keys, use {}. The end is optional.",
        "ddb scan --start KEY --end END",
        "scan start=KEY end=END",
        "db.scan_all(start=KEY, end=END)",
    ),
    Hint("get count-only", "To count keys, use {}.", "ddb count PREFIX", "count PREFIX", "await db.count(PREFIX)"),
    Hint("exists", "To check whether a key exists, use {}.", "ddb get KEY", "get KEY", "await db.get(KEY) is not None"),
    Hint("get print-value-only, * raw", "To print only the value, use {}.", "ddb get KEY"),
    Hint(
        "get consistency, get serializable",
        "Reads are linearizable by default. To read a node's local data, use {}.",
        "ddb get KEY --stale",
        "get KEY read=stale",
        'await db.get(KEY, read="stale")',
    ),
    # Writing
    Hint("decr, decrby, decrement", "To subtract, use {}.", "ddb incr KEY -1", "incr KEY -1", "await db.incr(KEY, -1)"),
    Hint(
        "setnx, mk, put_if_not_exists, put nx",
        "To write a key only if it is new, use {}.",
        "ddb put KEY VALUE --if-absent",
        'put KEY VALUE if={"exists":false}',
        'await db.put(KEY, VALUE, if_={"exists": False})',
    ),
    Hint(
        "put xx",
        "To write a key only if it exists, use {}.",
        "ddb put KEY VALUE --if-exists",
        'put KEY VALUE if={"exists":true}',
        'await db.put(KEY, VALUE, if_={"exists": True})',
    ),
    Hint(
        "replace, cas, put swap-with-value",
        "To compare and swap, use {}.",
        "ddb put KEY VALUE --if-value OLD",
        'put KEY VALUE if={"value":"OLD"}',
        'await db.put(KEY, VALUE, if_={"value": OLD})',
    ),
    Hint("put ignore-value", "A put always replaces the value, so pass the current value again."),
    Hint("del from-key", "For ways to delete several keys, see {}.", "ddb del --help"),
    Hint("mset", "To write several keys, use {}.", python="await db.update({KEY: VALUE})"),
    Hint("getdel, del prev-kv", "To delete a key and get its value, use {}.", python="await db.pop(KEY)"),
    Hint(
        "multi, exec, eval, mset, getset, getdel, rename, append, incrbyfloat, transactions, put prev-kv, del prev-kv, "
        "txn i, txn interactive, pipeline transaction, Pipeline.multi, Pipeline.watch",
        "To combine reads and writes atomically, use a transaction: see {}.",
        "ddb txn --help",
        "help txn",
        "help(db.transact)",
    ),
    Hint(
        "transaction",
        "Put the reads and writes in a function of `tx`, and call {}. It runs the function again after a conflict.",
        python="await db.transact(FUNCTION)",
    ),
    Hint(
        "rmdir, del prefix, del recursive",
        "To delete all keys with a prefix, use {}.",
        "ddb del --prefix PREFIX",
        "delete_range prefix=PREFIX",
        "await db.delete_prefix(PREFIX)",
    ),
    Hint(
        "flushall, flushdb", "To delete every key in the cluster, including locks and queues, run {}.", "ddb del --all"
    ),
    # Expiry
    Hint(
        "expire, pexpire, expireat, setex, psetex, put ex, put px",
        "To make a key expire, write it with {} (not milliseconds). For a counter, give that TTL to `incr` instead.",
        "ddb put KEY VALUE --ttl SECONDS",
        "put KEY VALUE ttl=SECONDS",
        "await db.put(KEY, VALUE, ttl_s=SECONDS)",
    ),
    Hint(
        "ttl, pttl",
        "To see a key's remaining TTL, use {}.",
        "ddb get KEY --json",
        "get KEY",
        "(await db.get(KEY)).ttl_s",
    ),
    Hint(
        "persist",
        "To remove a key's TTL, write it again with {}.",
        "ddb put KEY VALUE",
        "put KEY VALUE",
        "await db.put(KEY, VALUE)",
    ),
    Hint(
        "put keepttl, put ignore-lease",
        "To keep a key's TTL or lease, use {}.",
        "ddb put KEY VALUE --keep-ttl",
        "put KEY VALUE keep_ttl=true",
        "await db.put(KEY, VALUE, keep_ttl=True)",
    ),
    Hint("lease", "To create a lease, use {}.", words="lease_grant SECONDS"),
    Hint("revoke_lease", RENAMED, python="await db.lease_revoke(ID)"),
    Hint(
        "lease keep-alive, refresh_lease",
        "To renew a lease, use {}.",
        "ddb lease keepalive ID",
        python="await db.lease_keepalive(ID)",
    ),
    Hint(
        "lease timetolive, get_lease_info",
        "To see each lease's remaining time, use {}.",
        "ddb lease list",
        python="await db.leases()",
    ),
    # Watches, queues and Redis's data types
    Hint(
        "subscribe, psubscribe, pubsub, publish, monitor, watch_prefix, watch_once, watch prefix",
        "To receive every write to the keys with a prefix, use {}.",
        "ddb watch PREFIX",
        "watch PREFIX",
        "await db.watch(prefix=PREFIX)",
    ),
    Hint(
        "watch rev, watch start_revision",
        "To start at an earlier revision, use {}.",
        "ddb watch PREFIX --from N",
        "watch PREFIX from=N",
        "await db.watch(prefix=PREFIX, from_rev=N)",
    ),
    Hint("add_watch_callback", RENAMED, python="await db.on_change(CALLBACK, KEY)"),
    Hint("add_watch_prefix_callback", RENAMED, python="await db.on_change(CALLBACK, prefix=PREFIX)"),
    Hint(
        "lpush, rpush, xadd",
        "To add an item to a queue, use {}.",
        "ddb queue put QUEUE VALUE",
        "queue_put QUEUE VALUE",
        "await db.queue(QUEUE).put(VALUE)",
    ),
    Hint(
        "lpop, rpop, blpop, brpop",
        "To wait for an item from a queue, use {}.",
        "ddb queue work QUEUE -- COMMAND",
        "queue_get QUEUE",
        "await db.queue(QUEUE).get()",
    ),
    Hint("llen, lrange", "To inspect a queue, run {}.", "ddb queue show QUEUE"),
    Hint(
        "hset, hmset, hget, hmget, hgetall, hdel, hkeys, hincrby, sadd, srem, smembers, sismember, zadd, zrange",
        "There are no hashes or sets. Store a JSON value, or use one key per field or member, such as user/7/name.",
    ),
    Hint("select, connect db", "A cluster has only one database. Give each application a key prefix instead."),
    # Administration
    Hint("snapshot save, save, bgsave, * rdb", "To save a backup, run {}.", "ddb backup FILE"),
    Hint("snapshot restore", "To restore a backup, run {}.", "ddb restore FILE --data-dir DIR"),
    Hint("member remove, remove_member", RENAMED, "remove", "member_remove", "await db.member_remove(NAME)"),
    Hint("member promote", RENAMED, "promote"),
    Hint("member add, add_member", "To add a member, start a node with the command that the registry printed."),
    Hint("compact, compaction, defrag, defragment", "Nodes discard old history and reuse its space automatically."),
    Hint("auth enable", "To require credentials, see {}.", "ddb secure --help"),
    Hint(
        "acl, role, user grant-role, user password", "To manage users and their permissions, see {}.", "ddb user --help"
    ),
    # Connecting and output
    Hint(
        "* endpoints, * endpoint, * h, * p, * u, connect host, connect port",
        "To choose a server, use {}.",
        "--server HOST:PORT",
        python='connect("HOST:PORT")',
    ),
    Hint(
        "auth, * cacert, * cert, * user, * username, * password, * a, * tls, * ssl",
        "To connect to a secured cluster, use {}.",
        "--credentials FILE",
        python="connect(credentials=FILE)",
    ),
    Hint("* dial-timeout, * command-timeout", "To set a time limit, use {}.", "--timeout SECONDS"),
    Hint("* w, * write-out", "To choose the output format, use an option such as {}.", "--output json"),
    Hint("connect decode_responses", "Values keep their type, so they need no decoding."),
    # Other Python objects
    Hint("Pipeline.set", RENAMED, python="pipe.put(KEY, VALUE)"),
    Hint("Pipeline.execute", RENAMED, python="await pipe.send()"),
    Hint("Lease.refresh", RENAMED, python="await lease.keepalive()"),
    Hint("Lease.remaining_ttl", RENAMED, python="lease.remaining_s"),
    Hint("Lock.is_acquired, Lock.owned", RENAMED, python="lock.held"),
    Hint("Lock.locked", RENAMED, python="await lock.holders()"),
    Hint("Lock.refresh, Lock.extend", "The client renews a lock automatically until you release it."),
)


def _plain(habit: str) -> str:
    return habit.partition("=")[0].replace("-", "").replace("_", "").lower()


_BY_HABIT: Final[dict[str, list[Hint]]] = {}
for _hint in HINTS:
    for _habit in _plain(_hint.habits).split(", "):
        _BY_HABIT.setdefault(_habit, []).append(_hint)


def for_name(interface: Interface, name: str) -> str:
    """The hint for an unknown command, operation or method, or "" if there is none."""
    for hint in _BY_HABIT.get(_plain(name), ()):
        text = getattr(hint, interface)
        if not text and hint.cli.startswith("ddb ") and not name.startswith("*"):  # only the command line can do this
            text = hint.cli
        if text or "{}" not in hint.sentence:
            # The command line suggests a name without backticks, as it does after a typo.
            return hint.sentence.format(text if (interface, hint.sentence) == ("cli", RENAMED) else f"`{text}`")
    return ""


def for_arguments(interface: Interface, name: str, words: Iterable[str]) -> str:
    """The hints for those of `words` that are habits after `name`, or "". The name "*" stands for any."""
    names = [name, *(hint.cli for hint in _BY_HABIT.get(_plain(name), ()) if hint.sentence == RENAMED)]
    found = dict.fromkeys(filter(None, (for_name(interface, f"{one} {word}") for word in words for one in names)))
    # Half of `SET lock me NX EX 30` would either overwrite the holder or never expire.
    return " ".join(found) + (" Combine these options in a single write." if len(found) > 1 and "put" in names else "")


def operation_for(name: str) -> str | None:
    """The operation that the hint for `name` recommends, if any."""
    return next((hint.words.split()[0] for hint in _BY_HABIT.get(_plain(name), ()) if hint.words), None)
