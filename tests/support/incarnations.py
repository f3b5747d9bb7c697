"""Nodes that consist of little more than `Incarnations`, and introduce themselves by a function call."""

from __future__ import annotations

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from ddb.cluster.autopilot import Autopilot
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.incarnations import Incarnations
from ddb.cluster.moves import Claim, Move, Moves
from ddb.cluster.saved_network import SavedNetwork
from ddb.cluster.voters import MemberHealth, Timeouts
from ddb.config import NodeSettings
from ddb.errors import BadRequest, IdentityInUse, Outdated, ShuttingDown
from ddb.net.addresses import Ends
from ddb.protocol.messages import Configuration, Contact, Member
from ddb.storage.data_directory import DataDirectory
from ddb.tools.sim.disk import SimDisk

HOME = Path("/data")
IDS = ("a", "b", "c")


class Node:
    """As much of a node as its checks look at. `disk` holds its data; `leads` and `hears` say how its cluster is."""

    def __init__(
        self,
        id: str,
        disk: SimDisk | None = None,
        accept_outdated: bool = False,
        time: float = 0.0,
        last_index: int = 7,
    ) -> None:
        self.id = id
        self.disk = disk or SimDisk(random.Random(1))
        self.data = DataDirectory(HOME, disk=self.disk, new_id=lambda: f"{random.getrandbits(40):x}")
        self.time = time
        self.leads = False
        self.hears = set(IDS)
        self.connected: dict[str, Contact] = {}
        self.introductions: dict[str, dict[str, Any]] = {}
        self.refusals: dict[str, dict[str, Any]] = {}
        self.aside = False
        config = Configuration("c", "raft", tuple(Member(id, id, f"{id}:1", voter=True) for id in IDS))
        self.hears_leader = False
        raft = SimpleNamespace(
            id=id, config=config, has_committed_in_term=True, hears_leader=lambda now: self.hears_leader,
            log=SimpleNamespace(last_index=last_index, last_term=1), term=1, leader="b", losses=SimpleNamespace(suspected=False),
        )  # fmt: skip
        self.state: Any = SimpleNamespace(raft=raft, is_leader=False, leaderless_s=lambda now: now)
        self.peers: Any = SimpleNamespace(
            introduced=lambda: self.connected,
            introductions=lambda: self.introductions,
            refusals=lambda: self.refusals,
            fall_silent=Mock(),
            is_welcomed_by=lambda id: True,
            ends_from=lambda id: Ends(),
            loop=SimpleNamespace(now=self.now),
        )
        self.contacts = SimpleNamespace(may_have_peers=True)
        self.removals = Mock()
        autopilot = Autopilot(self.state, Timeouts(), Mock(), self.now, Mock())
        autopilot.health = self.health
        identity = NodeIdentity(self.data, id, f"{id}:1", 0.0)
        saved = SavedNetwork(HOME, self.disk)
        moves = Moves(identity, raft, self.peers, saved, NodeSettings(HOME), dict, Mock(), Mock())
        moves._ask = Mock()
        moves.introduction = lambda *_: {}
        moves.judge = self._judge
        self.incarnations = Incarnations(
            identity,
            self.state,
            self.peers,
            self.contacts,
            self.removals,
            autopilot,
            moves,
            accept_outdated,
            self.stop_serving,
            self.now,
        )
        self.incarnations.start()

    def _judge(self, claim: Claim) -> Move:
        """Refuse only a second process at another address. tests/cluster/test_moves.py covers the real rules."""
        other = self.connected.get(claim.id)
        return Move.COPY if other and other.address != claim.address else Move.ADMIT

    def now(self) -> float:
        return self.time

    def health(self) -> dict[str, MemberHealth]:
        return {id: MemberHealth(0.0 if id in self.hears else 99.0, True) for id in IDS if id != self.id}

    def stop_serving(self) -> None:
        self.aside = True

    def meets(self, other: Node, address: str | None = None, **fields: Any) -> dict[str, Any] | None:
        """`other` introduces itself, with some `fields` replaced. Returns the refusal, if there is one."""
        self.state.is_leader = self.leads
        address = address or f"{other.id}:1"
        introduction = {
            "id": other.id,
            "name": other.id,
            "address": address,
            **other.incarnations.introduction(self.id),
            **fields,
        }
        try:
            self.incarnations.check(introduction)
        except (BadRequest, Outdated, IdentityInUse, ShuttingDown) as error:
            return {"error": error.code, "message": error.message, **error.fields}
        self.connected[other.id] = Contact(other.id, other.id, address)
        self.introductions[other.id] = introduction
        self.incarnations.remember_members()
        return None

    def loses(self, other: Node) -> None:
        """The connection with `other` breaks."""
        del self.connected[other.id], self.introductions[other.id]

    def starts_again(self, disk: SimDisk | None = None, **options: Any) -> Node:
        """The same member after a restart, perhaps on another `disk`."""
        self.data.close()
        return Node(self.id, disk or self.disk, **options)


def restored(judge: Node, **flags: Any) -> Node:
    """The member a, whose disk was copied before a start that `judge` saw, and then restored."""
    first = Node("a")
    judge.meets(first)
    judge.loses(first)
    first.data.close()
    backup = first.disk.copy()
    second = first.starts_again()
    assert judge.meets(second) is None
    judge.loses(second)
    return second.starts_again(backup, **flags)
