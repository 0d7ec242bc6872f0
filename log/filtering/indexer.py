"""Extends the time indexes while history is loaded, so that even the first read of it is fast.

A *time index* says which event times occur in which part of a segment, so that a read by event time
can skip the rest. Normally the first read that needs the times of a batch adds it to the index.
When a program imports old events, that first read would have to parse all of them.

Indexing in advance is cheap only for large batches, and is worth it only if producers give event
times. So the indexer guesses, after a flush:

1. It does nothing until the log has grown by ``_SAMPLE_BYTES``, or has a new segment.
2. It takes the newest batch as a sample. If that is large and its first record has an event time,
   history is *loading*.
3. If this sample or the one before says so, it indexes the batches that were committed in between.

A wrong guess only moves work between appends and reads. It never changes the result of a read.
"""

import re
from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import CODEC_BOUNDED, CODEC_KAFKA, CODEC_NONE, Batch
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.messages import MAX_TIME_BYTES, RECORD_TAG, TIME_TAG, end_of_field
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.view import LogView

_SAMPLE_BYTES: Final = 256 * 1024
_MIN_RECORDS: Final = 64
"""A batch with fewer records does not count as a sign of loading."""
_FIRST_RECORD_BYTES: Final = 16 * 1024
"""A sample whose first record is longer counts as one without event times."""
_SKIPPED_SAMPLES: Final = 32
"""This many samples are left out after a compressed batch without event times, because each of them
would have to be decompressed."""

_MAX_BACKLOG_BYTES: Final = 32 * 1024 * 1024
"""More than this is left to the readers, because the flush waits for the indexer. A replica that
has caught up may commit much more at once."""

_TIME_AT_END: Final = bytes([TIME_TAG]) + rb"[\x80-\xff]{2,}[\x00-\x7f]\Z"
"""The pattern of an event time at the end of a record: its tag and a varint of 3 bytes or more.
The event time has the highest number among the fields of a record, so protobuf writes it last."""


class Indexer:
    """The part of a log that indexes event times in advance. It runs on the thread that flushes.

    A sample is due when ``segment`` has grown to ``due_byte_position``, or is no longer the last.
    """

    def __init__(self, state: LogState) -> None:
        self._state = state
        self._next_index: int = state.layout.next_index
        """The first batch that was neither indexed nor left to the readers."""
        self.segment = state.layout.segments[-1]
        self.due_byte_position = self.segment.end + _SAMPLE_BYTES
        self._samples_to_skip = 0
        self._is_loading = False

    def may_read(self, newest: Batch) -> bool:
        """Whether the sample ``newest`` could make the indexer read older batches."""
        return self._is_loading or newest.header.record_count >= _MIN_RECORDS

    def sample(self, view: LogView) -> None:
        """Take the sample that is due, and index the new batches if history is loading."""
        layout = self._state.layout
        self.segment = layout.segments[-1]
        self.due_byte_position = self.segment.end + _SAMPLE_BYTES
        with self._state.lock:
            last_index = layout.next_index - 1
            # The tail has the newest batches in memory, so a sample needs no read from the disk.
            sample = layout.tail.get(last_index) if last_index >= layout.tail.first_index else None
        was_loading = self._is_loading
        self._is_loading = False
        if self._samples_to_skip:
            self._samples_to_skip -= 1
        elif sample is not None and sample.header.record_count >= _MIN_RECORDS:
            self._is_loading = _seems_timed(sample)
            if not self._is_loading and sample.header.codec != CODEC_NONE:
                self._samples_to_skip = _SKIPPED_SAMPLES
        self._advance(view, was_loading or self._is_loading)

    def finish(self, view: LogView) -> None:
        """Index the rest, before the log is closed."""
        self._advance(view, self._is_loading)

    def _advance(self, view: LogView, is_wanted: bool) -> None:
        """Pass the newly committed batches, and index them if that ``is_wanted``."""
        first_index = self._next_index
        # Only committed batches, because a truncation could replace the others.
        last_index = self._state.commit_floor
        if first_index > last_index:
            return
        self._next_index = last_index + 1
        if is_wanted:
            _, backlog_bytes = view.size_from(first_index)
            if backlog_bytes <= _MAX_BACKLOG_BYTES:
                view.scanner.index(first_index, last_index)


def _seems_timed(batch: Batch) -> bool:
    """Whether the first record of ``batch`` ends with bytes that look like an event time. This is a
    guess that needs no protobuf."""
    if batch.header.codec & CODEC_KAFKA:
        # Without its bounds, each replica would have to translate every batch.
        return bool(batch.header.codec & CODEC_BOUNDED)
    try:
        body = bytes(decompress(batch.body, batch.header.codec)[:_FIRST_RECORD_BYTES])
    except QuorumlogError:
        return False
    end = end_of_field(body, 0, RECORD_TAG)
    if end is None:
        return False
    return re.search(_TIME_AT_END, body[end - MAX_TIME_BYTES : end]) is not None
