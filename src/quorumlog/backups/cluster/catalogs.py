"""Finds the catalog of a partition in its log, and removes it from there.

The catalog is stored in the start commands of the log, and in the snapshots of the state.

A backup needs the catalog to know which objects to copy (:func:`catalog_at_node`).

A restored partition must not name the objects of the original, which may be gone, and which it
could not remove. So a restore takes two steps:

1. It writes the log as it would have been without uploads (:func:`batch_without_catalog`).
2. It ends the log with a command that has a catalog of the new objects (:func:`last_command`).
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

from quorumlog.backups.cluster.calls import Read
from quorumlog.backups.cluster.stored.manifest import LogEntry, Stored
from quorumlog.backups.cluster.stored.objects import state_in
from quorumlog.errors import Unavailable
from quorumlog.log.format.batch import Batch, Draft, Kind, iterate_batches
from quorumlog.log.format.transaction_end import is_transaction_end
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, decode_snapshot
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.client_state_commands import is_client_state_command
from quorumlog.server.partition.compaction_state import NOT_COMPACTED
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.start_command import StartCommand


class Starts:
    """A replay of only the start commands of a log, which gives its catalog and its local start.

    Attributes:
        next_index: the first batch that the snapshot, with which the replay began, does not
            include.
        last_index: the index of the last start command after that snapshot. 0: there is none.
    """

    def __init__(self, state: StateSnapshot | None) -> None:
        self.next_index = 1 if state is None else state.index + 1
        self.last_index = 0
        self._machine = PartitionMachine()
        if state is not None:
            self._machine.restore(state.state)

    @property
    def catalog(self) -> Catalog | None:
        return self._machine.catalog

    @property
    def local_offset(self) -> int:
        """The records before it are deleted, or are in the bucket."""
        return self._machine.log_start.offset

    @property
    def purged_to(self) -> int:
        """The partition has forgotten the aborted transactions that end up to this offset."""
        return self._machine.transactions.purge.purged_to

    @property
    def has_lost_only_aborted(self) -> bool:
        """Whether each gap in the log and its objects replaces only aborted batches."""
        return self._machine.transactions.is_used and self._machine.compaction == NOT_COMPACTED

    def add(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            if batch.header.index >= self.next_index and start_command_in(batch) is not None:
                self._machine.apply(batch)
                self.last_index = batch.header.index


async def catalog_at_node(read: Read) -> Catalog | None:
    """Ask a node for the present catalog of a partition. None: it has never uploaded. Raises as
    ``read``.
    """
    response = await read(0, True)  # the state, and no batches
    state = decode_snapshot(response.state, "the state from the node") if response.state else None
    starts = Starts(state)
    # The state of a deleted topic is its last snapshot, which may be older than its log. So the
    # start commands after the snapshot are applied too.
    index = max(starts.next_index, response.origin.start_index)
    while index <= response.last_index:
        batches = list(iterate_batches((await read(index, False)).batches))
        if not batches:
            raise Unavailable(f"the log of a deleted topic has changed at index {index}")
        starts.add(batches)
        index = batches[-1].header.next_index
    return starts.catalog


async def catalog_in_backup(
    entry: LogEntry, read: Callable[[Stored], Awaitable[Sequence[Batch]]]
) -> Catalog | None:
    """The catalog at the end of a copied log. Raises as ``read``."""
    return (await starts_in_backup(entry, read)).catalog


async def starts_in_backup(
    entry: LogEntry, read: Callable[[Stored], Awaitable[Sequence[Batch]]]
) -> Starts:
    """Replay the start commands of a copied log, from its snapshot on. Raises as ``read``."""
    state = entry.state and state_in(await read(entry.state), entry.state.name)
    starts = Starts(state)
    for chunk in entry.chunks:
        if chunk.end.next_index > starts.next_index:
            starts.add(await read(chunk))
    return starts


def start_command_in(batch: Batch) -> StartCommand | None:
    """Decode ``batch`` if it is a start command. The other commands of a partition are changes of
    checkpoints and fencing tokens, truncations of keys, and ends of transactions.
    """
    body = batch.body
    if batch.header.kind is not Kind.COMMAND or is_client_state_command(body):
        return None
    return None if truncation_of(body) or is_transaction_end(body) else StartCommand.decode(body)


def with_command(batch: Batch, command: StartCommand) -> Batch:
    """Return a batch with ``command``, and with the index, term, offset and time of ``batch``."""
    header = batch.header
    draft = Draft.of(command.encode(), kind=Kind.COMMAND)
    return draft.stamp(header.index, header.term, header.base_offset, header.timestamp_ms)


def batch_without_catalog(batch: Batch) -> Batch:
    """Return ``batch`` as if nothing had been uploaded. A command that has moved records to the
    bucket then only repeats which records were deleted. Other batches stay as they are.
    """
    command = start_command_in(batch)
    if command is None or command.catalog is None:
        return batch
    return with_command(batch, replace(command, start_offset=command.first_offset, catalog=None))


def last_command(machine: PartitionMachine, catalog: Catalog | None, origin: LogOrigin) -> Draft:
    """Return the command that says what became of the records before a restored log.

    Args:
        machine: has applied the whole log, whose commands have no catalogs.
        catalog: lists the new objects with those records. None: they count as deleted.
        origin: where the log begins.
    """
    # The command lets a node remove the batches through this index, which the log does not have.
    free_index = origin.start_index - 1
    if catalog is None:
        return machine.start_draft(origin.base_offset, free_index)
    return machine.catalog_draft(catalog, free_index)
