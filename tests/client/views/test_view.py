"""Views against real nodes: reading, waiting, ending, limits, rights, restores and forks."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import gc
import importlib.util
import os
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb import aio, errors, strict_json
from ddb.client.aio.views import view_follower as aio_follower
from ddb.client.generated.views import view as blocking_view
from ddb.client.generated.views import view_follower
from ddb.client.runtime import threads
from ddb.client.values import to_wire
from ddb.security.credentials import Credentials, hash_token
from tests.support import processes
from tests.support.alone import node_alone
from tests.support.either_client import Program
from tests.support.fake_server import FakeServer
from tests.support.forks import Child, in_child
from tests.support.harness import Cluster, wait
from tests.support.manual import blocks
from tests.support.timeouts import HANG_S, HOUR_S

P = 'v"\\😀/'
VALUE = ['"\\😀\0', 10**30, b"\xff", {"$b64": ""}]

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
forks = pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork")


@pytest.fixture
def db(do: Program, alone: Cluster, client: ddb.Client) -> Any:
    return do.connect(alone.addresses)


def tune(monkeypatch: pytest.MonkeyPatch, **constants: float) -> None:
    for name, value in constants.items():
        monkeypatch.setattr(view_follower, name, value)
        monkeypatch.setattr(aio_follower, name, value)


def outcome(view: Mapping[str, Any]) -> Any:
    """The content of `view`, or the class of the error that reading it raises."""
    try:
        return dict(view.items())
    except ddb.DdbError as error:
        return type(error)


def test_a_view_is_a_read_only_mapping_that_follows_its_prefix(do: Program, db: Any, client: ddb.Client) -> None:
    client.update({P + "a": VALUE, P + "b": None, "other": 1})
    view = do(db.view(P))
    assert isinstance(view, do.module.View) and isinstance(view, Mapping)
    assert view == view.copy() == {P + "a": VALUE, P + "b": None} and len(view) == 2
    assert (view[P + "a"], view.get(P + "b", 1), view.get(P + "c", 2), P + "c" in view) == (VALUE, None, 2, False)
    with pytest.raises(KeyError):
        view["other"]
    with pytest.raises(TypeError):
        view[P + "a"] = 1
    with pytest.raises(TypeError, match="plain dictionary"):
        copy.copy(view)
    assert repr(view).startswith(f"<View of {P!r}: len=2 rev={view.rev} age_s=")
    view.copy().clear()
    rev = client.batch([{"op": "delete", "key": P + "b"}, {"op": "put", "key": P + "c", "value": VALUE}])
    assert do(view.wait(rev)) and view.rev >= rev and {**view} == {P + "a": VALUE, P + "c": VALUE}
    assert do(view.wait(client.put("other", 2).rev)) and not do(view.wait(rev + 10**6, wait_s=0.02))


def test_bad_arguments_are_refused(do: Program, db: Any) -> None:
    for prefix in (None, b"a", 1):
        with pytest.raises(errors.BadRequest, match="must be a string"):
            do(db.view(prefix))
    with pytest.raises(errors.BadRequest, match="timeout_s"):
        do(db.view(P, timeout_s="1"))
    view = do(db.view(""))
    for rev in (0.5, True, do(db.put("k", 1))):
        with pytest.raises(errors.BadRequest, match="must be a revision"):
            do(view.wait(rev))
    with pytest.raises(errors.BadRequest, match="wait_s"):
        do(view.wait(wait_s="1"))


def test_wait_reports_each_change_once_even_when_called_from_different_tasks(do: Program, db: Any) -> None:
    view = do(db.view(P))
    assert not do(view.wait(wait_s=0))
    assert do(view.wait(do(db.put(P + "a", 1)).rev))
    assert do(view.wait(wait_s=0)) and not do(view.wait(wait_s=0))
    assert do(view.wait(do(db.put("other", 1)).rev)) and not do(view.wait(wait_s=0))


@pytest.mark.parametrize("closed", ["view", "client"])
def test_closing_wakes_those_who_wait_and_makes_reads_fail(do: Program, db: Any, closed: str) -> None:
    view = do(db.view(P))
    assert view.get(P) is None
    waiting = do.start(view.wait)
    wait(lambda: view._follower.state._waiting)
    do((view if closed == "view" else db).close())
    assert waiting.result() is False and not do(view.wait(1))
    for read in (lambda: view[P], lambda: view.get(P), lambda: P in view, lambda: list(view), view.copy):
        with pytest.raises(errors.BadRequest, match="view is closed"):
            read()
    assert view.rev >= 0 and view.age_s > 0 and "closed" in repr(view)
    do(view.close())


def test_a_dropped_view_ends_its_threads(client: ddb.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    tune(monkeypatch, CONFIRM_S=0.02)
    before = set(threading.enumerate())
    view = client.view(P)
    wait(lambda: len(set(threading.enumerate()) - before) == 2)
    del view
    gc.collect()
    assert wait(lambda: set(threading.enumerate()) <= before)


@pytest.mark.slow
def test_a_program_exits_cleanly_with_a_view_still_open(alone: Cluster) -> None:
    program = (
        f"import asyncio, ddb, ddb.aio; one = ddb.connect({alone.addresses!r}).view('')\n"
        f"async def main(): return await ddb.aio.connect({alone.addresses!r}).view('')\n"
        "other = asyncio.run(main()); print(one == other)"
    )
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=processes.environment(), capture_output=True, text=True, timeout=HANG_S)
    assert (done.stdout, done.stderr) == ("True\n", "")


# Whole transactions


def test_lookups_of_iterated_keys_see_the_same_revision_as_the_iteration(client: ddb.Client, monkeypatch: Any) -> None:
    def replace_all() -> None:
        """Replace both keys, and let the view have that without a call of `wait`."""
        keys = [f"{P}{client.incr('n')}" for _ in range(2)]
        rev = client.txn(
            (), [{"op": "delete_range", "prefix": P}, *({"op": "put", "key": k, "value": k} for k in keys)]
        )
        wait(lambda: view._follower.snapshot.rev >= rev.rev)

    def newest() -> dict[str, Any]:
        return dict(client.items(P))

    monkeypatch.setattr(blocking_view, "PIN_S", HOUR_S)
    view = client.view(P)
    replace_all()
    for key in view:
        replace_all()
        assert sorted(view) == sorted(dict(view)) == sorted(newest())
        assert view[key] == view.get(key) == key and key not in view and view.copy() == newest()

    keys = sorted(view, reverse=True)  # as in `dict(view)`, the iteration ends before the first lookup
    replace_all()
    seen_by_another = []
    thread = threading.Thread(target=lambda: seen_by_another.extend(map(view.get, keys)))
    thread.start()
    thread.join()
    assert seen_by_another == [None, None]
    # Other reads are up to date, also those of an equal key that did not come from the iteration.
    assert view.copy() == newest() and view.get(P + keys[0].removeprefix(P)) is None
    assert [view[key] for key in keys] == keys and [view.get(key) for key in keys] == [None, None]

    key = next(iter(view))
    replace_all()
    assert view.get(key) is None and not (view._loops or view._listings)

    keys = list(view)
    replace_all()
    assert view.wait() and view.get(keys[0]) is None

    monkeypatch.setattr(blocking_view, "PIN_S", 0.01)
    for key in view:  # a slow body gets its first answer from the loop's revision, and one that polls sees the change
        replace_all()
        time.sleep(0.02)
        assert view[key] == key and wait(lambda key=key: view.get(key) is None)
    list(view)
    assert wait(lambda: view.copy() and not view._listings)


@pytest.mark.slow
def test_every_way_of_reading_a_whole_view_is_consistent_during_concurrent_transactions(
    do: Program, db: Any, client: ddb.Client
) -> None:
    def write() -> None:
        for n in range(60):
            puts = [{"op": "put", "key": f"{P}{n + i}", "value": n} for i in range(200)]
            client.batch([{"op": "delete", "key": f"{P}{n - 1}"}, *puts])

    view = do(db.view(P))
    writing = do.threads.submit(write)
    seen = set()
    while 59 not in seen:
        assert not (writing.done() and writing.exception())
        for whole in (dict(view), {**view}, {k: view[k] for k in view}, dict(view.items()), view.copy()):
            assert len(whole) in (0, 200) and len(set(whole.values())) <= 1
            seen |= set(whole.values())


# Limits and rights


@pytest.mark.slow
def test_a_prefix_over_a_limit_is_refused_until_it_has_shrunk(
    do: Program, db: Any, client: ddb.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    tune(monkeypatch, KEYS_MAX=5, BYTES_MAX=1 << 20, SCAN_LIMIT_MAX=2, CONFIRM_S=0.02, BACKOFF_MAX_S=0.02)
    full = {f"{P}{n}": n for n in range(5)}
    client.update(full)
    view = do(db.view(P))
    assert view == full
    client.put(P + "more", 1)
    wait(lambda: outcome(view) is errors.TooLarge)
    for call in (lambda: db.view(P), lambda: view[P + "0"], lambda: view.get(P), view.wait):
        with pytest.raises(errors.TooLarge, match="at most 5 keys, and this prefix has more"):
            do(call())
    client.delete(P + "more")
    wait(lambda: outcome(view) == full)
    for _ in range(3):  # a value that is replaced no longer counts
        assert do(view.wait(client.put(P + "0", "x" * 600_000).rev))
    client.put(P + "1", "x" * 600_000)
    wait(lambda: outcome(view) is errors.TooLarge)
    with pytest.raises(errors.TooLarge, match="at most 1 MiB"):
        do(db.view(P))


@pytest.mark.parametrize("page_keys", [1, 2, 10])
@pytest.mark.parametrize("estimate", [1000, 1 << 20], ids=["measured at a change", "measured while loading"])
def test_the_size_limit_is_exact_although_loaded_keys_are_only_estimated(
    do: Program, db: Any, client: ddb.Client, monkeypatch: pytest.MonkeyPatch, page_keys: int, estimate: int
) -> None:
    loaded = {P + "a": VALUE, P + "b": "é" * 100, P + "c": None}
    room = 5000 - sum(len(strict_json.encode([key, to_wire(value)])) for key, value in (loaded | {P + "d": ""}).items())
    tune(monkeypatch, BYTES_MAX=5000, SCAN_BYTES_MAX=estimate, SCAN_LIMIT_MAX=page_keys)
    client.update(loaded | {P + "d": "x" * 500, P + "deleted": "x" * 100})
    view = do(db.view(P))
    client.delete(P + "deleted")
    assert do(view.wait(client.put(P + "d", "x" * room).rev)) and view == loaded | {P + "d": "x" * room}
    client.put(P + "d", "x" * (room + 1))
    wait(lambda: outcome(view) is errors.TooLarge)


def test_a_key_that_is_larger_than_a_page_counts_in_full(
    do: Program, db: Any, client: ddb.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    tune(monkeypatch, BYTES_MAX=5000, SCAN_BYTES_MAX=1000)
    client.put(P, "x" * 5000)
    with pytest.raises(errors.TooLarge):
        do(db.view(P))


def test_no_reader_can_change_what_the_others_see(do: Program, db: Any, client: ddb.Client) -> None:
    stored = {P + "list": [[], *VALUE], P + "dict": {"in": []}, P + "flag": True}
    client.update(stored)
    view = do(db.view(P))
    for key, inner in ((P + "list", 0), (P + "dict", "in")):
        for values in (view, view.copy(), dict(view), dict(view.items()), dict(zip(view, view.values(), strict=True))):
            values[key][inner].append(1)
        view.get(key).clear()
    assert view == stored
    default: list[int] = []
    assert view.get(P + "missing", default) is default


@pytest.mark.parametrize("length", [1, 16, 17, 100])
def test_a_copy_shares_no_list_or_dict_at_any_length(do: Program, db: Any, client: ddb.Client, length: int) -> None:
    flat = {str(number): number for number in range(length)}
    value = {**flat, "flat": flat, "list": [*flat, [*flat], {"deep": [b"\xff"]}]}
    client.put(P + "a", value)
    view = do(db.view(P))
    for read in (view[P + "a"], view.get(P + "a"), *view.values()):
        assert read == value
        for part in (read["list"][-1]["deep"], read["list"][-1], read["list"][-2], read["list"], read["flat"], read):
            part.clear()
    assert view[P + "a"] == value


def test_a_fallback_is_copied_and_may_hold_any_object(do: Program, server: FakeServer) -> None:
    server.answer = lambda _: {"ok": False, "error": "no_leader", "message": "No leader.", "retry": True}
    marker = object()
    fallback = {P + "a": [marker, {"in": []}]}
    view = do(do.connect(server.address, discover=False).view(P, fallback=fallback, timeout_s=0.05))
    for values in (fallback, view, view.copy()):
        values[P + "a"][1]["in"].append(1)
    assert view[P + "a"] == [marker, {"in": []}]


def test_a_view_refuses_a_key_without_its_prefix(do: Program, db: Any, client: ddb.Client) -> None:
    client.put("flags/dark", True)
    view = do(db.view("flags/"))
    with pytest.raises(errors.BadRequest, match=r"view\.get\('flags/dark', False\)"):
        view.get("dark", False)
    with pytest.raises(errors.BadRequest, match="'flags/dark' in view"):
        _ = "dark" in view
    with pytest.raises(KeyError, match=r"view\['flags/dark'\]"):
        view["dark"]
    assert ChainMap(view, {"other": 1})["other"] == 1 and view.copy().get("other") is None
    assert view.get(None) is None and 5 not in view and do(db.view("")).get("dark") is None


def test_a_closed_view_frees_its_keys_without_the_garbage_collector(client: ddb.Client) -> None:
    gc.disable()
    try:
        with client.view(P) as view:
            follower = weakref.ref(view._follower)
        del view
        wait(lambda: follower() is None)
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_view_needs_only_the_right_to_read_and_fails_while_that_is_revoked(
    do: Program, secured: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    tune(monkeypatch, CONFIRM_S=0.02, BACKOFF_MAX_S=0.02)
    node = secured.nodes[0]
    name = do.module.__name__.replace(".", "-")
    assert node.ask(HANG_S, op="user_add", name=name, hash=hash_token(name), allow={name: "r"})["ok"]
    credentials = dataclasses.replace(Credentials.load(secured.directory / "registry" / "admin.ddb"), token=name)
    db = do.connect(node.address, credentials=credentials)
    with pytest.raises(errors.Forbidden):
        do(db.view(""))
    view = do(db.view(name))
    assert do(view.wait(node.ask(HANG_S, op="put", key="other", value=1)["rev"]))
    began_at = time.monotonic()
    wait(lambda: view.age_s < time.monotonic() - began_at)
    assert node.ask(HANG_S, op="user_allow", name=name, allow={name: "", "other": "r"})["ok"]
    wait(lambda: outcome(view) is errors.Forbidden)
    assert node.ask(HANG_S, op="put", key=name, value=1)["ok"]
    assert node.ask(HANG_S, op="user_allow", name=name, allow={name: "r"})["ok"]
    wait(lambda: outcome(view) == {name: 1})
    assert node.ask(HANG_S, op="user_remove", name=name)["ok"]
    wait(lambda: outcome(view) is errors.Unauthorized)


# Other clusters


@pytest.mark.slow
def test_a_view_follows_a_restored_backup_and_then_an_empty_cluster(do: Program, tmp_path: Path) -> None:
    with node_alone(tmp_path) as node, ddb.connect(node.address, timeout_s=HANG_S) as other:
        other.put(P + "kept", VALUE)
        assert processes.ddb(node.address, "backup", str(tmp_path / "b.db")).returncode == 0
        lost = other.put(P + "lost", 1).rev
        view = do(do.connect(node.address).view(P))
        node.wipe()
        assert view == {P + "kept": VALUE, P + "lost": 1}
        restored = processes.run("ddb.tools.cli.main", "restore", tmp_path / "b.db", "--data-dir", node.directory)
        assert restored.returncode == 0
        node.start()
        assert do(view.wait()) and view == {P + "kept": VALUE} and view.rev > lost
        node.wipe()
        node.start()
        assert do(view.wait()) and view == {} and view.rev < 1000
        assert do(view.wait(other.put(P + "new", 1, repeat=True).rev)) and view == {P + "new": 1}


def test_a_view_reloads_from_a_replacement_cluster_even_if_its_revision_is_higher(tmp_path: Path) -> None:
    async def opened() -> aio.View:
        return await db.view(P)

    async def changed() -> dict[str, Any]:
        async with db:
            await view.wait()
            return view.copy()

    with node_alone(tmp_path) as node, ddb.connect(node.address, timeout_s=HANG_S) as other:
        other.put(P + "old", 1)
        db = aio.connect(node.address, timeout_s=HANG_S)
        view = asyncio.run(opened())  # without an event loop, it notices nothing
        node.wipe()
        node.start()
        while other.put(P + "new", 1, repeat=True).rev < view.rev + 3:
            pass
        assert asyncio.run(changed()) == {P + "new": 1}


# Freezes, forks and event loops


@pytest.mark.slow
def test_the_manuals_lines_bring_a_view_up_to_date_after_a_freeze(alone: Cluster, client: ddb.Client) -> None:
    ((_, catch_up),) = blocks((processes.REPOSITORY / "docs/views.md").read_text(encoding="utf-8"), "py")
    program = f"""
import ddb
db = ddb.connect({alone.addresses!r})
flags = db.view("flags/")
input(flags["flags/dark"] + "\\n")
{catch_up.replace("age_s > 5", "age_s > 0.3")}
print(flags["flags/dark"])
"""
    client.put("flags/dark", "old")
    options: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", program], env=processes.environment(), **options) as process:
        try:
            assert process.stdout.readline() == "old\n"
            process.send_signal(signal.SIGSTOP)
            for _ in range(5):  # so that the view needs a while to catch up
                client.update({f"flags/{number}": number for number in range(1000)})
            client.put("flags/dark", "new")
            time.sleep(0.3)
            print(file=process.stdin, flush=True)
        finally:
            process.send_signal(signal.SIGCONT)
        assert process.communicate(timeout=60)[0] == "new\n"
    client.delete_prefix("flags/")


@pytest.mark.slow
@forks
def test_a_forked_childs_view_is_up_to_date_before_its_first_read(client: ddb.Client) -> None:
    def work() -> Any:
        wait(lambda: view._follower.snapshot.rev >= client.get(P + "k").rev)  # this does not use the view
        first = view[P + "k"]
        assert view.wait(client.put(P + "k", "child").rev)
        second = view[P + "k"]
        view.close()
        return [first, second]

    view = client.view(P)
    child = Child(work)
    client.put(P + "k", "parent")
    child.let_go()
    assert child.result() == ["parent", "child"]
    assert view.wait(client.put(P + "k", "later").rev) and view == {P + "k": "later"}


@forks
def test_a_view_starts_no_thread_in_a_child_forked_by_subprocess(
    client: ddb.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_threads() -> None:
        time.sleep(0.1)
        os.write(1, b"%d" % len(sys._current_frames()))

    monkeypatch.setattr(threads, "RESUME_S", 0)
    with client.view(P):
        assert subprocess.run(["true"], preexec_fn=count_threads, capture_output=True).stdout == b"1"


@forks
@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("when", ["early", "late"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_a_view_keeps_updating_in_a_forked_child_with_green_threads(alone: Cluster, library: str, when: str) -> None:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"not installed: {library}")
    command = [sys.executable, str(Path(__file__).parents[1] / "programs" / "green_view.py"), library, when]
    done = subprocess.run(
        [*command, alone.addresses], env=processes.environment(), capture_output=True, text=True, timeout=HANG_S
    )
    assert done.stdout == "done\n" and "Traceback" not in done.stderr, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("how", ["closed", "stopped", pytest.param("forked", marks=forks)])
def test_an_asyncio_view_resumes_in_the_event_loop_that_reads_it_and_warns_if_stale(
    alone: Cluster, client: ddb.Client, how: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def opened() -> aio.View:
        return await db.view(P)

    async def read() -> Any:
        async with db:
            while not view.get(P + "k"):
                await asyncio.sleep(0.01)
            return [await asyncio.to_thread(view.get, P + "k"), caplog.text.count("has not run in this process")]

    tune(monkeypatch, OLD_S=0)
    db = aio.connect(alone.addresses, timeout_s=HANG_S)
    with asyncio.Runner() as first:
        view = first.run(opened())
        if how == "closed":
            first.close()
        client.put(P + "k", 7)
        assert view.get(P + "k") is None
        assert (in_child(lambda: asyncio.run(read())) if how == "forked" else asyncio.run(read())) == [7, 1]
        if how == "forked":
            assert first.run(read()) == [7, 1]
