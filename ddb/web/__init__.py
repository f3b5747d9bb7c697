"""The live page: its files, and how a node serves them. Begin with index.html and main.js.

The page loads nothing from elsewhere, and may speak only to the members of the cluster, so that it can go on at another
one if this node dies. A policy can't change while its page is open. So when the members change, the page loads one of
these files into a frame, whose policy names the new ones, and speaks through it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from functools import cache
from importlib.resources import files
from typing import Final

from ddb.net.http import NotFound, Request, Response
from ddb.net.http_api import Routes

_ADDRESS = re.compile(r"[\w.-]+:\d+", re.ASCII)  # as a policy may name it

TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
}
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self' {members}; "
    "frame-src {host}/web/; base-uri 'none'; form-action 'none'; frame-ancestors 'self'"
)


def routes(page: str, servers: Callable[[], Collection[str]] = tuple) -> Routes:
    """Serve `page` at `/`. It may speak to `servers`, each HOST:PORT."""

    def show(request: Request) -> Response:
        name = request.path.removeprefix("/web/") if request.path != "/" else page
        body = _files().get(name)
        if body is None:
            raise NotFound(404, f"Nothing is at {request.path[:200]}.")
        members = " ".join(sorted(filter(_ADDRESS.fullmatch, servers())))
        policy = POLICY.format(members=members, host=request.headers.get("host", ""))
        headers = (
            ("Content-Security-Policy", policy),
            ("Referrer-Policy", "no-referrer"),
            ("Cache-Control", "no-cache"),
        )
        return Response(200, body, TYPES[name.rpartition(".")[2]], headers)

    return {"/": {"GET": show}, "/web/": {"GET": show}}


def origins(addresses: Iterable[str]) -> frozenset[str]:
    """The HOST:PORT that a browser may call the servers at `addresses`."""
    found = {address.lower() for address in addresses}
    return frozenset(found | {address.replace("127.0.0.1:", "localhost:") for address in found})


@cache
def _files() -> dict[str, bytes]:
    """All files by name, also from a zip archive."""
    return {file.name: file.read_bytes() for file in files(__name__).iterdir() if file.name.rpartition(".")[2] in TYPES}
