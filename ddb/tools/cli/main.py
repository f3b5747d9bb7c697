"""The command line: `python -m ddb` or `bin/ddb`.

Each command is a function that gets a client and the arguments, and returns an exit code (arguments.py). The command
line is parsed before anything is sent.

A --timeout that the user has given holds for every outage. Without one, a command soon gives up if it reaches no node.
The client that a command gets follows this rule. A command that asks in some other way finds the rule in `args.waits`.

A short command spends most of its time on imports. So this file imports only what `ddb put` needs, and
a test lists those modules.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Final

from ddb.client.bare import BareClient, answering_registry, follow_registry
from ddb.client.transport.servers import NODE_PORT, VARIABLE, using
from ddb.errors import BadRequest, DdbError, NoLeader, StartupError, Timeout, Unreachable
from ddb.protocol.phrases import LEASE_GRANT, ONLY_ENCRYPTED, OP_MUST_BE
from ddb.tools.cli.arguments import (
    COMMANDS,
    DEFAULT_SERVER,
    NO_DISCOVER_VARIABLE,
    UNREACHABLE_S,
    Command,
    default_server,
    find,
    own_words,
    parse,
    runs_here,
    servers_in,
    split,
    switched_on,
    with_ports,
)
from ddb.tools.cli.console import (
    BROKEN_PIPE,
    ERROR,
    INTERRUPTED,
    OK,
    UNREACHABLE,
    USAGE,
    NotFound,
    UsageError,
    complain,
    discard_output,
    replace_closed_streams,
    say_verbatim,
    use_utf8,
)
from ddb.util.version import __version__
lazy from ddb.client.generated.client import Client, connect
lazy from ddb.process import own_code
lazy from ddb.protocol import hints, spelling
lazy from ddb.tools.admin import cluster_status
lazy from ddb.tools.cli import help_text
lazy from ddb.tools.cli.wrapping import refusal

DIAGNOSIS_S: Final = 0.5  # this part of --timeout is reserved for finding out why a request failed

WHERE_CREDENTIALS_ARE: Final = (
    "The administrator's credentials are in the registry's data directory (ddb-data-registry/admin.ddb by default)."
)

_PIPELINE_ADVICE: Final = r"`timeout_s` \([^)]*\) covers the whole pipeline[^.]*\."
"""The client's advice after a pipeline times out. It applies only to Python programs."""

SHORT: Final = ("status", "members", "ping", "history", "diff", "user", "invite", "completion")
"""These commands and the `bare` ones end soon, so they save the time that it takes to keep a copy of ddb's code."""

WRAPPERS: Final = ("lock", "elect", "once", "queue")  # the commands that take another program's command line


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line `argv` (the process's own when None) and return the exit code."""
    replace_closed_streams()
    use_utf8()
    try:
        return guarded(lambda: run(sys.argv[1:] if argv is None else argv))
    except BrokenPipeError:  # the reader has closed the pipe early, as in `ddb scan | head`
        discard_output(sys.stdout)
        return BROKEN_PIPE
    except KeyboardInterrupt:
        return INTERRUPTED


def guarded(work: Callable[[], int]) -> int:
    """Run `work` and return its exit code. A DdbError, MemoryError or OSError is printed as a message, without a
    traceback. Broken pipes and Ctrl-C are left to the caller.
    """
    try:
        code = work()
        sys.stdout.flush()
        return code
    except StartupError as error:  # it may go on in indented lines, as when it quotes a server's log
        complain(*re.split(r"\n(?=  )", error.message))
        return error.exit_code
    except DdbError as error:
        complain(error.message)
        return error.exit_code
    except MemoryError:
        complain("This process has run out of memory. If the input is large, send it in smaller parts.")
        return ERROR
    except BrokenPipeError:
        raise
    except OSError as error:
        if error.errno == errno.EBADF:
            complain("Standard input or output is closed.")
        else:
            complain(f"{error.strerror or error}{f': {error.filename}' if error.filename else ''}.")
        return USAGE if error.filename else ERROR  # a file that can't be used counts as a wrong argument


def run(argv: Sequence[str], client: Client | None = None, timeout_s: float | None = None) -> int:
    """Run a command line and return its exit code. `client` is the shell's, which its commands share, and
    `timeout_s` is its --timeout. It catches no error of the command: `guarded` turns them into messages.
    """
    name, words = split(argv)
    if is_help_command := name == "help":
        name, words = split(words)
    own = list(own_words(words))
    wants_help = is_help_command or "--help" in own or "-h" in own
    if not name and (wants_help or "--version" in own):
        say_verbatim(overview() if wants_help else f"ddb {__version__}")
        return OK
    if not name:
        sys.stderr.write(f"{overview()}\n")
        return USAGE
    if name not in COMMANDS:
        raise UsageError(f"There is no command {name!r}. {_instead_of(name, argv)}")
    one = find(name)
    if not runs_here(name):  # the placeholder reports that the command needs Unix, before any parsing
        return one.run(None, argparse.Namespace())
    if name in WRAPPERS and not is_help_command and (lines := refusal(one, words)):
        complain(*lines)
        return USAGE
    if wants_help:
        say_verbatim(help_text.explain(one, own))
        return OK
    try:
        args = parse(one, words)
    except UsageError as error:
        complain(error.message)
        return USAGE
    if not one.bare and name not in SHORT:
        own_code.keep()
    if not one.online:
        return one.run(None, args)
    # The credentials and --no-discover are put into the environment. So they also apply to the commands within `ddb
    # shell`, and to a script that `ddb lock` runs.
    with using(args.credentials), contextlib.nullcontext() if args.discover else switched_on(NO_DISCOVER_VARIABLE):
        return _run_online(one, args, client, timeout_s)


def _instead_of(name: str, argv: Sequence[str]) -> str:
    """The advice for a command line whose command `name` is unknown."""
    place = argv.index(name)
    after = argv[place + (3 if hints.operation_for(name) == "put" else 1) :]  # skip a key and a value
    # In `--endpoints HOST get`, the option's value was taken for the command.
    options = [word for word in argv[:place][-1:] if word.startswith("-") and "=" not in word]
    hint = hints.for_arguments("cli", name, after) or hints.for_name("cli", name)
    hint = hint or hints.for_arguments("cli", "*", options)
    meant = name.lower() if name.lower() in COMMANDS else None if hint else spelling.nearest(name, COMMANDS)
    return f"Did you mean {meant}?" if meant else hint or "`ddb --help` lists them all."


def _run_online(one: Command, args: argparse.Namespace, client: Client | None, timeout_s: float | None) -> int:
    is_like_the_shell = args.server is None and args.timeout is None and args.credentials is None
    args.waits = bool(args.timeout or timeout_s)
    args.timeout = args.timeout or timeout_s or one.timeout_s
    if client is not None:
        if args.credentials is None:
            args.server = args.server or ",".join(client.given)
        if is_like_the_shell and not one.discover:
            return _ask(one, client, args)
    args.server = args.server or servers_in(args.credentials) or default_server()
    with contextlib.closing(_connect(one, args)) as own:
        return _ask(one, own, args, needs_nodes=args.server.startswith("registry="))


def _connect(one: Command, args: argparse.Namespace) -> Client | BareClient:
    """A client of the nodes in `--server`, or of the cluster whose registry is named there. Raises a DdbError if an
    address is invalid."""
    timeout_s = args.timeout - _diagnosis_s(args)
    unreachable_s = timeout_s if args.waits or args.server.startswith("registry=") else UNREACHABLE_S
    discover = one.discover and args.discover
    servers = with_ports(args.server, 0.0 if args.waits else timeout_s)
    if one.bare:
        return BareClient(servers, timeout_s=timeout_s, discover=discover, unreachable_s=unreachable_s)
    return connect(servers, timeout_s=timeout_s, discover=discover, unreachable_s=unreachable_s)


def _diagnosis_s(args: argparse.Namespace) -> float:
    return float(min(DIAGNOSIS_S, args.timeout / 4))


def _ask(one: Command, client: Client | BareClient, args: argparse.Namespace, needs_nodes: bool = False) -> int:
    """Run a command. If it times out or finds no leader, ask all members for their status, and put the cause into the
    error."""
    # A registry answers `ping` itself, but not to a client with credentials.
    follow_registry(client, one.name != "ping" or bool(os.environ.get(VARIABLE)))
    try:
        if needs_nodes:
            client.call({"op": "status"})  # so that `client.servers` has the nodes
        return one.run(client, args)
    except DdbError as error:
        error.message = re.sub(_PIPELINE_ADVICE, f"Increase --timeout (currently {args.timeout:g} s).", error.message)
        if ONLY_ENCRYPTED in error.message:
            raise type(error)(f"{error.message} {WHERE_CREDENTIALS_ARE}") from None
        if error.exit_code == UNREACHABLE or isinstance(error, Timeout):
            views = cluster_status.ask_all_of(client, _diagnosis_s(args) / 2, args.discover)
            reason = cluster_status.trouble(views)
            if reason and isinstance(error, Timeout):
                raise type(error)(f"The outcome is unknown. {reason}") from None
            if reason:
                raise NoLeader(reason) from None
            registry = answering_registry(client)
            if registry and isinstance(error, Unreachable) and not any(view.status or view.is_hidden for view in views):
                raise Unreachable(cluster_status.why_no_node(registry, client.servers, error.message)) from None
            if isinstance(error, Unreachable) and not client.servers:
                raise Unreachable(
                    f"{error.message} The nodes keep working without the registry. To reach one directly, use "
                    f"--server HOST:{NODE_PORT}."
                ) from None
        if isinstance(error, BadRequest) and error.message.startswith(OP_MUST_BE):
            raise BadRequest(
                f"{args.server} does not support this command. "
                f"If it is a registry, use --server registry={args.server}."
            ) from None
        if isinstance(error, BadRequest) and LEASE_GRANT in error.message:
            raise NotFound(error.message.replace(LEASE_GRANT, "`ddb lease grant`")) from None
        if isinstance(error, Unreachable) and any(server in error.message for server in client.servers):
            if client.given == (f"{args.server}:{NODE_PORT}",):
                raise Unreachable(f"{error.message} If that host runs the registry, use -ra {args.server}.") from None
            if args.server == DEFAULT_SERVER:
                raise Unreachable(
                    f"{error.message} If other nodes are running, list them in DDB_SERVER or --server, as in "
                    "`export DDB_SERVER=127.0.0.1:8050,127.0.0.1:8051,127.0.0.1:8052`. Otherwise, restart your "
                    "nodes, or run `ddb up` to start a separate local cluster."
                ) from None
            if args.server == os.environ.get("DDB_SERVER"):
                raise Unreachable(f"{error.message} These addresses come from DDB_SERVER.") from None
        raise


def overview() -> str:
    """The text of `ddb --help`."""
    return help_text.overview()
