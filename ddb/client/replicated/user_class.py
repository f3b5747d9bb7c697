"""A program's own class as a state machine: its commands, and its state as JSON text. Nothing here does I/O.

Only methods marked with `command` run, whatever the log says.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import inspect
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from time import thread_time
from typing import Any, Final, NamedTuple, cast

from ddb.client.callbacks import check_function
from ddb.client.replicated.attributes import attributes_of, by_name, set_attributes
from ddb.client.replicated.declared_classes import Shape, calls_on_self, has_own_form
from ddb.client.replicated.isolation import InputSpy, raise_if_from_signal, without_signals
from ddb.client.replicated.legacy_arguments import LegacyArguments, Origin
from ddb.client.replicated.private_names import current_name, with_current_names
from ddb.client.replicated.sorted_sets import SetSorter
from ddb.client.replicated.typed_json import (
    DEFINED_AGAIN,
    Attributes,
    NotStorable,
    Types,
    cached_properties,
    is_typed,
)
from ddb.errors import BadRequest, TooLarge

TEXT_BYTES_MAX: Final = 8_000_000
"""A state or a call whose JSON is longer than this raises TooLarge. Escaping that text as a JSON string at most doubles
it, so it still fits into one write."""
_MARK: Final = "_is_ddb_command"
_CONTAINERS: Final = (dict, list, set, deque)
_on_command: ContextVar[Callable[[], None] | None] = ContextVar("on_command", default=None)  # set during a read


def command[F: Callable[..., Any]](method: F) -> F:
    """Mark a method of a replicated class as modifying its state. `Replicated.call` runs it on every copy.

    Commands must be deterministic and free of side effects: no clocks, random numbers or I/O.
    """
    is_lazy = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
    if not inspect.isfunction(method) or any(test(method) for test in is_lazy):
        raise BadRequest("A command must be a plain method, not a static method, coroutine or generator.")
    setattr(method, _MARK, True)
    if calls_on_self(getattr(inspect.unwrap(method), "__code__", method.__code__), method.__name__):
        return method  # a wrapper would halve the depth that its recursion can reach, and so change stored calls

    @functools.wraps(method)
    def announced(*args: Any, **kwargs: Any) -> Any:
        _announce_command()
        return method(*args, **kwargs)

    return cast(F, announced)


def _announce_command() -> None:
    if (listener := _on_command.get()) is not None:
        listener()


@dataclass(frozen=True, slots=True)
class Migration:
    """Describes how to upgrade a replicated object from an earlier `version`.

    `old` is that version's class, used to replay calls since the last snapshot. Omit it if its commands and attributes
    are unchanged in the current class. `convert` takes the old state and returns the new one. By default, existing
    attributes are kept and new ones get their initial values.
    """

    version: int
    old: type[Any] | None = None
    convert: Callable[[Any], Any] | None = None

    def __post_init__(self) -> None:
        if self.convert is not None:
            check_function("`convert`", self.convert, 1)


class Outcome(NamedTuple):
    """The result of a command, or the exception that it raised."""

    result: Any = None
    error: Exception | None = None


class ReplicatedClass[S]:
    """Wraps the program's class `cls`, to run its commands and encode its state. Raises BadRequest if `cls` can't be
    replicated, for example because it has no commands.

    During a migration it must read a state that an earlier version of the class has stored. `stored` then lists the
    attributes of that version.
    """

    def __init__(self, cls: type[S], stored: Collection[str] | None = None) -> None:
        if not isinstance(cls, type):
            raise BadRequest(f"Pass the class to replicate, not an object of type {type(cls).__name__}.")
        if issubclass(cls, _CONTAINERS):
            raise BadRequest(f"{cls.__name__} must keep its state in attributes instead of subclassing a container.")
        self.cls = cls
        self.name = cls.__name__
        members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
        self._commands = {name: member for name, member in members.items() if _is_command(member)}
        self._signatures = {name: inspect.signature(method) for name, method in self._commands.items()}
        if not self._commands:
            raise BadRequest(
                f"{self.name} has no commands. Decorate the methods that modify its state with @ddb.command."
            )
        initial = self.new()
        for name, member in members.items():
            if isinstance(member, _CONTAINERS) and getattr(initial, name) is member and not _is_constant(cls, name):
                raise BadRequest(
                    f"{self.name}.{name} belongs to the class rather than the instance, so it would not be "
                    "replicated. Set it in __init__, or use an uppercase name if it is a constant."
                )
        self._shape = Shape(cls, self._commands)
        self._cached = cached_properties(cast(Any, cls))
        self._types = Types(self._shape.classes, may_be_renamed=stored is not None)
        self.runs_on_5_1 = not is_typed(self.encode(initial))
        self._legacy = LegacyArguments(self.name, self._shape, self._types)
        self.attributes = sorted(attributes_of(initial))
        self._former = stored
        self._stored = self.attributes if stored is None else self.current_names(stored)
        self.commands = sorted(f"{name}({', '.join(one.parameters)})" for name, one in self._signatures.items())
        # The places in the code where a replay has confirmed that a command itself raises an exception (local_copy.py).
        self.own_errors: set[object] = set()
        self.trial_s = 0.0  # the processor time of the command in the latest trial run

    # --- states -------------------------------------------------------------------------------------------------

    def new(self) -> S:
        """The initial state."""
        try:
            return self.cls()
        except (TypeError, ValueError) as error:
            raise_if_from_signal(error)
            raise BadRequest(
                f"{self.name}() must work without arguments, so give each field a default: {error}."
            ) from error

    def initial_text(self) -> str:
        """The initial state as JSON."""
        return self.encode(self.new())

    def encode(self, state: S, may_be_list: bool = True) -> str:
        """Return `state` as JSON. Raises BadRequest or TooLarge if it can't be stored.

        For a frozen dataclass with slots, `__getstate__` returns a list of values without names. That form is stored
        only if `may_be_list` is true.
        """
        if type(state) is not self.cls:
            hint = f" If the class was redefined, {DEFINED_AGAIN}" if type(state).__name__ == self.name else ""
            raise BadRequest(f"The state must be of type {self.name}, not {type(state).__name__}.{hint}")
        if has_own_form(self.cls) or (may_be_list and hasattr(state, "__setstate__")):
            return self._text_of(state.__getstate__(), f"The state of {self.name}", f"{self.name}.__getstate__()")
        data = attributes_of(state) if hasattr(state, "__setstate__") else by_name(state.__getstate__())
        return self._text_of(Attributes(data), f"The state of {self.name}", self.name)

    def decode(self, text: str) -> S:
        """The inverse of `encode`. Attributes that the stored state lacks because they are new get their initial
        values."""
        state = self.new()
        initial = dict(attributes_of(state))
        data = self._types.loads(text)
        if self._former is not None:
            data = with_current_names(self.cls, data, self._former)
        if has_own_form(self.cls):
            cast(Any, state).__setstate__(data)  # it may replace all attributes, as pydantic's does
            lost = initial.keys() - attributes_of(state).keys() - {*self._stored}
            set_attributes(state, {name: value for name, value in initial.items() if name in lost})
        elif isinstance(data, list):
            names = [field.name for field in dataclasses.fields(cast(Any, state)) if field.name in self._stored]
            set_attributes(state, dict(zip(names, data, strict=False)))
        elif self.cls.__getstate__ is object.__getstate__:
            # Remove the initial values first. An attribute that a command has deleted must stay deleted.
            for name in initial.keys() & {*self._stored}:
                vars(state).pop(name) if name in getattr(state, "__dict__", ()) else object.__delattr__(state, name)
            set_attributes(state, data)
        else:  # a custom `__getstate__` may omit attributes, or use the names of properties
            for name, value in data.items():
                object.__setattr__(state, name, value)
        return state

    def current_names(self, stored: Collection[str]) -> list[str]:
        """This class's names for the attributes `stored`. The names of private ones differ if it was renamed."""
        return [name if name in self.attributes else current_name(self.cls, name, stored) for name in stored]

    def take_over(self, old: ReplicatedClass[Any], state: Any) -> S:
        """Convert a `state` of the class `old` into one of this class, by copying its attributes."""
        return ReplicatedClass(self.cls, old.attributes).decode(old.encode(state, may_be_list=False))

    def sort_sets(self, state: S, after_command: bool = False) -> None:
        """Replace the sets in `state` by sorted ones. With `after_command`, save time by searching only the attributes
        in which a command could have put a new set."""
        if after_command and not self._shape.may_have_sets:
            return
        attributes = attributes_of(state)
        if after_command:
            attributes = {name: value for name, value in attributes.items() if self._shape.may_hold_set(name)}
        with contextlib.suppress(RecursionError):  # such a state can't be stored, but a command may still mend it
            SetSorter(self._shape.is_own).sort_attributes(state, attributes)

    @contextlib.contextmanager
    def reading(self, state: S, on_command: Callable[[], None]) -> Iterator[None]:
        """Wrap a read of `state`, and afterwards empty the cached properties that the read has filled. They are stored
        as attributes, so this program's state would otherwise differ from that of other programs.

        If the read calls commands, `on_command` runs before the first one.
        """
        empty = [name for name in self._cached if name not in vars(state)]

        def empty_caches() -> None:
            for name in empty:
                vars(state).pop(name, None)

        def listen() -> None:
            _on_command.set(None)
            empty_caches()
            on_command()

        outer = _on_command.get()
        try:
            _on_command.set(listen)
            yield
        finally:
            _on_command.set(outer)
            empty_caches()

    # --- calls --------------------------------------------------------------------------------------------------

    def name_of(self, method: Callable[..., Any]) -> str:
        """The name of the command `method`, which may be that of a base class. Raises BadRequest if it is none."""
        for base in self.cls.__mro__:
            for name in self._commands:
                if name in vars(base) and vars(base)[name] is method:
                    return name
        shown = getattr(method, "__qualname__", None) or repr(method)
        for own in self._commands.values():
            if _is_command(method) and (method.__module__, shown) == (own.__module__, own.__qualname__):
                raise BadRequest(
                    f"{shown} belongs to a different class than this object. If the class was redefined, "
                    f"{DEFINED_AGAIN}"
                )
        known = ", ".join(f"{self.name}.{name}" for name in self._commands)
        raise BadRequest(
            f"{shown:.80} is not a command of the class. Pass one of {known}, or mark the method with @ddb.command."
        )

    def encode_call(
        self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], origin: Origin = Origin.V6_0
    ) -> str:
        """Return a call of the command `name` as JSON, for an object of that `origin`. Raises BadRequest if the
        arguments don't fit the command or can't be stored, and TooLarge above TEXT_BYTES_MAX."""
        converts = self.runs_on_5_1 and origin < Origin.V6_0
        subject = f"The call of {self.name}.{name}"
        try:
            bound = self._signatures[name].bind(None, *args, **kwargs)
        except TypeError as error:
            raise_if_from_signal(error)
            raise BadRequest(f"Invalid arguments for {self.name}.{name}: {error}.") from None
        with contextlib.suppress(BadRequest):  # on an error, the loop below finds the argument that is to blame
            text = self._text_of([name, [*args], {**kwargs}], subject, "", may_share=True)
            if not (converts and is_typed(text)):
                return text
        for parameter, value in bound.arguments.items():
            if bound.signature.parameters[parameter].kind is inspect.Parameter.VAR_POSITIONAL:
                value = [*value]
            if converts:
                value = bound.arguments[parameter] = self._legacy.convert(name, parameter, value, origin)
            self._text_of(value, subject, f"In the call to {self.name}.{name}, {parameter}", may_share=True)
        return self._text_of([name, [*bound.args[1:]], bound.kwargs], subject, "", may_share=True)

    def call_encoder(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Callable[[Origin], str]:
        """Return `encode_call` as a function of the object's origin, which only the cluster knows. It uses the
        arguments as they are now, because another task may change them while the caller waits for the cluster."""
        refusal = None
        try:
            text = self.encode_call(name, args, kwargs)
        except (BadRequest, TooLarge) as error:
            refusal = error
            text = self.encode_call(name, args, kwargs, Origin.V5_2)  # an old object may accept them as plain JSON

        def encode(origin: Origin) -> str:
            if origin is Origin.V6_0 and refusal is not None:
                raise refusal
            if origin is Origin.V6_0 or not (self.runs_on_5_1 and is_typed(text)):
                return text
            _, args, kwargs = self._types.loads(text)
            return self.encode_call(name, args, kwargs, origin)

        return encode

    def run(self, state: S, text: str) -> Outcome:
        """Apply the call `text` to `state`. The command's own exception is returned in the outcome. If this method
        itself raises, the command was cut short, and `state` must be discarded."""
        name, args, kwargs = self._types.loads(text)
        method = self._commands[name]
        try:
            return Outcome(method(state, *args, **kwargs))
        except MemoryError:
            raise  # this is not the command's result, because other programs have enough memory to finish it
        except Exception as error:
            raise_if_from_signal(error)
            return Outcome(error=error)

    def undisturbed[T](self, work: Callable[[], T]) -> T:
        """Run `work`, which runs commands. If the class has `except` clauses, shield the work from signals. A command
        could otherwise swallow a handler's exception, and take a path that it takes in no other program."""
        return without_signals(work) if self._shape.catches_exceptions else work()

    def try_out(self, state: S, name: str, text: str, times: int = 2) -> str | None:
        """Run the call `text` on `times` scratch copies of `state`, and return the resulting state as JSON.

        Raises BadRequest or TooLarge if the command is not deterministic, or if that state can't be stored. There is
        one exception, so that an oversized state can be repaired: a call that shrinks it is allowed even if the result
        is still too large. This method then returns None.
        """
        refused = f"{self.name}.{name} was not called because"
        advice = "Pass timestamps, random numbers and IDs as arguments instead."
        states = set()
        errors: list[Exception] = []
        for _ in range(times):
            trial = copy.deepcopy(state)
            self.sort_sets(trial)
            found, error = self.undisturbed(functools.partial(self._spy_on, trial, text))
            errors += [] if error is None else [error]
            if found:
                raise BadRequest(f"{refused} it is not deterministic: it {found}. {advice}")
            self.sort_sets(trial, after_command=True)
            try:
                states.add(self.encode(trial))
            except (BadRequest, TooLarge) as cause:
                if isinstance(cause, TooLarge) and cause.fields["bytes"] < self._bytes_if_too_large(state):
                    return None
                raise type(cause)(
                    f"{refused} the resulting state could not be stored. {cause} If the current state already has "
                    "this problem, fix the state returned by `read()` and pass it to `reset`."
                ) from None
        if errors and times == 1:  # only a second run can tell whether the error is the command's own
            times = 2
            trial = copy.deepcopy(state)
            self.sort_sets(trial)
            error = self.undisturbed(functools.partial(self.run, trial, text)).error
            errors += [] if error is None else [error]
        if 0 < len(errors) < times:  # only some runs have failed, so the error came from outside the command
            raise errors[0]
        if len(states) > 1:
            raise BadRequest(f"{refused} it is not deterministic: two trial runs left different states. {advice}")
        return states.pop()

    def _spy_on(self, state: S, text: str) -> tuple[str, Exception | None]:
        began_at = thread_time()
        with InputSpy() as spy:
            error = self.run(state, text).error
        self.trial_s = thread_time() - began_at
        return spy.found, error

    def _bytes_if_too_large(self, state: S) -> int:
        """The size of `state` as JSON if it exceeds TEXT_BYTES_MAX, or else 0."""
        try:
            self.encode(state)
        except (BadRequest, TooLarge) as error:
            return int(error.fields.get("bytes", 0))
        return 0

    def _text_of(self, value: Any, subject: str, root: str, may_share: bool = False) -> str:
        """Encode `value` as JSON. Raises BadRequest or TooLarge. The message names `subject`, or the path from `root`
        to the part that can't be stored, such as `Board.jobs['a']`."""
        try:
            text = self._types.dumps(value, may_share)
        except NotStorable as error:
            raise BadRequest(f"{root}{error.path} {error}") from None
        except RecursionError:
            raise BadRequest(f"{subject} contains itself, or is nested too deeply.") from None
        except ValueError as error:
            raise_if_from_signal(error)
            raise BadRequest(
                f"{subject} is not JSON serializable: {error}. To represent infinity, use None or a Decimal."
            ) from None
        if len(text) > TEXT_BYTES_MAX:
            message = f"{subject} takes up {len(text):,} bytes as JSON, which exceeds the limit of {TEXT_BYTES_MAX:,}."
            raise TooLarge(message, bytes=len(text))
        return text


def _is_command(member: object) -> bool:
    return inspect.isfunction(member) and hasattr(member, _MARK)


def _is_constant(cls: type, name: str) -> bool:
    """Whether the class attribute `name` is a constant and not state, judging by its name. pydantic's own class
    attributes begin with `model_`."""
    return name.isupper() or name.startswith("__") or (name.startswith("model_") and hasattr(cls, "model_dump"))
