"""The commands that test a cluster or the code: bench, verify and sim."""

from __future__ import annotations

import argparse
import os
import secrets
import sys
from pathlib import Path

from ddb.cli.arguments import Argument, command, revision, switched_on
from ddb.cli.console import ERROR, OK, UsageError, complain, say, say_json
from ddb.cli.progress import Progress
from ddb.client.generated.client import Client
from ddb.config import seconds, whole
from ddb.operations import cluster_status
from ddb.verify.workload import MIX, Fault, mix_shown, parse_faults, parse_mix

_ELECTION = Argument("--election bully|raft", "how the cluster elects its leader (bully)")


@command(
    Argument("--seconds S", "how long to test (10)", seconds(0.1, 1e6), 10.0),
    Argument("--clients N", "how many clients at the same time (8)", whole(1, 256), 8),
    Argument("--keys N", "how many keys at the same time (6, or more for many clients)", whole(1, 3000)),
    Argument("--rate N", "at most N operations a second (1000)", whole(1, 1_000_000), 1000),
    Argument("--mix OP=N", f"how often to use each operation ({mix_shown(MIX)})", parse_mix, MIX),
    Argument("--seed N", "repeat the random choices of the run with this seed", revision),
    Argument("--html FILE", "draw the counter-example into FILE, if there is one", Path),
    Argument(
        "--faults [LIST]", "start a new cluster, and harm its nodes: kill, stop, restart (all three)", parse_faults
    ),
    Argument("--nodes N", "with --faults: how many nodes (3)", whole(3, 9), 3),
    _ELECTION,
    Argument("--secure", "with --faults: make a secured cluster"),
    examples=("ddb verify", "ddb verify --faults"),
    formats=("table", "json"),
    timeout_s=1.0,
    exit_codes="1 if an answer was wrong",
)
def verify(client: Client, args: argparse.Namespace) -> int:
    """Check that the cluster's answers are linearizable.

    It writes keys of its own, and removes them again.
    """
    from ddb.verify import run  # imported here because it is slow to load

    if args.html is not None and not _can_be_written(args.html):
        raise UsageError(f"{args.html} can't be written. Choose another file for --html.")
    servers = client.given or tuple(view.address for view in cluster_status.ask_all_of(client) if view.status)
    settings = run.Settings(
        servers=servers, seconds=args.seconds, clients=args.clients, keys=args.keys, rate=args.rate,
        mix=args.mix, timeout_s=args.timeout, seed=args.seed,
        faults=tuple(Fault) if args.faults == () else args.faults or (),
        nodes=args.nodes, election=args.election, secure=args.secure, discover=args.discover,
    )  # fmt: skip
    with Progress(sys.stderr) as progress:
        findings = run.run(settings, progress.show)
    if args.json:
        say_json(findings.to_json())
    else:
        say("\n".join(findings.lines(cluster_status.wants_colour(sys.stdout))))
    if findings.refuted and args.html is not None:
        args.html.write_text(findings.to_html(), encoding="utf-8")
        complain(f"The picture is in {args.html}.")
    if findings.trouble:
        complain(findings.trouble)
    return findings.exit_code


def _can_be_written(path: Path) -> bool:
    place = path if path.exists() else path.parent
    return os.access(place, os.W_OK) and not path.is_dir()


@command(
    Argument("--seed N", "the first seed (random)", revision),
    Argument("--seeds N", "how many seeds to run (1)", whole(1, 1 << 40), 1),
    Argument("--jobs N", "how many processes run them (1)", whole(1, 256), 1),
    Argument("--nodes N", "nodes, from 3 to 7 (drawn from the seed)", whole(3, 7)),
    Argument("--election bully|raft", "how to elect the leader (drawn from the seed)"),
    Argument("--steps N", "end the faults after N steps (after 30 simulated seconds)", whole(1, 1 << 40)),
    Argument("--faults LIST", "which kinds of faults to use, or none (drawn from the seed)"),
    Argument("--keep LIST", "use only these faults of the schedule, numbered from 0 (all)"),
    Argument("--trace", "print everything that happens"),
    Argument("--until STEP", "stop at this step and show every node", whole(1, 1 << 40)),
    Argument("--minimize", "find the faults that a violation needs"),
    examples=("ddb sim --seed 7 --nodes 3 --trace",),
    online=False,
    exit_codes="1 if an invariant was violated",
)
def sim(_: None, args: argparse.Namespace) -> int:
    """Simulate a cluster with faults, from one seed, and check it."""
    from ddb.sim import report, run, sqlite  # they import the whole node

    sqlite.expect_serialize()
    try:
        faults, kept = report.fault_kinds(args.faults), report.positions(args.keep)
    except ValueError as error:
        raise UsageError(str(error)) from None
    seed = secrets.randbelow(1 << 32) if args.seed is None else args.seed
    asked = run.Options(seed, args.nodes, args.election, faults, kept, args.until, args.steps)
    heard = (lambda line: None) if args.json else say  # programs want the JSON alone
    # multiprocessing may start new interpreters, which would look for Python's own modules in the current directory.
    with Progress(sys.stderr) as progress, switched_on("PYTHONSAFEPATH"):
        if args.seeds > 1:
            tally = report.many(asked, args.seeds, args.jobs, heard, progress.show)
        else:
            tally = report.one(asked, heard, args.trace, args.minimize, progress.show)
    if args.json:
        say_json(tally.to_json())
    return ERROR if tally.failures else OK
