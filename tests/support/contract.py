"""Fixtures and checks for the tests that hold one real node to docs/protocol.md."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

from tests.support.alone import node_alone
from tests.support.harness import NodeServer
from tests.support.raw_connection import Talk

Ask = Callable[..., dict[str, Any]]
_prefixes = count(1)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeServer]:
    """One node alone, which is a complete database."""
    with node_alone(tmp_path_factory.mktemp("protocol")) as server:
        yield server


@pytest.fixture
def ask(node: NodeServer) -> Iterator[Ask]:
    """Asks the node over one connection: `ask(op="get", key="k")`."""
    with Talk(node.address) as talk:
        yield talk.ask


@pytest.fixture
def p() -> str:
    """A prefix that no other test uses."""
    return f"p{next(_prefixes)}/"


def ok(reply: dict[str, Any]) -> dict[str, Any]:
    """`reply`, which must not be a failure."""
    assert reply["ok"] is True, reply
    return reply


def failed(reply: dict[str, Any], code: str) -> str:
    """The sentence of `reply`, which must be a failure with `code`."""
    assert reply["ok"] is False and reply["error"] == code, reply
    message: str = reply["message"]
    assert message.endswith((".", "?")) and "Traceback" not in message
    return message
