"""With runs, a fetch and a page have the same result and the same errors as without."""

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import HEADER_SIZE, Draft, Kind, gap_batch, join_batches
from quorumlog.log.format.page import pages_of
from quorumlog.log.segments.scan import check_headers
from support.call_counts import counted_calls

NO_RUNS = SimpleNamespace(
    take=lambda data, at, offset, *_: (at, offset, True, ()),
    skip=lambda data, at, limit, indexes, offsets, *_: (at, indexes.start, offsets.start, True, []),
)


def random_batches(rng):
    """Stretches of similar batches, and others between them."""
    batches, index, offset = [], 1, 0
    for _ in range(rng.randint(1, 5)):
        codec, most_records = rng.choice([0, 0, 1]), rng.choice([1, 1, 9])
        drafts = [
            replace(
                Draft.of(rng.randbytes(rng.randrange(9)), rng.randint(1, most_records)), codec=codec
            )
            for _ in range(rng.choice([3, 50, 150]))
        ]
        last = rng.choice([None, Draft.of(b"c", 0, Kind.COMMAND), Draft.of(bytes(5000), 1)])
        for draft in [*drafts, last]:
            if draft is None:
                batches.append(gap_batch(index, 2, offset, 3, 1, offset))
            else:
                batches.append(draft.stamp(index, 1, offset, offset))
            index, offset = batches[-1].header.next_index, batches[-1].header.next_offset
    return batches


def with_a_fault(rng, batches):
    number = rng.randrange(len(batches))
    before, batch, after = join_batches(batches[:number]), batches[number], batches[number + 1 :]
    stored = bytearray(join_batches([batch]))
    match rng.choice(["none", "bit", "missing", "twice", "field", "end"]):
        case "bit":
            stored[rng.randrange(len(stored))] ^= 1 << rng.randrange(8)
        case "missing":
            stored.clear()
        case "twice":
            stored *= 2
        case "field":
            field = rng.choice(["record_count", "index", "base_offset", "index_count"])
            stored[:HEADER_SIZE] = replace(batch.header, **{field: 0}).encode()
        case "end":
            stored, after = stored[: rng.randrange(len(stored))], []
    return before + bytes(stored) + join_batches(after)


def outcomes(data, batches, rng):
    def limit(most):
        return rng.choice([most, most, rng.randint(1, most)])

    last = batches[-1].header
    limits = limit(last.last_index), limit(max(len(data), 1)), limit(last.next_offset)
    options = {"is_encrypted": rng.random() < 0.2, "check_bodies": rng.random() < 0.5}
    try:
        yield check_headers(data, "file", 0, 1, *limits, limit(10_000), **options)
    except Corrupt as error:
        yield str(error)
    offset = rng.choice([0, limit(20)])
    try:
        for page in pages_of(data, offset, limit(last.next_offset)):
            assert page.size_bytes == len(join_batches(list(page.batches())))
            yield from zip(
                page.batches(), page.base_offsets, page.counts, page.timestamps_ms, strict=True
            )
            offset = page.next_offset
    except ProtocolError as error:
        yield str(error)
    yield offset


@pytest.mark.parametrize("seed", range(60))
def test_runs_change_no_result(seed, monkeypatch):
    rng = random.Random(seed)
    batches = random_batches(rng)
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", rng.choice([100, 500]))
    for attempt in range(4):
        data = with_a_fault(rng, batches)
        with monkeypatch.context() as patch:
            patch.setattr("quorumlog.log.format.page.runs", NO_RUNS)
            patch.setattr("quorumlog.log.segments.scan.runs", NO_RUNS)
            expected = list(outcomes(data, batches, random.Random(attempt)))
        assert list(outcomes(data, batches, random.Random(attempt))) == expected


def test_each_flipped_bit_in_a_run_is_found():
    batches = [Draft.of(b"body", 1).stamp(number + 1, 1, number, 0) for number in range(40)]
    data, size_bytes = join_batches(batches), batches[0].size_bytes

    def span_of(data):
        return check_headers(data, "file", 0, 1, 40, len(data), 40, 40, is_encrypted=False)

    with counted_calls() as calls:
        assert (span_of(data).end, len(next(pages_of(data, 0)))) == (len(data), 40)
    assert (calls["header_at"], calls["decode_batches"]) == (2, 0)  # the first and the last
    for bit in range(8 * size_bytes):
        flipped = bytearray(data)
        flipped[20 * size_bytes + bit // 8] ^= 1 << bit % 8
        pages = pages_of(bytes(flipped), 0)
        assert len(next(pages)) == 20
        with pytest.raises(ProtocolError):
            next(pages)
        if bit < 8 * HEADER_SIZE:
            with pytest.raises(Corrupt, match="batch 21"):
                span_of(bytes(flipped))
