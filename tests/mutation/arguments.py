"""Mutants that leave out an optional argument, such as the user on whose behalf a request is forwarded.

A call doesn't say which function it reaches, so this looks at all functions in ddb that have the same name.
"""

import ast
import collections
from functools import cache
from pathlib import Path

import ddb


def without_an_argument(call):
    """Yields a copy of `call` for each argument that may be optional, without that argument."""
    is_partial = _name(call.func) == "partial" and bool(call.args)
    callee = call.args[0] if is_partial else call.func
    candidates = _signatures().get(_name(callee), [])
    for keyword in call.keywords:
        if not candidates or not all(keyword.arg in required for _, required in candidates):
            yield ast.Call(call.func, call.args, [other for other in call.keywords if other is not keyword])
    for index in range(is_partial, len(call.args)):
        default = next((found[index - is_partial] for found, _ in candidates if index - is_partial in found), None)
        if default is None or ast.dump(default) == ast.dump(call.args[index]):
            continue
        if index == len(call.args) - 1:
            yield ast.Call(call.func, call.args[:-1], call.keywords)
        elif isinstance(default, ast.Constant):  # later arguments must keep their positions
            yield ast.Call(call.func, [*call.args[:index], default, *call.args[index + 1 :]], call.keywords)


def _name(node):
    return getattr(node, "attr", None) or getattr(node, "id", None)


@cache
def _signatures():
    """For each name, a pair for each function: its defaults by position, and the names of its required parameters."""
    found = collections.defaultdict(list)
    for file in sorted(Path(ddb.__file__).parent.rglob("*.py")):
        for parent in ast.walk(ast.parse(file.read_bytes())):
            for function in ast.iter_child_nodes(parent) if isinstance(parent, ast.Module | ast.stmt) else ():
                if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                    name = parent.name if function.name == "__init__" else function.name
                    found[name].append(_signature(function.args))
    return found


def _signature(parameters):
    names = [one.arg for one in (*parameters.posonlyargs, *parameters.args) if one.arg not in ("self", "cls")]
    first_optional = len(names) - len(parameters.defaults)
    keywords = [one.arg for one, default in zip(parameters.kwonlyargs, parameters.kw_defaults) if default is None]
    return dict(enumerate(parameters.defaults, first_optional)), {*names[:first_optional], *keywords}
