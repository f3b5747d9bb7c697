"""The five core files still offer the functions and classes that they offered in earlier releases."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import pytest

from ddb import election, raft, registry, store, wire
from tests.support import releases

# Some attributes exist only on instances, so each class is called with these arguments.
ARGUMENTS = {"FrameBuffer": [1], "LineBuffer": [1], "RegisteredNode": ["id", "n", "h:1", 0.0], "Registry": [Mock()]}


def defined_in(scope: ast.Module | ast.ClassDef) -> Iterator[str]:
    """Yield names such as `frame`, `FrameBuffer.feed` and `FrameBuffer.error`. Imports don't count."""
    for node in scope.body:
        match node:
            case ast.FunctionDef(name) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                yield name
            case ast.ClassDef(name):
                yield name
                yield from (f"{name}.{member}" for member in defined_in(node))
                for part in ast.walk(node):
                    match part:
                        case ast.Attribute(ast.Name("self"), attribute, ast.Store()):
                            yield f"{name}.{attribute}"


@pytest.mark.parametrize(
    ("module", "examples"),
    [
        (wire, {"decode", "FrameBuffer.__len__", "LineBuffer.error"}),
        (registry, {"Request", "RegisteredNode.cluster", "Registry.tick", "Registry.security"}),
        (store, {"Store.recent"}),
    ],
    ids=["wire", "registry", "store"],
)
def test_every_released_name_is_still_there(module: ModuleType, examples: set[str], tmp_path: Path) -> None:
    file = module.__name__.replace(".", "/") + ".py"
    releases.extract("5.5.0", file, tmp_path)
    names = defined_in(ast.parse((tmp_path / file).read_bytes()))
    public = {name for name in names if name.endswith("__") or "._" not in f".{name}"}
    public = {name for name in public if not name.isupper()}  # constants are internal, and may move
    assert examples <= public
    instances = {name: getattr(module, name)(*ARGUMENTS[name]) for name in public & ARGUMENTS.keys()}
    with store.Store.open(tmp_path / "state.db") as opened:
        instances["Store"] = opened
    today = SimpleNamespace(**vars(module) | instances)
    for name in sorted(public):
        attrgetter(name)(today)


@pytest.mark.parametrize(
    ("module", "file"),
    [(wire, "wire"), (wire, "strict_json"), (registry, "registry"), (election, "election"), (raft, "raft"), (store, "store")],
    ids=["wire", "JSON in wire", "registry", "election", "raft", "store"],
)  # fmt: skip
def test_the_functions_and_classes_of_5_6_can_be_imported(module: ModuleType, file: str, tmp_path: Path) -> None:
    releases.extract("5.6.0", f"ddb/{file}.py", tmp_path)
    names = defined_in(ast.parse((tmp_path / f"ddb/{file}.py").read_bytes()))
    public = {name for name in names if "." not in name and not name.startswith("_") and not name.isupper()}
    assert public and public <= vars(module).keys()
