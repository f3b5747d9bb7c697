"""Inspects the annotations and the bytecode of a replicated class. Stored data is only ever decoded into classes that
the annotations name, so it can't make a program load other code.

Annotations are searched and never evaluated. So a name that exists only for the type checker does no harm.
"""

from __future__ import annotations

import annotationlib
import builtins
import collections
import dataclasses
import dis
import functools
import inspect
import itertools
import re
import sys
import typing
from collections.abc import Callable, Collection, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import Enum
from types import CodeType
from typing import Any, Final, NamedTuple, cast

_NAME: Final = re.compile(r"([^\W\d][\w.]*)(\[)?")


class Shape:
    """The results of inspecting `cls`: the `classes` that its annotations and those of its `commands` name, where its
    state may hold sets, and whether its methods catch exceptions."""

    def __init__(self, cls: type, commands: Mapping[str, Callable[..., Any]]) -> None:
        self._attributes = {name: _classes_in(one) for name, one in _of_attributes(cls).items()}
        self.parameters = {
            command: {name: _classes_in(one) for name, one in _of_parameters(cls, method).items()}
            for command, method in commands.items()
        }
        self.classes = _classes_in(*_of_bases(cls)).union(*self._attributes.values())
        for parameters in self.parameters.values():
            self.classes.update(*parameters.values())
        self._package = _package(cls)
        methods = [method for own in (cls, *filter(self.is_own, self.classes)) for method in _methods_of(own)]
        methods = [method for method in methods if _package(method) not in sys.stdlib_module_names]
        words = {word for method in methods for word in _words_in(method.__code__)}
        # PUSH_EXC_INFO is the first instruction of every `except` or `finally` handler.
        self.catches_exceptions = "PUSH_EXC_INFO" in words
        self.may_have_sets = _has_set(self.classes) or not words.isdisjoint(("set", "frozenset", "BUILD_SET"))
        self._without_sets = {
            name for name, classes in self._attributes.items() if object not in classes and not _has_set(classes)
        }

    def is_own(self, cls: type) -> bool:
        """Whether objects of `cls` are the program's own data, so that their sets may be replaced. Objects of a
        library, such as a logger or a lock, are not."""
        is_foreign = _package(cls) in sys.stdlib_module_names or (
            cls not in self.classes and _package(cls) != self._package
        )
        return not issubclass(cls, Enum | type) and (dataclasses.is_dataclass(cls) or not is_foreign)

    def may_hold_set(self, attribute: str) -> bool:
        """Return False if the annotation of `attribute` rules out a set, as `dict[str, int]` does. The attribute then
        need not be searched after each command."""
        return attribute not in self._without_sets


def has_own_form(cls: type) -> bool:
    """Whether `cls` defines its own stored form with `__setstate__`. The method that `dataclasses` generates for a
    frozen class with slots does not count."""
    method = getattr(cls, "__setstate__", None)
    return method is not None and getattr(method, "__module__", "") != dataclasses.__name__


@functools.lru_cache(256)
def words_of(cls: type) -> set[str]:
    """The names of the members and fields of `cls`, and the words in the code of its methods (`_words_in`)."""
    names = {*dir(cls), *_of_attributes(cls)}
    return names.union(*(_words_in(method.__code__) for method in _methods_of(cls)))


def calls_on_self(code: CodeType, name: str) -> bool:
    """Whether `code` contains `self.NAME`."""
    for one, following in itertools.pairwise(dis.get_instructions(code)):
        if one.argrepr.endswith("self") and following.argval == name:  # an instruction may load two variables
            return True
    return any(calls_on_self(inner, name) for inner in code.co_consts if isinstance(inner, CodeType))


def _has_set(classes: set[type]) -> bool:
    return any(issubclass(cls, AbstractSet) for cls in classes)


def _package(member: Any) -> str:
    return str(member.__module__).partition(".")[0]


def _words_in(code: CodeType) -> set[str]:
    """The names and the instructions that `code` uses, and its strings in quotes."""
    strings = [repr(constant) for constant in code.co_consts if isinstance(constant, str)]
    inner = [_words_in(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return {*code.co_names, *(dis.opname[operation] for operation in code.co_code[::2])}.union(strings, *inner)


class _Annotation(NamedTuple):
    """An annotation, or a part of one. If `value` is a string, the names in it are looked up in `scope`."""

    value: object
    scope: Mapping[str, Any]
    has_arguments: bool = False  # True for the `list` in `list[int]`, and False for a bare `list`


def _of_attributes(cls: type, outer: Mapping[str, Any] | None = None) -> dict[str, _Annotation]:
    """Return the annotations of the attributes of `cls`, including the inherited ones.

    `outer` is the scope of the annotation that named `cls`. It supplies the names that the module of `cls` lacks if the
    class was defined in a function or with `exec`.
    """
    found = {}
    for base in reversed(cls.__mro__):
        scope = collections.ChainMap(_scope(base), cast(Any, outer or {}))
        for name, value in _written(base).items():
            if not re.match(r"(\w+\.)?ClassVar\b", str(value)):
                found[name] = _Annotation(value, scope)
    return found


def _of_bases(cls: type) -> list[_Annotation]:
    """The arguments of the generic base classes of `cls`, such as Job in `class Board(Table[Job])`."""
    bases = [base for one in cls.__mro__ for base in vars(one).get("__orig_bases__", ())]
    return [_Annotation(argument, _scope(cls)) for base in bases for argument in typing.get_args(base)]


def _of_parameters(cls: type, method: Callable[..., Any]) -> dict[str, _Annotation]:
    """The annotations of a `method` of `cls`."""
    scope = collections.ChainMap(_scope(cls), getattr(inspect.unwrap(method), "__globals__", {}))
    return {name: _Annotation(value, scope) for name, value in _written(method).items()}


def _classes_in(*annotations: _Annotation) -> set[type]:
    """The classes that `annotations` name, and those that their attributes' annotations name, and so on. The result
    has `object` if something may be of any class, as the items of a bare `list` may."""
    found: set[type] = set()
    seen: dict[object, _Annotation] = {}  # holding the annotations keeps their `id()` from being reused
    left = list(annotations)
    while left:
        one = left.pop()
        key = (id(one.value), id(one.scope) if isinstance(one.value, str) else one.has_arguments)
        if seen.setdefault(key, one) is one:
            if isinstance(one.value, type):
                found.add(one.value)
            left += _parts(one)
    return found


def _methods_of(cls: type) -> Iterator[Any]:
    """The functions that `cls` defines or inherits, including those behind properties and decorators."""
    for base in cls.__mro__:
        for member in list(vars(base).values()):
            for method in (member.fget, member.fset) if isinstance(member, property) else (member,):
                if inspect.isfunction(method) or isinstance(method, staticmethod | classmethod):
                    method = inspect.unwrap(cast(Any, method))
                if inspect.isfunction(method):
                    yield method


def _parts(annotation: _Annotation) -> Iterator[_Annotation]:
    """The annotations one level within `annotation`, such as `list` and `Job` in `list[Job]`, or those of a class's
    attributes."""
    value, scope, has_arguments = annotation
    if isinstance(value, str):
        for dotted, bracket in _NAME.findall(value):
            first, *rest = dotted.split(".")
            named = scope.get(first, object)
            for name in rest:
                named = getattr(named, name, object)
            yield _Annotation(named, scope, bool(bracket))
    elif (origin := typing.get_origin(value)) is not None:
        arguments = typing.get_args(value)
        yield _Annotation(origin, scope, bool(arguments))
        yield from (_Annotation(argument, scope) for argument in arguments)
    elif isinstance(value, Enum):  # in a Literal
        yield _Annotation(type(value), scope)
    elif isinstance(value, type):
        attributes = _of_attributes(value, scope)
        yield from attributes.values()
        yield from _of_bases(value)
        is_bare = issubclass(value, Collection) and not (has_arguments or attributes or issubclass(value, str | bytes))
        if is_bare or value is cast(type, Any):
            yield _Annotation(object, scope)
    elif type(value).__module__ in ("typing", "typing_extensions", "annotationlib"):
        # Unwrap a forward reference, a NewType, a `type` alias, or the bound of a TypeVar.
        for inner in ("__forward_arg__", "__supertype__", "__value__", "__bound__"):
            with suppress(AttributeError, NameError):
                yield _Annotation(getattr(value, inner), scope)
        if isinstance(value, typing.TypeVar):
            yield _Annotation(object, scope)


def _written(owner: Any) -> dict[str, Any]:
    try:
        return annotationlib.get_annotations(owner)
    except NameError:  # an annotation names something that isn't defined, so ask for all of them as strings
        return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)


def _scope(cls: type) -> collections.ChainMap[str, Any]:
    """Return the names that the annotations in the body of `cls` can refer to. If the class was defined in a function,
    a local variable of that function is found only if a method uses it, because only then does a closure keep it."""
    inner = {name: member for name, member in vars(cls).items() if isinstance(member, type)}
    inner[cls.__name__] = cls
    module = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    for method in _methods_of(cls):
        if method.__module__ == cls.__module__ and cls.__name__ in method.__globals__:
            module = method.__globals__  # `exec` and notebooks may have a namespace that is no module's
        for name, cell in zip(method.__code__.co_freevars, method.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable is not set yet
                inner.setdefault(name, cell.cell_contents)
    return collections.ChainMap(inner, module, vars(builtins))
