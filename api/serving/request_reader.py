"""Reads the requests of a duplex call in a task, while its handler yields the responses."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable

from quorumlog._base.runtime.tasks import Wakeup, start_task


class RequestReader:
    """A context manager for the task that runs ``read``, whose end notifies ``wakeup``.

    Leaving the block cancels the task and calls ``close`` with no pause between them, so no request
    reaches a closed handler. ``close`` may return further tasks to wait for. If the block ends
    normally, it raises what ``read`` has raised.
    """

    def __init__(
        self,
        read: Coroutine[object, object, None],
        wakeup: Wakeup,
        close: Callable[[], Iterable[asyncio.Task[None]] | None],
    ) -> None:
        self._task = start_task(read)
        self._task.add_done_callback(lambda _: wakeup.notify())
        self._close = close

    async def __aenter__(self) -> asyncio.Task[None]:
        return self._task

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        has_ended = not self._task.cancel()
        await asyncio.wait([self._task, *(self._close() or ())])
        if has_ended and error_type is None:
            self._task.result()
        elif not self._task.cancelled():
            self._task.exception()  # otherwise asyncio logs it
