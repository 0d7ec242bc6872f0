"""Reads the changes of keys from the log of a table, for watches and histories."""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from quorumlog.errors import InvalidArgument, RevisionCompacted
from quorumlog.log.format.batch import Batch
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.tables.ports import TableLog
from quorumlog.tables.replica import CHUNK_BYTES
from quorumlog.tables.rows import OWN, StoredRow, decode_rows

_DECODED_BYTES: Final = 4 * CHUNK_BYTES
"""Watches share the rows of this much of the log."""
_HISTORY_EVENTS: Final = 100
_HISTORY_BYTES: Final = 1024 * 1024
"""A page of a history ends after it has read this much of the log."""


class Events:
    """All watches that are at the end of the log share one read of each batch. Those that are a
    little behind, each at another revision, share its decoding."""

    def __init__(self, log: TableLog) -> None:
        self._log = log
        self._last: tuple[int, Sequence[StoredRow], int] = -1, (), 0
        self._decoded: OrderedDict[tuple[int, int], tuple[list[StoredRow], int]] = OrderedDict()
        """The rows and the size of recent batches."""
        self._decoded_bytes = 0

    def watched(self, request: pb.WatchRequest, revision: int) -> pb.WatchResponse:
        """Some changes from ``revision`` on, which must be committed. There may be none.

        Raises:
            RevisionCompacted
        """
        rows, end = self.rows_from(revision)
        prefix, exact = request.prefix.encode(), request.exact
        events = [
            _event(each)
            for each in rows
            if (each.key == prefix if exact else each.key.startswith(prefix))
        ]
        return pb.WatchResponse(events=events, next_revision=end + 1, revision=self._log.end)

    def rows_from(self, revision: int) -> tuple[Sequence[StoredRow], int]:
        """Some rows of all keys, and the last revision that they cover. As :meth:`watched`."""
        if self._last[0] != revision:
            self._last = revision, *self._read(revision)
        return self._last[1:]

    def _read(self, revision: int) -> tuple[Sequence[StoredRow], int]:
        offset = revision - 1
        batches, end = self._log.read(offset, CHUNK_BYTES)
        rows = [each for batch in batches for each in self._rows_of(batch)]
        del rows[: bisect_left(rows, offset, key=lambda each: each.row.offset)]
        if len(rows) != end - offset:
            raise RevisionCompacted(revision, max(self._log.compacted_to, end) + 1)
        # The first rows may belong to a transaction with an earlier revision.
        wanted = (each for each in rows if each.row.revision >= revision)
        return [each for each in wanted if not each.key.startswith(OWN)], end

    def _rows_of(self, batch: Batch) -> list[StoredRow]:
        key = batch.header.base_offset, batch.header.body_crc  # compaction changes the body
        if key not in self._decoded:
            while self._decoded_bytes > _DECODED_BYTES:
                self._decoded_bytes -= self._decoded.popitem(last=False)[1][1]
            self._decoded[key] = list(decode_rows(batch, 0)), batch.size_bytes
            self._decoded_bytes += batch.size_bytes
        return self._decoded[key][0]

    def history(self, key: bytes, cursor: int) -> pb.HistoryResponse:
        """Some committed changes of ``key``, back from the one at offset ``cursor - 1``."""
        if cursor > self._log.end:
            raise InvalidArgument(f"the cursor {cursor} is not from a response of this table")
        response = pb.HistoryResponse()
        rows: dict[int, StoredRow] = {}
        read_bytes = 0
        while cursor and len(response.events) < _HISTORY_EVENTS and read_bytes < _HISTORY_BYTES:
            if cursor - 1 not in rows:
                batches, _ = self._log.read(cursor - 1, 1)
                read_bytes += sum(batch.size_bytes for batch in batches)
                rows = {row.row.offset: row for each in batches for row in decode_rows(each, 0)}
            found = rows.get(cursor - 1)
            if found is None or found.key != key:
                return response  # compaction has removed the rest
            response.events.append(_event(found))
            cursor = found.row.previous
        response.cursor = cursor
        return response


def _event(found: StoredRow) -> pb.Event:
    return pb.Event(
        key=found.key.decode(),
        value=found.row.value,
        revision=found.row.revision,
        timestamp_ms=found.timestamp_ms,
        expired=found.expired,
    )
