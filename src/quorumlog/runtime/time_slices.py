"""Divides long work in the event loop, so that heartbeats and requests are not delayed."""

import asyncio
from time import perf_counter
from typing import Final

SLICE_S: Final = 0.002


class TimeSlices:
    """One for each piece of work."""

    def __init__(self) -> None:
        self._ends_s = perf_counter() + SLICE_S

    async def pause_if_due(self) -> None:
        """Let other tasks run if the present slice has ended. They may change any state."""
        if perf_counter() >= self._ends_s:
            await asyncio.sleep(0)
            self._ends_s = perf_counter() + SLICE_S


class SharedTimeSlices:
    """One for any number of tasks. They take turns, so that together they delay other tasks by one
    slice, and not by one each."""

    def __init__(self) -> None:
        self._ends_s = 0.0
        self._turn = asyncio.Lock()

    async def pause_if_due(self) -> None:
        """Let other tasks run if the present slice has ended. They may change any state."""
        if perf_counter() >= self._ends_s:
            async with self._turn:
                await asyncio.sleep(0)
                self._ends_s = perf_counter() + SLICE_S
