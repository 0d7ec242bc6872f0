"""The limits of a node, and their checks for every protocol.

Only ``max_record_bytes`` is a setting of the node, and the other limits keep their defaults.
Clients learn that setting with the metadata, and check the sizes of records before they send them.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import (
    CodecUnavailable,
    ConfigError,
    InvalidArgument,
    InvalidBatch,
    RecordTooLarge,
)
from quorumlog.log.format.batch import MAX_RECORDS_PER_BATCH, Draft
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.messages import parse_body
from quorumlog.log.format.records import check_records
from quorumlog.protocol.table_limits import MAX_DELIVERY_BYTES
from quorumlog.types import MAX_BATCH_BYTES, MAX_MESSAGE_BYTES, MAX_RECORD_BYTES

MAX_POSITIONS: Final = 5000
"""One call may ask for the backlogs at this number of offsets."""

_MAX_UINT64 = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of requests and responses.

    - ``max_record_bytes``, ``max_batch_bytes``: a batch that exceeds them is refused. Dead letters
      can be larger than ``max_record_bytes``.
    - ``max_unanswered_requests``, ``max_unanswered_bytes``: for each ProduceStream. At either, the
      server stops reading until it has sent responses. Higher values allow more requests in flight
      and use more memory.
    - ``fetch_bytes``, ``max_fetch_bytes``: default and maximum size of one response. A single
      larger batch is still returned.
    - ``max_wait_s``: maximum wait of a Fetch.
    - ``heartbeat_s``: interval between messages on an idle stream or subscription of Tail.
    """

    max_record_bytes: int = MAX_RECORD_BYTES
    max_batch_bytes: int = MAX_BATCH_BYTES
    max_unanswered_requests: int = 1024
    max_unanswered_bytes: int = 64 * 1024 * 1024
    fetch_bytes: int = 1024 * 1024
    max_fetch_bytes: int = 8 * 1024 * 1024
    max_wait_s: float = 30.0
    heartbeat_s: float = 5.0

    def __post_init__(self) -> None:
        if not 0 < self.max_record_bytes <= self.max_batch_bytes <= MAX_BATCH_BYTES:
            raise ConfigError(
                f"limits: 0 < record ({self.max_record_bytes}) <= batch ({self.max_batch_bytes}) "
                f"<= {MAX_BATCH_BYTES} bytes"
            )
        if not 0 < self.fetch_bytes <= self.max_fetch_bytes <= MAX_MESSAGE_BYTES // 2:
            raise ConfigError(
                f"limits: 0 < fetch ({self.fetch_bytes}) <= largest fetch "
                f"({self.max_fetch_bytes}) <= {MAX_MESSAGE_BYTES // 2} bytes"
            )
        if self.max_unanswered_requests < 1 or self.max_unanswered_bytes < MAX_MESSAGE_BYTES:
            raise ConfigError(
                "limits: a stream needs room for at least one unanswered request of "
                f"{MAX_MESSAGE_BYTES} bytes"
            )
        if self.max_wait_s <= 0 or self.heartbeat_s <= 0:
            raise ConfigError("limits: the longest wait and the heartbeat must be greater than 0 s")

    def checked(self, batch: Draft) -> Draft:
        """Check a batch that a client has sent, and return it unchanged for appending.

        This computes the checksum of the body and parses it, which takes less than a millisecond
        for 1 MiB of 100 B records. The limits apply after decompression.

        Raises:
            InvalidBatch: too large, empty, an unknown codec, a wrong checksum, count or encoding.
            CodecUnavailable: this node lacks the library to decompress it.
            RecordTooLarge: a record is larger than the limit.
            InvalidArgument: a sequence number is out of range.
        """
        body = batch.body
        if len(body) > self.max_batch_bytes:
            raise InvalidBatch(
                f"the batch has {len(body)} bytes and the limit is {self.max_batch_bytes}: "
                "send its records in several batches"
            )
        if not 1 <= batch.record_count <= MAX_RECORDS_PER_BATCH:
            raise InvalidBatch(
                f"a batch must have 1 to {MAX_RECORDS_PER_BATCH} records, not {batch.record_count}"
            )
        if batch.sequence + batch.record_count > _MAX_UINT64:
            raise InvalidArgument(f"sequence {batch.sequence} is out of range")
        computed = crc32c(body)
        if computed != batch.body_crc:
            raise InvalidBatch(
                f"the checksum of the body is {computed:#010x}, but must be "
                f"{batch.body_crc:#010x}: the batch was damaged in transit, or its producer does "
                "not use CRC-32C"
            )
        try:
            self._check_records(batch)
        except CodecUnavailable as error:
            raise CodecUnavailable(f"the server cannot check this batch: {error}") from error
        return batch

    def _check_records(self, batch: Draft) -> None:
        check = partial(check_records, batch.body, batch.record_count, codec=batch.codec)
        try:
            check(self.max_record_bytes, body_limit_bytes=self.max_batch_bytes)
        except RecordTooLarge:
            from quorumlog.protocol.job_headers import ORIGIN_TOPIC

            # Any record that a topic has accepted must fit, with the headers of a dead letter.
            body = decompress(batch.body, batch.codec, self.max_batch_bytes)
            for record in parse_body(body).records:
                if all(each.key != ORIGIN_TOPIC for each in record.headers):
                    raise
            check(MAX_DELIVERY_BYTES, body_limit_bytes=self.max_batch_bytes)

    def response_bytes(self, requested: int) -> int:
        """The size of a response to a reader that has asked for ``requested``. 0: the default."""
        return min(requested or self.fetch_bytes, self.max_fetch_bytes)

    def check_record_size(self, size_bytes: int) -> None:
        """``size_bytes`` counts the key, the value and the headers."""
        if size_bytes > self.max_record_bytes:
            raise RecordTooLarge(size_bytes, self.max_record_bytes)
