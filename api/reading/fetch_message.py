"""Encodes ``FetchResponse`` without copying the batches as protobuf does.

A protobuf message copies its bytes when they are set, and again when it is encoded. This would
halve the throughput of a core. And for a response with one record, creating the message takes
longer than reading the log. This module joins the other fields with the batches as the log returns
them.

The batches of a response cover every offset up to ``next_offset``: a GAP batch takes the place of
batches that compaction has removed, or whose transaction was aborted.
"""

from dataclasses import dataclass, field, replace
from typing import Final

from quorumlog._base.runtime.varints import Encodings, varint
from quorumlog.server.partition.values import Fetch
from quorumlog.types import MAX_PACKED_BYTES, Buffer

# A field begins with its tag: 8 times its number, plus 2 if a length follows.
_BATCHES_HEAD: Final = Encodings(lambda length: b"\x0a" + varint(length) if length else b"")
_TOPIC_PARTITIONS: Final = Encodings(lambda count: b"\x28" + varint(count) if count else b"")
_HAS_TAIL: Final = b"\x30\x01"
_IS_FILTERED: Final = b"\x38\x01"
_HAS_ALLOWANCE: Final = b"\x40\x01"


@dataclass(slots=True)
class FetchMessage:
    """A ``quorumlog.v1.FetchResponse`` that can be sent, but not received."""

    batches: Buffer
    next_offset: int
    log_start_offset: int
    high_watermark: int
    topic_partitions: int = 0
    is_filtered: bool = False
    withheld_bytes: int = 0
    scan_end_offset: int = 0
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
            scan_end_offset=fetch.scan_end,
        )

    def heartbeat(self, offset: int, withheld_bytes: int = 0) -> "FetchMessage":
        """This response without its batches, for a client that stays at ``offset``."""
        return replace(self, batches=b"", next_offset=offset, withheld_bytes=withheld_bytes)

    def SerializeToString(self) -> bytes:
        """Return the encoded message. Protobuf messages have a method of the same name, so callers
        can use either. It is encoded once, however many consumers get it."""
        if not self._encoded:
            self._encoded = encode_response(
                self.batches,
                self.next_offset,
                self.log_start_offset,
                self.high_watermark,
                self.topic_partitions,
                self.is_filtered,
            )
            if self.withheld_bytes:
                self._encoded += b"\x48" + varint(self.withheld_bytes)
            if self.scan_end_offset:
                self._encoded += b"\x50" + varint(self.scan_end_offset)
            size_bytes = len(self.batches)
            if size_bytes > MAX_PACKED_BYTES:
                # The message may wait for its client, and should not keep a second copy.
                start = len(_BATCHES_HEAD[size_bytes])
                self.batches = memoryview(self._encoded)[start : start + size_bytes]
        return self._encoded


def encode_response(
    batches: Buffer,
    next_offset: int,
    log_start_offset: int,
    high_watermark: int,
    topic_partitions: int,
    is_filtered: bool = False,
) -> bytes:
    """Encode the fields of a :class:`FetchMessage`. Like protobuf, it omits those that are 0."""
    size_bytes = len(batches)
    encoded_next = varint(next_offset)
    encoded_end = encoded_next if high_watermark == next_offset else varint(high_watermark)
    fields = (
        _BATCHES_HEAD[size_bytes],
        batches,
        b"\x10" + encoded_next if next_offset else b"",
        b"\x18" + varint(log_start_offset) if log_start_offset else b"",
        b"\x20" + encoded_end if high_watermark else b"",
        _TOPIC_PARTITIONS[topic_partitions],
        _HAS_TAIL,
        _IS_FILTERED if is_filtered else b"",
        _HAS_ALLOWANCE,
    )
    return b"".join(fields)
