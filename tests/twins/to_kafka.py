import struct
from dataclasses import replace
from random import Random

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    HEADER_SIZE,
    SPARSE,
    TRANSACTIONAL,
    Draft,
    join_batches,
)
from quorumlog.log.format.kafka.layout import PREFIX
from quorumlog.log.format.kafka.work import WorkMeter, at_once
from quorumlog.log.format.loops.plain import from_kafka
from quorumlog.log.format.records import encode_body, encode_versions
from support.kafka_batches import CODECS, TIME_MS, built
from support.kafka_odd_batches import ODD_FORMS, odd_batch, usual_lz4_batch
from twins.bodies import count_of, some_record
from twins.case import Case
from twins.from_kafka import some_kafka_body, some_sent, translate


def some_plain_body(rng):
    """That of a native producer, or a translation, which has null and repeated headers."""
    if rng.random() < 0.3:
        return translate(from_kafka, some_kafka_body(rng))
    body = encode_body([some_record(rng) for _ in range(rng.choice((1, 1, 2, 3, 8)))])
    return body + encode_versions(rng.choice([(), (), (7, 300)]))


def encode(loops, body):
    rng, count = Random(body), count_of(body)
    deltas = rng.choice([range(count), sorted(rng.sample(range(20_000), count))])
    skipped = rng.choice([0, 0, *deltas[-2:]])
    data = rng.choice([body, memoryview(body)])
    return at_once(loops.encode(data, deltas, skipped, TIME_MS, WorkMeter()))


def some_draft(rng):
    if rng.random() < 0.6:
        body = some_plain_body(rng)
        flags = rng.choices([0, TRANSACTIONAL, SPARSE], [20, 5, 1])[0]
        return replace(Draft.of(body, count_of(body)), flags=flags)
    records = [some_sent(rng) for _ in range(rng.choice((1, 1, 3)))]
    form = rng.choice([*CODECS, *ODD_FORMS, "none", "usual lz4"])
    if form in CODECS:
        batch = built(records, form)
    else:
        batch = odd_batch(records, form) if form in ODD_FORMS else usual_lz4_batch(records)
    body = batch[PREFIX.size :]
    codec = CODEC_KAFKA | rng.choice([0, CODEC_BOUNDED]) | body[1]
    return replace(Draft.of(body, len(records)), codec=codec)


def some_batches(rng):
    drafts = [some_draft(rng) for _ in range(rng.choice((1, 2, 5)))]
    return join_batches([it.stamp(1, 300 * n, n << 33, TIME_MS + n) for n, it in enumerate(drafts)])


def with_body_checksums(data):
    data, at = bytearray(data), 0
    while at + HEADER_SIZE <= len(data):
        end = at + HEADER_SIZE + int.from_bytes(data[at + 8 : at + 12], "little")
        data[at + 4 : at + 8] = crc32c(bytes(data[at + HEADER_SIZE : end])).to_bytes(4, "little")
        at = end
    return bytes(data)


def run(loops, data):
    rng = Random(data)
    at, max_bytes = rng.choice([0, 3]), rng.choice([1 << 20, 1 << 20, rng.randint(0, len(data))])
    steps = loops.run(memoryview(bytes(at) + data), at, max_bytes, rng.random() < 0.5, WorkMeter())
    try:
        return at_once(steps)
    except struct.error:
        return "no log has such a term, offset or time"


CASES = [
    Case("encode", "to_kafka", encode, some_plain_body),
    Case("run", "to_kafka", run, some_batches, with_body_checksums),
]
