"""Input that is too large gets one sentence, even in a process that has little memory."""

import io
import shlex
import subprocess
import sys

import pytest

from ddb.protocol.commands import ENTRY_BYTES_MAX
from ddb.tools.cli import console
from tests.support.processes import ddb, environment

ZEROS = "head -c 250000000 /dev/zero |"


@pytest.fixture
def capped(alone, tmp_path):
    """Run a line of bash, in which each process may have `mib` of memory."""
    if sys.platform != "linux":
        pytest.skip("only Linux enforces a limit on memory")

    def run(line, mib=1024):
        script = f'ulimit -v {mib << 10}; ddb() {{ {shlex.quote(sys.executable)} -m ddb "$@"; }}; {line}'
        env = environment(DDB_SERVER=alone.addresses)
        return subprocess.run(
            ["bash", "-c", script], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=300
        )

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (f"{ZEROS} ddb queue put mail --file -", "larger than 16 MiB"),
        (f"{ZEROS} ddb put k --file - -t bytes", "larger than 16 MiB"),
        ("ddb del k --if-file /dev/zero", "larger than 16 MiB"),
        ("ddb shell < /dev/zero", "more than 67,108,864 characters"),
        ("ddb get k --credentials /dev/zero", "larger than 64 MiB"),
        ("ddb consul --port 0 --token-file /dev/zero", "larger than 64 MiB"),
        ("truncate -s 2G large; echo a=b | ddb import - --state large", "larger than 64 MiB"),
        ("yes '' | head -n 2000000 | ddb import -", "1 MiB of empty lines"),
    ],
)
def test_a_command_stops_reading_at_its_limit(capped, line, cause):
    done = capped(line)
    assert done.returncode == 2 and cause in done.stderr and done.stderr.count("\n") == 1, done.stderr


@pytest.mark.slow
def test_a_node_rejects_an_oversized_join_file(capped):
    done = capped("ddb node --port 0 --ballast 1 --join-file /dev/zero")
    assert done.returncode == 1 and "larger than 64 MiB" in done.stderr, done.stderr


@pytest.mark.slow
def test_under_a_memory_cap_small_input_works_and_large_input_reports_out_of_memory(capped):
    assert capped("echo 1 | ddb put k --file - -t json --timeout 60", mib=250).stderr == ""
    done = capped(f"{ZEROS} ddb put k --file - -t json", mib=250)
    assert done.returncode == 1 and done.stderr.startswith("ddb: This process has run out of memory.")


def test_a_confirmation_prompt_reads_a_bounded_amount_of_input(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.StringIO("y" * 100_000))
    assert not console.agrees("Sure?") and sys.stdin.read()


@pytest.mark.slow
def test_whatever_a_node_can_store_is_still_read(alone, client, tmp_path):
    (tmp_path / "largest").write_bytes(b"x" * ENTRY_BYTES_MAX)
    assert len(console.value(console.File(f"{tmp_path}/largest"), "text")) == ENTRY_BYTES_MAX
    padded = b"[1," + b" " * ENTRY_BYTES_MAX + b"2]"
    ran = ddb(alone.addresses, "put", "k", "--file", "-", "-t", "json", "--timeout", "60", stdin=padded)
    assert ran.returncode == 0
    assert client.get("k").value == [1, 2]
