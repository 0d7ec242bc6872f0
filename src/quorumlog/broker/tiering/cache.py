"""Keeps what was downloaded in a limited amount of memory, and downloads nothing twice at once."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from quorumlog.runtime.tasks import shielded

_UNREAD_S: Final = 10.0
"""After this time, the reader for which something was read ahead counts as gone."""

Sizes = Mapping[Hashable, int]
Load = Callable[[], Awaitable[Sequence[Any]]]
"""Returns a value for each key of its ``Sizes``."""


class _Kept(NamedTuple):
    value: Any
    size_bytes: int
    loaded_s: float


class DownloadCache:
    """What was read is evicted before what was read ahead, which takes at most half of the cache.
    With many concurrent readers, each one reads ahead less instead of evicting others' blocks."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._read: dict[Hashable, _Kept] = {}
        self._unread: dict[Hashable, _Kept] = {}
        self._loading: dict[Hashable, asyncio.Task[dict[Hashable, Any]]] = {}
        self._read_bytes = self._unread_bytes = self._loading_bytes = 0

    @property
    def size_bytes(self) -> int:
        return self._read_bytes + self._unread_bytes

    def __contains__(self, key: Hashable) -> bool:
        return key in self._read or key in self._unread or key in self._loading

    def has_room_ahead(self, size_bytes: int) -> bool:
        oldest_s = asyncio.get_running_loop().time() - _UNREAD_S
        while self._unread and self._unread[key := next(iter(self._unread))].loaded_s < oldest_s:
            self._take(key)
        return 2 * (self._unread_bytes + self._loading_bytes + size_bytes) <= self._limit_bytes

    def start(self, sizes: Sizes, load: Load) -> None:
        """Load keys that are not in the cache. It continues if its readers are cancelled."""

        async def loaded() -> dict[Hashable, Any]:
            return dict(zip(sizes, await load(), strict=True))

        task = asyncio.ensure_future(loaded())
        self._loading.update(dict.fromkeys(sizes, task))
        self._loading_bytes += sum(sizes.values())
        task.add_done_callback(partial(self._ended, sizes))

    async def get(self, key: Hashable, size_bytes: int, load: Load) -> Any:
        """The value of ``key``. Raises what the load raises."""
        if (kept := self._take(key)) is not None:
            return kept.value
        if key not in self._loading:
            self.start({key: size_bytes}, load)
        values = await shielded(self._loading[key])
        self._take(key)
        return values[key]

    def forget(self, key: Hashable) -> None:
        if self._take(key) is not None:
            self._read_bytes -= self._read.pop(key).size_bytes

    async def close(self) -> None:
        tasks = dict.fromkeys(self._loading.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _take(self, key: Hashable) -> _Kept | None:
        """Make ``key`` the one that was read last."""
        if (kept := self._unread.pop(key, None)) is not None:
            self._unread_bytes -= kept.size_bytes
            self._read_bytes += kept.size_bytes
        elif (kept := self._read.pop(key, None)) is None:
            return None
        self._read[key] = kept
        return kept

    def _ended(self, sizes: Sizes, task: "asyncio.Task[dict[Hashable, Any]]") -> None:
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
