"""Brings the copy of one log up to date, with the batches that the previous backup lacks.

All replicas have the same committed batches, so a copy continues at any leader. Compaction does no
harm either: the copy is then like a follower that has not compacted its beginning yet. But it must
begin again if it may have missed a tombstone, because it would keep the older record of that key.
The same holds for the abort of one of Kafka's transactions, whose batches it would keep.

A copy consists of chunks and a snapshot of the state. Each pass of a backup calls
:meth:`LogCopy.update`, which appends chunks.

The passes are in ``backup.py``, which repeats them over all logs until one pass is short. Its
function ``read(index, wants_state)`` asks a node for the batches from ``index`` on, or with True
for the snapshot of the state instead.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final

from quorumlog.backups.cluster.calls import Read
from quorumlog.backups.cluster.stored.manifest import Boundary, LogEntry, Stored
from quorumlog.backups.cluster.stored.objects import batches_of_state, continuing, is_compacted
from quorumlog.errors import Unavailable
from quorumlog.log.format.batch import Batch, Kind, iterate_batches
from quorumlog.log.state_snapshot import STATE_WITH_TRANSACTIONS, decode_snapshot
from quorumlog.protocol._pb.backup_pb2 import ReadLogResponse
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.start_command import StartCommand, repeats_transactions
from quorumlog.server.partition.transaction_state import TransactionState

CHUNK_BYTES: Final = 16 * 1024 * 1024
"""An object ends with the response that reaches this size."""

SMALL_BYTES: Final = 1024 * 1024
MAX_SMALL_CHUNKS: Final = 16
"""With this many small chunks at its end, a copy joins some, so that manifests stay small."""

_MAX_ATTEMPTS: Final = 20
"""How often a copy begins again, because the log no longer continues it."""

Store = Callable[[Boundary, Sequence[Batch], Boundary], Awaitable[Stored]]
"""Stores batches as one part of the backup. It takes their start, the batches and their end."""


class LogCopy:
    """The copy of one log during one backup. It begins as the entry of the previous backup.

    Attributes:
        entry: what is stored so far, or None. It is complete after :meth:`update`.
    """

    def __init__(self, previous: LogEntry | None, store: Store) -> None:
        self.entry = previous
        self._store = store
        self._has_state = False

    async def update(self, read: Read, name: str, *, is_deleted: bool = False) -> None:
        """Copy at least the batches that were committed before the call.

        ``name`` is for errors. With ``is_deleted``, ``read`` reads a closed replica of a deleted
        topic.

        Later calls keep the state of the first one. A restore may shorten the log to the start of
        the last pass, and could not use a state that is newer than that.
        """
        for _ in range(_MAX_ATTEMPTS):
            last_index = None
            if self.entry is None or not self._has_state or is_deleted:
                self.entry, last_index = await self._begin(read)
                self._has_state = True
            if await self._append(self.entry, read, last_index, is_deleted):
                return
            self.entry = None
        raise Unavailable(
            f"the records of {name} are deleted faster than they can be copied: raise its "
            "retention, or use a faster connection"
        )

    async def _begin(self, read: Read) -> tuple[LogEntry, int]:
        """Read the state, and decide whether the existing chunks can stay.

        Returns:
            The entry to append to, with the new state, and the last committed index of the log.
        """
        old = self.entry and _without_small_chunks(self.entry)
        response = await read(old.end.next_index if old else 0, True)
        origin = response.origin
        start = Boundary(
            origin.start_index, origin.base_offset, origin.prev_term, origin.prev_timestamp_ms
        )
        if old is None or not _continues(old, old.end, response) or _is_bloated(old, response):
            purged_to = _purged_to(response.state)
            entry = LogEntry(start, horizon_offset=response.horizon_offset, purged_to=purged_to)
        else:
            # Chunks that retention has removed from the log leave the copy too.
            chunks = tuple(each for each in old.chunks if each.end.next_index > start.next_index)
            entry = replace(old, start=max(old.start, start), chunks=chunks, kept_until_ms=0)
        # The beginning of the log is gone, and it is not known since when. So a restore to a time
        # before `exact_ms` must not begin with this copy.
        if entry.start.next_index > 1:
            entry = replace(entry, exact_ms=response.last_timestamp_ms)
        return replace(
            entry, state=await self._state(response.state, entry.state)
        ), response.last_index

    async def _state(self, encoded: bytes, previous: Stored | None) -> Stored | None:
        """Store the ``encoded`` snapshot, unless the ``previous`` one is of the same batch."""
        if not encoded:
            return None
        state = decode_snapshot(encoded, "the state from the node")
        end = Boundary.after_state(state)
        if previous is not None and previous.end == end:
            return previous
        return await self._store(end, batches_of_state(encoded), end)

    async def _append(
        self, entry: LogEntry, read: Read, last_index: int | None, is_deleted: bool
    ) -> bool:
        """Copy the batches after ``entry``, through ``last_index``. If that is None, the first
        response gives it. Return False if the log does not continue the entry.
        """
        end = entry.end
        is_continued = bool(entry.chunks)
        batches: list[Batch] = []
        size_bytes = 0
        while last_index is None or end.next_index <= last_index:
            response = await read(end.next_index, False)
            if last_index is None:
                last_index = response.last_index
            new = list(continuing(end, iterate_batches(response.batches)))
            if not _continues(entry, end, response) or (not new and end.next_index <= last_index):
                return False
            if not is_deleted and any(_may_hide_abort(batch, entry) for batch in new):
                return False
            if any(map(is_compacted, new)):
                if is_deleted and is_continued:
                    return False  # a closed replica does not tell which tombstones are gone
                # Compaction has removed records because newer ones replace them. So the copy must
                # go on to the present end, which has those, and the command of that compaction.
                last_index = response.last_index
                entry = replace(entry, exact_ms=response.last_timestamp_ms)
            batches += new
            size_bytes += len(response.batches)
            end = Boundary.after(new[-1].header) if new else end
            if batches and (size_bytes >= CHUNK_BYTES or end.next_index > last_index):
                chunk = await self._store(entry.end, batches, end)
                entry = self.entry = replace(entry, chunks=(*entry.chunks, chunk))
                batches, size_bytes = [], 0
        return True


def _continues(entry: LogEntry, end: Boundary, response: ReadLogResponse) -> bool:
    """Whether the log has the same batch before ``end``, and all tombstones that the copy needs.

    Compaction has removed the tombstones before ``tombstones_before``. That is harmless if the copy
    has passed them, or if they are before ``horizon_offset``: the copy has no older records for
    those."""
    is_same = response.HasField("prev_term") and response.prev_term == end.term
    return is_same and response.tombstones_before <= max(end.next_offset, entry.horizon_offset)


def _may_hide_abort(batch: Batch, entry: LogEntry) -> bool:
    """Whether ``batch`` forgets aborted transactions of which the copy may have batches, in a log
    whose commands are compacted. Nothing in the copy might tell that they have aborted."""
    if batch.header.kind is not Kind.COMMAND or not repeats_transactions(batch.body):
        return False
    command = StartCommand.decode(batch.body)
    if not command.compaction.commands_through:
        return False
    return TransactionState.decode(command.transactions).purge.purged_to > entry.purged_to


def _purged_to(encoded: bytes) -> int:
    """How far aborted batches are purged, by the ``encoded`` snapshot of any Raft group."""
    state = decode_snapshot(encoded, "the state from the node").state if encoded else b""
    if not state.startswith(STATE_WITH_TRANSACTIONS):
        return 0
    return TransactionState.decode(PartitionState.decode(state).transactions).purge.purged_to


def _is_bloated(entry: LogEntry, response: ReadLogResponse) -> bool:
    """Whether the copy mostly has records that compaction has removed from the log."""
    size_bytes = sum(each.size_bytes for each in entry.chunks)
    return bool(response.size_bytes) and size_bytes > 2 * response.size_bytes + SMALL_BYTES


def _without_small_chunks(entry: LogEntry) -> LogEntry:
    """Leave out the last chunks if there are too many small ones. They are copied again as one."""
    small = list(takewhile(lambda each: each.size_bytes < SMALL_BYTES, reversed(entry.chunks)))
    if len(small) < MAX_SMALL_CHUNKS:
        return entry
    # A chunk joins the later ones only if it is not much larger than they are together. So a batch
    # is copied a few times, and not with every join until its chunk has become large.
    count = 2
    joined_bytes = small[0].size_bytes + small[1].size_bytes
    while count < len(small) and small[count].size_bytes <= 2 * joined_bytes:
        joined_bytes += small[count].size_bytes
        count += 1
    return replace(entry, chunks=entry.chunks[:-count])
