"""Encodes ``FetchResponse`` without copying the batches as protobuf does.

A protobuf message copies its bytes when they are set, and again when it is encoded. This would
halve the throughput of a core. This module joins the other fields with the batches as the log
returns them.

The batches of a response cover every offset up to ``next_offset``: a GAP batch takes the place of
batches that compaction has removed, or whose transaction was aborted.
"""

from dataclasses import field
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.broker.values import Fetch
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.runtime.heap import keep_freed_memory
from quorumlog.runtime.varints import varint
from quorumlog.types import MAX_PACKED_BYTES, Buffer

_BATCHES_TAG: Final = b"\x0a"
"""Field 1, with a length."""


@dataclass(slots=True)
class FetchMessage:
    """A ``quorumlog.v1.FetchResponse`` that can be sent, but not received."""

    batches: Buffer
    next_offset: int
    log_start_offset: int
    high_watermark: int
    topic_partitions: int = 0
    is_filtered: bool = False
    _encoded: bytes = field(default=b"", init=False, repr=False, compare=False)

    @staticmethod
    def of(fetch: Fetch, offset: int, topic_partitions: int = 0) -> "FetchMessage":
        """Return the response to a request for the records from ``offset`` on."""
        return FetchMessage(
            fetch.without_holes(offset),
            fetch.next_offset,
            fetch.log_start_offset,
            fetch.high_watermark,
            topic_partitions,
            fetch.is_filtered,
        )

    def SerializeToString(self) -> bytes:
        """Return the encoded message. Protobuf messages have a method of the same name, so callers
        can use either. It is encoded once, however many consumers get it."""
        if not self._encoded:
            self._encoded = self._encode()
        return self._encoded

    def _encode(self) -> bytes:
        if len(self.batches) > MAX_PACKED_BYTES:
            keep_freed_memory()
        other_fields = pb.FetchResponse(
            next_offset=self.next_offset,
            log_start_offset=self.log_start_offset,
            high_watermark=self.high_watermark,
            topic_partitions=self.topic_partitions,
            has_tail=True,
            is_filtered=self.is_filtered,
        ).SerializeToString()
        if not self.batches:
            return other_fields
        return b"".join((_BATCHES_TAG, varint(len(self.batches)), self.batches, other_fields))
