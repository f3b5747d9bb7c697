"""The commands lock, elect and lease.

Invariants:
- COMMAND runs only while the lock is held, as far as this process can know (job.py). Its exit code is the result.
- In the end the lock is released. If no node can be reached, it is free when its lease ends.

Killing COMMAND is not enough if the whole machine was frozen. So COMMAND gets DDB_TOKEN and DDB_LOCK_KEY, with which
others can refuse an old holder (docs/recipes.md).
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from ddb.client.generated.client import Client
from ddb.client.generated.locks.locks import Election, Lock
from ddb.client.values import to_wire
from ddb.errors import BadRequest, DdbError, LockLost
from ddb.protocol.commands import TTL_MS_MAX
from ddb.tools.cli import calls
from ddb.tools.cli.arguments import Action, Argument, command, options_of, positive, utf8
from ddb.tools.cli.console import (
    CONDITION_NOT_MET,
    ERROR,
    OK,
    WHO_STOPS,
    UsageError,
    complain,
    one_line,
    say,
    say_json,
    say_pages,
    say_who_stops,
    show_table,
)
from ddb.tools.cli.formats import ALL_FORMATS, sheet_for, show_row
from ddb.tools.local.interrupts import Interrupts
from ddb.util.plural import plural
from ddb.util.ranges import seconds
from ddb.util.terminal import safe_for

POLL_S: Final = 0.05  # how often to check that the lock is still held


# -------------------------------------------------------------- lock, elect


_HOLDING: Final = (
    Argument(
        "--ttl TIME",
        "how long before a dead holder is replaced (default: 10s)",
        seconds(0.1, 86400),
        10.0,
    ),
    Argument("--wait TIME", "how long to wait for other holders (default: no limit)", seconds(0, 1e9)),
    Argument("--value TEXT", "a label for this holder (default: host and PID)", utf8),
    Argument("[-- COMMAND …]", "the command to run (default: hold until Ctrl-C)"),
)


@command(
    Argument("LOCK", "the lock's name", utf8),
    *_HOLDING,
    examples=("ddb lock backup -- ./backup.sh /data", "ddb lock backup --wait 0 -- make deploy"),
    formats=ALL_FORMATS,
    exit_codes="that of COMMAND; 1 if the lock may have been lost, 4 if --wait timed out",
    discover=True,
)
def lock(client: Client, args: argparse.Namespace) -> int:
    """Run a command while holding a lock.

    COMMAND receives the environment variables DDB_LOCK (the name), DDB_TOKEN (a fencing token that increases with each
    holder) and DDB_LOCK_KEY (a key that exists while the lock is held). COMMAND and its children are killed if ddb dies
    or may have lost the lock, for example during an outage. See docs/recipes.md for what a lock can't guarantee.

    If the cluster becomes unreachable or loses its majority, ddb stops waiting after about 30 s and exits with code 5,
    however long --wait is. To outlast a longer outage, raise --timeout.
    """
    return _hold(_named_lock(client.lock, args), args)


@command(
    Argument("ELECTION", "the election's name", utf8),
    Argument("--observe", "don't campaign; show the current leader and every change"),
    Argument("--limit N", "with --observe: stop after showing N leaders", positive),
    *_HOLDING,
    examples=("ddb elect scheduler --value host7 -- ./scheduler", "ddb elect scheduler --observe"),
    formats=ALL_FORMATS,
    exit_codes="that of COMMAND; 1 if leadership may have been lost, 4 if --wait timed out",
    discover=True,
)
def elect(client: Client, args: argparse.Namespace) -> int:
    """Campaign in an election and run a command as the leader.

    Works like `ddb lock`: when the leader exits, the next candidate takes over.
    """
    if args.observe and (args.command or args.value is not None):
        raise UsageError("--observe can't be combined with --value or COMMAND.")
    election = _named_lock(client.election, args)
    return _observe(election, args) if args.observe else _hold(election, args)


def _named_lock[L: Lock](make: Callable[..., L], args: argparse.Namespace) -> L:
    """Create the lock or election that `args` name, by calling `make`. Raises BadRequest if the name or COMMAND is
    invalid, and TooLarge if the name is too long."""
    name = args.election if "election" in args else args.lock
    if any("\0" in text for text in (name, *args.command)):
        raise UsageError("Neither the name nor COMMAND can contain a NUL character.")
    return make(name, args.ttl, value=args.value)


def _hold(lock: Lock, args: argparse.Namespace) -> int:
    """Wait for the lock, run COMMAND or wait for Ctrl-C, and release the lock."""
    from ddb.tools.cli.locks import job  # imported here because it needs Unix, while `ddb lease` also runs on Windows

    with Interrupts():
        try:
            if not lock.acquire(args.wait):
                who = ", ".join(one_line(to_wire(holder.value)) for holder in lock.holders())
                state = f"It is held by {who}." if who else "It has since been released."
                complain(f"{lock.name!r} did not become free within {args.wait:g} s. {state}")
                return CONDITION_NOT_MET
            code = job.run(args.command, lock) if args.command else _wait(lock, args)
            lost, lease = lock.lost, lock.lease
        finally:
            with contextlib.suppress(LockLost):  # reported below
                lock.release()
    if lost or lease._had_no_keys:
        end = ", so the command was killed" if code == job.KILLED else ""
        complain(f"{lock.name!r} may have been lost{end}.")
        complain(job.WHY_LOST)
        return ERROR
    return code


def _wait(lock: Lock, args: argparse.Namespace) -> int:
    """Print the lock's fencing token, and wait until Ctrl-C or until the lock may be lost."""
    verb = "leading" if isinstance(lock, Election) else "held"
    reply = {"ok": True, "name": lock.name, "token": lock.token, "key": lock.key}
    message = f"{verb}, token {lock.token}; press Ctrl-C to stop"
    show_row(args, reply, message, "token", name=lock.name, token=lock.token)
    sys.stdout.flush()
    try:
        while not lock.lost:
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        if sys.stdin.isatty():
            sys.stderr.write("\n")  # so that the next prompt does not stand behind the terminal's ^C
    return OK


def _observe(election: Election, args: argparse.Namespace) -> int:
    """Print the election's current leader, and then each new one."""
    sheet = sheet_for(args, ("token", "value"), "value")
    for shown, leader in enumerate(election.observe(), 1):
        value = None if leader is None else to_wire(leader.value)
        if args.json:
            say_json({"token": None if leader is None else leader.token, "value": value})
        elif sheet:
            if isinstance(value, str):  # this value is the leader's name
                value = safe_for(sys.stdout, value)
            sheet.show([{} if leader is None else {"token": leader.token, "value": value}])
        else:
            say("nobody leads" if leader is None else f"{one_line(value)} leads, token {leader.token}")
        sys.stdout.flush()
        if shown == args.limit:
            break
    return OK


# -------------------------------------------------------------------- lease


_LEASE_ACTIONS: Final = (
    Action(
        "grant",
        "TTL",
        """Create a lease and print its ID.

        TTL is a duration, such as 60 or 5m. Attach keys with `ddb put --lease ID`.
        """,
    ),
    Action(
        "keepalive",
        "ID",
        "Renew a lease until interrupted. Fails if the lease no longer exists.",
        (Argument("--once", "renew once and exit"),),
    ),
    Action(
        "revoke",
        "ID",
        """Revoke a lease and delete its keys.

        The lease's owner loses any locks and queue items held with it.
        """,
        note=WHO_STOPS,
    ),
    Action("list", "", "List leases and their remaining time."),
)


@command(
    Argument("grant|keepalive|revoke|list", "the action"),
    Argument("[NUMBER]", "the TTL for grant; otherwise the lease ID"),
    *options_of(_LEASE_ACTIONS),
    actions=_LEASE_ACTIONS,
    examples=("ddb lease grant 60", "ddb lease keepalive 17", "ddb lease revoke 17", "ddb lease list"),
    formats=ALL_FORMATS,
    discover=True,
    note=WHO_STOPS,
)
def lease(client: Client, args: argparse.Namespace) -> int:
    """Manage leases, which delete their keys when they expire."""
    action = args.choice
    if (args.number is None) != (action == "list"):
        rule = {"list": "takes no arguments", "grant": "requires a TTL"}.get(action, "requires a lease ID")
        raise UsageError(f"`ddb lease {action}` {rule}. See `ddb lease {action} --help`.")
    try:
        if action == "grant":
            ttl_s = seconds(0.001, TTL_MS_MAX / 1000)(args.number)
            reply = client.call({"op": "lease_grant", "ttl": int(ttl_s) if ttl_s == int(ttl_s) else ttl_s})
            return show_row(args, reply, reply["lease"], "lease", lease=reply["lease"], ttl=reply["ttl"])
        if action == "list":
            return _show_leases(client, args)
        id = positive(args.number)
    except argparse.ArgumentTypeError as error:
        raise UsageError(f"{error}.") from None
    if action == "keepalive":
        return _keep_alive(client, args, id)
    reply = client.call({"op": "lease_revoke", "lease": id})
    rev, deleted = reply["rev"], reply.get("deleted", 0)
    if deleted and sys.stderr.isatty():  # scripts revoke their own leases routinely
        say_who_stops(args)
    message = f"revoked at revision {rev}, {plural(deleted, 'key', commas=False)} deleted"
    return show_row(args, reply, message, "rev", lease=id, deleted=deleted, rev=rev)


def _keep_alive(client: Client, args: argparse.Namespace, id: int) -> int:
    """Renew a lease once, or until Ctrl-C. Raises BadRequest if it has ended."""
    if args.once:
        reply = client.call({"op": "lease_keepalive", "lease": id})
        return show_row(args, reply, f"lease {id} renewed for {reply['ttl']:g} s", "ttl", lease=id, ttl=reply["ttl"])
    ttl_s, renewed_at = 0.0, time.monotonic()
    with Interrupts(), contextlib.suppress(KeyboardInterrupt):
        while True:
            try:
                reply = client.call({"op": "lease_keepalive", "lease": id})
                renewed_at = time.monotonic()
                if not ttl_s:
                    message = f"keeping lease {id} alive, {reply['ttl']:g} s at a time; press Ctrl-C to stop"
                    show_row(args, reply, message, "ttl", lease=id, ttl=reply["ttl"])
                    sys.stdout.flush()
                ttl_s = float(reply["ttl"])
            except DdbError as error:
                if isinstance(error, BadRequest) or not ttl_s or time.monotonic() - renewed_at > ttl_s:
                    raise
            time.sleep(ttl_s / 3)
    return OK


def _show_leases(client: Client, args: argparse.Namespace) -> int:
    if args.json:
        say_pages(args, _list(client), "leases")
    elif args.output != "table" and (sheet := sheet_for(args, ("lease", "ttl", "keys", "remaining"), "lease")):
        for page in _list(client):
            sheet.show(page["leases"])
    else:
        leases = [one for page in _list(client) for one in page["leases"]]
        rows = [[one["lease"], one["ttl"], one["keys"], one.get("remaining", "-")] for one in leases]
        show_table(["LEASE", "TTL", "KEYS", "SECONDS LEFT"], rows)
    return OK


def _list(client: Client) -> Iterator[dict[str, Any]]:
    """Yield the pages of the list of leases. They should come from the leader, because only it knows the time that each
    lease has left."""
    client.status()  # so that the client learns who leads
    yield from calls.pages(client.call, {"op": "lease_list"})
