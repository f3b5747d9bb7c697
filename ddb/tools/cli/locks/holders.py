"""`ddb locks`: who holds a lock, an election or a semaphore, and ending a hold.

A holder's key is named after its lease, so no later hold has the same key. That is why deleting the key that was shown
can't end another hold, however long the user takes to agree.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ddb.client.generated.client import Client
from ddb.client.generated.recipe_support import RecipeSupport
from ddb.client.recipe_keys import limit_of, line_of
from ddb.client.results import Item
from ddb.client.values import to_wire
from ddb.errors import BadRequest, Forbidden
from ddb.protocol.recipe_lines import holders_among
from ddb.tools.admin.recipes import briefly, prefixes
from ddb.tools.cli.arguments import Action, Argument, command, options_of, positive, utf8
from ddb.tools.cli.confirmation import YES, confirm
from ddb.tools.cli.console import (
    CONDITION_NOT_MET,
    ERROR,
    NOT_FOUND,
    OK,
    WHO_STOPS,
    UsageError,
    complain,
    one_key,
    one_line,
    say,
    say_json,
    say_who_stops,
    show,
    show_table,
)
from ddb.tools.cli.hidden_names import hidden, partial, warn
from ddb.util.age import Age

KINDS: Final = {"lock": "lock", "rwlock": "rwlock", "election": "election", "semaphore": "semaphore", "once": "job"}
"""The recipes that can be held, each with the word that the list shows."""


class Hold(NamedTuple):
    """One holder's `item`, and those who wait for it."""

    kind: str
    name: str
    item: Item
    waiters: list[Item]

    def as_json(self, age: Age) -> dict[str, Any]:
        """The hold as `--json` prints it."""
        return {
            "kind": self.kind,
            "name": self.name,
            "holder": to_wire(self.item.value),
            "token": self.item.created,
            **age.fields("held", "_s"),
            "waiters": [to_wire(waiter.value) for waiter in self.waiters],
        }


_TOKEN: Final = Argument("--token N", "select the holder with this token", positive)
_ACTIONS: Final = (
    Action(
        "list",
        "[LOCK]",
        """List holders and waiters (the default action).

        Includes elections, semaphores and running jobs, but not Consul locks.
        """,
        (_TOKEN,),
    ),
    Action(
        "free",
        "LOCK",
        """Force-release a lock and revoke its holder's lease.

        The next waiter acquires the lock immediately, even if the old holder is still running.
        """,
        (_TOKEN, YES),
        exit_codes="3 if no holder matches, 4 if the lock was released before you confirmed",
        note=WHO_STOPS,
    ),
)


@command(
    Argument("[list|free]", "the action (default: list)"),
    Argument("[LOCK]", "only the lock, election, semaphore or job with this name", utf8),
    *options_of(_ACTIONS),
    actions=_ACTIONS,
    examples=("ddb locks", "ddb locks free backup", "ddb locks free backup --token 17 --yes"),
    discover=True,
    note=WHO_STOPS,
)
def locks(client: Client, args: argparse.Namespace) -> int:
    """List lock holders, or force-release a stuck lock."""
    if args.choice == "free" and args.lock is None:
        raise UsageError("Missing lock name. Run `ddb locks` to list locks, then `ddb locks free NAME`.")
    holds = [hold for hold in _holds(client, args.lock) if args.token in (None, hold.item.created)]
    rows = briefly(client, [hold.item.key for hold in holds])
    by_key = {key: Age.from_reply(row) for key, row in rows.items()}
    shown = [hold.as_json(by_key[hold.item.key]) for hold in holds]
    if holds and not args.json:
        _show_table(holds, by_key)
    if args.choice != "free":
        warning = "" if args.lock and holds else hidden(client, "locks", *KINDS)
        if args.json:
            say_json({"ok": True, "locks": shown, **partial(warning)})
        elif not holds:
            none = "No lock that you may read is held." if warning else "No lock is held."
            say(none if args.lock is args.token is None else "There is no such hold. Try `ddb locks`.")
        warn(args, warning)
        return OK
    if not holds:
        token = "" if args.token is None else f" with token {args.token}"
        return _fail(args, NOT_FOUND, f"{args.lock!r} is not held{token}, or you don't have permission to read it.")
    if len(holds) > 1:
        raise UsageError(f"{args.lock!r} has {len(holds)} holders. Choose one with --token.")
    say_who_stops(args)
    if not confirm(args, "Force-release this lock?"):
        return _fail(args, ERROR, "Nothing was changed.")
    if not _end(client, holds[0].item.key):
        return _fail(args, CONDITION_NOT_MET, "That holder no longer holds the lock. Nothing was changed.")
    return show(args, {"ok": True, "freed": shown[0]}, f"freed {one_key(args.lock)}")


def _fail(args: argparse.Namespace, code: int, message: str) -> int:
    if args.json:
        say_json({"ok": False, "freed": None, "message": message})
    complain(message)
    return code


def _show_table(holds: list[Hold], by_key: dict[str, Age]) -> None:
    rows = []
    for kind, name, item, waiters in holds:
        who = ", ".join(one_line(to_wire(waiter.value)) for waiter in waiters)
        waiting = f"{len(waiters)}: {who}" if waiters else 0
        rows.append([kind, one_key(name), one_line(to_wire(item.value)), item.created, by_key[item.key], waiting])
    show_table(["KIND", "NAME", "HOLDER", "TOKEN", "HELD FOR", "WAITERS"], rows)


def _holds(client: Client, only: str | None) -> Iterator[Hold]:
    for kind, word in KINDS.items():
        for name, prefix in prefixes(client, kind).items():
            if only not in (None, name):
                continue
            items, _ = RecipeSupport(client).read(prefix, None)
            if not (line := line_of(items, prefix)):
                continue
            count = len(holders_among([item.key for item in line], limit_of(line[0].key, items)))
            yield from (Hold(word, name, item, line[count:]) for item in line[:count])


def _end(client: Client, key: str) -> bool:
    """End the hold with `key`, and return whether it still existed. If the user may, also revoke its lease, which
    deletes a semaphore's key with the limit."""
    leases = []
    with contextlib.suppress(Forbidden):
        leases = client.call({"op": "lease_list", "key": key})["leases"]
    if not client.call_once({"op": "delete", "key": key})["deleted"]:
        return False
    for lease in leases:
        with contextlib.suppress(BadRequest):  # it has ended meanwhile
            client.lease_revoke(lease["lease"])
    return True
