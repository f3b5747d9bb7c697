"""The code is built as docs/architecture.md says: packages import in one direction, and the core decides without
effects."""

from __future__ import annotations

import ast
import re
import sys
from functools import cache
from pathlib import Path

import pytest

import ddb
from tests.support.processes import REPOSITORY

PACKAGE = REPOSITORY / "ddb"
FILES = sorted(PACKAGE.rglob("*.py"))
SHIPPED = [*FILES, *sorted((REPOSITORY / "bench").rglob("*.py")), *sorted((REPOSITORY / "bin").glob("ddb*"))]

VOCABULARY = {"errors", "wire", "messages", "codec", "config", "histogram", "clock", "text", "__version__"}
CONSENSUS = {"election", "raft", "raftlog", "replication", "reads", "membership", "digests"}
LAYERS = (
    "vocabulary",
    "consensus",
    "net",
    "state",
    "storage",
    "client",
    "security",
    "tracing",
    "web",
    "core",
    "operations",
    "verify",
    "sim",
    "cli",
)
"""Each may import from those before it. `core` is the top of ddb/, without the vocabulary and consensus."""
LOWER = {
    "security/certificates": "vocabulary",
    "security/credentials": "vocabulary",
    "security/tls": "net",
    "security/rights": "state",
    "security/users": "state",
    "security/secured_registry": "core",
    "operations/upgrades": "consensus",
    "operations/administration": "core",
    "operations/backup_copy": "core",
    "operations/metrics": "core",
    "operations/node_status": "core",
    "operations/repair": "core",
}
"""Lower layers need these files, so they belong there and not to the layer of their package."""

PURE = (
    "election",
    "raft",
    "raftlog",
    "replication",
    "reads",
    "writes",
    "membership",
    "digests",
    "messages",
    "codec",
    "wire",
    "state/kv",
)
"""They decide, and reach for no clock, file, socket, thread or random number: the simulator replays them from a
seed."""
EFFECTS = {
    "time", "datetime", "socket", "selectors", "select", "threading", "multiprocessing", "subprocess", "os", "io", "pathlib",
    "shutil", "tempfile", "sqlite3", "signal", "asyncio", "secrets", "uuid", "queue", "concurrent",
}  # fmt: skip


@cache
def parsed(path: Path) -> ast.Module:
    """The file as a tree."""
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


@cache
def imports(path: Path) -> list[str]:
    """The full names of what a file imports, those inside functions included, those for types alone not."""
    found: list[str] = []
    body = [n for n in parsed(path).body if not (isinstance(n, ast.If) and ast.unparse(n.test) == "TYPE_CHECKING")]
    for node in ast.walk(ast.Module(body, [])):
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute"
            found += [f"{node.module}.{alias.name}" for alias in node.names]
    return found


def layer(parts: tuple[str, ...]) -> str:
    """The layer of the module with these names below ddb/."""
    if (lower := LOWER.get("/".join(parts[:2]))) is not None:
        return lower
    if (PACKAGE / parts[0]).is_dir():
        return parts[0]
    if parts[0] in VOCABULARY:
        return "vocabulary"
    if parts[0] == "store":  # the whole of what is in state/ and storage/
        return "storage"
    return "consensus" if parts[0] in CONSENSUS else "core"


def name_of(path: Path) -> str:
    return path.relative_to(REPOSITORY).as_posix()


@pytest.mark.parametrize("path", FILES, ids=name_of)
def test_packages_import_in_one_direction(path: Path) -> None:
    if path.name in ("__main__.py", "aio.py"):  # the doors for users
        return
    here = LAYERS.index(layer(path.relative_to(PACKAGE).with_suffix("").parts))
    for name in imports(path):
        if name.startswith("ddb."):
            assert LAYERS.index(layer(tuple(name.split(".")[1:]))) <= here, f"{name_of(path)} imports {name}"


@pytest.mark.parametrize("path", SHIPPED, ids=name_of)
def test_nothing_but_the_standard_library_is_imported(path: Path) -> None:
    foreign = {name.split(".")[0] for name in imports(path)} - set(sys.stdlib_module_names) - {"ddb", "bench"}
    assert not foreign


@pytest.mark.parametrize("name", PURE)
def test_what_decides_has_no_effects(name: str) -> None:
    path = PACKAGE / f"{name}.py"
    assert not {module.split(".")[0] for module in imports(path)} & EFFECTS
    for node in ast.walk(parsed(path)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "random":
            assert node.attr == "Random", "chance comes in as an argument"


@pytest.mark.parametrize("path", FILES, ids=name_of)
def test_modules_and_what_they_offer_are_documented(path: Path) -> None:
    module = parsed(path)
    assert ast.get_docstring(module)
    for node in module.body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and not node.name.startswith("_"):
            assert ast.get_docstring(node), node.name


def test_the_files_that_the_documentation_names_exist() -> None:
    for document in [REPOSITORY / "README.md", REPOSITORY / "CONTRIBUTING.md", *(REPOSITORY / "docs").glob("*.md")]:
        for name in re.findall(r"`([\w./*-]+\.py)`", document.read_text(encoding="utf-8")):
            assert [*REPOSITORY.glob(name), *PACKAGE.glob(name)], f"{document.name} names {name}"


def test_the_version_is_the_changelogs() -> None:
    newest = re.search(r"^## (\d+\.\d+\.\d+)", (REPOSITORY / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert newest is not None and newest[1] == ddb.__version__
