"""The logs of a node share one limit for the batches that they keep in memory."""

from random import Random
from threading import Thread

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch
from quorumlog.log.log import Log
from quorumlog.log.memory.layout import Layout
from quorumlog.log.memory.tail_budget import BATCH_COST_BYTES, NODE_BYTES, TailBudget
from quorumlog.replication.group_files import GroupFiles
from quorumlog.types import NodeId, RaftGroupId
from sim.disk import SimDisk
from sim.storage.batches import FixedClock, append, content, plain

BATCHES = 64
"""The budget of these tests has room for about this many small batches."""
LIMIT_BYTES = BATCHES * BATCH_COST_BYTES


def sharing_logs(count: int, tail_cache_bytes: int = LIMIT_BYTES) -> list[Log]:
    disk, budget = SimDisk(Random(1)), TailBudget(LIMIT_BYTES)
    config = LogConfig(tail_cache_bytes=tail_cache_bytes)
    return [
        Log.open(disk, f"log-{number}", config, FixedClock(), tail_budget=budget)
        for number in range(count)
    ]


def in_memory(log: Log) -> int:
    return log.next_index - log.memory_index


def write(log: Log, value: bytes = b"value") -> None:
    append(log, values=[value])
    log.flush()


def test_many_logs_keep_their_newest_batches_within_one_limit() -> None:
    logs = sharing_logs(10)
    for _ in range(20):
        for log in logs:
            write(log)
            assert sum(map(in_memory, logs)) <= BATCHES
    assert min(map(in_memory, logs)) >= 5
    assert all(len(content(log)) == 20 for log in logs)


def test_a_busy_log_gets_the_share_of_idle_ones() -> None:
    busy, *idle = sharing_logs(4)
    for log in idle:
        write(log)
    for _ in range(2 * BATCHES):
        write(busy)
    assert in_memory(busy) >= BATCHES * 7 // 8
    assert not any(map(in_memory, idle))


def test_large_batches_count_after_their_own_log_has_dropped_them() -> None:
    """The batch of another log may be a view of the message that has brought the large ones."""
    bulk, slow = sharing_logs(2, tail_cache_bytes=1000)
    write(slow)
    for _ in range(4):
        assert in_memory(slow) == 1
        write(bulk, bytes(LIMIT_BYTES // 4))
    assert in_memory(slow) == in_memory(bulk) == 0


def test_an_expired_batch_stays_until_it_is_written() -> None:
    waiting, busy = sharing_logs(2)
    append(waiting, 3)
    for _ in range(2 * BATCHES):
        write(busy)
    append(waiting, 2)
    assert in_memory(waiting) == 5
    waiting.flush()
    assert in_memory(waiting) == 2


def test_logs_keep_their_contents_whenever_their_batches_expire() -> None:
    rng = Random(1)
    expected: dict[Log, list[Batch]] = {log: [] for log in sharing_logs(3)}
    for term in range(1, 150):
        log = rng.choice(list(expected))
        batches = expected[log]
        if batches and rng.random() < 0.3:
            kept = rng.randrange(len(batches))
            log.truncate(kept + 1)
            del batches[kept:]
        batches += append(log, rng.randint(0, 9), term)
        if rng.random() < 0.3:
            log.flush()
        assert content(log) == plain(batches)


def test_a_thread_may_append_while_another_one_lets_batches_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a crash, threads replay the journal while the event loop appends."""
    old, served, replayed = sharing_logs(3)
    write(old, bytes(LIMIT_BYTES // 2))
    expire_before = Layout.expire_before
    replay = Thread(target=write, args=(replayed, bytes(LIMIT_BYTES)))

    def expire_after_replay(layout: Layout, index: int) -> None:
        monkeypatch.undo()
        replay.start()
        replay.join()
        expire_before(layout, index)

    monkeypatch.setattr(Layout, "expire_before", expire_after_replay)
    write(served, bytes(LIMIT_BYTES))
    write(served)
    assert in_memory(old) == in_memory(replayed) == 0


def test_the_raft_groups_of_a_node_share_a_budget() -> None:
    files = GroupFiles(SimDisk(Random(1)), "groups", FixedClock(), NodeId("n1"))
    idle, busy = (files.open(RaftGroupId(group), LogConfig()).log for group in (1, 2))
    write(idle)
    assert in_memory(idle) == 1
    append(busy, NODE_BYTES // BATCH_COST_BYTES)
    assert in_memory(idle) == 0
