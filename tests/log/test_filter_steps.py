"""A step that filters pages returns what ``matching`` returns for each batch, at a lower cost."""

from dataclasses import replace
from random import Random

import pytest

from quorumlog.errors import Corrupt
from quorumlog.log.config import LogConfig
from quorumlog.log.filtering.matching import bounds_of, joined_bounds, matching
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.filtering.step import Matches, Step
from quorumlog.log.format import page
from quorumlog.log.format.batch import (
    CODEC_ZSTD,
    SPARSE,
    TRANSACTIONAL,
    Draft,
    Kind,
    gap_batch,
    iterate_batches,
    join_batches,
)
from quorumlog.log.format.compression import compress
from quorumlog.log.format.records import encode_body, encode_sparse_body
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment import DATA_START
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming
from quorumlog.types import MAX_BATCH_BYTES, MAX_RECORD_BYTES, RecordData
from sim.disk import SimDisk
from sim.storage.batches import DIRECTORY, SMALL, open_log
from support.call_counts import counted_calls
from support.filters import some_filter, some_records
from support.kafka_batches import Sent, built, finished

RING = KeyRing.generate("k", Random(1).randbytes)
ON_DISK = LogConfig(tail_cache_bytes=0, fsync="never")


def some_draft(rng, form):
    records = some_records(rng)[: rng.choice([1, 1, 1, 20])]
    body, count = encode_body(records), len(records)
    if form == "command":
        return Draft.of(b"a", kind=Kind.COMMAND)
    if form == "zstd":
        return replace(Draft.of(compress(body), count), codec=CODEC_ZSTD)
    if form == "sparse":
        kept = [(2 * at, encode_body([each])) for at, each in enumerate(records)]
        return replace(Draft.of(encode_sparse_body(kept), 2 * count), flags=SPARSE)
    if form == "kafka":
        sent = [Sent(each.value, each.key, (), rng.randrange(60)) for each in records]
        limits = Limits(MAX_RECORD_BYTES, MAX_BATCH_BYTES)
        return finished(incoming.draft_of(built(sent), limits, incoming.AS_SENT))
    return replace(Draft.of(body, count), flags=TRANSACTIONAL if form == "transactional" else 0)


def committed(log, batches):
    log.append(batches)
    log.flush()
    log.advance_commit_floor(log.last_index)
    return log


def mixed_batches(rng):
    others = rng.sample(["command", "gap", "zstd", "sparse", "kafka", "transactional"], 3)
    batches, index, offset = [], 1, 0
    for number in range(80):
        form, time_ms = rng.choice(["plain"] * 9 + others), number // 2
        if form == "gap":
            batches.append(gap_batch(index, 2, offset, 3, 1, time_ms))
        else:
            batches.append(some_draft(rng, form).stamp(index, 1, offset, time_ms))
        index, offset = batches[-1].header.next_index, batches[-1].header.next_offset
    return batches


def single_records(count):
    records = (RecordData(b"%05d" % at, b"%d" % (at % 10), timestamp=at) for at in range(count))
    drafts = (Draft.of(encode_body([each]), 1) for each in records)
    return [draft.stamp(at + 1, 1, at, 0) for at, draft in enumerate(drafts)]


def forward(log, start, end, wanted, max_bytes=1 << 20):
    while start < end:
        data, start = log.scan_encoded(start, end, wanted, max_bytes)
        yield data


def backward(log, start, end, wanted):
    found = []
    while start < end:
        batches, end = log.scan_backward(start, end, wanted)
        found[:0] = batches
    return join_batches(found)


def within(data, start, end):
    """A step may also return batches around the requested offsets."""
    batches = iterate_batches(data)
    return [it for it in batches if it.header.next_offset > start and it.header.base_offset < end]


@pytest.mark.parametrize("seed", range(10))
def test_steps_return_the_matches_of_each_batch(seed, monkeypatch):
    rng = Random(seed)
    monkeypatch.setattr(page, "PAGE_RECORDS", rng.choice([7, 500]))
    batches = mixed_batches(rng)
    config = rng.choice([SMALL, ON_DISK, replace(SMALL, tail_cache_bytes=1 << 20)])
    config = replace(config, keys=rng.choice([None, RING]))
    log = committed(open_log(SimDisk(rng), config), batches)
    for _ in range(12):
        given = dict.fromkeys(["since", "before", "key", "contains"]) | some_filter(rng)
        wanted = ReadFilter(*given.values())
        data = join_batches([match for batch in batches for match in matching(batch, wanted)])
        start, end = sorted(rng.sample(range(log.end_offset + 1), 2))
        expected = within(data, start, end)
        assert within(backward(log, start, end, wanted), start, end) == expected
        steps = forward(log, start, end, wanted, rng.choice([1, 700, 1 << 20]))
        assert within(b"".join(steps), start, end) == expected
    with_records = [batch for batch in batches if batch.header.kind is Kind.RECORDS]
    step = Step(join_batches(with_records), 0, log.end_offset)
    assert step.bounds() == joined_bounds(map(bounds_of, with_records))


@pytest.mark.parametrize("wanted", [ReadFilter(contains=b"0"), ReadFilter(since_ms=0)])
def test_the_matches_before_a_corrupt_batch_arrive_and_the_error_names_its_place(wanted):
    disk, batches = SimDisk(Random(0)), single_records(30)
    log = committed(open_log(disk, ON_DISK), batches)
    path, before = f"{DIRECTORY}/{1:020d}.log", join_batches(batches[:20])
    disk.flip_bit(path, DATA_START + len(before) + 85, 0)
    steps = forward(log, 0, 30, wanted)
    assert next(steps) == before
    for read in lambda: next(steps), lambda: backward(log, 0, 30, wanted):
        with pytest.raises(Corrupt, match=rf"{path}.*\b{DATA_START + len(before)}\b"):
            read()


def test_a_step_ends_before_its_batches_get_too_large_to_decompress():
    body = compress(encode_body([RecordData(bytes(1 << 19))]))
    draft = replace(Draft.of(body, 1), codec=CODEC_ZSTD)
    step = Step(join_batches([draft.stamp(at + 1, 1, at, 0) for at in range(100)]), 0, 100)
    step.add_matches(ReadFilter(), matches := Matches())
    assert step.end == len(matches.batches()) == 8


@pytest.mark.parametrize(
    "wanted", [ReadFilter(key=b"7"), ReadFilter(contains=b"99"), ReadFilter(100, 1900)]
)
def test_a_step_makes_no_call_for_each_small_batch(wanted):
    log = committed(open_log(SimDisk(Random(0)), ON_DISK), single_records(2000))
    with counted_calls() as calls:
        assert any(list(forward(log, 0, 2000, wanted)))
    assert calls.total() < 1000


def test_a_checksum_that_is_wrong_only_once_is_corruption_too(monkeypatch):
    log = committed(open_log(SimDisk(Random(0)), ON_DISK), single_records(3))
    fetched = log.fetch(0, 1, 3)
    flipped = fetched._replace(data=bytes(fetched.data)[:-1] + b"?")
    monkeypatch.setattr(log, "fetch", lambda *_: flipped)
    with pytest.raises(Corrupt) as raised:
        log.scan(0, 3, ReadFilter(key=b"7"))
    assert raised.value.position == DATA_START
