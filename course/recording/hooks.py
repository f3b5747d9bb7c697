"""Adds the calls of tracer.py to the program's syntax trees. Only the replay that collects values has them.

    def add(self, entry):            def add(self, entry):
        self.log[0] = entry              try:
        n = len(self.log)                    __tracer__.enter(0, (".self", ".entry"), self, entry)
                                             __tracer__.line(1)
                                             __tracer__.touch(self.log)[0] = entry
                                             __tracer__.done(())
                                             __tracer__.line(2)
                                             n = len(self.log)
                                             __tracer__.done((".n",), n)
                                         finally:
                                             __tracer__.leave()

`touch` gets each object that the statement might change, so the tracer never has to compare all of a node's state.
"""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from course.recording.code import excerpt
from course.recording.events import Json
from course.simulation.program import program

SIMULATION_HOOKS = ("__statement__", "__loop__", "__round__")
READING_CALLS = {"len", "min", "max", "sorted", "type", "isinstance", "range", "enumerate", "print", "super"}
READING_CALLS |= {"list", "dict", "dumps", "loads", "keys", "values", "items", "encode", "split", "monotonic", "sleep"}

Function = ast.FunctionDef | ast.AsyncFunctionDef


def _call(method: str, place: ast.AST, *arguments: Any) -> ast.expr:
    function = ast.Attribute(ast.Name("__tracer__", ast.Load()), method, ast.Load())
    nodes = [argument if isinstance(argument, ast.expr) else ast.Constant(argument) for argument in arguments]
    return ast.copy_location(ast.Call(function, nodes, []), place)


def _statement(method: str, place: ast.AST, *arguments: Any) -> ast.stmt:
    return ast.copy_location(ast.Expr(_call(method, place, *arguments)), place)


def _variables(names: list[str]) -> list[object]:
    return [tuple(f".{name}" for name in names), *(ast.Name(name, ast.Load()) for name in names)]


class Hooks:
    """`lines` describes each statement for the page, by the number that its hook passes."""

    def __init__(self) -> None:
        self.lines: list[Json] = []
        self._path = ""

    def add_to(self, path: str, tree: ast.Module) -> None:
        """Change a tree that already has the simulation's hooks."""
        self._path = path
        start = int(ast.get_docstring(tree) is not None)
        start += sum(isinstance(node, ast.ImportFrom) and node.module == "__future__" for node in tree.body)
        if body := tree.body[start:]:
            tree.body[start:] = [_guarded(_statement("enter_module", body[0]), self._block(body, None))]

    def _add_to_definition(self, node: ast.AST) -> None:
        if isinstance(node, Function):
            given = node.args
            parameters = (*given.posonlyargs, *given.args, given.vararg, *given.kwonlyargs, given.kwarg)
            names = [parameter.arg for parameter in parameters if parameter]
            enter = _statement("enter", node, self._register(node, node, is_entry=True), *_variables(names))
            start = int(ast.get_docstring(node) is not None)
            node.body[start:] = [_guarded(enter, self._block(node.body[start:], node))]
        else:
            for child in ast.iter_child_nodes(node):
                self._add_to_definition(child)

    def _block(self, nodes: list[ast.stmt], function: Function | None) -> list[ast.stmt]:
        block: list[ast.stmt] = []
        statement = None  # its number in the simulation
        for node in nodes:
            match node:
                case ast.Expr(ast.Call(ast.Name(hook), [ast.Constant(int(number))])) if hook in SIMULATION_HOOKS:
                    statement = number if hook == "__statement__" else statement
                    block.append(node)
                case _:
                    block += self._with_hooks(node, function, self._register(node, function, id=statement))
                    if statement is not None and program.statements[statement].is_split:
                        block.append(_statement("tell", node, "note", ""))  # show the write even if it changes nothing
                    statement = None
        return block

    def _with_hooks(self, node: Any, function: Function | None, number: int) -> list[ast.stmt]:
        def done(*targets: ast.AST) -> ast.stmt:
            return _statement("done", node, *_variables([name for target in targets for name in _bound_by(target)]))

        line = _statement("line", node, number)
        if isinstance(node, Function | ast.ClassDef | ast.Import | ast.ImportFrom):
            self._add_to_definition(node)
            return [node] if function and isinstance(node, Function) else [line, node, done()]
        _Touches().generic_visit(node)
        branches = [*getattr(node, "handlers", ()), *getattr(node, "cases", ())]
        for part in (node, *branches):
            for field in ("body", "orelse", "finalbody"):
                if hasattr(part, field):
                    setattr(part, field, self._block(getattr(part, field), function))
        for branch in branches:
            if isinstance(branch, ast.match_case):
                branch.body.insert(0, done(branch.pattern))
            else:
                branch.body[:0] = [_statement("line", branch, self._register(branch, function)), done(branch)]
        match node:
            case ast.For() | ast.AsyncFor():
                node.body[:0] = [line, done(node.target)]
            case ast.While():
                node.test = ast.BoolOp(ast.Or(), [_call("line", node, number), node.test])
                return [node]
            case ast.With() | ast.AsyncWith() if targets := [
                one.optional_vars for one in node.items if one.optional_vars
            ]:
                node.body.insert(0, done(*targets))
            case ast.Return(ast.expr() as value):
                node.value = _call("bind", value, ".return", value)
            case ast.Assign():
                return [line, node, done(*node.targets)]
            case ast.AugAssign(ast.Name(name)):  # `+=` changes a list in place
                return [line, node, _statement("touch", node, ast.Name(name, ast.Load())), done(node.target)]
            case ast.AugAssign():
                return [line, node, _statement("touch_part", node, getattr(node.target, "attr", None)), done()]
            case ast.AnnAssign(value=ast.expr()):
                return [line, node, done(node.target)]
            case ast.Delete():
                names = [name for target in node.targets for name in _bound_by(target)]
                return [line, node, _statement("delete", node, _variables(names)[0])]
            case ast.Expr():
                return [line, node, done()]
        return [line, node]

    def _register(self, node: Any, function: Function | None, **more: object) -> int:
        body = getattr(node, "body", None) or [case.pattern for case in getattr(node, "cases", ())]
        last_line = max(node.lineno, body[0].lineno - 1 if body else node.end_lineno)
        line = excerpt(self._path, function.name if function else "top level", node.lineno, last_line)
        if self._path != program.path:
            line["file"] = Path(self._path).name
        is_definition = isinstance(node, Function | ast.ClassDef | ast.Import | ast.ImportFrom)
        uses = [] if is_definition else list(_uses_in(node, set()))
        line["reads"] = list(dict.fromkeys(path for path, is_read in uses if is_read))
        if isinstance(node, ast.AugAssign) and program.splits_assignments:  # its read is a step of its own
            line["reads"] = list(dict.fromkeys(path for path, _ in uses))
        line["writes"] = [path for path, is_read in uses if not is_read]
        self.lines.append(line | more | {"is_definition": is_definition})
        return len(self.lines) - 1


def _guarded(enter: ast.stmt, body: list[ast.stmt]) -> ast.stmt:
    return ast.copy_location(ast.Try([enter, *body], [], [], [_statement("leave", enter)]), enter)


class _Touches(ast.NodeTransformer):
    """Wraps the objects that one statement may change. The statements inside it get their own turn."""

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.stmt | ast.pattern):
            return node
        self.generic_visit(node)
        match node:
            case ast.Subscript(ctx=ast.Load()):
                node.value = _call("look_up", node.value, node.value)
            case ast.Subscript() | ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Attribute(attr="__dict__"):
                node.value = _touched(node.value)
            case ast.NamedExpr():
                node.value = _call("bind", node.value, f".{node.target.id}", node.value)
            case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if name in READING_CALLS:
                pass
            case ast.Call():
                node.func = _call("callee", node.func, node.func)
                node.args[:1] = [_touched(first, "argument") for first in node.args[:1]]
        return node


def _touched(node: ast.expr, hook: str = "touch") -> ast.expr:
    return node if isinstance(node, ast.Starred | ast.Constant) else _call(hook, node, node)


def _bound_by(target: ast.AST) -> Iterator[str]:
    """The variables that a target or a pattern assigns."""
    for field in ("id", "name", "rest"):
        if name := getattr(target, field, None):
            yield name
    for child in ast.iter_child_nodes(target):
        if isinstance(target, ast.Tuple | ast.List | ast.Starred) or isinstance(child, ast.pattern):
            yield from _bound_by(child)


def _uses_in(node: ast.AST, hidden: set[str]) -> Iterator[tuple[tuple[str, ...], bool]]:
    """The path of each variable in the head of a statement, and whether it is read."""
    hidden = hidden | {name for loop in getattr(node, "generators", ()) for name in _bound_by(loop.target)}
    if isinstance(node, ast.Lambda):
        hidden |= {parameter.arg for parameter in node.args.args}
    if path := _path_of(node, hidden):
        yield path, isinstance(getattr(node, "ctx", None), ast.Load)
        return
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.stmt | ast.ExceptHandler):
            yield from _uses_in(child, hidden)


def _path_of(node: ast.AST, hidden: set[str]) -> tuple[str, ...]:
    """The labels of `self.next[other]` are ".self", ".next" and "other". The page looks the last one up."""
    match node:
        case ast.Name(name) if name not in hidden:
            return (f".{name}",)
        case ast.Attribute(value, name) if path := _path_of(value, hidden):
            return (*path, f".{name}")
        case ast.Subscript(value, ast.Constant(key)) if path := _path_of(value, hidden):
            return (*path, f"[{key!r}]")
        case ast.Subscript(value, ast.Name(name)) if name not in hidden and (path := _path_of(value, hidden)):
            return (*path, name)
    return ()
