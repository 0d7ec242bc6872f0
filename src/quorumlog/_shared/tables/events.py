"""Reads the changes of keys from the log of a table, for watches and histories.

The state in memory has only the newest row of each key, so earlier changes come from the log. A
*watch* reads forward from a revision. A history reads one key backward: each row has
``previous``, the offset of the key's earlier row plus one. Compaction removes old rows, which ends
a history, and fails a watch.

Each replica's ``TableServer`` has one :class:`Events`. All rows of a transaction have the same
revision. Keys that begin with ``OWN`` are the table's own, such as those of leases, and watches
leave them out.
"""

import asyncio
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables.ports import TableLog
from quorumlog._shared.tables.replica import CHUNK_BYTES
from quorumlog._shared.tables.rows import OWN, StoredRow, decode_in_steps
from quorumlog.errors import InvalidArgument, RevisionCompacted
from quorumlog.log.format.batch import Batch
from quorumlog.protocol._pb import table_pb2 as pb

_DECODED_BYTES: Final = 8 * CHUNK_BYTES
"""Watches share the rows of this much of the log."""
_HISTORY_EVENTS: Final = 100
_HISTORY_BYTES: Final = 1024 * 1024
"""A page of a history ends after it has read this much of the log."""

_OFFSET: Final = attrgetter("row.offset")


class _Read(NamedTuple):
    """The ``rows`` from ``revision`` through ``last_revision``."""

    revision: int
    rows: Sequence[StoredRow]
    last_revision: int


class _Decoded(NamedTuple):
    """The rows of one batch, and the size of the batch."""

    rows: list[StoredRow]
    size_bytes: int


class Events:
    """The reader of one table's committed changes.

    All watches that are at the end of the log share one read of each batch. Those that are a little
    behind, each at another revision, share its decoding.
    """

    def __init__(self, log: TableLog) -> None:
        self._log = log
        self._last = _Read(-1, (), 0)
        self._decoded: OrderedDict[tuple[int, int], _Decoded] = OrderedDict()
        """Recent batches, by their base offset and checksum."""
        self._decoded_bytes = 0
        self._decoding = asyncio.Lock()

    async def watched(self, request: pb.WatchRequest, revision: int) -> pb.WatchResponse:
        """Some changes from ``revision`` on, which must be committed. There may be none. The watch
        continues at ``next_revision`` of the response.

        Raises:
            RevisionCompacted
        """
        rows, end = await self.rows_from(revision)
        prefix, exact = request.prefix.encode(), request.exact
        events = [
            _event(stored)
            for stored in rows
            if (stored.key == prefix if exact else stored.key.startswith(prefix))
        ]
        return pb.WatchResponse(events=events, next_revision=end + 1, revision=self._log.end)

    async def rows_from(self, revision: int) -> tuple[Sequence[StoredRow], int]:
        """Some rows of all keys, and the last revision that they cover. As :meth:`watched`."""
        if self._last.revision != revision:
            self._last = _Read(revision, *await self._read(revision))
        return self._last.rows, self._last.last_revision

    async def _read(self, revision: int) -> tuple[Sequence[StoredRow], int]:
        offset = revision - 1
        await defer_if_long(Work.READ)
        batches, end = await self._log.read(offset, CHUNK_BYTES, Work.READ)
        async with self._decoding:
            rows = await self._rows_of(batches)
        del rows[: bisect_left(rows, offset, key=_OFFSET)]
        # Each offset has a row, unless compaction has removed it. The watch would miss that change.
        if len(rows) != end - offset:
            raise RevisionCompacted(revision, max(self._log.compacted_to, end) + 1)
        # The first rows may belong to a transaction with an earlier revision.
        wanted = (stored for stored in rows if stored.row.revision >= revision)
        return [stored for stored in wanted if not stored.key.startswith(OWN)], end

    async def _rows_of(self, batches: Sequence[Batch]) -> list[StoredRow]:
        """The rows of ``batches``. Those that no other watch has decoded are decoded together."""
        # Compaction changes the body.
        by_key = {(batch.header.base_offset, batch.header.body_crc): batch for batch in batches}
        new = {key: batch for key, batch in by_key.items() if key not in self._decoded}
        new_rows = await decode_in_steps(list(new.values()), 0, Work.READ)
        begin = 0
        for key, batch in new.items():
            end = bisect_left(new_rows, batch.header.next_offset, begin, key=_OFFSET)
            self._decoded[key] = _Decoded(new_rows[begin:end], batch.size_bytes)
            self._decoded_bytes += batch.size_bytes
            begin = end
        rows = [stored for key in by_key for stored in self._decoded[key].rows]
        # The newest batch stays, however large it is.
        while self._decoded_bytes > _DECODED_BYTES and len(self._decoded) > 1:
            _, oldest = self._decoded.popitem(last=False)
            self._decoded_bytes -= oldest.size_bytes
        return rows

    async def history(self, key: bytes, cursor: int) -> pb.HistoryResponse:
        """Some committed changes of ``key``, back from the one at offset ``cursor - 1``.

        The ``cursor`` of the response is that of the next page, or 0 at the end of the history.
        """
        if cursor > self._log.end:
            raise InvalidArgument(f"the cursor {cursor} is not from a response of this table")
        response = pb.HistoryResponse()
        rows: dict[int, StoredRow] = {}
        read_bytes = 0
        while cursor and len(response.events) < _HISTORY_EVENTS and read_bytes < _HISTORY_BYTES:
            if cursor - 1 not in rows:
                batches, _ = await self._log.read(cursor - 1, 1, Work.READ)
                read_bytes += sum(batch.size_bytes for batch in batches)
                rows = {
                    stored.row.offset: stored
                    for stored in await decode_in_steps(batches, 0, Work.READ)
                }
            change = rows.get(cursor - 1)
            if change is None or change.key != key:
                return response  # compaction has removed the rest
            response.events.append(_event(change))
            cursor = change.row.previous
        response.cursor = cursor
        return response


def _event(stored: StoredRow) -> pb.Event:
    return pb.Event(
        key=stored.key.decode(),
        value=stored.row.value,
        revision=stored.row.revision,
        timestamp_ms=stored.timestamp_ms,
        expired=stored.expired,
    )
