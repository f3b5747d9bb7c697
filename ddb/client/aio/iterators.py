"""The iterator that `keys`, `items` and their like return. A plain generator would be true even if it is empty."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any, cast

from ddb.client.results import is_no_value


@is_no_value("Loop over it, or collect it in a list. To test whether there are keys, use `db.count(prefix)`.")
class RangeIterator[T]:
    """Stands in for `generator`. A loop uses the generator itself, so it loses no speed."""

    def __init__(self, generator: AsyncGenerator[T]) -> None:
        self.generator = generator

    def __aiter__(self) -> AsyncIterator[T]:
        return self.generator

    async def __anext__(self) -> T:
        return await anext(self.generator)

    async def aclose(self) -> None:
        """Stop early."""
        await self.generator.aclose()


def iterates_range[F: Callable[..., Any]](method: F) -> F:
    """Make the generator function `method` return a `RangeIterator`."""

    @functools.wraps(method)
    def start(*arguments: Any, **keywords: Any) -> RangeIterator[Any]:
        return RangeIterator(method(*arguments, **keywords))

    return cast(F, start)
