"""The space of a producer's buffer, and the line of calls that wait to put records into it.

A call that may have to wait for anything takes its place in the line before its first ``await``.
Calls then wait for metadata concurrently, each with its own timeout, but their records enter the
buffer in the order of the line. While there is a line, new calls join it.

The buffer adds the records itself, for all calls that are ready. If each call did that after it was
woken, it would still be in the line when the next one arrives, and a busy line would never end.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from quorumlog.errors import Closed


class _Entry(NamedTuple):
    """The arguments of a call of :meth:`Buffer.admit` that waits."""

    size_bytes: int
    add: Callable[[], object]
    is_last: bool
    admitted: "asyncio.Future[None]"


class Buffer:
    """``size_bytes`` counts the unacknowledged records. The engine adds to it directly, so that a
    record that finds no line and enough space needs no call."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.size_bytes = 0
        self.line: OrderedDict[object, _Entry | None] = OrderedDict()
        """The places of the calls. None: the call is not ready."""
        self._is_closed = False
        self._on_empty: Callable[[], object] | None = None

    @contextmanager
    def place(self) -> Iterator[object]:
        """Hold a place at the end of the line."""
        place = object()
        self.line[place] = None
        try:
            yield place
        finally:
            if place in self.line:
                del self.line[place]
                self._advance()

    async def admit(
        self, place: object, size_bytes: int, add: Callable[[], object], *, is_last: bool = True
    ) -> None:
        """Call ``add``, which takes ``size_bytes``, once ``place`` is first and there is space.
        With ``is_last``, that gives up the place. Raises Closed.

        If this is cancelled, ``add`` may have been called, but is not called later.
        """
        if self._is_closed:
            raise Closed("this producer is closed")
        admitted = asyncio.get_running_loop().create_future()
        self.line[place] = _Entry(size_bytes, add, is_last, admitted)
        self._advance()
        await admitted

    async def wait_for_line(self) -> None:
        """Wait for the calls that are in the line now."""
        if self.line:
            with self.place() as place, suppress(Closed):
                await self.admit(place, 0, lambda: None)

    def release(self, size_bytes: int) -> None:
        """Free the space of a batch that was acknowledged or has failed."""
        self.size_bytes -= size_bytes
        if self.line and (first := next(iter(self.line.values()))) is not None:
            # Not now: the caller is a sender, in the middle of a change of its batches.
            first.admitted.get_loop().call_soon(self._advance)
        if self._on_empty is not None and not self.size_bytes:
            on_empty, self._on_empty = self._on_empty, None
            on_empty()

    def close(self, on_empty: Callable[[], object]) -> None:
        """Fail the calls in the line, and all later ones. If there are records, ``on_empty`` is
        called when the last one is released."""
        self._is_closed = True
        self._on_empty = on_empty if self.size_bytes else None
        for entry in self.line.values():
            if entry is not None and not entry.admitted.done():
                entry.admitted.set_exception(Closed("this producer is closed"))
        self.line.clear()

    def _advance(self) -> None:
        while self.line:
            place, entry = next(iter(self.line.items()))
            if entry is None or entry.admitted.cancelled() or not self._fits(entry.size_bytes):
                return
            if entry.is_last:
                del self.line[place]
            else:
                self.line[place] = None
            entry.add()
            entry.admitted.set_result(None)

    def _fits(self, size_bytes: int) -> bool:
        """An empty buffer takes anything, or a large chunk would wait for ever."""
        return self.size_bytes == 0 or self.size_bytes + size_bytes <= self.limit_bytes
