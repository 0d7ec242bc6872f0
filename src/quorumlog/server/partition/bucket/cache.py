"""Keeps what was downloaded in a limited amount of memory, and downloads nothing twice at once.

``BucketReader`` (``reader.py``) keeps pieces of the objects in a node's bucket here: blocks,
which have batches, and heads, which describe the blocks of an object. It reads ahead with
``has_room_ahead`` and ``start``. Only the event loop uses the cache. A key passes through three
states::

    loading -> (the download ends) -> unread -> (get) -> read -> (the cache is full) -> evicted

*Unread* values were usually read ahead, and a consumer will need them soon. *Read* values have
served their reader, so they are evicted first, the least recently used first.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.tasks import gather, shielded, start_task

_UNREAD_S: Final = 10.0
"""After this time, the reader for which something was read ahead counts as gone."""

Sizes = Mapping[Hashable, int]
"""The keys that one download brings, each with the bytes that its value takes in memory."""
Load = Callable[[], Awaitable[Sequence[Any]]]
"""Returns a value for each key of its ``Sizes``."""
Download = asyncio.Task[dict[Hashable, Any]]


class _Kept(NamedTuple):
    """A value in the cache, with its size and the time of its download by the event
    loop's clock."""

    value: Any
    size_bytes: int
    loaded_s: float


class DownloadCache:
    """A cache of at most ``limit_bytes``, whose readers share the downloads that are under way.

    What was read ahead takes at most half of it. So with many concurrent readers, each one reads
    ahead less, instead of evicting the blocks of the others.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._read: dict[Hashable, _Kept] = {}
        self._unread: dict[Hashable, _Kept] = {}
        self._loading: dict[Hashable, Download] = {}
        self._read_bytes = self._unread_bytes = self._loading_bytes = 0

    @property
    def size_bytes(self) -> int:
        return self._read_bytes + self._unread_bytes

    def __contains__(self, key: Hashable) -> bool:
        return key in self._read or key in self._unread or key in self._loading

    def has_room_ahead(self, size_bytes: int) -> bool:
        """Whether this many more bytes may be read ahead. Values that have been unread for too long
        first become read ones, so that a reader that has left does not keep its share."""
        oldest_s = asyncio.get_running_loop().time() - _UNREAD_S
        while self._unread:
            key = next(iter(self._unread))
            if self._unread[key].loaded_s >= oldest_s:
                break
            self._take(key)
        return 2 * (self._unread_bytes + self._loading_bytes + size_bytes) <= self._limit_bytes

    def start(self, sizes: Sizes, load: Load) -> Download:
        """Start one download for keys that are not in the cache. It has a task of its own, so it
        continues if a reader that waits for it is cancelled.
        """

        async def loaded() -> dict[Hashable, Any]:
            return dict(zip(sizes, await load(), strict=True))

        task = start_task(loaded())
        self._loading.update(dict.fromkeys(sizes, task))
        self._loading_bytes += sum(sizes.values())
        task.add_done_callback(partial(self._ended, sizes))
        return task

    async def get(self, key: Hashable, size_bytes: int, load: Load) -> Any:
        """Return the value of ``key``. ``load`` is called only if the key is neither in the cache
        nor being loaded. Raises what the download raises.
        """
        if (kept := self._take(key)) is not None:
            return kept.value
        if key not in self._loading:
            self.start({key: size_bytes}, load)
        values = await shielded(self._loading[key])
        self._take(key)
        return values[key]

    def peek(self, key: Hashable) -> Any:
        """The value of ``key``, or None if it would have to be waited for. It stays unread."""
        kept = self._unread.get(key) or self._read.get(key)
        return None if kept is None else kept.value

    def mark_read(self, key: Hashable) -> None:
        self._take(key)

    def forget(self, key: Hashable) -> None:
        if self._take(key) is not None:
            self._read_bytes -= self._read.pop(key).size_bytes

    async def close(self) -> None:
        tasks = dict.fromkeys(self._loading.values())
        for task in tasks:
            task.cancel()
        await gather(*tasks, return_exceptions=True)

    def _take(self, key: Hashable) -> _Kept | None:
        """Make ``key`` the one that was read last, and return its entry, or None if it has none."""
        kept = self._unread.pop(key, None)
        if kept is not None:
            self._unread_bytes -= kept.size_bytes
            self._read_bytes += kept.size_bytes
        else:
            kept = self._read.pop(key, None)
        if kept is not None:
            self._read[key] = kept  # a dict keeps the order of insertion, so it is now the last
        return kept

    def _ended(self, sizes: Sizes, task: Download) -> None:
        """Store the values of a download that has ended, and evict others until they fit."""
        self._loading_bytes -= sum(sizes.values())
        for key in sizes:
            del self._loading[key]
        if task.cancelled() or task.exception() is not None:
            return
        now_s = asyncio.get_running_loop().time()
        for key, value in task.result().items():
            self._unread[key] = _Kept(value, sizes[key], now_s)
            self._unread_bytes += sizes[key]
        while self.size_bytes > self._limit_bytes:
            if not self._read:
                self._take(next(iter(self._unread)))
            self._read_bytes -= self._read.pop(next(iter(self._read))).size_bytes
