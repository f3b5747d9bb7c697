"""`ddb doctor`: what is wrong with the cluster, and what to do about it."""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any, Final

from ddb.client.generated.client import Client
from ddb.errors import DdbError
from ddb.tools.admin import cluster_status
from ddb.tools.cli import advice
from ddb.tools.cli.arguments import UNREACHABLE_S, command
from ddb.tools.cli.cluster.cluster import assess_members
from ddb.tools.cli.console import ERROR, OK, say, say_json
from ddb.tools.cli.hidden_names import hidden, partial
from ddb.util.plural import plural
from ddb.util.terminal import runnable, safe_command, safe_for
lazy from ddb.tools.admin import doctor as checks
lazy from ddb.tools.admin import job_summary, queue_summary

OUTAGES_SHOWN: Final = 3


@command(examples=("ddb doctor", "ddb doctor --json"), exit_codes="1 if something is wrong with the cluster itself")
def doctor(client: Client, args: argparse.Namespace) -> int:
    """Check the cluster for problems and suggest fixes.

    The checks cover quorum, data consistency, versions, clocks, disks, the last backup, access control, and connections
    between members. Recent outages and problems with queues, jobs or keys' versions are also reported, but don't affect
    the exit code.
    """
    views = assess_members(client, args)
    # This call only raises the usual error if no node answers. `assess_members` has done the waiting.
    timeout_s = None if any(view.status for view in views) else min(args.timeout, UNREACHABLE_S)
    client.call({"op": "members", "forward": False}, timeout_s=timeout_s)
    found = checks.examine(views)
    survives = cluster_status.survives(cluster_status.leader_of(views))
    stuck, warning = _stuck_work(client, advice.program(args)) if cluster_status.leader_of(views) else ([], "")
    losses = [("lost_versions", message) for message in checks.lost_versions(views)]
    outages = checks.recent_outages(views)
    damage, scrubbing = checks.scrub(views)  # last, because a damaged leader resigns, and a damaged lone node stops
    found += [("warnings", message) for message in damage if ("warnings", message) not in found]
    if args.json:
        findings = [{"check": check, "message": message} for check, message in found]
        work = [{"check": check, "message": message} for check, message in [*stuck, *losses]]
        report = {"ok": not found, "members": len(views), "survives": survives, "findings": findings, "work": work}
        report |= {"outages": outages} if outages else {}
        say_json(report | partial(warning) | ({"scrubbing": scrubbing} if scrubbing else {}))
    else:
        _mention(outages)
        if scrubbing:
            later = runnable(sys.stdout, "`ddb status` will warn of any.")
            say(f"The check for damaged data continues on {', '.join(scrubbing)}. {later}")
        if warning:
            say(warning)
        # The verdict, or else a finding, comes last, where scripts look for it with `tail -1`.
        for check, message in [*losses, *found, *stuck]:
            say(f"{check}: {safe_command(sys.stdout, runnable(sys.stdout, message))}")
        if not found and any(view.is_hidden for view in views):
            checked = ", ".join(view.name for view in views if view.status)
            say(f"Nothing is wrong with {checked}. The other members were not checked.")
        elif not found:
            verdict = "The nodes are well" if stuck else "Nothing is wrong"
            say(f"{verdict}. All {len(views)} members are responding, and the cluster can survive losing {survives}.")
    return ERROR if found else OK


def _mention(outages: list[dict[str, Any]]) -> None:
    for outage in outages[:OUTAGES_SHOWN]:
        when = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(outage["at"] / 1000))
        say(safe_for(sys.stdout, " ".join([f"Past outage at {when}: {outage['text']}.", *outage["details"]])))
    if outages:
        say(f"{plural(len(outages), 'outage')} in the last 24 hours. See the dashboard's Health tab for the timeline.")


def _stuck_work(client: Client, ddb: str) -> tuple[list[tuple[str, str]], str]:
    """The findings about queues and jobs, and a warning if rights may hide some. A cluster that can't serve these reads
    still gets its own report."""
    try:
        found = [*queue_summary.findings(client, ddb), *job_summary.findings(client, ddb)]
        return found, hidden(client, "queues and jobs", "queue", "once")
    except DdbError as error:
        return [("work", f"Queues and jobs were not checked. {error.message}")], ""
