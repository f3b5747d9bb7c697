"""Requests that take more than one call: results that come in pages, and data that only some nodes have."""

from __future__ import annotations

import argparse
import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any, Final

from ddb.client.bare import Sender
from ddb.client.requests import next_page
from ddb.errors import Compacted, DdbError, Forbidden
lazy from ddb.client.generated.client import connect
lazy from ddb.tools.admin import cluster_status

Request = dict[str, Any]
Reply = dict[str, Any]

_LIST_FIELDS: Final = {"scan": "items", "history": "changes", "lease_list": "leases"}
"""For each operation that answers in pages, the field of its reply that holds the results."""


def pages(send: Callable[[Request], Reply], request: Request, limit: float = math.inf) -> Iterator[Reply]:
    """Yield the pages of a `scan`, `history` or `lease_list` request. There is always at least one.

    `send` makes one call. The request's own "limit" is the size of a page. The argument `limit` ends the paging after
    that many results in all, and can be used only if the request has a page size.
    """
    while True:
        page = send({**request, "limit": min(request["limit"], limit)} if "limit" in request else request)
        yield page
        results = page[_LIST_FIELDS[request["op"]]]
        limit -= len(results)
        if not page.get("more") or not results or limit <= 0:
            return
        request = _request_after(request, results[-1])


def _request_after(request: Request, last: dict[str, Any]) -> Request:
    """The request for the page that follows the result `last`."""
    if request["op"] == "scan":
        return next_page(request, last["key"])
    if request["op"] == "lease_list":
        return {**request, "from": last["lease"] + 1}
    return {**request, "to": last["rev"] - 1} if request.get("reverse") else {**request, "from": last["rev"] + 1}


def wait_for_leader(client: Sender, timeout_s: float | None = None) -> None:
    """Wait until the cluster serves a read, for as long as the client waits for any request. Raises a DdbError."""
    with contextlib.suppress(Forbidden):  # that is an answer, too
        client.call({"op": "count", "prefix": "ddb/none/"}, timeout_s=timeout_s)


def from_each_member[T](client: Any, args: argparse.Namespace, ask: Callable[[Sender], T]) -> Iterator[T]:
    """Yield `ask(client)`. If the caller wants more, ask each running member in turn, and skip those that fail."""
    yield ask(client)
    views = cluster_status.ask_all_of(client, discover=args.discover)
    for address in [view.address for view in views if view.status and view.status.get("members")]:
        with contextlib.suppress(DdbError), connect(address, timeout_s=args.timeout, discover=False) as member:
            yield ask(member)


def first_answer(client: Sender, request: Request, timeout_s: float | None) -> tuple[str, Reply]:
    """Send `request` to one node after the other, and return the address and the reply of the first that succeeds.

    If all fail, it raises the first node's error. But a Compacted from any node takes precedence, because it tells the
    caller that the data is gone, and not just out of reach.
    """
    failures: list[DdbError] = []
    for address in client.servers:
        try:
            return address, client.call(request, at=address, timeout_s=timeout_s)
        except DdbError as error:
            failures.append(error)
    raise next((error for error in failures if isinstance(error, Compacted)), failures[0])
