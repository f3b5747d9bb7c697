"""Simulated processes with IP addresses, ports and certificates.

The nodes and the registry are the production programs. Certificates, join codes and the checks on them are real too,
and live in real files beside each simulated disk. Only the TLS handshake and the signatures are stand-ins.
"""

from __future__ import annotations

import random
import shutil
import sqlite3
import ssl
import uuid
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from ddb import strict_json
from ddb.config import NodeSettings, Timing
from ddb.discovery.founder_grant import GrantFile
from ddb.errors import DdbError, StartupError
from ddb.net.access import Access
from ddb.net.addresses import Ends
from ddb.net.limits import Limits
from ddb.node import Node, Unused, set_data_aside
from ddb.protocol.host_port import format_address
from ddb.registry import Registry
from ddb.security import certificates, tls
from ddb.security.joining import CERTIFICATE
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.host import PORT, WALL_MS, Host, SimLoop, SimOperatingSystem
from ddb.tools.sim.network import Connection, Network
from ddb.tools.sim.server import AcceptedEnd, Listener
from ddb.tools.sim.sqlite import SimConnection, sqlite_error

REGISTRY = ("10.0.0.100", 8080)
TIMING = Timing(tick_s=0.2, heartbeat_s=0.3, election_timeout_s=1.0)  # slow, to save CPU time
RESTART_S = 2.0  # as systemd would restart a process that has failed


class Lan(Network):
    """Routes connections by IP address and port. Real files go into the directory `root`."""

    def __init__(self, rng, root):
        super().__init__(Clock(), rng, lambda kind: None)
        self.rng = rng
        self.root = root
        self.ips = [REGISTRY[0]]
        self.sides = {}  # by IP address, during a partition. A host on neither side reaches both.
        self.trace = lambda line: None
        self._cut = []

    def new_ip(self):
        self.ips.append(f"10.0.0.{len(self.ips)}")
        return self.ips[-1]

    def at(self, address):
        """The process that listens at `address`, if any."""
        return next((host for host in self.hosts.values() if host.accept and host.address == address), None)

    def partition(self, sides):
        """Replace the current partition with `sides`."""
        self.sides = sides
        hosts = self.hosts.values()
        cut = [(a.name, b.name) for a in hosts for b in hosts if self.separates(a.ip, b.ip)]
        self.block(cut)
        self.unblock(self._cut)
        self._cut = cut

    def separates(self, a, b):
        return {self.sides.get(a), self.sides.get(b)} == {"left", "right"}

    def run(self, for_s):
        self.clock.run(self.clock.now + for_s, 1 << 40)

    def wait(self, condition, within_s):
        """Run until `condition` holds. Returns whether it did in time."""
        ends_at = self.clock.now + within_s
        while not condition():
            if self.clock.now >= ends_at:
                return False
            self.run(0.2)
        return True

    def connect(self, host, address, timeout_s, encrypt):
        near = Connection(self, host, dialled=True)
        target = self.at(address)
        if target is None or self.separates(host.ip, target.ip):
            is_up = any(one.ip == address[0] and not one.down for one in self.hosts.values())
            is_refused = is_up and not self.separates(host.ip, address[0])
            why = "Connection refused" if is_refused else "no answer in time"
            self.clock.after(0.001 if is_refused else timeout_s, host, near.end, why)
        elif encrypt and (why := _handshake(encrypt, target.certificate)):
            self.clock.after(0.001, host, near.end, why)
        else:
            self.dial(near, (target.name, PORT), timeout_s)
            near.ends = Ends(host.ip, target.ip)
            near.far.ends = Ends(target.ip, host.ip)
            near.far.served.is_encrypted = encrypt is not None
            near.far.certificate = encrypt and _own_certificate(encrypt)
        return near


def _own_certificate(encrypt):
    found = encrypt.keywords.get("context") or encrypt.func.__self__
    return found if isinstance(found, tls.Certificate) else None


def _der(certificate):
    return ssl.PEM_cert_to_DER_cert(tls.first_certificate(certificate.pem))


def _machine(certificate):
    """The name in the certificate's subject. Its length precedes it."""
    subject = _der(certificate).split(bytes.fromhex("06035504030c"))[2]
    return subject[1 : 1 + subject[0]].decode()


def _handshake(encrypt, theirs):
    """Why TLS would fail, or ""."""
    ours = _own_certificate(encrypt)
    if theirs is None:
        return tls.NO_TLS
    if ours and ours.authority != theirs.authority:
        return tls.OTHER_AUTHORITY
    wanted = encrypt.keywords.get("machine")
    return f"its certificate belongs to {_machine(theirs)}" if wanted not in (None, _machine(theirs)) else ""


class _Socket(AcceptedEnd):
    """Shows the client's certificate, as a TlsSocket does."""

    certificate = None
    machine = property(lambda self: _machine(self.certificate) if self.certificate else "")
    key = property(lambda self: certificates.key_in(_der(self.certificate)) if self.certificate else b"")
    hosts = property(lambda self: [ip for ip in self.network.ips if self.certificate.covers(ip)])


class _Listener(Listener):
    def serve(self, service, access):
        self._service = service
        self.host.certificate = access.encrypt and access.encrypt.__self__

        def accept(network):
            end = _Socket(network, self)
            end.served.access = access
            return end

        self.host.accept = accept


class _Loop(SimLoop):
    def connect(self, address, timeout_s=1.0, bind_host=None, encrypt=None):
        return self._host.network.connect(self._host, address, timeout_s, encrypt)


class _System(SimOperatingSystem):
    def __init__(self, host):
        super().__init__(host)
        self.loop = self.sim_loop = _Loop(host)
        self.this_host = SimpleNamespace(
            name=lambda: host.name,
            name_or_ip=lambda ips: ips[0],
            ips=lambda *_: [host.ip],
            has=lambda ip: ip == host.ip,
            stable=lambda ip: ip,
        )

    def new_id(self):
        return str(uuid.uuid4())

    def listen(self, host, port, limits, socket_path=None):
        return _Listener(self._host, self.loop, (host, port))


def copy_directory(source_disk, source, disk, target):
    """Like `cp -a`. Returns the path of each file's copy."""
    shutil.copytree(source, target, dirs_exist_ok=True)
    copies = {path: target / path.relative_to(source) for path in source_disk.names if source in path.parents}
    for path, copy in copies.items():
        disk.put(copy, source_disk.content(path))
    return copies


class Process(Host):
    """A program with its own directory. While it `is_enabled`, it is restarted after each failure."""

    def __init__(self, lan, name, ip, port):
        name = f"{name}#{len(lan.hosts)}"
        super().__init__(name, lan.clock, lan, random.Random(lan.rng.getrandbits(64)))
        self.ip = ip
        self.port = port
        self.directory = lan.root / name
        self.directory.mkdir()
        self.certificate = None
        self.is_enabled = False
        self.started_at = 0.0
        self.error = None  # why it last exited
        self.on_exit = self._exited
        lan.partition(lan.sides)

    @property
    def address(self):
        return self.ip, self.port

    def enable(self):
        self.is_enabled = True
        self._revive()
        return self

    def disable(self, power=False):
        self.is_enabled = False
        self.die(power or self.down)

    def copy_from(self, other, is_snapshot=True):
        """Copy the files of `other`. A snapshot of the whole disk keeps their inodes."""
        copies = copy_directory(other.disk, other.directory, self.disk, self.directory)
        if is_snapshot and hasattr(other.disk, "mounts"):  # the disk of 5.9.0 has no inodes
            self.disk.mounts = other.disk.mounts
            for path, copy in copies.items():
                self.disk.names[copy].inode = other.disk.names[path].inode
        return self

    def _revive(self):
        if self.is_enabled and self.program is None and self.network.at(self.address) is None:
            self.started_at = self.clock.now
            self.start()

    def _boot(self):
        system = _System(self)
        self._loop = system.loop
        self.program = self.run(system)

    def _exited(self, _, error):
        self.error = error
        self.network.trace(f"{self.name} has exited: {error!r}")
        self.clock.after(0.0 if self.superseded else RESTART_S, None, self._revive)


class NodeProcess(Process):
    """`listens` is "automatic", "host" or "advertise": on 0.0.0.0, with --host, or on 0.0.0.0 with --advertise."""

    def __init__(self, lan, name, ip, listens, port=PORT, **options):
        super().__init__(lan, name, ip, port)
        self.listens = listens
        self.options = options

    def run(self, system):
        settings = NodeSettings(
            self.directory, REGISTRY, self.ip if self.listens == "host" else "0.0.0.0", self.port,
            advertise=f"{self.ip}:{self.port}" if self.listens == "advertise" else None, name=self.name,
            timing=TIMING, replace_after_s=10.0, segment_bytes_max=1 << 16, ballast_bytes=1 << 10,
        )  # fmt: skip
        if why := self.superseded:
            set_data_aside(self.directory, str(why), system, leaves_cluster=isinstance(why, Unused))
            self.superseded = None
        try:
            return Node(replace(settings, **self.options), system)
        finally:
            if (self.directory / CERTIFICATE).exists():
                self.disk.put(self.directory / CERTIFICATE, b"see the real file")

    @property
    def raft(self):
        return self.program.engine.replica.raft

    @property
    def cluster(self):
        return self.program and self.program.identity.cluster_id


class RegistryProcess(Process):
    def __init__(self, lan, is_secured):
        super().__init__(lan, "registry", *REGISTRY)
        self.is_secured = is_secured

    def run(self, system):
        file = GrantFile(self.directory, system.disk)
        self.service = Registry(file, 3.0, system.loop.now)
        security = self.service.security
        security.instructions.addresses = [format_address(*REGISTRY)]
        access = Access()
        if self.is_secured:
            certificate = security.begin([self.ip]).certificate
            access = Access(certificate.accept, lambda: security.requires_tls, admits=security.admits)
        system.listen(*REGISTRY, Limits()).serve(self.service, access)
        system.loop.every(0.5, self.service.tick)
        return file

    @property
    def cluster(self):
        return self.program and self.service.cluster


@contextmanager
def simulated(lan):
    """Replace everything that would reach outside the simulation, and let reads of state.db fail."""
    execute = SimConnection.execute

    def execute_or_fail(connection, sql, *parameters):
        try:
            if sql.startswith("SELECT") and connection._disk.faults:
                connection._disk._strike("pread", connection._file.path)
        except OSError:  # SQLite reports EIO like this
            raise sqlite_error(sqlite3.SQLITE_CORRUPT, "database disk image is malformed") from None
        return execute(connection, sql, *parameters)

    def join(address, prefix, request, patience_s):
        registry = lan.at(address)
        try:
            if registry is None:
                raise StartupError("The registry is down.")
            security = registry.service.security
            authority = security.authority({})["authority"]
            if not certificates.fingerprint(authority).startswith(prefix):
                raise StartupError("The code is from another registry.")
            return security.join(request())["certificate"], authority
        except DdbError as error:
            raise StartupError(error.message) from None

    def resolve(_, name, responder):
        responder.reply(strict_json.encode({"ok": True, "resolves": False, "from": responder.connection.ends.remote}))

    ids = random.Random(lan.rng.getrandbits(64))
    replacements = {
        "uuid.uuid4": lambda: uuid.UUID(int=ids.getrandbits(128)),
        "ddb.cluster.advice.own_command": lambda server, arguments, *more, **_: " ".join(more),  # the real one is slow
        "ddb.node.addresses_at": lambda host, port: [host],
        "ddb.tools.admin.recovery.time": SimpleNamespace(time_ns=lambda: int((WALL_MS + lan.clock.now * 1e3) * 1e6)),
        "ddb.tools.sim.sqlite.SimConnection.execute": execute_or_fail,
        "ddb.security.certificates._multiply": lambda number, point: (number, number),
        "ddb.security.tls.Certificate._context": lambda certificate, *_: certificate,
        "ddb.security.joining._join": join,
        "ddb.security.joining.ask": mock.Mock(side_effect=OSError),
        "ddb.security.joining.replace_durably": lambda disk, path, content: Path(path).write_bytes(content),
        "ddb.discovery.admin_file.AdminFile.add": lambda *_: None,
        "ddb.discovery.host_names.HostNames.resolve": resolve,
        "ddb.discovery.instructions.say": lambda text: None,
        "ddb.discovery.secured_registry.say": lambda text: None,
        "ddb.discovery.secured_registry.TlsSocket": _Socket,
    }
    with ExitStack() as stack:
        for name, replacement in replacements.items():
            stack.enter_context(mock.patch(name, replacement))
        yield
