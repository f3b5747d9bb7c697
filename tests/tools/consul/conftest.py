"""One front of one node for all tests of a file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ddb.client.generated.client import Client
from tests.support.consul import Front
from tests.support.harness import Cluster


@pytest.fixture(autouse=True)
def no_consul_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """py-consul would prefer these to its arguments, and talk to somebody's real Consul."""
    for name in ("ADDR", "TOKEN", "SSL", "SSL_VERIFY"):
        monkeypatch.delenv(f"CONSUL_HTTP_{name}", raising=False)
    monkeypatch.setenv("no_proxy", "*")


@pytest.fixture(scope="module")
def running_front(alone: Cluster) -> Iterator[Front]:
    with Front(alone.directory, alone.addresses, "--node", "here", "--session-ttl-min", 1) as front:
        yield front


@pytest.fixture
def front(running_front: Front, client: Client) -> Iterator[Front]:
    """A front with no key and no session."""
    yield running_front
    assert "Traceback" not in running_front.log


@pytest.fixture
def consul(front: Front):
    with pytest.importorskip("consul", reason="not installed: consul").Consul(front.host, front.port) as consul:
        yield consul
