"""A short command imports little, because imports take most of its time. A program's client imports all at once."""

from __future__ import annotations

import importlib.util
import pkgutil
import subprocess
import sys
from collections.abc import Iterator

import pytest

import ddb
from tests.support.processes import REPOSITORY, environment
from tests.support.proving import few

SLOW_TO_IMPORT = {
    "asyncio", "concurrent", "datetime", "decimal", "difflib", "hashlib", "pathlib", "secrets", "shutil", "sqlite3", "ssl",
    "subprocess", "tempfile", "urllib", "uuid",
    "ddb.client.aio", "ddb.client.generated", "ddb.client.replicated", "ddb.client.results", "ddb.config",
    "ddb.protocol.messages", "ddb.storage", "ddb.tools.admin", "ddb.tools.cli.keys.undo",
}  # fmt: skip
OWN_MODULES_MAX = 67


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ddb.start_node(tmp_path_factory.mktemp("node"), ballast_mib=1, timeout_s=60) as node:
        yield node.address


def output_of(code: str, *argv: str) -> list[str]:
    """Run `code` in a new Python that has imported nothing, and return the words of its last line."""
    command = [sys.executable, "-S", "-c", code, *argv]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()[-1].split()


def test_the_modules_that_are_slow_to_import_exist() -> None:
    assert [name for name in SLOW_TO_IMPORT if importlib.util.find_spec(name) is None] == []


@pytest.mark.parametrize(
    "line", few(["put a 1", "incr n", "scan", "count", "del --prefix b", 'txn {"then":[{"op":"get","key":"a"}]}'])
)
def test_a_data_command_imports_only_the_modules_needed_to_send_a_request(address: str, line: str) -> None:
    code = "import sys; from ddb.__main__ import main; assert main() == 0; print(*sys.modules)"
    loaded = set(output_of(code, *line.split(), "--server", address, "--timeout", "60"))
    assert loaded & SLOW_TO_IMPORT <= {"pathlib"}  # `logging` imports it
    assert len([name for name in loaded if name.startswith("ddb")]) <= OWN_MODULES_MAX


def test_the_garbage_collector_is_on_again_after_the_imports() -> None:
    code = "import gc; from ddb.__main__ import main; main(); print(gc.isenabled())"
    assert output_of(code, "--version") == ["True"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "folder"),
    [
        ("import ddb; ddb.connect", "generated"),
        ("from ddb.client import connect", "generated"),
        ("import ddb.aio", "aio"),
    ],
)
def test_importing_the_client_also_imports_all_recipe_modules(statement: str, folder: str) -> None:
    """A program may first use a recipe in a signal handler, after a fork or at exit, where an import can hang or fail."""
    loaded = output_of(f"import sys; {statement}; print(*sys.modules)")
    found = pkgutil.walk_packages([str(REPOSITORY / "ddb" / "client" / folder)], f"ddb.client.{folder}.")
    parts = {module.name for module in found} - {f"ddb.client.{folder}.api"}
    assert f"ddb.client.{folder}.queues.queue_worker" in parts and parts <= set(loaded)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["ddb.node", "ddb.registry"])
def test_a_server_imports_hashlib_and_secrets_at_startup(server: str) -> None:
    """Later it may have no file descriptor left for an import."""
    assert {"hashlib", "secrets"} <= set(output_of(f"import sys, {server}; print(*sys.modules)"))
