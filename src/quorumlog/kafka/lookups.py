"""Lookups of offsets that a leader has to confirm, for the requests that name many partitions."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from quorumlog.errors import Unavailable
from quorumlog.runtime.tasks import for_each

T = TypeVar("T")

_AT_ONCE: Final = 256
_CONFIRMATION_S: Final = 2.5
"""A leader without a majority usually steps down earlier. Clients wait ten times as long."""


async def run_lookups(lookups: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run them concurrently, so that the waits of slow partitions do not add up."""
    await for_each(lookups, lambda look_up: look_up(), at_once=min(len(lookups), _AT_ONCE))


async def confirmed(lookup: Awaitable[T]) -> T:
    """The result of a call that waits for a majority. Raises Unavailable if that takes too long,
    and every client then asks again."""
    try:
        async with asyncio.timeout(_CONFIRMATION_S):
            return await lookup
    except TimeoutError:
        raise Unavailable(
            f"the leader of the partition could not confirm its offsets in {_CONFIRMATION_S:g} s"
        ) from None
