"""The code is built as docs/architecture.md says: packages import in one direction, and the core decides without
effects."""

from __future__ import annotations

import ast
import pkgutil
import re
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

import ddb
from tests.support.processes import REPOSITORY
from tests.support.simulated import Simulated

PACKAGE = REPOSITORY / "ddb"
FILES = sorted(PACKAGE.rglob("*.py"))
COURSE_FILES = sorted((REPOSITORY / "course").rglob("*.py"))
KNOWN = frozenset([*FILES, *COURSE_FILES])
SHIPPED = [*FILES, *sorted((REPOSITORY / "bench").rglob("*.py")), *sorted((REPOSITORY / "bin").glob("ddb*"))]

LAYERS = (
    "errors util",
    "strict_json",
    "wire",
    "protocol",
    "config",
    "election net raftlog read_index state",
    "raft_state storage web",
    "process raft_losses replication security store",
    "activity client discovery raft",
    "aio replica",
    "cluster tracing",
    "engine registry",
    "service",
    "local node",
    "tools",
    "testing __main__",
    "__init__",
)
"""The files and packages at the top of ddb/. Each may import only from the lines before its own."""

PURE = (
    "election",
    "raft",
    "raftlog",
    "raft_losses",
    "raft_state",
    "replica/replica_state",
    "protocol/operations",
    "replication",
    "read_index",
    "replica/reads",
    "replica/writes",
    "replica/digests",
    "cluster/voters",
    "protocol/messages",
    "protocol/codec",
    "strict_json",
    "wire",
    "state/kv",
)
"""They decide, and reach for no clock, file, socket, thread or random number: the simulator replays them from a
seed."""
EFFECTS = {
    "time", "datetime", "socket", "selectors", "select", "threading", "multiprocessing", "subprocess", "os", "io", "pathlib",
    "shutil", "tempfile", "sqlite3", "signal", "asyncio", "secrets", "uuid", "queue", "concurrent",
}  # fmt: skip


def parsed(path: Path) -> ast.Module:
    """The file as a tree."""
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


def statements(tree: ast.AST) -> Iterator[ast.AST]:
    """All statements of `tree`, however deep. Unlike `ast.walk`, this spares the expressions."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for node in getattr(tree, block, ()):
            yield node
            yield from statements(node)


def imports_in(tree: ast.AST) -> list[str]:
    """The full names of all that `tree` imports, also inside functions and for types alone."""
    found: list[str] = []
    for node in statements(tree):
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute"
            found += [f"{node.module}.{alias.name}" for alias in node.names]
    return found


def undocumented_in(module: ast.Module) -> list[str]:
    """The module and those of its public functions and classes that have no docstring."""
    public = [n for n in module.body if isinstance(n, ast.FunctionDef | ast.ClassDef) and not n.name.startswith("_")]
    return [getattr(node, "name", "the module") for node in (module, *public) if not ast.get_docstring(node)]


@cache
def summary(path: Path) -> tuple[list[str], list[str]]:
    """The imports of a file, and what it leaves undocumented. The trees of all files would be too large to keep."""
    module = parsed(path)
    return imports_in(module), undocumented_in(module)


def imports(path: Path) -> list[str]:
    return summary(path)[0]


@cache
def file_of(name: str) -> Path:
    """The file that is imported with the full `name` of a module, or of something in one."""
    path = REPOSITORY.joinpath(*name.split("."))
    candidates = (
        path.with_suffix(".py"),
        path / "__init__.py",
        path.parent.with_suffix(".py"),
        path.parent / "__init__.py",
    )
    return next(file for file in candidates if file in KNOWN)


def imported_files(names: list[str], package: str = "ddb") -> set[Path]:
    return {file_of(name) for name in names if name.split(".")[0] == package}


@cache
def import_graph() -> dict[Path, set[Path]]:
    """The files of ddb that each one imports."""
    return {path: imported_files(imports(path)) for path in FILES}


def top_of(path: Path) -> str:
    """The name of the file or package at the top of ddb/ that holds `path`."""
    return path.relative_to(PACKAGE).with_suffix("").parts[0]


@cache
def layer(path: Path) -> int:
    found = [number for number, names in enumerate(LAYERS) if top_of(path) in names.split()]
    assert len(found) == 1, f"give {top_of(path)} its place in LAYERS"
    return found[0]


def cycle_in(graph: dict[Path, set[Path]]) -> list[str]:
    """The files of one import cycle, or none."""
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return [name_of(path) for path in error.args[1]]
    return []


def name_of(path: Path) -> str:
    return path.relative_to(REPOSITORY).as_posix()


def between_entries(folder: Path, graph: dict[Path, set[Path]]) -> dict[Path, set[Path]]:
    """The imports between the files and packages of `folder`. A package counts as one entry."""
    entry = {path: folder / path.relative_to(folder).parts[0] for path in graph if path.is_relative_to(folder)}
    found: dict[Path, set[Path]] = {one: set() for one in entry.values()}
    for path, one in entry.items():
        found[one] |= {entry[imported] for imported in graph[path] if imported in entry} - {one}
    return found


def reached_from(paths: set[Path]) -> set[Path]:
    """These files, and all that they import, directly or through others."""
    reached = set(paths)
    while more := set().union(*(import_graph()[path] for path in reached)) - reached:
        reached |= more
    return reached


def test_packages_import_in_one_direction() -> None:
    for path, files in import_graph().items():
        for imported in files:
            is_below = layer(imported) < layer(path) or top_of(imported) == top_of(path)
            assert is_below, f"{name_of(path)} imports {name_of(imported)}"


def test_no_folder_has_an_import_cycle_among_its_entries() -> None:
    for folder in {path.parent for path in FILES}:
        assert cycle_in(between_entries(folder, import_graph())) == []


def test_no_folder_of_the_course_has_an_import_cycle_among_its_entries() -> None:
    graph = {path: imported_files(imports(path), "course") for path in COURSE_FILES}
    for folder in {path.parent for path in COURSE_FILES}:
        assert cycle_in(between_entries(folder, graph)) == []
    course = REPOSITORY / "course"
    graph[course / "checker/story.py"] = {course / "rules/voting.py"}
    assert {"course/checker", "course/rules"} <= set(cycle_in(between_entries(course, graph)))


def test_each_course_package_docstring_lists_all_of_its_files() -> None:
    for path in COURSE_FILES:
        entry = path.parent if path.name == "__init__.py" else path
        if entry.parent != REPOSITORY and not re.fullmatch(r"v\d_\d", entry.stem):
            assert entry.name in ast.get_docstring(parsed(entry.with_name("__init__.py"))), name_of(path)


def test_a_cycle_between_packages_is_detected_even_without_a_cycle_between_files() -> None:
    graph = {**import_graph(), PACKAGE / "storage/ballast.py": {PACKAGE / "store.py"}}
    assert cycle_in(graph) == []
    assert set(cycle_in(between_entries(PACKAGE, graph))) == {"ddb/storage", "ddb/store.py"}


def test_no_server_imports_the_client_or_a_tool() -> None:
    reached = {top_of(path) for path in reached_from({PACKAGE / "node.py", PACKAGE / "registry.py"})}
    assert "raft" in reached and not reached & {"client", "aio", "tools", "testing"}


def test_the_client_does_not_import_the_state_machine() -> None:
    reached = {top_of(path) for path in reached_from({path for path in FILES if top_of(path) == "client"})}
    assert "protocol" in reached and "state" not in reached


def test_recipes_use_no_private_member_of_the_client() -> None:
    own_parts = {"leases.py", "sessions.py", "pipelines.py", "transactions.py", "recipe_support.py"}
    found = {path.name for path in PACKAGE.glob("client/aio/**/*.py") if re.search(r"db\._[a-z]", path.read_text())}
    assert found == own_parts


def test_each_package_docstring_points_to_a_source_file() -> None:
    for path in PACKAGE.rglob("__init__.py"):
        assert re.search(r"\w\.(py|js)\b", ast.get_docstring(parsed(path)) or ""), name_of(path)


@pytest.mark.parametrize(
    "planted",
    [
        "from ddb.raft import Raft",
        "from ddb import raft",
        "import ddb.raft",
        "if TYPE_CHECKING:\n    from ddb.raft import Raft",
        "def later():\n    from ddb.raft import Raft",
    ],
)
def test_a_cycle_is_found_wherever_its_import_hides(planted: str) -> None:
    graph = {**import_graph(), PACKAGE / "replication.py": imported_files(imports_in(ast.parse(planted)))}
    assert set(cycle_in(graph)) == {"ddb/raft.py", "ddb/replication.py"}


def test_the_cluster_package_does_not_depend_on_the_key_value_code() -> None:
    """Not even through what it imports. tests/cluster/test_without_keys.py runs it so."""
    reached = reached_from(set(PACKAGE.glob("cluster/*.py")))
    assert not {top_of(path) for path in reached} & {"state", "store", "client"}
    assert {path.name for path in reached if top_of(path) == "replica"} == {"replica_state.py"}
    assert imports(PACKAGE / "replica/__init__.py") == []


def test_the_consul_gateway_uses_the_public_client_and_only_its_cli_command_imports_it() -> None:
    inside = set(PACKAGE.glob("tools/consul/*.py"))
    used = {name_of(path) for path in set().union(*(import_graph()[path] for path in inside)) - inside}
    of_http = {"ddb/net/http.py", "ddb/net/http_api.py", "ddb/net/addresses.py", "ddb/net/aio_reads.py"}
    assert used == {"ddb/aio.py", "ddb/client/results.py", "ddb/errors.py", "ddb/strict_json.py", *of_http}
    users = [name_of(path) for path in FILES if path not in inside and import_graph()[path] & inside]
    assert users == ["ddb/tools/cli/consul.py"]


def test_no_module_of_the_tests_imports_a_test_module() -> None:
    """Tests share helpers through tests/support/. This reads lines, so it also sees the programs that are strings."""
    pattern = re.compile(r"^ *(?:(?:from|import) tests[\w.]*\.test_|from tests[\w.]* import .*\btest_).*", re.MULTILINE)
    found = [
        f"{name_of(path)}: {line.strip()}"
        for path in sorted((REPOSITORY / "tests").rglob("*.py"))
        for line in pattern.findall(path.read_text(encoding="utf-8"))
    ]
    assert found == []


@pytest.mark.slow
def test_no_assertion_assigns_a_name() -> None:
    """After `assert (x := f()) != 0`, pytest 9.0 calls `f()` again wherever a later assertion compares `x`."""
    found = [
        f"{path}:{node.lineno}"
        for path in (REPOSITORY / "tests").rglob("*.py")
        if ":=" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Assert) and any(isinstance(part, ast.NamedExpr) for part in ast.walk(node))
    ]
    assert not found


def test_no_source_file_bypasses_the_formatter_with_fmt_skip() -> None:
    assert [name_of(path) for path in FILES if "# fmt: skip" in path.read_text(encoding="utf-8")] == []


def test_nothing_but_the_standard_library_is_imported() -> None:
    for path in SHIPPED:
        foreign = {name.split(".")[0] for name in imports(path)} - sys.stdlib_module_names - {"ddb", "bench"}
        assert not foreign, name_of(path)


@pytest.mark.parametrize("name", PURE)
def test_pure_modules_use_no_io_clock_threads_or_global_randomness(name: str) -> None:
    path = PACKAGE / f"{name}.py"
    assert not {module.split(".")[0] for module in imports(path)} & EFFECTS
    for node in ast.walk(parsed(path)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "random":
            assert node.attr == "Random", "chance comes in as an argument"


def test_modules_and_what_they_offer_are_documented() -> None:
    for path in FILES:
        assert summary(path)[1] == [], name_of(path)


def test_the_files_that_the_documentation_names_exist() -> None:
    others = (REPOSITORY / name for name in ("README.md", "CONTRIBUTING.md", "tests/README.md"))
    for document in [*others, *(REPOSITORY / "docs").glob("*.md")]:
        for name in re.findall(r"`([\w./*-]+\.py)`", document.read_text(encoding="utf-8")):
            assert [*REPOSITORY.glob(name), *PACKAGE.glob(name)], f"{document.name} names {name}"


def test_a_put_calls_the_functions_listed_in_the_architecture_doc_in_order() -> None:
    text = (REPOSITORY / "docs" / "architecture.md").read_text(encoding="utf-8")
    _, *rows = text.split("| step | file | functions |\n")[1].partition("\n\n")[0].splitlines()
    cluster, called = Simulated(), []
    cluster.settle()
    sys.setprofile(lambda frame, event, _: event == "call" and called.append(frame.f_code))
    try:
        cluster.put(cluster.leader)
    finally:
        sys.setprofile(None)
    later = iter(called)
    assert rows
    for file, *names in (re.findall("`(.+?)`", row) for row in rows):
        for name in names:
            function = pkgutil.resolve_name(f"ddb.{file.removesuffix('.py').replace('/', '.')}:{name}")
            is_simulated = name.startswith("Disk.")
            assert is_simulated or function.__code__ in later, name


def test_the_files_that_comments_name_exist() -> None:
    """A name is relative to the file's own folder, or to one above it."""
    not_ours = {"json/decoder.py", "handle.py", "jobs.py"}
    for path in FILES:
        for name in {*re.findall(r"(?<![\w./*-])[a-z_][\w/]*\.py\b", path.read_text(encoding="utf-8"))} - not_ours:
            assert any((folder / name).exists() for folder in path.parents), f"{name_of(path)} names {name}"


def test_the_version_matches_the_latest_changelog_entry() -> None:
    newest = re.search(r"^## (\d+\.\d+\.\d+)", (REPOSITORY / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert newest is not None and newest[1] == ddb.__version__
