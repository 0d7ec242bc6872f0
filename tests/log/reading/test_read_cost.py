"""What a read costs depends on what is asked for, not on how much the log holds.

Counted in bytes that are read from the disk. The logs were opened again: nothing is in memory.
"""

from collections.abc import Callable
from functools import partial
from itertools import product
from random import Random

import pytest

from quorumlog.embedded import EmbeddedLog
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log
from sim.disk import SimDisk
from sim.storage.batches import DIRECTORY, FixedClock, append, open_log

CONFIG = LogConfig()
AROUND_BYTES = 3 * CONFIG.index_interval_bytes
"""What may be read beside a batch: the sparse index leads to a place before it."""

SHAPES = {"single": (12_000, 1, 10), "hundreds": (150, 100, 100), "large": (12, 1, 200_000)}
"""Batches, records in each, bytes of a value: more than a MiB each."""


def reopened(disk: SimDisk) -> EmbeddedLog:
    return EmbeddedLog(disk, DIRECTORY, CONFIG, FixedClock())


@pytest.fixture(scope="module", params=SHAPES.values(), ids=SHAPES.keys())
def filled(request: pytest.FixtureRequest) -> tuple[SimDisk, int]:
    """A log, and about how many bytes one of its batches has."""
    batches, records, value_bytes = request.param
    disk = SimDisk(Random(1))
    log = open_log(disk, CONFIG)
    append(log, batches, values=[b"x" * value_bytes] * records)
    log.close()
    return disk, records * (value_bytes + 20)


def cost_of(disk: SimDisk, read: Callable[[], object]) -> int:
    before = disk.read_bytes
    read()
    return disk.read_bytes - before


def test_reading_one_record_reads_little_more_than_its_batch(filled: tuple[SimDisk, int]) -> None:
    disk, batch_bytes = filled
    log = reopened(disk)
    middle = log.end_offset // 2
    reads: list[Callable[[], object]] = [
        lambda: next(log.read()),
        lambda: next(log.read(middle)),
        lambda: list(log.read(middle, end=middle + 1)),
        lambda: next(log.read(log.end_offset - 1)),
        lambda: next(log.read(reverse=True)),
        lambda: next(log.read(reverse=True, end=middle)),
        lambda: list(log.read(middle, end=middle + 1, reverse=True)),
        lambda: log.offset_for_time(log._source.last_timestamp_ms // 2),
    ]
    for number, read in enumerate(reads):
        # A batch is read once for its size, and once whole.
        assert cost_of(disk, read) <= 3 * batch_bytes + AROUND_BYTES, number
    log.close()


def test_reading_many_records_reads_at_most_twice_their_size(filled: tuple[SimDisk, int]) -> None:
    disk, batch_bytes = filled
    log = reopened(disk)
    end = log.end_offset
    whole = cost_of(disk, lambda: list(log.read()))
    # A list ends where the next batch would be too much, which is then read again.
    assert whole < 1.3 * len(disk.content(f"{DIRECTORY}/{1:020d}.log")) + AROUND_BYTES
    for share, is_reverse in product((2, 5, 20), (False, True)):
        records = log.read(end - end // share, reverse=is_reverse)
        part = cost_of(disk, partial(list, records))
        assert part <= 2 * whole / share + 3 * batch_bytes + AROUND_BYTES
    log.close()


def test_a_batch_whose_body_fills_the_limit_of_a_fetch_is_read_once() -> None:
    disk = SimDisk(Random(1))
    log = open_log(disk, CONFIG)
    body_bytes = append(log, 3, values=[b"x" * 100_000])[0].header.body_length
    log.close()
    log = open_log(disk, CONFIG)
    assert log.fetch(0, body_bytes, 3).next_offset == 1
    assert cost_of(disk, lambda: log.fetch(1, body_bytes, 3)) < 1.1 * body_bytes
    log.close()


def test_a_sequential_reader_needs_no_search_despite_other_readers() -> None:
    disk = SimDisk(Random(1))
    log = open_log(disk, CONFIG)
    append(log, 5_000)
    others = []
    for _ in range(40):
        log.roll()
        others.append(append(log)[0].header.index)
    log.close()

    def read(log: Log, between: Callable[[], object]) -> int:
        stream = log.stream(1, 4096)
        cost = 0
        for _ in range(7):
            cost += cost_of(disk, lambda: next(stream))
            between()
        return cost

    log = open_log(disk, CONFIG)
    alone = read(log, lambda: None)
    # More segments than are kept warm: what is known of the first one is forgotten.
    assert read(log, lambda: [log.slice(index, 1) for index in others]) <= alone
    log.close()
