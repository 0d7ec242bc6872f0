"""Reads that need other nodes: their time limits, and running many of them at once.

A *lookup* answers one partition of a request, such as ListOffsets. It waits until a majority of the
replicas confirms the leader. A connection handles one request at a time, so a lookup without a
limit would hold up all requests behind it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from quorumlog._base.runtime.tasks import for_each
from quorumlog.errors import Unavailable

T = TypeVar("T")

READ_LIMIT_S: Final = 5.0
"""The limit for reading the table of a consumer group. It is longer than an election, and shorter
than the session of a member."""

_AT_ONCE: Final = 256
_CONFIRMATION_S: Final = 2.5
"""A leader without a majority usually steps down earlier. Clients wait ten times as long."""


async def run_lookups(lookups: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run them concurrently, so that the waits of slow partitions do not add up."""
    await for_each(lookups, lambda look_up: look_up(), at_once=min(len(lookups), _AT_ONCE))


async def confirmed(lookup: Awaitable[T]) -> T:
    """The result of a call that waits for a majority. Raises Unavailable if that takes too long,
    and every client then asks again."""
    async with reading_within(_CONFIRMATION_S):
        return await lookup


@asynccontextmanager
async def reading_within(limit_s: float = READ_LIMIT_S) -> AsyncIterator[None]:
    """Cancel the block after ``limit_s``, and raise Unavailable.

    A node that is cut off would wait until its client gives up, and so would the requests behind
    this one. After the error, the client looks for the leader or the coordinator again.
    """
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError as error:
        raise Unavailable(
            f"the read was not confirmed within {limit_s:g} s: check that this node reaches the "
            "others"
        ) from error
