"""Neither the clock nor an exception from outside gets into the state of a replicated object."""

import cProfile
import ctypes
import datetime
import functools
import inspect
import logging
import os
import random
import secrets
import signal
import sys
import threading
import time
import uuid
from dataclasses import dataclass, field

import pytest

import ddb
from ddb.client.generated.replicated import replicated, replicated_log
from ddb.client.replicated import local_copy
from ddb.client.replicated.user_class import ReplicatedClass


@dataclass
class Stamped:
    at: float = field(default_factory=time.time)


def trial(source):
    class Stamp:
        @ddb.command
        def stamp(self):
            self.value = source() and 1

    return ReplicatedClass(Stamp).try_out(Stamp(), "stamp", '["stamp",[],{}]')


INPUTS = [
    ("the clock", lambda: int(time.time())),
    ("the clock", lambda: time.monotonic_ns()),
    ("the clock", lambda: datetime.datetime.now(datetime.UTC).year),
    ("the clock", lambda: datetime.date.today()),
    ("the clock", lambda: time.strftime("%Y")),
    ("the clock", lambda: time.gmtime()),
    ("random numbers", lambda: random.random()),
    ("random numbers", lambda: random.choice([1, 2])),
    ("random numbers", lambda: random.Random().randrange(9)),
    ("random numbers", lambda: secrets.token_hex()),
    ("a fresh UUID", lambda: uuid.uuid4()),
    ("a fresh UUID", lambda: uuid.uuid1(1)),
    ("the process id", lambda: os.getpid()),
]


@pytest.mark.parametrize(("what", "source"), INPUTS)
def test_a_trial_run_reports_the_line_that_reads_a_nondeterministic_input(what, source):
    with pytest.raises(ddb.BadRequest, match="not deterministic") as caught:
        trial(source)
    assert f"reads {what} at {__file__}, line {inspect.getsourcelines(source)[1]}, called from" in str(caught.value)


@pytest.mark.parametrize(
    "source",
    [
        lambda: random.Random(7).random(),
        lambda: time.strftime("%Y", time.gmtime(0)),
        lambda: datetime.datetime.fromtimestamp(1, datetime.UTC).strftime("%Y"),
        lambda: uuid.uuid5(uuid.NAMESPACE_DNS, "a"),
        lambda: logging.getLogger("app").warning("a record has a time") or 1,
    ],
)
def test_a_trial_run_allows_deterministic_uses_of_time_random_and_uuid(source):
    assert trial(source) == '{"value":1}'


def test_a_trial_run_detects_clock_based_defaults_and_external_counters():
    with pytest.raises(ddb.BadRequest, match="reads the clock"):
        trial(Stamped)
    with pytest.raises(ddb.BadRequest, match="two trial runs left different states"):
        trial(functools.partial(next, iter([0, 1])))


def test_a_trial_leaves_a_profiler_running():
    with cProfile.Profile() as profiler:
        trial(lambda: 1)
        uuid.uuid4()
    assert uuid.uuid4.__code__ in [entry.code for entry in profiler.getstats()] and sys.getprofile() is None


def test_a_command_gets_a_trial_run_even_when_the_state_is_large(client, monkeypatch):
    class Stamp:
        @ddb.command
        def stamp(self):
            self.at = int(time.time())

    monkeypatch.setattr(replicated, "LARGE_BYTES", 0)
    with pytest.raises(ddb.BadRequest, match="reads the clock"):
        client.replicated("o", Stamp).call(Stamp.stamp)


# --- exceptions from outside


class TimeLimit(Exception):
    pass


armed = []  # each runs once, in the middle of a command


@dataclass
class Bank:
    a: int = 1000
    b: int = 0

    @ddb.command
    def pay(self, amount):
        if amount > self.a:
            raise ValueError("not enough")
        self.a -= amount
        if armed:
            armed.pop()()
        self.b += amount


class CarefulBank(Bank):
    @ddb.command
    def pay(self, amount):
        try:
            return super().pay(amount)
        except Exception as error:
            return str(error)


def alarm():
    """Let the main thread's handler run, and wait until it has."""
    handled.clear()
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    handled.wait(60)


def inject():
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(TimeLimit))


handled = threading.Event()


def handler(*_):
    handled.set()
    raise TimeLimit


def forgetful_handler(number, frame):
    del number, frame
    handler()


@pytest.fixture(params=[handler, forgetful_handler])
def _limited(request):
    before = signal.signal(signal.SIGUSR1, request.param)
    yield
    signal.signal(signal.SIGUSR1, before)
    armed.clear()


@pytest.mark.slow
@pytest.mark.usefixtures("_limited")
@pytest.mark.parametrize(("cls", "interrupt"), [(Bank, alarm), (Bank, inject), (CarefulBank, alarm)])
def test_an_asynchronous_exception_aborts_a_replay_without_corrupting_the_state(client, cls, interrupt):
    writer, reader = client.replicated("bank", cls), client.replicated("bank", cls)
    for _ in range(2):  # the first time it loads the object, and the second time it catches up
        writer.call(cls.pay, 1)
        armed.append(interrupt)
        with pytest.raises(TimeLimit):
            reader.read()
        assert reader.read(lambda bank: bank.a + bank.b) == 1000


@pytest.mark.usefixtures("_limited")
@pytest.mark.parametrize("cls", [Bank, CarefulBank])
def test_no_snapshot_is_stored_from_an_interrupted_replay(client, monkeypatch, cls):
    monkeypatch.setattr(local_copy, "CALLS_MIN", 3)
    bank, compact = client.replicated("bank", cls), replicated_log.CallLog.compact
    bank.call(cls.pay, 1), bank.call(cls.pay, 1)
    with monkeypatch.context() as patch, pytest.raises(TimeLimit):
        patch.setattr(replicated_log.CallLog, "compact", lambda *args: armed.append(alarm) or compact(*args))
        bank.call(cls.pay, 1)
    assert client.replicated("bank", cls).read() == cls(997, 3)
    for _ in range(3):
        bank.call(cls.pay, 1)
    assert client[bank.prefix + "state"] == '{"a":994,"b":6}'


@pytest.mark.usefixtures("_limited")
@pytest.mark.parametrize("cls", [Bank, CarefulBank])
def test_an_interrupted_trial_run_leaves_the_object_unchanged(client, cls):
    bank = client.replicated("bank", cls)
    armed.append(alarm)
    with pytest.raises(TimeLimit):
        bank.call(cls.pay, 1)
    assert bank.read() == cls()


def test_repeated_exceptions_from_a_command_rebuild_the_replica_only_once(client, monkeypatch):
    bank, copies, copy = client.replicated("bank", Bank), [], local_copy.Copy
    monkeypatch.setattr(local_copy, "Copy", lambda *args: copies.append(1) or copy(*args))
    for _ in range(3):
        with pytest.raises(ValueError, match="not enough"):
            bank.call(Bank.pay, 2000)
    assert len(copies) == 1
