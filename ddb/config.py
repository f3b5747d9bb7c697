"""Settings: the protocol's timing and limits, and the options of a node and of a registry.

Every option is also an environment variable: `--data-dir` of a node is `DDB_DATA_DIR`, of a registry
`DDB_REGISTRY_DATA_DIR`. The command line wins, and the variable is then not even read. A value that can't be used gets
one line that says why and where it came from, and exit code 2. Options can't be abbreviated, because an abbreviation
could mean another option in a later version.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import signal
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn

from ddb.errors import BadRequest
from ddb.protocol.host_port import format_address, parse_address
from ddb.util.ranges import seconds, whole
from ddb.util.terminal import escaped, runnable

ELECTIONS: Final = ("bully", "raft")
NODE_PORT: Final = 8050
REGISTRY_DATA_DIR: Final = "ddb-data-registry"
POLICY_OPTIONS: Final = ("entries", "retain_entries", "retain_bytes", "versions_s", "versions_bytes")
USAGE: Final = 2
MIB: Final = 1 << 20
_SERVICE_LINK: Final = re.compile(r"(tcp|udp|sctp)://\S+:\d+")


@dataclass(frozen=True, slots=True)
class Timing:
    """The timeouts of consensus.

    A leader sends a heartbeat at least every `heartbeat_s`. A follower that hears none for `election_timeout_s` starts
    an election, and a leader that hears from no majority for that long steps down. A node checks its timers every
    `tick_s`.
    """

    tick_s: float = 0.025
    heartbeat_s: float = 0.1
    election_timeout_s: float = 0.75

    @classmethod
    def of(cls, election_timeout_s: float) -> Timing:
        """Heartbeats and ticks in the usual proportion to `election_timeout_s`."""
        return cls(min(0.025, election_timeout_s / 30), election_timeout_s / 7.5, election_timeout_s)


@dataclass(frozen=True, slots=True)
class Bounds:
    """The limits of queues and messages. A request that finds a queue full fails with `overloaded`."""

    # The most bytes of entries in one batch, and of batches in one message to a follower. A larger entry or batch goes
    # alone.
    append_bytes_max: int = 1 << 20
    # How many bytes of committed batches Raft hands out at once. Applying more in one step could hold up the event
    # loop.
    apply_bytes_max: int = 16 << 10
    appends_in_flight_max: int = 4  # how many unacknowledged messages the leader may send to one follower
    # How many uncommitted batches the leader may have. At this limit, new writes gather in the next batch.
    batches_in_flight_max: int = 2
    # A batch takes no more writes once the estimated work of applying it reaches this. A plain put counts as 1.
    batch_cost_max: int = 4096
    writes_waiting_max: int = 100_000
    # New writes are refused once the queued ones take this many bytes, encoded. Their decoded commands take about as
    # much memory again.
    writes_waiting_bytes_max: int = 64 << 20
    reads_waiting_max: int = 100_000
    snapshot_chunk_bytes: int = 256 << 10


@dataclass(frozen=True, slots=True)
class CheckpointPolicy:
    """When a node writes a checkpoint, and how much log and history it keeps.

    A checkpoint is due once the log has grown by `entries` or by `bytes`. Afterwards the log still keeps the
    `retain_entries` entries before the checkpoint, for followers that lag a little. The history for watches keeps as
    many entries, but at most `retain_bytes`. The versions of keys stay for `versions_s`, in `versions_bytes`.

    The checkpoint of a large file may wait for up to `stretch_max` times as much log (engine/checkpoint_schedule.py).
    """

    entries: int = 100_000
    bytes: int = 64 * MIB
    retain_entries: int = 20_000
    retain_bytes: int = 64 * MIB
    stretch_max: int = 4
    versions_s: float = 30 * 86400.0
    versions_bytes: int = 160 * MIB


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings of one node. `port` 0 picks a free one. `advertise` is the address that others connect to."""

    data_dir: Path
    registry: tuple[str, int] | None = None
    host: str = "127.0.0.1"
    port: int = NODE_PORT
    advertise: str | None = None
    allow_hosts: tuple[str, ...] = ()  # other names that HTTP requests may give in their Host header
    name: str | None = None
    election: str = "bully"
    expect: int = 1
    replace_after_s: float = 30.0
    frame_bytes_max: int = 16 * MIB
    policy: CheckpointPolicy = CheckpointPolicy()
    timing: Timing = Timing()
    bounds: Bounds = Bounds()
    segment_bytes_max: int = 16 * MIB
    session_unused_s: float = 3600.0
    cache_bytes_max: int = 256 * MIB
    ballast_bytes: int = 32 * MIB
    repair: bool = False
    accept_outdated: bool = False
    insecure: bool = False  # anyone who can reach the node has full access
    join: str | Path | None = None  # a join code, or a file that contains one; it gets the node its certificate
    arguments: tuple[str, ...] = field(default=(), compare=False, repr=False)  # the command line, for printed commands
    log_level: int = logging.INFO
    accept_new_address: bool = False


def default_data_dir(port: int) -> Path:
    """The data directory of a node without --data-dir."""
    return Path(f"ddb-data-{port}")


def node_parser() -> ServerParser:
    """The options of `ddb-node`."""
    parser = ServerParser(
        "DDB",
        NODE_PORT,
        prog="ddb-node",
        description="Run one node of a ddb cluster.\nWithout a registry, the node runs as a standalone database.",
        epilog="example:\n  ddb registry &\n"
        "  ddb node -ra 127.0.0.1:8080 --port 8051 --data-dir n1\n\n"
        "exit codes:\n"
        "  0  stopped by SIGTERM or SIGINT\n"
        "  1  fatal error\n"
        "  2  invalid options\n"
        "  3  removed from its cluster, or started on a copy of a running single-node\n"
        "     cluster's data",
    )
    add = parser.setting
    add(
        "-ra",
        "--registry",
        type=_registry,
        metavar="ADDR",
        help="the registry's address: HOST:PORT, or HOST for port 8080",
    )
    add(
        "--advertise", type=_advertised, metavar="HOST:PORT", help="the address that other nodes and clients connect to"
    )
    add("--data-dir", type=Path, metavar="DIR", help="the data directory (default: ddb-data-PORT)")
    add("--name", type=_name, help="the node's name (default: derived from its host name and port)")
    add(
        "--election",
        type=_election,
        metavar="bully|raft",
        help="the election algorithm for a new cluster (default: bully)",
    )
    add(
        "--election-timeout",
        dest="timing",
        type=_timing,
        metavar="TIME",
        help="elect a new leader if the current one is unresponsive for this long; use the same value on all nodes "
        "(default: 0.75s)",
    )
    add(
        "--expect",
        type=whole(1, 99),
        metavar="N",
        help="wait for N nodes, then create the cluster with all of them",
    )
    add(
        "--replace-after",
        dest="replace_after_s",
        type=seconds(1, 1e7),
        metavar="TIME",
        help="replace a voter with a spare after it has been unresponsive for this long; if there are no spares, "
        "unresponsive voters are dropped in pairs, down to a minimum of three voters (default: 30s)",
    )
    add(
        "--checkpoint-every",
        dest="entries",
        type=whole(1, 1 << 40),
        metavar="ENTRIES",
        help="update the snapshot after this many log entries (default: 100,000, or up to 400,000 for a large "
        "snapshot)",
    )
    add(
        "--retain",
        dest="retain_entries",
        type=whole(0, 1 << 40),
        metavar="ENTRIES",
        help="the number of log entries to keep for lagging members and for history (default: 20,000)",
    )
    add(
        "--retain-bytes",
        type=whole(0, 1 << 40),
        metavar="BYTES",
        help="the maximum size of the history, in memory and in the snapshot (default: 64 MiB)",
    )
    add(
        "--keep-versions-for",
        dest="versions_s",
        type=seconds(0, 1e9),
        metavar="TIME",
        help="keep the last 10 versions of each key for this long; 0 turns versions off (default: 30d)",
    )
    add(
        "--versions-bytes",
        type=whole(0, 1 << 40),
        metavar="BYTES",
        help="the maximum size of all keys' versions, in the snapshot (default: 160 MiB)",
    )
    add(
        "--cache",
        dest="cache_bytes_max",
        type=_mebibytes,
        metavar="MIB",
        help="the size of the in-memory value cache; the database can be larger than this (default: 256)",
    )
    add(
        "--ballast",
        dest="ballast_bytes",
        type=_mebibytes,
        metavar="MIB",
        help="disk space to reserve, so that deletes and restarts still work on a full disk (default: 32)",
    )
    add("--join", metavar="CODE", help="join a secured cluster, or get a certificate for a new host name")
    add("--join-file", type=Path, metavar="FILE", help="like --join, but read the code from FILE")
    parser.add_argument(
        "--accept-outdated",
        action="store_true",
        help="run with data older than what this node has acknowledged; use only if no newer data exists",
    )
    parser.add_argument(
        "--accept-new-address",
        action="store_true",
        help="confirm that this node has moved and is not a copy, if too few members are running to check that",
    )
    parser.add_argument(
        "--repair", action="store_true", help="if the data is corrupt, set it aside and rejoin the cluster"
    )
    return parser


def node_settings(arguments: list[str] | None) -> NodeSettings:
    """The settings of `ddb-node`. Ends the process with exit code 2 if they can't be used."""
    found = vars(node_parser().read(arguments))
    policy: dict[str, Any] = {name: found.pop(name) for name in POLICY_OPTIONS if name in found}
    if "entries" in policy:  # the user has chosen the interval, so don't stretch it for a large snapshot file
        policy["stretch_max"] = 1
    if (file := found.pop("join_file", None)) and found.get("join") in (None, os.environ.get("DDB_JOIN")):
        found["join"] = file  # --join-file wins over DDB_JOIN, but not over --join on the command line
    found.setdefault("data_dir", default_data_dir(found["port"]))
    found["arguments"] = tuple(sys.argv[1:] if arguments is None else arguments)
    return NodeSettings(policy=CheckpointPolicy(**policy), **found)


def registry_parser() -> ServerParser:
    """The options of `ddb-registry`."""
    parser = ServerParser(
        "DDB_REGISTRY",
        8080,
        prog="ddb-registry",
        description="Run the registry, which helps nodes find each other and ensures that only one\n"
        "of them creates the cluster.",
        epilog="example:\n  ddb registry --port 8080 --data-dir /var/lib/ddb-registry\n"
        "  ddb node -ra 127.0.0.1:8080 --port 8050\n",
    )
    parser.setting(
        "--data-dir",
        type=Path,
        default=Path(REGISTRY_DATA_DIR),
        metavar="DIR",
        help=f"the data directory (default: {REGISTRY_DATA_DIR})",
    )
    parser.setting(
        "--ttl",
        type=seconds(0.1, 3600),
        default=3.0,
        metavar="TIME",
        help="expire a node's registration if it is not renewed within this time (default: 3s)",
    )
    parser.add_argument(
        "--secure",
        action="store_true",
        help="secure the cluster even on a loopback address; on any other address, this is the default",
    )
    return parser


def registry_settings(arguments: list[str] | None) -> argparse.Namespace:
    """The settings of `ddb-registry`. Ends the process with exit code 2 if they can't be used."""
    return registry_parser().read(arguments)


def end_on_signals(end: Callable[..., object]) -> None:
    """Call `end` on SIGTERM and SIGINT, and ignore the signals that would kill a server by accident.

    SIGINT is handled even if the process inherited it as ignored, as a background job of a shell script does. The
    accidental signals are SIGHUP from a terminal that closes, and SIGUSR1 or SIGUSR2 from tools that rotate logs.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, end)
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.SIG_IGN)


class ServerParser(argparse.ArgumentParser):
    """An argument parser with the options that a node and a registry share. `prefix` starts the names of their
    environment variables, and `port` is the default port."""

    def __init__(self, prefix: str, port: int, **settings: Any) -> None:
        super().__init__(formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False, **settings)
        self._prefix = prefix
        self._variables: dict[str, argparse.Action] = {}
        self.setting(
            "--host", default="127.0.0.1", help="the address to listen on; 0.0.0.0 means all (default: 127.0.0.1)"
        )
        self.setting(
            "--port",
            type=whole(0, 65535),
            default=port,
            help=f"the port to listen on; 0 picks a free one (default: {port})",
        )
        self.setting(
            "--allow-host",
            type=host_names,
            default=(),
            action=_Concatenate,
            dest="allow_hosts",
            metavar="NAME[,…]",
            help="accept this name in the HTTP Host header, and let its web pages read and write",
        )
        self.setting(
            "--max-frame",
            dest="frame_bytes_max",
            type=whole(1024, 64 * MIB),
            default=16 * MIB,
            metavar="BYTES",
            help="the maximum size of a request (default: 16 MiB)",
        )
        self.setting(
            "--log-level",
            type=_log_level,
            default=logging.INFO,
            metavar="LEVEL",
            help="debug, info, warning or error (default: info)",
        )
        self.add_argument(
            "--insecure",
            action="store_true",
            help="give anyone who can reach this server full access",
        )

    def read(self, arguments: list[str] | None) -> argparse.Namespace:
        """Parse `arguments`. An option that they lack comes from its environment variable, or else from its default."""
        found = self.parse_args(arguments, argparse.Namespace(**{one.dest: None for one in self._variables.values()}))
        for variable, option in self._variables.items():
            if getattr(found, option.dest) is None:
                setattr(found, option.dest, self._from_environment(variable, option))
        return argparse.Namespace(**{name: one for name, one in vars(found).items() if one is not argparse.SUPPRESS})

    def variables(self, but: Collection[str] = ()) -> list[str]:
        """The names of the environment variables that set options, except for the options in `but`."""
        return [name for name, option in self._variables.items() if option.option_strings[-1] not in but]

    def _from_environment(self, variable: str, option: argparse.Action) -> Any:
        text = os.environ.get(variable)
        # For each service, Kubernetes sets NAME_PORT=tcp://HOST:PORT in all pods. A service called "ddb" would thus set
        # DDB_PORT, so ignore a value of that form.
        if not text or (variable.endswith("_PORT") and _SERVICE_LINK.fullmatch(text)):
            return option.default
        assert callable(option.type)
        try:
            return option.type(text)
        except (ValueError, argparse.ArgumentTypeError) as error:
            self.error(f"invalid setting {variable}={text!r}: {error}")

    def print_help(self, file: Any = None) -> None:
        """Print the help, with examples that work for this installation."""
        file = file or sys.stdout
        file.write(runnable(file, self.format_help()))

    def error(self, message: str) -> NoReturn:
        """End the process with `message` in one line."""
        self.exit(USAGE, f"{self.prog}: {escaped(message).removesuffix('.')}; see --help\n")

    def setting(
        self, *flags: str, type: Callable[[str], Any] = str, default: Any = argparse.SUPPRESS, help: str, **more: Any
    ) -> None:
        """Add an option that can also be set by an environment variable.

        The variable is named after the last flag: `--data-dir` gives `DDB_DATA_DIR`. `type` converts the string from
        either source. An option that is not given and has no `default` is left out of the result of `read`.
        """
        variable = f"{self._prefix}_{flags[-1].lstrip('-').replace('-', '_').upper()}"
        option = self.add_argument(*flags, type=type, default=default, help=f"{help} [{variable}]", **more)
        self._variables[variable] = option


class _Concatenate(argparse.Action):
    """The argparse action of a repeatable option. Its `type` returns tuples, which are concatenated."""

    def __call__(self, parser: object, namespace: argparse.Namespace, values: Any, option: str | None = None) -> None:
        setattr(namespace, self.dest, (getattr(namespace, self.dest) or ()) + values)


def host_names(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of host names, as an argparse `type`."""
    names = tuple(name.strip() for name in text.split(","))
    for name in names:
        if not re.fullmatch(r"[A-Za-z0-9_.-]+", name):
            raise argparse.ArgumentTypeError(f"{name!r} is not a host name; omit the scheme and port")
    return names


def _address(text: str) -> tuple[str, int]:
    """Parse HOST:PORT, as an argparse `type`."""
    try:
        return parse_address(text)
    except BadRequest as error:
        raise argparse.ArgumentTypeError(error.message) from None


def _registry(text: str) -> tuple[str, int]:
    lacks_port = re.fullmatch(r"(?!\d+$)[\w.-]+|\[.+\]", text)
    return _address(f"{text}:8080" if lacks_port else text)


def _advertised(text: str) -> str:
    return format_address(*_address(text))


def _timing(text: str) -> Timing:
    return Timing.of(seconds(0.15, 60)(text))


def _mebibytes(text: str) -> int:
    return whole(1, 1 << 20)(text) * MIB


def _name(text: str) -> str:
    if not 0 < len(text) <= 64 or not text.isprintable() or " " in text:
        raise argparse.ArgumentTypeError(f"invalid name {text!r}: must be 1 to 64 printable characters without spaces")
    return text


def _log_level(text: str) -> int:
    if level := logging.getLevelNamesMapping().get(text.upper()):
        return level
    raise argparse.ArgumentTypeError(f"unknown log level {text!r}: must be debug, info, warning or error")


def _election(text: str) -> str:
    if text not in ELECTIONS:
        raise argparse.ArgumentTypeError(f"unknown election algorithm {text!r}: must be {' or '.join(ELECTIONS)}")
    return text
