"""The small changes that turn a function into its mutants."""

import ast
import copy

SWAPS = {
    ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq,
    ast.Add: ast.Sub, ast.Sub: ast.Add,
}  # fmt: skip
CALLS = {"min": "max", "max": "min", "any": "all", "all": "any"}
LOG_LEVELS = {"debug", "info", "warning", "error", "exception", "critical"}


def changes(function, of_call=lambda call: ()):
    """Yields (statement, node, replacement) for each mutant of a function's syntax tree. `of_call` yields additional
    replacements for a call."""

    def visit(node, statement):
        if isinstance(node, ast.Assert | ast.JoinedStr) or _logs(node):
            return
        statement = node if isinstance(node, ast.stmt) else statement
        if isinstance(node, ast.If | ast.IfExp):
            yield statement, node.test, ast.UnaryOp(ast.Not(), node.test)
        for replacement in _replacements(node, function):
            yield statement, node, replacement
        for replacement in of_call(node) if isinstance(node, ast.Call) else ():
            yield statement, node, replacement
        for child in ast.iter_child_nodes(node):
            yield from visit(child, statement)

    for statement in function.body:
        yield from visit(statement, statement)


def replaced(tree, node, replacement):
    """The source of `tree` with one node replaced."""
    return ast.unparse(copy.deepcopy(tree, {id(node): replacement}))


def _replacements(node, function):
    match node:
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete():
            yield ast.Pass()
        case ast.Raise() | ast.Break() | ast.Continue() | ast.Return(None):
            yield ast.Pass()
        # Without its first assignment, a name just raises an error in whichever test comes first.
        case ast.Assign([ast.Attribute() | ast.Subscript() | ast.Tuple([ast.Attribute(), *_]), *_]):
            if function.name != "__init__":
                yield ast.Pass()
        case ast.BoolOp(op, values):
            for dropped in values:
                yield ast.BoolOp(op, [value for value in values if value is not dropped])
        case ast.Compare(left, [op], right) if type(op) in SWAPS:
            yield ast.Compare(left, [SWAPS[type(op)]()], right)
        case ast.BinOp(left, op, right) if type(op) in SWAPS:
            yield ast.BinOp(left, SWAPS[type(op)](), right)
        case ast.Constant(bool(value)):
            yield ast.Constant(not value)
        case ast.Call(ast.Name("sorted" | "reversed"), [items]):
            yield ast.Call(ast.Name("list"), [items], [])
        case ast.Call(ast.Name(name), arguments, keywords) if name in CALLS:
            yield ast.Call(ast.Name(CALLS[name]), arguments, keywords)


def _logs(node):
    match node:
        case ast.Expr(ast.Call(ast.Attribute(logger, level))):
            return level in LOG_LEVELS and "log" in ast.unparse(logger).lower()
    return False
