"""Reads what the backup of a node contains: its metadata and its snapshots.

Backups, restores and recoveries share these functions, all of which block. Such a backup looks like
the data directory of a node::

    backup.json            the node, the times, and where each log ends (``manifest.py``)
    groups/0/              the log of the cluster's metadata
    groups/NUMBER/         the log of the partition with this Raft group
    workers/NUMBER/        the same again for each further worker of the node

Beside each log are snapshots of its state machine, which this module calls *states*.
"""

from contextlib import closing, suppress
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.log.backup.log_copy import LogCopy
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Kind
from quorumlog.log.log import Log
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.state_snapshot import (
    LogOrigin,
    StateSnapshot,
    load_newest,
    snapshot_index_of,
)
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, Offset

SCRATCH: Final = "metadata"
"""The name of the temporary folder for :func:`read_metadata`."""


def read_metadata(
    disk: Disk, source: str, scratch: str, config: LogConfig, clock: Clock
) -> tuple[MetadataState, LogOrigin]:
    """Replay the copied log of the metadata in ``source``. Return the result, and the place at
    which the log ends, as the origin of a log that continues it.

    This opens a temporary copy in ``scratch``, because opening a log writes to it.
    """
    disk.make_directory(scratch)
    LogCopy(disk, source, scratch).run()
    log = Log.open(disk, scratch, config, clock, is_complete=True)
    try:
        metadata = replay_metadata(log, load_newest(disk, source, log.last_index).snapshot)
        end = LogOrigin(
            log.next_index, log.end_offset, log.last_term, log.last_timestamp_ms, Offset(0)
        )
    finally:
        log.close()
    disk.remove_directory(scratch)
    return metadata, end


def replay_metadata(log: ReadableLog, state: StateSnapshot | None) -> MetadataState:
    """Apply the commands in ``log`` that follow ``state``, also those that are not committed."""
    metadata = MetadataState()
    if state is not None:
        metadata.restore(state.state)
    for batch in log.batches(log.start_index if state is None else state.index + 1):
        if batch.header.kind is Kind.COMMAND:
            metadata.apply(bytes(batch.body), batch.header.index)
    return metadata


def names_in(
    disk: Disk, backup: str, scratch: str, config: LogConfig, clock: Clock
) -> dict[str, int]:
    """Return the Raft group of each partition in the backup, by ``TOPIC/NUMBER``. It uses
    ``scratch`` as :func:`read_metadata` does.
    """
    metadata, _ = read_metadata(
        disk, f"{backup}/{GROUPS_NAME}/{METADATA_GROUP}", scratch, config, clock
    )
    return {
        f"{topic.name}/{each.partition}": each.group
        for topic in metadata.topics()
        for each in topic.partitions
        if disk.exists(f"{backup}/{GROUPS_NAME}/{each.group}")
    }


def copy_states(disk: Disk, source: str, target: str) -> None:
    """Give ``target`` the snapshots that ``source`` has, and no others. Durable on return."""
    wanted = _states_in(disk, source)
    present = _states_in(disk, target)
    for name in sorted(present - wanted):
        disk.remove(f"{target}/{name}")
    for name in sorted(wanted - present):
        # A running node may have replaced this snapshot since it was listed.
        with suppress(FileNotFoundError):
            content = read_file(disk, f"{source}/{name}")
            with closing(disk.open(f"{target}/{name}", create=True)) as written:
                written.write_at(0, [content])
                written.sync()
    if wanted != present:
        disk.sync_directory(target)


def remove_states_after(disk: Disk, directory: str, index: int) -> None:
    """Remove the snapshots that include batches after ``index``, for a log that ends there."""
    for name in sorted(_states_in(disk, directory)):
        if (snapshot_index_of(name) or 0) > index:
            disk.remove(f"{directory}/{name}")


def _states_in(disk: Disk, directory: str) -> set[str]:
    return {name for name in disk.list_directory(directory) if snapshot_index_of(name) is not None}
