"""ddb.pyz, the file that `bin/build` makes, is all of ddb."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen
from zipfile import ZipFile

import pytest

from tests.support.harness import wait
from tests.support.processes import REPOSITORY
from tests.support.pyz import build


def plant_modules(directory: Path) -> None:
    """Give `directory` files that are named like modules of Python's own, and fail if they are imported."""
    for name in ("queue", "signal", "typing", "select", "pickle", "resource"):
        (directory / f"{name}.py").write_text(f"raise SystemExit('{name}.py of {directory} was imported')")


@pytest.mark.slow
def test_the_same_source_gives_the_same_bytes(tmp_path: Path) -> None:
    for folder in ("ddb", "bin"):
        shutil.copytree(REPOSITORY / folder, tmp_path / "copy" / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for path in (tmp_path / "copy").rglob("*"):
        os.utime(path, (10**9, 10**9))
    one, other = build(tmp_path / "one"), build(tmp_path / "other", tmp_path / "copy")
    assert one.read_bytes() == other.read_bytes()
    files = {path.relative_to(REPOSITORY).as_posix() for path in (REPOSITORY / "ddb").rglob("*.*")}
    sources = {name for name in files if "__pycache__" not in name}
    bytecode = {f"{name}c" for name in sources if name.endswith(".py")}
    assert {*ZipFile(one).namelist()} == {*sources, *bytecode, "__main__.py"}


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("is_same_python", [True, False])
def test_the_zipapp_uses_its_bytecode_on_the_same_python_and_its_sources_on_others(
    tmp_path: Path, is_same_python: bool
) -> None:
    """Either way, a traceback shows the lines of the source."""
    with ZipFile(build(tmp_path)) as built, ZipFile(tmp_path / "renamed", "w") as copy:
        for name in built.namelist():
            content = built.read(name)
            is_foreign = name.endswith(".pyc") and not is_same_python
            copy.writestr(name, b"\0\0" + content[2:] if is_foreign else content)  # the first bytes name the version
    code = (
        "import ddb, inspect, traceback\n"
        "print(ddb.__file__, inspect.getsource(ddb.Client.lock).split()[0], inspect.getsource(ddb.BadRequest).split()[0])\n"
        "try: ddb.connect('')\n"
        "except ddb.BadRequest: traceback.print_exc()"
    )
    environment = {"PYTHONPATH": str(tmp_path / "renamed")}
    done = subprocess.run([sys.executable, "-Sc", code], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout == f"{tmp_path}/renamed/ddb/__init__.{'pyc' if is_same_python else 'py'} def class\n", (
        done.stderr
    )
    assert 'raise BadRequest("No server specified' in done.stderr


@pytest.mark.slow
def test_the_client_can_be_imported_from_the_zipapp(tmp_path: Path) -> None:
    code = "import ddb; from ddb.client import Client; assert Client is ddb.Client; print(ddb.__file__)"
    environment = {"PYTHONPATH": str(build(tmp_path))}
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout.startswith(environment["PYTHONPATH"]), done.stderr


@pytest.mark.slow
def test_a_program_starts_a_node_from_the_file(tmp_path: Path) -> None:
    """The node imports nothing from the directory of that file, which is the current one."""
    code = (
        "import sys; sys.path.append('ddb.pyz'); import ddb\n"
        "with ddb.start_node('data', ballast_mib=1, timeout_s=60) as node, ddb.connect(node.address, timeout_s=60) as db:\n"
        "    print(db.put('k', 1).applied, ddb.__file__)"
    )
    plant_modules(build(tmp_path).parent)
    done = subprocess.run([sys.executable, "-ISc", code], cwd=tmp_path, env={}, capture_output=True, text=True)
    assert done.stdout == "True ddb.pyz/ddb/__init__.pyc\n", done.stderr


@pytest.mark.slow
def test_the_zipapp_alone_can_start_a_cluster(tmp_path: Path) -> None:
    """Its servers come from the same file, and import nothing from the current directory."""
    plant_modules(tmp_path)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "DDB_BALLAST": "1"}
    command = [sys.executable, build(tmp_path).name]
    log = tmp_path / "log"
    with log.open("wb") as output:
        up = subprocess.Popen(
            [*command, "up", "--nodes", "1", "--port", "0"], cwd=tmp_path, env=environment, stdout=output, stderr=output
        )
    try:
        wait(lambda: "Ctrl-C stops all of it." in log.read_text(), 30, "ddb up is ready")
        (server,) = re.findall(r"export (DDB_SERVER=\S+)", log.read_text())
        (shown,) = re.findall(r"^  (\S+ ddb.pyz put city Oslo)$", log.read_text(), re.MULTILINE)
        words = [sys.executable, *shown.split()[1:]]
        name, _, value = server.partition("=")
        put = subprocess.run(words, cwd=tmp_path, env={**environment, name: value}, capture_output=True, check=True)
        assert put.stdout.startswith(b"revision ")
        with urlopen(f"http://{value}/") as page:
            assert b"<html" in page.read()
    finally:
        up.send_signal(signal.SIGINT)
        up.wait(20)


@pytest.mark.release
def test_the_bin_scripts_do_not_import_stray_modules_from_the_checkout(tmp_path: Path) -> None:
    plant_modules(tmp_path)
    for folder in ("ddb", "bin"):
        shutil.copytree(REPOSITORY / folder, tmp_path / folder)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "DDB_BALLAST": "1"}
    with subprocess.Popen(
        [sys.executable, "bin/ddb", "up", "--nodes", "1", "--port", "0"],
        cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True,
    ) as up:  # fmt: skip
        try:
            assert up.stdout is not None
            server = next(line for line in up.stdout if "DDB_SERVER=" in line).strip().partition("=")[2]
            for words in (
                ["ddb-node", "-h"],
                ["ddb-registry", "-h"],
                ["ddb", "--server", server, "lock", "a", "--", "sleep", "0.2"],
            ):
                done = subprocess.run(
                    [sys.executable, f"bin/{words[0]}", *words[1:]], cwd=tmp_path, env=environment, capture_output=True
                )
                assert (done.returncode, done.stderr) == (0, b"")
        finally:
            up.send_signal(signal.SIGINT)
            up.wait(60)


@pytest.mark.slow
def test_simulator_subprocesses_import_nothing_from_the_current_directory(tmp_path: Path) -> None:
    plant_modules(tmp_path)
    as_on_macos = (
        "import multiprocessing, sys; multiprocessing.set_start_method('spawn'); from ddb.__main__ import main"
    )
    argv = [sys.executable, "-c", f"import sys; sys.path[0] = {str(REPOSITORY)!r}; {as_on_macos}; sys.exit(main())"]
    flags = ["--seed", "1", "--seeds", "2", "--jobs", "2", "--steps", "1", "--nodes", "3", "--faults", "none"]
    done = subprocess.run([*argv, "sim", *flags], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_the_zipapp_can_be_repackaged_to_use_another_python_interpreter(tmp_path: Path) -> None:
    recipe = ["-m", "zipapp", build(tmp_path), "-p", sys.executable, "-o", tmp_path / "own.pyz"]
    subprocess.run([sys.executable, *recipe], check=True)
    done = subprocess.run([tmp_path / "own.pyz", "--version"], env={"PATH": str(tmp_path)}, capture_output=True)
    assert (done.returncode, done.stdout[:4]) == (0, b"ddb ")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd-analyze")
def test_systemd_understands_the_units(tmp_path: Path) -> None:
    for unit in (REPOSITORY / "systemd").iterdir():
        (tmp_path / unit.name).write_text(unit.read_text().replace("/usr/local/bin/ddb", sys.executable))
    units = sorted(tmp_path.iterdir())
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *units], capture_output=True, text=True, check=False
    )
    assert (len(units), done.returncode, done.stderr) == (5, 0, "")
