"""Extends the time indexes while history is loaded, so that even the first read of it skips.

That is cheap only for large batches, and is worth it only if producers give event times. All other
batches are indexed by the first read that needs their times.
"""

import re
from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import CODEC_NONE, Batch
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.record_cut import MAX_TIME_BYTES, TIME_TAG, Unusual, cut_field
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.view import LogView

_SAMPLE_BYTES: Final = 256 * 1024
_MIN_RECORDS: Final = 64
_FIRST_RECORD_BYTES: Final = 16 * 1024
_SKIPPED_SAMPLES: Final = 32
"""After a compressed batch without times, because a sample has to be decompressed."""

_MAX_BACKLOG_BYTES: Final = 32 * 1024 * 1024
"""A flush does not wait for more. A replica that has caught up may commit much more at once."""

_TIME_AT_END: Final = bytes([TIME_TAG]) + rb"[\x80-\xff]{2,}[\x00-\x7f]\Z"


class Indexer:
    """Runs on the thread that flushes."""

    def __init__(self, state: LogState, view: LogView) -> None:
        self._state = state
        self._view = view
        self._next_index: int = state.layout.next_index
        self._segment = state.layout.segments[-1]
        self._due_byte_position = self._segment.end + _SAMPLE_BYTES
        self._to_skip = 0
        self._is_loading = False

    def flushed(self) -> None:
        layout = self._state.layout
        segment = layout.segments[-1]
        if segment.end < self._due_byte_position and segment is self._segment:
            return
        self._segment, self._due_byte_position = segment, segment.end + _SAMPLE_BYTES
        with self._state.lock:
            last_index = layout.next_index - 1
            sample = layout.tail.get(last_index) if last_index >= layout.tail.first_index else None
        was_loading, self._is_loading = self._is_loading, False
        if self._to_skip:
            self._to_skip -= 1
        elif sample is not None and sample.header.record_count >= _MIN_RECORDS:
            self._is_loading = _seems_timed(sample)
            if not self._is_loading and sample.header.codec != CODEC_NONE:
                self._to_skip = _SKIPPED_SAMPLES
        self._advance(was_loading or self._is_loading)

    def finish(self) -> None:
        """Index the rest, before the log is closed."""
        self._advance(self._is_loading)

    def _advance(self, is_wanted: bool) -> None:
        first, last = self._next_index, self._state.commit_floor
        if first <= last:
            self._next_index = last + 1
            if is_wanted and self._view.size_from(first)[1] <= _MAX_BACKLOG_BYTES:
                self._view.scanner.index(first, last)


def _seems_timed(batch: Batch) -> bool:
    """Whether the first record ends as one with an event time does. A wrong result only moves
    work."""
    try:
        body = bytes(decompress(batch.body, batch.header.codec)[:_FIRST_RECORD_BYTES])
        _, end = cut_field(body, 0, len(body))
    except (QuorumlogError, Unusual, IndexError):
        return False
    return re.search(_TIME_AT_END, body[end - MAX_TIME_BYTES : end]) is not None
