"""How a machine gets its certificate.

The registry is the certificate authority. It makes *join codes*, which consist of the authority's fingerprint and a
secret. A code works for one hour, once or as often as the operator says. A new node generates a key, and sends the
secret only to a registry whose authority has that fingerprint. So nobody in between learns the secret, and nobody else
can pose as the registry.

Invariants:
- A machine's first certificate costs one use of a code, and so does one that adds host names. A node that missed the
  reply asks again, and gets the same certificate.
- Without a code, a certificate can gain only the IP address from which its holder connects.
- A machine keeps its key. Once it has joined or registered, nobody gets a certificate in its name for another key.

The files:
- authority.pem, at the registry: the authority's key and certificate. Only joining needs it.
- codes.json, at the registry: the hashes of the secrets, what each was used for, the machines' public keys, and the
  cluster's voters.
- certificate.pem, at every machine: its key, its certificate, and the authority's certificate.
- certificate-FINGERPRINT.pem, at a node: that file as it was under an earlier authority. Only the operator puts it
  back, because that authority may have been replaced on purpose.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import re
import secrets
import shlex
import socket
import ssl
import sys
import time
from base64 import b32decode, b32encode
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from ddb import strict_json, wire
from ddb.errors import BadRequest, Forbidden, ReadOnly, StartupError
from ddb.net.addresses import ALL_ADDRESSES, dial, why
from ddb.protocol.host_port import format_address
from ddb.security.certificates import Authority, Key, fingerprint, is_for, is_host, is_of
from ddb.security.tls import BEGIN, NO_TLS, Certificate, first_certificate, machine_of, name_in, reason_of, unverified
from ddb.storage.disk import Disk, replace_durably
from ddb.util import text
from ddb.util.terminal import plainly

log = logging.getLogger(__name__)

FINGERPRINT_BYTES: Final = 15
SECRET_BYTES: Final = 10
VALID_S: Final = 3600
HOSTS_MAX: Final = 50
RENEWED_HOSTS_MAX: Final = 200  # each renewal adds one, and every TLS handshake carries them all
REPLY_TIMEOUT_S: Final = 3.0
PATIENCE_S: Final = 10.0  # how long a joining node keeps trying to reach the registry, which may still be starting
REGISTRY: Final = "registry"  # the machine name in the registry's certificate
AUTHORITY: Final = "authority.pem"
CERTIFICATE: Final = "certificate.pem"
CODE: Final = re.compile(r"(?<![\w-])(?:[A-Z2-7]{4}-?){10}(?![\w-])", re.ASCII | re.IGNORECASE)
EXPIRED: Final = "This join code has expired or is not from this registry. Create a new one with `ddb invite`."
REACH_REGISTRY: Final = (
    "A registry on another host must run with --host 0.0.0.0, and its port must be open in the firewall. If DNS is "
    "unavailable, pass an IP address to -ra."
)
NO_NETWORK: Final = (why(TimeoutError()), os.strerror(errno.ENETUNREACH), os.strerror(errno.EHOSTUNREACH))
USED: Final = "This join code was used by another node. Create a new one with `ddb invite`."


def hosts_of(host: str, *others: str) -> list[str]:
    """The names and addresses at which clients may reach a server that listens on `host`."""
    own = [socket.gethostname(), "localhost", "127.0.0.1", "::1"]
    return sorted({name for name in (host, *others, *own) if name not in ALL_ADDRESSES and is_host(name)})


def is_exposed(host: str) -> bool:
    """Whether a server that listens on `host` can be reached from other machines."""
    try:
        found = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        return not all(ip_address(address[0]).is_loopback for *_, address in found)
    except OSError, ValueError:
        return False  # the host does not resolve, so the server won't start at all


def _save(path: Path, content: str) -> None:
    """Write a file that only its owner may read."""
    os.close(os.open(path.with_suffix(".new"), os.O_WRONLY | os.O_CREAT, 0o600))
    replace_durably(Disk(), path, content.encode())


# --- the registry's side ------------------------------------------------------------------------------------------


class Issuer:
    """The registry's certificate authority: it makes join codes, and exchanges them for certificates.

    Its files are in `directory`. `hosts` are the registry's names and addresses, for its own certificate.
    """

    def __init__(
        self,
        directory: Path,
        hosts: Iterable[str],
        authority: Authority | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        """Save the given `authority`, or without one load the saved one. Then issue the registry a new certificate.
        Raises StartupError if the authority's files are damaged, or can't be read or written."""
        self._now = now
        self._codes_path = directory / "codes.json"
        path = directory / AUTHORITY
        try:
            if authority is not None:
                _save(path, authority.key.pem + authority.certificate)
            key, _, certificate = text.read(path, "replace").partition(BEGIN)
            self.authority = Authority(Key.from_pem(key), BEGIN + certificate.rstrip() + "\n")
            self._codes: dict[str, dict[str, Any]] = {}
            if self._codes_path.exists():
                self._codes = json.loads(text.read(self._codes_path))
            self._inherited = {hash for hash, code in self._codes.items() if not code.keys() & {"key", "voters"}}
            self._hosts = set(hosts)
            self._issue_own(directory / CERTIFICATE)
        except PermissionError as error:
            raise StartupError(
                f"{error.filename} belongs to another user. Change its owner to the user that runs the registry."
            ) from None
        except (OSError, ValueError) as error:
            raise StartupError(
                f"Could not load the certificate authority in {directory} ({error}). Restore its files."
            ) from None
        self.certificate = Certificate(directory / CERTIFICATE)

    def _issue_own(self, path: Path) -> None:
        own = Key.new()
        issued = self.authority.issue(REGISTRY, own.public, self._hosts)
        with contextlib.suppress(OSError):  # if the disk is full, keep the previous certificate
            _save(path, own.pem + issued + self.authority.certificate)

    def cover(self, ips: Sequence[str]) -> None:
        """Add `ips` to the registry's own certificate, if it lacks any."""
        if not self._hosts.issuperset(ips):
            self._hosts.update(ips)
            self._issue_own(self.certificate.path)
            with contextlib.suppress(StartupError):
                self.certificate.reload()

    def invite(self, uses: int = 1) -> str:
        """Make a join code that can be exchanged for `uses` certificates."""
        secret, issued_at = secrets.token_bytes(SECRET_BYTES), self._now()
        codes = {hash: code for hash, code in self._codes.items() if "key" in code or issued_at < code["until"]}
        self._keep({**codes, sha256(secret).hexdigest(): {"until": issued_at + VALID_S, "uses": uses}})
        letters = b32encode(fingerprint(self.authority.certificate)[:FINGERPRINT_BYTES] + secret).decode()
        return "-".join(letters[at : at + 4] for at in range(0, len(letters), 4))

    def uses_left(self, code: str) -> int:
        """How many more nodes can join with `code`."""
        found = self._codes.get(sha256(_parts(code)[1]).hexdigest())
        return int(found["uses"]) if found and "certificate" not in found and self._now() < found["until"] else 0

    def _keep(self, codes: dict[str, dict[str, Any]]) -> None:
        try:
            _save(self._codes_path, json.dumps(codes, indent=1))
            self._codes = codes
        except OSError:
            raise ReadOnly("The registry can't write to its disk; free some space, then try again.") from None

    def join(self, request: dict[str, Any]) -> tuple[str, bool]:
        """Exchange the join code in `request` for a certificate. Returns the certificate, and whether it is new: a node
        that repeats its request gets the one that it was issued before. Raises BadRequest if the request is malformed.
        Raises Forbidden if the code is unknown, expired or used up, or if this node has joined with another key."""
        hash = sha256(_bytes(request, "secret")).hexdigest()
        code = self._codes.get(hash)
        if code is None:
            raise Forbidden(EXPIRED)
        id, public, hosts = _wanted(request)
        asked = {"id": id, "key": public.hex()}
        is_valid = "certificate" not in code and self._now() < code["until"]
        for name, use in reversed(self._codes.items()):
            is_own = name.startswith(hash) and asked.items() <= use.items()
            if is_own and (not is_valid or all(is_for(use["certificate"], host) for host in hosts)):
                return str(use["certificate"]), False
        if not is_valid:
            raise Forbidden(USED if "certificate" in code else EXPIRED)
        if not self.keys_of(id) <= {asked["key"]}:
            raise Forbidden(
                "A node with this id has already joined with a different key. Restore this node's original "
                "certificate.pem, or start it with an empty data directory to join as a new member."
            )
        certificate = self.authority.issue(machine_of(id), public, hosts)
        codes = {name: other for name, other in self._codes.items() if name != hash}
        use, left = {"until": code["until"], **asked, "certificate": certificate}, code.get("uses", 1) - 1
        # Each use is recorded as "HASH/USES-LEFT". The last one instead overwrites the code's own record, which is how
        # version 5.0.0 marks a used code. That version ignores `uses`.
        self._keep(codes | ({f"{hash}/{left}": use, hash: {**code, "uses": left}} if left else {hash: use}))
        return certificate, True

    def renew(self, id: str, public: bytes, hosts: Sequence[str]) -> str:
        """Issue the node `id` a certificate for `hosts`. Raises Forbidden unless `public` is its key on record."""
        if self.keys_of(id) != {public.hex()}:
            raise Forbidden("This is not the key with which the node joined.")
        if len(hosts) > RENEWED_HOSTS_MAX:
            raise Forbidden(f"The certificate already has {RENEWED_HOSTS_MAX} names and addresses.")
        return self.authority.issue(machine_of(id), public, hosts)

    def keys_of(self, id: str) -> set[str]:
        """The public keys, in hex, that are on record for the machine of the node `id`."""
        machine = machine_of(id)
        return {use["key"] for use in self._codes.values() if "key" in use and machine_of(use["id"]) == machine}

    def machines(self) -> set[str]:
        """The machines whose keys are on record."""
        return {machine_of(use["id"]) for use in self._codes.values() if "key" in use}

    def is_inherited(self, request: dict[str, Any]) -> bool:
        """Whether the join code in `request` was on record as unused at the start."""
        return sha256(_bytes(request, "secret")).hexdigest() in self._inherited

    def expect_known(self, names: Iterable[str]) -> None:
        """Revoke the inherited codes unless these nodes or machines are all on record. One that isn't has joined after
        codes.json was copied, perhaps with one of those codes."""
        machines = self.machines() if self._inherited else None
        if machines is not None and any(machines.isdisjoint([name, machine_of(name)]) for name in names):
            log.warning("%s is an older copy, so earlier join codes no longer work.", self._codes_path)
            self._codes = {
                hash: code for hash, code in self._codes.items() if hash not in self._inherited or "key" in code
            }
            self._inherited = set()
            self._try_to_keep()

    @property
    def voters(self) -> list[str]:
        """The ids of the cluster's voters, as last recorded."""
        return list(self._codes.get("voters", {}).get("voters", ()))

    def record_voters(self, ids: Iterable[str]) -> None:
        """Save `voters`. To older versions, the record looks like a join code that never expires or matches."""
        if sorted(ids) != self.voters:
            self._codes["voters"] = {"voters": sorted(ids), "until": sys.maxsize}
            self._try_to_keep()

    def _try_to_keep(self) -> None:
        with contextlib.suppress(ReadOnly):  # if the disk is full, the change is saved with the next join code
            self._keep(self._codes)

    def record_key(self, id: str, public: bytes) -> None:
        """Record that the machine of the node `id` has connected with a certificate for the key `public`.

        This matters if codes.json was lost, or restored from an old copy. Without a key on record, anybody with a join
        code could get a certificate in this machine's name.
        """
        if not self.keys_of(id):
            self._codes[machine_of(id)] = {"id": id, "key": public.hex()}
            self._try_to_keep()


def _wanted(request: dict[str, Any]) -> tuple[str, bytes, list[str]]:
    """The `id`, `key` and `hosts` of the certificate that `request` asks for. Raises BadRequest if one is malformed."""
    id, hosts, public = request.get("id"), request.get("hosts"), _bytes(request, "key")
    if len(public) != 65 or type(id) is not str or not 1 <= len(id) <= 50 or not id.isprintable():
        raise BadRequest("`id` must be a node id, and `key` must be an uncompressed P-256 public key.")
    if type(hosts) is not list or not 1 <= len(hosts) <= HOSTS_MAX or not all(type(host) is str for host in hosts):
        raise BadRequest(f"`hosts` must be a list of 1 to {HOSTS_MAX} names or addresses.")
    if not all(map(is_host, hosts)):
        raise BadRequest("`hosts` contains an invalid host name.")
    return id, public, hosts


def _bytes(request: dict[str, Any], field: str) -> bytes:
    try:
        return bytes.fromhex(request[field])
    except LookupError, TypeError, ValueError:
        raise BadRequest(f"`{field}` must be a hexadecimal string.") from None


# --- the newcomer's side ------------------------------------------------------------------------------------------


def own_certificate(
    directory: Path,
    registry: tuple[str, int] | None,
    code: str | Path | None,
    id: str,
    hosts: Sequence[str],
    addresses: Sequence[str] = (),
    waits: bool = True,
) -> Certificate:
    """Load the certificate of the node `id` from its data `directory`, or get one from the `registry`.

    `code` is a join code, or a file that contains one. It is not used if the node already has a certificate from the
    same authority that covers all its `hosts`. A new certificate also covers `addresses`, the IP addresses of those
    hosts. Unless it `waits`, a node that has a certificate tries the registry only once. Raises StartupError if the
    node has no usable certificate and can't get one.
    """
    path = directory / CERTIFICATE
    if isinstance(code, Path) and not os.path.lexists(code) and BEGIN in _content(path):
        code = None  # the node has joined already, and somebody has since deleted the file with the used code
    if code is None:
        return Certificate(path)
    prefix, secret = _parts(_code_in(code) if isinstance(code, Path) else code)
    hosts = [host for host in hosts if host not in ALL_ADDRESSES and is_host(host)]
    known = None
    saved_as = None
    with contextlib.suppress(StartupError, ValueError):  # it is missing or damaged
        found = Certificate(path)
        if not fingerprint(found.authority).startswith(prefix):
            saved_as = directory / f"certificate-{fingerprint(found.authority).hex()[:8]}.pem"
        elif is_of(_issued(path), machine_of(id)):
            known = found
    if known is not None and all(is_for(_issued(path), host) for host in hosts):
        return known
    try:
        if registry is None:
            raise StartupError("A join code requires a registry. Specify its address with -ra.")
        addresses = addresses[: max(0, HOSTS_MAX - len(hosts_of("", *hosts)))]
        request = {"op": "join", "secret": secret.hex(), "id": id, "hosts": hosts_of("", *hosts, *addresses)}
        patience_s = PATIENCE_S if waits or known is None else 0.0
        # The key's file marks the node as secured, so create it only once the right registry has answered.
        issued, authority = _join(registry, prefix, lambda: {**request, "key": _own_key(path).public.hex()}, patience_s)
        if known is not None and not all(is_for(issued, host) for host in hosts):
            raise StartupError("This join code has already been used and can't add names to the certificate.")
        if saved_as is not None:
            _save_own(saved_as, _content(path))
            log.warning(
                "This node has switched to another registry's certificate authority, so credentials from the previous "
                "one no longer work here. To go back, stop the node, copy %s to %s, and start it without a join code.",
                saved_as,
                path,
            )
        _save_own(path, _own_key(path).pem + issued + authority)
    except StartupError as error:
        if known is None:
            raise
        # A used code often stays in a configuration file, so don't fail for it. `check_certificate` decides later
        # whether the old certificate is good enough.
        log.warning("Keeping the existing certificate. %s", error.message)
    return Certificate(path)


def saved_certificates(directory: Path) -> list[Path]:
    """The node's certificates from earlier authorities, oldest first."""
    try:
        current = _content(directory / CERTIFICATE)
        others = [path for path in directory.glob("certificate-*.pem") if _content(path) != current]
        return sorted(others, key=os.path.getmtime)
    except OSError, StartupError:
        return []


def install_renewed(certificate: Certificate, issued: str) -> None:
    """Replace the node's `certificate` with `issued`, which is for the same key. Raises StartupError."""
    if _content(certificate.path) != certificate.pem:
        raise StartupError(f"{certificate.path} has changed since the node started.")
    _save_own(certificate.path, Key.from_pem(certificate.pem).pem + issued + certificate.authority)
    certificate.reload()


def check_certificate(directory: Path, advertised: str, others: Iterable[str], can_renew: bool = False) -> list[str]:
    """Raise StartupError unless the certificate in `directory` covers the host that the node has `advertised` to
    clients, or the node `can_renew` it. Returns a list with one warning if it lacks some of the names in `others`."""
    path = directory / CERTIFICATE
    issued = _issued(path)
    remedy = "Start the node with --join and a new code from `ddb invite`. It will keep its identity and data."
    if not can_renew and not is_for(issued, advertised):
        raise StartupError(
            f"The certificate in {path} is not valid for {advertised}, so clients would reject it. {remedy}"
        )
    shown = f"SHA-256 fingerprint: {fingerprint(issued).hex()}"
    advice = plainly(f"If a browser warns about this node's certificate, check its {shown}")
    log.info("certificate %s", shown, extra=advice)
    if lacking := ", ".join(host for host in others if not is_for(issued, host)):
        return [
            f"The certificate for {advertised} does not cover {lacking}, so clients that connect by that name will "
            f"reject it. {remedy}"
        ]
    return []


def _content(path: Path) -> str:
    """The text of a file, which is empty if there is no such file. Raises StartupError if it can't be read."""
    try:
        return text.read(path, "replace")  # tolerate bad bytes: the key may be intact even if a certificate is damaged
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise StartupError(f"Could not read {path}: {why(error)}.") from None


def _issued(path: Path) -> str:
    return first_certificate(_content(path))


def _code_in(path: Path) -> str:
    """Find the join code in a file, which may contain the whole output of `ddb invite`. Raises StartupError if the file
    has no code, or several."""
    content = _content(path)
    # If the file has a whole command, search only after --join. A host name before it could look like a code.
    codes = CODE.findall(content.partition("--join ")[2] or content)
    if len(set(codes)) != 1:
        what = "multiple join codes" if codes else "no join code"
        found = f"{path} contains {what}" if path.exists() else f"{path} does not exist"
        raise StartupError(f"{found}. Create the file on the registry's host: ddb invite > {shlex.quote(path.name)}")
    return str(codes[0])


def _parts(code: str) -> tuple[bytes, bytes]:
    """Split a join `code` into the first bytes of the authority's fingerprint, and the secret. Raises StartupError if
    it is malformed."""
    with contextlib.suppress(ValueError):
        # The code may come from "$(cat FILE)", so it may have a byte order mark or a line ending.
        raw = b32decode(text.decode(os.fsencode(code)).upper().replace("-", "").strip())
        if len(raw) == FINGERPRINT_BYTES + SECRET_BYTES:
            return raw[:FINGERPRINT_BYTES], raw[FINGERPRINT_BYTES:]
    raise StartupError(
        "Invalid join code. Copy the entire code that the registry printed, or use --join-file to read it from a file."
    )


def _join(
    registry: tuple[str, int], prefix: bytes, request: Callable[[], dict[str, Any]], patience_s: float
) -> tuple[str, str]:
    """Ask the registry for a certificate. Returns it, and the certificate of the authority. Raises StartupError.

    The first connection is unverified, and only fetches the authority's certificate, whose fingerprint must begin with
    `prefix`. The second verifies the registry against that authority, and sends `request()` with its secret.
    """
    where = format_address(*registry)
    give_up_at = time.monotonic() + patience_s
    logged = ""
    while True:
        try:
            try:
                pem = str(ask(registry, unverified(), {"op": "authority"})["authority"])
            except StartupError:  # a registry answers this to anybody
                raise StartupError(
                    f"The server at {where} is not a registry. Set -ra to the registry's address."
                ) from None
            # Keep only the certificate that the fingerprint covers. Otherwise an attacker could append a second
            # authority to `pem`, and OpenSSL would trust both.
            authority = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(pem))
            if not fingerprint(authority).startswith(prefix):
                raise StartupError(
                    f"The server at {where} is not the registry that issued this join code. If you restarted the "
                    "registry, check that it and this node are in their original directories."
                )
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(cadata=authority)
            return str(ask(registry, context, request(), REGISTRY)["certificate"]), authority
        except (OSError, ValueError, LookupError) as error:
            cause = reason_of(error) if isinstance(error, ssl.SSLError) else why(error)
            if isinstance(error, ssl.SSLError | ConnectionAbortedError) or time.monotonic() > give_up_at:
                message = f"Could not get a certificate from the registry at {where}: {cause}."
                if NO_TLS in cause:
                    raise StartupError(message, open_registry=True) from None
                raise StartupError(f"{message} {REACH_REGISTRY}", no_network=cause.endswith(NO_NETWORK)) from None
            if cause != logged:
                news = f"waiting for the registry at {where}: {cause}. {REACH_REGISTRY}"
                log.warning("%s", news, extra=plainly(f"This node is {news}"))
                logged = cause
            time.sleep(0.2)


def ask(address: tuple[str, int], context: ssl.SSLContext | None, request: dict[str, Any], machine: str = "") -> Any:
    """Send `request` to the server at `address`, and wait for its reply.

    With a `context`, the connection uses TLS, and the server's certificate must name `machine` if that is given. Raises
    OSError, or a DdbError if the reply is invalid or an error.
    """

    def encrypt(sock: socket.socket) -> socket.socket:
        assert context is not None
        try:
            encrypted = context.wrap_socket(sock)
        except ssl.SSLError as error:
            raise ConnectionAbortedError(reason_of(error)) from None
        if machine and (found := name_in(encrypted.getpeercert())) != machine:
            encrypted.close()
            raise ConnectionAbortedError(f"its certificate belongs to {found}, not the {machine}")
        return encrypted

    with dial(address, REPLY_TIMEOUT_S, None, None if context is None else encrypt) as connection:
        connection.sendall(wire.frame(strict_json.encode(request)))
        parser = wire.FrameBuffer(1 << 20)
        while not (payloads := parser.feed(connection.recv(1 << 16) or b"?")) and parser.error is None:
            pass
    if not payloads:
        raise StartupError(f"The server at {format_address(*address)} did not send a valid ddb response.")
    reply = strict_json.decode(payloads[0])
    if reply.get("ok") is not True:
        raise StartupError(str(reply.get("message")))
    return reply


def _own_key(path: Path) -> Key:
    """Load the node's private key from `path`, or generate one. A new key is saved before it is used, so that a node
    that is killed while joining asks again with the same key."""
    if not path.exists():
        _save_own(path, Key.new().pem)
    try:
        return Key.from_pem(_content(path))
    except ValueError:
        raise StartupError(
            f"The key in {path} is corrupt. Restore that file, or start the node with an empty data directory and a "
            "new join code to join as a new member."
        ) from None


def _save_own(path: Path, pem: str) -> None:
    try:
        _save(path, pem)
    except OSError as error:
        raise StartupError(f"Could not write {path}: {why(error)}.") from None
