"""Random batches of all kinds, with and without the versions of their keys."""

from dataclasses import replace

from quorumlog.log.format.batch import SPARSE, Draft, Kind, gap_batch
from quorumlog.log.format.compression import shrink
from quorumlog.log.format.records import encode_record, encode_sparse_body, encode_versions
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming
from quorumlog.types import RecordData
from support.kafka_batches import Sent, built, finished

_UNUSUAL = ["gap", "sparse", "kafka", "zstd", "unversioned", "keyless", "large"]


def mixed_batches(rng, count):
    """Consecutive batches from index 1 and offset 0 on."""
    kinds = ["plain", "plain", *rng.sample(_UNUSUAL, rng.randrange(len(_UNUSUAL)))]
    batches, offset = [], 0
    for index, kind in enumerate(rng.choices(kinds, k=count), 1):
        if kind == "gap":
            batches.append(gap_batch(index, 1, offset, rng.randint(1, 3), 1, index))
        else:
            batches.append(_draft(rng, kind).stamp(index, 1, offset, index))
        offset = batches[-1].header.next_offset
    return batches


def single_batches(count):
    """As a service writes them: each has one record."""
    drafts = (
        Draft.of(encode_record(RecordData(b"v" * 200, b"key")) + encode_versions([version]), 1)
        for version in range(count)
    )
    return [draft.stamp(at + 1, 1, at, at) for at, draft in enumerate(drafts)]


def records_of_each(batches):
    """The records with their versions, from the decoder of single batches."""
    kept = [batch for batch in batches if batch.header.kind is Kind.RECORDS]
    return [record for batch in kept for record in decode_versioned(batch.header, batch.body)]


def with_times(records, length=6):
    """The first fields of each record, and its event time, which comparisons ignore."""
    return [(*record[:length], record.event_time_ms) for record in records]


def _draft(rng, kind):
    count = 40 if kind == "large" else rng.choice([1, 1, 1, 4])
    records = [_record(rng, kind) for _ in range(count)]
    if kind == "kafka":
        data = built([Sent(value=each.value, key=each.key) for each in records])
        return finished(incoming.draft_of(data, Limits(), incoming.AS_SENT))
    kept = [each for each in enumerate(records) if kind != "sparse" or rng.random() < 0.6]
    fields = [(delta, encode_record(record)) for delta, record in kept]
    versions = encode_versions([rng.randrange(300) for _, each in kept if each.key is not None])
    if kind == "sparse":
        return replace(Draft.of(encode_sparse_body(fields) + versions, count), flags=SPARSE)
    body = b"".join(field for _, field in fields) + (b"" if kind == "unversioned" else versions)
    body, codec = shrink(body, 3) if kind == "zstd" else (body, 0)
    return replace(Draft.of(body, count), codec=codec)


def _record(rng, kind):
    return RecordData(
        b"z" * 2000 if kind == "zstd" else rng.choice([None, b"", rng.randbytes(30)]),
        rng.choice([b"", b"a", b"ab", *([None] if kind == "keyless" else [])]),
        rng.choice([None, {"type": b"rare"}, {"type": b"usual"}]),
        timestamp=rng.choice([None, None, 7]),
    )
