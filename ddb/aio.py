"""The asyncio client::

    import asyncio
    from ddb import aio

    async def main():
        async with aio.connect("127.0.0.1:8050") as db:
            await db.put("city", "Oslo")
            print((await db.get("city")).value)

    asyncio.run(main())

It is written by hand in client/aio/. bin/blocking_client.py generates the blocking client from it.
"""

from ddb.client.aio.api import *  # noqa: F403
from ddb.client.runtime.aio import Opening as Opening
