"""Converts the arguments of a command for an object that was created before ddb 6.0.

Those releases sent arguments as plain JSON, so a command got a list for a tuple, and a string for a StrEnum. The stored
state relies on that. For example, `if pair in self.pairs` never finds the tuple `(1, 2)` if it holds the list `[1, 2]`.
Only the caller converts, before it appends the call, so programs of all releases replay the same arguments.

Such an object still gets plain JSON if 5.1.0 could store its initial state, with one warning for each parameter. An
argument keeps its types in these cases:

- 5.1.0 would have refused it, as it did a set or a date.
- Its only special types are enums that the class's annotations name.
- The parameter's annotation names a tuple, a Counter or an OrderedDict, and the object was not created by 5.1.0.
"""

from __future__ import annotations

import json
import logging
from collections import Counter, OrderedDict
from enum import IntEnum
from typing import Any, Final

from ddb.client.replicated.declared_classes import Shape
from ddb.client.replicated.isolation import raise_if_from_signal
from ddb.client.replicated.typed_json import Types
from ddb.client.values import from_wire, to_wire
from ddb.errors import BadRequest

_log = logging.getLogger("ddb.client")
_dumps: Final = json.JSONEncoder(allow_nan=False).encode


class Origin(IntEnum):
    """The first release that created objects of this kind. The value is the number of random bytes in the name of the
    object's epoch, which is a mark that programs of every release preserve when they store a snapshot."""

    V5_1 = 6
    V5_2 = 7
    V6_0 = 8


class LegacyArguments:
    """Converts the arguments for the commands of the class called `class_name`."""

    def __init__(self, class_name: str, shape: Shape, types: Types) -> None:
        self._class_name = class_name
        self._shape = shape
        self._types = types
        self._warned: set[tuple[str, str]] = set()  # the (command, parameter) pairs that have had their warning

    def convert(self, command: str, parameter: str, value: Any, origin: Origin) -> Any:
        """Return the argument that `command` gets if the program passes `value` for `parameter`."""
        try:
            plain = from_wire(json.loads(_dumps(to_wire(value))))
            tags = self._types.tags_of(value)
        except (TypeError, ValueError, RecursionError, BadRequest) as error:
            raise_if_from_signal(error)
            return value  # 5.1.0 refused such a value, so no class can rely on its conversion
        named = self._shape.parameters[command].get(parameter, ())
        is_asked_for = origin > Origin.V5_1 and any(issubclass(cls, tuple | Counter | OrderedDict) for cls in named)
        if tags is not None and (is_asked_for or tags <= {"$enum"}):
            return value
        if (command, parameter) not in self._warned:
            self._warned.add((command, parameter))
            cure = "add them to the parameter's type annotation"
            if origin is Origin.V5_1:
                cure = "migrate this ddb 5.1.0 object with a `convert` function that produces those types"
            message = "In an object from before ddb 6.0, %s.%s gets %s as %.60r, not %.60r. To keep its types, %s."
            _log.warning(message, self._class_name, command, parameter, plain, value, cure)
        return plain
