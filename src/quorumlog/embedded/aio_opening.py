"""``quorumlog.open_async``: opens an embedded log for asyncio.

Opening reads the disk, and may take long after a crash. So ``open_async`` only checks some
arguments and returns an :class:`Opening`. When the program awaits that, it starts the threads of
the log, and the thread that later flushes the log opens it. The result is an ``AsyncLog`` around an
ordinary ``EmbeddedLog``.
"""

import asyncio
import os
from collections.abc import Callable, Generator, Iterable
from dataclasses import fields
from types import TracebackType
from typing import TYPE_CHECKING, Final, Generic, Unpack

from quorumlog._base.runtime.affinity import check_threads
from quorumlog._base.runtime.system import (
    PathArgument,
    ThreadExecutor,
    absolute_path,
    refuse_address,
)
from quorumlog._base.scalars import argument
from quorumlog.embedded.aio import AsyncLog, Executors
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.embedded.opening import Settings
from quorumlog.embedded.opening import open as open_log
from quorumlog.embedded.options import coder_of
from quorumlog.log.config import check_whole
from quorumlog.types import V

if TYPE_CHECKING:
    from quorumlog.codec import Codec
    from quorumlog.embedded.coder import Coder

DEFAULT_MAX_WAITING_BYTES: Final = 8 * 1024 * 1024
_WAITING_BYTES_LIMITS: Final = 4096, 16 * 1024**3


def open_async(
    path: PathArgument | None,
    *,
    max_waiting_bytes: int = DEFAULT_MAX_WAITING_BYTES,
    codec: "Codec[V] | None" = None,
    **settings: Unpack[Settings],
) -> "Opening[V]":
    """Open the log in directory ``path``, for asyncio. Settings and errors are those of
    :func:`quorumlog.open`.

    Choose it for one bare log that only this process writes. For topics, consumer groups or several
    processes, prefer ``connect_async("file:DIRECTORY")``.

    With ``async with quorumlog.open_async(path) as log`` the log is closed at the end of the block.
    With ``log = await quorumlog.open_async(path)`` the program has to close it.

    Args:
        max_waiting_bytes: maximum size of the batches that wait for the disk (4 KiB to 16 GiB).
            Further appends wait.
    """
    max_waiting_bytes = argument(max_waiting_bytes)
    check_whole("max_waiting_bytes", max_waiting_bytes, *_WAITING_BYTES_LIMITS)
    if path is not None:
        refuse_address("path", path)
    # Resolved now, because the working directory may change before the thread opens the log.
    directory = None if path is None else absolute_path("path", path)
    keys = settings.get("keys")
    if isinstance(keys, str | os.PathLike):
        settings["keys"] = absolute_path("keys", keys)
    return Opening(lambda: open_log(directory, **settings), max_waiting_bytes, coder_of(codec))


class Opening(Generic[V]):
    """A log that is not open yet: use ``await`` or ``async with``."""

    def __init__(
        self,
        opener: Callable[[], EmbeddedLog],
        max_waiting_bytes: int,
        coder: "Coder | None" = None,
    ) -> None:
        self._opener = opener
        self._coder = coder
        self._max_waiting_bytes = max_waiting_bytes
        self._log: AsyncLog[V] | None = None

    def __await__(self) -> Generator[object, None, AsyncLog[V]]:
        return self._open().__await__()

    async def __aenter__(self) -> AsyncLog[V]:
        self._log = await self._open()
        return self._log

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._log is not None:
            await self._log.close()

    async def _open(self) -> AsyncLog[V]:
        check_threads("this log")
        threads = [ThreadExecutor(1) for _ in fields(Executors)]
        executors = Executors(*threads)
        # The thread stores the log here, because a cancellation would lose its result.
        opened: list[EmbeddedLog] = []
        try:
            await executors.flush.run(lambda: opened.append(self._opener()))
        except asyncio.CancelledError:
            # The thread cannot be stopped. It closes the log next, so that its lock is released.
            _ = executors.flush.run(lambda: _close_all(opened))
            for thread in threads:
                thread.abandon()
            raise
        except BaseException:
            for thread in threads:
                thread.close()
            raise
        return AsyncLog(opened[0], executors, self._max_waiting_bytes, threads, coder=self._coder)


def _close_all(logs: Iterable[EmbeddedLog]) -> None:
    for log in logs:
        log.close()
