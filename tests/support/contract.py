"""Fixtures and assertions for the tests that check a real node against docs/protocol.md."""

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
    """A standalone node, which is a complete database by itself."""
    with node_alone(tmp_path_factory.mktemp("protocol")) as server:
        yield server


@pytest.fixture
def ask(node: NodeServer) -> Iterator[Ask]:
    """A function that sends requests to the node over a single connection, as in `ask(op="get", key="k")`."""
    with Talk(node.address) as talk:
        yield talk.ask


@pytest.fixture
def p() -> str:
    """A key prefix that no other test uses."""
    return f"p{next(_prefixes)}/"


def ok(reply: dict[str, Any]) -> dict[str, Any]:
    """Assert that `reply` reports success, and return it."""
    assert reply["ok"] is True, reply
    return reply


def failed(reply: dict[str, Any], code: str) -> str:
    """Assert that `reply` is a failure with the error `code`, and return its message."""
    assert reply["ok"] is False and reply["error"] == code, reply
    message: str = reply["message"]
    assert message.endswith((".", "?")) and "Traceback" not in message
    return message
