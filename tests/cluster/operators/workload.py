"""The simulated operator.

A run has a few *incidents*. In each, faults and the operator's actions follow one another at random. Then the operator
stops the strays and ends the faults, and the cluster must heal by itself (healing.py). After that, the operator repairs
dead hosts and the registry, and the cluster must be fully healthy. Some runs end with a recovery runbook.

EXCLUDED lists what no protocol can make safe. The code cites an entry wherever it avoids or excuses such a case.
"""

from __future__ import annotations

import errno
import random
import tempfile
from pathlib import Path

from ddb.errors import DdbError
from ddb.security.certificates import Key
from ddb.security.joining import _parts
from ddb.tools.admin.recovery import Recovery, restore
from ddb.tools.cli.cluster.backups import back_up
from ddb.tools.sim.disk import SimDisk
from ddb.tools.sim.invariants import Violation
from tests.cluster.operators.healing import expect_healing
from tests.cluster.operators.lan import REGISTRY, Lan, NodeProcess, RegistryProcess, simulated
from tests.cluster.operators.relocation import relocate
from tests.cluster.operators.site import RUNBOOKS, STAYS_OUT, SURVIVES, Site

EXCLUDED = {
    "majority": "Copies of a majority of the voters run where they can't reach the originals",
    "rollback": "A member gets a disk snapshot or an older backup while another member is down or cut off",
    "blind": "A restored node at a member's address can't reach the working cluster before it stops looking",
    "first": "Another cluster reaches an empty registry before any member does",
    "foreign": "A node of an unrelated cluster runs at a member's address",
    "revived": "An older copy of the registry runs where the current members can't reach it",
}
BACKUP = Path("/backups/1.db")
NOTICE_S = 5.0  # a running process must have noticed a reachable one after this long
SMALL_FILES = ("identity.json", "network.json", "restored.json", "registry.json")
DAMAGE = (b"", b'{"cluster": "', b"[]", b'{"cluster": 1, "fenced": 1}', b"\0" * 100)


def run(seed, trace=lambda line: None):
    """Run the workload for `seed`. Returns why the cluster needed an operator, for each incident in which it did.
    Raises Violation."""
    with tempfile.TemporaryDirectory() as root:
        lan = Lan(random.Random(seed), Path(root))
        lan.trace = lambda line: trace(f"{lan.clock.now:6.1f} {line}")
        with simulated(lan):
            return Operator(lan).play()


class Operator:
    def __init__(self, lan):
        self.lan = lan
        # The network draws its delays from `lan.rng`. With its own generator, the operator acts alike in each release.
        self.rng = rng = random.Random(lan.rng.getrandbits(64))
        setup = rng.choice([3, 3, 3, 5]), rng.random() < 0.5, rng.choice(["automatic", "host", "advertise"])
        lan.trace("{} nodes, secured: {}, address: {}".format(*setup))
        self.site = site = Site(lan, *setup)
        site.is_excused = self.is_excused
        lan.run(2)
        self.code = site.invite()  # for the next node that is added
        self.used_code = None
        self.removed = []
        self.victims = []  # the members whose data the current incident may destroy
        self.old_registry = RegistryProcess(lan, site.is_secured).copy_from(site.registry)
        self.old_members = site.members[:]
        self.backup, self.backed_up = self.back_up()
        self.has_seen_cluster = {}  # by restored node: for how long it could reach the working cluster
        self.unheard = set()  # the empty registries that another cluster may reach first
        self.stopped = set()  # by a fault
        self.dead = []  # the members whose hosts stay down until the operator repairs or replaces them
        self.vacated = set()  # by members that moved while they were down, and so could not tell the registry
        self.interrupts_changes = False
        self.needs = []
        self._watch()
        self._watch_changes()

    def play(self):
        if self.rng.random() < 0.6:
            self.do(self.add_node if len(self.site.members) == 3 else self.remove_nodes)
        for seed in [self.rng.getrandbits(64) for _ in range(self.rng.choice([1, 1, 2]))]:
            self.rng.seed(seed)
            self.incident()
        if self.rng.random() < 0.3:
            self.do(self.relocate_data)
        if self.rng.random() < 0.15:
            self.do(self.rng.choice([self.restore_runbook, self.recover_runbook]))
        return self.needs

    def do(self, action):
        self.lan.trace(action.__name__.replace("_", " ").upper())
        action()

    def incident(self):
        rng = self.rng
        members = self.site.members
        voters = self.site.leader.raft.config.voters
        gone = set(voters).difference(member.raft.id for member in members if member.program)  # earlier strays
        self.victims = rng.sample(members, max(1, (len(voters) - 1) // 2 - len(gone)))
        self.repairs = []
        self.joined = [member for member in members if member.program and member.raft.config.member(member.raft.id)]
        self.real_registry = self.site.registry
        mistakes = [self.copy_node] * 3 + [
            self.restore_node,
            self.use_wrong_directory,
            self.damage_file,
            self.replace_registry,
        ]
        changes = [self.add_node, self.remove_nodes, self.lose_host, self.lose_host, self.shut_down]
        chores = [self.move] * 3 + [*changes, self.doctor]
        faults = [self.partition, self.power_cut, self.crash_registry] * 2 + [
            self.crash,
            self.interrupt_changes,
            self.fail_reads,
            self.end_faults,
        ]
        if rng.random() < 0.06:  # these take place in a healthy cluster: see EXCLUDED["majority"] and ["rollback"]
            self.do(rng.choice([self.copy_all_nodes, self.roll_back]))
            self.lan.run(rng.choice([2, 20]))
        elif rng.random() < 0.35:  # the membership changes, and then the addresses
            actions = [one for one in (self.interrupt_changes, self.crash_registry) if rng.random() < 0.6]
            actions += rng.choices(changes, k=rng.randint(0, 2))
            actions += rng.sample([self.move, rng.choice([self.move, self.copy_node, *faults])], 2)
            for action in actions:
                self.do(action)
                self.lan.run(rng.choice([0, 0, 1, 3]))
        else:
            # Each incident uses only a few kinds of action, so that they meet often (swarm testing).
            kinds = [*rng.sample(faults, rng.randint(1, 2)), *rng.sample(mistakes, rng.randint(0, 2))]
            kinds += rng.sample(chores, rng.randint(0, 2))
            for action in rng.sample(kinds, len(kinds)) + rng.choices(kinds, k=rng.randint(0, 2)):
                self.do(action)
                if self.site.leader is None and rng.random() < 0.6:  # an outage is when people restore things
                    for remedy in rng.sample([self.restore_node, self.replace_registry], rng.choice([1, 2, 2])):
                        self.do(remedy)
                self.lan.run(rng.choice([0, 0.3, 1, 3, 7]))
            if self.site.leader is None and rng.random() < 0.7:  # the cluster comes back beside the strays
                self.do(self.end_faults)
                self.lan.run(10)
            else:
                self.lan.run(rng.choice([0, 14]))
            self.do(self.crash if self.site.strays else self.test_status)
            self.lan.run(4)
        self.do(self.clean_up)

    def clean_up(self):
        site = self.site
        site.expect_linearizable()  # first, because a split brain may also prevent the recovery
        for stray in site.strays:
            self.restart(stray)  # one that has crashed may be a voter, too
            if self.has_joined(stray) and all(stray.address != member.address for member in site.members):
                site.members.append(stray)
            else:
                stray.disable()
        site.strays.clear()
        if self.rng.random() < 0.5:
            self.stopped.discard(site.registry)  # if it is down, it stays down
        self.end_faults()
        for member in site.members:
            if member not in self.dead:
                member.enable()
        if need := expect_healing(site):
            self.lan.trace(f"the cluster needs an operator: {need}")
            self.needs.append(need)
        self.do(self.repair)

    def repair(self):
        site = self.site
        for repair in reversed(self.repairs):
            repair()
        if site.registry.program is None:
            self.switch_registry(site.registry)
        if site.registry in self.unheard and (site.is_secured or site.registry.cluster != site.cluster):
            self.switch_registry(self.real_registry)
        self.unheard.clear()
        for member in self.dead:
            if member in site.members and self.rng.random() < 0.5:
                self.replace(member)
        self.dead.clear()
        for member in site.members[:]:
            member.enable()
            is_damaged = member.program is None and "/identity.json " in str(member.error)
            if is_damaged or (member.cluster not in (None, site.cluster) and member not in self.joined):
                self.replace(member)  # a new node may have joined the wrong cluster: see EXCLUDED["first"]
            elif member not in self.joined:
                member.options["join"] = site.invite()
        self.lan.run(1)
        for _ in range(2):  # a node that was refused as a copy gets its advice later
            if not self.lan.wait(lambda: not site.problem(), 25):
                self.follow_advice()
        site.expect_recovery()
        site.expect_one_history()

    def has_joined(self, stray):
        """Whether a stray has become a new member. Stopping such nodes would be one more failure."""
        is_new = stray.cluster == self.site.cluster and stray.raft.id != stray.copy_of
        return is_new and stray.raft.config.member(stray.raft.id)

    def replace(self, member):
        """Start an empty node in place of `member`."""
        member.disable()
        members = self.site.members
        members[members.index(member)] = self.site.new_node(member.ip, port=member.port).enable()

    def follow_advice(self):
        """Take the two manual steps that ddb may demand for safety: confirm a move if a voter has lost its data, and
        use a join code if an old copy of the registry knows too few of the voters to renew a certificate."""
        running = [member for member in self.site.members if member.program]
        ids = {member.raft.id for member in running if not member.program.identity.data.identity.missing}
        has_lost_voter = not all(ids.issuperset(member.raft.config.voters) for member in running)
        for member in running:
            if has_lost_voter and "accept its new address" in member.program.describe():
                member.options["accept_new_address"] = True
            elif "majority of the voters must register" in self.renewal_failure(member):
                member.options["join"] = self.site.invite()
            else:
                continue
            self.lan.trace(f"{member.name} restarts as advised")
            member.disable()
            member.enable()

    def renewal_failure(self, member):
        cluster = member.program.cluster
        return cluster.renewal._failure

    # --- what may be excused

    def _watch(self):
        site = self.site
        leader = site.leader
        for stray, seen_s in self.has_seen_cluster.items():
            if seen_s < NOTICE_S:
                addresses = [member.address for member in leader.raft.config.members] if leader else ()
                are_up = all(member.program or member.address == stray.address for member in site.members)
                sees = self.must_look(stray) and stray.program.identity.address in addresses
                sees = sees and are_up and not self.lan.sides
                self.has_seen_cluster[stray] = seen_s + 0.5 if sees else 0.0
        self.lan.clock.after(0.5, None, self._watch)

    def _watch_changes(self, before=None):
        """While `interrupts_changes` is on, stop some members between two steps of a membership change."""
        leader = self.site.leader if self.interrupts_changes else None
        config = leader and leader.raft.config
        if before and config and config != before and self.rng.random() < 0.5:
            self.stop(self.rng.choice(self.site.members), for_s=self.rng.choice([5, 1000, 1000]))
        self.lan.clock.after(0.1, None, self._watch_changes, config)

    def must_look(self, stray):
        """Whether a restored node still has to look for the working cluster, and knows where to find it."""
        if stray.program is None or len(stray.raft.config.members) > 1:
            return False
        fence = stray.program.cluster.fence
        known = fence._origin.members
        others = [one.program.identity.address for one in self.site.members if one.program]
        can_find = self.site.registry.cluster == self.site.cluster or any(address in known for address in others)
        return can_find and (fence.is_active or stray.program.identity.address in known)

    def is_excused(self, process, via_registry):
        if via_registry and self.site.registry in self.unheard and self.site.registry.cluster == process.cluster:
            return "first"
        if via_registry and process.address not in self.vacated.union(one.address for one in self.site.members):
            return None
        if process in self.has_seen_cluster:
            return "blind" if self.has_seen_cluster[process] < NOTICE_S else None
        return "foreign"

    # --- mistakes

    def stray(self, name, member, where, **options):
        """A process that is not started yet. It runs "instead" of `member`, on a "spare" port, or "elsewhere"."""
        if where == "instead" and any(
            one.address == member.address and self.has_joined(one) for one in self.site.strays
        ):
            where = "spare"  # one victim must not cost the cluster two voters
        ip = self.lan.new_ip() if where == "elsewhere" else member.ip
        if where == "elsewhere" and self.lan.sides:
            self.lan.sides[ip] = self.rng.choice(["left", "right"])
        port = 9000 + len(self.lan.hosts) if where == "spare" else member.port
        stray = NodeProcess(self.lan, name, ip, member.listens, port, **options)
        stray.copy_of = member.program and member.raft.id
        if where == "instead":
            for other in (member, *self.site.strays):
                if other.address == stray.address:
                    other.disable()
        self.site.strays.append(stray)
        self.lan.trace(f"{stray.name} at {ip}:{port} ({where}), from {member.name} {options}")
        return stray

    def copy(self, member, where, keeps_options):
        options = {"advertise": f"{member.ip}:{member.port}"} if keeps_options and member.listens == "advertise" else {}
        self.stray("copy", member, where, **options).copy_from(member, len(self.lan.hosts) % 2).enable()

    def copy_node(self):
        member = self.rng.choice(self.victims)
        if member.program is None:
            return
        self.copy(member, self.rng.choice(["elsewhere", "elsewhere", "spare"]), self.rng.random() < 0.5)
        if self.rng.random() < 0.2:  # it was stopped for the copy
            self.stop(member)

    def copy_all_nodes(self):
        keeps_options = self.rng.random() < 0.7
        for member in self.site.members:
            self.copy(member, "elsewhere", keeps_options)

    def roll_back(self):
        member = self.victims[0]
        snapshot = NodeProcess(self.lan, "snapshot", member.ip, member.listens, member.port)
        snapshot.copy_from(member, len(self.lan.hosts) % 2)
        if self.rng.random() < 0.5:
            member.disable()
            member.enable()
        self.lan.run(3)
        member.disable(power=True)
        self.site.members[self.site.members.index(member)] = snapshot.enable()

    def restore_node(self):
        member = self.rng.choice(self.victims)
        stray = self.stray(
            "restored", member, self.rng.choice(["instead", "instead", "spare"]), join=self.site.invite()
        )
        if self.rng.random() < 0.5:
            self.restore(stray)
        else:
            stray.copy_from(member)
            try:
                with Recovery(stray.directory, stray.disk) as recovery:
                    recovery.begin_cluster()
            except DdbError:
                return
        self.has_seen_cluster[stray] = 0.0
        stray.enable()

    def use_wrong_directory(self):
        stray = self.stray("misplaced", self.rng.choice(self.victims), "instead", join=self.site.invite())
        if not self.site.is_secured and self.rng.random() < 0.5:  # it has the data of an earlier experiment
            stray.options["registry"] = None
            stray.enable()
            self.lan.run(1)
            stray.disable()
            del stray.options["registry"]
        stray.enable()

    def damage_file(self):
        process = self.rng.choice([*self.victims, *self.site.strays, self.site.registry])
        paths = [path for name in SMALL_FILES if (path := process.directory / name) in process.disk.names]
        if not paths or not process.is_enabled:
            return
        path = self.rng.choice(paths)
        self.lan.trace(f"{path.name} of {process.name}")
        process.disable()
        if path.name == "registry.json":
            content = process.disk.content(path)
            self.repairs.append(lambda: process.disk.put(path, content))
        process.disk.put(path, self.rng.choice(DAMAGE))
        process.enable()

    def switch_registry(self, registry):
        self.site.registry.disable()
        self.site.registry = registry.enable()

    def replace_registry(self):
        site = self.site
        registry = RegistryProcess(self.lan, site.is_secured)
        if self.rng.random() < 0.5:
            self.unheard.add(registry)
            self.switch_registry(registry)
        else:
            self.lan.trace("an older copy")
            self.real_registry = registry.copy_from(self.old_registry)
            self.switch_registry(registry)
            if site.is_secured:
                self.try_old_credentials()

    def try_old_credentials(self):
        """Reuse a join code, and let the removed machines ask for certificates at new addresses."""
        site = self.site
        reaches_all = not self.lan.sides and all(member.program for member in site.members)
        if self.used_code and reaches_all:  # EXCLUDED["revived"]
            join = {"op": "join", "id": "stranger", "key": Key.new().public.hex(), "hosts": ["10.0.1.1"]}
            if site.ask(REGISTRY, {**join, "secret": _parts(self.used_code)[1].hex()}).get("ok"):
                raise Violation(STAYS_OUT, "the registry", "it accepts a used join code")
        known = [machine for machine in self.removed if machine in self.old_members]
        if not known or 2 * len(known) > len(self.old_members):  # EXCLUDED["revived"]
            return
        self.lan.run(4)
        for machine in self.removed:
            machine.ip = self.lan.new_ip()
            self.lan.partition(self.lan.sides)
            register = {"op": "register", "id": machine.id, "name": "n", "address": f"{machine.ip}:1"}
            renew = {"op": "renew", "id": machine.id, "ip": machine.ip}
            if site.ask(REGISTRY, {**register, "cluster": site.cluster}, renew, sender=machine).get("ok"):
                raise Violation(STAYS_OUT, "the registry", "it renews the certificate of a removed machine")

    # --- chores

    def move(self):
        """Give some members new IP addresses, even if they are down. An automatic address may change while its node
        runs."""
        members = [member for member in self.site.members if member not in self.dead]
        is_live = self.site.listens == "automatic" and self.rng.random() < 0.5
        count = min(len(members), self.rng.choice([1, 2, len(members) - 1, len(members)]))
        movers = self.rng.sample(members, count)
        ips = [self.lan.new_ip() for _ in movers]
        shares_host = self.site.strays or len({one.ip for one in self.site.members}) < len(self.site.members)
        if count > 1 and not shares_host and self.rng.random() < 0.2:  # DHCP hands out the same addresses again
            ips = [member.ip for member in (*movers[1:], movers[0])]
        running = [member for member in movers if member.is_enabled]
        self.vacated.update(member.address for member in movers if not member.is_enabled)
        sides = self.lan.sides and self.lan.sides | {
            ip: self.lan.sides.get(one.ip) for one, ip in zip(movers, ips, strict=True)
        }
        for member, ip in zip(movers, ips, strict=True):
            if is_live:
                for end in member.ends.values():
                    end.lose()
                    self.lan.clock.after(10, member, end.end, "Connection timed out")
            else:
                member.disable()
            self.lan.trace(f"{member.name} from {member.ip} to {ip}, live: {is_live}")
            member.ip = ip
        self.lan.partition(sides)
        for member in running:
            member.enable()

    def relocate_data(self):
        if need := relocate(self.site, self.rng):
            self.needs.append(need)

    def add_node(self):
        site = self.site
        if len(site.members) < 5 and site.registry.cluster == site.cluster:
            node = site.new_node(self.lan.new_ip(), join=self.code or site.invite()).enable()
            site.members.append(node)
            if self.code and self.lan.wait(lambda: node.program and node.raft.config.member(node.raft.id), 5):
                self.used_code = self.code
            self.code = None

    def remove_nodes(self):
        site = self.site
        while len(site.members) > 3 and not site.strays and not self.lan.sides and not site.problem():
            member = next(one for one in site.members if one is not site.leader)
            member.id = member.raft.id
            request = {"op": "member_remove", "name": member.id}
            if not site.ask(site.leader.address, request, is_local=True).get("ok"):
                return
            member.disable()
            site.members.remove(member)
            self.removed.append(member)
            self.victims = [one for one in self.victims if one is not member][:1] or site.members[:1]
            self.lan.run(2)

    def lose_host(self):
        """A host dies, and a spare may take its place."""
        member = self.rng.choice(self.victims)
        if member.program is None or self.dead:
            return
        self.lan.trace(f"{member.name} is dead")
        member.disable(power=True)
        self.stopped.discard(member)
        self.dead.append(member)
        self.lan.run(self.rng.choice([0, 13, 13]))

    def shut_down(self):
        """Stop a member with SIGTERM, so that it hands its vote to a spare."""
        member = self.rng.choice(self.site.members)
        if member.program:
            member.is_enabled = False
            member.post(member.program.leave)
            self.lan.wait(lambda: member.program is None, 10)
            member.is_enabled = True
            self.stop(member)

    def doctor(self):
        for member in self.site.members:
            self.site.send(member.address, [{"op": "scrub"}], lambda reply: None, is_local=True)

    def test_status(self):
        """If `status` steadily promises to survive a failure, cause one."""
        site = self.site
        if self.lan.sides or site.strays or any(member.disk.faults for member in site.members):
            return
        self.stopped.clear()
        self.lan.run(NOTICE_S)
        leader = site.leader
        if leader and site.ask(leader.address, {"op": "status"}, is_local=True).get("survives"):
            usable = [member for member in site.members if site.serves(member)]
            victim = self.rng.choice(usable or site.members)
            self.stop(victim)
            self.stopped.discard(victim)  # it stays down
            if not self.lan.wait(lambda: any(map(site.serves, site.members)), 30):
                raise Violation(SURVIVES, leader.name, f"no client is served without {victim.name}")

    # --- faults

    def stop(self, process, power=False, for_s=None):
        if process.is_enabled:
            self.lan.trace(f"{process.name} stops")
            process.disable(power)
            self.stopped.add(process)
            self.lan.clock.after(for_s or self.rng.choice([1, 5, 15, 1000, 1000]), None, self.restart, process)

    def restart(self, process):
        site = self.site
        is_wanted = process in (site.registry, *site.members, *site.strays)
        is_displaced = any(one.is_enabled and one.address == process.address for one in site.strays)
        if process in self.stopped and is_wanted and not is_displaced:
            self.lan.trace(f"{process.name} restarts")
            process.enable()
        self.stopped.discard(process)

    def crash(self):
        processes = self.site.strays if self.rng.random() < 0.2 else self.site.members
        if running := [process for process in processes if process.is_enabled]:
            self.stop(self.rng.choice(running), power=self.rng.random() < 0.5)

    def interrupt_changes(self):
        self.interrupts_changes = True

    def crash_registry(self):
        self.stop(self.site.registry)

    def power_cut(self):
        for_s = self.rng.choice([None, 5, 5])
        for member in self.site.members:
            self.stop(member, True, for_s)

    def partition(self):
        sides = {ip: self.rng.choice(["left", "right"] * 4 + [None]) for ip in self.lan.ips}
        self.lan.trace(str(sides))
        self.lan.partition(sides)

    def fail_reads(self):
        members = self.site.members
        for member in self.rng.sample(members, self.rng.choice([1, len(members)])):
            member.disk.fail("pread", errno.EIO, path=self.rng.choice(["*/state.db", "*/state.db", "*"]))
            self.lan.clock.after(self.rng.uniform(3, 10), None, member.disk.faults.clear)

    def end_faults(self):
        site = self.site
        self.lan.partition({})
        self.interrupts_changes = False
        for process in (site.registry, *site.strays, *site.members):
            process.disk.faults.clear()
            self.restart(process)

    # --- runbooks

    def back_up(self):
        keys = self.site.keys[:]
        disk = SimDisk()
        disk.make_directory(BACKUP.parent)
        back_up(self.site.as_client(self.site.leader), BACKUP, 30.0, lambda line: None, disk)
        return disk.content(BACKUP), keys

    def restore(self, process):
        path = process.directory.parent / process.name / ".backup"
        process.disk.put(path, self.backup)
        restore(path, process.directory, process.disk)

    def restore_runbook(self):
        for member in self.site.members:
            member.is_enabled = False
            member.post(member.program.leave)
        self.lan.wait(lambda: not any(member.program for member in self.site.members), 30)
        first = self.site.new_node(self.site.members[0].ip)
        self.restore(first)
        self.finish_runbook(first, self.backed_up)

    def recover_runbook(self):
        keys = self.site.keys[:]
        self.lan.run(1)
        for member in self.site.members:
            member.disable(power=True)
        first = self.site.members[0]
        first.down = False
        with Recovery(first.directory, first.disk) as recovery:
            recovery.begin_cluster()
        self.finish_runbook(first, keys)

    def finish_runbook(self, first, keys):
        site = self.site
        site.cluster = first.enable().cluster
        others = site.members[1:3]
        site.members = [first]
        self.lan.wait(lambda: site.leader, 10)
        site.registry.service.security.invite({"cluster_of": first.raft.id})
        site.members += [site.new_node(member.ip, port=member.port).enable() for member in others]
        site.expect_recovery(RUNBOOKS)
        site.expect_keys(keys, RUNBOOKS)
