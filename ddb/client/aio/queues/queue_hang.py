"""Work that has outlasted its time limit, and can't be stopped. Its worker takes no other item until it ends.

A first hang may be bad luck, so the item is handed out again. If the item is to blame, it would hang all workers in
turn. So the next attempt that hangs keeps its claim, but can no longer write with it.

Each hanging attempt keeps a key below `hung/`, which later attempts and `ddb doctor` read.
"""

from __future__ import annotations

import contextlib
from typing import Final

from ddb.client import requests
from ddb.client.aio.queues.insisting import Insisting, Patience
from ddb.client.aio.queues.queue_claim import Claim
from ddb.client.aio.queues.queue_line import QueueLine
from ddb.client.job_endings import OutOfTime
from ddb.client.recipe_keys import whoami
from ddb.client.retrying import may_pass
from ddb.client.runtime.aio import Background
from ddb.errors import DdbError
from ddb.protocol.queue_keys import HUNG, INFO, info_from

TTL_S: Final = 10.0


class Hang:
    """The hanging work under `claim`."""

    def __init__(self, queue: QueueLine, claim: Claim) -> None:
        self._db = queue.client
        self._claim = claim
        self._info_key = queue.prefix + INFO + claim.place
        self._folder = f"{queue.prefix}{HUNG}{claim.place}/"

    async def keeps_claim(self) -> bool:
        """Whether the item has run out of time before, and would now go to yet another worker."""
        if self._claim.attempt == 1:
            return False
        try:
            info = info_from(await self._db.get(self._info_key, {}))
            # An attempt in between may have failed in another way, or its worker was killed.
            is_repeated = info.error.startswith(OutOfTime.PREFIX) or await self._db.count(self._folder) > 0
        except DdbError as error:
            return may_pass(error)
        return is_repeated and not info.is_used_up

    async def fence(self, patience: Patience) -> None:
        """Make the task's guard fail, although the claim stays. The guard compares the claim's value."""
        key, lease = self._claim.key, self._claim.lease
        steps = [requests.put(key, 0, lease=lease), {"op": "get", "key": self._info_key}]
        (done,) = await Insisting(self._db, patience).send(requests.txn({"key": key, "value": lease.id}, steps, ()))
        if isinstance(done, DdbError) or not done["succeeded"]:
            return
        # The cluster stores the error and starts a backoff only if the item's `Info` names the claim's revision.
        _, info = done["results"]
        if info_from(info.get("value")).token == self._claim.token:
            update = requests.put(self._info_key, info["value"] | {"token": done["rev"]})
            await Insisting(self._db, patience).send(requests.txn({"key": key, "rev": done["rev"]}, update, ()))

    async def advertise(self, error: str, background: Background) -> None:
        """Keep this attempt's key in the cluster, until `background` is ended."""
        token = self._claim.token
        value = {"worker": whoami(), "error": error, "token": token}
        while True:
            with contextlib.suppress(DdbError):  # such as an outage or a full disk
                async with self._db.lease(TTL_S, on_lost=lambda: None) as lease:
                    await self._db.put(f"{self._folder}{token}", value, lease=lease)
                    while not lease.lost:
                        await background.sleep(lease.remaining_s)
            await background.sleep(TTL_S)
