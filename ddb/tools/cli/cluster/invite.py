"""`ddb invite`: asks the registry, over its Unix socket, for a code that lets a node join a secured cluster."""

from __future__ import annotations

import argparse
import shlex
import sys
import time
from pathlib import Path

from ddb.client.generated.client import connect
from ddb.config import REGISTRY_DATA_DIR
from ddb.security.credentials import USES_MAX
from ddb.tools.cli.arguments import Argument, command
from ddb.tools.cli.console import UsageError, show
from ddb.util.launcher import command_of
from ddb.util.ranges import whole
lazy from ddb.net.server import SOCKET
lazy from ddb.process.commands import join_command


@command(
    Argument(
        "--data-dir DIR", f"the registry's data directory (default: {REGISTRY_DATA_DIR})", Path, Path(REGISTRY_DATA_DIR)
    ),
    Argument("--uses N", "how many nodes may join with this code (default: 1)", whole(1, USES_MAX), 1),
    Argument(
        "--cluster-of ID",
        "switch the registry to this node's cluster, after a restore, recovery or loss of registry.json",
    ),
    examples=("ddb invite --data-dir /var/lib/ddb-registry", "ddb invite --uses 3 > join.txt"),
    online=False,
)
def invite(_: None, args: argparse.Namespace) -> int:
    """Create a join code for a secured cluster.

    Run this on the registry's host, as the user that runs the registry. Then run the printed command on the new node's
    host, or save it to a file for --join-file. Codes expire after one hour.
    """
    if args.uses > 1 and args.cluster_of is not None:
        raise UsageError("--cluster-of does not create a code, so it can't be combined with --uses.")
    path = args.data_dir.resolve() / SOCKET
    for _try in range(20):  # wait up to 2 s, because the registry may still be starting
        if path.exists():
            break
        time.sleep(0.1)
    else:
        raise UsageError(f"No registry is running in {args.data_dir}. Run this on its host, and check --data-dir.")
    with connect(str(path), discover=False) as registry:
        reply = registry.call({"op": "invite", "cluster_of": args.cluster_of, "uses": args.uses})
    if (node := args.cluster_of) is not None:
        message = (
            f"For the next ten minutes, the registry may switch to the cluster of {node} once the other cluster stops."
        )
        return show(args, reply, message)
    if not sys.stdout.isatty():
        return show(args, reply, join_command(reply["address"], reply["code"]))
    return show(args, reply, f"{command_of('node')} {shlex.join(reply['options'])}")
