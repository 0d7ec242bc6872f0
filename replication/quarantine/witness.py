"""Reads from an open replica what confirms quarantined batches."""

from contextlib import closing
from functools import partial
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.scheduler import Work
from quorumlog.log.config import FSYNC_ALWAYS
from quorumlog.log.inspection.damage import Point
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.replication.host import GroupHost
from quorumlog.replication.quarantine.verdict import Committed
from quorumlog.replication.replica import Replica

_READ_BYTES: Final = 512 * 1024


async def committed_in(host: GroupHost, replica: Replica, first_index: int) -> Committed:
    """What ``replica`` has committed, with the headers of some batches from ``first_index`` on.
    0 asks for none.

    Raises:
        QuorumlogError, OSError: it cannot read its log now.
    """
    core, log = replica.core, replica.log
    is_complete = not core.recovering
    last_index = max(min(log.commit_floor, log.durable_index), log.start_index - 1)
    origin = log.origin
    start = Point(
        origin.start_index, origin.base_offset, origin.prev_term, origin.prev_timestamp_ms
    )
    last_term = await replica.read(partial(log.term_at, last_index), Work.MAINTENANCE)
    headers = []
    if start.index <= first_index <= last_index:
        read = partial(log.committed_slice, first_index, _READ_BYTES)
        batches = await replica.read(read, Work.MAINTENANCE)
        headers = [batch.header for batch in batches if batch.header.index <= last_index]
    if headers and log.config.fsync != FSYNC_ALWAYS:
        await host.executor.run(partial(_sync_last_segment, host.disk, log.directory))
    return Committed(start, last_index, last_term, headers, is_complete)


def _sync_last_segment(disk: Disk, directory: str) -> None:
    """The earlier ones were synced when they were sealed."""
    for first_index in first_indexes_of(disk.list_directory(directory))[-1:]:
        with closing(disk.open(f"{directory}/{segment_name(first_index)}")) as file:
            file.sync()
