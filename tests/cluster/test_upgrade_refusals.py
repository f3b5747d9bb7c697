"""Nodes of the previous release and of this one store identical replies when they refuse a write in a session.

Sessions never store `overloaded`, and rights are checked before the session is consulted.
"""

import ast
import itertools
import re

import pytest

from tests.support import releases
from tests.support.processes import REPOSITORY
from tests.support.upgrading import agreed

NAME = 'it\'s "a" \\ 🙂' * 8  # long enough to be shortened in a message
MANY, LARGE = {"prefix": "many/"}, {"prefix": "large/"}
PINNED = (REPOSITORY / "tests/state/stored_texts.txt").read_text(encoding="utf-8")
# The first needs feature level 1, and the others can't occur in a session.
NOT_PROVOKED = "where a session keeps|The log has a|There is (a|no) user"


def refused_writes(full_lease):
    yield {"op": "incr", "key": NAME}
    yield {"op": "incr", "key": "huge"}
    yield {"op": "incr", "key": "many/1", "by": 10**4300 - 1}
    yield {"op": "batch", "ops": [{"op": "put", "key": "a", "value": 1}, {"op": "incr", "key": NAME}]}
    yield {"op": "put", "key": "a", "value": 1, "lease": 2**50}
    yield {"op": "put", "key": "a", "value": 1, "lease": full_lease}
    yield {"op": "lease_revoke", "lease": 2**50}
    yield {"op": "queue_take", "queue": "q", "lease": 2**50}
    yield {"op": "queue_complete", "queue": "q", "number": 7, "lease": full_lease}
    yield {"op": "queue_give_back", "queue": "q", "number": 7, "lease": full_lease}
    yield {"op": "txn", "then": [{"op": "delete_range", **MANY}]}
    yield {"op": "txn", "then": [{"op": "count", **MANY}] * 3}
    yield {"op": "txn", "then": [{"op": "get", "key": "large/0"}] * 17}
    yield {"op": "txn", "if": [{"key": f"large/{number}", "value": 1, "op": "!="} for number in range(17)]}
    yield {"op": "txn", "if": [{**LARGE, "count": 17}]}
    yield {"op": "txn", "if": [{"prefix": prefix, "count": 10_000} for prefix in ("ma", "man", "many")]}


@pytest.mark.slow
def test_digests_agree_after_every_kind_of_refused_write(cluster):
    three = cluster(3, start=False, election_timeout=2)
    releases.install(releases.PREVIOUS, *three.nodes[1:])
    three.start()
    nodes = itertools.cycle(three.nodes)
    messages = []

    def write(**request):
        reply = three.leader().ask(timeout_s=60, **request)
        assert reply["ok"], reply
        return reply

    def refuse(**request):
        reply = next(nodes).ask(timeout_s=60, **request)
        assert reply.get("error") in ("bad_request", "too_large", "session_expired", "overloaded"), reply
        messages.append(reply["message"])
        agreed(three)

    lease = write(op="lease_grant", ttl=3600)["lease"]
    write(op="put", key=NAME, value="text")
    write(op="put", key="huge", value=10**101)
    write(op="batch", ops=[{"op": "put", "key": f"many/{n}", "value": n, "lease": lease} for n in range(10_000)])
    for number in range(17):
        write(op="put", key=f"large/{number}", value="x" * 1_000_000)

    session = write(op="session_open")["client"]
    for seq, request in enumerate(refused_writes(lease), 1):
        refuse(**request, client=session, seq=seq)
    refuse(op="incr", key="n", client=2**50, seq=1)
    refuse(op="incr", key="n", client=session, seq=100, after=[session, 99])
    for seq in range(101, 166):
        write(op="incr", key="n", client=session, seq=seq)
    refuse(op="incr", key="n", client=session, seq=1)

    # A queue stores the reason why an attempt failed.
    worker = write(op="lease_grant", ttl=3600)["lease"]
    write(op="queue_put", queue="q", value=NAME)
    assert write(op="queue_take", queue="q", lease=worker)["found"]
    write(op="lease_revoke", lease=worker)
    agreed(three)

    # A node with a different digest logs an error and fetches a snapshot, after which the digests would agree again.
    assert not [node.name for node in three.nodes if "can't be trusted" in node.log]
    for text in map(ast.literal_eval, PINNED.splitlines()):
        code, _, template = text.partition(": ")
        if code in ("bad_request", "too_large", "session_expired") and not re.search(NOT_PROVOKED, template):
            pattern = ".*".join(map(re.escape, re.split(r"{.*?}", template)))
            assert any(re.fullmatch(pattern, message) for message in messages), f"no write provokes {text!r}"
