"""Reads the batches and the state of a Raft group, for the command that backs up a cluster.

Unlike a consumer, a backup reads by index, and gets batches of all kinds. It asks the leader, which
answers only with committed batches. If a partition has no leader, any replica can answer with the
batches that it has applied. A deleted topic that is still kept has no open replicas, so any of its
nodes reads the files instead.

With each response the command learns enough to decide whether the log still continues its copy: the
term before the requested index, and how far compaction has come.

``api/backup_service.py`` calls :class:`LogReading` on the node's event loop. The *state* is a
snapshot of the state machine of the Raft group. A deleted topic is kept for some time, during
which its deletion can be undone.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.errors import Closed, IndexOutOfRange, LogFenced, NotFound, NotLeader
from quorumlog.log.config import LogConfig
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.batch import Batch, join_batches
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, load_newest
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.compaction_state import NOT_COMPACTED, CompactionState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

READ_BYTES: Final = 2 * 1024 * 1024
"""About the most that one response has of batches or blocks."""


@dataclass(frozen=True, slots=True)
class LogPart:
    """The answer to one read. It becomes a ``ReadLogResponse`` of ``backup.proto``.

    Attributes:
        origin: where the log begins.
        last_index: the last committed batch, or the last batch of a deleted topic.
        last_term, last_timestamp_ms: those of the last batch of the log.
        prev_term: the term of the batch before the requested index. None: the log neither has that
            index nor ends just before it.
        batches: encoded, and not encrypted. Empty if the state was requested.
        state: a snapshot of the state machine, if it was requested and there is one.
        size_bytes: the size of a compacted log, with the state. The command copies the log again if
            its copy is much larger.
        compaction: how far compaction had come after the batches were read.
    """

    origin: LogOrigin
    last_index: int
    last_term: int
    last_timestamp_ms: int
    prev_term: int | None
    batches: bytes
    state: StateSnapshot | None = None
    size_bytes: int = 0
    compaction: CompactionState = NOT_COMPACTED


class LogReading:
    """The part of a node that answers the reads of backups."""

    def __init__(
        self,
        host: GroupHost,
        metadata: Callable[[], MetadataState],
        log_config: Callable[[TopicConfig], LogConfig],
        address_of: Callable[[NodeId | None], str | None],
    ) -> None:
        self._host = host
        self._metadata = metadata
        self._log_config = log_config
        self._address_of = address_of

    @property
    def is_encrypted(self) -> bool:
        """Whether this node encrypts new data. The responses are not encrypted, so the command
        then requires a key of its own for the backup."""
        keys = self._log_config(TopicConfig()).keys
        return keys is not None and bool(keys.active)

    async def read(
        self, group: RaftGroupId, index: int, *, wants_state: bool, any_replica: bool = False
    ) -> LogPart:
        """The committed batches from ``index`` on, or the state. The end is at least as new as what
        was committed before the call, except with ``any_replica``.

        Raises:
            NotLeader, Unavailable.
            NotFound: the metadata of this node does not have the Raft group.
            Corrupt: the batch ``index`` is damaged, and no copy of it is left.
        """
        if group != METADATA_GROUP and self._metadata().group(group) is None:
            raise NotFound(f"there is no partition with Raft group {group}")
        replica = self._host.replicas.get(group)
        if replica is None:
            raise NotLeader("this node has no replica of the partition")
        if any_replica and replica.pending_state is not None:
            raise NotLeader("this node's replica has not received the batches of its state yet")
        try:
            if not any_replica:
                # A deposed leader would answer without the newest committed batches.
                await replica.read_barrier()
            return await self._read_applied(replica, index, wants_state)
        except (NotLeader, Closed, LogFenced) as error:
            raise NotLeader(leader=self._address_of(replica.core.leader_id)) from error

    async def _read_applied(self, replica: Replica, index: int, wants_state: bool) -> LogPart:
        size_bytes = 0
        if wants_state and _compaction_of(replica) != NOT_COMPACTED:
            segments, _ = await replica.reads.retrying(replica.trimmer.segments_before_damage)
            size_bytes = sum(each.size_bytes for each in segments)
        read_batches = None if wants_state else replica.log.committed_slice
        read = partial(_read, replica.log, index, replica.applied_index, read_batches)
        # Also from the page cache, because checking this many batches takes too long for a step.
        part = await replica.reads.in_thread(read)
        await defer(Work.READ)  # for the caller, which encodes and sends them
        # The state and ``compaction`` are taken after the read, so that they cover the compaction
        # that the batches have been through.
        return replace(
            part,
            last_index=replica.applied_index,
            last_timestamp_ms=replica.log.last_timestamp_ms,
            state=replica.current_state() if wants_state else None,
            size_bytes=size_bytes,
            compaction=_compaction_of(replica),
        )

    async def read_deleted(self, group: RaftGroupId, index: int, *, wants_state: bool) -> LogPart:
        """As :meth:`read`, from the files of a deleted topic. They may be behind those of other
        nodes, and may end with batches that were never committed."""
        if not self._metadata().is_kept(group):
            raise NotFound(f"no deleted topic with Raft group {group} is kept")
        if group in self._host.replicas:
            raise NotLeader("this node has not closed the partition yet")
        host = self._host
        keys = self._log_config(TopicConfig()).keys
        directory = host.path_of(group)

        def read() -> LogPart:
            with closing(FollowedLog(host.disk, directory, host.clock, keys)) as followed:
                log = followed.readable()
                log.slice(log.start_index, 1)  # loads the first segment, which has the origin
                part = _read(log, index, log.last_index, None if wants_state else log.slice)
            if not wants_state:
                return part
            return replace(part, state=load_newest(host.disk, directory, part.last_index).snapshot)

        await host.complete_files(group)
        return await host.reads.in_thread(read)


def _compaction_of(replica: Replica) -> CompactionState:
    machine = replica.state_machine
    return machine.compaction if isinstance(machine, PartitionMachine) else NOT_COMPACTED


def _read(
    log: ReadableLog,
    index: int,
    last_index: int,
    read_batches: Callable[[int, int], list[Batch]] | None,
) -> LogPart:
    """Read the batches from ``index`` through at most ``last_index``. Blocks."""
    prev_term = None
    batches = b""
    if log.start_index <= index <= last_index + 1:
        try:
            if read_batches is not None and index <= last_index:
                sliced = read_batches(index, READ_BYTES)
                batches = join_batches(
                    [batch for batch in sliced if batch.header.index <= last_index]
                )
            prev_term = log.term_at(index - 1)
        except IndexOutOfRange:  # retention has just removed the segment
            batches = b""
    return LogPart(log.origin, last_index, log.last_term, log.last_timestamp_ms, prev_term, batches)
