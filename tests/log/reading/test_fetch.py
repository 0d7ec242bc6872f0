"""A fetch of small batches, from memory and from files, with and without encryption."""

from dataclasses import replace
from itertools import product
from random import Random

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import SPARSE, Draft, Kind, gap_batch, join_batches, size_of
from quorumlog.log.segments.key_ring import KeyRing
from sim.disk import SimDisk
from sim.storage.batches import open_log
from support.call_counts import counted_calls

KEYS = KeyRing.generate("key", Random(1).randbytes)
DRAFTS = {
    "plain": Draft.of(b"body", 1),
    "large": Draft.of(bytes(5000), 3),
    "command": Draft.of(b"command", 0, Kind.COMMAND),
    "codec": replace(Draft.of(b"frame", 1), codec=1),
    "sparse": replace(Draft.of(b"", 2), flags=SPARSE),
}


@pytest.fixture(params=["memory", "file", "encrypted"])
def log_of(request):
    logs = []

    def log_of(kinds):
        disk = SimDisk(Random(1))
        config = LogConfig(keys=KEYS if request.param == "encrypted" else None)
        log, batches = open_log(disk, config), []
        for kind in kinds:
            index, offset = log.next_index, log.end_offset
            if kind == "gap":
                batches.append(gap_batch(index, 2, offset, 3, 1, 0))
            else:
                batches.append(DRAFTS[kind].stamp(index, 1, offset, 0))
            log.append(batches[-1:])
        log.flush()
        if request.param != "memory":
            log.close()
            log = open_log(disk, config)
        logs.append(log)
        return log, [batch for batch in batches if batch.header.kind is Kind.RECORDS]

    yield log_of
    for log in logs:
        log.close()


@pytest.mark.parametrize("kind", [*DRAFTS, "gap"])
def test_a_fetch_is_plain_unless_a_batch_needs_a_second_look(log_of, kind):
    log, with_records = log_of(["plain", kind, "plain"])
    data, next_offset, is_plain = log.fetch(0, 100_000, log.end_offset)
    assert (data, next_offset) == (join_batches(with_records), log.end_offset)
    assert is_plain == (kind in ("plain", "large", "command"))
    assert log.fetch(0, 100_000, 1).is_plain


def test_a_fetch_makes_no_object_for_a_batch(log_of):
    log, with_records = log_of(["plain", "gap"] * 300)
    log.fetch(0, 1, log.end_offset)  # opens the file
    with counted_calls() as calls:
        fetched = log.fetch(0, 100_000, log.end_offset)
    assert fetched.data == join_batches(with_records)
    assert calls.total() - 2 * calls["SegmentCipher._decrypted"] < 100


@pytest.mark.parametrize("seed", range(3))
def test_a_fetch_near_the_end_is_an_ordinary_one_from_the_last_64_kib_in_memory(log_of, seed):
    log, batches = log_of([*Random(seed).choices([*DRAFTS, "gap"], k=120), "plain"])
    for batch in batches:
        index, offset = batch.header.index, batch.header.next_offset - 1
        is_near = index >= log.memory_index and size_of(log.slice(index, 1 << 30)) <= 64 * 1024
        assert log.is_near_end(offset) == is_near
        for max_bytes, end in product([1, 168, 6000, 1 << 20], [offset + 1, log.end_offset]):
            expected = log.fetch(offset, max_bytes, end) if is_near else None
            assert log.fetch_near_end(offset, max_bytes, end) == expected
