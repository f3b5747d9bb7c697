"""The text form of an address, `HOST:PORT`."""

from __future__ import annotations

import re
from functools import lru_cache

from ddb.errors import BadRequest


@lru_cache(1024)
def parse_address(text: str) -> tuple[str, int]:
    """Host and port of `HOST:PORT`, `[IPV6]:PORT` or `http://HOST:PORT/`. Raises BadRequest for anything else."""
    if not isinstance(text, str):
        raise BadRequest(f"An address must be a string like HOST:PORT, not of type {type(text).__name__}.")
    rest = text.strip()
    if rest[:8].lower().startswith(("http://", "https://")):
        rest = rest.partition("://")[2].removesuffix("/")
    host, colon, port = rest.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        well_formed = ":" in host
    else:
        well_formed = ":" not in host
    well_formed = well_formed and bool(host and colon) and not re.search(r"[\s/\[\]@?#\x00-\x1f\x7f]", host)
    if not (well_formed and port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 65536):
        raise BadRequest(
            f"Invalid address {text!r}. Use HOST:PORT, [IPV6]:PORT or http://HOST:PORT, with a port below 65536."
        )
    return host, int(port)


def format_address(host: str, port: int) -> str:
    """Format `HOST:PORT`, with brackets around an IPv6 host. This is the inverse of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
