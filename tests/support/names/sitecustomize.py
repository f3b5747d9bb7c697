"""Host names of a test's own: with this directory on PYTHONPATH, Python imports this file before anything else.

DDB_TEST_NAMES is a JSON object with the addresses of each name. No other name that ends in `.example` exists.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Any


def resolver(names: Mapping[str, Sequence[str]]) -> Callable[..., list[Any]]:
    """A `getaddrinfo` that knows these `names`, and asks no server for others of their kind."""
    real = socket.getaddrinfo

    def getaddrinfo(host: Any, *more: Any, **options: Any) -> list[Any]:
        name = host.decode() if isinstance(host, bytes) else host or ""
        if not name.endswith(".example"):
            return real(host, *more, **options)
        if name not in names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [found for address in names[name] for found in real(address, *more, **options)]

    return getaddrinfo


if "DDB_TEST_NAMES" in os.environ:
    socket.getaddrinfo = resolver(json.loads(os.environ["DDB_TEST_NAMES"]))
