"""The unflushed rows of many key indexes."""

from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog.log.key_index.runs.layers import Layers
from quorumlog.log.key_index.runs.rows import State
from quorumlog.log.key_index.store import RowBudget

LIMIT_BYTES = 200_000


def indexes(count):
    disk, budget = MemoryDisk(), RowBudget(LIMIT_BYTES)
    disk.make_directory("data")
    opened = [Layers(disk, "data", f"data/{number}", budget) for number in range(count)]
    for layers in opened:
        layers.open(None)
    return opened


def test_all_indexes_together_stay_within_the_budget_and_lose_nothing():
    opened, names = indexes(20), [b"i%03d" % number for number in range(60)]
    for layers in opened:
        for name in names:
            layers.add({name: bytes(1000)}, State())
            assert sum(each.view.memory.size_bytes for each in opened) <= LIMIT_BYTES
    assert all(list(layers.view.values(name)) for layers in opened for name in names)


def test_a_busy_index_uses_what_idle_and_closed_ones_leave():
    closed, busy, *_ = indexes(20)
    for layers in (closed, busy):
        layers.add({b"i": bytes(LIMIT_BYTES // 3)}, State())
        assert not layers.view.runs
        layers.close()
