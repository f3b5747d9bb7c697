"""The faults of a simulation: what goes wrong, when, and for how long.

The schedule is drawn from the seed before the run begins, so it can be printed, shortened and replayed. The node that a
fault hits is chosen only when it strikes, because that depends on who leads. Faults that destroy data never hit more
members at a time than the cluster survives. All other faults may hit all members at once.

Each seed draws which kinds of faults it uses. Runs with a few kinds find more than runs with all of them, because
faults mask one another (Groce et al., "Swarm Testing", ISSTA 2012).
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from ddb.storage.log_record import lines
from ddb.tools.sim.cluster import Cluster
from ddb.tools.sim.overload import REQUESTS

Undo = Callable[[], None] | None
Links = list[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that strikes at the simulated time `at`. If it can be undone, it ends `for_s` later. `where` chooses the
    hosts that it hits, and `how` its variant. Both are random numbers in [0, 1)."""

    at: float
    kind: str
    for_s: float
    where: float
    how: float

    def __str__(self) -> str:
        return f"{self.kind} at {self.at:.3f} s for {self.for_s:.3f} s"


def draw_faults(rng: random.Random, until: float, kinds: tuple[str, ...] | None) -> list[Fault]:
    """Draw the faults of one run, sorted by time, up to the simulated time `until`. They are of the given `kinds`, or
    else of a random subset of `KINDS`."""
    chosen = list(KINDS) if kinds is None else [kind for kind in ALL_KINDS if kind in kinds]
    if kinds is None:
        share = rng.choice([0.15, 0.3, 0.6, 1.0])
        chosen = [kind for kind in chosen if rng.random() < share]
    faults: list[Fault] = []
    if not chosen:
        return faults
    pause_s = rng.choice([0.3, 1.0, 3.0])
    at = 1.0 + rng.expovariate(1 / pause_s)
    while at < until:
        for_s = rng.choice([0.05, 0.5, 2.0, 6.0, 12.0]) * (0.5 + rng.random())
        faults.append(Fault(at, rng.choice(chosen), for_s, rng.random(), rng.random()))
        at += rng.expovariate(1 / pause_s)
    return faults


def strike(fault: Fault, cluster: Cluster) -> Undo:
    """Let `fault` happen. Returns a function that ends it, if it can be undone."""
    return ALL_KINDS[fault.kind](fault, cluster)


# --- the network


def _block(cluster: Cluster, links: Links) -> Undo:
    cluster.network.block(links)
    return lambda: cluster.network.unblock(links)


def _between(left: list[str], right: list[str]) -> Links:
    return [link for a in left for b in right for link in ((a, b), (b, a))]


def _isolate(fault: Fault, cluster: Cluster) -> Undo:
    """One node is cut off from all others."""
    victim, *others = cluster.nodes_from(fault.where)
    return _block(cluster, _between([victim], others))


def _one_way(fault: Fault, cluster: Cluster) -> Undo:
    """Block one direction only: a node can't send, or can't receive. That affects its links to all nodes, or to just
    one."""
    victim, *others = cluster.nodes_from(fault.where)
    variant = int(fault.how * 4)
    links = [(victim, other) for other in (others[:1] if variant % 2 else others)]
    return _block(cluster, links if variant < 2 else [(dst, src) for src, dst in links])


def _split(fault: Fault, cluster: Cluster) -> Undo:
    """The nodes are split into two groups that can't reach each other."""
    order = cluster.nodes_from(fault.where)
    size = max(1, int(fault.how * (len(order) + 1) / 2))
    return _block(cluster, _between(order[:size], order[size:]))


def _bridge(fault: Fault, cluster: Cluster) -> Undo:
    """Two halves can't reach each other, and one node can reach both."""
    order = cluster.nodes_from(fault.where)
    half = (len(order) - 1) // 2
    return _block(cluster, _between(order[1 : half + 1], order[half + 1 :]))


def _slow_links(fault: Fault, cluster: Cluster) -> Undo:
    """All links of one node are slow."""
    victim, *others = cluster.nodes_from(fault.where)
    return _slow(cluster, _between([victim], others), 0.01 + fault.how * 0.5)


def _slow(cluster: Cluster, links: Links, delay_s: float) -> Undo:
    cluster.network.slow.update(dict.fromkeys(links, delay_s))

    def undo() -> None:
        for link in links:
            cluster.network.slow.pop(link, None)

    return undo


def _reset(fault: Fault, cluster: Cluster) -> None:
    """The connections between two nodes break, or those of all clients with one node."""
    first, second, *_ = cluster.nodes_from(fault.where)
    if fault.how < 0.3:
        for name in [client.name for client in cluster.clients] + [watcher.name for watcher in cluster.watchers]:
            cluster.network.reset(name, first)
    else:
        cluster.network.reset(first, second)
        if fault.how < 0.6:
            cluster.network.reset(second, first)


def _lose(fault: Fault, cluster: Cluster) -> Undo:
    """Raft messages get lost."""
    return _set_chance(cluster, "loss", 0.02 + 0.3 * fault.how)


def _repeat(fault: Fault, cluster: Cluster) -> Undo:
    """Raft messages arrive twice."""
    return _set_chance(cluster, "repeat", 0.05 + 0.5 * fault.how)


def _reorder(fault: Fault, cluster: Cluster) -> Undo:
    """Raft messages overtake each other."""
    return _set_chance(cluster, "reorder", 0.05 + 0.5 * fault.how)


def _set_chance(cluster: Cluster, name: str, chance: float) -> Undo:
    setattr(cluster.network.chances, name, chance)
    return lambda: setattr(cluster.network.chances, name, 0.0)


# --- processes


def _kill(fault: Fault, cluster: Cluster) -> None:
    """Kill a node as `kill -9` does, and restart it later."""
    cluster.kill(cluster.victim(fault.where), power=False, restart_s=fault.for_s)


def _power(fault: Fault, cluster: Cluster) -> None:
    """One machine loses its power."""
    cluster.kill(cluster.victim(fault.where), power=True, restart_s=fault.for_s)


def _blackout(fault: Fault, cluster: Cluster) -> None:
    """All machines lose their power, at once or each at its next fdatasync, and come back one by one."""
    for number, name in enumerate(cluster.nodes_from(fault.where)):
        restart_s = min(fault.for_s, 2.0) * (1 + number * fault.how)
        if fault.how < 0.1 and cluster.node(name) is not None:
            cluster.hosts[name].crash_in, cluster.hosts[name].crash_only = 0, "fdatasync"
            cluster.restart_s[name] = restart_s
        else:
            cluster.kill(name, power=True, restart_s=restart_s)


def _crash_point(fault: Fault, cluster: Cluster) -> None:
    """Crash a node just before one of its next disk writes or network sends, and restart it later."""
    host = cluster.hosts[cluster.victim(fault.where)]
    host.crash_in = int(fault.how * 40)
    host.crash_only = (None, "send", "fdatasync", "pwrite", None)[int(fault.how * 1000) % 5]
    cluster.restart_s[host.name] = fault.for_s


def _pause(fault: Fault, cluster: Cluster) -> Undo:
    """Freeze a node as SIGSTOP does, and let it continue when the fault ends."""
    host = cluster.hosts[cluster.victim(fault.where)]
    if host.program is None:
        return None
    host.pause()
    return host.resume


def _restart(fault: Fault, cluster: Cluster) -> None:
    """Shut a node down gracefully as SIGTERM does, and restart it later."""
    cluster.terminate(cluster.victim(fault.where), restart_s=fault.for_s)


def _clock_jump(fault: Fault, cluster: Cluster) -> None:
    """One host's time of day jumps by up to 5 hours either way. If it jumps forward, so does the monotonic clock, by up
    to 2 s."""
    host = cluster.hosts[cluster.victim(fault.where)]
    host.wall_ahead_ms += int((fault.how - 0.5) * 10 * 3_600_000)
    jump_s = max(0.0, (fault.how - 0.5) * 4)
    host.ahead_s += jump_s
    host.jumped_s += jump_s


# --- disks


def _slow_disk(fault: Fault, cluster: Cluster) -> Undo:
    """Each fsync of one disk takes up to about half a second, instead of about a millisecond."""
    host = cluster.hosts[cluster.victim(fault.where)]
    before = host.fsync_s
    host.fsync_s = 0.02 + fault.how * 0.5
    return lambda: setattr(host, "fsync_s", before)


def _stalled_disk(fault: Fault, cluster: Cluster) -> Undo:
    """On one host, every fsync of the log hangs until the fault ends."""
    host = cluster.hosts[cluster.victim(fault.where)]
    host.is_stalled = True
    return lambda: setattr(host, "is_stalled", False)


def _full_disk(fault: Fault, cluster: Cluster) -> Undo:
    """One disk is full, or has less than 3,000 bytes left."""
    disk = cluster.hosts[cluster.victim(fault.where)].disk
    disk.room_bytes = int(fault.how * 3000) if fault.how > 0.3 else 0
    return lambda: setattr(disk, "room_bytes", None)


def _failing_fsync(fault: Fault, cluster: Cluster) -> Undo:
    """One of a node's next ten fdatasyncs fails. That loses data, so it happens only if the cluster can survive the
    loss."""
    host = cluster.hosts[cluster.victim(fault.where)]
    if not cluster.may_lose_data(host.name):
        return None
    host.disk.fail("fdatasync", errno.EIO, nth=1 + int(fault.how * 10), times=1)
    cluster.restart_s[host.name] = fault.for_s
    return host.disk.faults.clear


def _flip(fault: Fault, cluster: Cluster) -> None:
    """A bit flips in the log or in the snapshot while the machine is off."""
    name = cluster.victim(fault.where)
    disk = cluster.hosts[name].disk
    if not cluster.may_lose_data(name):
        return
    cluster.kill(name, power=True, restart_s=fault.for_s)
    files = sorted(path for path in disk.names if path.suffix in (".log", ".db") and disk.content(path))
    if files:
        cluster.corrupted.add(name)
        path = files[int(fault.how * len(files))]
        last_group = max((line.group for line in lines(disk.content(path))), default=None)
        # Spare the records of the last fdatasync. A node would mistake damage there for a torn write, and cut them off.
        disk.flip(path, cluster.rng, below=last_group)
        cluster.count(f"bit flipped in {'the log' if path.suffix == '.log' else 'the snapshot'}")


def _wipe(fault: Fault, cluster: Cluster) -> None:
    """A machine comes back with an empty disk."""
    name = cluster.victim(fault.where)
    if cluster.registry_knows and cluster.may_lose_data(name):
        cluster.kill(name, power=True, restart_s=fault.for_s)
        cluster.wipe(name)


def _restore(fault: Fault, cluster: Cluster) -> None:
    """Somebody copies the disk of a machine that is off, or restores such a copy from earlier, which takes the node
    back to an old state."""
    name = cluster.victim(fault.where)
    node = cluster.node(name)
    restores = cluster.may_restore(name)
    if node is None or (restores and not cluster.may_lose_data(name)):
        return
    cluster.kill(name, power=True, restart_s=fault.for_s)
    if restores:
        cluster.restore_disk(name)
    else:
        cluster.copy_disk(name, node.engine.replica.raft.config.voters)


# --- operations


def _registry_down(fault: Fault, cluster: Cluster) -> None:
    """The registry crashes, either at once or just before one of its next disk writes or network sends."""
    registry = cluster.hosts["registry"]
    if fault.how > 0.7 and registry.program is not None:
        registry.crash_in = int((fault.how - 0.7) * 40)
        cluster.restart_s["registry"] = fault.for_s
    else:
        cluster.kill("registry", power=fault.how < 0.5, restart_s=fault.for_s)


def _registry_wiped(fault: Fault, cluster: Cluster) -> None:
    """The registry loses its data. This happens only while all nodes are running, so that it can relearn the cluster
    from them."""
    if cluster.all_belong:
        cluster.kill("registry", power=True, restart_s=fault.for_s)
        cluster.hosts["registry"].disk.wipe()
        cluster.count("registry wiped")


def _join(fault: Fault, cluster: Cluster) -> None:
    """A new node starts and joins the cluster."""
    cluster.join()


def _temporary_node(fault: Fault, cluster: Cluster) -> None:
    """Somebody starts a node by mistake, and ends it again."""
    cluster.join_for(fault.for_s)


def _remove(fault: Fault, cluster: Cluster) -> None:
    """An operator removes a member. If a member has lost its data, the operator removes that member."""
    node = cluster.node(cluster.victim(fault.where))
    ids = [id for id, _ in cluster.damaged.values()] or ([node.identity.id] if node is not None else [])
    if ids:
        cluster.ask({"op": "member_remove", "name": ids[0]})


def _transfer(fault: Fault, cluster: Cluster) -> None:
    """An operator transfers the leadership."""
    to = {} if fault.how < 0.3 else {"to": cluster.nodes_from(fault.where)[-1]}
    cluster.ask({"op": "transfer", **to})


def _checkpoint(fault: Fault, cluster: Cluster) -> None:
    """An operator asks a node for a checkpoint."""
    cluster.ask({"op": "snapshot"}, at=cluster.victim(fault.where))


def _overload(fault: Fault, cluster: Cluster) -> Undo:
    """Many clients send large reads or writes to one node, unless they are doing so already."""
    if cluster.flood is not None and not cluster.flood.is_over:
        return None
    request = list(REQUESTS.values())[int(fault.how * len(REQUESTS))]
    return cluster.overload(request, cluster.victim(fault.where)).stop


_FUNCTIONS: Final[tuple[Callable[[Fault, Cluster], Undo], ...]] = (
    _isolate,
    _one_way,
    _split,
    _bridge,
    _slow_links,
    _reset,
    _lose,
    _repeat,
    _reorder,
    _kill,
    _power,
    _blackout,
    _crash_point,
    _pause,
    _restart,
    _clock_jump,
    _slow_disk,
    _stalled_disk,
    _full_disk,
    _failing_fsync,
    _flip,
    _wipe,
    _restore,
    _registry_down,
    _registry_wiped,
    _join,
    _temporary_node,
    _remove,
    _transfer,
    _checkpoint,
)
KINDS: Final = {function.__name__[1:].replace("_", "-"): function for function in _FUNCTIONS}
"""The kinds of faults that a seed draws from, by the name that `--faults` takes."""
ALL_KINDS: Final = {**KINDS, "overload": _overload}
"""All kinds of faults: `KINDS`, and one that occurs only if `--faults` names it."""
