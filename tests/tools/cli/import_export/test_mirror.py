"""`ddb mirror`: the copy is the source at some revision, wherever it was killed, and whatever the source forgets."""

from __future__ import annotations

import contextlib
import io
import json
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ddb import strict_json
from ddb.client.generated.client import Client, connect
from ddb.errors import NoLeader
from ddb.tools.cli.import_export import mirror
from ddb.tools.cli.import_export.export_data import Exporter
from ddb.tools.cli.import_export.mirror import POSITIONS, Mirror, Overtaken
from tests.support.alone import node_alone
from tests.support.harness import Cluster, wait
from tests.support.processes import DDB, Forked, ddb


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Cluster]]:
    """A source that keeps little, and a target."""
    source = Cluster(tmp_path_factory.mktemp("source"), 1, registry=False, retain=200, checkpoint_every=100)
    target = Cluster(tmp_path_factory.mktemp("target"), 1, registry=False)
    with source, target:
        yield source, target


def rows(client: Client, prefix: str = "") -> dict[str, Any]:
    return {item.key: item.value for item in client.scan_all(prefix) if not item.key.startswith(POSITIONS)}


def mirrored(source: Client, target: Client, prefix: str = "", into: str = "", restart: bool = False) -> list[str]:
    """One run to the end; what it said."""
    said: list[str] = []
    Mirror(source, target, prefix, into, said.append, lambda text: None).run(once=True, restart=restart)
    return said


def test_mirror_makes_the_target_match_the_source_and_deletes_extra_keys(source: Client, target: Client) -> None:
    for n in range(10):
        source.put(f"user/{n}", {"n": n})
    source.put("other", b"\x00bytes")
    target.put("user/3", "stale")
    target.put("stranger", "goes")
    mirrored(source, target)
    assert rows(target) == rows(source)


def test_mirror_refuses_to_overwrite_an_unrelated_cluster_without_force(source: Client, target: Client) -> None:
    source.put("a", 1)
    target.put("jobs/1", 1)
    command = ("mirror", target.servers[0], "--once", "--quiet")
    refused = ddb(source.servers[0], *command)
    assert refused.returncode == 2 and "replace or delete 1 existing key." in refused.stderr
    assert rows(target) == {"jobs/1": 1}
    for words in ((*command, "--force"), command):  # the second time, it is a copy
        assert ddb(source.servers[0], *words).returncode == 0
        assert rows(target) == {"a": 1}


def test_mirror_can_copy_one_prefix_into_a_different_prefix(source: Client, target: Client) -> None:
    source.put("user/1", 1)
    source.put("other", 2)
    target.put("eu/user/9", "goes")
    target.put("eu/else", "stays")
    target.put("user/9", "stays")
    mirrored(source, target, "user/", "eu/")
    assert rows(target) == {"eu/user/1": 1, "eu/else": "stays", "user/9": "stays"}


def test_locks_and_claims_are_neither_mirrored_nor_exported(source: Client, target: Client) -> None:
    queue = source.queue("a/b")
    queue.put_all([1, 2])
    source.counter("n").incr()
    mirrored(source, target)
    kept = rows(source)
    assert rows(target) == kept and len(kept) == 4
    with contextlib.ExitStack() as held:
        for one in (source.lock, source.read_lock, source.election, source.party, source.barrier):
            held.enter_context(one("a\nb/ø"))
        for numbered in (source.semaphore, source.double_barrier):
            held.enter_context(numbered("a", 1))
        held.enter_context(queue.take())
        assert source.count() >= len(kept) + 8  # a semaphore has several keys
        (info,) = source.scan(f"{queue.prefix}info/")  # the count of attempts belongs to the item
        kept[info.key] = info.value
        for restart in (False, True):  # the changes, and then everything
            mirrored(source, target, restart=restart)
            assert rows(target) == kept
        out = io.BytesIO()
        Exporter(source, {}, 10.0, lambda text: None).to_stream(out)
    assert [json.loads(line)["key"] for line in out.getvalue().splitlines()[1:-1]] == sorted(kept)


def test_the_next_run_writes_only_what_has_changed_since(source: Client, target: Client) -> None:
    for n in range(20):
        source.put(f"k{n:02}", n)
    mirrored(source, target)
    before = target.status()["log"]["last"]
    source.put("k05", "new")
    source.delete("k06")
    said = mirrored(source, target)
    assert rows(target) == rows(source)
    assert not any("Copying" in sentence for sentence in said)
    assert "2 keys written or deleted" in said[-1]
    assert target.status()["log"]["last"] - before <= 4


@pytest.mark.slow
def test_mirror_reports_a_compacted_source_history_and_copies_everything_again(source: Client, target: Client) -> None:
    source.put("a", 1)
    mirrored(source, target)
    source.delete("a")
    for n in range(300):
        source.put("b", n)
    source.call({"op": "snapshot"})
    said = mirrored(source, target)
    assert rows(target) == rows(source) == {"b": 299}
    assert any("no longer has the changes since revision" in sentence for sentence in said)
    assert "Copying everything again." in said


@pytest.mark.slow
def test_an_interrupted_initial_copy_resumes_after_the_last_copied_key(
    source: Client, target: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "PAGE_ITEMS", 10)
    for n in range(50):
        source.put(f"k{n:02}", n)

    class Cut(Exception):
        pass

    call, txns = target.call, 0

    def cut(request: dict[str, Any], **more: Any) -> dict[str, Any]:
        nonlocal txns
        if request["op"] == "txn":
            txns += 1
            if txns > 2:
                raise Cut
        return call(request, **more)

    monkeypatch.setattr(target, "call", cut)
    with pytest.raises(Cut):
        mirrored(source, target)
    monkeypatch.setattr(target, "call", call)
    assert len(rows(target)) == 20
    source.put("k03", "changed behind the copy's back")
    said = mirrored(source, target)
    assert said[0] == "Copying everything, starting after 'k19'."
    assert rows(target) == rows(source)


def test_a_short_outage_does_not_end_the_first_copy(
    source: Client, target: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "PAGE_ITEMS", 1)
    source.batch([{"op": "put", "key": f"k{n}", "value": n} for n in range(4)])
    call, scans = source.call, iter(range(100))

    def fail(request: dict[str, Any], **more: Any) -> dict[str, Any]:
        if request["op"] == "scan" and next(scans) == 2:
            raise NoLeader("An election.")
        return call(request, **more)

    monkeypatch.setattr(source, "call", fail)
    assert mirrored(source, target)[1:3] == ["Waiting: An election.", "Copying everything, starting after 'k1'."]
    monkeypatch.setattr(source, "call", call)
    assert rows(target) == rows(source)


def test_mirror_stays_correct_when_a_transaction_has_an_unknown_outcome(
    source: Client, target: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ddb.errors import OutcomeUnknown

    call, lost = target.call, [True, False, True]

    def unsure(request: dict[str, Any], **more: Any) -> dict[str, Any]:
        if request["op"] != "txn" or not lost:
            return call(request, **more)
        if lost.pop(0):
            call(request, **more)  # it was done, and nobody heard
        raise OutcomeUnknown("silence")

    monkeypatch.setattr(target, "call", unsure)
    for n in range(3):
        source.put(f"k{n}", n)
    mirrored(source, target)
    source.put("k1", "new")
    mirrored(source, target)
    assert rows(target) == rows(source)


def test_a_superseded_mirror_cannot_write_to_the_target(source: Client, target: Client) -> None:
    source.put("a", 1)
    first = Mirror(source, target, "", "", lambda text: None, lambda text: None)
    first.run(once=True)
    position = first._read()
    assert position is not None
    source.put("a", 2)
    mirrored(source, target)
    source.put("a", 3)
    with pytest.raises(Overtaken):
        first._catch_up(position)
    assert rows(target) == {"a": 2}


def test_a_mirror_that_retries_after_an_outage_does_not_displace_its_successor(
    source: Client, target: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.put("a", 1)
    first = Mirror(source, target, "", "", lambda text: None, lambda text: None)

    def follow(position: mirror.Position) -> None:
        assert rows(target) == {"a": 1}
        source.put("a", 2)
        mirrored(source, target)
        raise NoLeader("An election.")

    monkeypatch.setattr(first, "_follow", follow)
    with pytest.raises(Overtaken):
        first.run()


def test_mirroring_a_prefix_into_itself_is_rejected(source: Client) -> None:
    ran = ddb(source.servers[0], "mirror", source.servers[0], "a/", "--into", "a/")
    assert ran.returncode == 2 and "the copy would be copied" in ran.stderr


def test_mirror_follows_live_changes_and_resumes_after_being_killed(source: Client, target: Client) -> None:
    for n in range(5):
        source.put(f"k{n}", n)
    argv = [*DDB, "--server", source.servers[0], "mirror", target.servers[0]]

    def is_mirrored() -> bool:
        return rows(target) == rows(source)

    for round_ in range(2):
        with Forked(argv, stderr=subprocess.PIPE) as process:
            try:
                wait(is_mirrored, what="the copy")
                source.batch([{"op": "put", "key": f"k{n}", "value": ["live", round_, n]} for n in range(4)])
                source.delete("k4")
                wait(is_mirrored, what="what has changed since")
            finally:
                process.kill()
        source.put("k9", f"while nobody followed {round_}")
    with Forked(argv, stderr=subprocess.PIPE) as process:
        try:
            wait(is_mirrored, what="what was missed")
        finally:
            process.terminate()


def test_batches_never_split_a_revision(source: Client, target: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "STEP_OPS", 4)
    work = Mirror(source, target, "", "", lambda text: None, lambda text: None)
    changed = [
        {"event": "delete", "key": f"k{n}", "rev": rev} for n, rev in enumerate([5, 5, 5, 7, 7, 9, 9, 9, 9, 9, 12])
    ]
    pieces = [([op["key"] for op in ops], rev) for ops, rev in work._revisions(changed)]
    assert pieces == [(["k0", "k1", "k2"], 5), (["k3", "k4"], 7), ([f"k{n}" for n in range(5, 10)], 9), (["k10"], 12)]


@pytest.mark.slow
def test_no_batch_exceeds_the_limit_on_values_per_request() -> None:
    many = [{"op": "put", "key": f"k{n}", "value": [n] * 3000} for n in range(100)]
    steps = [ops for ops, _ in mirror._steps(([op], 0) for op in many)]
    assert [op for ops in steps for op in ops] == many and len(steps) == 2
    for ops in steps:
        strict_json.decode(strict_json.encode({"op": "txn", "then": ops}))


@pytest.mark.slow
def test_mirror_waits_out_an_outage_of_either_cluster(
    pair: tuple[Cluster, Cluster], source: Client, target: Client
) -> None:
    source.put("a", 1)
    argv = [*DDB, "--server", source.servers[0], "mirror", target.servers[0]]
    with Forked(argv, stderr=subprocess.PIPE) as process:
        try:
            wait(lambda: rows(target) == rows(source), what="the copy")
            for cluster in pair:
                cluster.nodes[0].kill()
                if cluster is pair[1]:
                    source.put("a", "while the target was away")
                cluster.nodes[0].start()
                source.put("b", "behind it")
                wait(lambda: rows(target) == rows(source), 20, what="what was missed")
            assert process.poll() is None
        finally:
            process.kill()


@pytest.mark.slow
def test_each_source_revision_is_applied_atomically(source: Client, target: Client) -> None:
    stop = threading.Event()

    def write() -> None:
        with connect(source.servers[0]) as writer:
            n = 0
            while not stop.is_set():
                n += 1
                writer.batch([{"op": "put", "key": key, "value": n} for key in ("a", "b", "c")])

    source.batch([{"op": "put", "key": key, "value": 0} for key in ("a", "b", "c")])
    mirrored(source, target)
    writing = threading.Thread(target=write)
    writing.start()
    try:
        seen, end = set[object](), time.monotonic() + 60
        for _ in range(20):
            mirrored(source, target)
            values = set(rows(target).values())
            assert len(values) == 1
            seen |= values
        while len(seen) <= 5:  # how often the writer has its turn meanwhile is the machine's affair
            assert time.monotonic() < end, seen
            mirrored(source, target)
            seen |= set(rows(target).values())
    finally:
        stop.set()
        writing.join()


def test_a_new_mirror_supersedes_the_old_one_even_before_copying_a_change(source: Client, target: Client) -> None:
    old, new = (Mirror(source, target, "", "", lambda text: None, lambda text: None) for _ in range(2))
    source.put("a", 1)
    old.run(once=True)
    before = old._read()
    assert before is not None
    new.run(once=True)
    source.put("a", 2)
    with pytest.raises(Overtaken):
        old._catch_up(before)


@pytest.mark.slow
@pytest.mark.parametrize("new_keys", [0, 30])
def test_a_new_source_stops_the_mirror_until_it_is_restarted(target: Client, tmp_path: Path, new_keys: int) -> None:
    with node_alone(tmp_path) as node:
        assert node.ask(op="put", key="precious", value=1)["ok"]
        command = ("mirror", target.servers[0], "--force")
        with Forked([*DDB, "--server", node.address, *command], stderr=subprocess.PIPE) as process:
            try:
                wait(lambda: rows(target) == {"precious": 1})
                process.send_signal(signal.SIGSTOP)
                node.wipe()
                node.start()
                for number in range(new_keys):
                    wait(lambda number=number: node.ask(op="put", key=f"k{number}", value=number)["ok"])
                process.send_signal(signal.SIGCONT)
                _, said = process.communicate(timeout=90)
            finally:
                process.kill()
        assert process.returncode == 1 and b"--restart" in said
        assert ddb(node.address, *command).returncode == 1
        assert ddb(node.address, "mirror", target.servers[0], "--restart").returncode == 2
        assert rows(target) == {"precious": 1}
        for words in (["--restart", "--force"], []):
            assert ddb(node.address, "mirror", target.servers[0], "--once", *words).returncode == 0
            assert rows(target) == {f"k{number}": number for number in range(new_keys)}
        assert target.count(POSITIONS) == 1


def test_a_source_that_went_back_in_time_stops_the_mirror(source: Client, target: Client) -> None:
    mirrored(source, target)
    (position,) = target.scan(POSITIONS)
    target.put(position.key, position.value | {"rev": position.value["rev"] + 3})
    for _ in range(2):  # also once the source has passed that revision
        with pytest.raises(mirror.NewSource, match="went back"):
            mirrored(source, target)
        for number in range(5):
            source.put(f"k{number}", number)
    for restart in (True, False):
        mirrored(source, target, restart=restart)
        assert rows(target) == rows(source)
