"""A node on restored or recovered data must not pose as a member of a cluster that still works.

Say A and B are running, and somebody "repairs" C from a backup. C is now a cluster of its own, but clients still know
C's address. They would read old values there, and acquire locks that others hold. So until C's new cluster is
established, C asks the old members every second whether they have a leader.

Invariants:
- Network clients wait until each old member has answered or timed out once. The Unix socket always works.
- A node that finds itself at a member's address in a working cluster is *fenced*: it refuses network clients there.
  The fence survives an outage of the working cluster, a restart and a damaged file. Only the operator lifts it: through
  the registry (discovery/switching.py), or with --accept-outdated if the node has no registry.
- A cluster works only if a majority confirms its leader, so a straggler can't block a recovery.
"""

from __future__ import annotations

import contextlib
import enum
import json
import logging
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, Final

from ddb import strict_json
from ddb.cluster import advice
from ddb.cluster.identity import NodeIdentity
from ddb.config import NodeSettings
from ddb.errors import DdbError, ShuttingDown, StartupError
from ddb.net.client_connection import Responder
from ddb.net.inquiry import inquire
from ddb.net.responders import attempt
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.host_port import format_address, parse_address
from ddb.protocol.phrases import ONLY_ENCRYPTED
from ddb.raft import Raft
from ddb.security.tls import NO_TLS, OTHER_AUTHORITY, dial, unverified
from ddb.storage.disk import read_file, replace_durably
from ddb.util.log_once import LogOnce

log = logging.getLogger("ddb.node")

ASK_EVERY_S: Final = 1.0
OTHER_SECURITY: Final = (OTHER_AUTHORITY, ONLY_ENCRYPTED, NO_TLS)
REFUSAL: Final = "This node runs on restored data and is not a member of the cluster; use another node."

Reply = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Origin:
    """The content of restored.json, which exists until the new cluster is established."""

    cluster: str | None
    former: str | None = None  # the cluster from which the data came
    members: list[str] = field(default_factory=list)  # the addresses of the former cluster's members
    fenced: list[str] = field(default_factory=list)  # the addresses at which this node refuses clients


class State(enum.Enum):
    """How a restored node treats network clients."""

    CHECKING = "checking"  # clients wait for the old members' first replies
    OPEN = "open"  # clients are served, but the node keeps watching
    CLOSED = "closed"  # clients are refused
    DONE = "done"  # the new cluster is established, or the node was never restored


def decide_fence(is_fenced: bool, has_asked_all: bool, is_accepted: bool, is_alone_in_place: bool) -> State:
    """Decide on the state of a restored node.

    `is_fenced` means that the node was found at a member's address in a working cluster. `is_alone_in_place` means that
    the node is at an old member's address, and is still the only member of its new cluster. `is_accepted` means that
    the registry, or else the operator, has accepted the new cluster.
    """
    if is_fenced:
        return State.CLOSED
    if not has_asked_all:
        return State.CHECKING
    # If the node is alone in place, the registry's acceptance proves nothing. The registry may be new, and the other
    # old members may just be slower to boot after a power cut.
    return State.DONE if is_accepted and not is_alone_in_place else State.OPEN


class Fence:
    """Guards a restored node. `is_registered()` says whether the registry accepts the node, and `disconnect()` closes
    the connections of the node's network clients."""

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        settings: NodeSettings,
        system: OperatingSystem,
        is_registered: Callable[[], bool],
        disconnect: Callable[[], None],
    ) -> None:
        self.is_active = False  # whether requests must pass `admits`; not a property, for speed
        self._state = State.DONE
        self._identity = identity
        self._raft = raft
        self._settings = settings
        self._loop = system.loop
        self._disk = system.disk
        self._is_registered = is_registered
        self._disconnect = disconnect
        self._path = identity.data.path / "restored.json"
        self._registry = format_address(*settings.registry) if settings.registry else ""
        self._has_consent = settings.accept_outdated and not settings.registry
        self._origin = Origin(None)
        self._is_origin_lost = False  # the node may have been fenced at any address
        self._replies: dict[str, Reply] = {}  # by address: the latest reply, or {} after a failure
        self._ready: dict[str, bool] = {}  # by address: whether a majority confirmed that node's leader
        self._asking: set[str] = set()
        self._aliases: set[str] = set()  # the addresses at which this node has reached itself
        self._waiting: list[Callable[[], None]] = []  # the requests that wait for the first replies
        self._log_once = LogOnce()

    def start(self) -> None:
        """If this node was restored, start asking the old members. Call this while the log still lists them."""
        cluster = self._identity.cluster_id
        former = self._identity.data.identity.former
        config = self._raft.config
        origin = self._load()
        if former and config.cluster != cluster and (origin is None or origin.cluster != cluster):
            self._save(Origin(cluster, former, [one.address for one in config.members if config.cluster == former]))
        elif origin is not None:
            self._origin = origin
        elif former or self._disk.exists(self._path):  # the file is damaged or gone, so assume the worst
            self._origin = Origin(cluster, former)
            self._is_origin_lost = True
            log.warning("%s is damaged or missing, so this node assumes that its old cluster still works.", self._path)
        can_ask = self._registry or self._is_origin_lost or not self._own.issuperset(self._origin.members)
        if can_ask and cluster and self._origin.cluster == cluster:
            self.is_active = True
            if self._has_consent:
                self._lift()
            self._decide(has_asked_all=False)
            self._tick()

    def _load(self) -> Origin | None:
        """The content of restored.json, or None if it is missing or damaged."""
        try:
            fields = json.loads(read_file(self._disk, self._path))
            fields.pop("beside_s", None)  # 5.9.0 wrote this
            origin = Origin(**fields)
            for address in (*origin.members, *origin.fenced):
                parse_address(address)
            return origin if type(origin.cluster) is str else None
        except FileNotFoundError, AttributeError, TypeError, ValueError, DdbError:
            return None
        except OSError as error:
            raise StartupError(f"Could not read {self._path}: {error.strerror}.") from error

    def on_accepted(self, request: Reply) -> None:
        """Handle the registry's acceptance of the registration `request`. If the request said that this node is fenced,
        lift the fence, and ask the old members again."""
        if request["holds"]["fenced"]:
            self._lift()
            self._decide(has_asked_all=False)

    def _lift(self) -> None:
        self._save(replace(self._origin, fenced=[]))
        self._is_origin_lost = False
        self._replies.clear()

    def admits(self, request: Reply, responder: Responder, retry: Callable[[Reply, Responder], None]) -> bool:
        """Whether to handle `request` now. A postponed request goes to `retry`; a refused one raises ShuttingDown."""
        match request.get("id"):
            case [self._identity.id, str(address)] if address in self._asking:
                self._aliases.add(address)
                raise ShuttingDown(REFUSAL)
        if responder.connection.is_local:
            return True
        if self._state is State.CLOSED:
            raise ShuttingDown(REFUSAL)
        if self._state is not State.CHECKING or request["op"] in ("peer", "ping"):
            return True
        responder.connection.await_reply(responder)

        def resume() -> None:
            if responder.out is None:  # the client is still there
                attempt(partial(retry, request, responder), responder)

        self._waiting.append(resume)
        return False

    def warnings(self) -> Iterator[str]:
        """Say why this node refuses clients, and what to do."""
        if self._state is State.CLOSED:
            yield advice.fenced(
                self._settings, self._identity.name, self._identity.has_certificate, bool(self._taken())
            )

    # --- the evidence -----------------------------------------------------------------------------------------------

    @property
    def verdict(self) -> bool | None:
        """Whether this node refuses network clients. None while it waits for the first replies."""
        return None if self._state is State.CHECKING else self._state is State.CLOSED

    @property
    def _own(self) -> set[str]:
        return {self._identity.address, *self._aliases}

    def _listed(self) -> set[str]:
        """The addresses that the registry lists, if the registry serves a cluster other than this node's."""
        reply = self._replies.get(self._registry, {})
        return set() if reply.get("cluster") == self._origin.cluster else _addresses(reply.get("nodes"))

    def _working(self) -> list[Reply]:
        """The statuses of the nodes that have a leader, in the former cluster or in the registry's cluster."""
        clusters = self._origin.former, self._replies.get(self._registry, {}).get("cluster")
        ready = [status for address, status in self._replies.items() if self._ready[address]]
        return [one for one in ready if one.get("cluster") in set(clusters) - {None, self._origin.cluster}]

    def _members(self) -> set[str]:
        """The addresses at which clients may expect a member of a working cluster."""
        found: set[str] = set()
        for status in self._working():
            found |= _addresses(status.get("members"))
            found.update(self._origin.members if status["cluster"] == self._origin.former else ())
        return found

    def _taken(self) -> set[str]:
        return self._own & self._members()

    # --- asking -----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        if not self.is_active:
            return
        self._ask({self._registry, *self._origin.members, *self._origin.fenced, *self._replies} - {""})
        self._loop.call_later(ASK_EVERY_S, self._tick)

    def _ask(self, addresses: set[str]) -> None:
        certificate = self._identity.certificate
        encrypt = partial(dial, context=certificate.client) if certificate else None
        for address in sorted(addresses - self._asking):
            self._asking.add(address)
            # The id lets this node recognize its own request, whatever name the member's address uses for this host.
            ops = ["nodes"] if address == self._registry else ["status", "ready"]
            requests = [{"op": op, "id": [self._identity.id, address]} for op in ops]
            inquire(self._loop, address, encrypt, requests, partial(self._on_replies, address))

    def _on_replies(self, address: str, reason: str, reply: Reply, ready: Reply | None = None) -> None:
        if address not in self._origin.members or not any(one in reason for one in OTHER_SECURITY):
            self._learn(address, reply, bool(ready))
            return

        # This node is not secured in the same way as the old member, which refuses `status`, but answers `ready`.
        def on_ready(_: str, ready: Reply) -> None:
            self._learn(address, {"cluster": self._origin.former}, bool(ready))

        encrypt = None if NO_TLS in reason else partial(dial, context=unverified())
        inquire(self._loop, address, encrypt, [{"op": "ready"}], on_ready)

    def _learn(self, address: str, reply: Reply, is_ready: bool) -> None:
        self._asking.remove(address)
        if not self.is_active:
            return
        self._replies[address] = reply
        self._ready[address] = is_ready
        self._ask((self._listed() | self._members()).difference(self._replies))
        if taken := self._taken().difference(self._origin.fenced):
            self._save(replace(self._origin, fenced=[*self._origin.fenced, *sorted(taken)]))
        has_asked_all = self._state is State.OPEN or self._asking.issubset(self._replies)
        self._decide(has_asked_all)
        if has_asked_all:
            for warning in self._log_once.new(*self.warnings()):
                log.error("%s", warning)

    def _decide(self, has_asked_all: bool) -> None:
        """Enter the state that the evidence calls for."""
        origin = self._origin
        before = self._state
        is_in_place = len(origin.members) > 1 and not self._own.isdisjoint(origin.members)
        is_accepted = self._has_consent or self._is_registered()
        self._state = state = decide_fence(
            self._is_origin_lost or not self._own.isdisjoint(origin.fenced),
            has_asked_all,
            # DONE deletes restored.json. While identity.json names the former cluster, a restart would take the missing
            # file for damage.
            is_accepted and not self._identity.data.identity.former and self._asking.issubset(self._replies),
            is_in_place and len(self._raft.config.members) == 1 and not self._has_consent,
        )
        if state is State.CLOSED and before is State.OPEN:
            self._disconnect()
        elif state is State.DONE:
            if self._working():
                log.warning(
                    "This node's data came from a cluster that is still working. They are now separate databases."
                )
            self.is_active = False
            with contextlib.suppress(OSError):
                self._disk.remove(self._path)
        if state is not State.CHECKING:
            waiting, self._waiting = self._waiting, []
            for resume in waiting:
                resume()

    def _save(self, origin: Origin) -> None:
        self._origin = origin
        try:
            replace_durably(self._disk, self._path, strict_json.encode(asdict(origin)))
        except OSError as error:
            log.warning("Could not write %s: %s.", self._path, error.strerror)


def _addresses(nodes: Any) -> set[str]:
    """The addresses in a reply's list of `nodes`. A malformed list has none."""
    try:
        return {format_address(*parse_address(node["address"])) for node in nodes}
    except DdbError, LookupError, TypeError:
        return set()
