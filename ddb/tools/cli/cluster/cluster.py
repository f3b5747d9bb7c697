"""The commands about the cluster: its state, its members, its log, and `up`."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ddb import strict_json
from ddb.client.generated.client import Client
from ddb.client.transport.servers import OF_REGISTRY
from ddb.errors import DdbError, Unreachable
from ddb.protocol.phrases import NO_SERVER
from ddb.tools.admin import cluster_status
from ddb.tools.admin.cluster_status import View
from ddb.tools.cli import calls
from ddb.tools.cli.arguments import Argument, command, positive
from ddb.tools.cli.console import (
    ERROR,
    OK,
    UNREACHABLE,
    UsageError,
    agrees,
    complain,
    is_for_person,
    say,
    say_json,
    say_verbatim,
    show,
)
from ddb.tools.cli.formats import ALL_FORMATS, Sheet, sheet_for, show_row
from ddb.util.ranges import seconds, whole
from ddb.util.terminal import runnable, safe_for, wants_colour
lazy from ddb.local.child import Child
lazy from ddb.tools.local import local_cluster
lazy from ddb.tools.local.up import description, run, welcome

LOG_PAGE: Final = 10_000  # the most entries that a node sends
CONNECTING_S: Final = 2.0  # enough for a member to give up one attempt to connect, and to succeed with the next
_TABLES: Final = ("table", "json", "csv")
_NAME: Final = Argument("NAME", "the member's name or id")


@command(
    examples=("ddb status",), formats=_TABLES, exit_codes="5 if there is no leader, or no majority can write to disk"
)
def status(client: Client, args: argparse.Namespace) -> int:
    """Show the state of every member, and any warnings."""
    views = assess_members(client, args)
    trouble, warnings = cluster_status.trouble(views), cluster_status.warnings(views)
    warnings += map(str, cluster_status.cuts(views))
    answered = [view for view in views if view.status is not None or view.lacks_leader]
    if args.output == "json":
        for view in views:
            say_json(_member_json(view))
    elif args.json:
        first = cluster_status.leader_of(views) or (answered or views)[0]
        summary = {"ok": bool(answered) and not trouble, "members": _members_json(views), "warnings": warnings}
        say_json({**_member_json(first), **summary})
    elif args.output == "csv":
        _show_logs(views)
    elif answered:
        shown = [replace(view, address=safe_for(sys.stdout, view.address)) for view in views]  # it may be a path
        say_verbatim(runnable(sys.stdout, "\n".join(cluster_status.status_lines(shown, wants_colour(sys.stdout)))))
    if not answered:
        reasons = [view.error.message.removeprefix(NO_SERVER).rstrip(".") for view in views if view.error]
        # A server that rejects the request has answered.
        is_silent = all(view.error.message.startswith(NO_SERVER) for view in views if view.error)
        raise Unreachable(f"{NO_SERVER if is_silent else ''}{'; '.join(dict.fromkeys(reasons))}.")
    for warning in [*warnings, *filter(None, [trouble])]:
        complain(warning)
    return UNREACHABLE if trouble else OK


def assess_members(client: Client, args: argparse.Namespace) -> list[View]:
    """Like `ask_members`, but the leader's `survives` allows for members that can't reach each other. Those get a
    moment to connect first, because one of them may have just started."""
    began_at = time.monotonic()
    views = ask_members(client, args)
    timeout_s = min(args.timeout / 2, cluster_status.TIMEOUT_S)
    end_at = min(time.monotonic() + CONNECTING_S, began_at + args.timeout - timeout_s)
    while cluster_status.cuts(views) and time.monotonic() < end_at:
        time.sleep(timeout_s / 10)
        views = cluster_status.ask_all_of(client, timeout_s, args.discover)
    return cluster_status.allowing_for_cuts(views)


def ask_members(client: Client, args: argparse.Namespace) -> list[View]:
    """Ask all members for their status. Raises UsageError if --server lists a registry among the nodes.
    With --timeout, it waits that long for a leader, and then returns whatever the members say."""
    end_at = time.monotonic() + args.timeout
    timeout_s = min(args.timeout / 2, cluster_status.TIMEOUT_S)
    views = cluster_status.ask_all_of(client, timeout_s, args.discover)
    has_registry = any(address.startswith(OF_REGISTRY) for address in client.given)
    has_no_node = has_registry and not any(view.status or view.lacks_leader for view in views)
    if has_no_node or all(view.is_registry for view in views):
        # No node has answered. This call makes the client get their current addresses from the registry.
        try:
            client.status(timeout_s=max(args.timeout - 2 * timeout_s, timeout_s))
            views = cluster_status.ask_all_of(client, timeout_s, args.discover)
        except DdbError:
            if all(view.is_registry for view in views):  # there is nothing to show
                raise
    for view in views:
        if view.status and view.status["role"] == "registry":
            raise UsageError(f"{view.address} is a registry. Use --server registry={view.address}.")
    if args.waits and not (cluster_status.leader_of(views) or cluster_status.unreached_leader(views)):
        with contextlib.suppress(DdbError):
            calls.wait_for_leader(client, max(end_at - time.monotonic() - timeout_s, 0.0))
        views = cluster_status.ask_all_of(client, timeout_s, args.discover)
    return views


def _member_json(view: View) -> dict[str, Any]:
    """Describe a member for the JSON output: its status, or the error that we got when we asked for it."""
    if view.status is not None:
        return view.status
    if view.error is None:
        return {"node": view.name, "address": view.address}
    gone = {"ok": False, "node": view.name, "address": view.address}
    return {**gone, "error": view.error.code, "message": view.error.message}


def _members_json(views: Sequence[View]) -> list[dict[str, Any]]:
    """Describe all members for the JSON output. Each has a `name` and an `id`, even if it did not answer. The id is
    None if no answer lists the member."""
    return [{"name": view.name, "id": view.id, **_member_json(view)} for view in views]


def _show_logs(views: Sequence[View]) -> None:
    """Print a CSV row for each member, with the last, committed and applied index of its log."""
    rows = []
    for view in views:
        role = "unreachable" if view.error else "not asked"
        row: dict[str, Any] = {"name": view.name, "role": role, "address": view.address}
        if view.status is not None:
            row.update(view.status["log"], role=view.status["role"], term=view.status["term"])
        elif view.lacks_leader:
            row["role"] = "no leader"
        rows.append(row)
    Sheet("csv", ("name", "role", "term", "address", "last", "commit", "applied"), "name").show(rows)


@command(examples=("ddb members",), formats=_TABLES)
def members(client: Client, args: argparse.Namespace) -> int:
    """List the members as the leader sees them."""
    reply = client.call({"op": "members"})
    by_name = sorted(reply["members"], key=lambda member: str(member["name"]))
    known = [{name: value for name, value in member.items() if value is not None} for member in by_name]
    if args.json:
        say_json(reply)
    elif args.output == "csv":
        Sheet("csv", ("name", "role", "address", "alive", "match", "last_heard", "id"), "name").show(known)
    else:
        for member in known:
            if "alive" in member:  # only a reply from the leader has this field
                member["alive"] = "yes" if member["alive"] else "no"
                member["heard"] = f"{member['last_heard']:.1f} s ago"
        Sheet("table", ("name", "role", "address", "alive", "match", "heard", "id"), "name").show(known)
    return OK


@command(examples=("ddb ping --server 127.0.0.1:8051",), formats=ALL_FORMATS)
def ping(client: Client, args: argparse.Namespace) -> int:
    """Check whether a node responds, and how quickly."""
    began_at = time.perf_counter()
    reply = client.call({"op": "ping"})
    took_ms = (time.perf_counter() - began_at) * 1000
    node = reply["node"]
    return show_row(args, reply, f"{node} answered in {took_ms:.1f} ms", "ms", node=node, ms=round(took_ms, 3))


@command(
    Argument("[NAME]", "the voter to hand over to (default: the most up-to-date one)"),
    examples=("ddb transfer", "ddb transfer n2"),
    formats=ALL_FORMATS,
)
def transfer(client: Client, args: argparse.Namespace) -> int:
    """Transfer leadership to another voter."""
    reply = client.call({"op": "transfer", **({"to": args.name} if args.name else {})})
    name, address = reply["name"], reply["leader"]
    return show_row(args, reply, f"the leader is {name} at {address}", "name", name=name, address=address)


@command(_NAME, examples=("ddb promote n4",), formats=ALL_FORMATS)
def promote(client: Client, args: argparse.Namespace) -> int:
    """Promote a learner to voter.

    The leader does this automatically whenever it would improve fault tolerance.
    """
    reply = client.call({"op": "member_promote", "name": args.name})
    rev = reply["rev"]
    return show_row(args, reply, f"{args.name} is a voter as of revision {rev}", "rev", name=args.name, rev=rev)


@command(_NAME, Argument("--yes", "don't ask for confirmation"), examples=("ddb remove n3",), formats=ALL_FORMATS)
def remove(client: Client, args: argparse.Namespace) -> int:
    """Remove a member permanently.

    The node can rejoin only with an empty data directory.

    If its machine may be compromised, replace every user's credentials as well: the node held all the data, and clients
    may still send it their tokens.
    """
    members = client.call({"op": "members"})["members"]
    named = [member for member in members if args.name in (member["name"], member["id"])]
    voting = [m for m in members if m not in named and (m["role"] == "voter" or m.get("spare"))]
    outlook = cluster_status.outlook(sum(bool(m["alive"]) for m in voting) - len(voting) // 2 - 1)
    if any(member["alive"] for member in named) and sys.stdin.isatty() and not args.yes:
        say(f"{args.name} is still running. Without it, the cluster {outlook}.")
        if not agrees("Remove it permanently?"):
            say("Nothing was changed.")
            return ERROR
    reply = client.call({"op": "member_remove", "name": args.name})
    if not (args.json or args.output):
        say(f"{args.name} was removed at revision {reply['rev']}")
    return show_row(args, reply, f"The cluster {outlook}.", "rev", name=args.name, rev=reply["rev"])


@command(examples=("ddb upgrade",))
def upgrade(client: Client, args: argparse.Namespace) -> int:
    """Enable a new version's features once all nodes run it.

    Until you run this, nodes write nothing that the old version can't read, so you can roll back. Afterwards, you can
    roll back only to a version with the same feature level (docs/upgrade.md). `ddb status` tells you when the cluster
    is ready.
    """
    reply = client.call({"op": "upgrade"})
    return show(args, reply, "all features of this version are enabled")


@command(examples=("ddb snapshot",), formats=ALL_FORMATS)
def snapshot(client: Client, args: argparse.Namespace) -> int:
    """Make a node update its snapshot now.

    Nodes also do this automatically. To save the data to a file, use `ddb backup`.
    """
    reply = client.call({"op": "snapshot"})
    rev = reply["rev"]
    return show_row(args, reply, f"revision {rev} is in the snapshot on disk", "rev", rev=rev)


@command(
    Argument("--from N", "start at index N (default: show the latest entries)", positive),
    Argument("--limit N", "show at most N entries (default: 100; with --from, programs get all)", positive),
    examples=("ddb log --from 10 --limit 5",),
    formats=ALL_FORMATS,
)
def log(client: Client, args: argparse.Namespace) -> int:
    """Show a node's replicated log."""
    is_short = args.from_ is None or is_for_person(args)
    reply = _log_pages(client, args.from_, args.limit or (100 if is_short else sys.maxsize))
    if args.json:
        say_json(reply)
    elif sheet := sheet_for(args, ("index", "term", "at", "entry"), "entry"):
        sheet.show([{**entry, "entry": entry_shown(entry)} for entry in reply["entries"]])
    else:
        for entry in reply["entries"]:
            say(f"{entry['index']:>8} @{entry['term']}  {entry_shown(entry)}")
    return OK


def _log_pages(client: Client, first: int | None, limit: int) -> dict[str, Any]:
    """Fetch up to `limit` log entries, from the index `first` on, and return them as one reply. A node sends fewer
    entries if they are large, so this may take several requests."""
    start = {"limit": limit} if first is None else {"from": first, "limit": min(limit, LOG_PAGE)}
    reply = client.call({"op": "log", **start})
    entries = reply["entries"]
    while entries and len(entries) < limit and entries[-1]["index"] < reply["last"]:
        after = entries[-1]["index"]
        page = client.call({"op": "log", "from": after + 1, "limit": min(limit - len(entries), LOG_PAGE)})
        following = [entry for entry in page["entries"] if entry["index"] > after]
        if not following:
            break
        entries += following
    return reply


def entry_shown(entry: dict[str, Any]) -> str:
    """Describe an entry of the log: a command as JSON, or the members of a configuration."""
    if "config" not in entry:
        return strict_json.encode(entry["command"]).decode()
    members = sorted(entry["config"]["members"], key=lambda m: str(m["name"]))
    return "members: " + ", ".join(m["name"] if m["voter"] else f"{m['name']} (learner)" for m in members)


@command(
    Argument("--nodes N", "the number of nodes (default: the number already in DIR, or 3)", whole(1, 99)),
    Argument("--data-dir, --dir DIR", "the directory for data and logs (default: ddb-data)", Path, Path("ddb-data")),
    Argument("--host HOST", "the address to listen on (default: 127.0.0.1)", default="127.0.0.1"),
    Argument("--port P", "nodes listen on P, P+1, …; 0 picks free ports (default: 8050)", whole(0, 65535), 8050),
    Argument(
        "--registry-port P", "the registry's port; 0 picks a free one (default: one below --port)", whole(0, 65535)
    ),
    Argument("--election bully|raft", "the election algorithm for a new cluster (default: bully)"),
    Argument(
        "--ready-timeout TIME", "how long to wait for the cluster to be ready (default: 30s)", seconds(0.001, 1e6), 30.0
    ),
    Argument("--secure", "create a secured cluster, with certificates and users"),
    examples=("ddb up", "ddb up --nodes 5 --data-dir /tmp/five", "ddb up --json --port 0 --data-dir /tmp/test"),
    online=False,
)
def up(_: None, args: argparse.Namespace) -> int:
    """Run a whole cluster on this machine until Ctrl-C.

    With --json, ddb prints one line when the cluster is ready and sends all other output to standard error.
    """
    settings = local_cluster.Settings(
        args.dir,
        args.nodes,
        args.host,
        args.port,
        args.election,
        secure=args.secure,
        registry_port=args.registry_port,
        ready_timeout_s=args.ready_timeout,
    )

    def say_now(line: str) -> None:
        say(line)
        sys.stdout.flush()

    def announce(children: list[Child]) -> None:
        if args.json:
            say_now(json.dumps(description(settings, children), separators=(",", ":")))
        else:
            say_verbatim("\n".join(welcome(settings, children, wants_colour(sys.stdout))))
            sys.stdout.flush()

    return run(settings, complain if args.json else say_now, announce)
