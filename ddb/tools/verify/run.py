"""`ddb verify`: checks whether what clients see of a running cluster is linearizable.

Clients send requests to all nodes for a while, and the checker then examines the replies. Bugs show only if clients use
the same key at the same time. So few keys are in use at once, and all clients send at the same regular moments. At the
end every key is read once more, so that a lost write is noticed.

- The cluster's own data is not touched. All keys have a new prefix, and are removed at the end.
- An operation of unknown outcome is never repeated. Each such operation may double the checker's work, so keys that
  have had several are replaced by new ones.
- A long run is checked in rounds, each with its own keys, so memory and time are bounded.
- The first Ctrl-C stops the clients, and the operations so far are checked. The second one ends everything.

With `faults`, a cluster of its own is started in a temporary directory, and its nodes are killed, frozen and restarted.
"""

from __future__ import annotations

import contextlib
import random
import secrets
import shutil
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ddb.client.generated.client import Client, connect
from ddb.client.transport.servers import using
from ddb.errors import DdbError, Timeout, Unreachable, WrongCluster
from ddb.tools.admin import cluster_status
from ddb.tools.local import local_cluster
from ddb.tools.local.interrupts import Interrupts
from ddb.tools.verify.checker import check
from ddb.tools.verify.faults import Nemesis
from ddb.tools.verify.history import BadHistory, Operation, Outcome
from ddb.tools.verify.report import Findings
from ddb.tools.verify.workload import KEYS_OF_FAMILY, MIX, Family, Fault, Request, Script
from ddb.util.plural import plural

OPERATION_S: Final = 1.0
ROUND_OPERATIONS: Final = 20_000
FAMILY_OPERATIONS: Final = 300
FAMILY_UNKNOWN_MAX: Final = 3
CLIENTS_OF_FAMILY: Final = 4
# The checker tries at most this many candidate orders of the operations on one group of three keys (`Family`). That
# takes a few seconds. If it has no answer by then, the verdict is "undecided".
CONFIGURATIONS_MAX: Final = 50_000
POLL_S: Final = 0.05
SILENCE_S: Final = 10.0
TIMEOUT_S: Final = 5.0  # the timeout for setup and cleanup requests
UNREACHABLE_S: Final = 1.0
# At the end of a run, the node with the last fault must be back within this time, or the run fails.
RETURN_S: Final = 20.0
MESSAGE_CHARACTERS_MAX: Final = 300
ANY_NODE_SHARE: Final = 0.4  # this fraction of requests goes to a random node, and the rest where the client chooses
# If a node did not answer, the client thread does not pick it as its random node for up to this long.
AVOIDED_S: Final = 1.5

Progress = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of `ddb verify`. With `faults`, a cluster of `nodes` is started, and `servers` are not asked.

    `rate` limits the operations per second of all clients together. `keys` is the number of keys in use at a time,
    rounded up to whole groups of three (`Family`). None means one group for every four clients, but at least two.
    """

    servers: tuple[str, ...]
    seconds: float = 10.0
    clients: int = 8
    keys: int | None = None
    rate: int = 1000
    mix: Mapping[str, int] = field(default_factory=lambda: MIX)
    timeout_s: float = OPERATION_S
    seed: int | None = None
    faults: tuple[Fault, ...] = ()
    nodes: int = local_cluster.NODES
    election: str | None = None
    secure: bool = False
    discover: bool = True  # whether all members are asked, or only `servers`

    @property
    def families(self) -> int:
        """How many groups of three keys (`Family`) are in use at a time."""
        if self.keys is None:
            return max(2, self.clients // CLIENTS_OF_FAMILY)
        return -(-self.keys // KEYS_OF_FAMILY)


def run(settings: Settings, progress: Progress) -> Findings:
    """Send requests to the cluster, check whether the replies are linearizable, and return what was found. `progress`
    gets a line for the user several times a second.

    Raises a DdbError if there is no cluster to ask, StartupError if none can be started, and KeyboardInterrupt at the
    second Ctrl-C.
    """
    seed = secrets.randbelow(1 << 32) if settings.seed is None else settings.seed
    findings = Findings(seed, f"verify/{secrets.token_hex(4)}/")
    with Interrupts() as interrupts:
        if settings.faults:
            _with_own_cluster(settings, findings, interrupts, progress)
        else:
            addresses = _nodes_of(settings.servers) if settings.discover else list(settings.servers)
            with _scratch(addresses, findings, interrupts):
                _Run(settings, addresses, findings, interrupts, progress).run()
    return findings


def _with_own_cluster(settings: Settings, findings: Findings, interrupts: Interrupts, progress: Progress) -> None:
    """Start a temporary cluster and verify it. If the run finds a problem, the cluster's data and logs are kept."""
    directory = Path(tempfile.mkdtemp(prefix="ddb-verify-"))
    wanted = local_cluster.Settings(
        directory, settings.nodes, port=0, election=settings.election, throwaway=True, secure=settings.secure
    )
    keep = True
    try:
        progress(f"starting {settings.nodes} nodes")
        with local_cluster.cluster(wanted, lambda line: None) as (_, *nodes), using(wanted.credentials):
            nemesis = Nemesis(nodes, settings.faults, random.Random(f"{findings.seed}/nemesis"))
            addresses = [node.address for node in nodes]
            _Run(settings, addresses, findings, interrupts, progress, nemesis).run()
        keep = findings.refuted or bool(findings.trouble)
    except KeyboardInterrupt:
        keep = False
        raise
    finally:
        if keep:
            findings.directory = directory
        else:
            shutil.rmtree(directory, ignore_errors=True)


def _nodes_of(servers: Sequence[str]) -> list[str]:
    """The addresses of the members that answer. Raises a DdbError if the cluster can't serve a read, or if `servers`
    belong to different clusters."""
    with connect(servers, timeout_s=TIMEOUT_S, unreachable_s=UNREACHABLE_S) as client:
        client.call({"op": "count", "prefix": "verify/"})
    cluster_of = {view.address: view.status.get("cluster") for view in cluster_status.ask_all(servers) if view.status}
    clusters = set(filter(None, cluster_of.values()))
    if len(clusters) > 1:
        raise WrongCluster(f"{', '.join(servers)} belong to different clusters, which share no data.")
    return [address for address, cluster in cluster_of.items() if cluster or not clusters] or list(servers)


# ---------------------------------------------------------------- one run


class _Run:
    """Runs rounds of requests and checks each round, until the time is up or a problem is found."""

    def __init__(
        self,
        settings: Settings,
        addresses: list[str],
        findings: Findings,
        interrupts: Interrupts,
        progress: Progress,
        nemesis: Nemesis | None = None,
    ) -> None:
        self._settings = settings
        self._addresses = addresses
        self._findings = findings
        self._interrupts = interrupts
        self._progress = progress
        self._nemesis = nemesis
        self._keys = _Keys(settings.families)
        self._began_at = time.monotonic()
        self._left_s = settings.seconds
        self._silent_s = 0.0
        self._clients = [
            _Worker(f"c{number}", self._clock, settings, addresses, findings, self._keys)
            for number in range(1, settings.clients + 1)
        ]

    def run(self) -> None:
        """Repeat rounds of requests until the time is up, the user interrupts or a problem is found. The results go
        into the findings."""
        findings = self._findings
        with contextlib.ExitStack() as stack:
            for client in self._clients:
                stack.callback(client.close)
            try:
                while self._left_s > 0 and not self._interrupts.requested and findings.exit_code_so_far == 0:
                    self._round()
            except KeyboardInterrupt:
                stack.pop_all()  # closing a client would wait for its request
                raise
        if self._nemesis is not None:
            findings.faults = Counter({fault.value: count for fault, count in self._nemesis.done.items()})

    def _round(self) -> None:
        """Put load on the cluster, read all keys once more, and check that the replies are linearizable."""
        self._keys.renew()
        with self._interrupts.deferred():
            history = self._load()
            if self._left_s <= 0 or self._interrupts.requested or self._findings.trouble:
                self._heal()
            history += self._read_all()
        self._findings.count(history)
        self._judge(history)

    def _clock(self) -> float:
        return round(time.monotonic() - self._began_at, 6)

    def _load(self) -> list[Operation]:
        """Run all clients for one round, and return their operations."""
        stopping = threading.Event()
        threads = [threading.Thread(target=client.work, args=(stopping,), daemon=True) for client in self._clients]
        began_at = polled_at = time.monotonic()
        end_at = began_at + self._left_s
        acknowledged = -1
        try:
            for thread in threads:
                thread.start()
            while polled_at < end_at and (working := next((thread for thread in threads if thread.is_alive()), None)):
                working.join(POLL_S)
                now = time.monotonic()
                before, acknowledged = acknowledged, sum(client.acknowledged for client in self._clients)
                self._check_silence(before != acknowledged, min(now - polled_at, 10 * POLL_S))
                polled_at = now
                if self._interrupts.requested or self._findings.trouble or any(c.failure for c in self._clients):
                    break
                if self._nemesis is not None:
                    self._nemesis.tick()
                self._progress(self._status(self._findings.seconds + polled_at - began_at))
        finally:
            stopping.set()
        took_s = time.monotonic() - began_at
        for thread in threads:
            thread.join()
        self._left_s -= took_s
        self._findings.seconds += took_s
        for client in self._clients:
            if client.failure is not None:
                raise client.failure
        return [operation for client in self._clients for operation in client.take()]

    def _check_silence(self, acknowledged: bool, passed_s: float) -> None:
        """Fail the run if requests have been failing for SILENCE_S with none acknowledged, or if a node has failed in a
        way that no fault explains."""
        if self._nemesis is not None and self._nemesis.trouble:
            self._findings.fail(self._nemesis.trouble)
        errors = [client.error for client in self._clients if client.error is not None]
        if acknowledged or not errors:
            self._silent_s = 0.0
            return
        self._silent_s += passed_s
        if self._silent_s >= SILENCE_S:
            self._fail_silent(errors[0])

    def _fail_silent(self, error: DdbError) -> None:
        self._findings.fail(
            f"No operation was acknowledged for {SILENCE_S:g} s. Last error: {error.message}",
            Unreachable.exit_code,
        )

    def _status(self, seconds: float) -> str:
        failed, unknown = (sum(getattr(client, name) for client in self._clients) for name in ("failed", "unknown"))
        done = sum(client.acknowledged for client in self._clients)
        nodes = f", {self._nemesis}" if self._nemesis is not None else ""
        return (
            f"{seconds:.0f} s: {plural(done, 'operation')} acknowledged, {failed:,} failed, {unknown:,} unknown{nodes}"
        )

    def _heal(self) -> None:
        if self._nemesis is not None:
            self._progress("waiting for all nodes to recover")
            if not self._nemesis.heal(RETURN_S):
                self._findings.fail(
                    self._nemesis.trouble or f"The cluster did not recover within {RETURN_S:g} s: {self._nemesis}."
                )

    def _read_all(self) -> list[Operation]:
        """Read back each key of the round, spread over all nodes. A node that fails is skipped until all have failed.

        If no node answers for `SILENCE_S`, which is longer than an election takes, the remaining keys stay unread.
        """
        self._progress("reading the final values")
        keys = [key for family in self._keys.used for key in family.keys]
        history: list[Operation] = []
        addresses = list(self._addresses)
        answered_at = self._clock()
        with connect(addresses, discover=False, timeout_s=self._settings.timeout_s) as client:
            while (number := len(history)) < len(keys):
                at = addresses[number % len(addresses)]
                request = {"op": "get", "key": keys[number]}
                operation, error = _ask(client, "end", request, self._findings.prefix, at, self._clock)
                if error is None:
                    history.append(operation)
                    answered_at = self._clock()
                elif len(addresses) > 1:
                    addresses.remove(at)
                elif self._clock() - answered_at < SILENCE_S:
                    addresses = list(self._addresses)
                    time.sleep(POLL_S)
                else:
                    self._findings.unread = len(keys) - number
                    self._fail_silent(error)
                    break
        return history

    def _judge(self, history: list[Operation]) -> None:
        self._progress(f"checking {plural(len(history), 'operation')}")
        began_at = time.monotonic()
        try:
            verdict = check(history, configurations_max=CONFIGURATIONS_MAX)
        except BadHistory as error:
            self._findings.verdict = None  # the previous round's verdict would make this run look like a pass
            self._findings.fail(f"The cluster sent an invalid reply: {error.message[:MESSAGE_CHARACTERS_MAX]}")
        else:
            self._findings.judge(verdict, time.monotonic() - began_at)


class _Worker:
    """One client thread, which sends random requests and records each with its reply.

    `error` is the error of its last operation, or None if that succeeded. `failure` is an unexpected exception.
    """

    def __init__(
        self,
        name: str,
        clock: Callable[[], float],
        settings: Settings,
        addresses: Sequence[str],
        findings: Findings,
        keys: _Keys,
    ) -> None:
        self._name = name
        self._clock = clock
        self._prefix = findings.prefix
        self._rng = random.Random(f"{findings.seed}/{name}")
        self._script = Script(name, settings.mix, self._rng)
        self._client = connect(list(addresses), discover=False, timeout_s=settings.timeout_s)
        self._addresses = addresses
        self._avoided_until = dict.fromkeys(addresses, 0.0)
        self._keys = keys
        self._step_s = settings.clients / settings.rate
        self._quota = -(-ROUND_OPERATIONS // settings.clients)
        self._history: list[Operation] = []
        self.acknowledged = self.failed = self.unknown = 0
        self.error: DdbError | None = None
        self.failure: BaseException | None = None

    def work(self, stopping: threading.Event) -> None:
        """Send this client's share of one round's requests, or stop early when `stopping` is set. Runs in its own
        thread."""
        try:
            for _ in range(self._quota):
                self._operation()
                now = self._clock()
                if stopping.wait(self._step_s - now % self._step_s):
                    return
        except BaseException as failure:  # `_Run._load` raises it again in the main thread
            self.failure = failure

    def _operation(self) -> None:
        family = self._keys.pick(self._rng)
        request = self._script.next(family)
        at = self._place(request)
        operation, self.error = _ask(self._client, self._name, request, self._prefix, at, self._clock)
        self._history.append(operation)
        if at is not None and isinstance(self.error, Timeout | Unreachable):
            self._avoided_until[at] = self._clock() + self._rng.uniform(0, AVOIDED_S)
        if operation.outcome is Outcome.DONE:
            self.acknowledged += 1
            self._script.remember(request, operation.reply or {})
        elif operation.outcome is Outcome.NOT_DONE:
            self.failed += 1
        else:
            self.unknown += 1
            self._keys.add_unknown(family)

    def _place(self, request: Request) -> str | None:
        """Choose the node for `request`, or return None to leave the choice to the client."""
        anywhere = self._rng.random() < ANY_NODE_SHARE or request.get("read") == "stale"
        at = self._rng.choice(self._addresses)
        return at if anywhere and self._avoided_until[at] <= self._clock() else None

    def take(self) -> list[Operation]:
        """Return the operations that were recorded since the last call, and forget them."""
        history, self._history = self._history, []
        return history

    def close(self) -> None:
        """Close the connections."""
        self._client.close()


def _ask(
    client: Client, name: str, request: Request, prefix: str, at: str | None, clock: Callable[[], float]
) -> tuple[Operation, DdbError | None]:
    """Send `request` with `prefix` before its keys, and return the recorded Operation and the error, if any.

    The record leaves out the prefix. If `at` names the node to ask, the recorded request has that as its field "at".
    """
    asked, whole = request if at is None else {**request, "at": at}, _prefixed(request, prefix)
    called = clock()
    try:
        reply, error = client.call(whole, at=at), None
    except DdbError as failure:
        reply, error = {"ok": False, "error": failure.code, "message": failure.message}, failure
    return Operation(name, asked, called, clock(), _without(reply, prefix)), error


def _prefixed(request: Request, prefix: str) -> Request:
    """The request with `prefix` before all keys."""
    whole: Request = {name: prefix + request[name] for name in ("key", "prefix") if name in request}
    for part in ("if", "then", "else", "ops"):
        if part in request:
            inner = request[part]
            whole[part] = [_prefixed(i, prefix) for i in inner] if isinstance(inner, list) else _prefixed(inner, prefix)
    return {**request, **whole}


def _without(value: Any, prefix: str) -> Any:
    """Remove `prefix` from the start of every string within the JSON `value`."""
    if isinstance(value, str):
        return value.removeprefix(prefix)
    if isinstance(value, dict):
        return {name: _without(inner, prefix) for name, inner in value.items()}
    return [_without(inner, prefix) for inner in value] if isinstance(value, list) else value


class _Keys:
    """Hands out keys to the client threads in families: groups of three keys that are checked together. `width`
    families are in use at a time.

    To keep the checker fast, a family is replaced after a few hundred operations, or after several with unknown
    outcome.
    """

    def __init__(self, width: int) -> None:
        # All groups of keys that this round has used. They are read back at its end.
        self.used: list[Family] = []
        self._active: list[Family] = []
        self._picked: Counter[Family] = Counter()
        self._unknown: Counter[Family] = Counter()
        self._width = width
        self._count = 0
        self._lock = threading.Lock()

    def renew(self) -> None:
        """Begin a round with keys that were never used, because the checker assumes that no key exists at first."""
        self.used = []
        self._picked.clear()
        self._unknown.clear()
        self._active = [self._fresh() for _ in range(self._width)]

    def pick(self, rng: random.Random) -> Family:
        """Choose a group of keys for the next request. After FAMILY_OPERATIONS requests, a new group takes its
        place."""
        position = rng.randrange(self._width)
        with self._lock:
            family = self._active[position]
            self._picked[family] += 1
            if self._picked[family] >= FAMILY_OPERATIONS:
                self._active[position] = self._fresh()
        return family

    def add_unknown(self, family: Family) -> None:
        """Count an operation on the keys of `family` whose outcome is unknown. Each may double the checker's work, so
        after FAMILY_UNKNOWN_MAX of them new keys take their place."""
        with self._lock:
            self._unknown[family] += 1
            if self._unknown[family] >= FAMILY_UNKNOWN_MAX and family in self._active:
                self._active[self._active.index(family)] = self._fresh()

    def _fresh(self) -> Family:
        self._count += 1
        family = Family(f"{self._count}/")
        self.used.append(family)
        return family


# ------------------------------------------------------------------ scratch


@contextlib.contextmanager
def _scratch(addresses: list[str], findings: Findings, interrupts: Interrupts) -> Iterator[None]:
    """Delete all keys of this run (those under `findings.prefix`) when the block ends, even after a Ctrl-C."""
    try:
        yield
    finally:
        with interrupts.deferred():
            try:
                with connect(addresses, discover=False, timeout_s=TIMEOUT_S) as client:
                    client.delete_prefix(findings.prefix)
            except DdbError as error:
                findings.fail(
                    f"The keys under {findings.prefix} could not be removed: {error.message}", error.exit_code
                )
