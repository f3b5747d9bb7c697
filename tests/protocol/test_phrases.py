"""The message fragments that released programs match.

A sender and its receiver share each constant, so changing one would break no other test. It would break older clients
and nodes, which is why the released wording is repeated here.
"""

import pytest

from ddb.client.requests import IN_PYTHON
from ddb.errors import BadRequest
from ddb.net.client_connection import PLAIN_REFUSED
from ddb.protocol import phrases
from ddb.protocol.commands import prepare
from ddb.replica.writes import NEEDS_UPGRADE
from ddb.service.authentication import NEW
from tests.support.processes import REPOSITORY

RELEASED = {
    "NO_OPERATION": "There is no operation",
    "ONLY_ENCRYPTED": "takes only encrypted connections",
    "WAITS_TO_JOIN": "waits to join",
    "OTHER_NODE": "Node id mismatch",
    "UPGRADE": "`ddb upgrade`",
    "TRY_AGAIN": "; try again",
    "NOT_AN_INTEGER": "not an integer",
    "LEASE_GRANT": "lease_grant",
    "OP_MUST_BE": "`op` must be",
    "REFUSED_BY_REGISTRY": "because this is the registry",
    "NO_SERVER": "No server answered: ",
    "UNKNOWN_AUTHORITY": "it rejected this machine's certificate, which is from a different authority",
    "MAY_HAVE_MOVED": "if the node has moved, start the other members instead",
    "CLOSED_HERE": "closed here",
    "CLOSED_BY_PEER": "closed by the other side",
    "LISTENING_ON": "listening on",
    "REGISTERED": "Registered node %s at IP %s",
    "STARTED": "process %d has started at %s and ",
    "LOST": "Acknowledged writes may be lost.",
    "WIPED": "The data directory was deleted or replaced while its node ran.",
}


def test_message_phrases_that_released_versions_depend_on_are_unchanged():
    assert {name: text for name, text in vars(phrases).items() if name.isupper()} == RELEASED


def test_messages_contain_their_phrases():
    stored = (REPOSITORY / "tests/state/stored_texts.txt").read_text(encoding="utf-8")
    for phrase in (phrases.NOT_AN_INTEGER, phrases.LEASE_GRANT):
        assert phrase in stored
    assert phrases.ONLY_ENCRYPTED in PLAIN_REFUSED
    assert phrases.UPGRADE in NEEDS_UPGRADE
    assert phrases.WAITS_TO_JOIN in NEW


@pytest.mark.parametrize(
    ("request_", "name"),
    [
        ({"op": "put", "key": "a", "value": 1, "ttl": -1}, "`ttl`"),
        ({"op": "put", "key": "a", "value": 1, "lease": "x"}, "lease_grant"),
        ({"op": "txn", "else": 1}, "`else`"),
        ({"op": "incr", "key": "a", "if": {"rev": 1}}, "`if`"),
    ],
)
def test_errors_spell_fields_so_that_clients_can_substitute_their_own_names(request_, name):
    assert name in IN_PYTHON
    with pytest.raises(BadRequest, match=name):
        prepare(request_)
