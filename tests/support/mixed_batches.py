"""Random records in all kinds of batches, for comparing a reader of pages with single batches."""

from dataclasses import replace

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.client.models import in_partition
from quorumlog.log.format.batch import CODEC_ZSTD, Batch, Draft, Kind
from quorumlog.log.format.compression import compress
from quorumlog.log.format.records import decode_records, encode_body, encode_versions
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming
from quorumlog.types import RecordData, given_time_ms
from support.kafka_batches import Sent, built, finished

_CONTENTS = (None, b"", b"text", 'é "\\\n\x00'.encode(), b"\xff\x0a", b"=1", b"a;-b", b"x" * 200)


def mixed_drafts(rng, count, kinds=("plain", "zstd", "kafka", "versions")):
    """Runs of one kind alternate, so that some pages are plain. Most batches have one record."""
    drafts = []
    while len(drafts) < count:
        kind = rng.choice(["plain", *kinds])
        drafts += [_draft(rng, kind) for _ in range(rng.choice([1, 2, 12]))]
    return drafts[:count]


def stamped(drafts):
    """The batches of a log that has ``drafts``. Each has another append time."""
    batches, offset = [], 0
    for index, draft in enumerate(drafts, 1):
        batches.append(draft.stamp(index, 1, offset, 1000 + 377 * index))
        offset += draft.record_count
    return batches


def with_body(batch, body):
    """``batch`` with another body, and with checksums that match it."""
    header = replace(batch.header, body_crc=crc32c(body), body_length=len(body), codec=0)
    return Batch(header, header.encode(), body)


def decoded_singly(batches, start=0, end=None, topic="t"):
    """The records ``[start, end)`` of ``batches`` in partition 0, from the decoder of one batch."""
    return [
        in_partition(record, topic, 0)
        for batch in batches
        if batch.header.kind is Kind.RECORDS
        for record in decode_records(batch.header, batch.body, start)
        if end is None or record.offset < end
    ]


def fields_of(records):
    return [(*record[:5], given_time_ms(record)) for record in records]


def _draft(rng, kind):
    count = rng.choice([1, 1, 1, 1, 3, 20])
    if kind == "kafka":
        headers = [("a", b"1"), ("null", None), ("a", rng.choice([None, b"2"]))]
        sent = [
            Sent(value=rng.choice(_CONTENTS), headers=headers[: rng.randrange(4)])
            for _ in range(count)
        ]
        return finished(incoming.draft_of(built(sent), Limits(), incoming.AS_SENT))
    body = encode_body([_record(rng) for _ in range(count)])
    if kind == "zstd":
        return replace(Draft.of(compress(body), count), codec=CODEC_ZSTD)
    return Draft.of(body + encode_versions([1] * count if kind == "versions" else []), count)


def _record(rng):
    names = rng.sample(["a", "é", '"'], rng.choice([0, 0, 1, 3]))
    headers = {name: rng.choice(_CONTENTS[1:]) for name in names}
    time_ms = rng.choice([None, None, 0, -1, 1_700_000_000_999])
    return RecordData(rng.choice(_CONTENTS), rng.choice(_CONTENTS), headers, timestamp=time_ms)
