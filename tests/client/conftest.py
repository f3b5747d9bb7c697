"""Fixtures of the client's tests."""

from __future__ import annotations

import itertools
import signal
from collections.abc import Iterator

import pytest

import ddb
from ddb import aio
from ddb.client.aio import watch as aio_watch
from ddb.client.generated import watch
from ddb.client.transport import timeouts
from tests.support.either_client import Program
from tests.support.fake_server import FakeServer
from tests.support.harness import Cluster
from tests.support.lost_replies import Relay
from tests.support.proving import size
from tests.support.timeouts import HANG_S, HOUR_S


@pytest.fixture(autouse=True)
def hang_guard() -> Iterator[None]:
    """Fail a test that hangs. The alarm comes again, because cleaning up may hang, too."""
    before = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("The test hangs."))
    signal.setitimer(signal.ITIMER_REAL, size(3 * HANG_S, HOUR_S / 4), HANG_S)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No attempt of a call runs out of time before the call does. So on a slow machine, too, the client repeats a
    request only if the test wants that."""
    for name in ("READ_ATTEMPT_S", "UNVERIFIED_TIMEOUT_S", "PROBE_TIMEOUT_S"):
        monkeypatch.setattr(timeouts, name, HOUR_S)
    for module, name in itertools.product((watch, aio_watch), ("FIRST_REPLY_S", "PROBE_TIMEOUT_S")):
        monkeypatch.setattr(module, name, HANG_S)


@pytest.fixture
def client(client: ddb.Client, patient: None) -> ddb.Client:
    """The client of tests/conftest.py, with time for a slow machine."""
    client.timeout_s = client._connections.timeout_s = HANG_S
    return client


@pytest.fixture
def server(patient: None) -> Iterator[FakeServer]:
    with FakeServer() as one:
        yield one


@pytest.fixture
def other() -> Iterator[FakeServer]:
    """A second `server`."""
    with FakeServer() as one:
        yield one


@pytest.fixture
def relay(alone: Cluster, client: ddb.Client) -> Iterator[Relay]:
    """It stands before the node of `alone`, which has no key."""
    with Relay(alone.nodes[0]) as one:
        yield one


@pytest.fixture(params=[ddb, aio], ids=["blocking", "asyncio"])
def do(request: pytest.FixtureRequest) -> Iterator[Program]:
    program = Program(request.param)
    yield program
    program.close()


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A node with certificates, and its registry."""
    with Cluster(tmp_path_factory.mktemp("secured"), 1, secure=True) as cluster:
        yield cluster
