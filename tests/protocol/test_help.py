"""Help and the reference say what the table of operations says, and the table agrees with the code."""

from __future__ import annotations

import pytest

from ddb.errors import BadRequest
from ddb.protocol.commands import prepare
from ddb.protocol.help import Help, as_text
from ddb.protocol.operations import OPERATIONS, REGISTRY_OPERATIONS, REGISTRY_TOPICS, TOPICS, Action, Topics


def test_help_has_every_operation_that_a_client_may_use() -> None:
    assert OPERATIONS.keys() - Help(TOPICS).entries.keys() == {"peer"}
    assert REGISTRY_OPERATIONS.keys() == Help(REGISTRY_TOPICS).entries.keys()


@pytest.mark.parametrize("topics", [TOPICS, REGISTRY_TOPICS], ids=["node", "registry"])
def test_the_text_names_every_operation_and_field_and_fits_a_terminal(topics: Topics) -> None:
    help = Help(topics)
    overview = as_text(help.reply({}, needs_token=True))
    assert set(help.entries) <= set(overview.split()) and max(map(len, overview.splitlines())) <= 80
    for op, entry in help.entries.items():
        text = as_text(help.reply({"about": op}))
        assert all(f"\n  {field['name']} " in text for field in entry["fields"])
        assert max(map(len, text.splitlines()[:-2])) <= 80, op  # the two examples can't be wrapped


def test_the_example_of_each_write_is_well_formed() -> None:
    for op, entry in Help(TOPICS).entries.items():
        if OPERATIONS[op].action is Action.WRITE:
            prepare({**entry["example"], "hash": "0" * 64})  # only the reader can know the hash of a token


@pytest.mark.parametrize(
    ("wrong", "right"),
    [("GET", "get"), ("gte", "get"), ("SET", "put"), ("DEL", "delete"), ("ls", "scan"), ("member", "members")],
)
def test_the_error_for_an_unknown_operation_suggests_the_closest_match(wrong: str, right: str) -> None:
    assert f"Did you mean `{right}`?" in Help(TOPICS).unknown(wrong).message
    with pytest.raises(BadRequest, match=f"Did you mean `{right}`"):
        Help(TOPICS).reply({"about": wrong})
