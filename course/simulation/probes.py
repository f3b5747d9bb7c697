"""Inserts calls to activity.py into a syntax tree. Only thread functions and `wait_for` conditions are instrumented.

    def send(self, other):                       def send(self, other):
        self.changed.wait_for(lambda: self.n)        __activity__.begin(other)
        return                                       try:
                                                         self.changed.wait_for(lambda: __activity__.see("…", self.n))
                                                         __activity__.leave("returned at line 3", "")
                                                         return
                                                     except: __activity__.fail(); raise
                                                     finally: __activity__.end()

A probe never waits or evaluates an expression twice, so the probes don't affect the run.
"""

import ast
from collections.abc import Callable, Iterator
from typing import Any

STARTERS = ("Thread", "Timer", "submit", "start_new_thread")

Function = ast.FunctionDef | ast.AsyncFunctionDef


def name_in(node: ast.AST) -> str:
    """Return the last name in an expression such as `replicate` or `self.replicate`, or "" for any other node."""
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def is_endless(function: Function) -> bool:
    """Return whether a function ends with a `while True` loop."""
    return isinstance(last := function.body[-1], ast.While) and isinstance(last.test, ast.Constant)


class Probes:
    """Finds where probes belong in the original syntax tree. `add` inserts them after all other hooks are in place."""

    def __init__(self, nodes: list[ast.AST], place: Callable[[int], str]) -> None:
        self._place = place
        self._exits: dict[ast.AST, tuple[str, str]] = {}  # the arguments to `leave` for each exit point
        self._operands: dict[ast.AST, str] = {}  # maps each operand to its source code
        self._conditions: list[ast.AST] = []
        functions = [node for node in nodes if isinstance(node, Function)]
        calls = [node for node in nodes if isinstance(node, ast.Call)]
        called = {call.func for call in calls}
        variables = {name_in(node) for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store)}
        variables |= {node.arg for node in nodes if isinstance(node, ast.arg)}
        variables |= {one.name for one in functions if "property" in map(name_in, one.decorator_list)}
        passed = {"run"} | ({name_in(node) for node in nodes if node not in called} - variables)
        passed |= {name_in(node) for call in calls if name_in(call.func) in STARTERS for node in ast.walk(call)}
        self._jobs = [
            one for one in functions if one.name in passed or is_endless(one) or isinstance(one, ast.AsyncFunctionDef)
        ]
        for job in self._jobs:
            self._find_exits(job, "", None)
        for call in calls:
            if name_in(call.func) == "wait_for":
                self._find_operands([*call.args, *(keyword.value for keyword in call.keywords)], functions)

    def _find_exits(self, node: ast.AST, reason: str, loop: ast.AST | None) -> None:
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.stmt | ast.ExceptHandler | ast.match_case) or isinstance(child, Function):
                continue
            if isinstance(node, ast.If):
                reason = f"`{ast.unparse(node.test)}` was {'true' if child in node.body else 'false'}"
            if isinstance(child, ast.Return):
                self._exits[child] = f"returned at {self._place(child.lineno)}", reason
            elif isinstance(child, ast.Break) and loop in self._exits:
                self._exits[child] = f"ended after the `break` at {self._place(child.lineno)}", reason
            elif isinstance(child, ast.While) and not loop:
                ending = f"ended after its loop at {self._place(child.lineno)}"
                self._exits[child] = ending, f"`{ast.unparse(child.test)}` was false"
            is_loop = isinstance(child, ast.While | ast.For | ast.AsyncFor)
            self._find_exits(child, reason, child if is_loop else loop)

    def _find_operands(self, arguments: list[ast.expr], functions: list[Function]) -> None:
        """Find the operands of a `wait_for` condition, which is a lambda or a function and may call a helper."""
        tests = [one.body for one in arguments if isinstance(one, ast.Lambda)]
        parts = [*arguments, *(part.func for test in tests for part in _parts_of(test) if isinstance(part, ast.Call))]
        helpers = [one for one in functions if one.name in map(name_in, parts)]
        self._conditions += [*arguments, *helpers]
        for node in (node for helper in helpers for node in ast.walk(helper)):
            match node:
                case ast.Return(ast.expr() as test) | ast.If(test):
                    tests.append(test)
        for part in (part for test in tests for part in _parts_of(test)):
            for operand in [part.left, *part.comparators] if isinstance(part, ast.Compare) else [part]:
                if not isinstance(operand, ast.Constant):
                    self._operands[operand] = ast.unparse(operand)

    def add(self) -> None:
        """Insert the probes into the tree."""
        inserter = _Inserter(self._exits, self._operands)
        for node in (*self._conditions, *self._jobs):
            inserter.generic_visit(node)
        for job in self._jobs:
            start = int(ast.get_docstring(job) is not None)
            names = [ast.Name(one.arg, ast.Load()) for one in job.args.args if one.arg != "self"]
            handler = ast.ExceptHandler(None, None, [ast.Expr(_call("fail")), ast.Raise()])
            block = ast.Try([], [handler], [], [ast.Expr(_call("end"))])
            for part in ast.walk(block):  # give these nodes no line number, so that a debugger doesn't stop on them
                vars(part).update(lineno=-1, end_lineno=-1, col_offset=-1, end_col_offset=-1)
            block.body = job.body[start:] or [ast.Pass()]
            job.body[start:] = [ast.Expr(_call("begin", *names)), block]


def _parts_of(test: ast.expr) -> Iterator[ast.expr]:
    match test:
        case ast.BoolOp(_, values):
            yield from (part for value in values for part in _parts_of(value))
        case ast.UnaryOp(ast.Not(), value):
            yield from _parts_of(value)
        case _:
            yield test


def _call(function: str, *arguments: Any) -> ast.expr:
    nodes = [argument if isinstance(argument, ast.expr) else ast.Constant(argument) for argument in arguments]
    return ast.Call(ast.Attribute(ast.Name("__activity__", ast.Load()), function, ast.Load()), nodes, [])


class _Inserter(ast.NodeTransformer):
    def __init__(self, exits: dict[ast.AST, tuple[str, str]], operands: dict[ast.AST, str]) -> None:
        self._exits = exits
        self._operands = operands

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        self.generic_visit(node)
        if source := self._operands.pop(node, None):
            return ast.copy_location(_call("see", source, node), node)
        if words := self._exits.pop(node, None):
            leave = ast.copy_location(ast.Expr(_call("leave", *words)), node)
            leave.end_lineno, leave.end_col_offset = leave.lineno, leave.col_offset
            if not isinstance(node, ast.While):
                return [leave, node]
            node.orelse.insert(0, leave)
        return node
