"""Reads signatures and docstrings from the code, for python_reference.py."""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import itertools
import re
import sys
from typing import Any, get_args, get_overloads

from ddb.client.results import Kind
from ddb.testing import Fault

CODE_WIDTH = 88

CONSTRUCTORS = {"IncrResult", "Cluster"}
"""The classes whose constructors are shown, besides dataclasses, whose signatures list their fields."""

COMMON_TYPES = {
    "str | None": ("at", "end", "key", "prefix", "start"),
    "int | None": ("from_rev", "limit", "rev", "to_rev"),
    "Conditions | None": ("if_",),
    "int | Lease | None": ("lease",),
    "Callable[[], object] | None": ("on_lost",),
    "Consistency": ("read",),
}
"""The parameters that many signatures share. docs/python.md gives their types once."""

INTERNAL_TYPES = {
    r"(?<!\.)\b(Core|Operations)\b": "Client",
    r"\bHasId\b": "Lease",
    r"\bStopEvent\b": "threading.Event",
    r"\brequests\.Operations\b": "Mapping | Sequence[Mapping]",
    r"\bKind\b": f"Literal{list(get_args(Kind))}",
    r"\bFault\b": f"Literal{list(get_args(Fault))}",
    r" \| Credentials\b": "",
    r": Unpack\[Tuning\]": "",  # the docstrings list these keywords
    r": Final\b(?!\[)": "",
}
"""Types that users can't import, and what to show instead."""

INTERNAL_MEMBERS = {"Client.enter", "Pipeline.settle", "Later.settle", "Later.request", "Session.begin", "Watch.start"}
"""The parts of the client use these. They are not for programs, though their names don't begin with an underscore."""

SPECIAL_METHODS = {
    *("__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__iter__", "__next__", "__aiter__"),
    *("__anext__", "__getitem__", "__setitem__", "__delitem__", "__contains__", "__len__", "__bool__", "__index__"),
}


@functools.cache
def members(cls: type) -> dict[str, Any]:
    """The public members of `cls` by name. An attribute of its instances is None."""
    found: dict[str, Any] = {}
    for base in (base for base in reversed(cls.__mro__) if base.__module__.startswith("ddb")):
        constructor = vars(base).get("__init__")
        if constructor is not None and not dataclasses.is_dataclass(base):
            found |= dict.fromkeys(re.findall(r"self\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(constructor)))
        found |= dict.fromkeys(inspect.get_annotations(base)) | dict(vars(base))
    return {
        name: member
        for name, member in found.items()
        if (name in SPECIAL_METHODS or not name.startswith("_")) and f"{cls.__name__}.{name}" not in INTERNAL_MEMBERS
    }


@functools.cache
def variables(scope: Any) -> dict[str, tuple[str, str]]:
    """The declaration and description of each variable that a module, a class or its constructor assigns.

    Python discards the descriptions: a string below the assignment, or a `#:` comment beside or above it.
    """
    source = inspect.getsource(scope)
    tree, lines = ast.parse(source), source.splitlines()
    body, types = (tree.body[0] if inspect.isclass(scope) else tree).body, {}
    for node in body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            types = {one.arg: one.annotation for one in node.args.args + node.args.kwonlyargs}
            statements = [one for one in ast.walk(node) if isinstance(one, ast.stmt)]
            body = [*body, *sorted(statements, key=lambda one: one.lineno)]
    found = {}
    for node, below in itertools.pairwise([*body, None]):
        match node:
            case ast.Assign([target]) | ast.AnnAssign(target):
                name = declaration = ast.unparse(target).removeprefix("self.")
                if annotation := getattr(node, "annotation", types.get(name)):
                    declaration += f": {ast.unparse(annotation)}"
                if inspect.ismodule(scope) and (not annotation or isinstance(node.value, ast.Constant)):
                    declaration += f" = {ast.unparse(node.value)}"
                comment = re.match(r"(?: *|.*\n.*)#: (.*)", "\n".join(lines[node.lineno - 2 : node.lineno]))
                description = comment[1] if comment else ast.get_docstring(ast.Module([below], [])) or ""
                if description or name not in found:
                    found[name] = declaration, description
    return found


def definition(parent: Any, name: str) -> tuple[str, str]:
    """The signature and docstring of an attribute of a module or class."""
    thing = getattr(parent, name, None)
    if isinstance(thing, property):
        return f"{name}: {thing.fget.__annotations__['return']}", inspect.getdoc(thing) or ""
    if inspect.isfunction(thing):
        returns = dict.fromkeys(one.__annotations__["return"] for one in get_overloads(thing) or [thing])
        return signature(f"def {name}", thing, f" -> {' | '.join(returns)}"), inspect.getdoc(thing) or ""
    if inspect.isclass(thing):
        has_constructor = dataclasses.is_dataclass(thing) or name in CONSTRUCTORS
        return signature(f"class {name}", thing) if has_constructor else "", inspect.getdoc(thing) or ""
    if inspect.isclass(parent):
        scopes = [base for base in parent.__mro__ if base.__module__.startswith("ddb")]
    else:  # a constant or a type alias doesn't know its module
        modules = [module for path, module in sorted(sys.modules.items()) if path.startswith(parent.__name__)]
        scopes = [module for module in modules if vars(module).get(name) is thing]
    found = [variables(scope)[name] for scope in scopes if name in variables(scope)]
    return max(found, key=lambda one: bool(one[1]), default=("", ""))


def signature(head: str, function: Any, tail: str = "") -> str:
    """A signature on one line, or with one parameter per line if it is long."""
    parts = []
    for one, following in itertools.pairwise([*inspect.signature(function).parameters.values(), None]):
        if one.name == "self":
            continue
        if one.kind is one.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        parts.append(public(parameter(one)))
        if one.kind is one.POSITIONAL_ONLY and (not following or following.kind is not one.kind):
            parts.append("/")
    line = f"{head}({', '.join(parts)}){tail}"
    return line if len(line) <= CODE_WIDTH else "\n".join([f"{head}(", *(f"    {one}," for one in parts), f"){tail}"])


def parameter(one: inspect.Parameter) -> str:
    """A parameter, without its type if that is `Any` or follows from its name or default, as in `ttl_s=None`."""
    name = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "") + one.name
    value = "..." if one.default is ... or callable(one.default) else repr(one.default)
    is_seconds = one.name.endswith("_s") and one.annotation == ("float | None" if one.default is None else "float")
    is_common = one.default is not one.empty and one.name in COMMON_TYPES.get(public(one.annotation), ())
    if is_seconds or is_common or one.annotation in ("Any", type(one.default).__name__):
        return name if one.default is one.empty else f"{name}={value}"
    return f"{name}: {one.annotation}" + ("" if one.default is one.empty else f" = {value}")


def public(code: str) -> str:
    for internal, shown in INTERNAL_TYPES.items():
        code = re.sub(internal, shown, code)
    return code
