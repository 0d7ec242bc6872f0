"""A partition of the fake cluster. It commits immediately, and has the log's rules for
producers."""

import asyncio
from collections.abc import Container, Sequence
from dataclasses import dataclass, field, replace

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.broker.partition.client_state import ClientState
from quorumlog.errors import (
    DuplicateSequence,
    InvalidBatch,
    OffsetOutOfRange,
    OutOfOrderSequence,
    StaleFencingToken,
    WrongExpectedOffset,
)
from quorumlog.log.batch import SPARSE, Batch, Draft, Kind, join_batches
from quorumlog.log.cleaning.record_filter import with_gaps
from quorumlog.log.records import (
    check_records,
    decode_records,
    encode_body,
    encode_sparse_body,
    iterate_keyed,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, Record, RecordData

REMEMBERED_BATCHES = 5


@dataclass
class FakePartition:
    """``leader`` and ``replicas`` are addresses."""

    topic: str
    number: int
    replicas: list[str]
    leader: str | None
    term: int = 1
    start_offset: int = 0
    batches: list[Batch] = field(default_factory=list)
    producers: dict[tuple[int, int], list[tuple[int, int, int, int]]] = field(default_factory=dict)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    client_state: ClientState = field(default_factory=ClientState)
    group: int = 0

    @property
    def end_offset(self) -> int:
        return self.batches[-1].header.next_offset if self.batches else self.start_offset

    def append(self, message: pb.Batch, timestamp_ms: int) -> tuple[int, int]:
        """Append a batch and return its base offset and timestamp. Raises the errors of a
        broker."""
        if crc32c(message.body) != message.body_crc:
            raise InvalidBatch("checksum")
        check_records(
            message.body, message.record_count, MAX_CONFIGURED_RECORD_BYTES, message.codec
        )
        who = (message.producer_id, message.producer_epoch)
        done = self.producers.setdefault(who, []) if message.producer_id else []
        expected = done[-1][0] + done[-1][1] if done else 0
        for sequence, count, base_offset, stamp in done[-REMEMBERED_BATCHES:]:
            if (sequence, count) == (message.sequence, message.record_count):
                return base_offset, stamp
        if message.fencing_token:
            self.fence(message.fencing_token)
        if message.sequence < expected:
            raise DuplicateSequence("appended long ago")
        if message.sequence > expected:
            raise OutOfOrderSequence(expected, message.sequence)
        base_offset = self.end_offset
        draft = Draft(message.body, message.body_crc, message.record_count, codec=message.codec)
        self.batches.append(
            draft.stamp(len(self.batches) + 1, self.term, base_offset, timestamp_ms)
        )
        done.append((message.sequence, message.record_count, base_offset, timestamp_ms))
        self.changed.set()
        self.changed = asyncio.Event()
        return base_offset, timestamp_ms

    def append_at(self, message: pb.Batch, expected_end: int, timestamp_ms: int) -> tuple[int, int]:
        """Like :meth:`append`, and recognises a repeated batch."""
        done = self.producers.get((message.producer_id, message.producer_epoch), [])
        is_known = any(sequence == message.sequence for sequence, *_ in done)
        if not is_known and self.end_offset != expected_end:
            raise WrongExpectedOffset(expected_end, self.end_offset)
        return self.append(message, timestamp_ms)

    def fence(self, token: int) -> None:
        if token < self.client_state.fencing_token:
            raise StaleFencingToken(token, self.client_state.fencing_token)
        self.client_state = self.client_state.fenced(token)

    def find(self, start: pb.Start) -> int:
        kind = start.WhichOneof("at")
        if kind == "offset":
            if not self.start_offset <= start.offset <= self.end_offset:
                raise OffsetOutOfRange(start.offset, self.start_offset, self.end_offset)
            return start.offset
        if kind == "timestamp_ms":
            for batch in self.batches:
                if batch.header.timestamp_ms >= start.timestamp_ms:
                    return batch.header.base_offset
            return self.end_offset
        return self.end_offset if kind == "latest" else self.start_offset

    def read(self, offset: int, max_bytes: int) -> tuple[bytes, int]:
        """Return complete batches from the one with ``offset``, and the offset after them."""
        self.find(pb.Start(offset=offset))
        chosen: list[Batch] = []
        size_bytes = 0
        for batch in self.batches:
            if batch.header.next_offset <= offset:
                continue
            if chosen and size_bytes + batch.size_bytes > max_bytes:
                break
            chosen.append(batch)
            size_bytes += batch.size_bytes
        next_offset = chosen[-1].header.next_offset if chosen else offset
        return join_batches(chosen), next_offset

    def records(self) -> list[Record]:
        return [
            record
            for batch in self.batches
            if batch.header.kind is Kind.RECORDS
            for record in decode_records(batch.header, batch.body)
        ]

    def compact(self, removed: Container[int]) -> None:
        self.batches = compacted(self.batches, removed)

    def values(self) -> list[bytes | None]:
        return [record.value for record in self.records()]


def compacted(batches: Sequence[Batch], removed: Container[int]) -> list[Batch]:
    """Return ``batches`` without the records at the offsets ``removed``.

    Batches without records become gaps. Every third remains with an empty body, as the newest batch
    of a producer does.
    """
    return list(with_gaps((batch.header, _without(batch, removed)) for batch in batches))


def _without(batch: Batch, removed: Container[int]) -> Batch | None:
    header = batch.header
    if header.kind is Kind.GAP:
        return None
    kept = [
        (delta, encoded)
        for delta, _, _, encoded in iterate_keyed(header, batch.body)
        if header.base_offset + delta not in removed
    ]
    if len(kept) == header.record_count:
        return batch
    if not kept and header.index % 3:
        return None
    body = encode_sparse_body(kept)
    header = replace(header, body_crc=crc32c(body), body_length=len(body), codec=0, flags=SPARSE)
    return Batch(header, header.encode(), body)


def fill(
    partition: FakePartition, values: Sequence[bytes | RecordData], timestamp_ms: int = 1
) -> None:
    """Encode ``values`` as one batch."""
    body = encode_body(
        [value if isinstance(value, RecordData) else RecordData(value) for value in values]
    )
    draft = Draft.of(body, len(values))
    index, term = len(partition.batches) + 1, partition.term
    partition.batches.append(draft.stamp(index, term, partition.end_offset, timestamp_ms))
    partition.changed.set()
    partition.changed = asyncio.Event()


def filled(partition: FakePartition, batches: int = 10, size: int = 10) -> None:
    for number in range(batches):
        fill(partition, [f"{number * size + at}".encode() for at in range(size)], number)
