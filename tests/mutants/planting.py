"""Plants a bug in memory: it replaces a piece of text in one or a few functions of ddb.

The text must be there exactly once. So a bug that no longer fits the code is noticed.

The new code is put into the same function object. So everybody who holds that function (a table of operations, a bound
method, a name imported elsewhere) gets the bug, and it is easy to remove.
"""

from __future__ import annotations
import __future__

import importlib
import inspect
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from types import FunctionType
from typing import Any

FLAGS = __future__.annotations.compiler_flag


class Rotten(AssertionError):
    """A planted bug does not fit the code any more."""


@dataclass(frozen=True, slots=True)
class Patch:
    """Replaces `old` by `new` in the function `where`, for example "ddb.raft:Raft.tick"."""

    where: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Mutant:
    """A bug. `wrong` describes it. `claim` is a test that notices it: "test_raft_paper.py::test_…" or
    "scripts/figure_8.txt". It is empty if only the simulator does."""

    name: str
    wrong: str
    patches: tuple[Patch, ...]
    claim: str = ""

    def __str__(self) -> str:
        return self.name


def mutant(name: str, wrong: str, *texts: str, claim: str = "") -> Mutant:
    """A bug made of patches. Each patch is three texts: where, old and new."""
    assert texts and len(texts) % 3 == 0, name
    patches = tuple(Patch(*texts[i : i + 3]) for i in range(0, len(texts), 3))
    return Mutant(name, wrong, patches, claim)


@contextmanager
def planted(bug: Mutant) -> Iterator[None]:
    """Within this context, ddb has the bug. Raises Rotten if it does not fit."""
    with ExitStack() as stack:
        for where in dict.fromkeys(patch.where for patch in bug.patches):
            function = _function(where)
            patches = [patch for patch in bug.patches if patch.where == where]
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = _patched(function, patches).__code__
        yield


def _function(where: str) -> FunctionType:
    """The function at `where`, without its property, classmethod or decorator."""
    module, _, path = where.partition(":")
    found: Any = importlib.import_module(module)
    for part in path.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            raise Rotten(f"there is no {where} (any more)") from None
    if isinstance(found, property):
        found = found.fget
    elif isinstance(found, cached_property):
        found = found.func
    found = inspect.unwrap(getattr(found, "__func__", found))
    if not isinstance(found, FunctionType):
        raise Rotten(f"{where} is no function")
    return found


def _patched(function: FunctionType, patches: list[Patch]) -> FunctionType:
    """A function like `function`, but with the patches."""
    where = patches[0].where
    source = textwrap.dedent(inspect.getsource(function))
    for patch in patches:
        count = source.count(patch.old)
        if count != 1:
            raise Rotten(f"{where} holds {count} times the text:\n{patch.old}")
        source = source.replace(patch.old, patch.new)
    lines = source.splitlines()
    while not lines[0].startswith(("def ", "async def ")):
        del lines[0]  # a decorator: the function inside is what is wanted
    if "__class__" in function.__code__.co_freevars:
        lines.append("    __class__")  # the new code needs the same cell, even if it no longer calls `super()`
    # Inside a class, so that `super()` works, and a recursive function still finds itself among the globals.
    outer = "class Outer:\n" + textwrap.indent("\n".join(lines), "    ")
    namespace: dict[str, Any] = {}
    exec(compile(outer, f"<{where}, patched>", "exec", FLAGS, dont_inherit=True), function.__globals__, namespace)
    made: FunctionType = getattr(namespace["Outer"], function.__name__)
    if made.__code__.co_freevars != function.__code__.co_freevars:
        raise Rotten(f"{where} is a closure, which can't be patched")
    return made
