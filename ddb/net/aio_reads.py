"""An asyncio protocol whose reads allocate only as much memory as they receive.

For a plain `asyncio.Protocol`, each read allocates 256 KiB and then shrinks it. The C library maps and unmaps a block
of that size, which costs three system calls and some page faults, even for the shortest message.
"""

from __future__ import annotations

import asyncio
import threading
from typing import Final

READ_BYTES: Final = 1 << 18


class _Buffer(threading.local):
    """All connections of a thread share one buffer, because its event loop finishes each read before the next."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(READ_BYTES))


_buffer: Final = _Buffer()


class SharedBufferProtocol(asyncio.BufferedProtocol):
    """Use it like `asyncio.Protocol`."""

    def get_buffer(self, sizehint: int) -> memoryview:
        """The memory for the next read."""
        return _buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on a copy of what was read."""
        self.data_received(bytes(_buffer.view[:nbytes]))

    def data_received(self, data: bytes) -> None:
        """Handle `data`, which is not empty."""
        raise NotImplementedError
