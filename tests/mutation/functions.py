"""The functions of a source file, their mutants, and probes that report which of their statements run."""

import ast
import collections
import copy
import textwrap
from dataclasses import dataclass
from pathlib import Path

from tests.mutants.planting import Mutant, Patch
from tests.mutation import operators
from tests.mutation.arguments import without_an_argument

PROBE = "__reached__"  # the name of a builtin function, while the probes are planted


@dataclass
class Function:
    where: str  # "ddb.raft:Raft.tick"
    source: str
    tree: ast.FunctionDef

    def patch(self, new):
        return Patch(self.where, self.source, new)


@dataclass
class Mutation:
    """One change to a function. A function of the client has a generated copy, which gets the same change."""

    line: str  # "ddb/raft.py:12", where the statement begins
    description: str
    edits: list  # of (function, node, replacement)

    def __str__(self):
        return f"{self.line}: {self.description}"

    @property
    def where(self):
        return self.edits[0][0].where

    def bug(self):
        patches = [function.patch(operators.replaced(function.tree, old, new)) for function, old, new in self.edits]
        return Mutant(str(self), self.description, tuple(patches))


def changes(tree):
    return operators.changes(tree, without_an_argument)


def mutations(file):
    for copies in _with_generated(file):
        for same in zip(*(changes(function.tree) for function in copies), strict=True):
            statement, old, new = same[0]
            before, after = ast.unparse(old), ast.unparse(new)
            description = f"delete {before}" if isinstance(new, ast.Pass) else f"{before} -> {after}"
            edits = [(function, *change[1:]) for function, change in zip(copies, same)]
            yield Mutation(f"{file}:{statement.lineno}", description, edits)


def probes(file):
    """Patches that make each statement call PROBE with its `Mutation.line`. Tracing would be several times slower."""
    for copies in _with_generated(file):
        lines = [f"{file}:{statement.lineno}" for statement, _, _ in changes(copies[0].tree)]
        for function in copies if lines else ():
            tree = copy.deepcopy(function.tree)
            statements = [statement for statement, _, _ in changes(tree)]
            yield function.patch(ast.unparse(_Probes(dict(zip(statements, lines))).visit(tree)))


class _Probes(ast.NodeTransformer):
    def __init__(self, lines):
        self.lines = lines

    def visit(self, node):
        self.generic_visit(node)
        return [*ast.parse(f"{PROBE}({self.lines[node]!r})").body, node] if node in self.lines else node


def _with_generated(file):
    generated = Path(str(file).replace("client/aio/", "client/generated/"))
    return zip(*map(_functions, dict.fromkeys([file, generated])), strict=True)


def _functions(file):
    text = file.read_text(encoding="utf-8")
    lines = text.splitlines(keepends=True)

    def within(parent, prefix):
        names = collections.Counter(getattr(node, "name", "") for node in parent.body)
        for node in parent.body:
            if isinstance(node, ast.ClassDef):
                yield from within(node, f"{prefix}{node.name}.")
            # A patch finds its function by name, which is ambiguous for setters and overloads.
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and names[node.name] == 1:
                yield Function(
                    prefix + node.name, textwrap.dedent("".join(lines[node.lineno - 1 : node.end_lineno])), node
                )

    return within(ast.parse(text), ".".join(file.with_suffix("").parts) + ":")
