"""A node's process puts off full collections, and still frees its cycles."""

import asyncio
import gc
import sys
import weakref
from collections.abc import Iterator

import pytest

from quorumlog._base.runtime import collector
from quorumlog._base.runtime.collector import FullCollectionLimit, collect_regularly
from support.skips import not_applicable

pytestmark = pytest.mark.skipif(
    sys.version_info >= (3, 14) and gc.get_threshold()[2] == 0,
    reason=not_applicable("the incremental collector has no full collections"),
)


class Process:
    """What the limit sees. Each reading of the clock takes 0.1 s, and so does each collection."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.blocks = 1000

    def read_clock(self) -> float:
        self.now_s += 0.1
        return self.now_s


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[Process]:
    """A limit is in force, in a heap without the objects of other tests."""
    monkeypatch.setattr(collector, "_ALLOCATIONS_PER_COLLECTION", 1000)
    process, thresholds = Process(), gc.get_threshold()
    limit = FullCollectionLimit(process.read_clock, lambda: process.blocks)
    gc.collect()
    gc.freeze()
    gc.callbacks.append(limit)
    yield process
    gc.callbacks.remove(limit)
    gc.set_threshold(*thresholds)


def allocate(count: int = 20_000) -> None:
    """Make objects old, as the batches of a node do."""
    _ = [[] for _ in range(count)]


@pytest.mark.parametrize(
    ("waited_s", "blocks", "is_freed"),
    [(0, 9000, False), (100, 1000, False), (100, 1250, True), (2000, 1000, True)],
)
def test_an_old_cycle_is_freed_after_a_rest_and_growth_or_after_a_long_rest(
    process: Process, waited_s: float, blocks: int, is_freed: bool
) -> None:
    cycle = Cycle()
    gc.collect()
    old, young = weakref.ref(cycle), weakref.ref(Cycle())
    del cycle
    process.now_s += waited_s
    process.blocks = blocks
    allocate()
    assert young() is None
    assert (old() is None) is is_freed


@pytest.mark.usefixtures("process")
def test_the_timer_starts_one_collection_although_the_objects_have_hardly_grown() -> None:
    loop = asyncio.new_event_loop()
    gc.collect()
    young = weakref.ref(Cycle())
    collect_regularly(loop)
    allocate(200)
    loop.close()
    assert young() is None
    assert gc.get_threshold()[0] == 1000
