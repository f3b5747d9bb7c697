"""A node: one member of a cluster, as a process. `python -m ddb.node`.

A node has three parts. This file builds and connects them, and none of them knows the node.

- The *engine* (engine/) owns this member's data: log, store and replica.
- The *cluster* (cluster/) decides who belongs: it finds the others, joins them, and leaves. It knows no keys.
- The *service* (service/) answers clients, with the help of the other two.

The thread of the event loop owns all state, so nothing needs a lock. Other threads write to the disk, and post their
results to the loop. In each *turn*, the loop handles all sockets and timers that are ready, and then calls
`Node._flush`. So all requests of a turn share one batch, one fsync and one message to each follower (diss. §10.2.2).
"""

from __future__ import annotations

import gc
import logging
import math
import sys
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import ddb.process.unix_only  # noqa: F401
from ddb import strict_json, web
from ddb.cluster import advice
from ddb.cluster.advertising import Advertising
from ddb.cluster.cluster import Application, Cluster
from ddb.cluster.data_reuse import Unused, check_reuse
from ddb.cluster.identity import NodeIdentity, default_name
from ddb.cluster.readiness import Readiness
from ddb.cluster.repair import member_after_repair, set_data_aside
from ddb.config import NodeSettings, end_on_signals, node_settings
from ddb.engine.engine import Engine
from ddb.engine.migration import migrate
from ddb.engine.missing_files import MissingFiles
from ddb.errors import CorruptLog, CorruptStore, DdbError, Fatal, InvariantError, Removed, StartupError, Superseded
from ddb.net.access import Access
from ddb.net.addresses import ALL_ADDRESSES, addresses_at
from ddb.net.limits import Limits, raise_descriptor_limit
from ddb.net.server import SOCKET, Server
from ddb.net.ticker import Ticker
from ddb.process import logs, own_code, parent, systemd
from ddb.process.commands import own_command
from ddb.process.operating_system import OperatingSystem
from ddb.process.process_list import hide_join_code
from ddb.protocol.host_port import format_address, parse_address
from ddb.protocol.messages import Call, CallReply, Configuration, Message
from ddb.protocol.phrases import LISTENING_ON
from ddb.service.handlers import NodeService
from ddb.storage.data_directory import RESTORING, DataDirectory
from ddb.util.terminal import AWAITED, DETAIL, plainly

log = logging.getLogger("ddb.node")


class Node:
    """One node. `Node(settings)` opens its files and its port, `run()` serves, and `close()` releases everything."""

    def __init__(self, settings: NodeSettings, system: OperatingSystem | None = None) -> None:
        self.system = system or OperatingSystem()
        self.loop = self.system.loop
        self._logged_role: object = None
        with ExitStack() as opened:
            opened.callback(self.loop.close)
            self.identity, self.server, self.engine = self._open(settings, opened)
            # Parts close in reverse order. The port closes before the engine, which may take long, so that clients turn
            # to another node at once.
            opened.callback(self.server.close)
            self.cluster = self._build_cluster(settings, opened)
            self.service = NodeService(
                self.identity, self.engine, self.cluster, self.server, self.system, self._first_call_id
            )
            self._start(settings)
            self._opened = opened.pop_all()

    def __repr__(self) -> str:
        return repr(self.engine.replica)

    # --- build the parts ----------------------------------------------------------------------------------------

    def _open(self, settings: NodeSettings, opened: ExitStack) -> tuple[NodeIdentity, Server, Engine]:
        """Open the data directory, the port and the engine. Clients that connect wait until `_start`."""
        system = self.system
        started_at = self.loop.now()
        data = DataDirectory(settings.data_dir, system.disk, system.new_id, settings.ballast_bytes)
        opened.callback(data.close)
        if data.identity.founding == RESTORING:
            raise StartupError(
                f"A restore into {data.path} did not finish. Run `ddb restore` again, or remove that directory to "
                "start without data."
            )
        advertising = Advertising(settings, data, system)
        if advertising.needs_certificate and not data.identity.born:
            # A failed join must leave no log behind, and a wrong --host or --port must not use up the code.
            advertising.certificate(addresses_at(settings.host, settings.port))
        server = _listen(settings, system)
        opened.callback(server.close)
        _, port = server.address
        name = settings.name or default_name(data.identity.id, port)
        self._first_call_id = system.rng.getrandbits(48)
        engine = Engine(name, data, settings, system, self._send, self._transfer_leadership)
        opened.callback(engine.close)
        raft = engine.replica.raft
        check_reuse(settings, data, raft, advertising, server.addresses)
        identity = advertising.identity(name, server.addresses, port, raft.config, started_at)
        if settings.insecure and raft.config.members and identity.is_secured(raft.config):
            log.warning("--insecure has no effect because %s belongs to a secured cluster.", data.path)
        listening = f"{LISTENING_ON} {format_address(settings.host, port)}"
        log.info("%s", listening, extra=AWAITED | plainly(f"{name} is {listening}"))
        return identity, server, engine

    def _build_cluster(self, settings: NodeSettings, opened: ExitStack) -> Cluster:
        replica = self.engine.replica
        store = self.engine.store
        application = Application(
            deliver=self._deliver,
            connected=replica.connected,
            disconnected=self._disconnected,
            configured=self._configured,
            stop_serving=self._stop_serving,
            disconnect_clients=self.server.end_network_clients,
            can_answer=self._can_answer,
            key_count=lambda: store.key_count,
            is_idle=lambda: replica.idle,
            ensure_administrator=self.engine.ensure_administrator,
            propose_config=self.engine.propose_config,
        )
        bind_host = None if settings.host in ALL_ADDRESSES else self.server.address[0]
        cluster = Cluster(self.identity, replica.state, settings, self.system, bind_host, application)
        opened.callback(cluster.close)
        return cluster

    def _start(self, settings: NodeSettings) -> None:
        identity, raft = self.identity, self.engine.replica.raft
        certificate = identity.certificate
        authentication = self.service.authentication
        access = Access(
            encrypt=certificate.accept if certificate else None,
            requires_tls=authentication.requires_tls,
            refusal=lambda: advice.half_secured(identity, raft.config),
            is_known=authentication.knows,
        )
        self.server.serve(self.service, access)
        self._has_secured_data = raft.config.secured
        timing = settings.timing
        self._ticker = Ticker(
            self.loop, timing.tick_s, timing.heartbeat_s, self._tick, self._is_idle, self.engine.rest_s
        )
        self.loop.on_turn.append(self._flush)
        self.cluster.start()
        for warning in self.service.status.warnings():
            log.warning("%s", warning)

    def report_readiness(self, expect: int) -> None:
        """Tell the program or person that started this node when it is ready (cluster/readiness.py)."""
        state = self.engine.replica.state
        Readiness(self.identity, state, self.cluster, expect, self._can_answer, self.loop, self.server.address)

    def describe(self) -> str:
        """This node's role, or what it waits for, as `systemctl status` shows it."""
        if wait := self.cluster.waiting.reason():
            return f"{wait.what}. {wait.remedy}"
        state = self.engine.replica.state
        role: str = state.raft.role_shown.value
        return f"{role}, led by {state.leader.name}" if state.leader and not state.is_leader else role

    def _can_answer(self) -> bool:
        """Whether this node can serve clients: it has caught up with a leader at least once, and if the cluster is
        new and secured, its first administrator exists."""
        replica = self.engine.replica
        config = replica.raft.config
        lacks_administrator = self.identity.is_secured(config) and not (replica.machine.users.by_id or config.ancestors)
        return math.isfinite(replica.reads.lag_s(self.loop.now())) and not lacks_administrator

    # --- from the engine to the cluster -------------------------------------------------------------------------

    def _send(self, message: Message) -> None:
        self.cluster.peers.send(message)

    def _transfer_leadership(self) -> bool:
        return self.cluster.autopilot.transfer_leadership()

    # --- from the cluster to the engine and the service ---------------------------------------------------------

    def _deliver(self, message: Any) -> None:
        if type(message) is Call:
            self._ticker.wake()
            self.service.on_call(message)
        elif type(message) is CallReply:
            self.service.on_call_reply(message)
        else:
            self.engine.replica.step(message, self.loop.now())

    def _disconnected(self, peer: str) -> None:
        self.engine.disconnected(peer)
        self.service.disconnected(peer)

    def _configured(self, config: Configuration) -> None:
        """Adapt the server and the engine to a new configuration of the cluster."""
        self.server.pages = web.origins(member.address for member in config.members)
        if config.members:
            self.engine.use_election(config.election)

    def _stop_serving(self) -> None:
        self.service.leave()

    # --- run ----------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the event loop, until the shutdown that `leave` begins is complete, or until a fatal error is raised."""
        self.loop.run()
        self.engine.has_stopped_in_order = True
        log.info("%r: stopped", self, extra=plainly(f"{self.identity.name} has stopped."))

    def _flush(self) -> None:
        """Send messages, save new entries, apply committed ones, and answer clients. This runs at the end of each
        iteration of the event loop, so all requests of that iteration share the work."""
        replica = self.engine.replica
        if replica.raft.config.secured != self._has_secured_data:
            self._notice_security(replica.raft.config)
        has_more = replica.flush(self.loop.now())
        # Some requests waited for earlier ones on their connection, which the flush may have answered.
        if self.service.order.resume():
            has_more = replica.flush(self.loop.now())
        if has_more:
            self.loop.post(lambda: None)  # makes the event loop run again at once, instead of sleeping
        self.service.watchers.turn()
        if self._ticker.is_resting:
            self._ticker.turn()

    def _notice_security(self, config: Configuration) -> None:
        """Disconnect anonymous clients if the cluster has become secured, before they can read any more."""
        self._has_secured_data = config.secured
        if config.secured and self.identity.requires_tls(config):
            self.server.end_anonymous()
            if not self.identity.has_certificate:  # such a node checks no request, so pending replies must not be sent
                self.server.end_network_clients()

    def _is_idle(self) -> bool:
        """Whether the tick may rest. It may not while nodes join or leave, or while watchers need progress events."""
        cluster = self.cluster
        if not self.engine.check_idle() or self.is_leaving or cluster.autopilot.leaving:
            return False
        others = len(self.engine.replica.raft.config.members) - 1
        return cluster.peers.introduced_count == others and not self.service.watchers.count

    def _tick(self) -> None:
        """Let each part do its work that depends on time, such as heartbeats and timeouts."""
        now = self.loop.now()
        self.engine.missing_files.tick(now)
        if self.engine.missing_files.found:
            self.leave()  # closing the engine writes them again
        if not self.is_leaving:
            self.cluster.waiting.tick(now)
        # Beyond the paper: a node that may be running on an old copy of its data must not campaign or lead. Say A and B
        # committed a write that C lacks, and B is then restored from a backup. B and C would be a majority without that
        # write (cluster/incarnations.py).
        if not self.cluster.may_take_part(now):
            self.engine.expire_requests(now)
            if self.is_leaving:
                self.loop.stop()
            return
        # A long message can hold up the heartbeats behind it. Its arriving parts show that the sender is alive.
        for peer in self.cluster.peers.sending():
            self.engine.replica.raft.receiving(peer, now)
        self.engine.tick(now)
        self.service.tick(now)
        self.cluster.tick(now)
        self.engine.check_disk(now)
        self._log_role()
        self.service.event_monitor.tick(now, self.is_leaving, self.cluster.autopilot.leaving)
        self.cluster.departure.tick()

    def _log_role(self) -> None:
        state = self.engine.replica.state
        role = (state.raft.role, state.raft.term, state.raft.leader)
        if role != self._logged_role:
            self._logged_role = role
            leader = state.leader
            led_by = f", led by {leader.name}" if leader and leader.id != self.identity.id else ""
            log.info("%r%s", self, led_by, extra=DETAIL)

    # --- end ----------------------------------------------------------------------------------------------------

    @property
    def is_leaving(self) -> bool:
        """Whether this node has begun to leave."""
        return self.cluster.departure.has_begun

    def leave(self) -> None:
        """Begin a graceful shutdown (cluster/departure.py). `run` returns when that is done."""
        if not self.is_leaving:
            self.engine.missing_files.stop_begins()
            log.info("%r: shutting down", self, extra=plainly(f"{self.identity.name} is shutting down."))
            self.server.stop_accepting()
            self.cluster.leave()

    def close(self) -> None:
        """Close all parts, the last one opened first. Saves that are under way are finished. May be called twice."""
        self._opened.close()


def _listen(settings: NodeSettings, system: OperatingSystem) -> Server:
    advertised = () if settings.advertise is None else (parse_address(settings.advertise)[0],)
    limits = Limits(frame_bytes_max=settings.frame_bytes_max, host_names=advertised, allow_hosts=settings.allow_hosts)
    return system.listen(settings.host, settings.port, limits, settings.data_dir / SOCKET)


# --- the process --------------------------------------------------------------------------------------------------


def main(arguments: list[str] | None = None) -> int:
    """Run a node until it is told to end. Returns the exit code, which `--help` explains."""
    settings = node_settings(arguments)
    process = _Process(settings)
    process.set_up()
    try:
        advice.check_options(settings)
        migrate(settings.data_dir)
        return process.run()
    except (DdbError, Fatal, InvariantError, OSError) as error:
        _log_failure(error, process.settings, arguments)
        return 3 if isinstance(error, Removed) else 1
    finally:
        process.close_node()


class _Process:
    """Runs one node at a time. A new node follows in the same process if the data had to be set aside, or if deleted
    files had to be rewritten. `settings` are those of the latest start."""

    def __init__(self, settings: NodeSettings) -> None:
        self.settings = settings
        self._node: Node | None = None  # the latest node that started
        self._missing: MissingFiles | None = None  # the files that the previous node rewrote, and holds open
        self._must_leave = False
        self._notifier = systemd.Notifier()

    def set_up(self) -> None:
        """Set up logging, limits and signals."""
        logs.begin(self.settings.log_level, "%(asctime)s %(levelname)s %(message)s", self._name_of)
        if isinstance(self.settings.join, str):
            hide_join_code(self.settings.join)
        sys.set_int_max_str_digits(strict_json.DIGITS_MAX)
        raise_descriptor_limit()
        end_on_signals(self._on_signal)
        parent.follow()
        own_code.keep()
        self._notifier.report("loading data and certificate", is_ready=False)

    def run(self) -> int:
        """Start nodes until one shuts down for good. Returns the exit code."""
        while True:
            try:
                exit_code = self._serve(self._start_node())
                if exit_code is not None:
                    return exit_code
            except Superseded as error:
                self._set_aside_to_rejoin(error)
            except (CorruptLog, CorruptStore) as error:
                if not self.settings.repair:
                    raise
                self._set_aside_to_rejoin(error)
            except StartupError as error:
                # A joining node on all addresses keeps trying until its network, such as a VPN, comes up. Each attempt
                # already waits 10 s for the registry (security/joining.py).
                if self._must_leave or self.settings.host not in ALL_ADDRESSES or not error.fields.get("no_network"):
                    raise
            gc.unfreeze()  # lets the garbage collector free the old node

    def close_node(self) -> None:
        if self._node is not None:
            self._node.close()

    def _start_node(self) -> Node:
        if self._missing is None:
            node = Node(self.settings)
        else:
            node = self._missing.restart(lambda disk: Node(self.settings, OperatingSystem(disk)))
            node.engine.accident = self._missing.description
        self._node, self._missing = node, None
        node.engine.missing_files.may_wait = lambda: not self._must_leave
        if self._must_leave:
            node.loop.post(node.leave)
        # Simulated nodes skip these two, which only serve the dashboard and `ddb doctor`.
        node.service.health.begin()
        node.service.event_monitor.begin()
        node.report_readiness(self.settings.expect)
        self._notifier.follow(node.loop, node.describe)
        return node

    def _serve(self, node: Node) -> int | None:
        """Run `node` until it stops, and close it. Returns the exit code, or None if another node must start."""
        gc.collect()
        gc.freeze()  # objects created so far live as long as the node, so the collector may skip them
        node.run()
        missing = node.engine.missing_files
        missing.will_restart = not self._must_leave
        node.close()
        if missing.has_failed:
            return 1
        if self._must_leave or not missing.found:
            return 0
        self._missing = missing
        self._prepare_restart()
        return None

    def _set_aside_to_rejoin(self, error: Exception) -> None:
        """Move outdated, unused or damaged data aside, so that the next node starts empty."""
        self.close_node()
        system = OperatingSystem() if self._node is None else self._node.system
        data_dir = self.settings.data_dir
        why = error.message if isinstance(error, DdbError) else str(error)
        is_damaged = not isinstance(error, Superseded)
        id = member_after_repair(data_dir, self.settings.registry, why, system) if is_damaged else None
        set_data_aside(data_dir, why, system, id, leaves_cluster=isinstance(error, Unused))
        self._missing = None
        self._prepare_restart()

    def _prepare_restart(self) -> None:
        """Give the next node the same port, and drop the options that apply only to the first start."""
        port = self.settings.port if self._node is None else self._node.server.address[1]
        self.settings = replace(self.settings, port=port, accept_outdated=False, repair=False)

    def _on_signal(self, *_: object) -> None:
        self._must_leave = True  # the signal may arrive before the node exists, because a start can take long
        if self._node is not None:
            self._node.loop.post(self._node.leave)

    def _name_of(self, id: str) -> str:
        member = self._node.engine.replica.raft.config.member(id) if self._node else None
        return member.name if member else id


def _log_failure(error: Exception, settings: NodeSettings, arguments: list[str] | None) -> None:
    """Say why the process exits, and what to do about it."""
    match error:
        case CorruptLog() | CorruptStore():
            command = f" Run this as the same user: {own_command('node', arguments, '--repair')}"
            log.error("%s%s", error.message, command if "--repair" in error.message else "")
        case StartupError():
            log.error("%s%s", error.message, advice.for_error(settings, error))
        case Removed():
            log.error("%s", error)
        case DdbError() | Fatal() | InvariantError():
            log.critical("%s", error)
        case _:
            log.critical("The node is exiting because of an operating system error: %s", error)


if __name__ == "__main__":
    sys.exit(main())
