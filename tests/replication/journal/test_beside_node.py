"""Another process reads the files of a node while that creates, trims and removes its journal."""

import asyncio
import random
import threading
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

import pytest

from quorumlog.log.backup.log_backup import copy_log
from quorumlog.log.backup.log_copy import LogCopy
from quorumlog.log.inspection.verify import verify
from quorumlog.log.replica.following import follow_log
from quorumlog.log.replica.journal_reading import JournalReading
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.types import RaftGroupId
from sim.restore.blocking import BlockingCall
from sim.storage.batches import FixedClock
from sim.storage.shapes import RING
from support.journal_nodes import PATHS, Node, RecordingDisk
from support.virtual_time import simulated

GROUP = RaftGroupId(1)
REPLICA = f"{PATHS.groups}/{GROUP}"
FAST = JournalConfig(checkpoint_s=0.3)


class SharedDisk(RecordingDisk):
    """Calls ``pause`` before each read of another thread, so that the node runs in between."""

    pause: Callable[[], None]

    def _check_up(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            self.pause()
        super()._check_up()


async def write_in_bursts(node: Node, rng: random.Random) -> None:
    """The bursts are long enough for trims, and the pauses for the removal of the journal."""
    while True:
        for _ in range(rng.choice((3, 30))):
            await node.write()
            await asyncio.sleep(0.1)
        await asyncio.sleep(rng.uniform(0, 1))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
@simulated
async def test_no_program_misses_an_acknowledged_record_or_takes_a_change_for_damage(seed):
    rng = random.Random(seed)
    disk = SharedDisk(seed)
    node = Node(groups=2, journal=FAST, disk=disk)
    keys = RING if seed % 2 else None
    node.log_config = replace(node.log_config, keys=keys, segment_bytes=1 << 16)
    await node.start()
    disk.lock("./node.lock")
    disk.make_directory("copy")
    call: BlockingCall[None] = BlockingCall()
    disk.pause = lambda: call.sleep(rng.uniform(0, 0.5)) if rng.random() < 0.02 else None

    def read() -> None:
        copy = LogCopy(disk, REPLICA, "copy")
        with closing(follow_log(disk, REPLICA, FixedClock(), keys)) as followed:
            for _ in range(12):
                count = len(node.acknowledged[GROUP])
                followed.refresh()
                assert followed.end_offset >= count
                count = len(node.acknowledged[GROUP])
                # Without keys, the backup of an encrypted node waits for the node.
                journal = JournalReading(disk, PATHS.groups, None)
                journal.wait_for_unread(call.sleep)
                reader = ReplicaReader(disk, REPLICA, journal)
                reader.check_segments(FixedClock())
                assert copy_log(copy, reader, None).end_offset >= count
                count = len(node.acknowledged[GROUP])
                (report,) = verify(disk, REPLICA, ring=keys)
                assert report.is_clean
                assert report.end_offset >= count

    writing = asyncio.create_task(write_in_bursts(node, rng))
    await call.run(read)
    writing.cancel()
    await node.stop()


@pytest.mark.long
@simulated
async def test_the_records_of_a_deleted_group_leave_a_busy_journal_within_45_seconds():
    node = Node()
    await node.start()
    await node.write_together()
    secret = node.acknowledged[GROUP][-1]

    def is_in_journal() -> bool:
        names = node.disk.list_directory(PATHS.journal)
        return any(secret in node.disk.content(f"{PATHS.journal}/{name}") for name in names)

    await node.run(node.host.delete_group(GROUP))
    assert is_in_journal()
    for _ in range(90):
        await node.write([2, 3])
        await node.wait(0.5)
    assert not is_in_journal()
    await node.stop()
