"""Lets a test define its own host names. Python imports this file at startup if its directory is on PYTHONPATH.

DDB_TEST_NAMES is a JSON object that maps each name to its addresses. Any other `.example` name fails to resolve.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Any


def resolver(names: Mapping[str, Sequence[str]]) -> Callable[..., list[Any]]:
    """Return a `getaddrinfo` that resolves `.example` names from `names`, without querying a DNS server."""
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
