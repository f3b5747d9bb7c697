"""Changes that imitate a beginner's slips, which operators.py doesn't make."""

import ast
import copy
from itertools import pairwise

FOR_THREE_NODES = {"len(NAMES) // 2": 1, "len(NAMES)": 3, "len(self.members)": 3, "self.majority()": 2}


def in_expressions(function):
    """Yields (node, replacement) for each wrong constant, wrong bound and missing copy."""
    for statement in function.body:
        for node in _walk(statement):
            for replacement in _replacements(node):
                yield node, replacement


def in_blocks(function):
    """Yields (description, statements, node, replacement) for each way to misplace one statement."""
    for parent in ast.walk(function):
        for field in ("body", "orelse"):
            block = getattr(parent, field, None)
            if isinstance(block, list):
                for description, moved, changed in _rearrangements(block):
                    yield description, moved, parent, _with(parent, field, changed)


def _walk(node):
    if not isinstance(node, ast.Assert | ast.JoinedStr):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _walk(child)


def _replacements(node):
    if isinstance(node, ast.expr) and ast.unparse(node) in FOR_THREE_NODES:
        yield ast.Constant(FOR_THREE_NODES[ast.unparse(node)])
    match node:
        case ast.BinOp(left, ast.Add() | ast.Sub()):  # forgets an offset
            yield left
        case ast.Call(ast.Name("dict" | "list" | "set"), [original], []):
            yield original
        case ast.Subscript(_, ast.Slice(lower, upper) as bounds):
            for field, bound in (("lower", lower), ("upper", upper)):
                for wrong in _wrong_bounds(bound) if bound else ():
                    yield _with(node, "slice", _with(bounds, field, wrong))


def _wrong_bounds(bound):
    yield None
    yield ast.BinOp(bound, ast.Add(), ast.Constant(1))
    yield ast.BinOp(bound, ast.Sub(), ast.Constant(1))
    if isinstance(bound, ast.BinOp) and isinstance(bound.op, ast.Add):  # takes a count for a position
        yield bound.right


def _rearrangements(block):
    for index, (first, second) in enumerate(pairwise(block)):
        before, after = block[:index], block[index + 2 :]
        if isinstance(first, ast.Expr) and isinstance(first.value, ast.Constant):  # a docstring
            continue
        if not _are_independent(first, second):
            yield f"swap {_head(first)} <-> {_head(second)}", [first, second], [*before, second, first, *after]
        if field := _last_block(first):
            longer = _with(first, field, [*getattr(first, field), second])
            yield f"indent {_head(second)}", [second], [*before, longer, *after]
    for index, statement in enumerate(block):
        if (field := _last_block(statement)) and len(inner := getattr(statement, field)) > 1:
            shorter = _with(statement, field, inner[:-1])
            changed = [*block[:index], shorter, inner[-1], *block[index + 1 :]]
            yield f"dedent {_head(inner[-1])}", inner[-1:], changed


def _are_independent(*statements):
    """Whether these assignments call no method of the node, and none reads what another one sets."""
    if not all(isinstance(statement, ast.Assign) for statement in statements):
        return False
    parts = [part for statement in statements for part in ast.walk(statement.value)]
    written = {ast.unparse(part) for one in statements for part in ast.walk(one) if _is_written(part)}
    calls_node = any(isinstance(part, ast.Call) and ast.unparse(part.func).startswith("self.") for part in parts)
    return not calls_node and not any(name.partition("[")[0] in map(ast.unparse, parts) for name in written)


def _is_written(node):
    return isinstance(getattr(node, "ctx", None), ast.Store)


def _last_block(statement):
    if isinstance(statement, ast.If | ast.For | ast.While | ast.With):
        return "orelse" if getattr(statement, "orelse", None) else "body"
    return None


def _head(statement):
    return ast.unparse(statement).partition("\n")[0][:60]


def _with(node, field, value):
    changed = copy.copy(node)
    setattr(changed, field, value)
    return changed
