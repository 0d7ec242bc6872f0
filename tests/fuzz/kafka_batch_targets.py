"""The fuzz target for the record batches of Kafka's producers."""

from functools import cache
from typing import Final

from fuzz.target import Target, WrongResult, expect
from quorumlog.broker.limits import Limits
from quorumlog.errors import InvalidBatch, QuorumlogError, RecordTooLarge
from quorumlog.kafka.batches import incoming, outgoing
from quorumlog.log.format.batch import Draft, join_batches
from support.kafka_batches import CODECS, Sent, built, finished, repaired

_LIMITS: Final = Limits(max_record_bytes=512, max_batch_bytes=64 * 1024)


def _draft(data: bytes) -> Draft:
    limits = _LIMITS.max_record_bytes, _LIMITS.max_batch_bytes
    return finished(incoming.translate(data, *limits)).draft


def _check_batch(data: bytes) -> None:
    draft = _draft(data)
    stored = join_batches([draft.stamp(1, 1, 0, 0)])
    try:
        _LIMITS.checked(draft)
        fetched, end = finished(outgoing.translate(stored, 0, 1))
    except QuorumlogError as error:
        raise WrongResult(f"an accepted batch is valid, but: {error}") from error
    expect(end == draft.record_count, "consumers get all offsets")
    again = finished(incoming.translate(fetched, 1 << 20, 1 << 20)).draft
    expect(again.record_count == draft.record_count, "consumers get all records")


@cache
def _batches() -> list[bytes]:
    records = [
        Sent(b"value", b"key", (("a", b"1"), ("a", None), ("é", b""))),
        Sent(None, b"", time_ms=-1),
        Sent(b"x" * 200, time_ms=5),
    ]
    return [built([record]) for record in records] + [built(records, name) for name in CODECS]


KAFKA_BATCH_TARGETS: Final = (
    Target("kafka-batch", _check_batch, (InvalidBatch, RecordTooLarge), _batches, repaired),
)
