"""The fuzz targets for the record batches of Kafka's producers."""

from functools import cache
from typing import Final

from fuzz.target import Target, WrongResult, expect
from quorumlog.errors import InvalidArgument, InvalidBatch, QuorumlogError, RecordTooLarge
from quorumlog.log.filtering.matching import bounds_of
from quorumlog.log.format.batch import CODEC_KAFKA, Batch, Draft, join_batches
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.libraries import UNCOMPRESSED
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming, outgoing
from support.kafka_batches import CODECS, TIME_MS, Sent, built, finished, repaired

TRANSLATED = incoming.Form(keeps_body=False, method=UNCOMPRESSED)

_LIMITS: Final = Limits(max_record_bytes=9000, max_batch_bytes=64 * 1024)


def _stored(data: bytes, form: incoming.Form) -> Batch:
    return finished(incoming.draft_of(data, _LIMITS, form)).stamp(1, 1, 0, 0)


def _fetched(batch: Batch) -> tuple[bytes, int]:
    data = join_batches([batch])
    parts, end = finished(outgoing.translate(data, 0, 1, log_start=0, takes_zstd=True))
    return b"".join(parts), end


def _columns(batch: Batch) -> list[list[object]]:
    columns = RecordColumns.of_batch(batch.header, batch.body, 0, batch.header.next_offset)
    return [list(column) for column in columns.fields()]


def _check_batch(data: bytes) -> None:
    """A batch that keeps its body is accepted, refused and read as one that is translated."""
    try:
        plain = _stored(data, TRANSLATED)
    except QuorumlogError as expected:
        try:
            _stored(data, incoming.AS_SENT)
        except QuorumlogError as error:
            expect(repr(error) == repr(expected), "both forms have the same error")
            raise
        raise WrongResult(f"a batch keeps its body, but: {expected}") from expected
    count = plain.header.record_count
    try:
        _LIMITS.checked(Draft.of(plain.body, count))
        kept = _stored(data, incoming.AS_SENT)
        expect(decompress(kept.body, kept.header.codec) == plain.body, "both have the same records")
        expect(_columns(kept) == _columns(plain), "native consumers get the same records")
        expect(bounds_of(kept) == bounds_of(plain), "both have the same bounds of times")
        for batch in (plain, kept):
            fetched, end = _fetched(batch)
            expect(end == count, "consumers get all offsets")
            again = finished(incoming.draft_of(fetched, Limits(), TRANSLATED))
            expect(again.record_count == count, "consumers get all records")
    except QuorumlogError as error:
        raise WrongResult(f"an accepted batch is valid, but: {error}") from error


def _check_stored(data: bytes) -> None:
    """Readers refuse a body that no leader has checked, or decode it."""
    body = data[21:]
    codec = CODEC_KAFKA | int.from_bytes(body[:2]) & 7
    draft = Draft(body, 0, int.from_bytes(body[36:40]), codec=codec)
    _columns(draft.stamp(1, 1, 0, 0))
    decompress(body, codec)


@cache
def _batches() -> list[bytes]:
    records = [
        Sent(b"value", b"key", (("a", b"1"), ("a", None), ("é", b""))),
        Sent(None, b"", time_ms=-1),
        Sent(b"x" * 200, time_ms=5),
    ]
    usual = [
        records[0],
        Sent(None, b"", time_ms=TIME_MS - 1),
        Sent(b"x" * 200, time_ms=TIME_MS + 99),
    ]
    singles = [built([record]) for record in records]
    run = [Sent(b"v" * (50 + n % 3), b"k", time_ms=TIME_MS + n) for n in range(90)]
    return [
        *singles,
        built(run),
        built([Sent(bytes(8990))]),
        built(records),
        *(built(usual, name) for name in CODECS),
    ]


KAFKA_BATCH_TARGETS: Final = (
    Target(
        "kafka-batch",
        _check_batch,
        (InvalidArgument, InvalidBatch, RecordTooLarge),
        _batches,
        repaired,
    ),
    Target("kafka-body", _check_stored, (InvalidBatch,), _batches),
)
