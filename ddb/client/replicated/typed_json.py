"""Converts the values of a replicated object to JSON text, and back.

A value that holds only JSON's types and bytes is written as plain JSON, which 5.1.0 can read, too. Any other value is
written as `["typed", …]`. Within that, a dictionary whose only key begins with `$` (a *tag*) stands for another type:

    {"$set": [1, 2]}    {"$date": "2030-01-31"}    {"$enum": ["Status", "DONE"]}    {"$object": ["Job", {"tries": 0}]}

"Status" and "Job" are looked up among the classes that the program's own annotations name. Nothing is ever imported.

Invariants:
- `dumps` accepts a value only if `loads` gives back one that behaves the same. So a program that loads a snapshot
  agrees with one that has applied every call.
- Equal values of the same types give the same text in every process, if their dictionaries have the same order.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import inspect
import json
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from typing import Any, Final
from uuid import UUID

from ddb.client.replicated.attributes import attributes_of, set_attributes
from ddb.client.replicated.declared_classes import has_own_form
from ddb.client.replicated.private_names import are_similar, with_current_names
from ddb.client.replicated.sorted_sets import SortedFrozenSet, SortedSet, in_order
from ddb.client.values import from_wire, to_wire
from ddb.errors import WrongVersion

_TYPED: Final = '["typed", '  # 5.1.0 wrote no space outside of strings, so none of its texts begins like this
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_PLAIN_TAGS: Final = frozenset(("$bytes", "$escaped"))  # a value with only these tags is written as plain JSON
_MAPPINGS: Final[dict[type, str]] = {dict: "$dict", Counter: "$Counter", OrderedDict: "$OrderedDict"}
_SETS: Final = {set: "$set", SortedSet: "$set", frozenset: "$frozenset", SortedFrozenSet: "$frozenset"}
_dumps: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


class NotStorable(Exception):
    """A value can't be stored, because loading would not restore it as it is. `path` leads to it, such as
    `.jobs['a'].owner`."""

    path = ""


def is_typed(text: str) -> bool:
    """Whether `text` holds a type that 5.1.0 can't read."""
    return text.startswith(_TYPED)


class Attributes(dict[str, Any]):
    """The attributes of an object. They are stored like any dictionary, but an error's path shows `.name` and not
    `['name']`."""


class Types:
    """Converts values to JSON and back. Of the program's own `classes`, it supports enums, dataclasses, named tuples,
    and classes with `__getstate__` and `__setstate__`. `may_be_renamed` is for migrations, where a class may have been
    stored under another name."""

    def __init__(self, classes: Iterable[type], may_be_renamed: bool = False) -> None:
        self._may_be_renamed = may_be_renamed
        self._by_name: dict[str, list[type]] = {}
        for cls in filter(_can_be_named, classes):
            self._by_name.setdefault(_name_of(cls), []).append(cls)

    def dumps(self, value: Any, may_share: bool = False) -> str:
        """Return `value` as JSON. Raises NotStorable if `loads` could not restore it, or ValueError for NaN and
        infinity.

        Unless `may_share` is true, `value` must not refer to the same mutable object twice. After loading there would
        be two separate objects, and a change to one would no longer show in the other.
        """
        writer = _Writer(self._by_name, may_share)
        data = writer.write(value)
        if writer.tags <= _PLAIN_TAGS:
            return _dumps(to_wire(value) if writer.tags else data)
        return f"{_TYPED}{_dumps(data)}]"

    def tags_of(self, value: Any) -> set[str] | None:
        """The types in `value` that JSON lacks, such as "$tuple". Returns None if it can't be stored."""
        writer = _Writer(self._by_name, may_share=True)
        try:
            writer.write(value)
        except NotStorable:
            return None
        return writer.tags - _PLAIN_TAGS

    def loads(self, text: str) -> Any:
        """The inverse of `dumps`. Raises WrongVersion if `text` does not fit the program's classes."""
        if is_typed(text):
            return json.loads(text, object_hook=self._read)[1]
        return from_wire(json.loads(text)) if "$b64" in text else json.loads(text)

    def _read(self, data: dict[str, Any]) -> Any:
        if len(data) != 1 or not (tag := next(iter(data))).startswith("$"):
            return data
        if tag in ("$enum", "$object"):
            name, content = data[tag]
            cls = self._class_for(name, content)
            if self._may_be_renamed:
                content = with_current_names(cls, content)
            return _member(cls, content) if issubclass(cls, Enum) else _object(cls, content)
        if tag not in _READERS:
            raise WrongVersion(f"The object holds a value of type {tag[1:]}, which requires a newer version of ddb.")
        return _READERS[tag](data[tag])

    def _class_for(self, name: str, content: Any) -> type:
        """Return the class called `name`. In a migration, fall back on the only class that fits `content`, because it
        may have been renamed. Raises WrongVersion if there is no such class."""
        classes = self._by_name.get(name, [])
        if not classes and self._may_be_renamed:
            contents = {cls: with_current_names(cls, content) for some in self._by_name.values() for cls in some}
            fitting = [cls for cls in contents if _fits(cls, contents[cls])]
            similar = [cls for cls in fitting if name in _name_of(cls)]  # such as JobV1 for Job
            classes = similar or [cls for cls in fitting if not has_own_form(cls)]
            if len(classes) != 1:  # the fields don't tell, for example because `__post_init__` has added attributes
                similar = [cls for cls in contents if are_similar(name, _name_of(cls))]
                classes = [cls for cls in similar if _fits(cls, contents[cls], may_have_others=True)]
        if len(classes) != 1:
            raise _misfit(f"a {name}, but that class does not appear in this program's type annotations")
        return classes[0]


# --- writing ----------------------------------------------------------------------------------------------------


class _Writer:
    """Turns one value into data that the `json` module can encode. `tags` collects the tags that it has used."""

    def __init__(self, classes: Mapping[str, list[type]], may_share: bool) -> None:
        self.tags: set[str] = set()
        self._classes = classes
        self._mutables: dict[int, object] | None = None if may_share else {}

    def write(self, value: Any) -> Any:
        kind: Any = type(value)
        if kind in _SCALARS:
            return value
        if kind is not dict and kind is not list:
            kind = _real(kind)
        if self._mutables is not None and (kind is dict or kind is list or _is_mutable(kind)):
            if id(value) in self._mutables:
                raise NotStorable(
                    f"is a {_shown(kind)} that the state holds twice. Store a copy, or refer to it by key."
                )
            self._mutables[id(value)] = value
        if kind is list:
            return value if _SCALARS.issuperset(map(type, value)) else self._list(value)
        if kind is Attributes or (kind is dict and {str}.issuperset(map(type, value))):
            data = value
            if not _SCALARS.issuperset(map(type, value.values())):
                step = ".{}" if kind is Attributes else "[{!r:.60}]"
                data = dict(zip(value, self._each(value.values(), value, step), strict=True))
            if len(data) != 1 or not next(iter(data)).startswith("$"):
                return data
            tag, content = "$escaped", [*data.items()]
        else:
            tag, content = self._tagged(kind, value)
        self.tags.add(tag)
        return {tag: content}

    def _tagged(self, kind: type, value: Any) -> tuple[str, Any]:
        """Return the tag of `value`, such as "$date", and the content from which `_read` can rebuild it."""
        if kind in _WRITERS:
            return f"${kind.__name__}", _WRITERS[kind](value)
        if kind in _SETS:
            return _SETS[kind], self._list(in_order(value))
        if kind is tuple:
            return "$tuple", self._list(value)
        if kind is deque:
            return "$deque", [self._list(list(value)), value.maxlen]
        if kind in _MAPPINGS:
            keys = self._each(value, value, "[{!r:.60}], the key,")
            return _MAPPINGS[kind], list(zip(keys, self._each(value.values(), value, "[{!r:.60}]"), strict=True))
        name = _name_of(kind)
        if self._classes.get(name) != [kind]:
            raise NotStorable(f"is of type {kind.__name__}{self._advice(kind)}")
        if isinstance(value, Enum):
            content = value.value if isinstance(value, Flag) else value.name
            if not _fits(kind, content):
                raise NotStorable(
                    f"is a {name} that `_missing_` has made up. Define it as an enum member, or store its value."
                )
            return "$enum", [name, content]
        return "$object", [name, self.write(_content_of(value))]

    def _list(self, items: Collection[Any]) -> Any:
        return self._each(items, range(len(items)), "[{}]")

    def _each(self, values: Collection[Any], places: Iterable[Any], step: str) -> list[Any]:
        """Convert each of `values`. If one can't be stored, add its key or index from `places` to the error's path,
        formatted with `step`."""
        written = []
        for place, value in zip(places, values, strict=True):
            try:
                written.append(value if type(value) in _SCALARS else self.write(value))
            except NotStorable as error:
                error.path = step.format(place) + error.path
                raise
        return written

    def _advice(self, kind: type) -> str:
        namesakes = self._classes.get(_name_of(kind), [])
        if kind in namesakes:
            return ", but the annotations refer to two classes with that name. Rename one of them."
        if namesakes:
            return ", but not the class of that name in the annotations. If it was redefined, " + DEFINED_AGAIN
        if _can_be_named(kind):
            return (
                f", which no annotation names. Add one to the class body, such as `items: list[{kind.__name__}]`. "
                "Annotations inside `__init__` are ignored. For local classes and generic models, so are quoted "
                "annotations and those under `from __future__ import annotations`. Subclasses must be listed "
                "explicitly."
            )
        if kind is defaultdict:
            return ", to which even a read adds keys. Use a dict with `setdefault`, or a Counter."
        return (
            ", which can't be stored. Use a JSON type, bytes, set, frozenset, tuple, deque, Counter, OrderedDict, "
            "datetime, date, timedelta, Decimal, UUID, an enum or a dataclass, or convert it in `__getstate__` and "
            "`__setstate__`."
        )


DEFINED_AGAIN: Final = "for example when a notebook cell runs again, call `db.replicated` again with the new class."


def _real[T](kind: type[T]) -> type[T]:
    """`kind`, or the class for which it stands while a test has frozen the time with freezegun."""
    return kind.__bases__[0] if kind.__module__ == "freezegun.api" else kind


def _write_datetime(value: datetime) -> list[Any]:
    zone: Any = value.tzinfo
    if type(zone).__name__ == "TzInfo" and type(zone).__module__.startswith("pydantic_core"):
        # pydantic's own class for a fixed offset. Keep the zone's name, which a command can see through `%Z`.
        offset = zone.utcoffset(value)
        zone = timezone(offset, zone.tzname(value)) if offset else UTC
    if type(zone) is zoneinfo.ZoneInfo and zone.key is not None:
        zone = zone.key
    elif type(zone) is timezone:
        offset, *name = zone.__getinitargs__()  # type: ignore[attr-defined]
        zone = [offset.total_seconds(), *name]
    elif zone is not None:
        raise NotStorable(f"has a time zone of type {type(zone).__name__}. Use `astimezone` with UTC or a ZoneInfo.")
    return [value.replace(tzinfo=None).isoformat(), zone, value.fold]


_WRITERS: Final[dict[type, Callable[[Any], Any]]] = {
    bytes: lambda value: base64.b64encode(value).decode(),
    _real(datetime): _write_datetime,
    _real(date): date.isoformat,
    timedelta: lambda value: [value.days, value.seconds, value.microseconds],
    Decimal: str,
    UUID: str,
}


def _content_of(value: Any) -> Any:
    """The stored form of an object of one of the program's classes."""
    if isinstance(value, tuple):
        return Attributes(value._asdict())  # type: ignore[attr-defined]
    cls: Any = type(value)
    if has_own_form(cls):
        return value.__getstate__()
    content = Attributes(attributes_of(value))
    for name in cached_properties(cls):  # leave out cached values, which a read may have filled in this program only
        content.pop(name, None)
    return content


# --- reading ----------------------------------------------------------------------------------------------------


def _read_datetime(content: list[Any]) -> datetime:
    text, zone, fold = content
    if isinstance(zone, str):
        zone = zoneinfo.ZoneInfo(zone)
    elif zone is not None:
        zone = timezone(timedelta(seconds=zone[0]), *zone[1:])
    return _real(datetime).fromisoformat(text).replace(tzinfo=zone, fold=fold)


_READERS: Final[dict[str, Callable[[Any], Any]]] = {
    "$bytes": base64.b64decode,
    "$datetime": _read_datetime,
    "$date": _real(date).fromisoformat,
    "$timedelta": lambda content: timedelta(*content),
    "$Decimal": Decimal,
    "$UUID": UUID,
    "$set": SortedSet,
    "$frozenset": SortedFrozenSet,
    "$tuple": tuple,
    "$deque": lambda content: deque(*content),
    "$dict": dict,
    "$escaped": dict,
    "$Counter": lambda content: Counter(dict(content)),
    "$OrderedDict": OrderedDict,
}


def _member(cls: type[Enum], content: str | int) -> Enum:
    if not _fits(cls, content):
        raise _misfit(f"{cls.__name__}.{content}, which is missing from this program's enum")
    return cls[content] if isinstance(content, str) else cls(content)


def _object(cls: Any, content: Any) -> Any:
    """Rebuild an object of `cls` from its stored `content`. `__init__` is skipped, because it ran when the object was
    first created. Fields that were added to the class since then get their defaults."""
    if has_own_form(cls):
        made = cls.__new__(cls)
        made.__setstate__(content)
        for name, field in getattr(cls, "__pydantic_fields__", {}).items():
            if name not in vars(made):
                if field.is_required():
                    raise _misfit(f"a {cls.__name__} without the required field {name}")
                vars(made)[name] = field.get_default(call_default_factory=True)
        return made
    defaults = _defaults_of(cls)
    if not isinstance(content, dict) or content.keys() != defaults.keys():
        if not _fits(cls, content, may_have_others=True):
            fields = ", ".join(content) if isinstance(content, dict) else "of another class"
            raise _misfit(f"a {cls.__name__} with the fields {fields}, and not {', '.join(defaults)}")
        new = {name: make() for name, make in defaults.items() if name not in content and make is not None}
        content = {**content, **new}
    if issubclass(cls, tuple):
        return tuple.__new__(cls, [content[name] for name in defaults])
    made = object.__new__(cls)
    set_attributes(made, content)
    return made


def _fits(cls: Any, content: Any, may_have_others: bool = False) -> bool:
    """Whether `content` can be read as a `cls`. With `may_have_others`, it may have attributes that are not fields,
    unless the class has no `__dict__` to keep them in."""
    if issubclass(cls, Enum):
        if issubclass(cls, Flag):
            return isinstance(content, int)
        return isinstance(content, str) and content in cls.__members__
    if has_own_form(cls) or not isinstance(content, dict):
        return has_own_form(cls)
    defaults = _defaults_of(cls)
    optional = {field.name for field in dataclasses.fields(cls) if not field.init} if not issubclass(cls, tuple) else ()
    if any(make is None and name not in content and name not in optional for name, make in defaults.items()):
        return False
    return content.keys() <= defaults.keys() or (may_have_others and cls.__dictoffset__ != 0)


@functools.lru_cache(256)
def _defaults_of(cls: Any) -> dict[str, Callable[[], Any] | None]:
    """For each field of a dataclass or a named tuple, the function that gives its default, if it has one."""

    def constant(value: Any) -> Callable[[], Any] | None:
        return None if value is dataclasses.MISSING else lambda: value

    if issubclass(cls, tuple):
        return {name: constant(cls._field_defaults.get(name, dataclasses.MISSING)) for name in cls._fields}
    return {
        field.name: constant(field.default) if field.default_factory is dataclasses.MISSING else field.default_factory
        for field in dataclasses.fields(cls)
    }


def _misfit(held: str) -> WrongVersion:
    return WrongVersion(
        f"The object holds {held}. If this program is out of date, update it. Otherwise, increment `version` and add "
        "a ddb.Migration with the old classes and a `convert` function."
    )


# --- the program's classes --------------------------------------------------------------------------------------


@functools.lru_cache(256)
def cached_properties(cls: type) -> list[str]:
    """The names of the `functools.cached_property` members of `cls`."""
    members = [item for base in cls.__mro__ for item in vars(base).items()]
    return [name for name, member in members if isinstance(member, functools.cached_property)]


def _can_be_named(cls: type) -> bool:
    if has_own_form(cls):  # both methods must be written in Python, because a C class may have hidden state
        return all(inspect.isfunction(getattr(cls, name)) for name in ("__getstate__", "__setstate__"))
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    return issubclass(cls, Enum) or is_named_tuple or (dataclasses.is_dataclass(cls) and cls.__new__ is object.__new__)


@functools.lru_cache(256)
def _is_mutable(cls: Any) -> bool:
    is_frozen = dataclasses.is_dataclass(cls) and cls.__dataclass_params__.frozen  # type: ignore[union-attr]
    is_frozen = is_frozen or getattr(cls, "model_config", {}).get("frozen")  # of pydantic
    return not (is_frozen or cls in _WRITERS or issubclass(cls, tuple | frozenset | Enum))


def _name_of(cls: type) -> str:
    return cls.__qualname__.rpartition("<locals>.")[2]


def _shown(cls: type) -> str:
    return "set" if cls is SortedSet else cls.__name__
