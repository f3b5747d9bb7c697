"""The commands that read and write data: put, get, del, scan, count, incr and txn."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

from ddb.client.bare import Sender
from ddb.client.requests import given
from ddb.client.values import from_wire
from ddb.errors import BadRequest, Compacted, TooLarge
from ddb.protocol.phrases import NOT_AN_INTEGER
from ddb.tools.cli import console
from ddb.tools.cli.arguments import (
    END,
    PREFIX,
    START,
    VALUE_OPTIONS,
    Argument,
    command,
    duration,
    file_to_read,
    integer,
    key_range,
    plain_key,
    plain_key_or_stdin,
    plain_value,
    positive,
    revision,
    utf8,
)
from ddb.tools.cli.console import (
    CONDITION_NOT_MET,
    NOT_FOUND,
    OK,
    STDIN,
    WHO_STOPS,
    File,
    UsageError,
    complain,
    one_line,
    say,
    say_json,
    say_who_stops,
)
from ddb.tools.cli.formats import ALL_FORMATS, Sheet, raw_bytes, sheet_for, show_row, time_left
from ddb.tools.cli.keys import untyped
from ddb.util.paths import expanded
from ddb.util.plural import plural
from ddb.util.ranges import seconds
lazy from ddb.protocol import hints
lazy from ddb.tools.cli.advice import command_line, option
lazy from ddb.tools.cli.keys import listing, past, txn_fields, undo
lazy from ddb.tools.cli.progress import Progress

_RECIPES: Final = "ddb/"  # as in protocol/recipe_lines.py, whose import would slow the start of these commands
_KEYS: Final = "a key, or - to read keys from standard input"
_KEY_OPTION: Final = Argument("--key KEY", "the key, even if it starts with @ or -", utf8, replaces="KEY")
_KEYS_OPTIONS: Final = (
    Argument("--key KEY …", "a key, even if it starts with @ or -", replaces="KEY"),
    Argument("--file PATH …", "read one key per line, quoted as in scan output", file_to_read, replaces="KEY"),
)
_ITEM: Final = ("key", "value", "rev", "created", "version")
_TYPE: Final = (
    Argument("-t, --type text|json|bytes|base64", "the type of the value"),
    Argument("--bytes", "short for --type bytes", sets={"type": "bytes"}),
)
_CONDITIONS: Final = (
    Argument("--if-absent", "only if the key does not exist"),
    Argument("--if-exists", "only if the key exists"),
    Argument("--if-value V", "only if the current value is V, parsed according to --type"),
    Argument("--if-file PATH", "like --if-value, but read V from a file, or - for standard input", file_to_read),
    Argument("--if-rev N", "only if the key's revision is N (0 means it does not exist)", revision),
    Argument("--if-version N", "only if the key's version is N (1 after its first write)", revision),
)
_READING: Final = (
    Argument("--stale", "read the node's local data, which may be slightly out of date"),
    Argument("--max-lag TIME", "with --stale: fail if the data may be older than this", seconds(0.001, 1e6)),
)


@command(
    Argument("KEY", "the key", plain_key),
    Argument("VALUE", "the value", plain_value),
    _KEY_OPTION,
    *VALUE_OPTIONS,
    *_TYPE,
    Argument("--ttl TIME", "expire the key after TIME, e.g. 90s, 5m or 7d", duration),
    Argument("--keep-ttl", "keep an existing key's TTL or lease; --ttl then applies only to new keys"),
    Argument("--lease ID", "attach the key to this lease", positive),
    *_CONDITIONS,
    examples=(
        "ddb put city Oslo",
        "ddb put code/ada 4711 --ttl 5m",
        'ddb put --key "$name" --value "$text" -t text',
        "ddb put logo --file logo.png -t bytes",
        "ddb put user/7 '{\"age\":41}' -t json --if-absent",
    ),
    formats=ALL_FORMATS,
    bare=True,
    exit_codes="4 if a condition fails",
)
def put(client: Sender, args: argparse.Namespace) -> int:
    """Set a key to a value.

    Without --type, an existing key keeps its type: `false` over a boolean is stored as a boolean, and a value that
    doesn't fit is refused. A new key gets text, except that `true` and `false` need --type.
    """
    _expect_one_input(args.value, args.if_file)
    key = args.key
    request = {"op": "put", "key": key}
    if conditions := _conditions(args):
        request["if"] = conditions
    if args.lease is not None:
        request["lease"] = args.lease
    if args.ttl is not None:
        request["ttl"] = args.ttl
    if args.keep_ttl:
        request["keep_ttl"] = True
    try:
        if args.type is None:
            reply = untyped.put(client, request, args.value)
        else:
            reply = client.call({**request, "value": console.value(args.value, args.type)})
    except TooLarge as error:
        inflated = " Bytes are sent as base64, which adds a third to their size." if args.type == "bytes" else ""
        raise TooLarge(f"{error.message}{inflated}") from None
    if not _applied(reply, args, key):
        return CONDITION_NOT_MET
    reply = {"ok": True, "applied": True, **reply}  # --json always has `applied`, but a node sends it only after `if`
    rev = reply["rev"]
    return show_row(args, reply, f"revision {rev}", "rev", key=key, rev=rev, version=reply.get("version"))


def _expect_one_input(*arguments: str | File | None) -> None:
    """Raise UsageError if several `arguments` read standard input."""
    if arguments.count(STDIN) > 1:
        raise UsageError("Only one argument can read standard input (-). Name a file for the others.")


def _conditions(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Turn the --if-… options into the list of conditions for a put or a delete request."""
    conditions: list[dict[str, Any]] = []
    if args.if_rev is not None:
        conditions.append({"rev": args.if_rev})
    if args.if_version is not None:
        conditions.append({"version": args.if_version})
    for expected in (args.if_value, args.if_file):
        if expected is not None:
            conditions.append({"value": console.value(expected, args.type or "text")})
    if args.if_exists:
        conditions.append({"exists": True})
    if args.if_absent:
        conditions.append({"exists": False})
    return conditions


def _applied(reply: dict[str, Any], args: argparse.Namespace, key: str) -> bool:
    """Return whether the write was applied. If its condition did not hold, tell the user."""
    if reply.get("applied", True):
        return True
    if args.json:
        say_json(reply)
    else:
        now = f"{key!r} is at revision {reply['rev']}" if reply.get("found") else f"{key!r} does not exist"
        complain(f"The condition does not hold, so nothing was changed: {now}.")
    return False


@command(
    Argument("KEY …", _KEYS, plain_key_or_stdin),
    *_KEYS_OPTIONS,
    Argument("--rev R", "show the key as it was at revision R", positive),
    *_READING,
    examples=("ddb get city", "ddb get logo > logo.png", "ddb get city --rev 12", "ddb get city motto -o table"),
    formats=ALL_FORMATS,
    bare=True,
    exit_codes="3 if a key does not exist",
)
def get(client: Sender, args: argparse.Namespace) -> int:
    """Show the value of one or more keys.

    A key's remaining TTL is shown in a terminal, and as `ttl` with --json.
    """
    keys = console.keys(args.key)
    when = {} if args.rev is None else {"rev": args.rev}
    sheet = _sheet_of_items(args)
    code, items = OK, []
    for key in keys:
        try:
            reply = client.call({"op": "get", "key": key, **_reading(args), **when})
        except Compacted as error:
            reply = past.get(client, args, key, _reading(args), error)
        code = code if reply["found"] else NOT_FOUND
        if args.json:
            say_json(reply)
        elif not reply["found"]:
            complain(
                f"There is no key {key!r}.{_pattern_hint('get', key)}"
                if args.rev is None
                else f"There was no key {key!r} at revision {args.rev}."
            )
        elif args.output == "raw" and len(keys) == 1:
            console.write(raw_bytes(reply["value"]))
        elif sheet:
            sheet.show([_with_type(reply)])
        elif len(keys) == 1:
            _say_value(reply["value"])
            if "ttl" in reply and sys.stdout.isatty():
                complain(f"The key expires in {reply['ttl']:,.1f} s.")
        else:
            items.append({**reply, "key": key})
    _show_items(items)
    return code


def _sheet_of_items(args: argparse.Namespace) -> Sheet | None:
    """CSV has a last column, `type`, with which `ddb import` restores each item exactly."""
    return sheet_for(args, (*_ITEM, "type") if args.output == "csv" else _ITEM, "value")


def _with_type(item: dict[str, Any]) -> dict[str, Any]:
    return {**item, "type": "text" if type(item.get("value")) is str else "json"}


def _show_items(items: list[dict[str, Any]], keys_only: bool = False) -> None:
    """Print each key and its value. A person at a terminal also sees when the key expires."""
    has_times = sys.stdout.isatty() and any("ttl" in item for item in items)
    rows = []
    for item in items:
        value = [] if keys_only else [one_line(item["value"])]
        note = [time_left(item)] if has_times else []
        rows.append([console.one_key(item["key"]), *value, *note])
    console.show_rows(rows)


def _say_value(value: Any) -> None:
    """Print a string as it is, and any other value as JSON. Bytes are written raw to a pipe or a file, but as JSON to a
    terminal, which raw bytes could garble."""
    raw = from_wire(value)
    if isinstance(raw, bytes) and not sys.stdout.isatty():
        console.write(raw)
    elif isinstance(value, str):
        console.say_verbatim(value)
    else:
        say_json(value)


@command(
    Argument("[KEY …]", _KEYS, plain_key_or_stdin),
    *_KEYS_OPTIONS,
    Argument("--prefix PREFIX", "delete all keys with this prefix", utf8),
    Argument("--all", "delete every key in the cluster"),
    *_TYPE,
    *_CONDITIONS,
    examples=("ddb del city --if-rev 12", "ddb del --prefix tmp/", "ddb scan tmp/ --keys-only | ddb del -"),
    formats=ALL_FORMATS,
    bare=True,
    exit_codes="3 if a key does not exist, 4 if a condition fails",
    note=WHO_STOPS,
)
def del_(client: Sender, args: argparse.Namespace) -> int:
    """Delete keys.

    Deleting keys under ddb/ removes locks, queues and jobs, even if they are in use.
    """
    _expect_one_input(*args.key, args.if_file)
    conditions = _conditions(args)
    is_range = args.all or args.prefix is not None
    if is_range == bool(args.key) or (args.all and args.prefix is not None) or (is_range and conditions):
        raise UsageError("Specify exactly one of KEY, --prefix or --all. Conditions apply only to KEY.")
    if is_range:
        return _delete_prefix(client, args)
    sheet = sheet_for(args, ("key", "rev", "deleted"), "rev")
    code, has_hit_recipe = OK, False
    for key in console.keys(args.key):
        reply = client.call({"op": "delete", "key": key, **({"if": conditions} if conditions else {})})
        if not _applied(reply, args, key):
            code = CONDITION_NOT_MET
        elif args.json:
            say_json(reply)
        elif not reply["deleted"]:
            complain(f"There was no key {key!r}.{_pattern_hint('del', key)}")
        elif sheet:
            sheet.show([{**reply, "key": key}])
        else:
            say(f"deleted at revision {reply['rev']}")
        code = code or (OK if reply.get("deleted") else NOT_FOUND)
        has_hit_recipe |= bool(reply.get("deleted")) and key.startswith(_RECIPES)
    if has_hit_recipe and sys.stderr.isatty():
        say_who_stops(args)
    return code


def _delete_prefix(client: Sender, args: argparse.Namespace) -> int:
    prefix = args.prefix or ""
    is_for_person = sys.stdout.isatty() and sys.stderr.isatty() and not args.json
    # The hints below must know after which revision the deletion began, and whether it hits a recipe.
    sampled = _RECIPES if _RECIPES.startswith(prefix) else prefix
    before = client.call({"op": "scan", "prefix": sampled, "limit": 1, "keys_only": True}) if is_for_person else {}
    replies = []
    deleted, more, repeated = 0, True, False
    with Progress(sys.stderr) as progress:
        while more:
            reply = client.call({"op": "delete_range", "prefix": prefix})
            replies.append(reply)
            deleted, more, repeated = deleted + reply["deleted"], reply["more"], repeated or "repeated" in reply
            progress.show(f"{plural(deleted, 'key')} deleted")
    reply = {**reply, "deleted": deleted, **({"repeated": True} if repeated else {})}
    message = f"{'at least ' if repeated else ''}{plural(deleted, 'key', commas=False)} deleted"
    show_row(args, reply, message, "deleted", rev=reply["rev"], deleted=deleted)
    if not (deleted or repeated):
        _warn_of_pattern(args)
    elif is_for_person:
        if before["items"] and sampled.startswith(_RECIPES):
            say_who_stops(args)
        if hint := undo.hint(client, args, before["rev"], replies):
            complain(hint)
    return OK


@command(
    PREFIX,
    START,
    END,
    Argument("--limit N", "show at most N keys", positive),
    Argument("--reverse", "list keys in descending order"),
    Argument("--keys-only", "omit values"),
    *_READING,
    examples=("ddb scan user/ --limit 10", "ddb scan --start b --end d --reverse", "ddb scan -o csv > all.csv"),
    formats=ALL_FORMATS,
    bare=True,
)
def scan(client: Sender, args: argparse.Namespace) -> int:
    """List keys and values, sorted by key.

    The list shows one revision. For a very large, busy range, use `ddb export -`.

    Text is printed as is, and other values as JSON. Keys and text containing control characters are quoted, as is text
    that looks like JSON.
    """
    if args.json:
        console.say_pages(args, _pages(client, args), "items")
        return OK
    if args.keys_only:
        sheet = sheet_for(args, [name for name in _ITEM if name != "value"], "key")
    else:
        sheet = _sheet_of_items(args)
    for page in _pages(client, args):
        if sheet:
            sheet.show([_with_type(item) for item in page["items"]])
        else:
            _show_items(page["items"], args.keys_only)
    if not page["items"]:
        _warn_of_pattern(args)
    return OK


def _warn_of_pattern(args: argparse.Namespace) -> None:
    """No key has the prefix in `args`. Explain why, if it looks like a pattern."""
    if (args.prefix or "").endswith("*") and not args.json:
        complain(f"No key begins with {args.prefix!r}. A prefix is not a pattern, so leave out the *.")


def _pattern_hint(name: str, key: str) -> str:
    """The advice, after a space, if the `key` that the command `name` did not find looks like a pattern."""
    if not key.endswith("*"):
        return ""
    return f" A * is not a wildcard. {hints.for_arguments('cli', name, ['prefix'])}"


def _pages(client: Sender, args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the pages of the scan that `args` describes, until the range ends or --limit is reached."""
    request = {"op": "scan", **key_range(args), **_reading(args), "reverse": args.reverse, "keys_only": args.keys_only}
    return listing.pages(client, request, args.limit)


def _reading(args: argparse.Namespace) -> dict[str, Any]:
    """The fields of a request that say how fresh the reply must be."""
    if not args.stale:
        return {}
    return {"read": "stale"} if args.max_lag is None else {"read": "stale", "max_lag": args.max_lag}


@command(PREFIX, START, END, *_READING, examples=("ddb count user/",), formats=ALL_FORMATS, bare=True)
def count(client: Sender, args: argparse.Namespace) -> int:
    """Count keys."""
    reply = client.call({"op": "count", **key_range(args), **_reading(args)})
    if not reply["count"]:
        _warn_of_pattern(args)
    return show_row(args, reply, reply["count"], "count", count=reply["count"], rev=reply.get("rev"))


@command(
    Argument("KEY", "the key", plain_key),
    Argument("[BY]", "the amount to add (default: 1)", integer, default=1),
    _KEY_OPTION,
    Argument("--ttl TIME", "if the key is new, expire it after TIME", duration),
    examples=("ddb incr visits", "ddb incr visits 5", "ddb incr calls/ada --ttl 60"),
    formats=ALL_FORMATS,
    bare=True,
)
def incr(client: Sender, args: argparse.Namespace) -> int:
    """Increment an integer and show the result."""
    key = args.key
    try:
        reply = client.call({"op": "incr", "key": key, "by": args.by, **given(ttl=args.ttl)})
    except BadRequest as error:
        found = client.call({"op": "get", "key": key}) if NOT_AN_INTEGER in error.message else {}
        if isinstance(found.get("value"), str):
            raise BadRequest(f"{error.message} It is text. {_how_to_convert(args, key, found)}") from None
        raise
    return show_row(args, reply, reply["value"], "value", key=key, value=reply["value"], rev=reply["rev"])


def _how_to_convert(args: argparse.Namespace, key: str, found: dict[str, Any]) -> str:
    """Advice for a `key` that holds text. Its command changes only the type, and only of the value that was `found`."""
    if not re.fullmatch(r"0|-?[1-9][0-9]{0,99}", found["value"]):
        return "To store a number, write it with -t json."
    options = ["-t", "json", "--if-rev", str(found["rev"])]
    if "ttl" in found or found.get("lease"):
        options.append("--keep-ttl")
    words = [key, found["value"]]
    if key.startswith(("@", "-")):
        words, options = [], [*option("--key", key), *option("--value", found["value"]), *options]
    return f"To store a number: {command_line(args, 'put', words, options)}"


@command(
    Argument(
        "[TXN]",
        "a JSON object, a file name, or - for standard input (the default)",
        default="-",
    ),
    examples=(
        """ddb txn '{"if":[{"key":"a","rev":12}],"then":[{"op":"delete","key":"a"}]}'""",
        "ddb txn move.json",
    ),
    formats=ALL_FORMATS,
    bare=True,
    exit_codes="4 if a condition fails",
)
def txn(client: Sender, args: argparse.Namespace) -> int:
    """Run several operations atomically if conditions hold."""
    if args.txn == "-" and sys.stdin.isatty():
        complain("Type the transaction as a JSON object, then press Ctrl-D. See `ddb txn --help` for an example.")
    source = args.txn if args.txn.lstrip().startswith("{") else File(expanded(args.txn))
    reply = client.call(txn_fields.request_in(console.text_to_parse(source)))
    if args.json:
        say_json(reply)
    elif sheet := sheet_for(args, ("rev", "result"), "result"):
        sheet.show([{"rev": reply["rev"], "result": result} for result in reply["results"]])
    else:
        say(f"{'succeeded' if reply['succeeded'] else 'condition not met'} at revision {reply['rev']}")
        for result in reply["results"]:
            say_json(result)
    return OK if reply["succeeded"] else CONDITION_NOT_MET
