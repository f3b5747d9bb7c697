"""The command invite."""

from __future__ import annotations

import argparse
import time
from pathlib import Path

from ddb.cli.arguments import Argument, command
from ddb.cli.console import UsageError, show
from ddb.client.generated.client import connect
from ddb.config import REGISTRY_DATA_DIR, whole
from ddb.security.credentials import USES_MAX


@command(
    Argument("--data-dir DIR", f"the registry's data directory ({REGISTRY_DATA_DIR})", Path, Path(REGISTRY_DATA_DIR)),
    Argument("--uses N", "let so many nodes join with this one code (1)", whole(1, USES_MAX), 1),
    Argument(
        "--cluster-of ID", "serve this node's cluster, after `ddb restore` or `ddb recover`, or without registry.json"
    ),
    examples=("ddb invite --data-dir /var/lib/ddb", "ddb invite --uses 3 > join.txt"),
    online=False,
)
def invite(_: None, args: argparse.Namespace) -> int:
    """Let another node join a secured cluster.

    Run this on the registry's host, as the registry's user. It prints what to run on the new node's host. The code in
    it is valid for one hour, and works once, or as often as --uses says. A node can also read what this prints from a
    file, with --join-file. A node with a new address or name uses a code to renew its certificate.
    """
    from ddb.net.server import SOCKET  # imported here because they are slow to load
    from ddb.security.joining import join_command

    if args.uses > 1 and args.cluster_of is not None:
        raise UsageError("--cluster-of makes no code, so it takes no --uses.")
    path = args.data_dir.resolve() / SOCKET
    for _try in range(20):  # it may be starting
        if path.exists():
            break
        time.sleep(0.1)
    else:
        raise UsageError(f"No registry has its data in {args.data_dir}. Give the right --data-dir, or start it.")
    with connect(str(path), discover=False) as registry:
        reply = registry.call({"op": "invite", "cluster_of": args.cluster_of, "uses": args.uses})
    if (node := args.cluster_of) is not None:
        said = f"For ten minutes, the cluster of {node} may take the place of one whose nodes are all stopped."
        return show(args, reply, said)
    if reply.get("uses", 1) != args.uses:
        raise UsageError("The registry has an older version, whose codes work only once. Restart it with this one.")
    return show(args, reply, join_command(reply["address"], reply["code"]))
