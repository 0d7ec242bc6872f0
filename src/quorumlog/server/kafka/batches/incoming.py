"""Turns the batch of a Kafka producer into a *draft*: a batch of ours that has no offsets yet.

Produce calls :func:`draft_of` for each partition. The draft keeps Kafka's *body*, the part of the
batch that its checksum covers. The records are translated into our own body in three cases:

- The topic has a key index, which adds versions to the body.
- The topic has ``LogAppendTime``. Our body has no times then, so the time of the append counts.
- The batch is not a usual one (``check`` in ``log/format/loops/plain/from_kafka.py``).

The functions are generators that yield no values. Each ``yield`` is a pause in which the caller
(``in_steps``) can let other tasks run, and the result is the generator's return value.
"""

from collections.abc import Generator
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidArgument, InvalidBatch, RecordTooLarge
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    MAX_RECORDS_PER_BATCH,
    TRANSACTIONAL,
    Draft,
    Kind,
)
from quorumlog.log.format.compression import pack
from quorumlog.log.format.kafka import compression, layout
from quorumlog.log.format.kafka.errors import BatchTooLarge as BatchTooLarge
from quorumlog.log.format.kafka.errors import InvalidRecord as InvalidRecord
from quorumlog.log.format.kafka.errors import InvalidTimestamp as InvalidTimestamp
from quorumlog.log.format.kafka.errors import OldFormat as OldFormat
from quorumlog.log.format.kafka.layout import BodyFields
from quorumlog.log.format.kafka.work import WorkMeter
from quorumlog.log.format.libraries import METHOD_MASK, NAMES
from quorumlog.log.format.loops import from_kafka
from quorumlog.protocol.topic_config import AS_PRODUCED
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.kafka.settings.producing import NO_RULES, BatchRules, rules_of
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, Buffer


class Form(NamedTuple):
    """How a topic stores the batches of Kafka's producers.

    Attributes:
        keeps_body: a usual batch is not translated.
        method: the method of compression. None: that of the producer.
    """

    keeps_body: bool
    method: int | None


AS_SENT: Final = Form(keeps_body=True, method=None)

_RECORDS: Final = Kind.RECORDS  # an attribute of an enum is slow


class TopicRules:
    """The form and the rules of each topic, which are looked up once for all its batches."""

    def __init__(self, broker: MetadataBroker) -> None:
        self._broker = broker
        self._metadata = broker.known_metadata
        self._known: dict[str, tuple[Form, BatchRules]] = {}
        self._known_at = -1
        """The applied index of the metadata for which ``_known`` is true."""

    def of(self, topic: str) -> tuple[Form, BatchRules]:
        """Return them for a batch that arrives now. The topic need not exist."""
        metadata = self._metadata
        if self._known_at != metadata.applied_index:
            self._known, self._known_at = {}, metadata.applied_index
        if topic in self._known:
            return self._known[topic]
        form, rules = _form_of(metadata, topic), rules_of(self._broker, topic)
        # Other rules depend on the time.
        if rules is NO_RULES and metadata.has_topic(topic):
            self._known[topic] = form, rules
        return form, rules


def draft_of(
    records: Buffer, limits: Limits, form: Form, rules: BatchRules = NO_RULES
) -> Generator[None, None, Draft]:
    """Check ``records``, which must be exactly one batch, and return its draft. That has the id,
    the epoch and the sequence of an idempotent producer.

    The draft of a transaction has the flag TRANSACTIONAL. Its body lacks Kafka's attribute for
    that, because consumers get no markers that would end the transaction.

    Raises:
        RecordTooLarge: as for native producers, an event time counts as 8 bytes.
        InvalidBatch: the batch is damaged. Its subclasses in ``log/format/kafka`` name other
            reasons.
        InvalidArgument: the producer has an id, but no epoch or sequence.
        CodecUnavailable: the library of the producer's or the topic's method is not installed.
    """
    record_bytes, batch_bytes = limits.max_record_bytes, limits.max_batch_bytes
    checksum = _check_frame(records, batch_bytes)
    if rules.max_sent_bytes is not None:
        if len(records) > rules.max_sent_bytes:
            raise BatchTooLarge(
                rules.max_sent_bytes, "as it was sent, the topic's max.message.bytes"
            )
        record_bytes = MAX_CONFIGURED_RECORD_BYTES
    # A copy, because the log keeps the body, and a view would keep the whole request in memory.
    body = bytes(records[layout.PREFIX.size :])
    sent = layout.fields_of(body)
    _check_fields(sent)
    work = WorkMeter()
    sent_method = sent.attributes & METHOD_MASK
    method = sent_method if form.method is None else form.method
    data = body[layout.FIELDS.size :]
    plain = data
    if sent_method:
        plain = yield from compression.decompress(data, sent_method, batch_bytes, work)
        record_bytes = min(record_bytes, rules.max_decompressed_bytes)
    bounds = None
    if form.keeps_body and rules.times is not None:
        bounds = yield from from_kafka.check(plain, sent, record_bytes, batch_bytes, work)
    # For a time that the topic refuses, the translation names the error.
    if bounds and rules.times and bounds[0] in rules.times and bounds[1] in rules.times:
        smallest_ms, largest_ms = bounds
        is_changed = method != sent_method or not compression.is_portable(data, method)
        if is_changed:
            data = yield from compression.compress(plain, method, work)
        # As Kafka does, correct the largest time, and clear the attributes that only a broker sets.
        if is_changed or sent.attributes != method or sent.largest_time_ms != largest_ms:
            corrected = sent._replace(attributes=method, largest_time_ms=largest_ms)
            body = layout.FIELDS.pack(*corrected) + data
            checksum = crc32c(body)
        if len(body) <= batch_bytes:
            bounded = CODEC_BOUNDED if smallest_ms == sent.base_time_ms else 0
            return _draft(body, checksum, CODEC_KAFKA | method | bounded, sent)
    translated = yield from _translated(plain, sent, record_bytes, batch_bytes, rules, work)
    body, codec = yield from pack(translated, method, work)
    return _draft(body, crc32c(body), codec, sent)


def fields_in(records: Buffer) -> BodyFields:
    """The fields of a batch that :func:`draft_of` has refused for its size."""
    return layout.fields_of(records[layout.PREFIX.size : layout.HEADER_SIZE])


def _translated(
    plain: bytes,
    sent: BodyFields,
    record_bytes: int,
    batch_bytes: int,
    rules: BatchRules,
    work: WorkMeter,
) -> Generator[None, None, bytes]:
    """Translate, with errors that say how the topic's settings of sizes apply."""
    steps = from_kafka.translate(plain, sent, record_bytes, batch_bytes, work, rules.times)
    try:
        return (yield from steps)
    except RecordTooLarge as error:
        if sent.attributes & METHOD_MASK and record_bytes == rules.max_decompressed_bytes:
            raise InvalidRecord(f"max.decompressed.message.bytes is exceeded: {error}") from error
        if rules.max_sent_bytes is not None:
            counted = "in one record, which no max.message.bytes allows"
            raise BatchTooLarge(record_bytes, counted) from error
        raise


def _form_of(metadata: MetadataState, topic: str) -> Form:
    if not metadata.has_topic(topic):
        return AS_SENT
    config = metadata.topic(topic).config
    if config.compression != AS_PRODUCED:
        return Form(not config.key_index, NAMES.index(config.compression))
    return Form(keeps_body=False, method=None) if config.key_index else AS_SENT


def _draft(body: bytes, checksum: int, codec: int, sent: BodyFields) -> Draft:
    if sent.producer_id <= 0:
        return Draft(body, checksum, sent.record_count, _RECORDS, codec)
    if sent.producer_epoch < 0 or sent.base_sequence < 0:
        raise InvalidArgument("a batch with a producer id needs an epoch and a sequence")
    producer = sent.producer_id, sent.producer_epoch, sent.base_sequence
    flags = TRANSACTIONAL if sent.attributes & layout.TRANSACTIONAL else 0
    return Draft(body, checksum, sent.record_count, _RECORDS, codec, *producer, flags)


def _check_fields(sent: BodyFields) -> None:
    count, last_delta = sent.record_count, sent.last_delta
    if sent.attributes & layout.CONTROL:
        raise InvalidRecord("clients cannot write control batches")
    if sent.attributes & layout.TRANSACTIONAL and sent.producer_id <= 0:
        raise InvalidRecord("a transactional batch needs a producer id")
    if count < 1 or last_delta != count - 1:
        raise InvalidRecord(f"a batch cannot have {count} records and the last delta {last_delta}")
    if count > MAX_RECORDS_PER_BATCH:
        raise InvalidRecord(f"a batch can have {MAX_RECORDS_PER_BATCH} records, not {count}")


def _check_frame(records: Buffer, max_batch_bytes: int) -> int:
    """Check that ``records`` is one whole batch of the present format, and return its checksum."""
    size_bytes = len(records)
    if size_bytes > layout.MAGIC_AT and records[layout.MAGIC_AT] < layout.MAGIC:
        raise OldFormat(
            f"message format {records[layout.MAGIC_AT]} is not supported: "
            "use a client for Kafka 0.11 or newer"
        )
    if not size_bytes:
        raise InvalidRecord("a partition of a Produce request must have one batch, not none")
    if size_bytes < layout.HEADER_SIZE:
        raise InvalidBatch(f"a batch has at least {layout.HEADER_SIZE} bytes, not {size_bytes}")
    _, length, _, magic, checksum = layout.PREFIX.unpack_from(records)
    end = layout.LENGTH_END + length
    if magic != layout.MAGIC:
        raise InvalidBatch(f"the magic of the batch is {magic}, but must be {layout.MAGIC}")
    if not layout.HEADER_SIZE <= end <= size_bytes:
        raise InvalidBatch(f"the batch has {size_bytes} bytes, but its header says {end}")
    if end < size_bytes:
        raise InvalidRecord(
            f"{size_bytes - end} bytes follow the batch: send one batch for each partition"
        )
    if size_bytes - layout.HEADER_SIZE > max_batch_bytes:
        raise BatchTooLarge(max_batch_bytes)
    computed = crc32c(memoryview(records)[layout.PREFIX.size :])
    if computed != checksum:
        raise InvalidBatch(
            f"the checksum of the batch is {computed:#010x}, but must be {checksum:#010x}: "
            "it was damaged in transit"
        )
    return computed
