"""Works on several logs or objects at a time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

AT_ONCE: Final = 4
"""Each holds about three times the size of a chunk in memory."""


async def for_each(items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Raises the first error, after the other calls were cancelled."""
    left = iter(items)

    async def work_on() -> None:
        for item in left:
            await work(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(AT_ONCE):
                tasks.create_task(work_on())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors.exceptions[0].__cause__
