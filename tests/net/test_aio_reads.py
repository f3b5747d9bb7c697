"""Connections that share a buffer still get their own bytes."""

import asyncio
import random
import socket
from concurrent.futures import ThreadPoolExecutor

from ddb.net.aio_reads import READ_BYTES, SharedBufferProtocol


class Keeping(SharedBufferProtocol):
    def __init__(self):
        self.pieces = []
        self.ended = asyncio.Event()

    def data_received(self, data):
        self.pieces.append(data)

    def connection_lost(self, error):
        self.ended.set()


async def passed_through(data):
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    _, protocol = await loop.create_connection(Keeping, sock=ours)
    with theirs:
        theirs.setblocking(False)
        await loop.sock_sendall(theirs, data)
    await protocol.ended.wait()
    return b"".join(protocol.pieces)


def test_connections_of_several_threads_read_at_the_same_time():
    async def arrives_whole(seed):
        rng = random.Random(seed)
        sent = [rng.randbytes(size) for size in (1, 100, READ_BYTES, READ_BYTES + 1, 20 * READ_BYTES)]
        return await asyncio.gather(*map(passed_through, sent)) == sent

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda seed: asyncio.run(arrives_whole(seed)), range(4)))
