"""Pipelines, which collect calls and send them together. Each call succeeds or fails on its own."""

from __future__ import annotations

import marshal
from collections.abc import Callable
from typing import Any, Final

from ddb.client import deferred, guards, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.listings import Listing, first_page
from ddb.client.aio.sessions.numbering import is_write
from ddb.client.keywords import explains_attributes, explains_keywords
from ddb.client.requests import Conditions, HasId
from ddb.client.results import DeleteResult, IncrResult, Item, PutResult, ScanResult, TxnResult
from ddb.client.retrying import is_transient
from ddb.client.runtime.blocks import Holds, holds_of
from ddb.client.transport.steps import Outcome
from ddb.errors import BadRequest, DdbError, OutcomeUnknown
from ddb.protocol.phrases import TRY_AGAIN
from ddb.util.clock import now

_ADVISED_CALLS: Final = 1000  # the length of a pipeline that the manual recommends


@results.is_no_value("Use its `result` after the pipeline has been sent, or write `later is not None`.")
class Later[T]:
    """A placeholder for the result of a pipelined call, filled in when the pipeline is sent."""

    def __init__(self, request: dict[str, Any], read: Callable[[dict[str, Any]], T]) -> None:
        self.request = request
        self._read = read
        self._outcome: Outcome | None = None
        self._listing: Listing | None = None  # reads the further pages of a scan

    @property
    def result(self) -> T:
        """The call's result. Raises the call's error, or `BadRequest` if the pipeline has not been sent yet."""
        if self._outcome is None:
            raise BadRequest("This pipeline has not been sent yet. Read its results after the block exits.")
        if isinstance(self._outcome, DdbError):
            raise self._outcome
        return results.read(self.request, self._read, self._outcome)

    @property
    def error(self) -> DdbError | None:
        """The call's error, or None if it succeeded or has not been sent yet."""
        return self._outcome if isinstance(self._outcome, DdbError) else None


@explains_keywords
@explains_attributes
class Pipeline:
    """Buffers calls and sends them when its `async with` block exits. Returned by `Client.pipeline`.

    Nothing is sent if the block raises. Each call validates its arguments immediately and returns a `Later`.
    """

    def __init__(self, db: Core, timeout_s: float | None) -> None:
        self._db = db
        self._timeout_s = timeout_s
        self.calls: list[Later[Any]] = []  #: The buffered calls that have not been sent yet.
        self._holds: Holds = {}  # under which their writes were buffered

    def put(
        self,
        key: str,
        value: Any,
        *,
        if_: Conditions | None = None,
        lease: int | HasId | None = None,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
    ) -> Later[PutResult]:
        """Buffer a `Client.put` call."""
        return self._add(requests.put(key, value, if_, lease, ttl_s, keep_ttl), results.put_result)

    def get(self, key: str) -> Later[Item | None]:
        """Buffer a `Client.get` call."""
        return self._add(requests.get(key), results.found_item)

    def delete(self, key: str, *, if_: Conditions | None = None) -> Later[DeleteResult]:
        """Buffer a `Client.delete` call."""
        return self._add(requests.delete(key, if_), results.delete_result)

    def incr(self, key: str, by: int = 1, *, ttl_s: float | None = None) -> Later[IncrResult]:
        """Buffer a `Client.incr` call."""
        return self._add(requests.incr(key, by, ttl_s), results.incr_result)

    def scan(self, prefix: str | None = None, *, limit: int | None = None) -> Later[ScanResult]:
        """Buffer a `Client.scan` call."""
        # `Later.result` reads the reply each time, and its results must not share their values.
        request = first_page(requests.ranged("scan", prefix), limit)
        call = self._add(request, lambda reply: results.scan_result(marshal.loads(marshal.dumps(reply))))
        call._listing = Listing(self._db.call, request, limit)
        return call

    def count(self, prefix: str | None = None) -> Later[int]:
        """Buffer a `Client.count` call."""
        return self._add(requests.ranged("count", prefix), lambda reply: int(reply["count"]))

    def txn(
        self,
        if_: Conditions = (),
        then: requests.Operations = (),
        else_: requests.Operations = (),
    ) -> Later[TxnResult]:
        """Buffer a `Client.txn` call."""
        return self._add(requests.txn(if_, then, else_), results.txn_result)

    def _add[T](self, request: dict[str, Any], read: Callable[[dict[str, Any]], T]) -> Later[T]:
        deferred.check(request)
        if (holds := holds_of(self._db)) and is_write(request):
            self._holds |= holds
        call = Later(request, read)
        self.calls.append(call)
        return call

    async def send(self) -> None:
        """Send the buffered calls now. Raises the first error, if any; each call still has its own result or error.

        >>> pipe = db.pipeline()
        >>> visits = pipe.incr("visits")
        >>> await pipe.send()
        >>> visits.result.value
        1
        """
        calls, holds = self.calls, self._holds
        self.calls, self._holds = [], {}
        if not calls:
            return
        # An interrupt may come at any moment from here on. No call may then claim that it was not sent.
        unknown = OutcomeUnknown(
            "The pipeline was sent, but this call received no reply. It may or may not have been applied."
        )
        for call in calls:
            call._outcome = unknown
        began_at = now()
        try:
            guards.require_open(holds, holds_of(self._db))
            outcomes = await self._db._call_many([call.request for call in calls], self._timeout_s)
        except DdbError as error:  # nothing was sent
            outcomes = [error] * len(calls)
        scans = []
        for call, outcome in zip(calls, outcomes, strict=True):
            if call._listing is None or isinstance(outcome, DdbError):
                call._outcome = outcome
            else:
                scans.append((call, call._listing, outcome))
        for call, listing, page in scans:
            timeout_s = self._db.timeout_s if self._timeout_s is None else self._timeout_s
            try:
                call._outcome = await listing.whole(max(began_at + timeout_s - now(), 0.0), page)
            except DdbError as error:
                call._outcome = error
        for call in calls:
            if (failure := call.error) is not None:
                if len(calls) > 1 and is_transient(failure):
                    raise self._explained(failure, calls, now() - began_at)
                raise failure

    def _explained(self, error: DdbError, calls: list[Later[Any]], took_s: float) -> DdbError:
        """Return `error` with a message that says how far the pipeline got, and what to do if it ran out of time."""
        maybe_applied = (call for call in calls if call.error is None or not call.error.definite)
        if error.definite and any(is_write(call.request) for call in maybe_applied):
            # The failed call is safe to retry, but the whole pipeline is not.
            error = type(error)(error.message, **error.fields)
            error.definite = False
        timeout_s = self._db.timeout_s if self._timeout_s is None else self._timeout_s
        succeeded = sum(call.error is None for call in calls)
        progress = f"Calls known to have succeeded: {succeeded:,} of {len(calls):,}."
        # Retries stop well before the deadline. A short pipeline that got nowhere has met an outage instead.
        if took_s > timeout_s / 2 and (succeeded or len(calls) > _ADVISED_CALLS):
            cause = error.message.partition(TRY_AGAIN)[0].rstrip(".")  # the same pipeline would fail again
            error.message = (
                f"The pipeline timed out. {progress} `timeout_s` ({timeout_s:g} s) covers the whole pipeline; "
                f"increase it or send at most {_ADVISED_CALLS:,} calls at a time. First error: {cause}."
            )
        else:
            error.message += f" The pipeline is incomplete. {progress}"
        error.args = (error.message,)
        return error

    async def __aenter__(self) -> Pipeline:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.send()
