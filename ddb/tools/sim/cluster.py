"""A simulated cluster: a registry, nodes and clients on simulated hosts, and an operator who restarts what has ended.

The programs are the production ones, assembled as their own `main` does it. The simulated operator does only what the
documentation tells a real one to do: restart a node, with an empty data directory if it was removed from the cluster.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from ddb.client.transport.servers import ClusterView
from ddb.cluster.data_reuse import Unused
from ddb.cluster.repair import set_data_aside
from ddb.cluster.voters import VOTERS_MIN, failures_survived
from ddb.config import Bounds, CheckpointPolicy, NodeSettings, Timing
from ddb.discovery.founder_grant import GrantFile
from ddb.errors import CorruptLog, CorruptStore, DdbError, Removed, Superseded
from ddb.net.limits import Limits
from ddb.node import Node
from ddb.protocol.messages import Role
from ddb.raft_losses import WritesLost
from ddb.registry import Registry
from ddb.storage.data_directory import CorruptIdentity, lacks
from ddb.tools.sim.clients import Caller, Client
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.disk import Crash, SimDisk
from ddb.tools.sim.host import PORT, Host, SimOperatingSystem
from ddb.tools.sim.invariants import History, Invariants, Violation
from ddb.tools.sim.lease_clients import LeaseClient, SessionClient
from ddb.tools.sim.lease_invariants import LeaseInvariants
from ddb.tools.sim.network import Network
from ddb.tools.sim.overload import Flood, charge_for_rows
from ddb.tools.sim.trace import RareEvents, Trace
from ddb.tools.sim.watchers import Changes, Watcher
from ddb.tools.verify import hostile_values
from ddb.tools.verify.history import Operation
from ddb.tracing.observer import observe

NODES_MAX: Final = 7
JOINING_MAX: Final = 2  # how many nodes the fault `join` may add during a run
# The longest interval between a node's ticks. It must stay below lease_expiry.LATE_S, or the leader would think that it
# had been paused.
TICK_S_MAX: Final = 0.2
# The interval between the registry's ticks. Production uses 0.1 s, which would only slow the simulation down.
REGISTRY_TICK_S: Final = 0.3
RESTART_S: Final = 1.0  # how soon the operator starts a program again, unless a fault says otherwise
LEADER_SHARE: Final = 0.6  # this fraction of the single-node faults is aimed at the leader
NO_FALSE_ALARM: Final = "no node says that writes are lost while all disks keep their promises (raft_losses.py)"
UNDAMAGED: Final = "a node never refuses an undamaged disk (docs/architecture.md)"


@dataclass(frozen=True, slots=True)
class Plan:
    """The setup of a run: the settings of the programs, and the numbers of clients."""

    nodes: int
    election: str
    clients: int
    keys: int
    pace_s: float
    expect: int
    timing: Timing
    bounds: Bounds
    policy: CheckpointPolicy
    segment_bytes_max: int
    replace_after_s: float
    skew: bool  # whether the nodes' clocks run up to 3 % fast or slow
    sessions: int = 0  # how many of the clients use a session
    lease_clients: int = 0
    session_unused_s: float = 3600.0
    watchers: int = 0
    registry_ttl_s: float = 3.0


def draw_plan(rng: random.Random, nodes: int, election: str) -> Plan:
    """Draw the settings of a run at random.

    Batches and log segments are often tiny and checkpoints frequent, because that finds more bugs than the defaults.
    Ticks, heartbeats and clients are slower than by default: bugs come from faults, so simulating more healthy traffic
    would waste time.
    """
    small = rng.random() < 0.7
    calm = rng.choice([1.0, 1.0, 2.0])
    return Plan(
        nodes=nodes,
        election=election,
        clients=rng.choice([2, 3, 4]),
        keys=rng.choice([1, 3, 6]),
        pace_s=rng.choice([0.6, 1.2, 2.4]),
        expect=nodes if rng.random() < 0.5 else 1,
        timing=Timing(
            tick_s=min(rng.choice([0.05, 0.1, 0.1, 0.15, 0.15]) * calm, TICK_S_MAX),
            heartbeat_s=rng.choice([0.2, 0.3, 0.3]) * calm,
            election_timeout_s=0.75 * calm,
        ),
        bounds=replace(
            Bounds(),
            append_bytes_max=rng.choice([60, 200, 1 << 20]),
            appends_in_flight_max=rng.choice([1, 2, 4]),
            batches_in_flight_max=rng.choice([1, 2, 4]),
            batch_cost_max=rng.choice([1, 2, 4096]),
            snapshot_chunk_bytes=rng.choice([3000, 256 << 10]),
        ),
        policy=CheckpointPolicy(
            entries=rng.choice([3, 10, 40]) if small else 100_000,
            bytes=rng.choice([100, 64 << 20, 64 << 20, 64 << 20]),
            retain_entries=rng.choice([0, 2, 20]),
        ),
        segment_bytes_max=rng.choice([1 << 10, 8 << 10]) if small else 64 << 10,
        replace_after_s=rng.choice([3.0, 8.0]),
        skew=rng.random() < 0.3,
        sessions=rng.choice([0, 1, 2]),
        lease_clients=rng.choice([0, 0, 1, 2]),
        session_unused_s=rng.choice([1.0, 4.0, 3600.0]),
        watchers=rng.choice([0, 0, 1, 2]),
        registry_ttl_s=rng.choice([3.0, 6.0, 6.0]),
    )


class Loss(NamedTuple):
    """The member `id` lost its data when the cluster had committed up to the index `committed`."""

    id: str
    committed: int


class RegistryProgram:
    """The registry, put together as in its `main`."""

    def __init__(self, system: SimOperatingSystem, ttl_s: float) -> None:
        self.file = GrantFile(Path("/registry"), system.disk)
        self.service = Registry(self.file, ttl_s, system.loop.now)
        self.listener = system.listen("registry", PORT, Limits())
        self.listener.serve(self.service)
        system.loop.every(REGISTRY_TICK_S, self.service.tick)

    def __repr__(self) -> str:
        return repr(self.service)

    def close(self) -> None:
        self.listener.close()
        self.file.close()


class Cluster:
    """All hosts of a run. `count(event)` counts rare events, and `trace(line)` gets the trace, if there is one."""

    def __init__(
        self,
        clock: Clock,
        plan: Plan,
        rng: random.Random,
        count: Callable[[str], None],
        trace: Callable[[str], None] | None,
    ) -> None:
        self.plan = plan
        self.rng = rng
        self.count = count
        self.trace = trace
        self.clock = clock
        self.network = Network(clock, random.Random(rng.getrandbits(64)), count)
        self.hosts: dict[str, Host] = {}
        self.history = History()
        self.lease_invariants = LeaseInvariants(count, lambda: clock.now, self.hosts)
        self.changes = Changes(self.history)
        self.nodes: list[str] = []
        self.clients: list[Client] = []
        self.lease_clients: list[LeaseClient] = []
        self.watchers: list[Watcher] = []
        self.flood: Flood | None = None  # the latest overload
        self.operations: list[Operation] = []
        self.restart_s: dict[str, float] = {}  # host -> the delay before its restart, after its next exit
        self.healed = False
        # Set once a fault has made a disk lose acknowledged entries undetectably. Only then may a node report lost
        # writes.
        self.may_lose_writes = False  # set by a test whose disks lose durable data
        self.corrupted: set[str] = set()  # hosts on whose disk a fault has flipped a bit
        # The hosts that a fault has made lose data. `damaged` removes those that have recovered.
        self._damaged: dict[str, Loss] = {}
        # For each host, an old copy of its disk that a fault may restore, and the voters at the time of that copy.
        self._copies: dict[str, tuple[SimDisk, tuple[str, ...]]] = {}
        # For each host whose disk was replaced by an old copy, the voters at the time of that copy.
        self._old_voters: dict[str, tuple[str, ...]] = {}
        # The hosts whose program is already scheduled to start again.
        self._starting: set[str] = set()
        self._temporary: Host | None = None
        registry = self._host("registry")
        registry.boot = lambda system: RegistryProgram(system, plan.registry_ttl_s)
        registry.start()
        for _ in range(plan.nodes):
            self.join()
        self._operator = self._host("operator")

    def _host(self, name: str) -> Host:
        host = self.hosts[name] = Host(name, self.clock, self.network, random.Random(self.rng.getrandbits(64)))
        host.on_exit = self._exited
        return host

    # --- nodes

    def join(self) -> None:
        """Start another node. Does nothing if NODES_MAX or JOINING_MAX is reached, or if the run is under way and the
        registry does not know the cluster, because the node could then found a second one."""
        most = min(NODES_MAX, self.plan.nodes + JOINING_MAX)
        if len(self.nodes) >= most or (self.clock.now and not self.registry_knows):
            return
        name = f"n{len(self.nodes) + 1}"
        self.nodes.append(name)
        host = self._host(name)
        host.busy = self.rng.choice([0.0, 0.1, 0.5])
        if self.plan.skew:
            host.rate = 0.97 + 0.06 * self.rng.random()
        host.boot = lambda system: self._boot_node(host, system)
        host.start()

    def join_for(self, seconds: float) -> None:
        """Start an extra node, as a user might by mistake, and kill it for good after `seconds`."""
        if self._temporary is not None or not self.has_cluster or not self.registry_knows:
            return
        host = self._temporary = self._host("temporary")
        host.boot = lambda system: self._boot_node(host, system)
        host.start()
        self.clock.after(seconds, None, self._end_temporary)

    def _end_temporary(self) -> None:
        """Kill the temporary node. If the cluster can't afford to lose another voter right now, try again later. Once
        the faults are over, the node is left running."""
        if self.healed or self.node("temporary") is None:
            return
        if self.may_lose_data("temporary"):
            self.hosts["temporary"].die(power=False)
        else:
            self.clock.after(RESTART_S, None, self._end_temporary)

    def _boot_node(self, host: Host, system: SimOperatingSystem) -> Node:
        plan = self.plan
        settings = NodeSettings(
            data_dir=Path("/") / host.name,
            registry=("registry", PORT),
            host=host.name,
            port=PORT,
            name=host.name,
            election=plan.election,
            expect=plan.expect,
            replace_after_s=plan.replace_after_s,
            policy=plan.policy,
            timing=plan.timing,
            bounds=plan.bounds,
            segment_bytes_max=plan.segment_bytes_max,
            session_unused_s=plan.session_unused_s,
            ballast_bytes=8 << 10,
        )
        if host.superseded is not None:
            why, host.superseded = host.superseded, None
            set_data_aside(settings.data_dir, str(why), system, leaves_cluster=isinstance(why, Unused))
            self.count("outdated data set aside")
        node = Node(settings, system)
        invariants, events = Invariants(host.name, node, self.history), RareEvents(node, self.count)
        observers = [invariants, events, self.lease_invariants]
        if self.trace is not None:
            self.trace(f"{host.name} has started: {node!r}")
            observers.append(Trace(host.name, node, self.trace))
        for observer in observers:
            observe(node.engine.replica, node.engine.log_writer, observer)
        self.lease_invariants.watch(node)
        if self.flood is not None:
            charge_for_rows(host, node.engine.store)

        def turn_done(host: Host) -> None:
            for observer in observers:
                observer.turn_done()

        host.on_turn_done = turn_done
        return node

    def node(self, name: str) -> Node | None:
        """The node that is running on the host `name`, or None if it is down."""
        program = self.hosts[name].program
        return program if isinstance(program, Node) else None

    @property
    def running(self) -> list[Node]:
        """The nodes whose process exists, including paused ones."""
        return [host.program for host in self.hosts.values() if isinstance(host.program, Node)]

    @property
    def leader(self) -> str | None:
        """The name of the leader's host, or None if no node leads. If several think that they lead, the highest term
        wins."""
        leading = [node for node in self.running if node.engine.replica.state.is_leader]
        return max(leading, key=lambda node: node.engine.replica.raft.term).identity.name if leading else None

    @property
    def has_cluster(self) -> bool:
        """Whether a running node belongs to a cluster."""
        return any(node.engine.replica.raft.commit for node in self.running)

    @property
    def all_belong(self) -> bool:
        """Whether all nodes run and belong to the cluster."""
        return all(
            (node := self.node(name)) is not None and node.identity.cluster_id is not None for name in self.nodes
        )

    @property
    def registry_knows(self) -> bool:
        """Whether the registry is up and knows the cluster's id.

        A registry whose disk was wiped must first learn of the cluster again. If a new node started before that, it
        would found a second cluster (discovery/founder_grant.py).
        """
        program = self.hosts["registry"].program
        return isinstance(program, RegistryProgram) and program.service.cluster is not None

    # --- what faults need

    def victim(self, where: float) -> str:
        """Choose the node that a fault hits. `where` is a random number in [0, 1), and low numbers choose the
        leader."""
        if where < LEADER_SHARE and (leader := self.leader) in self.nodes:
            return leader
        return self.nodes[int(where * 1000) % len(self.nodes)]

    def nodes_from(self, where: float) -> list[str]:
        """All nodes in an order that the random number `where` determines, with `victim(where)` first."""
        first = self.victim(where)
        others = [name for name in self.nodes if name != first]
        random.Random(int(where * 2**32)).shuffle(others)
        return [first, *others]

    def _may_be_damaged(self, hosts: set[str], votes_given_up: int) -> bool:
        """Whether a majority of voters remains if all `hosts` lose their data, and `votes_given_up` more voters leave.
        This must hold in every configuration that a running node may still use."""
        rafts = [node.engine.replica.raft for node in self.running]
        configs = [config for raft in rafts for index, config in raft._configs if index > raft.commit]
        configs += [raft.config_at(raft.commit) for raft in rafts]
        smallest = min((len(config.voters) for config in configs if config.members), default=0)
        return len(hosts) <= (max(smallest - votes_given_up, min(smallest, VOTERS_MIN)) - 1) // 2

    def may_lose_data(self, name: str) -> bool:
        """Whether the cluster would survive if the disk of `name` lost durable data now. If so, this also records the
        host as damaged, because the caller is about to destroy that data."""
        if any(self.node(n) is None for n in self.nodes if n not in self.damaged):
            return False  # another node is down, so we can't see which configuration its log has
        leaving = sum(node.is_leaving for node in self.running)
        if not self.has_cluster or not self._may_be_damaged({*self.damaged, name}, leaving):
            return False
        node = self.node(name)
        if node is None:
            # The node is down, so allow the fault only if this host already counts as damaged, and no other member has
            # run on it since. A new member there may be a voter while the lost one still is one, too.
            configs = [config for other in self.running for _, config in other.engine.replica.raft._configs]
            ids = {member.id for config in configs for member in config.members if member.name == name}
            # Destroying the data of such a new member would cost the cluster a second voter.
            return name in self._damaged and ids <= {self._damaged[name].id}
        if name in self._damaged and self._damaged[name].id != node.identity.id:
            return False
        self._damaged[name] = Loss(node.identity.id, self.history.committed)
        return True

    @property
    def damaged(self) -> dict[str, Loss]:
        """The hosts that have lost data and not recovered yet. Each maps to the id of the member that lost it, and the
        commit index at that time."""
        self._damaged = {host: was for host, was in self._damaged.items() if not self._has_recovered(host, *was)}
        return self._damaged

    def _has_recovered(self, name: str, id: str, committed: int) -> bool:
        """Whether the member `id` has caught up to the index `committed` again, or has been removed from the
        cluster."""
        node = self.node(name)
        if node is not None and node.identity.id == id:
            return not node.engine.replica.state.corrupt and node.engine.replica.machine.applied >= committed
        leader = self.node(self.leader) if self.leader is not None else None
        if leader is None or not leader.engine.replica.raft.has_committed_in_term:
            return False
        raft = leader.engine.replica.raft
        if any(node.engine.replica.raft.term > raft.term for node in self.running):
            return False  # this leader is outdated, so its configuration may be, too
        return raft.config_at(raft.commit).member(id) is None and raft.config.member(id) is None

    def copy_disk(self, name: str, voters: tuple[str, ...]) -> None:
        """Keep a copy of the disk of the stopped host `name`, for `restore_disk`. `voters` are those that its node last
        knew."""
        self._copies[name] = self.hosts[name].disk.copy(), voters

    def may_restore(self, name: str) -> bool:
        """Whether a fault may replace the disk of `name` by its older copy, without exceeding what ddb promises to
        survive.

        All other running nodes must know that this node has restarted since the copy was made, so that they recognize
        its data as old. And the nodes with old data must not be a majority of the voters that they knew back then, or
        they could form a second cluster.
        """
        node = self.node(name)
        if node is None or name not in self._copies:
            return False
        copy, voters = self._copies[name]
        back = {id for id, _ in self.damaged.values()} | {node.identity.id}
        for then in (voters, *[self._old_voters.get(host, ()) for host in self.damaged]):
            if len(back.intersection(then)) > len(then) // 2:
                return False
        identity = json.loads(copy.content(node.identity.data.path / "identity.json"))
        others = [
            other.identity.data.identity.seen.get(node.identity.id) for other in self.running if other is not node
        ]
        return identity["id"] == node.identity.id and all(
            seen and lacks(identity["starts"], seen[0]) for seen in others
        )

    def restore_disk(self, name: str) -> None:
        """Replace the disk of `name`, which is down, by its older copy."""
        disk, (copy, self._old_voters[name]) = self.hosts[name].disk, self._copies.pop(name)
        self.history.forget(json.loads(copy.content(Path("/") / name / "identity.json"))["id"])
        disk.wipe()
        for path in copy.names:
            disk.put(path, copy.content(path))
        self.count("older copy of a disk restored")

    def wipe(self, name: str) -> None:
        """Erase the disk of `name`, which is down."""
        self.hosts[name].disk.wipe()
        self.corrupted.discard(name)
        self.count("disk wiped")

    def kill(self, name: str, power: bool, restart_s: float) -> None:
        """Kill the program on `name`, and start it again `restart_s` later."""
        host = self.hosts[name]
        if host.program is not None or host.crash_in is not None:
            host.die(power)
        self._start_in(name, restart_s)

    def terminate(self, name: str, restart_s: float) -> None:
        """Ask the node on `name` to stop, as SIGTERM does, and start it again `restart_s` after it has ended."""
        node, host = self.node(name), self.hosts[name]
        damaged = set(self.damaged)
        if damaged and not self._may_be_damaged(damaged, votes_given_up=1):
            return  # this node might give up its vote while a damaged one still counts as a voter, leaving no majority
        if node is not None and not host.paused:
            self.restart_s[name] = restart_s
            host.happens(node.leave, ())

    def heal(self) -> None:
        """End the message faults, planned crashes, disk errors and pauses. The caller undoes the rest, such as blocked
        links. From now on, a program that exits is restarted within RESTART_S."""
        self.healed = True
        self.network.chances.loss = self.network.chances.repeat = self.network.chances.reorder = 0.0
        for host in list(self.hosts.values()):
            host.crash_in = host.crash_only = None
            host.disk.faults.clear()
            host.disk.room_bytes = None
            if host.paused:
                host.resume()

    # --- the operator

    def _exited(self, host: Host, error: BaseException | None) -> None:
        """React as an operator would when the program on `host` has ended: restart it, after wiping its disk if that is
        needed. `error` is None after a graceful shutdown."""
        name = host.name
        why = str(error or "it has left")
        restart_s = self.restart_s.pop(name, RESTART_S)
        if isinstance(error, Crash):
            why = "it crashed"
            host.die(power=host.rng.random() < 0.6)
            self.count("crash between two effects")
        elif isinstance(error, Removed):
            # Wipe the node only if the registry knows the cluster. Otherwise it might found a second cluster. Until
            # then, it restarts with its data and exits with the same error.
            if self.registry_knows:
                self.wipe(name)
                self.count("removed node joined as a new one")
        elif isinstance(error, CorruptLog | CorruptStore | CorruptIdentity):
            if name not in self.corrupted:
                raise Violation(UNDAMAGED, name, why)
            if self.registry_knows:  # otherwise wait, because a node without data might found a second cluster
                self.wipe(name)
                self.count("damaged node joined as a new one")
        elif isinstance(error, WritesLost) and not self.may_lose_writes:
            raise Violation(NO_FALSE_ALARM, name, why)
        elif isinstance(error, Superseded):
            self.corrupted.discard(name)
        elif error is not None:
            self.count("ended by itself: " + why.split("(")[0].split(":")[0].strip())
        if self.trace is not None:
            self.trace(f"{name} has ended: {why}")
        self._start_in(name, min(restart_s, RESTART_S) if self.healed else restart_s)

    def _start_in(self, name: str, delay_s: float) -> None:
        if name not in self._starting and name != "temporary":
            self._starting.add(name)
            self.clock.after(delay_s, None, self._start, name)

    def _start(self, name: str) -> None:
        self._starting.discard(name)
        if self.hosts[name].program is None:
            self.hosts[name].start()

    def ask(
        self,
        request: dict[str, Any],
        at: str | None = None,
        timeout_s: float = 3.0,
        done: Callable[[dict[str, Any] | DdbError], None] = lambda reply: None,
    ) -> None:
        """Send a request of the operator to the cluster, or to the node `at`."""
        addresses = [f"{name}:{PORT}" for name in self.nodes]
        caller = Caller(self._operator, ClusterView(addresses), random.Random(self.rng.getrandbits(64)))
        caller.call(request, f"{at}:{PORT}" if at else None, timeout_s, done)

    # --- clients

    def start_clients(self, rng: random.Random) -> None:
        """Create the plan's clients and watchers, each on a host of its own."""
        addresses = [f"{name}:{PORT}" for name in self.nodes]
        keys = list(hostile_values.KEYS[: self.plan.keys])
        plan, leases = self.plan, self.lease_invariants

        def hosts(prefix: str, count: int) -> list[tuple[Host, random.Random]]:
            return [(self._host(f"{prefix}{n + 1}"), random.Random(rng.getrandbits(64))) for n in range(count)]

        for host, own in hosts("c", max(1, plan.clients - plan.sessions)):
            self.clients.append(Client(host, addresses, keys, own, plan.pace_s, self._record))
        for host, own in hosts("s", plan.sessions):
            self.clients.append(SessionClient(host, addresses, keys, own, plan.pace_s, self._record, leases))
        for host, own in hosts("l", plan.lease_clients):
            self.lease_clients.append(LeaseClient(host, addresses, own, leases))
        for host, own in hosts("w", plan.watchers):
            self.watchers.append(Watcher(host, addresses, own, self.changes, self.count, self.trace))

    def overload(self, request: dict[str, Any], at: str) -> Flood:
        """Let many clients repeat the large `request` at the node `at`."""
        if self.flood is None:
            for node in self.running:
                charge_for_rows(self.hosts[node.identity.name], node.engine.store)
        self.flood = Flood(self._operator, at, request)
        return self.flood

    def _record(self, operation: Operation) -> None:
        self.operations.append(operation)
        if self.trace is not None:
            self.trace(f"{operation}")

    # --- the end

    def why_not_settled(self) -> str | None:
        """Say why the cluster has not fully recovered yet, or return None if it has. It has recovered when all nodes
        run, follow one leader, have the same state, and survive as many failures as their number allows."""
        if self.flood is not None and any(node.engine.replica.writes.queue.count for node in self.running):
            return "the writes of an overload still wait"
        for name in self.nodes:
            if self.node(name) is None:
                return f"{name} is down"
        leader = self.node(self.leader) if self.leader is not None else None
        if leader is None or not leader.engine.replica.raft.has_committed_in_term:
            return "there is no leader"
        if leader.engine.replica.state.full_members:
            return f"the disks of {leader.engine.replica.state.full_members} are full, as far as {leader!r} knows"
        applied, digest = leader.engine.replica.machine.applied, leader.engine.replica.machine.table.digest
        config = leader.engine.replica.raft.config
        survives = failures_survived(
            config, leader.identity.id, leader.cluster.autopilot.health(), leader.cluster.autopilot.timeouts
        )
        count = len(self.nodes) + (self._temporary is not None and self._temporary.program is not None)
        if survives != (count - 1) // 2:
            return f"{count} nodes survive {survives} failures, with the voters {config.voters}"
        ids = {member.id for member in config.members}
        for node in self.running:
            machine, raft = node.engine.replica.machine, node.engine.replica.raft
            if node.identity.id not in ids:
                return f"{node!r} is not among the members {sorted(ids)}"
            if (machine.applied, machine.table.digest) != (applied, digest) or node.engine.replica.state.corrupt:
                return f"{node!r} has not the state of {leader!r}"
            if raft.role is not Role.LEADER and raft.leader != leader.identity.id:
                return f"{node!r} does not follow {leader!r}"
        return None
