"""A program's own class as a state machine: its commands, and its state as JSON text. Nothing here does I/O.

Invariants:
- Only methods marked with `command` run, whatever the log says.
- `encode` accepts a state only if `decode` gives back one that behaves the same. So a program that loads a snapshot
  agrees with one that has applied every call.
"""

from __future__ import annotations

import copy
import inspect
import json
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from ddb.client.results import from_wire, to_wire
from ddb.errors import BadRequest, TooLarge

S = TypeVar("S")
F = TypeVar("F", bound=Callable[..., Any])

TEXT_BYTES_MAX: Final = 8_000_000
"""Of a state or a call. As a JSON string it takes at most twice as much, so it fits into one write."""
_MARK: Final = "_is_ddb_command"
_SCALARS: Final = frozenset((str, int, float, bool, bytes, type(None)))
_CONTAINERS: Final = (dict, list, set, deque)


def command(method: F) -> F:
    """Mark a method of a replicated class as one that changes its state. `Replicated.call` runs it in every program.

    A command must be deterministic and have no other effects: no clock, no random numbers, no I/O.
    """
    is_lazy = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
    if not inspect.isfunction(method) or any(test(method) for test in is_lazy):
        raise BadRequest("A command must be a plain method: not static, not a coroutine and not a generator.")
    setattr(method, _MARK, True)
    return method


@dataclass(frozen=True, slots=True)
class Migration:
    """How an object of the earlier `version` becomes one of the current class.

    `old` is the class of that version, which applies the calls since its last snapshot. Leave it out if the current
    class has all those commands and attributes, unchanged. `convert` gets the old state and returns the new one.
    Without it, the attributes are kept, and new ones have their initial values.
    """

    version: int
    old: type[Any] | None = None
    convert: Callable[[Any], Any] | None = None


class Outcome(NamedTuple):
    """The result of a command, or the exception that it raised."""

    result: Any = None
    error: Exception | None = None


class ReplicatedClass(Generic[S]):
    """A class whose objects can be replicated. Raises BadRequest if `cls` is not one."""

    def __init__(self, cls: type[S]) -> None:
        if not isinstance(cls, type):
            raise BadRequest(f"Pass the class to replicate, not an object of type {type(cls).__name__}.")
        if issubclass(cls, _CONTAINERS):
            raise BadRequest(f"{cls.__name__} must keep its state in attributes, and not extend a container.")
        self.cls = cls
        self.name = cls.__name__
        members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
        self._commands = {name: member for name, member in members.items() if _is_command(member)}
        self._signatures = {name: inspect.signature(method) for name, method in self._commands.items()}
        if not self._commands:
            raise BadRequest(f"{self.name} has no commands. Mark the methods that change it with @ddb.command.")
        initial = self.new()
        for name, member in members.items():
            is_constant = name.isupper() or name.startswith("__")
            if isinstance(member, _CONTAINERS) and getattr(initial, name) is member and not is_constant:
                raise BadRequest(
                    f"{self.name}.{name} belongs to the class, so it would not be replicated. Set it in __init__, or "
                    "write its name in capitals if it is a constant."
                )
        self.encode(initial)
        self.attributes = sorted(_by_name(object.__getstate__(initial)))
        self.commands = sorted(f"{name}({', '.join(one.parameters)})" for name, one in self._signatures.items())

    # --- states -------------------------------------------------------------------------------------------------

    def new(self) -> S:
        """The initial state."""
        try:
            return self.cls()
        except TypeError as error:
            raise BadRequest(f"{self.name}() must work without arguments: {error}.") from error

    def initial_text(self) -> str:
        """The initial state as JSON."""
        return self.encode(self.new())

    def encode(self, state: S) -> str:
        """Return `state` as JSON. Raises BadRequest or TooLarge if it can't be stored."""
        if type(state) is not self.cls:
            raise BadRequest(f"The state must be of type {self.name}, not {type(state).__name__}.")
        data = _data_of(state)
        try:
            _check_plain(data, set())
        except _NotPlain as error:
            first, *rest = reversed(error.path or ["__getstate__()"])
            where = "".join([f"{self.name}.{first}", *(f"[{step!r:.60}]" for step in rest)])
            raise BadRequest(f"{where} {error}") from None
        except RecursionError:
            raise BadRequest(f"The state of {self.name} is nested too deeply.") from None
        return _text_of(data, f"The state of {self.name}")

    def decode(self, text: str) -> S:
        """The state that `encode` gave `text` for. Attributes that the text lacks have their initial values."""
        state = self.new()
        data = from_wire(json.loads(text))
        if hasattr(state, "__setstate__"):
            state.__setstate__(data)
        else:
            for name, value in data.items():
                object.__setattr__(state, name, value)  # a dataclass may be frozen
        return state

    # --- calls --------------------------------------------------------------------------------------------------

    def name_of(self, method: Callable[..., Any]) -> str:
        """The name of the command `method`, which may be that of a base class. Raises BadRequest if it is none."""
        for base in self.cls.__mro__:
            for name in self._commands:
                if name in vars(base) and vars(base)[name] is method:
                    return name
        known = ", ".join(f"{self.name}.{name}" for name in self._commands)
        raise BadRequest(
            f"{getattr(method, '__qualname__', None) or repr(method):.80} is not a command of the class. Pass one of "
            f"{known}, or mark the method with @ddb.command."
        )

    def encode_call(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return a call of the command `name` as JSON. Raises BadRequest or TooLarge."""
        try:
            self._signatures[name].bind(None, *args, **kwargs)
        except TypeError as error:
            raise BadRequest(f"The arguments don't fit {self.name}.{name}: {error}.") from None
        return _text_of([name, args, kwargs], f"The call of {self.name}.{name}")

    def run(self, state: S, text: str) -> Outcome:
        """Apply the call `text` to `state`."""
        name, args, kwargs = from_wire(json.loads(text))
        method = self._commands[name]
        try:
            return Outcome(method(state, *args, **kwargs))
        except MemoryError:
            raise  # other programs go on with the command, so this copy is of no use any more
        except Exception as error:
            return Outcome(error=error)

    def try_out(self, state: S, name: str, text: str) -> None:
        """Run the call `text` on two copies of `state`. Raises BadRequest or TooLarge if they differ afterwards, or if
        they can't be stored. A state that is too large may shrink step by step."""
        states = set()
        for _ in range(2):
            trial = copy.deepcopy(state)
            self.run(trial, text)
            try:
                states.add(self.encode(trial))
            except (BadRequest, TooLarge) as error:
                if isinstance(error, TooLarge) and error.fields["bytes"] < self._bytes_if_too_large(state):
                    return
                raise type(error)(
                    f"{self.name}.{name} was not called, because the state could not be stored after it. {error} If "
                    "the state is like that already, pass a mended copy of `read()` to `reset`."
                ) from None
        if len(states) > 1:
            raise BadRequest(
                f"{self.name}.{name} was not called, because it is not deterministic: two trial runs left different "
                "states. Pass it times, random numbers and ids as arguments."
            )

    def _bytes_if_too_large(self, state: S) -> int:
        """The size of `state` if that is why it can't be stored, or else 0."""
        try:
            self.encode(state)
        except (BadRequest, TooLarge) as error:
            return int(error.fields.get("bytes", 0))
        return 0


def _is_command(member: object) -> bool:
    return inspect.isfunction(member) and hasattr(member, _MARK)


def _data_of(state: object) -> Any:
    """The attributes of `state`. A class with `__getstate__` and `__setstate__` chooses its own form."""
    return state.__getstate__() if hasattr(state, "__setstate__") else _by_name(state.__getstate__())


def _by_name(attributes: Any) -> dict[str, Any]:
    """One dictionary for each form that `object.__getstate__` returns."""
    if isinstance(attributes, tuple):  # the class has slots
        return {**(attributes[0] or {}), **attributes[1]}
    return attributes or {}


def _text_of(value: Any, subject: str) -> str:
    try:
        text = json.dumps(to_wire(value), separators=(",", ":"), allow_nan=False)
    except (TypeError, ValueError) as error:
        raise BadRequest(f"{subject} is not JSON: {error}.") from None
    if len(text) > TEXT_BYTES_MAX:
        message = f"{subject} takes {len(text):,} bytes as JSON, and the limit is {TEXT_BYTES_MAX:,}."
        raise TooLarge(message, bytes=len(text))
    return text


class _NotPlain(Exception):
    """A value would come back from JSON as something else. `path` leads to it, the last step first."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.path: list[str | int] = []


def _check_plain(value: Any, seen: set[int]) -> None:
    """Raise _NotPlain unless JSON gives back `value` exactly. `seen` has the ids of the lists and dictionaries."""
    kind = type(value)
    if kind in _SCALARS:
        return
    if kind is not dict and kind is not list:
        raise _NotPlain(f"is of type {kind.__name__}. Use only dict, list, str, int, float, bool, bytes and None.")
    if id(value) in seen:
        raise _NotPlain(f"is a {kind.__name__} that the state holds twice. Store a copy of it, or its key.")
    seen.add(id(value))
    for step, inner in value.items() if kind is dict else enumerate(value):
        if kind is dict and type(step) is not str:
            raise _NotPlain(f"has the key {step!r:.60} of type {type(step).__name__}. Use only strings as keys.")
        try:
            _check_plain(inner, seen)
        except _NotPlain as error:
            error.path.append(step)
            raise
