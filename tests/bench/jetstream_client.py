"""JetStream's side of bench/queues.py. It needs nats-py, and libraries are allowed only among the tests."""

from __future__ import annotations

import asyncio

import nats

TIMEOUT_S = 60


def run(servers, work):
    async def main():
        async with await nats.connect([f"nats://{address}" for address in servers.split(",")]) as connection:
            await work(connection.jetstream(timeout=TIMEOUT_S))

    asyncio.run(main())


def fill(servers, name, count, value):
    """Make a work queue with three copies and `count` items."""

    async def work(stream):
        await stream.add_stream(name=name, subjects=[name], retention="workqueue", storage="file", num_replicas=3)
        await stream.pull_subscribe(name, "workers", stream=name)
        for first in range(0, count, 500):
            await asyncio.gather(*(stream.publish(name, value) for _ in range(min(500, count - first))))

    run(servers, work)


def take(servers, name, steps):
    """Take one item for each step, and wait until its completion is confirmed."""

    async def work(stream):
        queue = await stream.pull_subscribe_bind("workers", name)
        for _ in steps:
            (message,) = await queue.fetch(1, timeout=TIMEOUT_S)
            await message.ack_sync(timeout=TIMEOUT_S)

    run(servers, work)
