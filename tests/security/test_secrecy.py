"""Keys that a user may not read have no influence on the answers to this user.

Two simulated clusters get the same requests of a user, and between them different ones of others, about keys, leases
and sessions that the user may not see. The answers are the same. The requests are drawn from the table of all
operations, so a new operation is tested by itself.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest

from ddb.tools.verify import hostile_values
from tests.support.operations import Given, table
from tests.support.proving import few, size
from tests.support.secured import Reply, Talk, add_user
from tests.support.simulated import Simulated

RIGHTS = {"mine/": "rw", 'read"/': "r", "ddb/queue/mine/": "rw"}
OPEN = ["mine/a", "mine/b", "mine/" + hostile_values.KEYS[0], 'read"/a', 'read"/b']
SECRET = ["", "mine", "mine0", 'read"', "secret/a", "secret/b", "zz", *hostile_values.KEYS[:2]]
STEPS = 150
TEMPLATES = [{"op": row.op, **row.fields} for row in table(Given())]
OPERATIONS = sorted({template["op"] for template in TEMPLATES} - {"metrics"})  # which needs a real host
OF_DATA = [
    op
    for op in OPERATIONS
    if any({"key", "prefix", "ops", "lease", "client"} & t.keys() for t in TEMPLATES if t["op"] == op)
]
FIELDS = [(name, value) for template in TEMPLATES for name, value in template.items() if name != "op"]
FIELDS += {"limit": 2, "reverse": True, "keys_only": True, "read": "stale", "start": "", "end": "", "to": 1}.items()
MORE: list[Reply] = [
    {},
    {},
    {"client": 1, "seq": 1},
    {"if": [{"key": "", "exists": True}]},
    {"if": [{"prefix": "", "count": 1}]},
]
FIRST = 9  # the first revision after the users were added
FOUNDATIONS = range(FIRST, FIRST + 12, 2)  # revisions at which others have made a lease or a session


def drawn(rng: random.Random, last: int, own: list[int]) -> Reply:
    """A random request: a template from the table of operations, with random keys, revisions, numbers and perhaps extra
    fields. `own` are the ids of the user's leases and sessions."""
    op = rng.choice(rng.choice([OPERATIONS, OF_DATA, OF_DATA]))
    request = {**rng.choice([template for template in TEMPLATES if template["op"] == op]), **rng.choice(MORE)}
    for name, value in rng.sample(FIELDS, rng.choice([0, 0, 0, 0, 1])):
        request.setdefault(name, value)
    if request["op"] == "txn":
        request["then"] = rng.choices(TEMPLATES, k=rng.choice([0, 0, 1])) + request["then"]
    return {name: _drawn(rng, last, own, name, value) for name, value in request.items()}


def _drawn(rng: random.Random, last: int, own: list[int], name: str, value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _drawn(rng, last, own, name, inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_drawn(rng, last, own, name, inner) for inner in value]
    if name in ("key", "start", "end"):
        return rng.choice(OPEN if rng.random() < 0.7 else SECRET)
    if name == "queue":
        return rng.choice(["mine", "mine", "secret", None])
    if name == "prefix":
        return rng.choice([*RIGHTS, *RIGHTS, "mine/a", "mine", "secret/", ""])
    if name in ("lease", "client", "rev", "from", "to"):
        return rng.choice([*own, *FOUNDATIONS, rng.randint(1, last)])
    return rng.randrange(1, 3) if name == "seq" else value


def of_others(rng: random.Random, last: int) -> Reply:
    """A request of somebody else about secret keys. It takes one entry of the log."""
    key, lease = rng.choice([key for key in SECRET if key]), rng.choice([None, rng.randint(1, last)])
    return rng.choice([
        {"op": "put", "key": key, "value": rng.choice(hostile_values.STRINGS), "lease": lease},
        {"op": "incr", "key": key},
        {"op": "queue_put", "queue": "secret", "value": 1},
        {"op": "delete", "key": key},
        {"op": "lease_grant", "ttl": 3600},
        {"op": "session_open"},
        {"op": "session_close", "client": last},
        {"op": "put", "key": key, "value": 1, "client": rng.randint(1, last), "seq": 1},
    ])  # fmt: skip


def foundations(rng: random.Random) -> Iterator[Reply]:
    """Leases with secret keys, and sessions with secret replies."""
    for rev in FOUNDATIONS:
        key, value = rng.choice(SECRET[4:]), rng.random()
        if rng.random() < 0.5:
            yield {"op": "lease_grant", "ttl": 3600 + rng.random()}
            yield {"op": "put", "key": key, "value": value, "lease": rev}
        else:
            yield {"op": "session_open"}
            yield {"op": "txn", "then": [{"op": "put", "key": key, "value": value}, {"op": "get", "key": key}],
                   "client": rev, "seq": 1}  # fmt: skip


def answers(seed: int, secret_seed: int, token: str) -> Iterator[Any]:
    """The answers to the user in one cluster, and the events of its watches in the end."""
    rng, secret = random.Random(seed), random.Random(secret_seed)
    simulated = Simulated(3, seed)
    simulated.settle()
    add_user(simulated, "user", RIGHTS)
    add_user(simulated, "admin", {"": "admin"})
    others = Talk(simulated, simulated.leader, None)
    places = {at: Talk(simulated, at, token) for at in ("n1", "n2", "n3")}
    watches: list[Talk] = []
    own: list[int] = []
    replies = [others.ask(**request) for request in foundations(secret)]
    assert [reply["rev"] for reply in replies] == list(range(FIRST, FIRST + len(replies)))
    for last in range(FIRST + 12, FIRST + 12 + STEPS):
        if last % 3 == 0:
            others.ask(**of_others(secret, last))
        request, at = drawn(rng, last, own), rng.choice(list(places))
        talk = places[at]
        if request["op"] in ("watch", "peer"):  # the connection serves nothing else any more
            talk = Talk(simulated, at, token)
            watches.append(talk)
        reply = talk.ask(**request)
        own += [reply[name] for name in ("lease", "client") if reply["ok"] and name in reply]
        yield request, reply
    simulated.run(4.0)
    yield [watch.received for watch in watches]


@pytest.mark.proof
@pytest.mark.parametrize("seed", few(range(size(2, 100))))
def test_keys_that_a_user_cannot_read_never_affect_their_replies(secured_nodes: None, seed: int) -> None:
    said = 0
    for one, other in zip(answers(seed, 1, "user"), answers(seed, 2, "user"), strict=True):
        assert one == other
        said += type(one) is tuple and one[1].get("ok") is True
    assert said > STEPS / 5


def test_hidden_keys_do_affect_the_replies_to_an_administrator(secured_nodes: None) -> None:
    """The secret keys do change an administrator's answers. This shows that the test above is able to fail."""
    both = zip(answers(0, 1, "admin"), answers(0, 2, "admin"))
    assert any(one != other for one, other in both)
