"""Runs a node with smaller sizes or shorter intervals than its flags allow, so that tests need less data and time.

The first argument is a JSON object, and the rest are the same as for `python -m ddb.node`. Each key in the object names
either a constant, such as `ddb.service.watchers.PROGRESS_S`, or a field of the settings, such as `segment_bytes_max` or
`policy.bytes`.
"""

from __future__ import annotations

import importlib
import json
import sys
from dataclasses import replace
from typing import Any

from ddb import node
from ddb.config import node_settings


def _replaced(settings: Any, name: str, value: object) -> Any:
    field, _, rest = name.partition(".")
    return replace(settings, **{field: _replaced(getattr(settings, field), rest, value) if rest else value})


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    settings = node_settings(arguments[1:])
    for name, value in json.loads(arguments[0]).items():
        if name.startswith("ddb."):
            module, _, constant = name.rpartition(".")
            assert hasattr(importlib.import_module(module), constant), name
            setattr(importlib.import_module(module), constant, value)
        else:
            settings = _replaced(settings, name, value)
    node.node_settings = lambda arguments: settings
    return node.main(arguments[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
