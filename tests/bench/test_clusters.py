"""The benchmarks run with real servers, and leave none of them behind."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.databases import zookeeper
from bench.rounds import Rounds
from tests.bench.running import output_of, rows_of, start
from tests.support.parallel import in_parallel
from tests.support.processes import REPOSITORY, gone, servers_of
from tests.support.proving import few

BRIEF = ["--warm-up", "0", "--keys", "100"]


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("module", "arguments", "shown"),
    few(
        [
            ("cluster", ["--nodes", "1", "--clients", "1,8", *BRIEF], ["| put   |       8 |", "| stale |       8 |"]),
            ("growth", ["--only", "values", "--values", "16"], ["| values  | 16 | get |"]),
            ("replicated", ["--writers", "2", "--entries", "10", "--rounds", "1"], ["| calls/s |", "| 2  "]),
            ("steady", ["--rounds", "1"], ["| call on 16,000 bytes", "log entries"]),
            ("expiry", ["--rounds", "1", "--many-keys", "3000", *BRIEF], ["clients: 64", "on disk", "300 keys end"]),
            ("costs", ["--keys", "300", "--items", "40", "--watchers", "5"], ["| scan of ten", "5 watchers resume"]),
            ("profile", ["--clients", "4", *BRIEF], ["µs a request", "| all"]),
        ]
    ),
)
def test_each_benchmark_prints_a_table(module: str, arguments: list[str], shown: list[str], tmp_path: Path) -> None:
    output = output_of(module, tmp_path, *arguments)
    assert all(text in output for text in shown), output


def compare(directory: Path, *arguments: str) -> str:
    brief = ["--rounds", "1", "--rehearsal", "0", *BRIEF, "--many-keys", "3000"]
    return output_of("compare", directory, *brief, *arguments)


PARTS = {
    "small": ["put, 4 clients", "ddb, secured", "of plain ddb", "generator's part"],
    "costs": ["take after 45 items", "first scan"],
    "failover": ["leader killed", "leader frozen"],
    "join": ["MB a second"],
    "quiet": ["without load", "restart, seconds"],
    "many": ["3,000 keys", "MiB of memory"],
    "checkpoint": ["ddb: a follower", "ddb: the leader"],
    "large": ["100 keys of 64 KiB"],
    "locks": ["lock and release, 32 clients"],
}


@pytest.mark.release
def test_each_part_of_the_comparison_prints_its_table(tmp_path: Path) -> None:
    def prints_table(part: str) -> None:
        output = compare(tmp_path / part, "--databases", "ddb", "--only", part, "--clients", "4", "--failovers", "1")
        assert all(text in output for text in ["on Python 3.", "fdatasync takes", *PARTS[part]]), output

    in_parallel(prints_table, PARTS, at_once=2)


def test_the_table_has_medians_ratios_and_failures() -> None:
    rounds = Rounds()
    for title, rates in {"ours": (900, 300, 200), "theirs": (100, 400, 600)}.items():
        for rate in rates:
            errors = {"timeout": 2} if title == "theirs" else {}
            rounds.add("put", title, {"ops_per_s": rate, "p50_ms": 1, "p99_ms": 1000 / rate, "errors": errors})
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in rounds.table(["ours", "theirs"]).splitlines()]
    assert rows[2:] == [["put", "300 (1.00 / 3.3)", "400 (1.00 / 2.5)", "0.75×"], ["failed requests", "0", "6", ""]]


def test_tls_results_are_compared_with_the_same_database_without_tls() -> None:
    rounds = Rounds()
    turns = {"a": (1000, 5, 20), "a+": (800, 8, 29), "b": (400, 9, 90), "b+": (200, 12, 89)}
    for title, turn in turns.items():
        figures = dict(zip(("ops_per_s", "load_cpu_us", "nodes_cpu_us"), turn, strict=True))
        rounds.add("put", title, {**figures, "p50_ms": 1, "p99_ms": 2, "errors": {"timeout": 1}})
    _, speed, failed = rows_of(rounds.table(["a+", "b+"], plain=["a", "b"]))
    assert speed[3:] == ["4.00×", "80 %", "50 %"] and failed == ["failed requests", "1", "1", "", "", ""]
    assert rows_of(rounds.tls_costs({"a+": "a", "b+": "b"}))[1:] == [
        ["a: put", "5.0 → 8.0", "20.0 → 29.0", "25 %"],
        ["b: put", "9.0 → 12.0", "90.0 → 89.0", "-"],
    ]


@pytest.mark.release
@pytest.mark.parametrize("name", ["etcd", "zookeeper"])
def test_a_database_that_is_installed_is_compared(name: str, tmp_path: Path) -> None:
    if not (shutil.which("etcd") if name == "etcd" else zookeeper.JAR.exists()):
        pytest.skip(f"{name} is not installed")
    output = compare(tmp_path, "--databases", name, "--only", "small,large,locks", "--clients", "4")
    assert "stale get" in output and "put, 16 clients" in output and "failed requests" not in output
    assert ("etcd with TLS" in output) == (name == "etcd")


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
def test_the_chart_shows_the_ratios_of_the_table(tmp_path: Path) -> None:
    chart = tmp_path / "chart.svg"
    output = compare(tmp_path / "data", "--databases", "ddb,etcd", "--only", "many", "--chart", str(chart))
    ratios = [row[-1] for row in rows_of(output) if row[-1].endswith("×")]
    assert len(ratios) == 2 and all(f">{ratio}<" in chart.read_text(encoding="utf-8") for ratio in ratios)


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/cmdline").exists(), reason="processes are found in /proc")
def test_an_interrupted_benchmark_ends_its_servers_and_removes_their_data(tmp_path: Path) -> None:
    process = start("cluster", tmp_path, *BRIEF, "--seconds", "60", stderr=subprocess.PIPE)
    assert next(line for line in process.stderr if not line.startswith("Warning")) == "put, 1 clients\n"
    servers = servers_of(process.pid)
    assert len(servers) == 4
    os.kill(process.pid, signal.SIGTERM)
    process.communicate(timeout=30)
    assert process.returncode == 130 and all(map(gone, servers.values())) and not list(tmp_path.iterdir())


def test_a_signal_that_arrives_in_a_finalizer_still_interrupts_a_benchmark() -> None:
    program = """if True:
        import signal, sys, time
        from bench.servers import INTERRUPTED, run_command
        class Garbage:
            def __del__(self):
                signal.raise_signal(signal.SIGTERM)
        def work():
            Garbage()
            time.sleep(60)
        print(run_command("test", work) == INTERRUPTED)
    """
    done = subprocess.run([sys.executable, "-c", program], cwd=REPOSITORY, capture_output=True, text=True, timeout=120)
    assert (done.stdout, done.stderr) == ("True\n", "")
