"""Listings: the pages of a `scan` or `history` request, joined into one reply.

Invariants:
- All pages show the revision of the first one. A node can serve that only for a limited number of further writes, so
  a listing reads its pages before the program gets to see them, and can start over if it was too slow.
- Without a `limit`, a listing holds little more than a view can.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final

from ddb import strict_json
from ddb.client import requests, results
from ddb.client.transport.timeouts import countdown
from ddb.errors import BadRequest, Compacted, TooLarge
from ddb.protocol.commands import HISTORY_LIMIT_MAX, SCAN_BYTES_MAX, SCAN_LIMIT_MAX

# The size of a view.
KEYS_MAX: Final = 100_000
BYTES_MAX: Final = 64 << 20  # of keys and values, as JSON
RESTARTS_MAX: Final = 3


def first_page(request: Mapping[str, Any], limit: int | None) -> dict[str, Any]:
    """Return a copy of `request` that asks for as much of `limit` as fits into a page."""
    if limit is not None and (type(limit) is not int or limit < 1):
        raise BadRequest(f"`limit` must be a whole number of 1 or more, not {limit!r:.60}.")
    most = SCAN_LIMIT_MAX if request["op"] == "scan" else HISTORY_LIMIT_MAX
    return {**request, "limit": most if limit is None else min(limit, most)}


class Listing:
    """Reads up to `limit` rows of `request`, and sends each page's request with the client's method `call`."""

    def __init__(
        self, call: Callable[..., Awaitable[dict[str, Any]]], request: dict[str, Any], limit: int | None = None
    ) -> None:
        self._call = call
        self._request = request
        self._limit = limit
        self._lists = ["changes"] if request["op"] == "history" else ["keys"] if "columns" in request else ["items"]
        if "columns" in request and "keys_only" not in request:
            self._lists.append("values")
        self._restarts = 0 if "rev" in request else RESTARTS_MAX
        self._rewind()

    async def whole(self, timeout_s: float, first: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return a reply with all rows, or raise TooLarge. `first` is the first page, if a pipeline has read it."""
        if first is not None:
            self._restarts = 0  # a new start would see the pipeline's later writes
            results.read(self._request, self._add, first)
        await self._read_ahead(timeout_s)
        if self._is_full:
            other = ", or iterate over the keys with `scan_all`" if self._request["op"] == "scan" else ""
            raise TooLarge(
                f"The result has more than {KEYS_MAX:,} entries or {BYTES_MAX >> 20} MiB. Pass a `limit`{other}."
            )
        return self._reply

    async def parts(self) -> AsyncIterator[results.Columns]:
        """Yield all rows of a scan with `columns`, about as many at a time as a view can hold."""
        while self._next is not None:
            await self._read_ahead(None)
            self._restarts = 0
            yield results.read(self._request, results.columns, self._reply)
            self._forget_rows()

    def _rewind(self) -> None:
        self._next: dict[str, Any] | None = first_page(self._request, self._limit)
        self._rev: int | None = None
        self._forget_rows()

    def _forget_rows(self) -> None:
        self._reply: dict[str, Any] = {}
        self._is_full = False
        self._measured_rows = 0
        self._measured_bytes = 0
        self._unmeasured_pages = 0

    async def _read_ahead(self, timeout_s: float | None) -> None:
        left_s = countdown(timeout_s)
        while self._next is not None and not self._is_full:
            try:
                results.read(self._next, self._add, await self._call(self._next, timeout_s=timeout_s))
            except (BadRequest, Compacted, TooLarge) as error:
                # A later page fails with BadRequest if stale reads have moved to a node with older data.
                if self._rev is not None and self._restarts:
                    self._restarts -= 1
                    self._rewind()
                elif isinstance(error, BadRequest):
                    requests.explain(error)
                    raise
                elif self._rev is None or "rev" in self._request or self._request["op"] == "history":
                    raise
                else:
                    raise Compacted(
                        f"This listing shows revision {self._rev}, which is no longer available because too much has "
                        "been written since. Use `scan_all`, which continues with the latest data.",
                        **error.fields,
                    ) from error
            timeout_s = left_s()

    def _add(self, page: dict[str, Any]) -> None:
        """Add the rows of `page` to the reply, and prepare the request for the next one."""
        if self._rev is None:
            self._rev = page["rev"]
        elif page["rev"] < self._rev:
            raise Compacted("The read has moved to a node with older data. Try again.")
        added = page[self._lists[0]]
        if self._reply:
            for name in self._lists:
                self._reply[name] += page[name]
            self._reply["more"] = page["more"]
            if "oldest" in page:
                self._reply["oldest"] = max(self._reply["oldest"], page["oldest"])
        else:
            self._reply = page
        count = len(self._reply[self._lists[0]])
        if self._limit is None and (page["more"] or self._reply is not page):
            self._is_full = count > KEYS_MAX or self._has_too_many_bytes(len(added))
        if not page["more"] or (self._limit is not None and count >= self._limit):
            self._next = None
        else:
            wanted = None if self._limit is None else self._limit - count
            self._next = first_page(self._after(added, self._rev), wanted)

    def _after(self, rows: list[Any], rev: int) -> dict[str, Any]:
        """The request that continues after `rows`, at the revision `rev`."""
        request = self._request
        if not rows:
            raise ValueError("an empty page says that there is more")
        last = rows[-1]
        if request["op"] == "scan":
            return requests.next_page(request, last if "columns" in request else last["key"]) | {"rev": rev}
        if request.get("reverse"):
            return request | {"to": last["rev"] - 1}
        return request | {"from": last["rev"] + 1, "to": min(request.get("to", rev), rev)}

    def _has_too_many_bytes(self, added: int) -> bool:
        """Whether the keys and values exceed BYTES_MAX, after a page with `added` rows.

        Measuring takes as long as reading. So a page counts as the most that it can hold, until that is too much.
        """
        self._unmeasured_pages += 1
        has_known_bound = added > 1 and self._request["op"] == "scan"
        if has_known_bound and self._measured_bytes + self._unmeasured_pages * SCAN_BYTES_MAX <= BYTES_MAX:
            return False
        columns = [self._reply[name][self._measured_rows :] for name in self._lists]
        rows = zip(*columns) if "columns" in self._request else ((one["key"], one.get("value")) for one in columns[0])
        self._measured_bytes += sum(len(strict_json.encode(row)) for row in rows)
        self._measured_rows += len(columns[0])
        self._unmeasured_pages = 0
        return self._measured_bytes > BYTES_MAX
