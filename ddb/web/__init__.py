"""The dashboard: its files, and how a node serves them. Begin with index.html and main.js.

The page loads nothing from other servers. Its Content-Security-Policy lets it connect only to the members of the
cluster, so that it can switch to another member if this node dies. The policy of an open page can't change. So when the
members change, the page loads one of these files into a hidden iframe, which gets a new policy, and sends its requests
through that frame (connection.js).
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Callable, Collection, Iterable
from functools import cache
from hashlib import sha256
from importlib.resources import files
from typing import Final

from ddb.net.http import NotFound, Request, Response
from ddb.net.http_api import Routes

_ADDRESS = re.compile(r"[\w.-]+:\d+", re.ASCII)  # an address that is safe to put into a Content-Security-Policy

TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
}
REDIRECT: Final = (
    rb'{ const path = location.pathname.replace(/\/web\/\w+\.html$|\/?$/, "/");'
    rb" if (path !== location.pathname) location.replace(location.origin + path + location.search + location.hash); }"
)
"""A script that takes the browser from /ddb to /ddb/, where the page's relative URLs work. Only the browser knows the
path that a proxy has removed. The script is inline, because the URL of a file would be wrong too."""
POLICY: Final = (
    "default-src 'none'; script-src 'self' 'sha256-{redirect}'; style-src 'self'; img-src data:; "
    "connect-src 'self' {members}; frame-src {frames}; base-uri 'none'; form-action 'none'; frame-ancestors 'self'"
)


def routes(page: str, servers: Callable[[], Collection[str]] = tuple) -> Routes:
    """The routes that serve the file `page` at `/`, and the other files under `/web/`. `servers()` returns the
    HOST:PORT of each server to which the page may connect."""
    contents = _files()  # read now, because an upgrade may replace the files while the server runs
    redirect = b64encode(sha256(REDIRECT).digest()).decode()

    def show(request: Request) -> Response:
        name = request.path.removeprefix("/web/") if request.path != "/" else page
        body = contents.get(name)
        if body is None:
            raise NotFound(404, f"Not found: {request.path[:200]}.")
        if name.endswith(".html"):
            body = body.replace(b"</title>", b"</title><script>%b</script>" % REDIRECT, 1)
        members = " ".join(sorted(filter(_ADDRESS.fullmatch, servers())))
        host = request.headers.get("host", "")
        frames = "'none'" if host.startswith("[") else f"{host}/web/"  # a policy can't name an IPv6 address
        policy = POLICY.format(redirect=redirect, members=members, frames=frames)
        headers = (("Content-Security-Policy", policy), ("Referrer-Policy", "no-referrer"))
        return Response(200, body, TYPES[name.rpartition(".")[2]], headers)

    return {"/": {"GET": show}, "/web/": {"GET": show}}


def origins(addresses: Iterable[str]) -> frozenset[str]:
    """Each HOST:PORT under which a browser may know the servers at `addresses`. 127.0.0.1 also counts as localhost."""
    found = {address.lower() for address in addresses}
    return frozenset(found | {address.replace("127.0.0.1:", "localhost:") for address in found})


@cache
def _files() -> dict[str, bytes]:
    """The contents of the page's files, by name. This also works if ddb runs from a zip archive."""
    return {file.name: file.read_bytes() for file in files(__name__).iterdir() if file.name.rpartition(".")[2] in TYPES}
