"""Runs of small batches are translated together, with the same result as one by one."""

from dataclasses import replace
from random import Random

import pytest

from quorumlog._base.runtime.varints import varint
from quorumlog._base.scalars import MAX_TIME_MS, MIN_TIME_MS, known_ms
from quorumlog.errors import InvalidBatch, ProtocolError
from quorumlog.log.format import loops
from quorumlog.log.format.batch import (
    CODEC_ZSTD,
    SPARSE,
    TRANSACTIONAL,
    Draft,
    Kind,
    join_batches,
)
from quorumlog.log.format.compression import compress
from quorumlog.log.format.libraries import UNCOMPRESSED
from quorumlog.log.format.records import encode_fields, encode_sparse_body, encode_versions
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming, outgoing
from support.call_counts import counted_calls
from support.kafka_batches import TIME_MS, Sent, batches_in, built, finished, records_in


def content(rng):
    return rng.randbytes(rng.choice([0, 1, 55, 60, 63, 64, 127, 128, 300]))


def native(*records):
    return Draft.of(b"".join(records), len(records))


def of_kafka(records, compression="none", form=incoming.AS_SENT):
    return finished(incoming.draft_of(built(records, compression), Limits(), form))


def with_headers(*headers):
    return of_kafka(
        [Sent(headers=headers)], form=incoming.Form(keeps_body=False, method=UNCOMPRESSED)
    )


def value(rng):
    return encode_fields(content(rng), None, None)


def any_record(rng):
    return encode_fields(
        rng.choice([None, content(rng)]),
        rng.choice([None, content(rng)]),
        rng.choice([None, {"é": b"1", "": b"x" * 70}]),
        timestamp=rng.choice([None, None, -1, 0, MIN_TIME_MS, MAX_TIME_MS, TIME_MS]),
    )


USUAL = {
    "values": lambda rng: native(value(rng)),
    "keys": lambda rng: native(encode_fields(content(rng), content(rng), None)),
    "tombstones": lambda rng: native(encode_fields(None, content(rng), None)),
    "times": lambda rng: native(
        encode_fields(b"v", None, None, timestamp=known_ms(rng.getrandbits(44)))
    ),
    "versions": lambda rng: native(encode_fields(b"v", b"k", None) + encode_versions([7])),
    "transaction": lambda rng: replace(native(value(rng)), flags=TRANSACTIONAL),
    "several values": lambda rng: native(*[value(rng) for _ in range(rng.randrange(1, 4))]),
    "any record": lambda rng: native(any_record(rng)),
    "any records": lambda rng: native(*[any_record(rng) for _ in range(rng.randrange(1, 4))]),
    "null header": lambda rng: with_headers(("a", rng.choice([None, b"", b"1"]))),
    "repeated header": lambda rng: with_headers(("a", b"1"), (rng.choice("ab"), b"2")),
    "kafka": lambda rng: of_kafka([Sent(content(rng))] * rng.randrange(1, 3)),
    "compressed": lambda rng: of_kafka([Sent(bytes(99))], rng.choice(["none", "lz4", "zstd"])),
}
UNUSUAL = {
    "large": native(*[encode_fields(bytes(100), None, None)] * 200),
    "kafka": of_kafka([Sent()]),
    "zstd": replace(Draft.of(compress(encode_fields(bytes(99), None, None)), 1), codec=CODEC_ZSTD),
    "sparse": replace(Draft.of(encode_sparse_body([(1, b"\x0a\x00")]), 3), flags=SPARSE),
    "no records": Draft.of(b"", 0, Kind.NOOP),
    "far future": native(b"\x0a\x0b\x48" + varint(2**64 - 2)),
    "value first": native(b"\x0a\x06\x12\x01v\x0a\x01k\x78\x01"),
    "two values": native(b"\x0a\x06\x12\x01v\x12\x01w", b"\x0a\x00"),
    "bytes as the time": native(b"\x0a\x03\x4a\x01\xff"),
}


def stored(drafts, rng, first_offset=0):
    """With missing offsets, as after compaction or an abort, and with changes of the leader."""
    batches, offset, term, time_ms = [], first_offset, 1, TIME_MS
    for index, draft in enumerate(drafts, 1):
        batches.append(draft.stamp(index, term, offset, time_ms))
        offset += draft.record_count + rng.choice([0, 0, 0, 5])
        term += rng.choice([0, 0, 300])
        time_ms += rng.choice([0, 1, 1000])
    return join_batches(batches)


def translated(data, offset=0, max_bytes=1 << 20, log_start=0, takes_zstd=True):
    steps = outgoing.translate(data, offset, max_bytes, log_start=log_start, takes_zstd=takes_zstd)
    try:
        parts, end = finished(steps)
    except (InvalidBatch, ProtocolError) as error:
        return repr(error)
    return b"".join(parts), end


@pytest.fixture
def checked(monkeypatch):
    """As ``translated``, and compares the result with that of one batch at a time."""

    def translate(data, **options):
        with monkeypatch.context() as patch:
            patch.setattr(outgoing, "MAX_SMALL_BYTES", -1)
            expected = translated(data, **options)
        assert translated(data, **options) == expected
        return expected

    return translate


@pytest.mark.parametrize("name", USUAL)
def test_a_run_has_the_bytes_of_its_batches_alone(checked, name):
    rng, first = Random(1), 1 << 40
    data = stored([USUAL[name](rng) for _ in range(100)], rng, first)
    checked(data)
    checked(memoryview(data), takes_zstd=False)
    for offset in range(first + 1, first + 5):
        checked(data, offset=offset, log_start=rng.choice([0, offset]))
    for max_bytes in (0, *rng.sample(range(len(data)), 4)):
        checked(data, max_bytes=max_bytes)
    with counted_calls() as calls:
        translated(data)
    assert not calls["_convert"]


@pytest.mark.parametrize("name", UNUSUAL)
def test_an_unusual_batch_among_small_ones_is_translated_as_it_is_alone(checked, name):
    rng = Random(1)
    drafts = [native(value(rng)) for _ in range(100)]
    drafts[40] = UNUSUAL[name]
    _, end = checked(stored(drafts, rng))
    assert end >= 99


@pytest.mark.parametrize(
    "draft", [native(*[b"\x0a\x00"] * 25), with_headers(*[(name, b"1") for name in "abcde" * 5])]
)
def test_batches_with_many_records_or_headers_get_more_pauses(checked, draft):
    data = stored([draft] * 200, Random(1))
    checked(data)
    with counted_calls() as calls:
        pauses = list(outgoing.translate(data, 0, 1 << 20, log_start=0, takes_zstd=True))
    assert len(pauses) >= 4
    assert not calls["_convert"]


def test_a_result_that_is_larger_than_the_stored_batches_keeps_to_the_limit(checked):
    data = stored([native(*[b"\x0a\x00"] * 20)] * 100, Random(1))
    result, _ = checked(data, max_bytes=len(data))
    assert len(data) - 300 < len(result) <= len(data)


@pytest.mark.parametrize("name", ["values", "kafka"])
def test_a_corrupt_batch_in_a_run_raises_its_own_error(checked, name):
    rng = Random(1)
    drafts = [USUAL[name](rng) for _ in range(100)]
    assert "ProtocolError" in checked(stored(drafts, rng)[:-1])
    drafts[70] = replace(drafts[70], body_crc=1)
    data = stored(drafts, rng)
    assert "checksum is 0x00000001" in checked(data)
    assert records_in(checked(data, max_bytes=5000)[0])


@pytest.mark.parametrize("body", [b"\x0a\x00" * 2, b"\x0a\x05\x12", b"\x0a\x02\x12\x05"])
def test_a_body_in_a_run_that_does_not_match_its_header_is_refused(checked, body):
    rng = Random(1)
    drafts = [native(value(rng)) for _ in range(100)]
    drafts[70] = Draft.of(body, 1)
    assert "InvalidBatch" in checked(stored(drafts, rng))


def test_each_record_of_a_run_keeps_its_append_time_and_its_leader_epoch():
    draft = native(encode_fields(b"v", None, None))
    data = join_batches([draft.stamp(n + 1, n // 9, 2 * n, TIME_MS + n) for n in range(50)])
    result, end = translated(data)
    assert (records_in(result), end) == ({2 * n: Sent(time_ms=TIME_MS + n) for n in range(50)}, 99)
    found = [(batch.timestamp_type, batch.leader_epoch) for batch in batches_in(result)]
    assert found == [(1, n // 9) for n in range(50)]


@pytest.mark.parametrize("draft", [native(b"\x0a\x03\x12\x01v"), of_kafka([Sent()])])
def test_small_batches_take_few_calls_and_let_other_tasks_run(draft):
    data = stored([draft] * 6000, Random(1))
    with counted_calls() as calls:
        pauses = list(outgoing.translate(data, 0, 1 << 20, log_start=0, takes_zstd=True))
    assert len(pauses) >= 6
    assert calls.total() < 600 or loops.in_use() != "compiled"
