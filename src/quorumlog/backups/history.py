"""Reads the log of a partition once, and notes what it says about other partitions.

A restore does this for each copied log. :mod:`.cut` then chooses ends at which no log needs
something that another one lacks, and :mod:`.repair` mends the rest. This module has to know every
kind of reference between logs:

=========================================  ====================================================
this batch                                 refers to
=========================================  ====================================================
a position of a consumer group or a queue  the partition, up to that offset
the tally of a group's dead letters        their partition, up to the last of them
the part of a transaction, in its target   the table that has committed it, up to its revision
a transaction, in its table                the metadata, which has to know the targets
the end of a group in the shared table     the group's own table, up to the copy of its keys
an offset in an open transaction of Kafka  the partition, up to that offset
=========================================  ====================================================

The states of a queue and its dead letters are before its position, so they need no reference.
Outputs of groups, ids for deduplication and the marker of an outbox are transactions. Kafka's
transactions need all logs to find their references, so this module only collects their *traces*
(:mod:`.kafka_transactions`).

A transaction is committed in a table. That table, the sender, then delivers a part of it to
each other partition that it writes to, a target. A ``group`` in the code is the number of a Raft
group.

Two times (:class:`Moment`) divide each log into three ranges::

    ------------------- oldest_ms ------------------------ point_ms ------------------->
    never cut off; only the last     cut off only if a          other copies may lack the causes
    reference of each key counts     reference dangles          of these batches

The log should end before the third range, and ``Outline.wanted`` proposes the places for that. But
some batches must stay whatever their time, above all those that compaction has changed.
``Outline.fixed_index`` and ``fixed_offset`` mark them.

The checkpoints of a partition are in its *client state*, which *commands* change: batches without
records. A ``StartCommand`` deletes or compacts records, and repeats the whole client state, so that
the log may lose the commands before it.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog._shared.tables.rows import DELIVERED, PARTS, RESTORED, Row, decode_rows, number_in
from quorumlog.backups.cut import UNKNOWN, Outline, Place, Reference
from quorumlog.backups.kafka_transactions.traces import GroupTrace, PartitionTrace, TableTrace
from quorumlog.backups.selection import Copy
from quorumlog.log.format.batch import SPARSE, Batch, BatchHeader, Kind
from quorumlog.log.format.transaction_end import is_transaction_end
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.log import Log
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import parse_tally_key, tally_in
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, QUEUE_TABLE, SHARED_GROUPS
from quorumlog.protocol.pending_jobs import PLACE, states_in
from quorumlog.protocol.topic_id import TopicId, first_group_of, topic_id_of
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.client_state import ClientState, delivery_source
from quorumlog.server.partition.client_state_commands import (
    SetCheckpoint,
    SetCheckpointWithRecords,
    decode_client_state_command,
    is_client_state_command,
)
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.types import RaftGroupId

_POSITIONS: Final = keys.POSITION.encode(), keys.REDRIVE.encode()
"""How the keys with a position begin, in the table of a consumer group or a queue."""

_PENDING: Final = keys.PENDING.encode()

_IDLE_MS: Final = 60_000
"""Only the next batch stores that a batch is committed. So a last batch of this age counts as
committed: a running replica does not keep an uncommitted one for so long."""


@dataclass(frozen=True, slots=True)
class Moment:
    """The metadata and the times that all logs of one restore are measured against.

    Attributes:
        cluster_id: that of the old cluster.
        oldest_ms: no batch from before this time is removed.
        point_ms: all copies have the batches from before this time. 0: it is not known.
    """

    metadata: MetadataState
    cluster_id: str
    oldest_ms: int
    point_ms: int

    def group_of(self, first_group: int, partition: int) -> int | None:
        """Return the Raft group of a partition of the topic that begins with ``first_group``.
        UNKNOWN: it does not exist yet in the restored metadata. None: it was deleted.
        """
        if first_group >= self.metadata.next_group:
            return UNKNOWN
        if self.metadata.group(RaftGroupId(first_group)) is None:
            return None
        partitions = self.metadata.topic_of(RaftGroupId(first_group)).partitions
        return partitions[partition].group if partition < len(partitions) else UNKNOWN

    def target_of(self, part: pb.Part) -> int | None:
        """Return the Raft group that ``part`` is for, as :meth:`group_of`."""
        return self.group_of(first_group_of(TopicId(part.topic_id)), part.partition)

    def sender_of(self, group: int) -> int:
        """The ``DeliverRequest.source`` of a table's transactions in the old cluster."""
        return topic_id_of(self.cluster_id, group)

    def table_of(self, sender: int) -> int | None:
        """Return the Raft group of the table ``sender``, as :meth:`group_of`. It is also None if an
        earlier cluster has committed the transactions.
        """
        group = first_group_of(TopicId(sender))
        return self.group_of(group, 0) if sender == self.sender_of(group) else None


def sender_of_part(table: int, part: pb.Part) -> int:
    """Return the ``DeliverRequest.source`` with which the table in this Raft group delivers
    ``part``.

    The id of a topic is its first Raft group plus a number that depends on the cluster. The id of
    the target gives that number, so the result is right also for a part from before an earlier
    restore.
    """
    return table + part.topic_id - first_group_of(TopicId(part.topic_id))


def has_positions(topic: Topic) -> bool:
    """Whether ``topic`` is the table of consumer groups or of a queue."""
    is_own = topic.name.startswith((GROUP_TABLE, QUEUE_TABLE))
    return topic.config.table and (is_own or topic.name == SHARED_GROUPS)


class LastStart(NamedTuple):
    """The last command of a log that deletes or compacts records, and its index."""

    command: StartCommand
    batch_index: int


class History:
    """The summary of one copied log: what it needs of other logs, and where it may be cut.

    The attributes describe the end of the log.

    Attributes:
        outline: the input for the cut, which chooses the end of each log.
        committed_end: the records before this offset are known to have been committed.
        received: by sender, the revision of the last part that this partition has.
        sent: by sender and target, the revision of the last part that this table has committed.
        earlier_checkpoints: where checkpoints were at ``Moment.point_ms``, if they moved later.
        kept_progress: the committed offsets, jobs and checkpoints that have advanced after
            ``Moment.point_ms`` outside a transaction, and cannot go back. Each has a description
            and the time of its last advance.
        moved_out: by the Raft group of its table, the offset before which a consumer group that
            has left this shared table has its keys there.
        last_start: the last command that deletes or compacts.
        compacted: the last batch from which compaction has removed something.
        trace: what it has of Kafka's transactions. None: it is a table that cannot have any.
    """

    def __init__(self, log: Log, group: RaftGroupId, copy: Copy, moment: Moment) -> None:
        """Read ``log``, which was made from ``copy``."""
        self.group = group
        self.topic: Topic = moment.metadata.topic_of(group)
        self.outline = Outline(Place(log.next_index, log.end_offset), log.end_offset)
        is_idle = log.last_timestamp_ms + _IDLE_MS < (copy.point_ms or copy.created_ms)
        self.committed_end: int = log.end_offset if is_idle else log.committed_offset()
        self.received: dict[int, int] = {}
        self.sent: dict[tuple[int, int], int] = {}
        self.earlier_checkpoints: dict[str, int] = {}
        self.kept_progress: dict[str, int] = {}
        self.moved_out: dict[int, int] = {}
        self.last_start: LastStart | None = None
        self.compacted: BatchHeader | None = None
        self._copy = copy
        self._start_offset = log.start_offset
        self._moment = moment
        self.is_shared = self.topic.config.table and self.topic.name == SHARED_GROUPS
        """Whether this is the table that many consumer groups share, each under its *scope*."""
        self._is_group = has_positions(self.topic)
        self._is_queue = self._is_group and self.topic.name.startswith(QUEUE_TABLE)
        self._jobs: dict[bytes, bytes] = {}
        """The rows of a queue with the states of its unfinished jobs."""
        self.trace = _new_trace(self.topic, moment.oldest_ms)
        self._machine = PartitionMachine()
        """Applies the commands of the log, which gives the checkpoints and the catalog."""
        self._positions: dict[bytes, tuple[Source, int]] = {}
        """For each key with a position: the partition, and the offset in it."""
        self._old: dict[tuple[bytes, int], Reference] = {}
        """Of the references before ``oldest_ms``, only the last one of each key matters."""
        self._starts: deque[Place] = deque()
        """The places of the start commands that the log can still end with. Such a command deletes
        or compacts records, and repeats the client state that the removed commands had built."""
        self._point: Place | None = None
        """Where the log should end by time: before its first batch after ``Moment.point_ms`` that
        the backup's last pass has copied."""
        self._rewound: Place | None = None
        """An earlier end for a consumer group or a queue: before its first batch that is newer than
        the backup of another node. Going back there only repeats records."""
        self._read(log)

    @property
    def client_state(self) -> ClientState:
        return self._machine.client_state

    @property
    def first_offset(self) -> int:
        """The records before it are deleted. Later ones may be in object storage."""
        catalog = self._machine.catalog
        return catalog.start_offset if catalog and catalog.has_records else self._start_offset

    @property
    def positions(self) -> dict[Source, int]:
        """For a consumer group or a queue: the highest offset that a key names in
        each partition."""
        # Sorting puts the highest offset of a partition last, where it replaces the others.
        return dict(sorted(self._positions.values()))

    def _read(self, log: Log) -> None:
        """Go through all batches, and fill in the outline and the other attributes."""
        outline = self.outline
        moment = self._moment
        trace = self.trace
        follows_command = False
        for batch in log.batches(log.start_index):
            header = batch.header
            if isinstance(trace, GroupTrace):
                trace.last_ms = header.timestamp_ms
            elif trace is not None:
                trace.add(batch)
            if header.timestamp_ms < moment.oldest_ms:
                outline.fixed_index = header.next_index - 1
            elif header.timestamp_ms > moment.point_ms > 0:
                self._note_late(header)
            if header.kind is Kind.GAP or header.flags & SPARSE:
                # A log that ended earlier would lack both these records and their replacements.
                self.compacted = header
                outline.fixed_index = header.next_index - 1
                self._starts.clear()
            if header.kind is Kind.COMMAND:
                self._read_command(batch)
            elif self.topic.config.table:
                self._read_rows(batch)
            # Only commands change checkpoints, but one may take effect with the batch after it.
            if follows_command or header.kind is Kind.COMMAND:
                self._machine.apply(batch)
                follows_command = header.kind is Kind.COMMAND
        # If commands were removed from the log, only a later start command still has their effect.
        # So the cut has to keep at least one start command.
        if self._starts and (self.compacted is not None or log.start_index > 1):
            outline.fixed_index = max(outline.fixed_index, self._starts[0].index)
        if isinstance(trace, PartitionTrace) and (final := trace.last_final_commit) is not None:
            outline.fixed_index = max(outline.fixed_index, final.place.index)
        outline.fixed_offset = max(outline.fixed_offset, log.start_offset)
        # The old references go to the front, because the list is in the order of the log.
        outline.references[:0] = sorted(self._old.values())
        outline.wanted = [each for each in (self._point, self._rewound) if each is not None]
        for name, revision in self.client_state.checkpoints.items():
            if (sender := delivery_source(name)) is not None:
                self.received[sender] = revision

    def _note_late(self, header: BatchHeader) -> None:
        """Note a batch after ``Moment.point_ms``. Other copies may lack what has caused it."""
        if self._point is None and header.index > self._copy.point_index:
            self._point = _before(header)
        if self._rewound is None and self._is_group and self._is_ahead(header):
            self._rewound = _before(header)

    def _is_ahead(self, header: BatchHeader) -> bool:
        """Whether the batch is newer than the backup of another node.

        ``Moment.point_ms`` is the time of the earliest backup. So this is true if that time is
        known, and both this log's backup and the batch are later.
        """
        return 0 < self._moment.point_ms < min(self._copy.point_ms, header.timestamp_ms)

    def _refer(self, header: BatchHeader, key: bytes, group: int | None, end: int) -> None:
        """Note that this batch needs the log of ``group`` up to the offset ``end``. A reference to
        a deleted topic (None) needs nothing.
        """
        if group is not None:
            reference = Reference(_before(header), group, end)
            if header.timestamp_ms < self._moment.oldest_ms:
                self._old[key, group] = reference
            else:
                self.outline.references.append(reference)

    # -- commands ------------------------------------------------------------------------------

    def _read_command(self, batch: Batch) -> None:
        header = batch.header
        if is_client_state_command(batch.body):
            command = decode_client_state_command(batch.body)
            if isinstance(command, SetCheckpointWithRecords):
                if self.earlier_checkpoints.pop(command.name, None) is not None:
                    self._keep_checkpoint(header, command.name)
                self._read_checkpoint(header, command.name, command.offset)
            elif isinstance(command, SetCheckpoint) and self._is_ahead(header):
                if command.name not in self.client_state.checkpoints and command.offset:
                    self._keep_checkpoint(header, command.name)  # its earlier offset is not known
                before = self.client_state.checkpoints.get(command.name, command.offset)
                self.earlier_checkpoints.setdefault(command.name, before)
        elif truncation_of(batch.body) is None and not is_transaction_end(batch.body):
            self._read_start(header, StartCommand.decode(batch.body))

    def _read_checkpoint(self, header: BatchHeader, name: str, offset: int) -> None:
        """A partition notes the last part of each sender as a checkpoint, whose offset is the
        revision in that table.
        """
        if (sender := delivery_source(name)) is not None:
            self._refer(header, name.encode(), self._moment.table_of(sender), offset)

    def _read_start(self, header: BatchHeader, command: StartCommand) -> None:
        """Read a command that deletes or compacts. The log cannot be cut before the records that it
        has affected.
        """
        outline, compaction = self.outline, command.compaction
        self.last_start = LastStart(command, header.index)
        outline.fixed_offset = max(
            outline.fixed_offset, command.start_offset, compaction.compacted_to
        )
        if compaction.scavenged_to:
            # Also a truncation after that offset makes scavenging remove records.
            outline.fixed_index = header.index
        self._starts.append(_before(header))
        while self._starts and self._starts[0].offset < outline.fixed_offset:
            self._starts.popleft()
        # The command repeats all checkpoints, also those whose own commands have left the log.
        known = self.client_state.checkpoints
        for name, offset in command.client_state.checkpoints.items():
            if name not in known or known[name] != offset:
                self._read_checkpoint(header, name, offset)
                if offset and self._is_ahead(header):
                    self._keep_checkpoint(header, name)

    def _keep_checkpoint(self, header: BatchHeader, name: str) -> None:
        if delivery_source(name) is None:
            self.kept_progress[f"checkpoint {name!r}"] = header.timestamp_ms

    # -- rows ----------------------------------------------------------------------------------

    def _read_rows(self, batch: Batch) -> None:
        """Read the changes of a table's keys."""
        header, moment = batch.header, self._moment
        rows = [(key, row) for key, row, *_ in decode_rows(batch, 0)]
        progress = self._progress_in(rows) if self._is_group and self._is_ahead(header) else []
        for key, row in rows:
            if isinstance(self.trace, GroupTrace):
                self._trace_row(self.trace, header, key, row)
            if key == RESTORED:
                # This row marks an earlier restore, which has repaired the references before it.
                self._old.clear()
                self.outline.references.clear()
                self.moved_out.clear()
            elif key.startswith(DELIVERED) and row.value is not None:
                sender = number_in(key[len(DELIVERED) :], max_digits=20)  # any 64 bits
                revision = number_in(row.value)
                self.received[sender] = revision
                self._refer(header, key, moment.table_of(sender), revision)
            elif key.startswith(PARTS) and row.value is not None:
                self._read_parts(header, number_in(key[len(PARTS) :]), row.value)
            elif self.is_shared and key == keys.MOVED_OUT.encode():
                self._read_move(header, key, row.value or b"")
            elif self._is_group and self._without_scope(key).startswith(_POSITIONS):
                self._read_position(header, key, keys.number_of(row.value))
            elif self._is_group and key.startswith(keys.LETTERS.encode()):
                self._read_tally(header, key, row.value)
            elif self._is_queue and key.startswith(_PENDING):
                if row.value is None:
                    self._jobs.pop(key, None)
                else:
                    self._jobs[key] = row.value
        if progress and not self._is_transaction(header, rows):
            self.kept_progress |= dict.fromkeys(progress, header.timestamp_ms)

    def _progress_in(self, rows: Sequence[tuple[bytes, Row]]) -> list[str]:
        """Describe the inputs that the rows of one batch store as finished."""
        # After compaction, the position of a queue may be the only trace of its finished jobs.
        is_compacted = self.compacted is not None and self._is_ahead(self.compacted)
        found = []
        finished_jobs = 0
        for key, row in rows:
            own_key = self._without_scope(key)
            source = Source.parse(own_key.decode(errors="replace").partition("/")[2])
            if own_key.startswith(keys.POSITION.encode()) and (is_compacted or not self._is_queue):
                _, before = self._positions.get(key, (None, 0))
                if source is not None and (keys.number_of(row.value) or 0) > before:
                    found.append(f"the committed offset in {source.topic}/{source.partition}")
            elif own_key.startswith(keys.FINISHED.encode()) and source is not None and row.value:
                found.append(f"the committed offset in {source.topic}/{source.partition}")
            elif key.startswith(_PENDING):
                finished_jobs += len(_jobs_in(self._jobs.get(key)) - _jobs_in(row.value))
                finished_jobs += is_compacted and row.value is None
            elif key.startswith(keys.DEAD.encode()) and row.value is not None:
                finished_jobs -= 1  # its only output is the dead letter
        return [*found, "the state of its jobs"] if finished_jobs > 0 else found

    def _is_transaction(self, header: BatchHeader, rows: Sequence[tuple[bytes, Row]]) -> bool:
        """Whether the batch commits a transaction, whose outputs the restore completes."""
        commits = self.trace.commits if isinstance(self.trace, GroupTrace) else []
        if commits and commits[-1].place.index == header.index:
            return True
        return any(key.startswith(PARTS) and row.value is not None for key, row in rows)

    def _read_tally(self, header: BatchHeader, key: bytes, value: bytes | None) -> None:
        """It precedes the commit of its records, so none is committed without its dead letter."""
        if parsed := parse_tally_key(key.decode()):
            _, dead = parsed
            tally = tally_in(value)
            partition = self._moment.group_of(dead.number, dead.partition)
            self._refer(header, key, partition, max(tally.start, tally.end))

    def _without_scope(self, key: bytes) -> bytes:
        return key.partition(b"/")[2] if self.is_shared else key

    def _trace_row(self, trace: GroupTrace, header: BatchHeader, key: bytes, row: Row) -> None:
        """Read a row of a consumer group for Kafka's transactions."""
        own_key = self._without_scope(key)
        trace.add_row(header, key.removesuffix(own_key), own_key, row)
        if trace.commits and trace.commits[-1].place.index == header.index:
            self._rewound = None  # going back past it would make the partitions lose records
        if (pending := trace.pending.get(key)) is not None:
            source = pending.source
            partition = self._moment.group_of(source.number, source.partition)
            self._refer(header, keys.KAFKA_PENDING.encode(), partition, pending.position)

    def _read_move(self, header: BatchHeader, key: bytes, value: bytes) -> None:
        """Read the row before the deletion of a group that has moved to a table of its own."""
        target, _, end = map(keys.number_of, value.partition(b"/"))
        table = None if target is None else self._moment.group_of(target, 0)
        if table is not None and end is not None:
            self.moved_out[table] = end
            self._refer(header, key, table, end)

    def _read_parts(self, header: BatchHeader, revision: int, value: bytes) -> None:
        """Read a transaction of this table that has parts for other partitions."""
        self._rewound = None  # going back past it would make the targets lose records
        for part in stored.Parts.FromString(value).parts:
            if (target := self._moment.target_of(part)) is not None:
                route = sender_of_part(self.group, part), target
                self.sent[route] = max(self.sent.get(route, 0), revision)
                if target == UNKNOWN:
                    self._refer(header, PARTS, UNKNOWN, 0)

    def _read_position(self, header: BatchHeader, key: bytes, offset: int | None) -> None:
        """Read a change of a key with a position. ``offset`` is None if the key was deleted."""
        source = Source.parse(self._without_scope(key).decode().partition("/")[2])
        if source is None:
            return
        if self._positions.pop(key, None) is None:
            # This batch creates the position. If the log ended before it, the consumer group would
            # have none, and might begin at the end of the partition and so skip records.
            self._rewound = None
        if offset is not None:
            self._positions[key] = source, offset
        self._refer(
            header, key, self._moment.group_of(source.number, source.partition), offset or 0
        )


def _new_trace(topic: Topic, oldest_ms: int) -> PartitionTrace | GroupTrace | TableTrace | None:
    if not topic.config.table:
        return PartitionTrace(oldest_ms)
    if topic.name == SHARED_GROUPS or topic.name.startswith(GROUP_TABLE):
        return GroupTrace(oldest_ms)
    return TableTrace() if topic.name == KAFKA_TRANSACTIONS else None


def _jobs_in(chunk: bytes | None) -> set[int]:
    return {state[PLACE] for state in states_in(chunk or b"")}


def _before(header: BatchHeader) -> Place:
    return Place(header.index, header.base_offset)
