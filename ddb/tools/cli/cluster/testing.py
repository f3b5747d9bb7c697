"""The commands that test a cluster or the code: verify and sim."""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import sys
from pathlib import Path

from ddb.client.generated.client import Client
from ddb.client.transport.servers import OF_REGISTRY
from ddb.errors import DdbError
from ddb.tools.admin import cluster_status
from ddb.tools.cli import calls
from ddb.tools.cli.arguments import Argument, command, revision, switched_on
from ddb.tools.cli.console import ERROR, OK, UsageError, complain, say_json, say_verbatim
from ddb.tools.cli.progress import Progress
from ddb.tools.verify.workload import MIX, Fault, mix_shown, parse_faults, parse_mix
from ddb.util.ranges import seconds, whole
from ddb.util.terminal import wants_colour

_ELECTION = Argument("--election bully|raft", "with --faults: the election algorithm (default: bully)")


@command(
    Argument("--seconds TIME", "how long to test (default: 10s)", seconds(0.1, 1e6), 10.0),
    Argument("--clients N", "the number of concurrent clients (default: 8)", whole(1, 256), 8),
    Argument("--keys N", "the number of keys in use at a time (default: 6, more with many clients)", whole(1, 3000)),
    Argument("--rate N", "at most N operations per second (default: 1000)", whole(1, 1_000_000), 1000),
    Argument("--mix OP=N", f"operation weights (default: {mix_shown(MIX)})", parse_mix, MIX),
    Argument("--seed N", "repeat the random choices of an earlier run", revision),
    Argument("--html FILE", "write a diagram of any counterexample to FILE", Path),
    Argument(
        "--faults [LIST]", "start a new cluster and inject faults: kill, stop, restart (default: all)", parse_faults
    ),
    Argument("--nodes N", "with --faults: the number of nodes (default: 3)", whole(3, 9), 3),
    _ELECTION,
    Argument("--secure", "with --faults: create a secured cluster"),
    examples=("ddb verify", "ddb verify --faults"),
    formats=("table", "json"),
    timeout_s=1.0,
    exit_codes="1 if a reply was wrong",
)
def verify(client: Client, args: argparse.Namespace) -> int:
    """Check that the cluster's replies are linearizable.

    The check writes its own keys and deletes them afterwards.
    """
    from ddb.tools.verify import run  # imported here because it is slow to load

    if args.html is not None and not _can_be_written(args.html):
        raise UsageError(f"Can't write to {args.html}. Choose another file for --html.")
    # Here --timeout also limits each operation of the check, so it may be too short for a first contact.
    if args.waits and args.timeout > run.UNREACHABLE_S and args.faults is None:
        calls.wait_for_leader(client)
    if args.faults is None and len(client.servers) == 1:
        with contextlib.suppress(DdbError):  # if a registry answers, `client.given` says so afterwards
            client.call({"op": "ping"}, at=client.servers[0], timeout_s=cluster_status.TIMEOUT_S)
    servers = tuple(address for address in client.given if not address.startswith(OF_REGISTRY))
    if args.faults is None and not servers:
        calls.wait_for_leader(client)
        servers = tuple(view.address for view in cluster_status.ask_all_of(client, discover=False) if view.status)
    settings = run.Settings(
        servers=servers,
        seconds=args.seconds,
        clients=args.clients,
        keys=args.keys,
        rate=args.rate,
        mix=args.mix,
        timeout_s=args.timeout,
        seed=args.seed,
        faults=tuple(Fault) if args.faults == () else args.faults or (),
        nodes=args.nodes,
        election=args.election,
        secure=args.secure,
        discover=args.discover,
    )
    with Progress(sys.stderr) as progress:
        findings = run.run(settings, progress.show)
    if args.json:
        say_json(findings.to_json())
    else:
        say_verbatim("\n".join(findings.lines(wants_colour(sys.stdout))))
    if findings.refuted and args.html is not None:
        args.html.write_text(findings.to_html(), encoding="utf-8")
        complain(f"Saved the diagram to {args.html}.")
    if findings.trouble:
        complain(findings.trouble)
    return findings.exit_code


def _can_be_written(path: Path) -> bool:
    place = path if path.exists() else path.parent
    return os.access(place, os.W_OK) and not path.is_dir()


@command(
    Argument("--seed N", "the first seed (default: random)", revision),
    Argument("--seeds N", "the number of seeds to run (default: 1)", whole(1, 1 << 40), 1),
    Argument("--jobs N", "the number of parallel processes (default: 1)", whole(1, 256), 1),
    Argument("--nodes N", "the number of nodes, 3 to 7 (default: chosen by the seed)", whole(3, 7)),
    Argument("--election bully|raft", "the election algorithm (default: chosen by the seed)"),
    Argument("--steps N", "inject faults for N steps (default: 30 simulated seconds)", whole(1, 1 << 40)),
    Argument("--faults LIST", "the kinds of faults to inject, or none (default: chosen by the seed)"),
    Argument("--keep LIST", "inject only these scheduled faults, numbered from 0 (default: all)"),
    Argument("--trace", "print every event"),
    Argument("--until STEP", "stop at this step and show each node's state", whole(1, 1 << 40)),
    Argument("--minimize", "reduce a failing run to the faults that cause it"),
    examples=("ddb sim --seed 7 --nodes 3 --trace",),
    online=False,
    exit_codes="1 if an invariant was violated",
)
def sim(_: None, args: argparse.Namespace) -> int:
    """Simulate a cluster under faults and check its invariants."""
    from ddb.tools.sim import report, run, sqlite  # imported here because they load all of a node's code

    sqlite.expect_serialize()
    try:
        faults, kept = report.fault_kinds(args.faults), report.positions(args.keep)
    except ValueError as error:
        raise UsageError(str(error)) from None
    seed = secrets.randbelow(1 << 32) if args.seed is None else args.seed
    asked = run.Options(seed, args.nodes, args.election, faults, kept, args.until, args.steps)
    output = (lambda line: None) if args.json else say_verbatim  # with --json, print nothing but the JSON
    # multiprocessing may start new interpreters. Without PYTHONSAFEPATH, a file in the current directory could shadow
    # one of their standard modules.
    with Progress(sys.stderr) as progress, switched_on("PYTHONSAFEPATH"):
        if args.seeds > 1:
            tally = report.many(asked, args.seeds, args.jobs, output, progress.show)
        else:
            tally = report.one(asked, output, args.trace, args.minimize, progress.show)
    if args.json:
        say_json(tally.to_json())
    return ERROR if tally.failures else OK
