"""One installation on the simulated LAN: its processes, its clients, and the invariants that they check."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

from ddb import strict_json, wire
from ddb.errors import DdbError
from ddb.protocol.host_port import format_address, parse_address
from ddb.security.credentials import ADMIN, Credentials
from ddb.tools.sim.invariants import Violation
from ddb.tools.verify import checker
from ddb.tools.verify.history import Operation
from tests.cluster.operators.lan import REGISTRY, NodeProcess, Process, RegistryProcess

ONE_DATABASE = "clients see one linearizable database"
RECOVERS = "the cluster serves again by itself"
RUNBOOKS = "the recovery runbooks succeed"
SURVIVES = "status promises to survive a failure only if clients would"
STAYS_OUT = "used join codes and removed machines stay invalid"

PACE_S = 0.5
TIMEOUT_S = 2.0
RECOVERY_S = 90.0


class Site:
    """`members` are the nodes that the operator means to run, and `strays` those that run by mistake."""

    def __init__(self, lan, count, is_secured, listens):
        self.lan = lan
        self.is_secured = is_secured
        self.listens = listens
        self.is_excused = lambda process, via_registry: False  # whether another cluster may answer there
        self.history = []
        self.keys = []  # those whose writes were acknowledged
        self._count = 0
        self.client = Process(lan, "client", "10.0.1.1", 0)
        self.registry = RegistryProcess(lan, is_secured).enable()
        self.credentials = Credentials.load(self.registry.directory / ADMIN) if is_secured else None
        self.strays = []
        self.members = [self.new_node(lan.new_ip(), expect=count).enable() for _ in range(count)]
        lan.wait(lambda: self.registry.cluster, 30)
        self.cluster = self.registry.cluster
        self.expect_recovery()
        self._keep_asking()

    def new_node(self, ip, name="node", **options):
        return NodeProcess(self.lan, name, ip, self.listens, **{"join": self.invite(), **options})

    def invite(self):
        """A join code, if the cluster needs one and the registry can give one."""
        can_invite = self.is_secured and self.registry.program
        return self.registry.service.security.invite({})["code"] if can_invite else None

    @property
    def leader(self):
        """The process that leads the real cluster, and has a majority."""
        ours = [one for one in (*self.members, *self.strays) if one.cluster == self.cluster]
        leading = [one for one in ours if one.program.cluster.autopilot.has_majority_without("")]
        return max(leading, key=lambda one: one.raft.term, default=None)

    # --- requests

    def send(self, address, requests, done, is_local=False, sender=None):
        """Call `done` with the last reply, or with None. A `sender` is a process that shows its certificate."""
        target = self.lan.at(address)
        if self.is_secured and not is_local and not sender:
            certificate = target and target.certificate
            if not certificate or certificate.authority != self.credentials.authority:
                return done(None)
            if not certificate.covers(address[0]):
                return done(None)
            if address != REGISTRY:
                requests = [{"op": "auth", "token": self.credentials.token}, *requests]
        encrypt = partial(print, context=sender.certificate if sender else "anonymous") if self.is_secured else None
        channel = self.lan.connect(sender or self.client, address, TIMEOUT_S, None if is_local else encrypt)
        if is_local and target:
            channel.far.served.is_local = channel.far.served.is_encrypted = True
        replies = []

        def on_payload(payload):
            replies.append(strict_json.decode_trusted(payload))
            if len(replies) == len(requests):
                channel.close()

        channel.on_open = lambda: channel.send(b"".join(wire.frame(strict_json.encode(one)) for one in requests))
        channel.on_payload = on_payload
        channel.on_close = lambda: done(replies[-1] if len(replies) == len(requests) else None)
        self.lan.clock.after(2 * TIMEOUT_S, channel.host, channel.close)
        return None

    def ask(self, address, *requests, **options):
        """Like `send`, but wait for the reply. It is empty if none came."""
        replies = []
        self.send(address, requests, replies.append, **options)
        while not replies:
            self.lan.run(0.02)
        return replies[0] or {}

    def as_client(self, process):
        """A stand-in for a `ddb.Client` on the Unix socket of `process`."""

        def call(request, **_):
            reply = self.ask(process.address, request, is_local=True)
            if not reply.get("ok"):
                raise DdbError(str(reply))
            self.lan.run(0.2)  # for example, while the node prepares a backup
            return reply

        return SimpleNamespace(call=call, servers=[format_address(*process.address)])

    def _keep_asking(self):
        """Like `curl`, these clients believe whoever answers at a member's address, or at one in the registry."""
        rng = self.lan.rng

        def on_list(reply):
            if nodes := (reply or {}).get("nodes"):
                self._use(parse_address(rng.choice(nodes)["address"]), via_registry=True)

        if rng.random() < 0.25:
            self.send(REGISTRY, [{"op": "nodes"}], on_list)
        else:
            self._use(rng.choice(self.members).address, via_registry=False)
        self.lan.clock.after(PACE_S, self.client, self._keep_asking)

    def _use(self, address, via_registry):
        process = self.lan.at(address)
        self._count += 1
        request = {"op": "put", "key": f'"k{self._count}\\🙂', "value": 10**30 + self._count, "timeout": TIMEOUT_S}
        if self.keys and self.lan.rng.random() < 0.4:
            request = {"op": "get", "key": self.keys[-1], "timeout": TIMEOUT_S}
        called_at = self.lan.clock.now
        cluster = self.cluster
        theirs = process and process.cluster  # the process may be gone when its reply arrives

        def done(reply):
            if cluster != self.cluster or not (reply or {}).get("ok"):
                return
            answering = process.cluster or theirs
            if answering is None:  # a new node may relay a request before it knows whose cluster it is joining
                return
            if answering != cluster:
                if not self.is_excused(process, via_registry):
                    raise Violation(ONE_DATABASE, process.name, f"it serves another cluster at {address[0]}")
                return
            self.history.append(Operation(f"c{len(self.history)}", request, called_at, self.lan.clock.now, reply))
            if request["op"] == "put":
                self.keys.append(request["key"])

        if process is not None:
            self.send(address, [request], done)

    # --- invariants

    def serves(self, process, is_local=False):
        request = {"op": "put", "key": "probe", "value": 1, "timeout": TIMEOUT_S}
        return self.ask(process.address, request, is_local=is_local).get("ok")

    def problem(self):
        """Why the cluster is not fully healthy, or ""."""
        leader = self.leader
        if leader is None:
            waits = [one.program.describe()[:60] if one.program else str(one.error)[-60:] for one in self.members]
            return f"there is no leader: {waits}"
        for member in self.members:
            if member.program is None:
                return f"{member.name} exits: {member.error}"
            if member.cluster != self.cluster or member.raft.leader != leader.raft.id:
                return f"{member.name} does not follow the leader: {member.program.describe()}"
            if not member.program.cluster.contacts.is_registered():
                return f"{member.name} is not registered: {member.program.cluster.contacts.discovery.warning}"
        ids = {member.raft.id for member in self.members}
        for member in self.members:
            if refusing := ids.intersection(member.program.cluster.peers.refusals()):
                return f"{member.name} is refused: {member.program.cluster.peers.refusals()[min(refusing)]}"
        if not leader.program.service.status.survives():
            return "it would not survive another failure"
        return next((f"{one.name} does not serve" for one in self.members if not self.serves(one)), "")

    def expect_recovery(self, invariant=RECOVERS):
        self.lan.run(0.5)
        if not self.lan.wait(lambda: not self.problem(), RECOVERY_S):
            raise Violation(invariant, "the cluster", self.problem())

    def expect_one_history(self):
        """The cluster must have every acknowledged write, and the replies must be linearizable."""
        self.expect_keys(self.keys[:], ONE_DATABASE)
        self.expect_linearizable()

    def expect_linearizable(self):
        if not (verdict := checker.check(self.history)).ok:
            raise Violation(ONE_DATABASE, "the clients", str(verdict))

    def expect_keys(self, keys, invariant):
        items = self.ask(self.leader.address, {"op": "scan", "prefix": "", "limit": 10_000}, is_local=True)["items"]
        if lost := set(keys) - {item["key"] for item in items}:
            raise Violation(invariant, "the cluster", f"{len(lost)} acknowledged writes are lost")
