"""A function that would never run is refused when it is passed, or reported when it is called."""

import asyncio
import contextlib
import functools
import inspect
import queue
import threading
from concurrent.futures import Future
from dataclasses import dataclass
from unittest import mock

import pytest

import ddb
import ddb.aio
from ddb.client.callbacks import check_function, check_result
from tests.support.either_client import Program
from tests.support.timeouts import HANG_S, HOUR_S


async def coroutine(*_):
    pass


def generator(*_):
    yield


async def async_generator(*_):
    yield


class AsyncCall:
    async def __call__(self, *_):
        pass


class GeneratorCall:
    def __call__(self, *_):
        yield


@dataclass
class Count:
    value: int = 0

    @ddb.command
    def add(self):
        self.value += 1


ASYNC = [coroutine, functools.partial(coroutine, 1), AsyncCall(), functools.partial(AsyncCall()), AsyncCall().__call__]
NEVER = [generator, async_generator, functools.partial(GeneratorCall()), "city"]
AWAITED = {
    "on_change": lambda db, f: db.on_change(f, "city"),
    "on_end": lambda db, f: db.on_change(print, "city", on_end=f),
    "lease": lambda db, f: db.lease(10, on_lost=f),
    **{
        kind: lambda db, f, kind=kind: getattr(db, kind)("name", on_lost=f)
        for kind in ("lock", "read_lock", "write_lock", "election", "party")
    },
    "semaphore": lambda db, f: db.semaphore("name", 2, on_lost=f),
    "once": lambda db, f: db.once("name", f, every_s=HOUR_S),
    "on_lost of once": lambda db, f: db.once("name", print, every_s=HOUR_S, on_lost=f),
    "work": lambda db, f: db.queue("name").work(f),
    "run": lambda db, f: db.election("name").run(f),
}
NOT_AWAITED = {
    "on_state": lambda db, f: db.on_state(f),
    "read": lambda db, f: db.replicated("name", Count).read(f),
    "wait_for": lambda db, f: db.replicated("name", Count).wait_for(f),
    "convert": lambda db, f: ddb.Migration(1, convert=f),
}
PLACES = AWAITED | NOT_AWAITED


@pytest.fixture(params=[ddb, ddb.aio], ids=["blocking", "aio"])
def program(request):
    with contextlib.closing(Program(request.param)) as program:
        yield program


@pytest.fixture
def db(program, alone, client):
    return program.connect(alone.addresses)


@pytest.mark.parametrize("place", PLACES)
def test_a_function_that_would_never_run_is_refused_before_any_request(program, db, place):
    is_awaited = program.module is ddb.aio and place in AWAITED
    functions = NEVER if is_awaited else NEVER + ASYNC
    if place not in ("run", "read", "wait_for"):  # these raise the TypeError of their call
        functions = [*functions, lambda one, two: None]
    for function in functions:
        with pytest.raises(ddb.BadRequest, match=r"would never run|would await|must be a function|must accept"):
            program(PLACES[place](db, function))
    assert db.state == "suspended"


@pytest.mark.parametrize("function", ASYNC, ids=range(len(ASYNC)))
def test_an_async_function_is_accepted_where_it_is_awaited(function):
    check_function("f", function, 1, is_awaited=True)


def test_harmless_callables_are_accepted():
    async def handle(event, connection):
        pass

    @functools.wraps(handle)
    def bridged(event):
        asyncio.run(handle(event, None))

    def injecting(*arguments):
        pass

    def annotated(event: OnlyForTheTypeChecker):  # noqa: F821
        pass

    class Handler(AsyncCall):
        def __init__(self, event):
            pass

    injecting.__signature__ = inspect.signature(handle)
    built_in = print, dict, [].append, queue.SimpleQueue().put
    for function in bridged, injecting, annotated, Handler, mock.MagicMock(), lambda one, two=2: None, *built_in:
        check_function("f", function, 1)
    for function in threading.Event().set, Future().cancel, functools.partial(bridged, 1), exit:
        check_function("f", function, 0)


def test_a_callback_may_return_work_that_runs_by_itself(program, db, caplog):
    seen = queue.SimpleQueue()

    async def note(what):
        seen.put(what)

    db.on_state(lambda state: asyncio.run_coroutine_threadsafe(note(state), program.loop))
    watch = program(db.on_change(lambda event: asyncio.run_coroutine_threadsafe(note(event.key), program.loop), "city"))
    program(db.put("city", "Oslo"))
    assert {seen.get(timeout=HANG_S), seen.get(timeout=HANG_S)} == {"connected", "city"}
    assert program(db.once("name", lambda: program.threads.map(seen.put, [1]), every_s=HOUR_S))
    program(watch.close())
    assert "failed" not in caplog.text


def test_a_task_is_no_undone_work():
    async def main():
        await check_result("f", asyncio.create_task(coroutine()))

    asyncio.run(main())


def forgetful(program, before=lambda: None):
    """A function that passes the check, but returns a coroutine that the client of `program` does not await."""

    def plain(*_):
        before()
        return coroutine()

    async def without_await(*_):
        return plain()

    return plain if program.module is ddb else without_await


@pytest.mark.parametrize("place", ["once", "run", "read", "wait_for"])
def test_a_call_raises_if_its_function_returns_a_coroutine(program, db, place):
    function = forgetful(program) if place in AWAITED else lambda state: coroutine()
    with pytest.raises(ddb.BadRequest, match="returned the coroutine `coroutine`, which never ran"):
        program(PLACES[place](db, function))


def test_a_migration_changes_nothing_if_convert_returns_a_coroutine(program, db):
    first = db.replicated("name", Count)
    program(first.call(Count.add))
    second = db.replicated("name", Count, version=2, migrations=[ddb.Migration(1, convert=lambda old: coroutine())])
    with pytest.raises(ddb.BadRequest, match="`convert` returned the coroutine"):
        program(second.read())
    assert program(first.read()) == Count(1)


def test_a_callback_that_returns_a_coroutine_is_logged_as_an_error(program, db, caplog):
    called = threading.Semaphore(0)
    db.on_state(lambda state: coroutine())
    program(db.on_change(forgetful(program, called.release), "city"))
    for city in "Oslo", "Bergen":  # the second call shows that the first one is over
        program(db.put("city", city))
        assert called.acquire(timeout=HANG_S)
    errors = {record.message: str(record.exc_info[1]) for record in caplog.records if record.levelname == "ERROR"}
    assert errors.keys() == {"a callback of on_state failed", "a callback of on_change failed"}
    assert all("never ran" in error for error in errors.values())


def test_an_item_is_kept_if_its_function_returns_a_coroutine(program, db):
    stop = threading.Event()
    mail = db.queue("name")
    program(mail.put("to Ada"))
    program(mail.work(forgetful(program, stop.set), stop=stop))
    assert program(mail.size()) == 1
