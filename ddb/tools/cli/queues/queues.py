"""The command queue.

Invariants:
- Listing and showing write nothing, so they need only the right to read.
- `drop` and `clear` never remove an item that was put after they have shown what they would remove.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Final

from ddb.client.generated.client import Client
from ddb.client.generated.queues.queues import Queue
from ddb.client.values import from_wire
from ddb.errors import DdbError
from ddb.protocol.commands import WHOLE_MAX
from ddb.protocol.queue_keys import PRIORITY, PRIORITY_MAX
from ddb.tools.admin import queue_summary, recipes
from ddb.tools.admin.queue_summary import ADVISED_ITEMS_MAX, Summary
from ddb.tools.cli import console
from ddb.tools.cli.advice import command_line
from ddb.tools.cli.arguments import VALUE_OPTIONS, Action, Argument, command, options_of, plain_value, positive, utf8
from ddb.tools.cli.confirmation import YES, confirm
from ddb.tools.cli.console import ERROR, OK, WHO_STOPS, NotFound, UsageError, complain, say_json, say_who_stops
from ddb.tools.cli.formats import ALL_FORMATS, show_row
from ddb.tools.cli.hidden_names import hidden, partial, warn
from ddb.tools.cli.progress import Progress
from ddb.tools.cli.queues.queue_tables import show_items, show_summaries, show_whole
from ddb.util.plural import plural
from ddb.util.ranges import seconds, whole
from ddb.util.system import IS_UNIX, NEEDS_UNIX
lazy from ddb.tools.cli.queues import queue_worker  # needs Unix

SHOWN_ITEMS: Final = 20
_NUMBER: Final = Argument("NUMBER", "an item's number", whole(1, WHOLE_MAX))
_PUT_OPTIONS: Final = (
    *VALUE_OPTIONS,
    Argument("-t, --type text|json|bytes|base64", "the type of the value (default: text)"),
    Argument("--priority N", f"0 runs first, {PRIORITY_MAX} last (default: {PRIORITY})", whole(0, PRIORITY_MAX)),
    Argument("--delay TIME", "delay the item, e.g. by 90s, 5m or 7d", seconds(0, 1e9)),
)
_WORK_OPTIONS: Final = (
    Argument("--limit N", "exit after N runs", positive),
    Argument("--attempts-max N", "mark an item as failed after N attempts (default: unlimited)", whole(1, WHOLE_MAX)),
    Argument("--backoff TIME", "initial retry delay, doubled after each failure (default: 1s)", seconds(0, 1e9)),
    Argument("--ttl TIME", "how long before an unresponsive worker loses its item (default: 10s)", seconds(0.1, 86400)),
    Argument("--time-limit TIME", "kill COMMAND after this long (default: unlimited)", seconds(0.001, 1e9)),
    Argument("--grace TIME", "how long COMMAND has to finish after SIGTERM (default: 8s)", seconds(0, 1e9)),
)
_ACTIONS: Final = (
    Action("list", "", "Show each queue's item counts and longest wait (the default action)."),
    Action(
        "show",
        "QUEUE [NUMBER]",
        """List items with their workers and errors.

        With NUMBER, show that item in full, including its last traceback.
        """,
        (
            Argument(
                "--limit N", f"show at most N items per state (default: all, or {SHOWN_ITEMS} in a terminal)", positive
            ),
        ),
        exit_codes="3 if the queue or item does not exist",
    ),
    Action("put", "QUEUE VALUE", "Add an item.", _PUT_OPTIONS),
    Action(
        "retry",
        "QUEUE [NUMBER …]",
        "Requeue failed items.",
        (Argument("--all", "requeue all failed items"),),
        exit_codes="3 if the queue or item does not exist",
    ),
    Action(
        "promote",
        "QUEUE [NUMBER …]",
        "Make items available now, skipping their delay or backoff.",
        (Argument("--all", "promote all delayed items"),),
        exit_codes="3 if the queue or item does not exist",
    ),
    Action(
        "drop",
        "QUEUE NUMBER …",
        "Remove items, even if they are running.",
        (YES,),
        exit_codes="3 if the queue or item does not exist",
        note=WHO_STOPS,
    ),
    Action(
        "clear", "QUEUE", "Remove all items that are not running.", (YES,), exit_codes="3 if the queue does not exist"
    ),
    Action(
        "work",
        "QUEUE -- COMMAND …",
        """Run COMMAND for each item, one at a time, until interrupted.

        COMMAND receives DDB_VALUE, DDB_QUEUE, DDB_ITEM (the item number), DDB_ATTEMPT and DDB_TOKEN in its environment.
        DDB_VALUE holds binary data as {"$b64":"…"}, and is unset if it would exceed 100,000 bytes or contain NUL. The
        value is also on standard input, where a single line of text or JSON ends with a newline.

        Exit code 0 completes the item. Otherwise the attempt fails, and ddb saves the tail of standard error. COMMAND
        is killed if ddb dies or may have lost its claim on the item. The worker survives cluster outages.

        On SIGTERM, the worker stops taking items, and gives COMMAND --grace to finish. An interrupted item is requeued
        without using up an attempt. See docs/queues.md#deploy-a-worker.
        """,
        _WORK_OPTIONS,
        exit_codes="126 or 127 if COMMAND can't be run",
    ),
)


@command(
    Argument(f"[{'|'.join(one.name for one in _ACTIONS)}]", "the action (default: list)", default="list"),
    Argument("[QUEUE]", "the queue's name", utf8),
    Argument("[ARGUMENT …]", "the action's arguments"),
    *options_of(_ACTIONS),
    examples=(
        "ddb queue",
        "ddb queue put mail ada@example.com",
        "ddb queue work mail --attempts-max 5 --time-limit 3min -- ./send.sh",
        """ddb queue work print -- sh -c 'lp -- "${DDB_VALUE?}"'""",
        "ddb queue show mail",
        "ddb queue retry mail 7",
        "ddb queue promote mail 7",
        "ddb queue drop mail 7 8",
        "ddb queue clear mail --yes",
    ),
    formats=ALL_FORMATS,
    actions=_ACTIONS,
    discover=True,
    note=WHO_STOPS,
)
def queue(client: Client, args: argparse.Namespace) -> int:
    """Manage work queues, or run a command for each item."""
    _check(args)
    if args.choice == "list":
        return _list(client, args)
    repairs = {"retry": _retry, "promote": _promote, "drop": _drop, "clear": _clear}
    run = {"show": _show, "put": _put, "work": _work, **repairs}[args.choice]
    return run(client, client.queue(args.queue), args)


def _check(args: argparse.Namespace) -> None:
    """Raise UsageError if the words or the options don't fit the action."""
    action = next(one for one in _ACTIONS if one.name == args.choice)
    usage, options = action.operands, [one.name for one in action.arguments]
    for option in options_of(_ACTIONS):
        if option.name not in options and getattr(args, option.name) is not option.default:
            name = f"ddb queue {action.name}"
            flags = " or ".join(one.flags[-1] for one in options_of(_ACTIONS) if one.name == option.name)
            raise UsageError(f"`{name}` has no option {flags}. See `{name} --help`.")
    required = sum(word.isalpha() for word in usage.split())
    given = (args.queue is not None) + len(args.argument) + (args.value is not None)
    if given < required or (given > len(usage.split()) and "…" not in usage):
        raise UsageError(f"Usage: ddb queue {args.choice} {usage}".rstrip())


# ------------------------------------------------------------------ showing


def _list(client: Client, args: argparse.Namespace) -> int:
    summaries = queue_summary.summaries(client, recipes.prefixes(client, Queue.kind))
    warning = hidden(client, "queues", Queue.kind)
    if args.json:
        say_json({"ok": True, "queues": [one.as_json() for one in summaries], **partial(warning)})
    else:
        show_summaries(summaries, args.output)
    warn(args, warning)
    return OK


def _show(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    summary = _summary(client, queue)
    if args.argument:
        return _show_one(client, queue, args)
    limit = args.limit or (SHOWN_ITEMS if console.is_for_person(args) else sys.maxsize)
    items = queue_summary.first_items(client, queue.prefix, limit, bool(args.json or args.output))
    more = max(summary.counts.values()) > limit
    if args.json:
        say_json({"ok": True, **summary.as_json(), "items": items, "more": more})
        return OK
    show_items(items, args.output)
    if more:
        complain(f"Showing {len(items):,} of {sum(summary.counts.values()):,} items. To see more, increase --limit.")
    traced = next((item["number"] for item in items if item["traceback"]), None)
    if traced and args.output is None and sys.stdout.isatty():
        complain(f"To see a traceback, add the item's number, such as {traced}.")
    return OK


def _show_one(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    (number,) = _numbers(args)
    items = queue_summary.numbered_items(client, queue.prefix, [number], whole=True)
    if not items:
        raise NotFound(f"The queue {queue.name!r} has no item {number}.")
    if args.json:
        say_json({"ok": True, **items[0]})
    elif args.output:
        show_items(items, args.output)
    else:
        show_whole(items[0])
    return OK


def _summary(client: Client, queue: Queue) -> Summary:
    if not client.scan(queue.prefix, limit=1, keys_only=True).items:
        raise NotFound(f"There is no queue {queue.name!r}. Run `ddb queue` to list queues.")
    return queue_summary.summaries(client, {queue.name: queue.prefix})[0]


# ----------------------------------------------------------------- changing


def _put(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    given = plain_value(args.argument[0]) if args.argument else args.value
    value = from_wire(console.value(given, args.type or "text"))
    number = queue.put(value, priority=PRIORITY if args.priority is None else args.priority, delay_s=args.delay)
    return show_row(args, {"ok": True, "number": number}, f"item {number}", "number", number=number)


def _retry(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    if _means_all(args):
        return _retry_all(client, queue, args)
    return _each_number(args, queue.retry, "failed", "retried")


def _retry_all(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    counts = _summary(client, queue).counts
    # List them first, because the retried items may soon back off, too.
    backing_off = queue_summary.backing_off(client, queue.prefix) if counts["delayed"] else []
    with _progress("retried", counts["failed"]) as show:
        retried = queue._in_steps("queue_retry_all", "retried", show)
    if count := len(backing_off):
        promote = command_line(args, "queue promote", [queue.name, *map(str, backing_off[:ADVISED_ITEMS_MAX])])
        state = "1 item is backing off and was" if count == 1 else f"{count:,} items are backing off and were"
        which = f" for the first {ADVISED_ITEMS_MAX}" if count > ADVISED_ITEMS_MAX else ""
        others = counts["delayed"] - count
        kept = f" This leaves {plural(others, 'other item')} delayed." if others > 0 else ""
        complain(f"{state} not retried. To skip the backoff{which}, run `{promote}`.{kept}")
    return _done(args, "retried", retried)


def _promote(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    if not _means_all(args):
        return _each_number(args, queue.promote, "delayed", "promoted")
    with _progress("promoted", _summary(client, queue).counts["delayed"]) as show:
        promoted = queue._in_steps("queue_promote", "promoted", show)
    return _done(args, "promoted", promoted)


def _means_all(args: argparse.Namespace) -> bool:
    """Whether --all is given. Raises UsageError unless there is either that, or a number."""
    if args.all == bool(args.argument):
        one = command_line(args, f"queue {args.choice}", [args.queue, *(args.argument or ["NUMBER"])])
        every = command_line(args, f"queue {args.choice}", [args.queue], ["--all"])
        raise UsageError(f"Specify either item numbers or --all: `{one}` or `{every}`.")
    return bool(args.all)


def _each_number(args: argparse.Namespace, change: Callable[[int], int], state: str, verb: str) -> int:
    numbers = _numbers(args)
    missing = [str(number) for number in numbers if not change(number)]
    if missing:
        others = f" The other items were {verb}." if len(missing) < len(numbers) else ""
        raise NotFound(f"The queue {args.queue!r} has no {state} item {', '.join(missing)}.{others}")
    return _done(args, verb, len(numbers))


@contextlib.contextmanager
def _progress(verb: str, total: int) -> Iterator[Callable[[int], None]]:
    with Progress(sys.stderr) as progress:
        yield lambda count: progress.show(f"{count:,} of {plural(max(count, total), 'item')} {verb}")


def _drop(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    numbers = _numbers(args)
    items = queue_summary.numbered_items(client, queue.prefix, numbers, whole=False)
    if missing := set(numbers) - {item["number"] for item in items}:
        raise NotFound(f"The queue {queue.name!r} has no item {min(missing)}, so nothing was dropped.")
    if not (args.json or (args.yes and args.output)):
        show_items(items, None)
    if any(item["state"] == "running" for item in items):
        say_who_stops(args)
    if not confirm(args, f"Drop {plural(len(numbers), 'item')}?"):
        return _declined()
    return _done(args, "dropped", sum(map(queue.drop, numbers)))


def _clear(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    upto = queue_summary.last_number(client, queue.prefix)
    summary = _summary(client, queue)
    count = sum(summary.counts.values()) - summary.counts["running"]
    if not (args.json or (args.yes and args.output)):
        show_summaries([summary], None)
    if count and not confirm(args, f"Drop {plural(count, 'item')}? Running items will be kept."):
        return _declined()
    return _done(args, "dropped", queue._in_steps("queue_clear", "dropped", upto=upto) if count else 0)


def _work(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    if not IS_UNIX:
        raise DdbError(f"`ddb queue work` {NEEDS_UNIX}.")
    if any("\0" in text for text in (queue.name, *args.argument)):
        raise UsageError("Neither the name nor COMMAND can contain a NUL character.")
    return queue_worker.work(client, args)


def _numbers(args: argparse.Namespace) -> list[int]:
    return sorted(set(map(_NUMBER.convert, args.argument)))


def _done(args: argparse.Namespace, verb: str, count: int) -> int:
    return show_row(args, {"ok": True, verb: count}, f"{plural(count, 'item')} {verb}", verb, **{verb: count})


def _declined() -> int:
    complain("Nothing was changed.")
    return ERROR
