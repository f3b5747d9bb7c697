"""The commands watch, history and diff.

`watch --exec` runs its command without a shell. The change is only in environment variables and on standard input, so
no key or value can become part of the command.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import shlex
import sys
import time
from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import Any, Final

from ddb import strict_json
from ddb.client.bare import Sender
from ddb.client.generated.client import Client
from ddb.client.requests import given
from ddb.client.results import Event
from ddb.client.values import to_wire
from ddb.errors import Compacted, DdbError
from ddb.tools.cli import calls, wrapping
from ddb.tools.cli.advice import command_line, option
from ddb.tools.cli.arguments import PREFIX, Argument, command, positive, revision, utf8
from ddb.tools.cli.console import (
    CELL_MAX,
    ERROR,
    OK,
    UsageError,
    complain,
    is_for_person,
    one_key,
    one_line,
    printable_json,
    reads_as_json,
    say_json,
    say_pages,
    say_verbatim,
    show_table,
)
from ddb.tools.cli.formats import ALL_FORMATS, as_variables, sheet_for
from ddb.tools.cli.input_file import file_of, was_read
from ddb.tools.cli.keys.line_diff import hunks
from ddb.tools.cli.keys.untyped import kind_of

PAGE_CHANGES: Final = 1000
SHOWN_CHANGES: Final = 100  # a terminal shows this many without --limit
NO_VALUE: Final = "(a value with a TTL or a lease, which is not kept)"


# -------------------------------------------------------------------- watch


@command(
    PREFIX,
    Argument("--key KEY", "only this key", utf8),
    Argument("--from R", "start at revision R (default: now)", revision),
    Argument("--limit N", "stop after N changes", positive),
    Argument("--exec COMMAND", "run COMMAND for each change"),
    examples=("ddb watch user/", "ddb watch --key city --from 12 --json", "ddb watch jobs/ --exec 'python3 handle.py'"),
    formats=ALL_FORMATS,
    exit_codes="1 if COMMAND failed",
    discover=True,
)
def watch(client: Client, args: argparse.Namespace) -> int:
    """Show changes as they happen, or run a command for each.

    COMMAND runs once per change, in order, without a shell. It receives the change as JSON on standard input, and in
    the environment variables DDB_EVENT (put or delete), DDB_KEY, DDB_VALUE, DDB_REV and DDB_VERSION. DDB_REASON is
    "expired" if the key expired. In a secured cluster, DDB_USER identifies the writer. If a value doesn't fit in a
    variable, COMMAND must read its input.
    """
    if args.key is not None and args.prefix is not None:
        raise UsageError("Specify either PREFIX or --key, not both.")
    program = None if args.exec is None else _words(args.exec)
    client.call({"op": "ping"})  # fail fast if the cluster is down, because a watch would keep retrying
    sheet = sheet_for(args, ("rev", "event", "key", "value", "version"), "value")
    shown, failed = 0, False
    prefix = None if args.key is not None else args.prefix or ""
    with client.watch(key=args.key, prefix=prefix, from_rev=args.from_) as events:
        for event in events:
            message = _message(event)
            if program:
                failed = not _run(program, message) or failed
            elif args.json:
                say_json(message)
            elif sheet:
                sheet.show([message])
            else:
                value = [one_line(message["value"])] if event.kind == "put" else []
                value += [f"({event.reason})"] if event.reason else []
                say_verbatim("\t".join([str(event.rev), event.kind, one_key(event.key), *value]))
            sys.stdout.flush()
            shown += 1
            if shown == args.limit:
                break
    return ERROR if failed else OK


def _message(event: Event) -> dict[str, Any]:
    """Convert an event back to the JSON object that the protocol uses for it."""
    if event.kind == "delete":
        return given(event="delete", key=event.key, rev=event.rev, reason=event.reason, user=event.user)
    put = {"event": "put", "key": event.key, "value": to_wire(event.value)}
    return {**put, "rev": event.rev, "version": event.version, **given(ttl=event.ttl_s, user=event.user)}


def _words(program: str) -> list[str]:
    try:
        words = shlex.split(program)
    except ValueError as error:
        raise UsageError(f"Can't parse --exec {program!r}: {error}.") from None
    if not words:
        raise UsageError("--exec requires a command.")
    return words


def _run(program: Sequence[str], message: dict[str, Any]) -> bool:
    """Run a program with the change as its input. Returns whether it succeeded."""
    named = variables(message)
    sys.stdout.flush()
    with file_of(strict_json.encode(message) + b"\n") as stdin:
        try:
            done = wrapping.start(program, stdin=stdin, env={**os.environ, **named})
        except OSError as error:
            raise UsageError(f"{program[0]} can't be run: {error.strerror}.") from None
        with done:
            try:
                done.wait()
            finally:
                done.kill()  # after Ctrl-C
        has_missed_value = "value" in message and "DDB_VALUE" not in named and not was_read(stdin.fileno())
    if done.returncode:
        complain(f"{program[0]} failed with exit code {done.returncode} at revision {message['rev']}.")
    elif has_missed_value:
        complain(
            f"{program[0]} ran without the value of revision {message['rev']}, which doesn't fit in DDB_VALUE. "
            "Make it read the change from standard input."
        )
    return not (done.returncode or has_missed_value)


def variables(message: dict[str, Any]) -> dict[str, str]:
    """The environment variables that describe a change. Values that don't fit into a variable are left out."""
    named = {"DDB_EVENT": message["event"], "DDB_KEY": message["key"], "DDB_REV": str(message["rev"])}
    named |= {f"DDB_{name.upper()}": message[name] for name in ("reason", "user") if name in message}
    if message["event"] == "put":
        named |= {"DDB_VALUE": message["value"], "DDB_VERSION": message["version"]}
    return as_variables(named)


# ------------------------------------------------------------ history, diff


@command(
    Argument("[KEY]", "only this key (default: all keys)", utf8),
    Argument("--prefix PREFIX", "only keys with this prefix", utf8, may_be_empty=True),
    Argument("--from R", "start at revision R (default: the oldest available)", revision),
    Argument("--to R", "stop after revision R (default: the latest)", revision),
    Argument("--limit N", f"stop after N changes (default: all, or {SHOWN_CHANGES} in a terminal)", positive),
    Argument("--reverse", "show the newest change first"),
    Argument("--versions", "include each key's older versions"),
    Argument("--diff", "show the lines that each change added and removed"),
    examples=("ddb history city", "ddb history config/app --diff", "ddb history --prefix user/ --reverse --limit 10"),
    formats=ALL_FORMATS,
)
def history(client: Client, args: argparse.Namespace) -> int:
    """Show past changes.

    The history has all of the last 20,000 writes (see the nodes' --retain option). Beyond that, nodes keep up to 10
    versions of each key for 30 days. `ddb history KEY` includes them, and `ddb revert` restores one. Without KEY, or
    with --from, --json or a format for programs, add --versions to see them.

    In formats for programs, --limit splits a revision only with --versions. So --from can continue the list.
    """
    if args.key is not None and args.prefix is not None:
        raise UsageError("Specify either KEY or --prefix, not both.")
    fields = {"key": args.key, "prefix": args.prefix, "from": args.from_, "to": args.to, "reverse": args.reverse}
    columns = ("rev", "at", "term", "client", "event", "key", "value", "version")
    sheet = None if args.output == "table" else sheet_for(args, columns, "value")
    if args.diff and (args.json or sheet):
        raise UsageError("--diff can't be combined with --json or --output.")
    _refuse_folder(client, args)
    limit = args.limit or (SHOWN_CHANGES if is_for_person(args) else sys.maxsize)
    # Scripts may rely on a list without gaps, so they get versions only if they ask.
    has_versions = args.versions or (args.key is not None and args.from_ is None and not (args.json or sheet))
    if has_versions:
        fields |= {"versions": True, "previous": True, "gaps": None if args.json or sheet else True}
        pages = _with_versions(client, args, given(**fields), limit)
    else:
        pages = history_pages(client, given(**fields, previous=args.diff or None), limit)
    if has_versions or not (args.json or sheet):
        pages = _cut(pages, limit)
    if args.json:
        say_pages(args, pages, "changes")
        return OK
    changes: list[dict[str, Any]] = []
    for page in pages:
        if sheet:
            sheet.show(page["changes"])
        else:
            changes += page["changes"]
    oldest = page["oldest"]
    if changes:
        last = changes[-1]["rev"] if args.reverse and page["more"] else args.from_ or 0
        changes = sorted(changes + _replaced(changes, range(last, oldest)), key=itemgetter("rev"), reverse=args.reverse)
        (_show_diffs if args.diff else _show_changes)(changes[:limit])
        if (page["more"] or len(changes) > limit) and args.limit is None:
            complain("More changes are available. Increase --limit, or use --reverse to see the newest first.")
    elif not sheet:
        complain(f"No matching changes since revision {oldest}, the oldest one kept.")
    if oldest == 1:
        return OK
    if not has_versions:
        if args.from_ is None and not page["more"] and (sys.stderr.isatty() or not (changes or sheet)):
            complain(f"To see versions from before revision {oldest}, add --versions.")
    elif sheet or any(change["rev"] < oldest for change in changes):
        complain(f"Before revision {oldest}, only some versions of each key are kept, so changes may be missing.")
    elif not changes:
        complain("There are no older versions either.")
    return OK


def _refuse_folder(client: Client, args: argparse.Namespace) -> None:
    """Raise UsageError if KEY ends in a slash, and there is no trace of such a key."""
    if not (args.key or "").endswith("/") or client.call({"op": "get", "key": args.key})["found"]:
        return
    if not client.call({"op": "history", "key": args.key, "versions": True, "limit": 1})["changes"]:
        meant = command_line(args, "history", [], option("--prefix", args.key))
        raise UsageError(f"There is no key {args.key!r}. For the keys in that folder, run `{meant}`.")


def _cut(pages: Iterator[dict[str, Any]], limit: int) -> Iterator[dict[str, Any]]:
    """The `pages` with at most `limit` changes. A node sends all changes of a revision, which may be thousands."""
    for page in pages:
        changes = page["changes"]
        yield page if len(changes) <= limit else {**page, "changes": changes[:limit], "more": True}
        limit -= len(changes)


def _with_versions(
    client: Client, args: argparse.Namespace, fields: dict[str, Any], limit: int
) -> Iterator[dict[str, Any]]:
    """The pages of a `history` request with versions. If a node has none and may have lost some, try the others."""
    answers = []
    for pages in calls.from_each_member(client, args, lambda one: list(history_pages(one, fields, limit))):
        last = pages[-1]
        has_versions = any(change["rev"] < page["oldest"] for page in pages for change in page["changes"])
        if has_versions or last["more"] or not last.get("gaps", last["oldest"] > 1):
            return iter(pages)
        answers.append(pages)
    return iter(answers[0])


def _replaced(changes: Sequence[dict[str, Any]], revisions: range) -> list[dict[str, Any]]:
    """The puts in `revisions` that are missing from `changes`, but whose values one of them has replaced."""
    listed = {(change["key"], change["rev"]) for change in changes}
    puts = [{**one["previous"], "event": "put", "key": one["key"]} for one in changes if one.get("previous")]
    return [put for put in puts if put["rev"] in revisions and (put["key"], put["rev"]) not in listed]


def _show_changes(changes: Sequence[dict[str, Any]]) -> None:
    rows = []
    for change in changes:
        value = one_line(change["value"]) if "value" in change else NO_VALUE if change["event"] == "put" else ""
        value += f"({change['reason']})" if "reason" in change else ""
        at = _clock(change["at"]) if "at" in change else "(not kept)"
        rows.append([change["rev"], at, change["event"], one_key(change["key"]), value, change.get("user", "")])
    heading = ["REVISION", "TIME", "EVENT", "KEY", "VALUE", *(["USER"] if any(row[-1] for row in rows) else [])]
    show_table(heading, [row[: len(heading)] for row in rows])
    if any("at" not in change for change in changes):
        complain("(not kept) means that ddb still has the value, but no longer knows when it was written.")
    if sys.stdout.isatty() and any(len(row[heading.index("VALUE")]) > CELL_MAX for row in rows):
        complain("Long values are cut. To see one, run `ddb get KEY --rev REVISION`. To compare them, add --diff.")


def _show_diffs(changes: Sequence[dict[str, Any]]) -> None:
    for change in changes:
        about = [_clock(change["at"]) if "at" in change else "", change["event"], one_key(change["key"])]
        say_verbatim("  ".join(filter(None, [f"revision {change['rev']}", *about, change.get("user")])))
        say_verbatim("\n".join(_difference(change.get("previous") or {}, change)))


def _difference(old: dict[str, Any], change: dict[str, Any]) -> list[str]:
    """The lines that show what `change` has done to the state `old`."""
    if "value" not in change and change["event"] == "put":
        return [NO_VALUE]
    lines = list(hunks(_lines(old), _lines(change)))
    if "value" not in old or "value" not in change:
        return lines or ["(the deleted value is not kept)"]
    before, after = old["value"], change["value"]
    if kind_of(before) != kind_of(after):
        return [f"(type changed from {kind_of(before)} to {kind_of(after)})", *lines]
    # Different values can have the same lines: a line that was quoted looks like one that has quotes of its own.
    return lines or list(hunks([printable_json(before)], [printable_json(after)])) or ["(no difference)"]


def _lines(state: dict[str, Any] | None) -> list[str]:
    """The lines of the value in `state`. JSON is indented, and a line with a control character is quoted."""
    if not state or "value" not in state:
        return []
    value = state["value"]
    is_plain = isinstance(value, str) and ("\n" in value or not reads_as_json(value))
    text = value if is_plain else json.dumps(value, indent=2, ensure_ascii=False)
    return [line if line.expandtabs().isprintable() else printable_json(line) for line in text.split("\n")]


def _clock(at_ms: int) -> str:
    """Format a timestamp from the leader's clock in this machine's time zone."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000)) + f".{at_ms % 1000:03}"
    except OverflowError, ValueError, OSError:
        return str(at_ms)


def history_pages(
    client: Sender, fields: dict[str, Any], limit: float = math.inf, timeout_s: float | None = None
) -> Iterator[dict[str, Any]]:
    """Yield the pages of a `history` request with these `fields` (docs/protocol-watches.md), at least one.

    It stops after about `limit` changes. There may be a few more, because a page never splits the changes of one
    revision. Raises Compacted if no node has the changes any more.
    """
    request = {"op": "history", **fields, "limit": PAGE_CHANGES}
    return calls.pages(lambda one: ask_about_the_past(client, one, timeout_s), request, limit)


def ask_about_the_past(client: Sender, request: dict[str, Any], timeout_s: float | None = None) -> dict[str, Any]:
    """Send a request that needs old revisions. Each node trims its history by itself, so if one answers `compacted`,
    try all the others. Raises Compacted if none of them can answer either."""
    try:
        return client.call(request, timeout_s=timeout_s)
    except Compacted:
        with contextlib.suppress(DdbError):
            _, reply = calls.first_answer(client, request, timeout_s)
            return reply
        raise


@command(
    Argument("R1", "the older revision", revision),
    Argument("R2", "the newer revision", revision),
    PREFIX,
    examples=("ddb diff 12 40", "ddb diff 12 40 user/"),
    formats=ALL_FORMATS,
)
def diff(client: Client, args: argparse.Namespace) -> int:
    """Show which keys differ between two revisions.

    Both revisions must still be in the history (see the nodes' --retain option).
    """
    if args.r1 > args.r2:
        raise UsageError("Specify the older revision first.")
    touched: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {}  # key -> its first and last change in the range
    for page in history_pages(client, {"from": args.r1 + 1, "to": args.r2, "prefix": args.prefix or ""}):
        if args.r2 > page["rev"]:
            raise UsageError(f"There is no revision {args.r2} yet; the latest is {page['rev']}.")
        for change in page["changes"]:
            touched[change["key"]] = (touched.get(change["key"], (change,))[0], change)
    found = []
    for key, (first, last) in sorted(touched.items()):
        old = _before(client, key, args.r1, first)
        new = {"new": last["value"]} if last["event"] == "put" else {}
        if strict_json.encode([*old.values()]) != strict_json.encode([*new.values()]):
            kind = "changed" if old and new else "removed" if old else "added"
            found.append({"change": kind, "key": key, **old, **new})
    if args.output == "json":
        for change in found:
            say_json(change)
    elif args.json:
        say_json({"ok": True, "changes": found})
    elif sheet := sheet_for(args, ("change", "key", "old", "new"), "key"):
        sheet.show(found)
    else:
        _say_differences(found)
    return OK


def _say_differences(changes: Sequence[dict[str, Any]]) -> None:
    for change in changes:
        for sign, name in (("-", "old"), ("+", "new")):
            if name in change:
                say_verbatim(f"{sign} {one_key(change['key'])}\t{one_line(change[name])}")


def _before(client: Client, key: str, rev: int, first: dict[str, Any]) -> dict[str, Any]:
    """Return {"old": value} with the value that `key` had at `rev`, or {} if it did not exist then. `first` is the
    key's first change after `rev`: if that created the key, no request is needed."""
    if first.get("version") == 1:
        return {}
    reply = ask_about_the_past(client, {"op": "get", "key": key, "rev": rev})
    return {"old": reply["value"]} if reply["found"] else {}
