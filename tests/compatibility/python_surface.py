"""Lists what the package `ddb` on Python's path offers to programs. Run it as a script, with any release.

| line | what works |
|---|---|
| `from ddb import Lock` | this import |
| `from ddb import * gives Lock` | the same, by `__all__` |
| `Client.get(key, default)` | a call with just these arguments, in this order |
| `Client.get(rev=)` | this argument, given by its name |
| `Client.lock(ttl_s=10.0)` | the same, and this number or truth value is its default |
| `Item.rev` | this attribute, property or field |
| `Client.__len__` | the operator or statement of this special method |
| `Timeout is a DdbError`, `Timeout.code == 'timeout'` | `except`, `isinstance`, and tests of an error's code |

Classes are listed if a public module offers them, or a public method returns them. Those for asyncio begin with `aio.`.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, TypeVar

MODULES = ("ddb", "ddb.aio", "ddb.client", "ddb.errors", "ddb.testing")
"""The public modules, as docs/python.md names them."""

INTERNAL = {
    # The parts of the client call these on each other, mostly with objects of internal modules.
    *("Client.ask", "Client.run", "Client.enter", "Client.leave", "Client.idle_session", "Client.idle_sessions"),
    *("Pipeline.ask", "Pipeline.settle", "Later.settle", "Later.question", "Later.request", "Attempt.left"),
    *("Session.numbers", "Session.begin", "Session.end", "Watch.start", "Watch.tell"),
    *("Attempt.statement", "Session.statement", "Task.statement"),
    *("Background", "Block", "Ending", "Entered", "Guest", "known"),
}
"""Members, classes and a parameter that are not for programs, though their names don't begin with an underscore."""

SPECIAL = {
    *("__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__iter__", "__next__", "__aiter__"),
    *("__anext__", "__getitem__", "__setitem__", "__delitem__", "__contains__", "__len__", "__bool__", "__index__"),
}


def surface() -> set[str]:
    """All lines."""
    modules = [importlib.import_module(name) for name in MODULES if importlib.util.find_spec(name)]  # of this release
    classes = classes_among([thing for module in modules for thing in exported_by(module).values()])
    lines = {line for cls in classes for line in _class_lines(cls)}
    for module in modules:
        lines.update(_module_lines(module, classes))
    return lines


def exported_by(module: ModuleType) -> dict[str, Any]:
    """The names in `__all__`. Without one, the constants, and what is defined in the module or in the client."""
    if hasattr(module, "__all__"):
        return {name: getattr(module, name) for name in module.__all__}
    return {
        name: thing
        for name, thing in vars(module).items()
        if not name.startswith("_") and name not in INTERNAL and not isinstance(thing, TypeVar)
        if re.fullmatch("[A-Z_]{2,}", name) or _home(thing) == module.__name__ or _home(thing).startswith("ddb.client.")
    }


def _home(thing: Any) -> str:
    return getattr(thing, "__module__", "")


def _is_ours(thing: Any) -> bool:
    return inspect.isclass(thing) and _home(thing).startswith("ddb")


def classes_among(things: list[Any]) -> set[type]:
    """The classes among `things`, those that their public methods return, and so on."""
    found: set[type] = set()
    while things:
        thing = things.pop()
        if _is_ours(thing) and thing not in found and thing.__name__ not in INTERNAL:
            found.add(thing)
            for member in members_of(thing).values():
                function = inspect.unwrap(getattr(member, "fget", member))
                if inspect.isfunction(function):
                    returned = re.findall(r"\w+", str(function.__annotations__.get("return")))
                    things += [function.__globals__.get(name) for name in returned]
    return found


def members_of(cls: type) -> dict[str, Any]:
    """The public members of `cls` by name. An attribute of its instances is None."""
    members: dict[str, Any] = {}
    for base in filter(_is_ours, reversed(cls.__mro__)):
        constructor = vars(base).get("__init__")
        if constructor is not None and not dataclasses.is_dataclass(base):
            members |= dict.fromkeys(re.findall(r"self\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(constructor)))
        members |= dict.fromkeys(inspect.get_annotations(base)) | dict(vars(base))
    return {
        name: member
        for name, member in members.items()
        if (name in SPECIAL or not name.startswith("_")) and f"{cls.__name__}.{name}" not in INTERNAL
    }


def _module_lines(module: ModuleType, classes: set[type]) -> Iterator[str]:
    exported = exported_by(module)
    for name in getattr(module, "__all__", ()):
        yield f"from {module.__name__} import * gives {name}"
    if module.__name__ == "ddb.testing":  # no program has ever relied on the classes that it imports
        classes = set()
    for name in {*exported, *(cls.__name__ for cls in classes if getattr(module, cls.__name__, None) is cls)}:
        yield f"from {module.__name__} import {name}"
        if inspect.isfunction(exported.get(name)):
            yield from _call_lines(f"{module.__name__}.{name}", exported[name], 0)


def _class_lines(cls: type) -> Iterator[str]:
    for_asyncio = "aio" in cls.__module__ and cls.__name__ != "Later"  # which awaits nothing
    label = f"aio.{cls.__name__}" if for_asyncio else cls.__name__
    for name, member in members_of(cls).items():
        if inspect.isfunction(member) and name not in SPECIAL:
            yield from _call_lines(f"{label}.{name}", member, 1)
        else:
            yield f"{label}.{name}"
    if issubclass(cls, BaseException):
        yield from (f"{label} is a {base.__name__}" for base in cls.__mro__[1:-2])
        if hasattr(cls, "code"):
            yield f"{label}.code == {cls.code!r}"
    is_value = dataclasses.is_dataclass(cls) or "__new__" in vars(cls)
    if is_value or cls.__name__ in ("Client", "Cluster", "DdbError"):  # methods make the rest
        yield from _call_lines(label, cls.__new__ if "__new__" in vars(cls) else cls.__init__, 1)


def _call_lines(label: str, function: Callable[..., Any], skipped: int) -> Iterator[str]:
    """The ways to call `function`, without its first `skipped` parameters."""
    parameters = list(inspect.signature(function).parameters.values())[skipped:]
    if any(parameter.name in INTERNAL for parameter in parameters):
        return
    positional = [one for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    needed = [f"{one.name}=" for one in parameters if one.kind is one.KEYWORD_ONLY and one.default is one.empty]
    for count in range(sum(one.default is one.empty for one in positional), len(positional) + 1):
        yield f"{label}({', '.join([*(one.name for one in positional[:count]), *needed])})"
    for one in parameters:
        if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY):
            yield f"{label}({one.name}=)"
            if isinstance(one.default, int | float):
                yield f"{label}({one.name}={one.default})"
        elif options := re.fullmatch(r"Unpack\[(\w+)\]", str(one.annotation)):
            typed_dict = inspect.unwrap(function).__globals__[options[1]]
            yield from (f"{label}({name}=)" for name in typed_dict.__annotations__)
        elif one.kind is not one.POSITIONAL_ONLY:
            yield f"{label}({'*' if one.kind is one.VAR_POSITIONAL else '**'})"


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in sorted(surface()))
