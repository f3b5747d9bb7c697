"""The pages of `ddb scan`.

Invariants:
- All pages show the revision of the first one. If that is no longer available, the listing fails.
- A node serves a past revision only for a limited number of further writes. So a thread reads the pages into a
  temporary file, and a slow reader of the output, such as `less` or a shell loop, doesn't hold it up.
- Only a few pages are in memory.
"""

from __future__ import annotations

import contextlib
import marshal
import math
import os
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final
lazy import queue
lazy import tempfile
lazy import threading

from ddb.client.bare import Sender
from ddb.errors import BadRequest, Compacted, TooLarge
from ddb.tools.cli import calls
from ddb.tools.cli.calls import Reply, Request

PAGE_ITEMS: Final = 10_000  # the most that a node sends
AHEAD_BYTES_MAX: Final = 1 << 30  # the size of the temporary file


def pages(client: Sender, request: Request, limit: int | None) -> Iterator[Reply]:
    """Yield the pages of the scan `request`, with up to `limit` keys in all. There is always at least one."""
    pinned: Request = {}

    def send(one: Request) -> Reply:
        try:
            return client.call(one | pinned)
        except (BadRequest, Compacted, TooLarge) as error:  # BadRequest: a stale read has moved to older data
            if not pinned:
                raise
            raise Compacted(
                f"The list is incomplete, because revision {pinned['rev']} can no longer be read. Too much was written "
                "meanwhile, or another node has answered. Try again, list fewer keys, or use `ddb export -`."
            ) from error

    found = calls.pages(send, {**request, "limit": PAGE_ITEMS}, limit or math.inf)
    first = next(found)
    pinned["rev"] = first["rev"]
    has_more = first["more"] and len(first["items"]) != limit
    with _read_ahead(found) if has_more else contextlib.nullcontext(()) as rest:
        yield first
        yield from rest


@contextlib.contextmanager
def _read_ahead(source: Iterator[Reply]) -> Iterator[Iterable[Reply]]:
    """Copy the pages of `source` to a file during the `with` block, which gets an iterator over them. If the file is
    full or can't be created, that iterator reads the remaining pages itself."""
    ready: queue.SimpleQueue[int | Iterable[Reply] | Exception] = queue.SimpleQueue()  # sizes, and then the rest
    lock = threading.Lock()

    def save(page: Reply) -> bool:
        data = marshal.dumps(page)
        with lock, contextlib.suppress(OSError):
            if file.seek(0, os.SEEK_END) < AHEAD_BYTES_MAX and file.write(data) == len(data):
                ready.put(len(data))
                return True
        return False

    def fill() -> None:
        try:
            ready.put(next((chain([page], source) for page in source if not save(page)), ()))
        except Exception as error:  # closing the file ends the thread in this way, too
            ready.put(error)

    def drain() -> Iterator[Reply]:
        offset = 0
        while isinstance(step := ready.get(), int):
            with lock:
                file.seek(offset)
                data = file.read(step)
            offset += step
            yield marshal.loads(data)
        if isinstance(step, Exception):
            raise step
        yield from step

    try:
        file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 (it is closed under the lock)
    except OSError:
        yield source
        return
    try:
        threading.Thread(target=fill, daemon=True).start()
        yield drain()
    finally:
        with lock:
            file.close()
