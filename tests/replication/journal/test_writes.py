"""Which appends go through the journal, what they cost, and how the journal stays small."""

import asyncio
import errno
from dataclasses import replace

import pytest

from quorumlog.errors import DiskFull
from quorumlog.log.config import LogConfig
from quorumlog.log.memory.pending import AppendWork
from quorumlog.log.segments.paths import first_indexes_of
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.types import RaftGroupId
from sim.disk import SimFile
from sim.executor import ExecutorSpeed
from sim.storage.shapes import RING
from support.journal_nodes import PATHS, Node, RecordingDisk, three_nodes
from support.replica_cluster import draft
from support.virtual_time import simulated
from support.waiting import until

CHECKPOINT_S = JournalConfig().checkpoint_s


def journal_syncs(node: Node) -> int:
    return sum(path.startswith(PATHS.journal) for path in node.disk.synced)


def move(node: Node, source: str, target: str) -> None:
    node.disk.rename(source, target)
    node.disk.sync_directory(".")
    node.disk.sync_directory(PATHS.groups)


@pytest.mark.parametrize("loop_flush_s", [0.0, 0.001])
@simulated
async def test_one_sync_on_each_node_makes_the_appends_of_many_groups_durable(loop_flush_s):
    nodes = await three_nodes(groups=12, loop_flush_s=loop_flush_s)
    await nodes[0].write_together()
    await asyncio.sleep(0.02)
    for node in nodes:
        node.disk.synced.clear()
    await nodes[0].write()
    await asyncio.sleep(0.02)
    assert [len(node.disk.synced) for node in nodes] == [1, 1, 1]
    assert [journal_syncs(node) for node in nodes] == [1, 1, 1]


@simulated
async def test_an_only_voter_needs_one_sync_too_if_the_event_loop_flushes():
    node = Node()
    node.config = replace(node.config, loop_flush_s=0.001)
    await node.start()
    await node.write_together()
    node.disk.synced.clear()
    await node.write()
    await asyncio.sleep(1)
    assert (len(node.disk.synced), journal_syncs(node)) == (1, 1)


@simulated
async def test_a_drained_journal_forgets_its_records_while_writes_continue():
    node = Node()
    await node.start()
    journal, group = node.host.journal, RaftGroupId(1)
    assert journal.first_offset_of(group) is None
    await node.write_together()
    end = node.replica(group).log.end_offset
    assert journal.first_offset_of(group) < end

    async def drain():
        journal.drain()

    await node.run(drain())
    for _ in range(20):
        await node.write()
        await node.wait(CHECKPOINT_S / 100)
    await node.write_together()
    assert journal.first_offset_of(group) >= end
    node.crash()
    await node.start()
    node.check_complete()
    assert node.host.journal.first_offset_of(group) == 0  # it cannot know an earlier journal


@simulated
async def test_a_fetch_from_a_segment_continues_with_the_batches_that_are_not_written_yet():
    node = Node()
    await node.start()
    await node.write_together()
    await node.stop()
    await node.start()
    await node.write_together()
    log = node.replica(1).log
    assert log.written_index < log.last_index
    whole = log.fetch(0, 1 << 20, log.end_offset)
    assert whole.next_offset == log.end_offset
    shorter = log.fetch(0, len(whole.data) - 1, log.end_offset)
    assert shorter.next_offset == log.end_offset - 1
    assert log.fetch(0, 1 << 20, log.end_offset - 1) == shorter


@simulated
async def test_a_journal_that_is_created_during_the_stop_is_removed_too():
    node = Node()
    await node.start()

    async def stop_while_writing() -> None:
        for replica in node.host.replicas.values():
            replica.propose(draft(b"late")).cancel()
        await node.host.close()

    await node.run(stop_while_writing())
    assert journal_syncs(node)
    assert not node.has_journal


@simulated
async def test_a_group_that_writes_alone_flushes_its_own_log():
    node = Node()
    await node.start()
    for _ in range(10):
        await node.write([1])
    assert not node.has_journal
    await node.write_together()
    for _ in range(5):
        await node.write([1])
    node.disk.synced.clear()
    await node.write([1])
    assert [path.split("/")[:2] for path in node.disk.synced] == [["groups", "1"]]


@simulated
async def test_groups_that_write_one_after_the_other_share_the_syncs_of_a_slow_disk():
    node = Node(groups=10)
    await node.start()
    await node.write_together()
    node.host.executor.speed = ExecutorSpeed(0.02, 0.02)
    node.disk.synced.clear()
    outcomes = []
    for group in node.groups:
        outcomes.append(node.replica(group).propose(draft(b"x")))
        await asyncio.sleep(0.0001)
    await asyncio.gather(*outcomes)
    assert len(node.disk.synced) == journal_syncs(node) == 2


@pytest.mark.parametrize("case", ["alone", "interval", "no journal", "other keys"])
@simulated
async def test_no_journal_is_created_where_it_is_not_allowed(case):
    node = Node(journal=JournalConfig(max_bytes=0) if case == "no journal" else None)
    node.config = replace(node.config, is_alone=case == "alone")
    await node.start(groups=[])
    node.log_config = LogConfig(
        fsync="interval" if case == "interval" else "always",
        keys=RING if case == "other keys" else None,
    )
    for group in node.groups:
        await node.open(group)
    await node.lead()
    for _ in range(3):
        await node.write()
    assert not node.has_journal


@pytest.mark.long
@simulated
async def test_large_appends_are_written_only_once():
    node = Node(journal=JournalConfig(max_append_bytes=1000, max_deferred_bytes=4000))
    await node.start()
    await node.write_together()
    node.disk.synced.clear()
    await node.write(size_bytes=1000)
    assert (len(node.disk.synced), journal_syncs(node)) == (3, 0)
    # Small ones are deferred only up to the limit of the group.
    for _ in range(20):
        await node.write(size_bytes=800)
        log = node.replica(1).log
        assert log.last_index - log.written_index <= 4


@pytest.mark.long
@simulated
async def test_all_appends_of_new_groups_go_through_the_journal():
    """Their segment files grow in time, and without a sync."""
    node = Node(groups=2)
    await node.start()
    await node.write_together()
    node.disk.synced.clear()
    for _ in range(150):
        await node.write(size_bytes=1000)
    assert len(node.disk.synced) == journal_syncs(node)
    node.crash()
    await node.start()
    node.check_complete()


@pytest.mark.long
@simulated
async def test_checkpoints_are_spread_out_and_an_unused_journal_is_removed():
    node = Node(groups=10)
    await node.start()
    await node.write_together()
    logs = [node.replica(group).log for group in node.groups]
    seen = set()
    while len(seen) <= len(logs):
        seen.add(sum(log.written_index == log.last_index for log in logs))
        await asyncio.sleep(0.004)
        assert asyncio.get_running_loop().time() < 2 * CHECKPOINT_S
    await until(lambda: not node.has_journal)
    assert node.disk.list_directory(".") == ["groups", "groups.list"]
    await node.write_together()
    node.crash()
    await node.start()
    node.check_complete()


@simulated
async def test_a_clean_stop_leaves_only_segments():
    node = Node()
    await node.start()
    await node.write_together()
    await node.stop()
    assert not node.has_journal
    node.disk.crash()
    await node.start()
    node.check_complete()


@pytest.mark.long
@simulated
async def test_the_journal_stays_within_its_limit_and_in_use():
    limit_bytes = 32 * 1024
    node = Node(journal=JournalConfig(max_bytes=limit_bytes, checkpoint_s=1.0))
    await node.start()
    for _ in range(60):
        await node.write(size_bytes=500)
        await asyncio.sleep(0.01)
        assert node.host.journal.size_bytes < 2 * limit_bytes
    assert node.host.journal.counts.members * 500 > limit_bytes
    assert first_indexes_of(node.disk.list_directory(PATHS.journal))[0] > 1
    node.crash()
    await node.start()
    node.check_complete()


@simulated
async def test_a_failed_sync_of_the_journal_is_not_repeated_and_acknowledges_nothing():
    node = Node()
    await node.start()
    await node.write_together()
    node.disk.synced.clear()
    node.disk.fail_at(2)  # the sync after the write
    await node.write()
    assert (journal_syncs(node), len(node.disk.synced)) == (1, 4)
    await node.write()
    await until(lambda: not node.has_journal)
    assert journal_syncs(node) == 1
    await asyncio.sleep(CHECKPOINT_S + 1)
    await node.write_together()
    node.crash()
    await node.start()
    node.check_complete()


@pytest.mark.long
@simulated
async def test_groups_flush_their_own_logs_if_the_journal_was_fenced_between_two_writes():
    """The check of its files does that on a thread, before the event loop hears of it."""
    node = Node()
    await node.start()
    await node.write_together()
    node.host.journal._files.log._state.fence("its segment is lost")
    await asyncio.wait_for(node.write(), 1)
    node.crash()
    await node.start()
    node.check_complete()


@simulated
async def test_a_fenced_group_keeps_its_batches_in_the_journal():
    node = Node()
    await node.start()
    await node.write_together()
    await asyncio.sleep(CHECKPOINT_S - 1)
    node.disk.fail_at(2)  # the sync of the first checkpoint
    await asyncio.sleep(10 * CHECKPOINT_S)
    (fenced,) = node.host.inactive()
    await node.stop()
    assert node.has_journal
    node.disk.crash()
    await node.start()
    assert node.acknowledged[fenced]
    node.check_complete()


@pytest.mark.parametrize("case", ["fenced", "fenced in a write", "missing after a crash"])
@pytest.mark.long
@simulated
async def test_a_group_that_cannot_write_its_batches_does_not_fill_the_journal(case):
    limit_bytes = 32 * 1024
    node = Node(journal=JournalConfig(max_bytes=limit_bytes, checkpoint_s=0.1))
    await node.start()
    await node.write_together()

    async def fence() -> None:
        if case == "fenced in a write":
            for replica in node.host.replicas.values():
                replica.propose(draft(b"late")).cancel()
            await asyncio.sleep(0)
        node.replica(1).fail(OSError(errno.EIO, "injected"))

    if case == "missing after a crash":
        node.crash()
        move(node, "groups/1", "away")
        await node.start(groups=[2, 3])
    else:
        await node.run(fence())
    for _ in range(60):
        await node.write([2, 3], size_bytes=500)
        await asyncio.sleep(0.03)
    assert node.host.journal.counts.members * 500 > 1.5 * limit_bytes
    assert node.host.journal.size_bytes < limit_bytes / 2
    node.crash()
    if node.disk.exists("away"):
        move(node, "away", "groups/1")
    await node.start()
    node.check_complete()


@simulated
async def test_a_group_that_flushes_its_own_log_keeps_no_written_batches_for_the_journal():
    node = Node()
    await node.start()
    await node.write([1])
    assert not node.has_journal
    kept = vars(node.replica(1).log.deferral).values()
    assert not any(isinstance(each, AppendWork) for each in kept)


@simulated
async def test_a_checkpoint_writes_no_zeros_after_its_batches(monkeypatch):
    node = Node(groups=2, journal=JournalConfig(checkpoint_s=1.0))
    await node.start()
    # The first write of a segment is followed by zeros. These batches go beyond them.
    await node.write(size_bytes=70_000)
    await node.write_together()
    sizes = []
    write_at = SimFile.write_at

    def recording(file: SimFile, position: int, buffers: list[bytes]) -> None:
        sizes.append(sum(map(len, buffers)))
        write_at(file, position, buffers)

    monkeypatch.setattr(SimFile, "write_at", recording)
    await until(lambda: not node.has_journal)
    assert 0 < max(sizes) <= 4096


@pytest.mark.long
@simulated
async def test_a_group_that_is_opened_again_after_a_failure_has_its_batches():
    node = Node()
    await node.start()
    await node.write_together()

    async def fail_and_close() -> None:
        node.replica(1).fail(OSError(errno.EIO, "injected"))
        await node.host.close_group(RaftGroupId(1))

    await node.run(fail_and_close())
    await asyncio.sleep(3 * CHECKPOINT_S)
    await node.open(1)
    await node.lead()
    node.check_complete()
    await until(lambda: not node.has_journal)


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.long
@simulated
async def test_a_full_disk_loses_nothing_and_gets_the_space_of_the_journal_back(crashes):
    node = Node(disk=RecordingDisk("full", capacity_bytes=4 * 1024 * 1024))
    await node.start()
    for _ in range(16):
        await node.write(size_bytes=5000)
    filler = node.disk.open("filler", create=True)
    filler.allocate(node.disk.free_bytes() or 0)
    filler.sync()
    node.disk.sync_directory(".")
    if crashes:
        node.crash()
        await node.start()

    async def write_much() -> None:
        for _ in range(200):
            await node.write(size_bytes=5000)

    with pytest.raises(DiskFull):
        await write_much()
    await until(lambda: not node.has_journal, timeout_s=CHECKPOINT_S / 2)
    node.crash()
    await node.start()
    node.check_complete()


@simulated
async def test_the_journal_is_encrypted_with_the_keys_of_the_node():
    node = Node()
    node.log_config = LogConfig(keys=RING)
    await node.start()
    await node.write_together()
    for name in node.disk.list_directory(PATHS.journal):
        assert b"." * 20 not in node.disk.content(f"{PATHS.journal}/{name}")
