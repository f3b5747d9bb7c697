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
from ddb.client.generated.queues import Queue
from ddb.client.values import from_wire
from ddb.errors import BadRequest, DdbError
from ddb.protocol.phrases import UPGRADE
from ddb.state.commands import WHOLE_MAX
from ddb.state.queue_keys import PRIORITY, PRIORITY_MAX
from ddb.tools.admin import queue_summary, recipes
from ddb.tools.admin.queue_summary import ADVISED_ITEMS_MAX, Summary
from ddb.tools.cli import console
from ddb.tools.cli.advice import command_line
from ddb.tools.cli.arguments import Argument, command, positive, utf8
from ddb.tools.cli.confirmation import YES, confirm
from ddb.tools.cli.console import ERROR, OK, WHO_STOPS, NotFound, UsageError, complain, say_json, say_who_stops
from ddb.tools.cli.formats import ALL_FORMATS, show_row
from ddb.tools.cli.hidden_names import hidden, partial, warn
from ddb.tools.cli.progress import Progress
from ddb.tools.cli.queue_tables import show_items, show_summaries, show_whole
from ddb.util.plural import plural
from ddb.util.ranges import seconds, whole
from ddb.util.system import IS_UNIX, NEEDS_UNIX

SHOWN_ITEMS: Final = 20
PIPELINED_RETRIES: Final = 50  # before `ddb upgrade`; each is a commit, and together they have one timeout
_NUMBER: Final = Argument("NUMBER", "an item's number", whole(1, WHOLE_MAX))
_ACTIONS: Final = {  # the words that follow each action, and its options
    "list": ("", ()),
    "show": ("QUEUE [NUMBER]", ("limit",)),
    "put": ("QUEUE VALUE", ("type", "priority", "delay")),
    "retry": ("QUEUE [NUMBER …]", ("all",)),
    "promote": ("QUEUE [NUMBER …]", ("all",)),
    "drop": ("QUEUE NUMBER …", ("yes",)),
    "clear": ("QUEUE", ("yes",)),
    "work": ("QUEUE -- COMMAND …", ("limit", "attempts_max", "backoff", "ttl", "time_limit", "grace")),
}


_OPTIONS: Final = (
    Argument("--limit N", f"show: N items of each state (default: {SHOWN_ITEMS}); work: stop after N runs", positive),
    Argument("-t, --type text|json|bytes|base64", "put: the type of the value (default: text)"),
    Argument("--priority N", f"put: 0 goes first, {PRIORITY_MAX} last (default: {PRIORITY})", whole(0, PRIORITY_MAX)),
    Argument("--delay TIME", "put: hold the item back for this time: seconds, or 5m, 2h, 7d", seconds(0, 1e9)),
    Argument("--all", "retry: all failed items; promote: all delayed items (the default)"),
    YES,
    Argument("--attempts-max N", "work: an item has failed after N attempts (default: no limit)", whole(1, WHOLE_MAX)),
    Argument("--backoff TIME", "work: an item's pause after a failure, which doubles (default: 1s)", seconds(0, 1e9)),
    Argument("--ttl TIME", "work: a worker counts as dead if silent for this long (default: 10s)", seconds(0.1, 86400)),
    Argument("--time-limit TIME", "work: kill COMMAND after this time (default: no limit)", seconds(0.001, 1e9)),
    Argument("--grace TIME", "work: after SIGTERM, let COMMAND go on for this long (default: 8s)", seconds(0, 1e9)),
)


@command(
    Argument(f"[{'|'.join(_ACTIONS)}]", "the action (default: list)", default="list"),
    Argument("[QUEUE]", "the queue's name", utf8),
    Argument("[ARGUMENT …]", "the VALUE, the NUMBERs or the COMMAND"),
    *_OPTIONS,
    examples=(
        "ddb queue",
        "ddb queue put mail ada@example.com",
        "ddb queue work mail --attempts-max 5 --time-limit 3min -- ./send.sh",
        """ddb queue work print -- sh -c 'lp -- "${DDB_VALUE?}"'""",
        "ddb queue show mail",
        "ddb queue retry mail 7",
    ),
    formats=ALL_FORMATS,
    exit_codes="3 if the queue or an item does not exist; with work, 126 or 127 if COMMAND can't be run",
    discover=True,
    note=WHO_STOPS,
)
def queue(client: Client, args: argparse.Namespace) -> int:
    """List queues, repair their items, or run a command for each item.

      ddb queue                        count each queue's items, and tell how long the oldest has been in line
      ddb queue show QUEUE             show the items, with their workers and errors
      ddb queue show QUEUE NUMBER      show one whole item, with the traceback of its last failure
      ddb queue put QUEUE VALUE        add an item; - reads it from standard input, @FILE from a file
      ddb queue retry QUEUE NUMBER …   let failed items wait again
      ddb queue promote QUEUE          end all delays and backoffs now, or with NUMBERs only theirs
      ddb queue drop QUEUE NUMBER …    remove items, even running ones; shows them, and asks
      ddb queue clear QUEUE            remove all items that don't run; counts them, and asks
      ddb queue work QUEUE -- COMMAND  run COMMAND for one item after another, until Ctrl-C

    COMMAND gets the variables DDB_VALUE, DDB_QUEUE, DDB_ITEM (the number), DDB_ATTEMPT and DDB_TOKEN. Standard input
    has the exact value, too. No newline follows it there, so `while read` would miss it: use "${DDB_VALUE?}" instead.
    That variable is unset if the value has over 100,000 bytes, or a NUL character.

    Exit code 0 completes the item. Any other fails the attempt, and the end of standard error is kept. COMMAND is
    killed if ddb is, or if its claim on the item may be lost. The worker waits through outages of the cluster, but
    stops if COMMAND can't be run at all.

    After SIGTERM, the worker takes no more items. COMMAND gets the signal only after --grace, or at a second one. At a
    terminal, it gets Ctrl-C at once. Its item then waits again and loses no attempt, whatever the exit code.
    """
    _check(args)
    if args.choice == "list":
        return _list(client, args)
    repairs = {"retry": _retry, "promote": _promote, "drop": _drop, "clear": _clear}
    run = {"show": _show, "put": _put, "work": _work, **repairs}[args.choice]
    return run(client, client.queue(args.queue), args)


def _check(args: argparse.Namespace) -> None:
    """Raise UsageError if the words or the options don't fit the action."""
    usage, options = _ACTIONS[args.choice]
    required = sum(word.isalpha() for word in usage.split())
    given = (args.queue is not None) + len(args.argument)
    if given < required or (given > len(usage.split()) and "…" not in usage):
        raise UsageError(f"Write it like this: ddb queue {args.choice} {usage}".rstrip())
    for option in _OPTIONS:
        if option.name not in options and getattr(args, option.name) is not option.default:
            raise UsageError(f"`ddb queue {args.choice}` has no option {option.flags[-1]}. See `ddb queue --help`.")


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
    items = queue_summary.first_items(client, queue.prefix, args.limit or SHOWN_ITEMS, bool(args.json or args.output))
    more = max(summary.counts.values()) > (args.limit or SHOWN_ITEMS)
    if args.json:
        say_json({"ok": True, **summary.as_json(), "items": items, "more": more})
        return OK
    show_items(items, args.output)
    if more:
        complain(f"These are {len(items):,} of {sum(summary.counts.values()):,} items. To see more, raise --limit.")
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
        raise NotFound(f"There is no queue {queue.name!r}. `ddb queue` lists the queues.")
    return queue_summary.summaries(client, {queue.name: queue.prefix})[0]


# ----------------------------------------------------------------- changing


def _put(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    value = from_wire(console.value(args.argument[0], args.type or "text"))
    number = queue.put(value, priority=PRIORITY if args.priority is None else args.priority, delay_s=args.delay)
    return show_row(args, {"ok": True, "number": number}, f"item {number}", "number", number=number)


def _retry(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    if args.all == bool(args.argument):
        raise UsageError("Give either the numbers of failed items, or --all.")
    if args.all:
        return _retry_all(client, queue, args)
    return _each_number(args, queue.retry, "failed", "retried")


def _retry_all(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    counts = _summary(client, queue).counts
    # List them first, because the retried items may soon back off, too.
    backing_off = queue_summary.backing_off(client, queue.prefix) if counts["delayed"] else []
    with _progress("retried", counts["failed"]) as show:
        try:
            retried = queue._in_steps("queue_retry_all", "retried", show)
        except BadRequest as error:
            if UPGRADE not in error.message:
                raise
            retried = _retry_each(client, queue, show)
    if count := len(backing_off):
        promote = command_line(args, "queue promote", [queue.name, *map(str, backing_off[:ADVISED_ITEMS_MAX])])
        state = "1 item is backing off, and was" if count == 1 else f"{count:,} items are backing off, and were"
        which = f" of the first {ADVISED_ITEMS_MAX}" if count > ADVISED_ITEMS_MAX else ""
        others = counts["delayed"] - count
        kept = f" That leaves the delay of {plural(others, 'other item')} as it is." if others > 0 else ""
        complain(f"{state} not retried. To end the wait{which}, run `{promote}`.{kept}")
    return _done(args, "retried", retried)


def _retry_each(client: Client, queue: Queue, show: Callable[[int], None]) -> int:
    """Retry all failed items in a cluster that has no `queue_retry_all`."""
    wanted = [queue._request("queue_retry", number=n) for n in queue_summary.failed_numbers(client, queue.prefix)]
    retried = 0
    for first in range(0, len(wanted), PIPELINED_RETRIES):
        with client.session(), client.pipeline() as pipe:
            calls = [pipe._add(request, dict) for request in wanted[first : first + PIPELINED_RETRIES]]
        retried += sum(call.result["found"] for call in calls)
        show(retried)
    return retried


def _promote(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    if args.all and args.argument:
        raise UsageError("Give either the numbers of delayed items, or --all.")
    if args.argument:
        return _each_number(args, queue.promote, "delayed", "promoted")
    with _progress("promoted", _summary(client, queue).counts["delayed"]) as show:
        promoted = queue._in_steps("queue_promote", "promoted", show)
    return _done(args, "promoted", promoted)


def _each_number(args: argparse.Namespace, change: Callable[[int], int], state: str, verb: str) -> int:
    numbers = _numbers(args)
    missing = [str(number) for number in numbers if not change(number)]
    if missing:
        others = " The others wait again." if len(missing) < len(numbers) else ""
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
    if count and not confirm(args, f"Drop {plural(count, 'item')}? Running ones stay."):
        return _declined()
    return _done(args, "dropped", queue._in_steps("queue_clear", "dropped", upto=upto) if count else 0)


def _work(client: Client, queue: Queue, args: argparse.Namespace) -> int:
    if not IS_UNIX:
        raise DdbError(f"`ddb queue work` {NEEDS_UNIX}.")
    if any("\0" in text for text in (queue.name, *args.argument)):
        raise UsageError("Neither the name nor COMMAND can contain a NUL character.")
    from ddb.tools.cli import queue_worker  # imported here because it needs Unix

    return queue_worker.work(client, args)


def _numbers(args: argparse.Namespace) -> list[int]:
    return sorted(set(map(_NUMBER.convert, args.argument)))


def _done(args: argparse.Namespace, verb: str, count: int) -> int:
    return show_row(args, {"ok": True, verb: count}, f"{plural(count, 'item')} {verb}", verb, **{verb: count})


def _declined() -> int:
    complain("Nothing was changed.")
    return ERROR
