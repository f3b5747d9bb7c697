"""A node: one member of a cluster, as a process. `python -m ddb.node`.

This file is the life of a node, from top to bottom:

1. Start: lock the data directory, read the log and the snapshot, listen for clients and members.
2. Find the others: register at the registry, and connect to every member that is known.
3. Join: a node without a cluster waits for a leader to add it, or founds one (bootstrap.py).
4. Serve: answer clients (service/). The leader also keeps the list of members as it should be (membership.py).
5. Leave: on SIGTERM or SIGINT, hand over the leadership, give up the vote if the others need that, answer all requests,
   and exit with 0.

One thread, the loop's, owns all state; others write to the disk, and post what they have done. Each turn of the loop
ends in `Replica.flush`, so all requests of a turn share one batch, one fsync and one message to each follower.
"""

from __future__ import annotations

import gc
import logging
import socket
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

import ddb.unix_only  # noqa: F401
from ddb import web, wire
from ddb.bootstrap import Founder
from ddb.cluster import upgrades
from ddb.cluster.admission import PATIENCE_S, REMOVED, Admission
from ddb.cluster.repair import member_after_repair, set_data_aside
from ddb.config import NodeSettings, end_on_signals, node_settings
from ddb.engine.engine import Engine
from ddb.errors import (
    BadRequest,
    CorruptLog,
    CorruptStore,
    DdbError,
    Fatal,
    Forbidden,
    InvariantError,
    NoLeader,
    Overloaded,
    Removed,
    StartupError,
    Superseded,
    Timeout,
)
from ddb.membership import Standing, Timeouts, next_change
from ddb.messages import Call, CallReply, Configuration, Contact, Leaving, Message, Newcomer
from ddb.net.addresses import ALL_ADDRESSES, addresses_at
from ddb.net.connection import Encrypt
from ddb.net.discovery import Discovery
from ddb.net.peers import Peers
from ddb.net.server import SOCKET, Access, Limits, raise_descriptor_limit
from ddb.operating_system import OperatingSystem
from ddb.raft import LOST
from ddb.replication import Sending
from ddb.security.joining import CERTIFICATE, REGISTRY, check_certificate, is_exposed, own_certificate, unsecured
from ddb.security.tls import NO_TLS, machine_of
from ddb.service import status as node_status
from ddb.service.administration import best_successor
from ddb.service.handlers import NodeService
from ddb.storage.data_directory import DataDirectory
from ddb.storage.migration import migrate
from ddb.tracing import standard_error

log = logging.getLogger("ddb.node")

MEMBERSHIP_EVERY_S: Final = 0.1
NEWCOMER_S: Final = 1.0  # another member repeats every MEMBERSHIP_EVERY_S that a newcomer is there
CAUGHT_UP_ENTRIES: Final = 1000  # a learner this close to the leader's log is promoted
REMOVED_END_S: Final = 1.0  # a removed node first answers the client that asked for the removal
APPLY_S: Final = 5.0  # at most, a leader that leaves waits until another member has applied the log
STAY_S: Final = 2.0  # at most, until the others can do without this node
STOP_TOGETHER_S: Final = 0.2  # voters that leave keep their votes if the leader is told to stop within this time, too
DRAIN_S: Final = 2.0
LINGER_S: Final = 0.2
NOT_SECURED: Final = (
    "Other machines reach {}, so this node must be secured. Its registry shows a join code when it starts, and "
    "`ddb invite` makes another one there:"
)


class Node:
    """One node, from `Node(settings)` over `run()` to `close()`, which may be called twice."""

    def __init__(self, settings: NodeSettings, system: OperatingSystem | None = None) -> None:
        self.settings = settings
        self.system = system or OperatingSystem()
        self.loop = self.system.loop
        self.now = self.loop.now
        self.started_at = self.now()
        self._closing: list[Callable[[], object]] = [self.loop.close]
        beat_s = settings.timing.heartbeat_s
        self.timeouts = Timeouts(max(0.5, 3 * beat_s), max(2.0, 5 * beat_s), settings.replace_after_s)
        self._contacts: dict[str, Contact] = {}  # the registry's
        self._newcomers: dict[str, Contact] = {}  # that other members told this leader of
        self._connected_at: dict[str, float] = {}
        self._registry_cluster: str | None = None
        self._known_config: Configuration | None = None
        self._removed: object = None
        self._shown_state: object = None
        self._next_membership_at = 0.0
        self._departure: Iterator[None] | None = None  # what is left to do before this node ends
        self._leaving: dict[str, float] = {}  # members that said they would stop, and when; until they return
        self._may_go = False
        self.discovery: Discovery | None = None
        try:
            self._start(settings)
        except BaseException:
            self.close()
            raise

    def __repr__(self) -> str:
        return repr(self.engine.replica)

    # --- start --------------------------------------------------------------------------------------------------

    def _start(self, settings: NodeSettings) -> None:
        system = self.system
        self.data = DataDirectory(
            settings.data_dir, disk=system.disk, new_id=system.new_id, ballast_bytes=settings.ballast_bytes
        )  # fmt: skip
        self._closing.append(self.data.close)
        self.id = self.data.identity.id
        self.losses = {folder: why for folder, why in self.data.reasons_set_aside().items() if why.startswith(LOST)}
        names = () if settings.advertise is None else (wire.parse_address(settings.advertise)[0],)
        self.certificate = None
        self.certificate_warnings: list[str] = []
        if settings.join or system.disk.exists(self.data.path / CERTIFICATE):
            addresses = addresses_at(settings.host, settings.port)  # if that fails, the join code remains unused
            told = names[0] if names else socket.gethostname() if settings.host in ALL_ADDRESSES else settings.host
            hosts = [told, settings.host, *settings.allow_hosts]
            self.certificate = own_certificate(
                self.data.path, settings.registry, settings.join, self.id, hosts, addresses
            )
            self.certificate_warnings = check_certificate(self.data.path, told, settings.allow_hosts)
        self.service = NodeService(self)
        limits = Limits(frame_bytes_max=settings.frame_bytes_max, host_names=names, allow_hosts=settings.allow_hosts)
        encrypt = self.certificate.accept if self.certificate else None
        access = Access(self.data.path / SOCKET, encrypt, lambda: self.is_closed, self.service.knows)
        self.server = system.listen(self.service, settings.host, settings.port, limits, access)
        self._closing.append(self.server.close)
        port = self.server.address[1]
        self.name = settings.name or f"{socket.gethostname().partition('.')[0][:40]}-{port}-{self.id[:4]}"
        self.address = settings.advertise or _advertised(settings.host, port)
        log.info("listening on %s", wire.format_address(settings.host, port))
        self.engine = Engine(self.name, self.data, settings, system, self._send, self._hand_over)
        self._closing.append(self.engine.close)
        self._logged_at_start = self.engine.replica.raft.log.last_index
        self._closing.append(self.server.close)  # before the workers, which may need long: clients should go elsewhere
        self.peers = Peers(self.loop, self, self.id, None if settings.host in ALL_ADDRESSES else self.server.address[0])
        self._closing.append(self.peers.close)
        self.admission = Admission(self)
        for id, (_, address) in self.data.identity.seen.items():
            self.peers.heard_of(Contact(id, id, address))
        self.loop.every(settings.timing.tick_s, self._tick)
        self.loop.on_turn.append(self._flush)
        if settings.registry is not None:
            encrypt = partial(self.certificate.dial, machine=REGISTRY) if self.certificate else None
            self.discovery = Discovery(
                self.loop, settings.registry, self._introduce, self._on_nodes, self._end_replaced, encrypt
            )
            self._closing.append(self.discovery.close)
        self._founder = Founder(self, self.discovery)
        self._on_config(self.engine.replica.raft.config)
        for warning in node_status.warnings(self):
            log.warning("%s", warning)

    # --- find the others ----------------------------------------------------------------------------------------

    def _introduce(self) -> dict[str, Any]:
        said: dict[str, Any] = {"id": self.id, "name": self.name, "address": self.address, "cluster": self.cluster}
        former = (self.data.identity.founding or {}).get("former")  # the cluster whose data this one goes on with
        said |= {"former": former} if former is not None else {}
        if self.is_secured and self.removed:
            said["removed"] = self.removed
        return {**said, "secured": True} if self.is_closed and self.cluster else said

    def _on_nodes(self, contacts: dict[str, Contact], cluster: str | None) -> None:
        """The registry has listed its nodes."""
        self._contacts = contacts
        self._registry_cluster = cluster
        for contact in contacts.values():
            self.peers.heard_of(contact)
        self._keep_peers()

    @property
    def asks_registry(self) -> bool:
        """Whether this node has just started, and waits for the registry to say who was removed."""
        return self.is_secured and self.discovery is not None and not self.discovery.was_asked

    def _keep_peers(self) -> None:
        """Hold connections to the members, and to the nodes that are or have members which this node should meet."""
        if self.asks_registry:
            return
        raft = self.engine.replica.raft
        wanted = {m.id for m in raft.config.members} | self.peers.introduced().keys() | self._newcomers.keys()
        if self._registry_cluster is not None and (
            raft.config.member(self.id) is None or not raft.hears_leader(self.now())
        ):
            # The leader takes in a node that introduces itself. A node may need that though it has a cluster already:
            # the leader that was about to add it has died, or all the members that it knew were replaced while it was
            # away.
            wanted |= self._contacts.keys()
        if not raft.config.members:  # this node has set its old data aside, and these can take it in again
            wanted |= self.data.identity.seen.keys()
        self.peers.keep(wanted - self.admission.too_old().keys())

    @property
    def may_have_company(self) -> bool:
        """Whether there may be other members: known ones, or some that the registry lists or has yet to list."""
        if self.discovery is None:
            return bool(self.data.identity.seen)
        return self._contacts.keys() != {self.id}

    # --- talk to them (net/peers.py calls these) ----------------------------------------------------------------

    @property
    def is_secured(self) -> bool:
        """Whether this node has a certificate of its cluster's authority."""
        return self.certificate is not None

    @property
    def is_closed(self) -> bool:
        """Whether this node refuses plain connections. While a running cluster is being secured, it takes both."""
        config = self.engine.replica.raft.config
        return self.is_secured and (config.secured or not config.members)

    def encryption(self, peer: str, failure: str) -> Encrypt | None:
        """How to connect to `peer`, or None for a plain connection. `failure` is why the last one ended."""
        if self.certificate is None or (NO_TLS in failure and not self.is_closed):  # that one has no certificate yet
            return None
        return partial(self.certificate.dial, machine=machine_of(peer))

    def introduction(self, to: str) -> dict[str, Any]:
        """The first frame for the node `to`."""
        said = {"op": "peer", "to": to, "version": 1, "levels": upgrades.LEVELS, "certified": self.is_secured}
        return {**said, **self._introduce(), **self.admission.introduction(to)}

    def received(self, message: Message) -> None:
        if isinstance(message, Call):
            self.service.on_call(message)
        elif isinstance(message, CallReply):
            self.service.on_call_reply(message)
        elif isinstance(message, Newcomer):
            wire.parse_address(message.address)  # raises what is wrong with it
            seen = Contact(message.id, message.name, message.address, self.now())
            self._newcomers[seen.id] = seen
            self.peers.heard_of(seen)
            self._keep_peers()
        elif isinstance(message, Leaving):
            self._may_go |= message.may_go and self.is_leaving  # or this node's life before the last start is meant
            if not message.may_go:
                self._leaving.setdefault(message.src, self.now())
        else:
            self.engine.replica.step(message, self.now())

    def connected(self, peer: str) -> None:
        self._connected_at[peer] = self.now()
        self.engine.replica.connected(peer)

    def disconnected(self, peer: str) -> None:
        """A connection with `peer` has closed, in either direction. Its process may be dead."""
        self._connected_at.pop(peer, None)
        self.engine.disconnected(peer)
        self.service.disconnected(peer)
        self._keep_peers()

    def greeted(self, peer: str) -> None:
        """`peer` has introduced itself. It may not be a member."""
        self._leaving.pop(peer, None)
        self.admission.note()
        self._keep_peers()

    def vanished(self, peer: str) -> None:
        """The connection from `peer` has broken, and nobody closed it. Its machine may be gone for some time."""
        self.admission.vanished(peer)

    def refused(self, peer: str, address: str, reply: dict[str, Any]) -> None:
        """`peer`, or another node at its `address`, refuses our connection."""
        log.warning("%r: %s at %s refused our connection: %s", self, peer, address, reply.get("message"))
        self.admission.refused(peer, reply)
        self.end_if_removed()

    def end_if_removed(self) -> None:
        """End if the others say that this node was removed. A single one may lie. But all voters that this node knows
        may have been replaced, and then it has had no leader for long."""
        agree = {id for id, said in self.peers.refusals().items() if said.get("error") == Forbidden.code}
        if agree:
            others = set(self.engine.replica.raft.config.voters) - {self.id}
            is_lost = self.engine.replica.leaderless_s(self.now()) >= PATIENCE_S
            if not others or is_lost or 2 * len(others & agree) > len(others):
                self._end_removed()

    def _send(self, message: Message) -> None:
        self.peers.send(message)

    # --- join ---------------------------------------------------------------------------------------------------

    @property
    def cluster(self) -> str | None:
        """The id of the cluster, once there is one."""
        return self.data.identity.cluster

    def adopt(self, cluster: str) -> None:
        """Become part of `cluster`, durably. Only for a node without one."""
        log.info("%r: joins cluster %s", self, cluster)
        self.data.change(cluster=cluster)

    def step_aside(self) -> None:
        """Take no part any more, neither for clients nor for members."""
        self.service.leave()
        self.peers.fall_silent()

    # --- serve --------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Serve until `leave`, or until something fatal comes out."""
        self.loop.run()
        log.info("%r: left", self)

    def _flush(self) -> None:
        """The end of each turn of the loop."""
        self.engine.replica.flush(self.now())
        if self.service.flushed():
            self.engine.replica.flush(self.now())
        if self.engine.replica.has_more:
            self.loop.post(lambda: None)  # turn again at once
        self.service.watching.turn()

    def _tick(self) -> None:
        now = self.now()
        if not self.admission.tick(now):
            self.engine.expire_requests(now)
            if self.is_leaving:
                self.loop.stop()
            return
        raft = self.engine.replica.raft
        for peer in self.peers.sending():
            raft.receiving(peer, now)
        self.engine.tick(now)
        self.service.tick(now)
        if raft.config is not self._known_config:
            self._on_config(raft.config)
        self._expel(raft.config_at(raft.commit))
        self._founder.tick(now)
        if now >= self._next_membership_at:
            self._next_membership_at = now + MEMBERSHIP_EVERY_S
            self._newcomers = {id: s for id, s in self._newcomers.items() if now - s.at_s < NEWCOMER_S}
            if self.is_leaving:
                self._tell_others_of_leaving()
            elif self.engine.replica.is_leader:
                self._tend_members(now)
            else:
                self._tell_leader_of_newcomers()
                self.end_if_removed()
        self.engine.check_disk(now)
        state = (raft.role, raft.term, raft.leader)
        if state != self._shown_state:
            self._shown_state = state
            leader = self.engine.replica.leader
            log.info("%r%s", self, f", led by {leader.name}" if leader and leader.id != self.id else "")
        if self._departure is not None:
            next(self._departure, None)

    # --- the list of members ------------------------------------------------------------------------------------

    def standings(self) -> dict[str, Standing]:
        """What the leader knows of the others."""
        raft, now = self.engine.replica.raft, self.now()
        full, stalled = self.engine.replica.full_members, self.engine.replica.stalled_members
        return {
            id: Standing(
                silent_s=now - p.heard_at,
                caught_up=(
                    p.sending is Sending.REPLICATE
                    and raft.log.last_index - p.match <= CAUGHT_UP_ENTRIES
                    and now - p.saved_at < self.timeouts.unsure_after_s
                    and id not in (*full, *stalled)
                ),
                connected=p.has_answered and self.engine.replica.reaches(id),
                present_s=now - self._connected_at.get(id, now),
                leaving=now - self._leaving.get(id, now) >= STOP_TOGETHER_S,
                stalled=id in stalled,
            )
            for id, p in raft.progress.items()
        }

    def _tend_members(self, now: float) -> None:
        """As the leader, bring the configuration one step closer to what it should be."""
        raft = self.engine.replica.raft
        if not raft.has_committed_in_term or raft.config_index > raft.commit or raft.transfer_to is not None:
            return
        if self.engine.replica.stalled:  # each change counts on the leader's disk
            return
        present = {**self._newcomers, **self.peers.introduced()}
        present = {
            id: seen for id, seen in present.items() if self.engine.replica.reaches(id) and not self.is_removed(id)
        }
        present[self.id] = Contact(self.id, self.name, self.address)
        standings = self.standings()
        change = next_change(raft.config, self.id, present, standings, self.timeouts)
        if change is None:
            self._let_go(id for id, standing in standings.items() if standing.leaving)
        else:
            try:
                raft.change(change, self.system.wall_ms())
            except (NoLeader, Overloaded, BadRequest) as error:
                log.warning("%r: the members can't be changed now: %s", self, error)

    def _hand_over(self) -> bool:
        """Have a member lead whose disk takes writes. Returns whether there is one."""
        successor = best_successor(self, but=self.engine.replica.full_members)
        if successor is not None:
            self.engine.replica.raft.transfer(successor.id, self.now())
        return successor is not None

    def _tell_leader_of_newcomers(self) -> None:
        """The leader may not be able to reach the registry, and a newcomer may not know who leads."""
        raft = self.engine.replica.raft
        if raft.leader is not None:
            for id, seen in self.peers.introduced().items():
                if raft.config.member(id) is None:
                    self.peers.send(Newcomer(self.id, raft.leader, id, seen.name, seen.address))

    def _on_config(self, config: Configuration) -> None:
        """The log has a new configuration. Raises BadRequest if this version is too old for it."""
        upgrades.check(self.name, upgrades.LEVELS, config)
        before, self._known_config = self._known_config, config
        self.admission.note()
        for member in config.members:
            self.peers.heard_of(Contact(member.id, member.name, member.address))
        if before is not None and config.secured > before.secured and self.is_secured:
            self.server.end_plain()
        for member in before.members if before else ():
            if config.member(member.id) is None and member.id not in config.removed:
                # A stopped process does not end its connection, but it has to introduce itself again.
                why = "The cluster goes on without this node, which was silent for long. It may join again."
                self.peers.refuse(member.id, Timeout(why))
        self._keep_peers()
        self.server.pages = web.origins(member.address for member in config.members)
        if not config.members:
            return
        self.engine.use_election(config.election)
        voters = sorted(m.name for m in config.members if m.voter)
        learners = sorted(m.name for m in config.members if not m.voter)
        log.info("%r: voters %s%s", self, ", ".join(voters), f"; learners {', '.join(learners)}" if learners else "")

    def _expel(self, committed: Configuration) -> None:
        """Tell the members that were removed. The leader that removed them speaks to them no more, and may be gone."""
        if committed.removed is not self._removed:
            self._removed = committed.removed
            if self.id in committed.removed:
                self.loop.call_later(REMOVED_END_S, self._end_removed)
            for id in self.peers.introduced():
                if self.is_removed(id):
                    self.peers.refuse(id, Forbidden(REMOVED))

    @property
    def removed(self) -> tuple[str, ...]:
        """The nodes and machines that people have removed.

        A node that has just started does not know how far its log is committed, so all of it counts. A removed machine
        that still has its certificate could otherwise pose as the leader.
        """
        raft = self.engine.replica.raft
        is_new = self.is_secured and raft.commit < self._logged_at_start
        return (raft.config if is_new else raft.config_at(raft.commit)).removed

    def is_removed(self, id: str) -> bool:
        """Whether the node `id`, or its machine, was removed."""
        return not {id, machine_of(id)}.isdisjoint(self.removed)

    def _end_removed(self) -> None:
        raise Removed(
            "This node was removed from its cluster. To let it join again as a new member, remove "
            f"{self.data.path}."
        )  # fmt: skip

    def _end_replaced(self, why: str) -> None:
        """End if the registry says at the start that the cluster of this node is over. Two clusters would both take
        writes. A node that was taken by the registry goes on: somebody may only have tried a backup."""
        raise Removed(
            f"{why} To let this node join that one, start it with an empty data directory. Its old data stay in "
            f"{self.data.path}."
        )  # fmt: skip

    # --- leave --------------------------------------------------------------------------------------------------

    @property
    def is_leaving(self) -> bool:
        """Whether this node has begun to leave."""
        return self._departure is not None

    def leave(self) -> None:
        """Begin to leave. `run` returns when that is done."""
        if self.is_leaving:
            return
        log.info("%r: leaving", self)
        self.server.stop_accepting()
        if self.discovery is not None:
            self.discovery.close()
        self._departure = self._depart(self.now())
        self._tell_others_of_leaving()
        next(self._departure)

    def _depart(self, began_at: float) -> Iterator[None]:
        """Each tick takes one step of this."""
        while self.now() < began_at + APPLY_S and self._lacks_successor():
            yield
        began_at = self.now()
        while self.now() < began_at + STAY_S and self._is_needed(self.now() - began_at):
            yield
        self.service.leave()
        deadline = self.now() + DRAIN_S
        while not self.engine.replica.idle and self.now() < deadline:
            yield
        deadline = self.now() + LINGER_S  # so that the others notice
        while self.now() < deadline:
            yield
        self.loop.stop()

    def _lacks_successor(self) -> bool:
        """Whether this node leads, and the others still apply what they missed. They could answer nobody yet."""
        successor = best_successor(self, but=self._leaving)
        return successor is not None and not self.engine.replica.raft.progress[successor.id].has_applied

    def _is_needed(self, since_s: float) -> bool:
        """Whether this node, which began to leave `since_s` ago, should stay a moment: until another one leads, and
        that one has taken its vote if need be."""
        raft = self.engine.replica.raft
        others = set(self._reached_members()).intersection(raft.config.voters)
        if self._may_go or not others or self.id not in raft.config.voters:
            return False
        if self.engine.replica.is_leader and raft.transfer_to is None:
            if others <= self._leaving.keys():  # the whole cluster stops, and keeps its voters
                self._let_go(others)
                return False
            # Only a member that answers now is sure to be there. One that has applied the log may do so a bit later.
            successor = best_successor(self, since_s, but=self._leaving)
            if successor is not None and (raft.progress[successor.id].has_applied or since_s > STAY_S / 2):
                raft.transfer(successor.id, self.now())
        return True

    def _tell_others_of_leaving(self) -> None:
        """Tell all members, because any of them may be the next leader."""
        for id in self._reached_members():
            self.peers.send(Leaving(self.id, id, may_go=False))

    def _let_go(self, ids: Iterable[str]) -> None:
        """Tell the members `ids` that the others can do without them, or won't be there."""
        for id in ids:
            if self.engine.replica.reaches(id):
                self.peers.send(Leaving(self.id, id, may_go=True))

    def _reached_members(self) -> list[str]:
        return [
            m.id
            for m in self.engine.replica.raft.config.members
            if m.id != self.id and self.engine.replica.reaches(m.id)
        ]

    def close(self) -> None:
        """End everything, the newest first. Saves under way are finished first. May be called twice."""
        while self._closing:
            self._closing.pop()()


def _advertised(host: str, port: int) -> str:
    """The address that others are told if there is no --advertise. One that stands for all addresses is of no use to
    them."""
    if host in ALL_ADDRESSES:
        host = socket.gethostname()
        log.warning("listening on all addresses; the others are told %s (--advertise says otherwise)", host)
    return wire.format_address(host, port)


def main(arguments: list[str] | None = None) -> int:
    """Run a node until it is told to end. Returns the exit code, which `--help` explains."""
    settings = node_settings(arguments)
    standard_error.never_wait()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", stream=sys.stderr)
    sys.set_int_max_str_digits(wire.DIGITS_MAX)
    raise_descriptor_limit()
    node: Node | None = None
    asked_to_leave = False

    def leave(*_: object) -> None:
        nonlocal asked_to_leave
        asked_to_leave = True  # for a start that takes long
        if node is not None:
            node.loop.post(node.leave)

    end_on_signals(leave)
    try:
        is_secured = settings.join or (settings.data_dir / CERTIFICATE).exists()
        if not is_secured and not settings.insecure and is_exposed(settings.host):
            raise unsecured("node", arguments, NOT_SECURED.format(settings.host), "--join CODE")
        if settings.registry and is_exposed(settings.registry[0]) and not is_exposed(settings.host):
            log.warning("nodes on other hosts can't reach this one at %s; --host gives it an address", settings.host)
        migrate(settings.data_dir)
        while True:
            try:
                node = Node(settings)
                if asked_to_leave:
                    node.loop.post(node.leave)
                node.service.health.begin()
                gc.unfreeze()  # a node before this one may have set its data aside
                gc.collect()
                gc.freeze()  # what the start has made stays until the end
                node.run()
                return 0
            except Superseded as error:
                why, is_damaged = str(error), False
            except (CorruptLog, CorruptStore) as error:
                if not settings.repair:
                    raise
                why, is_damaged = error.message, True
            system = OperatingSystem()
            if node is not None:
                node.close()
                system, settings = node.system, replace(settings, port=node.server.address[1])
            id = member_after_repair(settings.data_dir, settings.registry, why, system) if is_damaged else None
            set_data_aside(settings.data_dir, why, system, id)
            del system  # its loop refers to the old node, which has all its data in memory
            settings = replace(settings, accept_outdated=False, repair=False)
    except StartupError as error:
        log.error("%s", error.message)
    except Removed as error:
        log.error("%s", error)
        return 3
    except (Fatal, InvariantError, DdbError) as error:
        log.critical("%s", error)
    except OSError as error:
        log.critical("The node ends rather than go on without what failed under it: %s", error)
    finally:
        if node is not None:
            node.close()
    return 1


if __name__ == "__main__":
    sys.exit(main())
