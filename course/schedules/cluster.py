"""A cluster of three or five simulated nodes. It executes the actions that it is given and never chooses any itself."""

import json
import operator
import os
from collections import Counter
from functools import partial
from itertools import product
from pathlib import Path

from course.checker.disk import MemoryDisk, files_to_keep
from course.checker.launch import THREAD_HAS_CRASHED
from course.checker.machine import NODE_COUNT
from course.checker.processes import NAMES
from course.checker.raft_peers import heartbeat
from course.checker.story import CLIENT, Message, listed
from course.checker.virtual_machine import VirtualMachine
from course.schedules.actions import Action, Ask, Cut, Mishap, Pause, Repeat, Restart, TimeOut
from course.schedules.clients import Clients
from course.schedules.invariants import Invariants
from course.schedules.messages import Messages
from course.schedules.pauses import Pauses
from course.schedules.trace import Call, Event, Trace
from course.simulation import clocks, files
from course.simulation.connections import network
from course.simulation.scheduler import scheduler
from course.simulation.sockets import HOST

FIRST_PORT = 8050
JUMP_S = 4.0  # longer than any election timeout
PROBE_AFTER_S = 0.0002
RECENT_S = 0.15  # a reply older than this was sent before the pause began


class SimulatedCluster:
    """The nodes, their network, the clients and the invariant checks. Each node has its own directory."""

    def __init__(self, size: int, directory: Path, has_disks: bool, has_changes: bool = False) -> None:
        self.has_changes = has_changes  # if true, only three nodes start as members, and the others join later
        self.names = tuple(f"n{number + 1}" for number in range(size))
        members = NAMES if has_changes else self.names
        os.environ[NODE_COUNT] = str(len(members))
        self.may_pose_as_node = True  # whether probes may impersonate another node
        self.has_jumped = False  # whether any node's clock has been moved forward
        self.trace = Trace()
        self.pauses = Pauses(self.trace, self._probe_soon)
        self.invariants = Invariants(self.names, members, self.trace, self.pauses.was_undisturbed)
        self._ports = {name: FIRST_PORT + number for number, name in enumerate(self.names)}
        self.messages = Messages(self._ports, self.trace, self.invariants.observe)
        self.clients = Clients(self.names, self.messages, self.invariants.entries, self.trace)
        self.machine = VirtualMachine(self._take_output)
        self.machine.before_fsync = self.pauses.before_fsync
        self._directory = directory
        self._disks = {
            name: MemoryDisk(directory / name, directory / f"{name}.synced") for name in self.names if has_disks
        }
        nodes = [{"name": name, "address": f"{HOST}:{port}"} for name, port in self._ports.items()]
        listing = json.dumps({"ok": True, "nodes": nodes}).encode() + b"\n"
        self._registry = f"{HOST}:{network.serve(lambda request: listing)}"
        self.trace.tell("", f"{listed(self.names)} started." + f" Only {listed(members)} were members." * has_changes)
        for name in self.names:
            (directory / name).mkdir()
            self.start(name)

    def is_listening(self, name: str) -> bool:
        """Return whether a node is listening on its port."""
        return self._ports[name] in network.listeners

    def leader(self) -> str | None:
        """Return the most recent leader, or None if there hasn't been one."""
        leaders = self.invariants.leaders
        return leaders[max(leaders)].sender if leaders else None

    def files(self) -> dict[str, bytes]:
        """Return the files of all nodes at the end of the run. Each path is prefixed with the name of its node."""
        files.flush_all()
        kept = {name: files_to_keep(self._directory / name, self._disks.get(name)) for name in self.names}
        return {f"{name}/{path}": content for name in kept for path, content in kept[name].items()}

    def plan(self, action: Action) -> None:
        """Schedule an action. A `Pause` or `Mishap` takes effect at the first opportunity after its time."""
        if isinstance(action, Pause):
            self.pauses.add(action)
        elif isinstance(action, Mishap):
            self.messages.mishaps.add(action.route, action)
        else:
            scheduler.call_at(max(action.at, scheduler.now), partial(self._do, action))

    def _do(self, action: TimeOut | Ask | Repeat | Cut | Restart) -> None:
        if not isinstance(action, Cut) and not self.is_listening(action.node):
            return
        self.trace.actions.append(action)
        match action:
            case TimeOut(node=name):
                self.time_out(name)
            case Ask():
                self.clients.ask(action)
            case Repeat():
                self.messages.repeat(action.node, action.back)
            case Cut():
                heals_at = scheduler.now + action.duration_s
                sides = f"{listed(action.side)} off from {listed(action.other_side)}"
                self.trace.tell("", f"A partition cut {sides} until {heals_at:.3f} s.")
                links = Counter(frozenset(link) for link in product(action.side, action.other_side))
                self.messages.cuts += links
                scheduler.call_at(heals_at, partial(operator.isub, self.messages.cuts, links))
            case Restart():
                self._restart(action)

    def time_out(self, name: str) -> None:
        """Move a node's clock forward, so that it starts an election if it is a follower."""
        self.has_jumped = True
        self.trace.tell(name, f"{name} timed out early because the checker advanced its clock.")
        clocks.jump(self.machine.processes[name], JUMP_S)

    # --- processes -----------------------------------------------------------------------------------------------

    def is_running(self, name: str) -> bool:
        """Return whether a node's process is alive, even if it is frozen."""
        return name in self.machine.processes and self.machine.processes[name].poll() is None

    def start(self, name: str) -> None:
        """Start a node unless it is already running."""
        if self.is_running(name):
            return
        arguments = [name, f"{HOST}:{self._ports[name]}", self._registry]
        process = self.machine.start(name, arguments, self._directory / name, self._disks.get(name))
        process.on_exit = partial(self.trace.fail, "", name, f"{name} exited.")
        self._probe_soon(name)

    def kill(self, name: str, is_power_cut: bool, surviving_share: float = 0.0) -> list[str]:
        """Kill a node's process.

        Return a sentence that reports this, followed by one for each loss of data on its disk.
        """
        self.machine.processes[name].kill()
        self.pauses.forget(name)
        self.invariants.restarted(name)
        if not (is_power_cut and self._disks):
            return [f"{name} was killed."]
        losses = self._disks[name].lose_power(lambda added: added[: int(len(added) * surviving_share)])
        return [f"{name} lost power.", *losses]

    def _restart(self, restart: Restart) -> None:
        name, starts_at = restart.node, scheduler.now + restart.duration_s
        cause, *losses = self.kill(name, restart.is_power_cut, restart.surviving_share)
        self.trace.tell(name, "\n".join([f"{cause} Its restart was scheduled for {starts_at:.3f} s.", *losses]))
        scheduler.call_at(starts_at, partial(self.start, name))

    def _take_output(self, name: str, data: bytes) -> None:
        text = data.decode(errors="replace")
        self.trace.add(Event(scheduler.now, "output", name, text=text))
        if text.startswith(THREAD_HAS_CRASHED):
            self.trace.fail("", name, "")

    # --- probes --------------------------------------------------------------------------------------------------

    def _probe_soon(self, name: str) -> None:
        scheduler.call_at(scheduler.now + PROBE_AFTER_S, partial(self._probe, name))

    def _probe(self, name: str) -> None:
        """Check what a node remembers after a pause or a restart. The probes don't change a correct node's state."""

        def ask(sender: str, request: Message) -> None:
            self.messages.call(Call(sender, name, request, scheduler.now, origin="check"))

        def is_recent(call: Call) -> bool:
            is_current = node.term is not None and node.term.number == call.request["term"]
            return is_current and call.receiver == name and call.replied_at > scheduler.now - RECENT_S

        node = self.invariants.nodes[name]
        ask(CLIENT, {"op": "status"})
        if not self.may_pose_as_node:
            return
        if node.votes and is_recent(vote := node.votes[max(node.votes)]):
            rival = next(other for other in self.names if other not in (name, vote.sender))
            ask(rival, {**vote.request, "candidate": rival, "last_term": vote.request["term"], "length": 1000})
        if (log := node.log) and is_recent(log.call):
            ask(log.call.sender, heartbeat(log.call.sender, log.term, log.length, log.last_term))
