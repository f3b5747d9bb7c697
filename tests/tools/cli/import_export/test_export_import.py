"""`ddb export` and `ddb import`: what goes out comes in again, whoever is killed, and whatever is written meanwhile."""

from __future__ import annotations

import fcntl
import hashlib
import io
import json
import os
import signal
import subprocess
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from ddb import strict_json
from ddb.client.generated.client import Client, connect
from ddb.errors import BadRequest, Compacted, DdbError, SessionExpired
from ddb.tools.cli.arguments import find, parse
from ddb.tools.cli.import_export import export_data
from ddb.tools.cli.import_export.import_data import Importer, Source
from tests.support import processes
from tests.support.harness import Cluster, wait
from tests.support.processes import DDB, Forked
from tests.support.proving import State, size
from tests.support.stalling import Stalling

KEYS = size(15_000, 100_000)
LINES = KEYS * 4 // 3  # some keys come twice
PATIENCE_S = size(60, 600)
HALF_BYTES = KEYS * 25  # about half of what an import sends, or an export gets


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Cluster]]:
    """Two databases of one node each."""
    one, other = (Cluster(tmp_path_factory.mktemp(name), 1, registry=False) for name in ("one", "other"))
    with one, other:
        yield one, other


def run_raw(client: Client, *argv: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run a command line, and leave its output as bytes."""
    return processes.run("ddb.tools.cli.main", "--server", client.servers[0], *argv, stdin=stdin)


def rows(client: Client) -> dict[str, Any]:
    return {item.key: item.value for item in client.scan_all()}


def last_line(file: Path) -> dict[str, Any]:
    said: dict[str, Any] = json.loads(file.read_bytes().splitlines()[-1])
    return said


ODD: dict[str, Any] = {
    "a": "text", "b": b"\x00\xff", "c": {"n": [1, 2.5, None, True]}, "d": "", "e": "two\nlines \u2028", "ø/\U0001f30a": None,
    'quote"\\': "x" * 100_000, "f": {"$b64": "no base64"}, "g": 10**40,
}  # fmt: skip


def test_export_and_import_round_trip_all_values(source: Client, target: Client, tmp_path: Path) -> None:
    for key, value in ODD.items():
        source.put(key, value)
    first, second = tmp_path / "first", tmp_path / "second"
    assert run_raw(source, "export", str(first)).returncode == 0
    assert run_raw(target, "import", str(first)).returncode == 0
    assert rows(target) == rows(source) == ODD
    assert run_raw(target, "export", str(second)).returncode == 0
    assert last_line(first)["sha256"] == last_line(second)["sha256"]
    assert last_line(first)["consistent"] is True
    assert not list(tmp_path.glob("*.part")) and not list(tmp_path.glob("*.import*"))


@pytest.mark.parametrize("existing", ["", "out", "out.part"])
def test_only_its_owner_can_read_an_export_from_the_moment_it_is_created(
    source: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, existing: str
) -> None:
    out, part = tmp_path / "out", tmp_path / "out.part"
    modes: list[int] = []
    monkeypatch.setattr(export_data, "_lock", lambda file: not modes.append(part.stat().st_mode & 0o777))
    source.put("password", "secret")
    umask = os.umask(0)
    try:
        if existing:
            (tmp_path / existing).touch()
        export = find("export")
        export.run(source, parse(export, [str(out), "--force", "--timeout", str(PATIENCE_S)]))
    finally:
        os.umask(umask)
    assert modes == [0o666 if existing == part.name else 0o600]
    assert out.stat().st_mode & 0o777 == 0o600 and b"secret" in out.read_bytes()


@pytest.mark.parametrize("command", ["export", "backup"])
def test_a_link_in_place_of_the_unfinished_file_gets_no_data(source: Client, tmp_path: Path, command: str) -> None:
    (tmp_path / "theirs").write_text("unchanged")
    (tmp_path / "out.part").symlink_to("theirs")
    done = run_raw(source, command, str(tmp_path / "out"))
    assert done.returncode == (2 if command == "export" else 0) and (tmp_path / "theirs").read_text() == "unchanged"
    assert command == "export" or (tmp_path / "out").lstat().st_mode & 0o777 == 0o600


def test_export_can_be_piped_into_import(source: Client, target: Client) -> None:
    source.put("user/1", "Ann")
    source.put("other", "x")
    out = run_raw(source, "export", "-", "--prefix", "user/", "-q")
    assert (out.returncode, out.stderr) == (0, b"")
    into = run_raw(target, "import", "-", "--into", "old/", stdin=out.stdout)
    assert (into.returncode, into.stderr.split(b" written")[0]) == (0, b"ddb: 1 key")
    assert rows(target) == {"old/user/1": "Ann"}


def write_lines(file: Path, lines: int, keys: int) -> dict[str, int]:
    """Put so many lines about so many keys into `file`. Returns what they come to."""
    with file.open("wb") as out:
        out.writelines(export_data.put(f"k{n % keys:07}", n) for n in range(lines))
    return {f"k{n % keys:07}": n for n in range(lines)}


def digest(wanted: dict[str, int]) -> str:
    """The sum that an export of this must have: that of its lines, in the order of the keys (tools/cli/import_export/export_data.py)."""
    return hashlib.sha256(b"".join(export_data.put(key, wanted[key]) for key in sorted(wanted))).hexdigest()


def lines_done(note: Path) -> int:
    """How far an import got. Raises OSError where it has kept nothing yet."""
    return int(json.loads(note.read_bytes())["lines"])


@contextmanager
def half_way(servers: Sequence[str], command: str, file: Path) -> Iterator[subprocess.Popen[bytes]]:
    """An import or export that has come half-way at the first of `servers`. That one is gone for it after the block."""
    with Stalling(servers[0], HALF_BYTES) as way:
        argv = [*DDB, "--server", ",".join([way.address, *servers[1:]]), command, str(file)]
        process = Forked(argv, stderr=subprocess.PIPE)
        try:
            assert way.stalled.wait(PATIENCE_S)
            yield process
        except BaseException:
            process.kill()
            raise
    _, said = process.communicate(timeout=PATIENCE_S)
    assert process.returncode in (0, -signal.SIGKILL), said


@pytest.mark.slow
@pytest.mark.proof
def test_a_killed_import_resumes_where_it_stopped(target: Client, tmp_path: Path, record_property: State) -> None:
    file, note = tmp_path / "in", tmp_path / "in.import"
    wanted = write_lines(file, LINES, KEYS)
    with half_way(target.servers, "import", file) as process:
        process.kill()
    lines, session = lines_done(note), json.loads(note.read_bytes())["session"]
    assert 0 < lines < LINES
    ran = run_raw(target, "import", str(file))
    assert ran.returncode == 0
    assert f"Resuming after line {lines:,}".encode() in ran.stderr
    assert rows(target) == wanted
    assert not note.exists()
    with pytest.raises(SessionExpired):  # what it had sent, and may turn up late, is refused
        target.call({"op": "put", "key": "k0000000", "value": "late", "client": session, "seq": 10**6})
    record_property("lines", LINES)
    record_property("keys", len(wanted))
    record_property("killed behind line", lines)
    record_property("then", ran.stderr.decode().splitlines()[-1])


@pytest.mark.proof
@pytest.mark.release
def test_a_killed_export_import_pipeline_resumes_and_produces_an_identical_digest(
    source: Client, target: Client, tmp_path: Path, record_property: State
) -> None:
    file, note = tmp_path / "in", tmp_path / "note"
    lines = write_lines(file, KEYS, KEYS)
    assert run_raw(source, "import", str(file)).returncode == 0
    with Stalling(target.servers[0], HALF_BYTES) as way, Piped(source, way.address, note):
        assert way.stalled.wait(PATIENCE_S)
    behind = lines_done(note)
    assert 0 < behind < KEYS
    with Piped(source, target.servers[0], note) as piped:
        said = piped.finish()
    assert f"Resuming after line {behind:,}" in said
    first, killed_at = export_killed(source, tmp_path / "first")
    second = tmp_path / "second"
    assert run_raw(target, "export", str(second)).returncode == 0
    assert last_line(first)["keys"] == last_line(second)["keys"] == KEYS
    assert last_line(first)["sha256"] == last_line(second)["sha256"] == digest(lines)
    record_property("keys", KEYS)
    record_property("pipe killed behind line", behind)
    record_property("then", said.splitlines()[-1])
    record_property("export killed behind bytes", killed_at)
    record_property("sha256 of both", last_line(first)["sha256"])


class Piped:
    """`ddb export - | ddb import - --state NOTE`, from one database to another; killed in the end."""

    def __init__(self, source: Client, target: str, note: Path) -> None:
        command = [*DDB, "--server"]
        self._out = Forked([*command, source.servers[0], "export", "-", "-q"], stdout=subprocess.PIPE)
        self._in = Forked(
            [*command, target, "import", "-", "--state", str(note)],
            stdin=self._out.stdout, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert self._out.stdout is not None
        self._out.stdout.close()  # theirs alone

    def finish(self) -> str:
        """Wait until all is through. Returns what the import said."""
        _, said = self._in.communicate(timeout=PATIENCE_S)
        assert (self._out.wait(), self._in.returncode) == (0, 0), said
        return said

    def __enter__(self) -> Piped:
        return self

    def __exit__(self, *_: object) -> None:
        for process in (self._in, self._out):
            process.kill()
            process.wait()
        assert self._in.stderr is not None
        self._in.stderr.close()


def export_killed(client: Client, file: Path) -> tuple[Path, int]:
    """An export to `file` that was killed half-way and gone on with. Returns `file`, and how many bytes it had when it
    was killed."""
    part = file.with_name(f"{file.name}.part")
    with half_way(client.servers, "export", file) as process:
        process.kill()
    size_bytes = part.stat().st_size
    ran = run_raw(client, "export", str(file))
    assert ran.returncode == 0 and b"Resuming" in ran.stderr
    return file, size_bytes


@pytest.mark.slow
def test_ctrl_c_stops_an_import_while_the_cluster_is_down(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, registry=False) as cluster, connect(cluster.addresses) as client:
        argv = [*DDB, "--server", cluster.addresses, "import", "-"]
        with Forked(argv, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdin is not None
            process.stdin.write(b"".join(export_data.put(f"k{n:05}", n) for n in range(1200)))
            process.stdin.flush()
            wait(lambda: client.count() == 1000, what="a batch is written")
            cluster.nodes[0].kill()
            process.stdin.write(b"".join(export_data.put(f"k{n:05}", n) for n in range(1200, 2300)))
            process.stdin.flush()
            process.send_signal(signal.SIGINT)
            assert process.wait(20) == 130


def test_ctrl_c_keeps_what_is_done(target: Client, tmp_path: Path) -> None:
    note = tmp_path / "note"
    argv = [*DDB, "--server", target.servers[0], "import", "-", "--state", str(note)]
    with Forked(argv, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None
        process.stdin.write(b"".join(export_data.put(f"k{n:05}", n) for n in range(2200)))
        process.stdin.flush()
        wait(lambda: target.count() >= 2000, what="whole batches are written")
        process.send_signal(signal.SIGINT)
        process.wait(20)
    assert process.returncode == 130
    assert json.loads(note.read_bytes())["lines"] in (1000, 2000)  # the answer to the last batch may not have come


@pytest.mark.slow
def test_long_lists_are_imported_in_batches_within_the_request_limit(target: Client) -> None:
    lines = io.BytesIO(b"".join(export_data.put(f"k{n}", [n] * 3000) for n in range(100)))
    with Importer(target, Source(io.BufferedReader(lines), "-"), None, 30.0, lambda text: None) as work:
        work.run()
    assert work.written == target.count() == 100


def test_import_refuses_to_resume_from_a_different_file_with_the_same_name(target: Client, tmp_path: Path) -> None:
    file = tmp_path / "in"
    file.write_bytes(export_data.put("a", 1) + b"nonsense\n")
    assert run_raw(target, "import", str(file)).returncode == 2
    file.write_bytes(export_data.put("b", 2) + export_data.put("c", 3))
    ran = run_raw(target, "import", str(file))
    assert ran.returncode == 2
    assert ran.stderr.endswith(b"To start over, add --restart.\n")
    assert run_raw(target, "import", str(file), "--restart").returncode == 0
    assert rows(target) == {"a": 1, "b": 2, "c": 3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"nonsense", "The line is not valid JSON"),
        (b"// a note", "This line has a comment"),
        (b'{"key":"a","value":"//"} // a note', "This line has a comment"),
        (b"[1]", "The line is not a JSON object"),
        (b'{"key":5,"value":1}', 'The line has no "key"'),
        (b'{"key":"","value":1}', 'The line has no "key"'),
        (b'{"key":"a"}', 'The line must have either "value" or "deleted":true'),
        (b'{"key":"a","value":1,"deleted":true}', 'The line must have either "value" or "deleted":true'),
        (b'{"key":"%b","value":1}' % (b"x" * 4096), "The line has a key of more than 4,096 bytes, with --into."),
        (b'{"ddb":"export","version":9}', "The line is from an export of version 9"),
        (b'{"key":"a","value":NaN}', "NaN is not JSON"),
        (b"\xff\xfe", "The line is not UTF-8"),
    ],
)
def test_an_invalid_line_is_reported_and_earlier_lines_are_imported(
    target: Client, tmp_path: Path, line: bytes, why: str
) -> None:
    file = tmp_path / "in"
    file.write_bytes(export_data.put("before", 1) + b"\n" + line + b"\n" + export_data.put("behind", 1))
    ran = run_raw(target, "import", str(file), "--into", "a/")
    assert ran.returncode == 2
    assert f"{file}:3: {why}" in ran.stderr.decode()
    assert rows(target) == {"a/before": 1}


def test_import_reports_a_truncated_or_modified_export(source: Client, target: Client, tmp_path: Path) -> None:
    file = tmp_path / "out"
    for n in range(3):
        source.put(f"k{n}", n)
    run_raw(source, "export", str(file))
    lines = file.read_bytes().splitlines(keepends=True)
    for faulty, why in (
        (lines[:-1], b"is incomplete: its last line is missing"),
        ([*lines[:2], *lines[3:]], b"has changed since it was exported"),
        ([*lines, *lines[:2]], b"is incomplete"),  # cat one two
    ):
        file.write_bytes(b"".join(faulty))
        ran = run_raw(target, "import", str(file))
        assert ran.returncode == 2 and why in ran.stderr and rows(target) == {}
    ran = run_raw(target, "import", "-", stdin=file.read_bytes())
    assert ran.returncode == 1 and b"is incomplete" in ran.stderr
    assert run_raw(target, "import", str(file), "--accept-inconsistent").returncode == 0
    file.write_bytes(b"".join(lines + lines))
    assert run_raw(target, "import", str(file)).returncode == 0 and rows(target) == rows(source)


@pytest.mark.slow
def test_a_user_with_rights_to_one_folder_can_resume_an_import(tmp_path: Path) -> None:
    file, credentials = tmp_path / "in", str(tmp_path / "app.ddb")
    with Cluster(tmp_path, 1, secure=True) as cluster:
        admin = ("--credentials", str(cluster.registry.directory / "admin.ddb"))
        added = processes.ddb(
            cluster.addresses, *admin, "user", "add", "app", "--allow", "app/:rw", "--file", credentials
        )
        assert added.returncode == 0
        for rest, code in ((b"nonsense\n", 2), (export_data.put("app/2", 2), 0)):
            file.write_bytes(export_data.put("app/1", 1) + rest)
            ran = processes.ddb(cluster.addresses, "--credentials", credentials, "import", str(file))
            assert ran.returncode == code
        assert "Resuming after line 1" in ran.stderr


def test_a_file_that_is_there_is_not_overwritten(source: Client, tmp_path: Path) -> None:
    file = tmp_path / "out"
    file.write_text("precious")
    ran = run_raw(source, "export", str(file))
    assert ran.returncode == 2 and b"already exists" in ran.stderr
    assert file.read_text() == "precious"
    assert run_raw(source, "export", str(file), "--force").returncode == 0
    assert run_raw(source, "export", str(tmp_path)).returncode == 2


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("kept", [40, 0.3, *size([], [0, 0.7, 1.0])])
def test_a_killed_export_resumes_where_it_stopped(source: Client, tmp_path: Path, kept: float) -> None:
    for n in range(0, 5000, 500):
        source.batch([{"op": "put", "key": f"k{m:05}", "value": m} for m in range(n, n + 500)])
    whole, file = tmp_path / "whole", tmp_path / "out"
    run_raw(source, "export", str(whole))
    text = whole.read_bytes()
    size = int(kept * len(text)) if kept <= 1 else int(kept)
    (tmp_path / "out.part").write_bytes(text[:size])
    ran = run_raw(source, "export", str(file))
    assert ran.returncode == 0, ran.stderr
    assert (b"Resuming" in ran.stderr) == (size > 100)
    assert last_line(file)["sha256"] == last_line(whole)["sha256"]
    assert last_line(file)["keys"] == 5000


def test_export_restart_discards_the_partial_file(source: Client, tmp_path: Path) -> None:
    source.put("a", 1)
    head, *_ = run_raw(source, "export", "-").stdout.splitlines(keepends=True)
    (tmp_path / "out.part").write_bytes(head + export_data.put("a", "wrong"))
    assert run_raw(source, "export", str(tmp_path / "out"), "--restart").returncode == 0
    assert (tmp_path / "out").read_bytes().splitlines(keepends=True)[1:-1] == [export_data.put("a", 1)]


def test_an_export_of_a_range_has_only_the_keys_and_the_changes_in_it(
    source: Client, target: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(value: object) -> None:
        source.batch([{"op": "put", "key": key, "value": value} for key in ("a", "b", 'b"\\', "🌊", "🌊🌊")])

    write(1)
    assert run_raw(target, "import", "-", stdin=run_raw(source, "export", "-", "--start", "🌊").stdout).returncode == 0
    assert run_raw(source, "export", "-", "--prefix", "a", "--end", "b").returncode == 2
    monkeypatch.setattr(export_data, "PAGE_ITEMS", 1)
    out = io.BytesIO()
    export_data.Exporter(source, {"start": "b", "end": "🌊"}, 10.0, lambda text: write(2)).to_stream(out)
    assert run_raw(target, "import", "-", stdin=out.getvalue()).returncode == 0
    assert rows(target) == {"b": 2, 'b"\\': 2, "🌊": 1, "🌊🌊": 1}


def test_two_exports_do_not_write_the_same_file(source: Client, tmp_path: Path) -> None:
    with (tmp_path / "out.part").open("wb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        ran = run_raw(source, "export", str(tmp_path / "out"))
    assert ran.returncode == 2 and b"Another export is writing" in ran.stderr


def test_a_partial_export_of_a_different_range_is_not_resumed(source: Client, tmp_path: Path) -> None:
    source.put("a", 1)
    source.put("b", 1)
    out = run_raw(source, "export", "-", "--prefix", "b").stdout
    (tmp_path / "out.part").write_bytes(out)
    assert b"Resuming" not in run_raw(source, "export", str(tmp_path / "out")).stderr
    assert last_line(tmp_path / "out")["keys"] == 2


def test_an_export_under_load_is_a_consistent_snapshot(
    source: Client, target: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export_data, "PAGE_ITEMS", 10)
    monkeypatch.setattr("ddb.tools.cli.keys.changes.PAGE_CHANGES", 3)
    for n in range(50):
        source.put(f"k{n:02}", n)
    pages = 0

    def disturb(text: str) -> None:  # after each page: before, in and behind what has been read
        nonlocal pages
        pages += 1
        if pages > 4:
            return
        source.batch([{"op": "put", "key": key, "value": pages} for key in ("k01", f"k{pages * 10 + 2:02}", "k49")])
        source.delete(f"k{pages:02}")
        source.delete(f"k{50 - pages:02}")
        source.put(f"new{pages}", pages)

    out = io.BytesIO()
    said = export_data.Exporter(source, {}, 10.0, disturb).to_stream(out)
    assert "concurrent changes" in said and "as of revision" in said
    assert pages > 4
    ran = run_raw(target, "import", "-", stdin=out.getvalue())
    assert ran.returncode == 0, ran.stderr
    assert rows(target) == rows(source)


@pytest.mark.parametrize("kept_revisions", [2, 0])
def test_an_export_needs_only_the_history_of_one_page_and_fails_without_it(
    source: Client, target: Client, monkeypatch: pytest.MonkeyPatch, kept_revisions: int
) -> None:
    source.batch([{"op": "put", "key": f"k{n}", "value": 0} for n in range(9)])
    monkeypatch.setattr(export_data, "PAGE_ITEMS", 1)
    call, revs = source.call, []

    def forgetful(request: dict[str, Any], **more: Any) -> dict[str, Any]:
        if request["op"] == "history" and request["from"] <= revs[-1] - kept_revisions:
            raise Compacted("gone", oldest=10**9)
        return call(request, **more)

    def transfer(text: str) -> None:
        ops = [{"op": "incr", "key": "k0", "by": -1}, {"op": "incr", "key": "k8", "by": 1}]
        revs.append(call({"op": "txn", "then": ops})["rev"])

    monkeypatch.setattr(source, "call", forgetful)
    out = io.BytesIO()
    with nullcontext() if kept_revisions else pytest.raises(DdbError, match="can't be a consistent snapshot"):
        export_data.Exporter(source, {}, 10.0, transfer).to_stream(out)
    assert run_raw(target, "import", "-", stdin=out.getvalue()).returncode == (0 if kept_revisions else 1)
    assert not kept_revisions or rows(target)["k0"] == -rows(target)["k8"] == -8


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_an_inconsistent_export_of_an_earlier_release_is_imported_only_with_consent(
    target: Client, tmp_path: Path, encoding: str
) -> None:
    lines = b'{"ddb":"export","version":1,"cluster":"c","from":1,"range":{}}\n' + export_data.put("a", 1)
    lines += b'{"ddb":"end","rev":9,"consistent":false,"keys":1,"changes":0,"crc32":%d}\n' % zlib.crc32(lines)
    file = tmp_path / "old"
    file.write_text(lines.decode(), encoding=encoding)
    ran = run_raw(target, "import", str(file))
    assert ran.returncode == 2 and b"--accept-inconsistent" in ran.stderr and rows(target) == {}
    assert run_raw(target, "import", str(file), "--accept-inconsistent").returncode == 0 and rows(target) == {"a": 1}
    assert run_raw(target, "import", "-", stdin=lines).returncode == 1


@pytest.mark.parametrize("since", ["nothing", "other key", "delete", "put"])
def test_an_import_resumes_by_itself_only_if_its_keys_are_untouched(target: Client, tmp_path: Path, since: str) -> None:
    file = tmp_path / "in"
    stored = export_data.put("a", 1) + export_data.put('"\\🌊', 2)
    file.write_bytes(stored + b"nonsense\n")
    assert run_raw(target, "import", str(file)).returncode == 2
    if since != "nothing":
        target.delete('"\\🌊') if since == "delete" else target.put("c" if since == "other key" else "a", 0)
    file.write_bytes(stored + export_data.put("c", 3))
    ran = run_raw(target, "import", str(file))
    if since in ("delete", "put"):
        assert ran.returncode == 2 and b"add --restart" in ran.stderr and "c" not in rows(target)
        ran = run_raw(target, "import", str(file), "--restart")
    assert ran.returncode == 0 and rows(target) == {"a": 1, '"\\🌊': 2, "c": 3}


def test_an_export_that_is_too_old_to_resume_begins_anew(
    source: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    head = {"ddb": "export", "version": 1, "cluster": source.status()["cluster"], "from": 1, "range": {}}
    (tmp_path / "all.part").write_bytes(strict_json.encode(head) + b"\n" + export_data.put("a", "yesterday"))
    source.batch([{"op": "put", "key": key, "value": "today"} for key in ("b", "c")])
    monkeypatch.setattr(export_data, "PAGE_ITEMS", 1)
    call = source.call

    def forgetful(request: dict[str, Any], **more: Any) -> dict[str, Any]:
        if request["op"] == "history":
            raise Compacted("gone", oldest=10**9)
        return call(request, **more)

    monkeypatch.setattr(source, "call", forgetful)
    args = parse(find("export"), [str(tmp_path / "all"), "--quiet", "--timeout", "10"])
    assert export_data.export(source, args) == 0
    lines = (tmp_path / "all").read_bytes().splitlines()[1:-1]
    assert [export_data.read(line)["key"] for line in lines] == ["b", "c"]
    said = capsys.readouterr().err
    assert "too old to resume" in said  # whatever --quiet says


def test_an_export_line_encodes_either_a_value_or_a_deletion() -> None:
    assert export_data.read(export_data.put("k", None)) == {"key": "k", "value": None}
    assert export_data.read(export_data.deleted("k")) == {"key": "k", "deleted": True}
    with pytest.raises(BadRequest):
        export_data.read(b'{"key":"k","deleted":false}')


@pytest.mark.proof
@pytest.mark.release
def test_an_import_and_an_export_outlive_the_leader(tmp_path: Path) -> None:
    lines = write_lines(tmp_path / "in", LINES, KEYS)
    with Cluster(tmp_path, 3) as cluster, connect(cluster.addresses) as client:
        for command, name in (("import", "in"), ("export", "out")):
            leader = cluster.wait_ready()
            servers = [leader.address, *(node.address for node in cluster.nodes if node is not leader)]
            with half_way(servers, command, tmp_path / name) as process:
                leader.kill()
            assert process.returncode == 0
            leader.start()
        assert rows(client) == lines
    assert last_line(tmp_path / "out")["keys"] == len(lines)
    assert last_line(tmp_path / "out")["sha256"] == digest(lines)
