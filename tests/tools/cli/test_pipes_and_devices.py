"""Commands use pipes, devices and descriptors in place, and never replace them.

Every output is in a temporary directory, so that a broken command can't damage /dev.
"""

import gzip
import hashlib
import json
import os
import pty
import shlex
import signal
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest

from ddb import connect
from ddb.errors import CorruptStore, Overloaded
from ddb.storage import sqlite_snapshot
from ddb.tools.cli.cluster import backups
from ddb.tools.cli.main import main
from tests.support import processes
from tests.support.alone import node_alone

DDB = [sys.executable, "-m", "ddb"]
WRITERS = pytest.mark.parametrize("command", ["backup", "export"])


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """A node with more data than fits into a pipe, or into one chunk of a restore."""
    tuned = {"ddb.engine.backup_copy.IN_USE_S": 0}
    with node_alone(tmp_path_factory.mktemp("streams"), tuned=tuned) as node, connect(node.address) as db:
        for number in range(3):
            db.put(f'"{number}"\r\n', os.urandom(300_000))
        yield node.address


@pytest.fixture(autouse=True)
def workplace(address, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DDB_SERVER", address)
    os.mkdir("tmp")
    os.symlink("/dev/fd/1", "stdout")
    yield
    assert not os.listdir("tmp") and os.path.islink("stdout")


@pytest.fixture
def terminal():
    ends = pty.openpty()
    yield ends
    for end in ends:
        os.close(end)


def environment():
    return processes.environment(DDB_SERVER=os.environ["DDB_SERVER"], TMPDIR=os.path.abspath("tmp"))


def bash(script, code=0, **options):
    command = ["bash", "-eo", "pipefail", "-c", f'ddb() {{ {shlex.join(DDB)} "$@"; }}; {script}']
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    done = subprocess.run(command, env=environment(), timeout=120, **options)
    assert done.returncode == code, done.stderr
    return done


def assert_complete(content):
    assert b"Saved revision" not in content
    Path("received").write_bytes(content)
    assert main(["import", "received", "--dry-run", "--prefix", '"2"']) == 0


def make_device(kind, number):
    try:
        os.mknod("device", kind | 0o600, number)
    except PermissionError:
        pytest.skip("this user can't create device nodes")


def test_a_backup_survives_a_round_trip_through_gzip():
    done = bash("ddb backup - --json | gzip > b.gz; gunzip < b.gz | ddb restore - --data-dir new --json")
    made, restored = json.loads(done.stderr), json.loads(done.stdout)
    assert list(made) == ["ok", "rev", "keys", "cluster", "digest", "size", "sha256"]
    assert hashlib.sha256(gzip.decompress(Path("b.gz").read_bytes())).hexdigest() == made["sha256"]
    assert (restored["keys"], restored["digest"]) == (3, made["digest"])
    assert not os.path.exists("-")


def test_messages_do_not_corrupt_a_backup_when_stderr_is_merged_into_stdout():
    assert_complete(bash("ddb backup - 2>&1").stdout)


def test_a_backup_that_fails_verification_writes_nothing(monkeypatch, capfd):
    def verify(disk, path):
        raise CorruptStore("It is damaged.")

    monkeypatch.setattr(sqlite_snapshot, "verify", verify)
    monkeypatch.setattr("tempfile.tempdir", os.path.abspath("tmp"))
    assert main(["backup", "-"]) == 1
    assert capfd.readouterr() == ("", "ddb: It is damaged.\n")


@pytest.mark.parametrize(("script", "code"), [("ddb backup - | head -c 1", 141), ("ddb backup - >&-", 1)])
def test_a_backup_fails_if_its_output_is_closed(script, code, address):
    with connect(address) as db:
        last = db.status()["backup"]
        said = bash(script, code).stderr
        assert db.status()["backup"] == last
    assert b"Saved" not in said and b"Error" not in said


def test_a_backup_waits_for_the_node_to_give_up_on_an_earlier_one(monkeypatch):
    first_answer = backups.calls.first_answer
    monkeypatch.setattr(backups.calls, "first_answer", Mock(wraps=first_answer, side_effect=[Overloaded(""), DEFAULT]))
    with open("out", "wb") as out:
        assert main(["backup", f"/dev/fd/{out.fileno()}"]) == 0
        monkeypatch.setattr(backups.calls, "first_answer", Mock(side_effect=Overloaded("")))
        assert main(["backup", f"/dev/fd/{out.fileno()}", "--timeout", "0.3"]) != 0
    assert_complete(Path("out").read_bytes())


def test_a_slow_upload_keeps_the_nodes_copy_alive(address, monkeypatch):
    monkeypatch.setattr(backups, "KEEPALIVE_S", 0)
    with connect(address) as db, open("out", "wb") as out:
        monkeypatch.setattr(db, "call", Mock(wraps=db.call))
        made = backups.back_up(db, Path("b.db"), 30, print, out=out)
        *_, keepalive, last = (call.args[0] for call in db.call.call_args_list)
    assert keepalive["offset"] == made["size"] and last["done"]


def test_the_temporary_copy_is_private_and_is_removed_after_sigterm():
    with subprocess.Popen([*DDB, "backup", "-"], env=environment(), stdout=subprocess.PIPE) as process:
        assert process.stdout.read(6) == b"SQLite"
        assert {path.stat().st_mode & 0o777 for path in Path("tmp").rglob("*")} == {0o700, 0o600}
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=120)
        assert process.returncode == 130


def test_a_terminal_is_refused(terminal):
    assert b"terminal" in bash("ddb backup -", 2, stdout=terminal[1]).stderr
    assert b"terminal" in bash("ddb restore - --data-dir new", 2, stdin=terminal[1]).stderr


@WRITERS
@pytest.mark.parametrize("name", ["pipe", "link"])
def test_force_writes_into_a_named_pipe(command, name, capfd):
    os.mkfifo("pipe")
    os.symlink("pipe", "link")
    with open("out", "wb") as out, subprocess.Popen(["cat", "pipe"], stdout=out) as reader:
        try:
            assert main([command, name]) == 2 and "--force" in capfd.readouterr().err
            assert main([command, name, "--force"]) == 0
            assert Path("link").is_fifo()
            reader.wait(120)
        finally:
            reader.kill()
    assert_complete(Path("out").read_bytes())


@WRITERS
def test_a_device_is_not_replaced(command):
    make_device(stat.S_IFCHR, os.stat(os.devnull).st_rdev)
    main([command, "device", "--force"])  # this fails on a file system that is mounted with nodev
    assert Path("device").is_char_device()


@WRITERS
@pytest.mark.parametrize("kind", [stat.S_IFBLK, stat.S_IFSOCK], ids=["disk", "socket"])
def test_a_disk_or_a_socket_is_refused(command, kind, capfd):
    make_device(kind, 0)  # no real disk has this number
    assert main([command, "device", "--force"]) == 2
    assert "name a file" in capfd.readouterr().err and stat.S_IFMT(os.stat("device").st_mode) == kind


@WRITERS
def test_a_link_to_standard_output_appends_to_the_file_behind_it(command):
    bash(f"echo first > out; ddb {command} stdout --force >> out")
    first, rest = Path("out").read_bytes().split(b"\n", 1)
    assert first == b"first"
    assert_complete(rest)


@WRITERS
def test_process_substitution_needs_no_force(command):
    assert_complete(bash(f"ddb {command} >(cat)").stdout)


@WRITERS
def test_force_replaces_a_link_to_a_regular_file_and_leaves_that_file_alone(command):
    Path("monday").write_text("old")
    os.symlink("monday", "latest")
    assert main([command, "latest", "--force"]) == 0
    assert Path("monday").read_text() == "old" and not os.path.islink("latest")


def test_a_file_can_be_named_dash():
    assert main(["backup", "./-"]) == main(["restore", "./-", "--data-dir", "new"]) == 0
    assert os.path.isfile("-")


def test_import_saves_no_progress_to_a_stream():
    done = bash("ddb export all.jsonl; ddb import all.jsonl --state stdout > out")
    assert b"Can't save progress to stdout" in done.stderr


@pytest.mark.parametrize("script", ["ddb restore <(cat b.db)", "cat b.db | ddb restore /dev/stdin"])
def test_restore_reads_a_pipe_by_name(script):
    assert main(["backup", "b.db"]) == 0
    assert b"Restored 3 keys" in bash(f"{script} --data-dir new").stdout


def test_restore_explains_bad_input_and_can_be_repeated(monkeypatch, capfd):
    assert main(["backup", "b.db"]) == 0
    good = Path("b.db").read_bytes()
    for content, sentence in (
        (b"", "<stdin> is not a backup. It is empty."),
        (gzip.compress(good), "Decompress"),
        *((good[:size], f"truncated after {size:,} bytes") for size in (20, 100, 4096, len(good) - 4096)),
        (good, ""),
    ):
        Path("input").write_bytes(content)
        with open("input") as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            assert main(["restore", "-", "--data-dir", "new"]) == (1 if sentence else 0)
        assert sentence in capfd.readouterr().err


def test_restore_stops_reading_input_that_is_not_a_backup():
    Path("zeros").write_bytes(bytes(4 << 20))
    done = bash("{ ddb restore - --data-dir new || wc -c; } < zeros")
    assert b"not a backup" in done.stderr and int(done.stdout) > 0


@pytest.mark.slow
def test_the_registry_backup_reminder_appears_only_on_a_terminal_for_a_secured_cluster(cluster, terminal):
    def is_told(script):
        bash(f"{script}; echo END", stdout=terminal[1], stderr=terminal[1])
        shown = b""
        while b"END" not in shown:
            shown += os.read(terminal[0], 4096)
        return b"ddb-data-registry" in shown

    one = cluster(1, secure=True)
    secured = f"ddb backup --server {one.addresses} --credentials {one.registry.directory}/admin.ddb"
    assert is_told(f"{secured} a.db") and is_told(f"{secured} - > b.db")
    assert not is_told(f"{secured} c.db | cat; {secured} d.db --json; ddb backup e.db")


@pytest.mark.slow
def test_user_add_refuses_a_stream(cluster):
    one = cluster(1, secure=True)
    add = f"ddb user add app --admin --server {one.addresses} --credentials {one.registry.directory}/admin.ddb"
    os.mkfifo("pipe")
    for name in ("pipe", "stdout"):
        assert b"is not a regular file" in bash(f"{add} --file {name}", 2).stderr
    assert Path("pipe").is_fifo()
