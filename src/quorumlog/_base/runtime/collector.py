"""Keeps the pauses of the garbage collector short and rare, in a process that only runs a node.

A collection stops all threads, for a time that grows with the objects that it visits. A node has
about 130 objects for each partition, and two or more for each batch in memory. Under a steady load,
new batches replace old ones all the time, and both rules of Python work badly with that:

- It collects the young objects when their number has *grown* by a threshold. That may take long,
  and then all batches are young. So a timer starts these collections too.
- It starts a full collection when a quarter as many objects have become old as there were old ones,
  even if as many were freed. So these are put off (:class:`FullCollectionLimit`).
"""

import asyncio
import gc
import sys
import time
from collections.abc import Callable, Mapping
from typing import Final

_ALLOCATIONS_PER_COLLECTION: Final = 10_000
"""The objects of the requests in flight are mostly freed before a collection sees them."""
_YOUNG_INTERVAL_S: Final = 0.25
_YOUNG_PER_MIDDLE: Final = 0
"""Every second collection includes the middle generation. With Python's 10, that one would visit
over 100,000 objects."""
_OLDEST: Final = 2
"""The generation of a full collection."""
_ALLOWED: Final = 1
_FORBIDDEN: Final = 2**30
"""Thresholds of the oldest generation. With the first, Python's own rule decides."""

_REST_FACTOR: Final = 1000
"""After a full collection, none starts for this many times its duration."""
_GROWTH_FACTOR: Final = 1.25
"""Nor does one start before the number of allocated blocks has grown by this factor."""
_MAX_REST_FACTOR: Final = 20_000
"""After this many times its duration, one may start without growth, because a few cycles may hold
large buffers. That is five minutes on a small node."""
_MAX_COUNTED_S: Final = 0.25
"""A collection counts as at most this long. The process may have been stopped during it."""


def tune_garbage_collector(loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Call this once, after the imports and before a replica is opened. The objects that exist now
    are never visited again, so their cycles would never be freed.

    Args:
        loop: runs the timer. None: there is no timer, so an idle process can sleep.
    """
    gc.freeze()
    _set_thresholds(_ALLOWED)
    gc.callbacks.append(FullCollectionLimit(time.monotonic, sys.getallocatedblocks))
    if loop is not None:
        collect_regularly(loop)


def collect_regularly(loop: asyncio.AbstractEventLoop) -> None:
    """Let the next allocations start a collection, now and after each interval.

    Unlike with ``gc.collect``, Python chooses the generation. :class:`FullCollectionLimit` then
    restores the threshold.
    """
    gc.set_threshold(1)
    loop.call_later(_YOUNG_INTERVAL_S, collect_regularly, loop)


class FullCollectionLimit:
    """A callback of the collector that puts off full collections while the memory is level, and
    gives them at most a thousandth of the time while it grows."""

    def __init__(self, monotonic_s: Callable[[], float], count_blocks: Callable[[], int]) -> None:
        self._monotonic_s = monotonic_s
        self._count_blocks = count_blocks
        self._began_s = 0.0
        self._earliest_s = self._latest_s = monotonic_s()
        """The next full collection is allowed between these times if the blocks have reached
        ``_due_blocks``, and after them in any case."""
        self._due_blocks = 0.0

    def __call__(self, phase: str, collection: Mapping[str, int]) -> None:
        now_s = self._monotonic_s()
        if phase == "start":
            self._began_s = now_s
            return
        if collection["generation"] == _OLDEST:
            took_s = min(now_s - self._began_s, _MAX_COUNTED_S)
            self._earliest_s = now_s + took_s * _REST_FACTOR
            self._latest_s = now_s + took_s * _MAX_REST_FACTOR
            self._due_blocks = self._count_blocks() * _GROWTH_FACTOR
        is_allowed = now_s >= self._latest_s or (
            now_s >= self._earliest_s and self._count_blocks() >= self._due_blocks
        )
        _set_thresholds(_ALLOWED if is_allowed else _FORBIDDEN)


def _set_thresholds(oldest: int) -> None:
    gc.set_threshold(_ALLOCATIONS_PER_COLLECTION, _YOUNG_PER_MIDDLE, oldest)
