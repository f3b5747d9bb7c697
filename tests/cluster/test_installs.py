"""The commands that ddb prints work in a new terminal, however it was installed.

Unless a case says otherwise, `python3` is too old, and `python3.x` is recent but can't import ddb.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts import bridged
from tests.support.processes import REPOSITORY, environment
from tests.support.pyz import build

pytestmark = pytest.mark.slow

# For each way: a directory for the PATH, the registry's command, and the start of the node's command that it prints.
WAYS = {
    "pipx": ("pipx-bin", "ddb registry", "ddb node"),
    "uv tool": ("uv-bin", "ddb-registry", "ddb-node"),
    "uv run": ("", "VIRTUAL_ENV=~/'my venv' uv run --no-project ddb registry", "'~/my venv/bin/ddb' node"),
    "venv, by its Python": ("", "~/'my venv'/bin/python -m ddb.registry", "'~/my venv/bin/python' -m ddb.node"),
    "venv, activated": ("", ". ~/'my venv'/bin/activate; ddb registry", "'~/my venv/bin/ddb' node"),
    "checkout, old python3": ("", "ln -s ~/source/ddb; python3.x -m ddb.registry", "python3.x -m ddb.node"),
    "pyz elsewhere": ("", "python3.x ~/zip/ddb.pyz registry", "python3.x ~/zip/ddb.pyz node"),
    "pyz on the PATH": ("recent", "kv registry", "kv node"),
    "bin/, old python3": ("", "python3.x ~/source/bin/ddb registry", "python3.x ~/source/bin/ddb node"),
    "PYTHONPATH": ("", "PYTHONPATH=~/source python3.x -m ddb.registry", "PYTHONPATH=~/source python3.x -m ddb.node"),
    "checkout": ("recent", "ln -s ~/source/ddb; python3 -m ddb.registry", "python3 -m ddb.node"),
    "bin/": ("recent", "~/source/bin/ddb-registry", "~/source/bin/ddb-node"),
    "pyz here": ("recent", "cp ~/zip/ddb.pyz .; python3 ddb.pyz registry", "python3 ddb.pyz node"),
    "pipx, not on the PATH": ("", "~/pipx-bin/ddb registry", "~/pipx-bin/ddb node"),
    "venv, by its script": ("", "ln -s ~/'my venv' .venv; .venv/bin/ddb-registry", ".venv/bin/ddb-node"),
    "a link to one script": ("", "ln -s ~/'my venv'/bin/ddb-registry; ./ddb-registry", "'~/my venv/bin/ddb-node'"),
    "uvx": ("", "uv tool run --python python3.x --isolated --from ~/*.whl ddb registry", "~/.cache/uv/"),
}


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    """The environment of a user whose home directory has every kind of installation."""
    home = tmp_path_factory.mktemp("home")
    python = Path(sys.executable).resolve()
    for name in ("ddb", "bin"):
        shutil.copytree(REPOSITORY / name, home / "source" / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.py", "pyproject.toml", "README.md"):
        shutil.copy(REPOSITORY / name, home / "source")
    links = {
        "bin/python3.x": python,
        "bin/uv": pytest.importorskip("uv").find_uv_bin(),
        "recent/python3": python,
        "recent/kv": build(home / "zip"),
    }
    for name, target in links.items():
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).symlink_to(target)
    (home / "bin/python3").write_text("#!/bin/sh\necho 'This Python is too old.'; exit 1\n")
    (home / "bin/python3").chmod(0o755)
    found = {
        "HOME": str(home),
        "PATH": f"{home}/bin:{os.defpath}:/usr/sbin:/sbin",
        "PIPX_BIN_DIR": f"{home}/pipx-bin",
        "UV_TOOL_BIN_DIR": f"{home}/uv-bin",
        "UV_OFFLINE": "1",
        "DDB_BALLAST": environment()["DDB_BALLAST"],
    }
    script = """
        uv build --wheel --no-build-isolation --python "$0" --out-dir . source
        "$0" -m pipx install --backend uv --python "$1" ./*.whl
        uv tool install --python "$1" ./*.whl
        "$1" -m venv --without-pip 'my venv'
        uv pip install --python 'my venv' ./*.whl
    """
    subprocess.run(["sh", "-ec", script, sys.executable, python], cwd=home, env=found, check=True, timeout=300)
    return found


@pytest.mark.ci_cases(10)
@pytest.mark.parametrize("way", WAYS)
def test_every_printed_command_runs(tmp_path, variables, way):
    directory, command, expected = WAYS[way]
    home = variables["HOME"]
    with bridged(tmp_path, count=1) as (host,):
        host.variables = {**variables, "PATH": f"{home}/{directory}:{variables['PATH']}"}
        registry = host.start(f"{command} --host 0.0.0.0")
        line = registry.next_line("To add a node")
        assert line.startswith(expected.replace("~", home))
        node = host.start(line)
        show_log = node.next_line("replicated log")
        assert "TERM" in host.run(f"{show_log} -o table")
        assert "leader" in host.run(registry.next_line("To check the cluster"))
        invite = re.search(r"`(.*)` creates another", registry.output)[1]
        invited = host.start(invite).says("--join").output
        host.start(f"{invited.strip()} --port 8051").says("is ready")
        hint = host.start(invite.replace(" invite", " get")).says("--help").output.partition("Try: ")[2]
        assert "Examples" in host.run(hint)
