"""The decisions of moves.py, as a table. Node B judges a newcomer that claims to be C."""

from __future__ import annotations

import pytest

from ddb.cluster.moves import Claim, Knowledge, Move, decide_move

# C has moved while A is down, and nobody answers at its old address.
MOVED = {
    "id": "c", "starts": ["1-old", "2-new"], "address": "new:1", "released_by": [], "log_end": [2, 5],
    "voters": ["a", "b", "c"], "listed_at": "old:1",
}  # fmt: skip
KNOWN = Knowledge(
    "b", [2, 5], ["a", "b", "c"], present={"b", "c"}, has_leader_without=False, listed_at="old:1", seen_at="old:1",
    source="", admitted="1-old", connected=None, answer="",
)  # fmt: skip

IN_PLACE = {"address": "old:1", "from": "old"}
VOUCHED = {"vouched": True}
RELEASED = {"released_by": ["a", "b"]}
NEWER = {"log_end": [3, 1]}
LISTED = {**NEWER, "listed_at": "new:1"}
LED = {"has_leader_without": True}
ORIGINAL_CONNECTED = {"connected": "1-old"}
UNKNOWN = {"listed_at": "", "seen_at": "", "voters": ["a", "b", "d"]}
JOINING = {**UNKNOWN, "voters": [], "log_end": [0, 0]}
FIVE = {"voters": list("abcde"), **LED}

CASES = {
    "an ordinary restart": (IN_PLACE, {"answer": None}, Move.ADMIT),
    "a restart behind NAT": ({**IN_PLACE, "from": "nat"}, {"source": "nat", "answer": None}, Move.ADMIT),
    "a restart behind a forwarded port": ({**IN_PLACE, "forwarded": True}, {"answer": None}, Move.ASK),
    "the old source alone": ({"from": "old"}, {}, Move.WAIT),
    "a reconnection": ({}, {"admitted": "2-new"}, Move.ADMIT),
    "a reconnection beside its old connection": ({}, {"admitted": "2-new", "connected": "2-new"}, Move.ADMIT),
    "a restart after a power failure": (IN_PLACE, {**ORIGINAL_CONNECTED, "answer": None}, Move.ASK),
    "... once it answers": (IN_PLACE, {**ORIGINAL_CONNECTED, "answer": "2-new"}, Move.ADMIT),
    "... if nobody answers": (IN_PLACE, ORIGINAL_CONNECTED, Move.COPY),
    "a new source that answers at the address": ({"address": "old:1"}, {"answer": "2-new"}, Move.ADMIT),
    "a clone with its original's --advertise": ({"address": "old:1", **VOUCHED}, {}, Move.ASK),
    "a lost automatic address": ({"address": "old:1", "automatic": True}, {}, Move.WAIT),
    "the original is connected": (VOUCHED, {**ORIGINAL_CONNECTED, "answer": None}, Move.COPY),
    "the original answers": (VOUCHED, {"answer": "1-old"}, Move.COPY),
    "the original may answer": (VOUCHED, {"answer": None}, Move.ASK),
    "the log has the new address": ({"from": "new"}, {"listed_at": "new:1"}, Move.ADMIT),
    "... but another is connected": ({}, {"listed_at": "new:1", **ORIGINAL_CONNECTED, "answer": "2-new"}, Move.COPY),
    "the log lacks the new address": ({"from": "new"}, {"seen_at": "new:1"}, Move.ADMIT),
    "a member that this node has never met": ({}, {"seen_at": ""}, Move.WAIT),
    "a newer log has the new address": (LISTED, {}, Move.ADMIT),
    "... but this is a clone elsewhere": ({**LISTED, "from": "other"}, {}, Move.WAIT),
    "... or on a spare port": ({**LISTED, "forwarded": True}, {}, Move.WAIT),
    "... or the original answers": (LISTED, {"answer": "1-old"}, Move.COPY),
    "an old log has the new address": ({"listed_at": "new:1"}, {}, Move.WAIT),
    "consent": (VOUCHED, {}, Move.ADMIT),
    "a voucher for a stale log": ({**VOUCHED, "lacks": [2, 6]}, {}, Move.WAIT),
    "a voter is down": (RELEASED, {}, Move.WAIT),
    "the others have a leader": ({}, LED, Move.RELEASE),
    "all voters are present": ({}, {"present": {"a", "b"}}, Move.RELEASE),
    "a learner releases nobody": ({}, {**LED, "own_id": "l"}, Move.WAIT),
    "released": (RELEASED, LED, Move.ADMIT),
    "released by itself and strangers": ({"released_by": ["b", "c", "x"]}, LED, Move.RELEASE),
    "released, and this log is recent": ({**RELEASED, "lacks": [2, 5]}, LED, Move.ADMIT),
    "released, but both logs are stale": ({**RELEASED, "lacks": [2, 6]}, LED, Move.RELEASE),
    "released by two of five": (RELEASED, FIVE, Move.RELEASE),
    "released by three of five": ({"released_by": list("abd")}, FIVE, Move.ADMIT),
    "released by two of four": (RELEASED, {"voters": list("abcd"), **LED}, Move.RELEASE),
    "released by the only other voter": ({"released_by": ["b"]}, {"voters": ["b", "c"]}, Move.ADMIT),
    "the only voter": ({}, {"voters": ["c"]}, Move.ADMIT),
    "a newer log has dropped the dead voter": ({**NEWER, "voters": ["b", "c"]}, {}, Move.RELEASE),
    "an older log has no say": ({"log_end": [1, 9], "voters": ["b", "c"]}, {}, Move.WAIT),
    "nor has an equal one": ({"voters": ["b", "c"]}, {}, Move.WAIT),
    "a new node": ({"moved": True}, UNKNOWN, Move.ADMIT),
    "a new node with a newer log": ({**NEWER, "listed_at": None}, UNKNOWN, Move.ADMIT),
    "a voter that this node has missed": (NEWER, UNKNOWN, Move.WAIT),
    "... at its own address": ({**NEWER, **IN_PLACE}, UNKNOWN, Move.ADMIT),
    "a joining node meets a member": ({}, JOINING, Move.ADMIT),
    "... that has moved": ({"moved": True}, JOINING, Move.WAIT),
    "... and was admitted": ({"moved": True, **VOUCHED}, JOINING, Move.ADMIT),
    "malformed releases": ({"released_by": "ab"}, LED, Move.RELEASE),
    "malformed positions": ({**RELEASED, "lacks": [2, "x"], "log_end": "x", "voters": [[]]}, LED, Move.ADMIT),
    "a malformed flag": ({"vouched": "no"}, {}, Move.WAIT),
}


@pytest.mark.parametrize("case", CASES)
def test_decide_move(case):
    said, known, move = CASES[case]
    assert decide_move(Claim.parse(MOVED | said, said.get("from", "new")), KNOWN._replace(**known)) is move
