"""The reader of an event store in a topic, for threads."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.cursor import Stoppable
from quorumlog.client.events.topic_reader import AsyncTopicReader
from quorumlog.errors import Closed
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.queries import SearchCondition
from quorumlog.log.key_index.selectors import AnySelector
from quorumlog.types import (
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import ClientState


class TopicReader:
    """Implements ``RecordReader`` (:mod:`quorumlog.eventstore.ports`)."""

    def __init__(self, reader: AsyncTopicReader, background: BackgroundLoop) -> None:
        self._reader = reader
        self._background = background
        self._stop = Stoppable()
        self._start: int | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._reading = asyncio.Lock()
        """A read that was interrupted has to end before the next one begins."""

    @property
    def _for_handlers(self) -> "tuple[str, ClientState]":
        return self._background.call(lambda: self._reader._for_handlers)

    @property
    def offset(self) -> int:
        return self._reader.offset

    @property
    def end_offset(self) -> int:
        return self._reader.end_offset

    @property
    def losses(self) -> Sequence[range]:
        return self._reader.losses

    def filter_by(self, wanted: ReadFilter) -> None:
        self._reader.filter_by(wanted)

    def _search_for(self, conditions: Sequence[SearchCondition], end: int) -> None:
        self._reader._search_for(conditions, end)

    def _end_at(self, offset: int) -> None:
        self._reader._end_at(offset)

    def wait_only_for(self, selectors: Collection[AnySelector]) -> None:
        self._reader.wait_only_for(selectors)

    def _rewind(self, offset: int) -> None:
        self._start = offset

    def read(self, *, wait: bool, timeout_s: float | None = None) -> Sequence[VersionedRecord]:
        start, self._start = self._start, None
        read = partial(self._read, start, wait, timeout_s)
        try:
            return self._background.run(self._stop.wait(read)) or ()
        except Closed:
            if wait or self._stop.is_stopped:
                return ()
            raise  # an empty result would mean the end of the log

    async def _read(
        self, start: int | None, wait: bool, timeout_s: float | None
    ) -> Sequence[VersionedRecord]:
        self._loop = asyncio.get_running_loop()
        async with self._reading:
            if start is not None:
                self._reader.rewind(start)
            return await self._reader.read(wait=wait, timeout_s=timeout_s)

    def stop(self) -> None:
        self._stop.stop()
        if self._loop is not None:
            with suppress(RuntimeError):  # the client is closed
                self._loop.call_soon_threadsafe(self._reader.release)
