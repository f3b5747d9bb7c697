"""A program that uses the client passes mypy --strict, and one that misuses it does not."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys

import pytest

from tests.support.processes import BYTECODE, REPOSITORY, environment

PROGRAM = """
import asyncio
import ddb
from ddb import aio
from ddb.client import Client, Conditions, Lock, State, connect


def administer(db: Client, condition: Conditions) -> tuple[State, Lock, int]:
    connect("127.0.0.1:8050").queue("q").close()
    return db.state, db.lock("printer"), db.snapshot() + db.member_remove("n4") + len(db.log(1, 5))


class Seats:
    def __init__(self) -> None:
        self.taken: dict[str, str] = {}

    @ddb.command
    def book(self, seat: str, who: str) -> bool:
        return self.taken.setdefault(seat, who) == who


def embed() -> tuple[bool, int, Seats, str | None]:
    with ddb.start_node("data", cache_mib=8) as node, ddb.testing.Cluster(3, retain=9) as cluster:
        cluster.leader().freeze()
        seats = ddb.connect(node.address, exactly_once=True).replicated("seats", Seats)
        booked = seats.call(Seats.book, "1A", who="Ada")
        return booked, seats.read(lambda s: len(s.taken)), seats.read(), seats.wait_for(lambda s: s.taken.get("1A"))


def mail(db: ddb.Client) -> tuple[int, str, bool]:
    queue = db.queue("mail", attempts_max=5, backoff_s=0.5)
    db.transact(lambda tx: tx.enqueue(queue, "letter", delay_s=600))
    with queue.take() as task:
        task.enqueue(queue, task.attempt + task.number, priority=1)
    failed: ddb.FailedItem = queue.failed()[0]
    return failed.attempts + queue.clear(), failed.error, queue.retry(failed.number) or queue.drop(failed.number)


def main() -> int:
    with ddb.connect("127.0.0.1:8050") as db:
        rev: int = db.put("city", "Oslo", if_={"exists": False}).rev
        item = db.get("city", rev=rev)
        name = item.key if item is not None else "none"
        with db.session(), db.lock("printer", ttl_s=5, wait_s=1) as lock:
            token: int = lock.token
            db.put("page", token, if_=lock.guard)
        with db.watch(prefix="city") as watch:
            for event in watch:
                kind: str = event.kind
                break
        with db.pipeline() as pipe:
            visits = pipe.incr("visits")
        value: int = visits.result.value
        left: int = db.transact(lambda tx: int(tx["left"]))
        with db.lease(10) as lease:
            db.put("here", 1, lease=lease)
        kept: ddb.Lease = lease
        condition: ddb.Condition = {"key": "n", "op": "<", "value": kept.id}
        items: list[ddb.Item] = list(db.scan("a/")) if db.delete("b", if_=condition) else []
        visits_so_far: int = db.get("visits", len(items))
        errors: type[ddb.DdbError] = ddb.errors.Timeout
        print(visits_so_far, errors, ddb.Lock, ddb.Event)
        try:
            db.incr(name)
        except ddb.DdbError as error:
            return 1 if error.definite else value + left
        return len(db.history(key="city").changes)


async def work() -> None:
    async with aio.connect(["127.0.0.1:8050"]) as db:
        number: int = (await db.incr("n")).value
        async with db.lock("printer") as lock, db.lease(10) as lease, db.watch("n") as watch:
            print(number, lock.token, lease.id, watch.rev)
            async for event in watch:
                print(event.key)
        booked: bool = await db.replicated("seats", Seats).call(Seats.book, "1A", "Bob")
        failed: list[aio.FailedItem] = await db.queue("mail", backoff_s=1).failed()
        lease = await db.lease(3)
        await lease.close()
        await asyncio.create_task(watch.close())
        await lease.revoke()
        keys: list[str] = [key async for key in db]


asyncio.run(work())
main()
"""


MISTAKES = {
    "rev=rev": 'rev="last"',
    "rev: int =": "rev: str =",
    "ddb.DdbError": "ddb.DbError",
    'who="Ada"': "who=7",
    "len(s.taken)": "len(s.free)",
    "attempts_max=5": "attempts_max=0.5",
    "task.enqueue(queue,": 'task.enqueue("mail",',
    "failed.error": "failed.reason",
    "cache_mib=8": "cache=8",
    '{"exists": False}': '{"exist": False}',
    "kind: str = event.kind": "kind: str = event.sort",
}


@pytest.fixture(scope="module")
def said(tmp_path_factory: pytest.TempPathFactory) -> str:
    """What mypy says of three programs outside this repository. It keeps its cache, so it reads only what has changed."""
    if importlib.util.find_spec("mypy") is None:
        pytest.skip("not installed: mypy")
    directory, misuse = tmp_path_factory.mktemp("typed"), PROGRAM
    for right, wrong in MISTAKES.items():
        assert right in misuse
        misuse = misuse.replace(right, wrong)
    programs = {"program.py": PROGRAM, "misuse.py": misuse}
    for name, text in programs.items():
        (directory / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--cache-dir", BYTECODE.with_name("mypy")]
    env = environment(MYPYPATH=str(REPOSITORY))
    done = subprocess.run([*command, *programs], cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert "in 1 file (checked 2 source files)" in done.stdout, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_a_program_that_uses_the_client_is_strictly_typed(said: str) -> None:
    assert "program.py" not in said


def test_mypy_reports_misuse_of_the_client(said: str) -> None:
    assert len(re.findall(r"^misuse\.py:\d+: error:", said, re.MULTILINE)) >= len(MISTAKES)


def test_the_package_says_that_it_is_typed() -> None:
    assert (REPOSITORY / "ddb/py.typed").exists()
    setup = (REPOSITORY / "setup.py").read_text(encoding="utf-8")
    assert '"py.typed"' in setup
