"""A node's connection to the registry: the node says where it is, and learns where the others are.

If the registry can't be reached, the node keeps what it knows, and the cluster goes on. The node connects again five
times a second. So a registry that was restarted or wiped hears of the existing cluster before it would let anybody
begin a new one.
"""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from ddb import strict_json, wire
from ddb.errors import BadRequest, DdbError, IdentityInUse, WrongCluster
from ddb.net.addresses import Encrypt, Ends
from ddb.net.connection import Connection
from ddb.net.loop import Loop, Timer
from ddb.net.this_host import LOOKUP_TIMEOUT_S
from ddb.protocol.host_port import format_address, parse_address
from ddb.protocol.messages import Contact
from ddb.protocol.phrases import NO_OPERATION
from ddb.security.joining import REACH_REGISTRY
from ddb.util.log_once import LogOnce
from ddb.util.terminal import plainly

log = logging.getLogger(__name__)

RETRY_S: Final = 0.2
REPLY_TIMEOUT_S: Final = 2.0  # if the registry does not reply within this time, the node reconnects
REGISTER_EVERY_S_MAX: Final = 60.0
USER_MARK: Final = "user:"  # how the mark of a removed user begins (service/removed_users.py)
MARKS_MAX: Final = 1000  # in one registration
GIVE_WAY: Final = "give_way"  # in a refusal: the node should leave its unused cluster for the registry's
CHECK_ADDRESS: Final = "Set -ra to the address that the registry logs at startup (port 8080 by default)."
NOT_A_REGISTRY: Final = f"it sent an unexpected response. {CHECK_ADDRESS}"
IS_A_NODE: Final = f"it is a node. {CHECK_ADDRESS}"
UNREACHED: Final = f"Start the registry if it is down. {CHECK_ADDRESS} {REACH_REGISTRY}"


class Discovery:
    """The connection of one node to the registry at `address`.

    `introduce()` returns the fields of the `register` request. `on_nodes(contacts, cluster)` is called with each list
    of nodes that the registry sends. `on_replaced(why)` is called if the registry says that a new cluster has replaced
    this node's cluster, but only until the node has registered for the first time.
    """

    def __init__(
        self,
        loop: Loop,
        address: tuple[str, int],
        introduce: Callable[[], dict[str, Any]],
        on_nodes: Callable[[dict[str, Contact], str | None], None],
        on_replaced: Callable[[str], None],
        encrypt: Encrypt | None = None,
    ) -> None:
        self.where = format_address(*address)
        self.was_asked = False  # true once the first attempt to register has ended, with or without success
        self.registered = False  # the registry has accepted this node on the present connection
        self.warning: str | None = None  # the current problem with the registry, which `status` shows
        self.refusal: str | None = None  # the error code of the latest registration on the present connection
        self.remedy = UNREACHED  # what to do while the node is not registered
        self.removed = frozenset[str]()  # the nodes, machines and users' marks that the registry lists as removed
        self.removed_users: set[str] = set()  # the marks that this node reports, unless the registry lists them
        self.sources: dict[str, str] = {}  # by id: the IP addresses from which nodes with automatic addresses register
        self.ends = Ends()  # those of the latest connection
        self.on_open: Callable[[Ends], None] = lambda ends: None  # called before the first request on a connection
        # If set, the node sends `resolve` before it first registers, and this gets the reply (cluster/advertising.py).
        self.settle_address: Callable[[dict[str, Any]], None] | None = None
        # These three are set by cluster/join_problems.py, which explains them.
        self.on_failure: Callable[[str], None] = lambda cause: None
        self.advise: Callable[[str], str] = lambda cause: ""
        self.on_registered: Callable[[str | None, bool], None] = lambda cluster, has_other_hosts: None
        # Called when the registry accepts a request after it has refused this node, or on a new connection.
        self.on_accepted: Callable[[dict[str, Any]], None] = lambda request: None
        self._request: dict[str, Any] = {}  # the latest registration
        self._loop = loop
        self._address = address
        self._introduce = introduce
        self._on_nodes = on_nodes
        self._on_replaced: Callable[[str], None] | None = on_replaced  # `None` after the first registration
        self._encrypt = encrypt
        self._waiting: list[Callable[[dict[str, Any]], None]] = []  # the callbacks of unanswered requests, oldest first
        self._channel: Connection | None = None  # `None` between a broken connection and the next attempt
        self._timer: Timer | None = None
        self._log_once = LogOnce()
        self._logged_reasons: set[str] = set()  # why connections have failed since the node was last registered
        self._was_refused = False  # the registry has refused this node on the present connection
        self._closed = False

    def start(self) -> None:
        """Connect, and register."""
        self._connect()

    def at(self, ip: str) -> str:
        """The registry's port at another IP address."""
        return format_address(ip, self._address[1])

    def ask(self, request: dict[str, Any], answer: Callable[[dict[str, Any]], None]) -> None:
        """Send `request`. `answer` gets the reply, unless the connection breaks first."""
        if self._channel is not None:
            self._waiting.append(answer)
            self._channel.send(wire.frame(strict_json.encode(request)))

    def register(self) -> None:
        """Send this node's address and cluster to the registry. Call it again when either changes."""
        if self._channel is None:
            return
        timeout_s = REPLY_TIMEOUT_S
        if self.settle_address is None:
            self._request = {"op": "register", **self._introduce()}
            if marks := self.removed_users - self.removed:
                self._request["removed_users"] = sorted(marks)[:MARKS_MAX]
            self.ask(self._request, self._registered)
        else:
            timeout_s += LOOKUP_TIMEOUT_S
            self.ask({"op": "resolve", "id": self._introduce()["id"], "host": socket.gethostname()}, self._resolved)
        self._schedule(timeout_s, partial(self._channel.end, f"no response within {timeout_s:g} s"))

    def report_removed(self, marks: list[str]) -> None:
        """Tell the registry, as soon as possible, that the users with these `marks` were removed."""
        self.removed_users.update(marks)
        if self.registered and not self._closed:
            self.register()

    def _resolved(self, reply: dict[str, Any]) -> None:
        if reply.get("error") not in (None, BadRequest.code):  # after a bad request, `register` finds the cause
            self._registered(reply)
        elif self.settle_address is not None and not self._closed:
            self.settle_address(reply)
            self.settle_address = None
            self.register()

    def close(self) -> None:
        """Tell the registry that the node leaves, and close the connection. May be called twice."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._channel is not None:
            self._channel.send(wire.frame(strict_json.encode({"op": "unregister", "id": self._introduce()["id"]})))
            self._channel.close_when_flushed()

    def _connect(self) -> None:
        if not self._closed:
            self._channel = channel = self._loop.connect(self._address, encrypt=self._encrypt)
            channel.on_open = lambda: self._on_open(channel)
            channel.on_payload = self._on_payload
            channel.on_close = lambda: self._on_close(channel)

    def _on_open(self, channel: Connection) -> None:
        self.ends = channel.ends
        self.on_open(self.ends)
        self.register()

    def _on_close(self, channel: Connection) -> None:
        self._channel = None
        self.registered = False
        self.refusal = None
        if channel.parser.error is not None and not self._closed:  # a web server, for example
            self._refused(NOT_A_REGISTRY)
        was_refused = self._was_refused
        self._was_refused = False
        self._waiting.clear()
        if self._closed:
            return
        if not was_refused:  # after a refusal, keep the registry's own explanation as the warning
            self.remedy = UNREACHED
            advice = self._failed(channel.reason)
            if self._logged_reasons and channel.reason not in self._logged_reasons:
                log.info("The registry at %s still can't be reached (%s).", self.where, channel.reason)
            self._warn(
                f"The registry at {self.where} can't be reached ({channel.reason}). New nodes can't join until it is "
                f"back; if it has moved, restart the members one at a time with the new address in -ra. Members that "
                f"have all moved also need it to find each other.{advice}",
                is_new=bool(advice) or not self._logged_reasons,
            )
            self._logged_reasons.add(channel.reason)
        self._schedule(RETRY_S, self._connect)

    def _schedule(self, delay_s: float, fn: Callable[[], None]) -> None:
        """Call `fn` after `delay_s`. There is only one timer, so this cancels the call that was scheduled before."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, fn)

    def _on_payload(self, payload: bytes) -> None:
        try:
            reply = strict_json.decode(payload)
        except DdbError:
            self._refused(NOT_A_REGISTRY)
            return
        if self._waiting:
            self._waiting.pop(0)(reply)

    def _registered(self, reply: dict[str, Any]) -> None:
        self.refusal = reply.get("error")
        self.removed = frozenset(map(str, reply.get("removed", ())))
        if str(reply.get("message")).startswith(f"{NO_OPERATION} 'register'"):  # as a node answers
            self._refused(IS_A_NODE)
            return
        if reply.get("ok") is not True:
            is_our_registry = reply.get("error") not in (None, BadRequest.code, WrongCluster.code)
            cause = GIVE_WAY if reply.get(GIVE_WAY) is True else str(self.refusal)
            advice = "" if reply.get("replaced") or self._closed else self._failed(cause)
            self._refused(f"{reply.get('message', NOT_A_REGISTRY)}{advice}", is_our_registry)
            if reply.get("replaced") is True and self._on_replaced is not None:
                self._on_replaced(str(reply["message"]))
            return
        try:
            now = self._loop.now()
            contacts = {
                str(n["id"]): Contact(str(n["id"]), str(n["name"]), str(n["address"]), now - float(n["age"]))
                for n in reply["nodes"]
            }
            for contact in contacts.values():
                parse_address(contact.address)
            # A node without a source runs on the registry's host.
            given = dict(reply.get("sources", {}))
            self.sources = {id: str(ip_address(ip)) if ip else self.ends.remote for id, ip in given.items()}
            cluster = reply["cluster"]
            ttl_s = float(reply["ttl"])
            if not (cluster is None or type(cluster) is str) or not ttl_s > 0:
                raise ValueError("invalid cluster id or ttl")
        except KeyError, TypeError, ValueError, DdbError:
            self._refused(NOT_A_REGISTRY)
            return
        if not self.registered:
            self.on_accepted(self._request)
        self.was_asked = True
        self.registered = True
        self._was_refused = False
        self._logged_reasons.clear()
        self._on_replaced = None
        if type(warning := reply.get("warning")) is str:
            self._warn(warning)
        else:
            self.warning = None
            if self._log_once.new("registered"):
                news = f"registered with the registry at {self.where}"
                log.info("%s", news, extra=plainly(f"This node has {news}"))
        if not self._closed:
            self._schedule(min(max(ttl_s / 3, RETRY_S), REGISTER_EVERY_S_MAX), self.register)
            self._on_nodes(contacts, cluster)
            self.on_registered(cluster, reply.get("other_hosts") is True)

    def _failed(self, cause: str) -> str:
        """Let the node act on a failure to register, which may end it. Otherwise, return advice."""
        self.on_failure(cause)
        return self.advise(cause)

    def _refused(self, why: str, is_our_registry: bool = False) -> None:
        """Warn that the registration was refused, and retry soon. `is_our_registry` is false if the server at
        that address serves another cluster, or is no registry at all."""
        self._was_refused = True
        self.registered = False
        self.remedy = why[:1].upper() + why[1:]
        if is_our_registry:
            self._warn(f"The registry at {self.where} rejected this node: {why}")
        else:
            self._warn(f"{self.where} is not this node's registry: {why}")
        self._schedule(RETRY_S if self.refusal == IdentityInUse.code else 1.0, self.register)

    def _warn(self, message: str, is_new: bool = True) -> None:
        """Make `message` the current warning. Log it too if `is_new` is true and it was not the last message logged."""
        self.warning = message
        gist = re.sub(r"[\d,]+ keys|revision \d+", "", message)  # these change with every write
        if is_new and self._log_once.new(gist):
            log.warning("%s", message)
        if not self.was_asked:
            self.was_asked = True
            self._on_nodes({}, None)
