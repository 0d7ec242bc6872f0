"""A number that only increases, and the tasks that wait for it to reach a value."""

import asyncio

from quorumlog.types import Offset


class Watermark:
    """The first offset that is not committed yet."""

    def __init__(self, value: Offset) -> None:
        self.value = value
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._closed: Exception | None = None

    def advance(self, value: Offset) -> None:
        if value > self.value:
            self.value = value
            self._wake()

    def close(self, error: Exception) -> None:
        """Raise ``error`` in all present and future calls of :meth:`wait_above` that have to
        wait."""
        self._closed = error
        self._wake()

    async def wait_above(self, offset: int, timeout_s: float) -> bool:
        """Wait until ``value > offset``. Returns False after ``timeout_s``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self.value <= offset:
            if self._closed is not None:
                raise self._closed
            remaining_s = deadline - loop.time()
            if remaining_s <= 0:
                return False
            changed = loop.create_future()
            self._waiting[changed] = None
            timer = loop.call_later(remaining_s, _resolve, changed)
            try:
                await changed
            finally:
                timer.cancel()
                self._waiting.pop(changed, None)
        return True

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for changed in waiting:
            _resolve(changed)


def _resolve(future: "asyncio.Future[None]") -> None:
    if not future.done():
        future.set_result(None)
