"""The options of a producer, and their checks."""

from dataclasses import dataclass
from typing import Generic

from quorumlog.client.client_state import checked_token
from quorumlog.client.defaults import (
    DEFAULT_BATCH_BYTES,
    DEFAULT_BUFFER_BYTES,
    DEFAULT_DELIVERY_TIMEOUT_S,
)
from quorumlog.codec import Codec
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.compression import CODECS, DEFAULT_LEVEL, check_level, require_codec
from quorumlog.log.format.partitioners import PARTITIONERS
from quorumlog.types import MAX_BATCH_BYTES, V


@dataclass(frozen=True, slots=True)
class ProducerOptions(Generic[V]):
    """The options of ``AsyncClient.producer``.

    Attributes:
        batch_bytes: maximum size of a batch, 1 byte to 4 MiB. Larger batches increase throughput
            and memory.
        buffer_bytes: maximum size of all encoded records that are not acknowledged. Sending waits
            when the buffer is full.
        delivery_timeout_s: time after which an unacknowledged record fails, without the time for
            which a quota holds it.
        compression: ``zstd`` or None. A batch that would not get smaller is sent uncompressed. The
            nodes and all consumers need the library too.
        compression_level: 1 (fastest) to 22 (smallest). Compression blocks the event loop: for a
            batch of 1 MiB, 3 to 7 ms at level 3, about 50 ms at 9, nearly a second at 19.
        fencing_token: token of the lock under which this producer writes, 1 to 2^63 - 1. Once a
            partition has a newer token, every record fails with ``StaleFencingToken``. Records that
            were sent before and have no response fail with ``OutcomeUnknown``, which has that error
            as its cause. The token is valid only in the topic that accepts the producer's first
            record.
        topic_id: write only to the topic with this id.
        codec: encodes values. None: values are bytes.
        partitioner: the hash of keys, ``crc32c``, ``murmur2`` or ``crc32``. None: ``crc32c``, or
            the one that has placed the keys of a compacted topic.
    """

    batch_bytes: int = DEFAULT_BATCH_BYTES
    buffer_bytes: int = DEFAULT_BUFFER_BYTES
    delivery_timeout_s: float = DEFAULT_DELIVERY_TIMEOUT_S
    compression: str | None = None
    compression_level: int = DEFAULT_LEVEL
    fencing_token: int | None = None
    topic_id: str | None = None
    codec: Codec[V] | None = None
    partitioner: str | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.batch_bytes <= MAX_BATCH_BYTES:
            raise InvalidArgument(
                f"batch_bytes must be 1 to {MAX_BATCH_BYTES}, not {self.batch_bytes}"
            )
        if self.buffer_bytes < self.batch_bytes:
            raise InvalidArgument(
                f"buffer_bytes must be at least batch_bytes ({self.batch_bytes}), not "
                f"{self.buffer_bytes}"
            )
        if not self.delivery_timeout_s > 0:
            raise InvalidArgument(
                f"delivery_timeout_s must be greater than 0, not {self.delivery_timeout_s}"
            )
        if self.fencing_token is not None:
            checked_token(self.fencing_token)
        if self.partitioner not in (None, *PARTITIONERS):
            raise InvalidArgument(
                f"partitioner must be {', '.join(PARTITIONERS)} or None, not {self.partitioner!r}"
            )
        check_level(self.compression_level)
        if self.compression is not None:
            if self.compression not in CODECS:
                raise InvalidArgument(
                    f"compression must be {', '.join(CODECS)} or None, not {self.compression!r}"
                )
            require_codec(CODECS[self.compression])
