"""Finds Python mistakes that don't raise an exception, such as a forgotten `self.`.

Their symptoms are easy to mistake for bugs in the Raft logic.
"""

import ast
from collections.abc import Iterator

from course.checker.differences import most_similar
from course.checker.source import Function, Source


def slips_in(source: Source) -> list[str]:
    """Return a sentence for each line in the `Node` class that is unlikely to do what its author intended."""
    state = _attributes(source.methods["__init__"], ast.Store) if "__init__" in source.methods else set()
    known = state | _attributes(source.tree, ast.Load)
    return [
        f"Line {line}, in {method.name}, {words}"
        for method in source.in_node
        if isinstance(method, Function)
        for line, words in _slips_in(method, source, state, known)
    ]


def _attributes(tree: ast.AST, use: type[ast.expr_context]) -> set[str]:
    return {part.attr for part in ast.walk(tree) if isinstance(part, ast.Attribute) and isinstance(part.ctx, use)}


def _slips_in(method: Function, source: Source, state: set[str], known: set[str]) -> Iterator[tuple[int, str]]:
    if (last := source.methods[method.name]) is not method and not last.decorator_list:
        yield method.lineno, f"never runs, because line {last.lineno} defines the method again."
    read = {part.id for part in ast.walk(method) if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load)}
    for part in ast.walk(method):
        match part:
            case ast.Expr(ast.Compare(ops=[ast.Eq()])):
                yield part.lineno, "has no effect. Did you mean `=` instead of `==`?"
            case ast.Expr(ast.Attribute(attr=name)):
                yield part.lineno, f"has no effect. Did you mean `{name}()`?"
            case ast.Expr(ast.Call(ast.Name("sorted" | "reversed" | "min" | "max" as name))):
                yield part.lineno, f"has no effect: `{name}` returns a result without changing its argument."
            case ast.Call(ast.Name("set" | "list" as name), [ast.Attribute(ast.Name("self"), "name")]):
                yield part.lineno, f"splits the name into its letters. Did you mean `{name}([self.name])`?"
            case ast.keyword("args", ast.Name(name) as value) if part.end_col_offset != value.end_col_offset:
                yield (
                    part.lineno,
                    f"has `args=({name})`, which is not a tuple. A one-element tuple needs a trailing comma.",
                )
            case ast.Assign([ast.Attribute(_, "heard_at")], value) if _is_another_clock(value, source):
                yield part.lineno, f"sets `heard_at` to `{ast.unparse(value)}`. Did you mean `time.monotonic()`?"
            case ast.Expr(value) if _is_thread(value):
                yield part.lineno, "creates a thread, but never starts it."
            case ast.Assign([ast.Name(name)], value) if _is_thread(value) and name not in read:
                yield part.lineno, "creates a thread, but never starts it."
            case ast.keyword("target", ast.Call(ast.Attribute(ast.Name("self"), name))):
                yield part.lineno, f"calls `{name}` immediately. Did you mean `target=self.{name}, args=(…)`?"
            case ast.Assign([ast.Name(name)], value) if name in state - read - _attributes(value, ast.Load):
                yield part.lineno, f"sets `{name}`, which is never read. Did you mean `self.{name}`?"
            case ast.Attribute(ast.Name("self"), name, ast.Store()) if name not in known:
                if meant := most_similar(name, sorted(state)):
                    yield part.lineno, f"sets `self.{name}`, which is never read. Did you mean `self.{meant}`?"


def _is_another_clock(value: ast.expr, source: Source) -> bool:
    is_other = ast.unparse(value) in ("time.time()", "time.time", "time.monotonic")
    return is_other and "time.monotonic() - self.heard_at" in ast.unparse(source.tree)


def _is_thread(value: ast.expr) -> bool:
    return isinstance(value, ast.Call) and ast.unparse(value.func) in ("threading.Thread", "Thread")
