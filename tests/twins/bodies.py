"""Random records and plain bodies, as our encoder and protobuf's write them."""

from quorumlog.errors import InvalidBatch
from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.log.format.messages import parse_body
from quorumlog.log.format.records import encode_body, encode_versions
from quorumlog.types import RecordData

NAMES = ("type", "traceparent", "", "größe", "类型", "n" * 200, *"abcdefghij")
TIMES_MS = (0, -1, 1_800_000_000_000, -62_135_596_800_000, 253_402_300_799_999)


def some_bytes(rng):
    """Their sizes are near those at which a varint gets longer."""
    sizes = (0, 1, 5, 5, 20, 20, 63, 64, 127, 128) if rng.random() < 0.99 else (8192, 16_384)
    return rng.randbytes(rng.choice(sizes))


def some_record(rng):
    value, key = (some_bytes(rng) if rng.random() < 0.8 else None for _ in range(2))
    names = rng.choice([(), NAMES[:2], NAMES[:2], rng.sample(NAMES, rng.randrange(12))])
    time_ms = rng.choice(TIMES_MS) if rng.random() < 0.2 else None
    return RecordData(value, key, {name: some_bytes(rng) for name in names}, timestamp=time_ms)


def some_body(rng):
    """One or several joined bodies. Some have versions, and some null headers."""
    parts = []
    for _ in range(rng.choice((1, 1, 2))):
        records = [some_record(rng) for _ in range(rng.choice((1, 1, 2, 3, 8)))]
        body = encode_body(records)
        if rng.random() < 0.3:
            batch = RecordBatch.FromString(body)
            for record in batch.records:
                for header in record.headers:
                    header.is_null = not header.value and rng.random() < 0.5
            body = batch.SerializeToString()
        if rng.random() < 0.3:
            keyed = [each for each in records if each.key is not None]
            body += encode_versions([rng.choice((0, 127, 128, 2**62)) for _ in keyed])
        parts.append(body)
    return b"".join(parts)


def count_of(body):
    """The records in `body`, or 1 if it is invalid."""
    try:
        return len(parse_body(body).records)
    except InvalidBatch:
        return 1
