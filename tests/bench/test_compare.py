"""The comparison prints the right figures for each part, shares its clusters, and survives a part that fails."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bench import client, command, compare, databases, machine, reads_turn
from bench.comparison import Comparison
from bench.databases import ddb
from bench.load import Workload
from bench.programs import programs_in
from bench.servers import REPOSITORY, Server
from tests.bench.running import output_of, rows_of
from tests.support.processes import HAS_PROC

TINY = ["--rounds", "1", "--rehearsal", "0", "--warm-up", "0", "--keys", "30", "--many-keys", "2000"]
on_linux = pytest.mark.skipif(not HAS_PROC, reason="only Linux tells the figures")


def measured(directory: Path, part: str, names: str = "ddb", *more: str) -> dict[str, list[str]]:
    """The cells of each row that a tiny run of `part` prints, by the row's title."""
    forked = part not in ("client", "lone", "command", "queues,lists", "overload", "listings", "reads", "interfaces")
    output = output_of("compare", directory, *TINY, "--databases", names, "--only", part, *more, forked=forked)
    return {title: cells for title, *cells in rows_of(output)}


def number(cell: str) -> float:
    return float(cell.replace(",", "").rstrip("×% "))


def type_command(monkeypatch: pytest.MonkeyPatch, *arguments: str | Path) -> None:
    monkeypatch.setattr(sys, "argv", ["compare", *map(str, arguments)])


@pytest.mark.release
def test_the_client_benchmark_measures_every_row(tmp_path: Path) -> None:
    rows = measured(tmp_path, "client")
    assert list(rows)[1:] == [row.title for row in client.ROWS.values()]
    assert all(number(rows[row.title][0]) > 0 for row in client.ROWS.values())


@pytest.mark.release
def test_the_single_client_benchmark_measures_the_load_generator_and_both_python_clients(tmp_path: Path) -> None:
    rows = measured(tmp_path, "lone")
    assert all(number(rows[title][0]) > 0 for title in ("put", "get", "`db.put`", "`db.get`", "`await db.get`"))


@pytest.mark.release
def test_the_writes_benchmark_measures_puts_and_batches(tmp_path: Path) -> None:
    rows = measured(tmp_path, "writes")
    assert all(number(rows[title][0].split()[0]) > 0 for title in ("put, 64 clients", "batch of 30 puts, 4 clients"))


@pytest.mark.release
def test_the_batches_benchmark_writes_with_and_without_a_ttl(tmp_path: Path) -> None:
    rows = measured(tmp_path, "batches")
    assert all(number(rows[f"ddb, ttl {ttl}"][0]) > 0 for ttl in ("none", 5, 3600))


@pytest.mark.release
def test_the_overload_benchmark_reports_large_requests_and_locks_for_each_load(tmp_path: Path) -> None:
    rows = measured(tmp_path, "overload", "ddb", "--loads", "scan,forwarded")
    for row in (rows["ddb, 64 × scan"], rows["ddb, 30 × forwarded"]):
        assert number(row[1]) > 0 and row[5].endswith(" of 6")


@pytest.mark.release
def test_the_listings_benchmark_measures_small_and_large_listings(tmp_path: Path) -> None:
    rows = measured(tmp_path, "listings", "ddb,etcd" if shutil.which("etcd") else "ddb")
    assert rows["listings a second"][-1] == "puts"
    assert all(number(rows[title][0]) > 0 for title in ("list 10 keys, 16 clients", "list 30 keys, 4 clients"))


@pytest.mark.release
def test_the_reads_benchmark_measures_each_read_method(tmp_path: Path) -> None:
    rows = measured(tmp_path, "reads", "ddb,etcd" if shutil.which("etcd") else "ddb")
    titles = ("`dict(db.items())`, 30 texts", "`dict(db.items())`, 30 records", "first load of a view of those records")
    assert all(number(rows[title][0]) > 0 for title in (*titles, "a watch catches up on 30 texts"))


@pytest.mark.release
def test_the_interfaces_benchmark_measures_each_interface(tmp_path: Path) -> None:
    rows = measured(tmp_path, "interfaces")
    titles = ("blocking: transact, 7", "asyncio: scan, 30", "command: import, 30", "HTTP: history, 7")
    assert all(number(rows[title][0]) > 0 for title in titles)


@pytest.mark.slow
def test_the_reads_benchmark_fails_if_the_client_returns_wrong_values(alone: Any) -> None:
    turn = reads_turn.Turn("ddb", alone.addresses, reads_turn.Keys("r/", 150, None))
    first_rev = turn.write()
    assert turn.read("watch", first_rev, 0.0)["ops_per_s"] > 0
    assert alone.nodes[0].ask(op="put", key="r/0000149", value={})["ok"]
    with pytest.raises(RuntimeError, match="didn't return the keys under r/"):
        turn.read("items", first_rev, 0.0)


@pytest.mark.release
def test_the_transaction_and_watch_benchmarks_measure_every_row(tmp_path: Path) -> None:
    rows = measured(tmp_path, "transactions,watches", "ddb,etcd" if shutil.which("etcd") else "ddb")
    titles = ("transaction, 64 clients", "300 watchers, 1 writer", "30 watchers, 64 writers")
    assert all(number(rows[title][0].split()[0]) > 0 for title in titles)


def test_bulk_writes_are_compared_by_speed() -> None:
    rates = dict(zip(client.ROWS, (1000, 900, 400, 200, 20_000, 10_000, 50_000, 30_000), strict=True))
    assert [row[1:] for row in rows_of(client.table_of({"ddb": rates}))[1:]] == [
        ["1,000", ""],
        ["900", "0.90× single puts"],
        ["400", "0.40× single puts"],
        ["200", "0.50× without it"],
        ["20,000", "20.00× single puts"],
        ["10,000", "0.50× a pipeline"],
        ["50,000", "2.50× a pipeline"],
        ["30,000", "1.50× a pipeline"],
    ]


@pytest.mark.release
def test_the_command_benchmark_times_each_installed_cli(tmp_path: Path) -> None:
    has_etcd = bool(shutil.which("etcd") and shutil.which("etcdctl"))
    rows = measured(tmp_path, "command", "ddb,etcd" if has_etcd else "ddb")
    titles = ["`python -S -m ddb put`", "`python -S ddb.pyz put`", "`ddb.connect().get(…)`"]
    titles += ["`python -S -m ddb lock a -- true`", *["`etcdctl put`"] * has_etcd, command.BARE]
    assert list(rows)[1:] == titles and all(number(rows[title][0]) > 0 for title in titles)


def test_command_times_are_shown_relative_to_bare_python_and_the_first_command() -> None:
    rows = rows_of(command.table_of({"module": 0.09, "archive": 0.18, command.BARE: 0.03}))
    assert rows[1:3] == [["module", "90.0", "3.00×", "1.00×"], ["archive", "180.0", "6.00×", "2.00×"]]


def test_a_benchmarked_program_caches_bytecode_and_imports_the_given_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    (tmp_path / "ddb.py").write_text("print('the other one')")
    with programs_in(tmp_path) as programs:
        assert programs.run([sys.executable, "-S", "-c", "import ddb"], tmp_path) == "the other one\n"
        assert list(programs.directory.rglob("ddb.*.pyc"))
        with pytest.raises(RuntimeError, match="No module named 'ddb'"):
            programs.time_s([sys.executable, "-S", "-c", "import ddb"])
    assert [path.name for path in tmp_path.iterdir()] == ["ddb.py"]


@on_linux
@pytest.mark.slow
def test_the_idle_benchmark_detects_cpu_usage_below_one_clock_tick(tmp_path: Path) -> None:
    rows = measured(tmp_path, "idle")
    assert list(rows) == ["of one core", "leader", "each follower"]
    assert number(rows["leader"][0]) > 0 and number(rows["each follower"][0]) > 0


@on_linux
def test_the_processor_time_of_a_thread_that_has_ended_counts(tmp_path: Path) -> None:
    program = """if True:
        import os, signal, threading, time
        def work():
            while time.thread_time() < 0.1:
                pass
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
        os.kill(os.getpid(), signal.SIGSTOP)
    """
    server = Server("busy", [sys.executable, "-S", "-c", program], tmp_path, 0)
    server.start()
    try:
        os.waitpid(server.pid, os.WUNTRACED)
        assert server.precise_cpu_s() >= 0.1 and server.precise_cpu_s() == pytest.approx(server.cpu_s(), abs=0.05)
    finally:
        server.kill()


@pytest.mark.release
def test_the_passes_benchmark_reads_keys_once_and_repeatedly(tmp_path: Path) -> None:
    rows = measured(tmp_path, "passes")
    assert all(number(rows[title][0].split()[0]) > 0 for title in ("2,000 keys once", "100 keys 5 times"))


@on_linux
@pytest.mark.release
def test_the_memory_benchmark_reports_peak_usage_for_each_workload(tmp_path: Path) -> None:
    peaks = {title: list(map(number, cells)) for title, cells in list(measured(tmp_path, "memory").items())[1:]}
    assert list(peaks) == [
        "idle, no data",
        "30 keys of 256 bytes, overwritten continuously",
        "5 keys of 500 kB, overwritten continuously",
        "4,000 new keys of 256 bytes",
        "2 new keys of 1 MiB",
    ]
    assert all(0 < own <= with_files for own, with_files in peaks.values())
    assert peaks["5 keys of 500 kB, overwritten continuously"][0] > peaks["idle, no data"][0]


@pytest.mark.release
def test_the_features_benchmark_prints_three_tables_without_goals(tmp_path: Path) -> None:
    rows = measured(tmp_path, "features")
    assert rows[""] == ["measured", "note"] and number(rows["longest put while 200 keys end, s"][0]) > 0
    assert rows["8"][0] == "30" and number(rows["8"][1]) > 0
    assert rows["keys and prefixes"][0] == "15" and "the same key" in rows and "goal" not in rows


@pytest.mark.release
def test_the_queue_and_list_benchmarks_use_the_sizes_set_by_the_comparison(tmp_path: Path) -> None:
    rows = measured(tmp_path, "queues,lists")
    assert rows["waiting"][0] == "2,000" and {"idle workers", "30 queues of 1 item"} <= rows.keys()


def test_a_cluster_is_reused_between_benchmarks_only_if_the_key_count_matches(monkeypatch: pytest.MonkeyPatch) -> None:
    events = []

    @contextlib.contextmanager
    def cluster(title: str) -> Iterator[SimpleNamespace]:
        events.append(f"start {title}")
        yield SimpleNamespace(title=title)
        events.append(f"stop {title}")

    def ask(titles: str, keys: int, rehearsal_s: float) -> list[str]:
        events.clear()
        comparison.clusters({title: partial(cluster, title) for title in titles}, Workload(keys=keys), rehearsal_s)
        return events

    monkeypatch.setattr("bench.comparison.warm_up", lambda some, _, s: events.append(f"warm {some[0].title} {s}"))
    type_command(monkeypatch)
    comparison = Comparison(compare.read_options())
    assert ask("ab", 10, 0) == ["start a", "start b", "warm a 0", "warm b 0"]
    assert ask("a", 10, 30) == ["stop b", "warm a 30"]
    assert ask("ab", 10, 0) == ["start b", "warm b 0"]
    assert ask("a", 99, 0) == ["stop b", "stop a", "start a", "warm a 0"]


@pytest.mark.parametrize("error", [RuntimeError("n1 ended"), KeyError("n1 ended")])
def test_a_failed_benchmark_does_not_prevent_later_benchmarks_or_the_chart(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def failing(comparison: Comparison) -> Iterator[str]:
        yield "first table"
        raise error

    def working(comparison: Comparison) -> Iterator[str]:
        comparison.ratios["many keys"] = {"put": {"etcd": 2.0}}
        yield "second table"

    monkeypatch.setattr(compare, "PARTS", {"small": failing, "many": working})
    monkeypatch.setattr(databases, "cluster", lambda name: ddb.Cluster)
    monkeypatch.setattr(machine, "SYNCS", 1)
    type_command(monkeypatch, "--dir", tmp_path, "--chart", tmp_path / "chart.svg")
    with pytest.raises(RuntimeError, match=r"these parts failed: small$"):
        compare.main()
    output, errors = capsys.readouterr()
    assert output.endswith("first table\n\nThe part `small` failed.\n\nsecond table\n")
    assert "n1 ended" in errors and "The part `many` took" in errors
    assert "2.00×" in (tmp_path / "chart.svg").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("file", "arguments", "problem"),
    [
        ("missing/chart.svg", [], "can't write"),
        (".", [], "can't write"),
        ("chart.svg", ["--only", "idle,locks"], "needs one of the parts"),
        ("chart.svg", ["--databases", "ddb"], "needs ddb and another"),
        ("chart.svg", ["--databases", "etcd,zookeeper"], "needs ddb and another"),
    ],
)
def test_an_unusable_chart_option_is_rejected_during_argument_parsing(
    file: str,
    arguments: list[str],
    problem: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    type_command(monkeypatch, "--chart", tmp_path / file, *arguments)
    with pytest.raises(SystemExit, match="2"):
        compare.read_options()
    assert problem in capsys.readouterr().err and not list(tmp_path.iterdir())


def test_checking_the_chart_changes_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "old.svg").write_text("old")
    for name in ("old.svg", "new.svg"):
        type_command(monkeypatch, "--chart", tmp_path / name)
        compare.read_options()
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"old.svg": "old"}
