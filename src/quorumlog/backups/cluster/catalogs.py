"""Finds the catalog of a partition in its log, and removes it from there.

A restored partition must not name the objects of the original, which may be gone, and which it
could not remove. So it gets the log as it would have been without uploads. A last command then
gives it a catalog of its own.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

from quorumlog.backups.cluster.calls import Read
from quorumlog.backups.cluster.stored.manifest import LogEntry, Stored
from quorumlog.backups.cluster.stored.objects import state_in
from quorumlog.broker.partition.client_state_commands import is_client_state_command
from quorumlog.broker.partition.machine import PartitionMachine
from quorumlog.broker.partition.start_command import StartCommand
from quorumlog.broker.tiering.catalog import Catalog
from quorumlog.errors import Unavailable
from quorumlog.log.format.batch import Batch, Draft, Kind, iterate_batches
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, decode_snapshot


class Starts:
    """Follows the commands that move the start of a partition and of its local log.

    Attributes:
        next_index: that of the first batch which is not in the state that it began with.
        last_index: that of the last such command after the state. 0: there is none.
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

    def add(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            if batch.header.index >= self.next_index and start_command_in(batch) is not None:
                self._machine.apply(batch)
                self.last_index = batch.header.index


async def catalog_at_node(read: Read) -> Catalog | None:
    """The present catalog of a partition. Raises as ``read``."""
    found = await read(0, True)
    state = decode_snapshot(found.state, "the state from the node") if found.state else None
    starts = Starts(state)
    # The state of a deleted topic is its last snapshot, which may be older than its log.
    index = max(starts.next_index, found.origin.start_index)
    while index <= found.last_index:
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
    state = entry.state and state_in(await read(entry.state), entry.state.name)
    starts = Starts(state)
    for chunk in entry.chunks:
        if chunk.end.next_index > starts.next_index:
            starts.add(await read(chunk))
    return starts.catalog


def start_command_in(batch: Batch) -> StartCommand | None:
    body = batch.body
    if batch.header.kind is not Kind.COMMAND or is_client_state_command(body):
        return None
    return None if truncation_of(body) else StartCommand.decode(body)


def with_command(batch: Batch, command: StartCommand) -> Batch:
    """A batch that takes the place of ``batch``."""
    header, draft = batch.header, Draft.of(command.encode(), kind=Kind.COMMAND)
    return draft.stamp(header.index, header.term, header.base_offset, header.timestamp_ms)


def batch_without_catalog(batch: Batch) -> Batch:
    """A command that has moved records to the bucket then only repeats what was deleted."""
    command = start_command_in(batch)
    if command is None or command.catalog is None:
        return batch
    return with_command(batch, replace(command, start_offset=command.first_offset, catalog=None))


def last_command(machine: PartitionMachine, catalog: Catalog | None, origin: LogOrigin) -> Draft:
    """Ends a log without catalogs, which begins at ``origin``, and which ``machine`` has applied.
    The records before it are in ``catalog``, or else count as deleted."""
    free_index = origin.start_index - 1
    if catalog is None:
        return machine.start_draft(origin.base_offset, free_index)
    return machine.catalog_draft(catalog, free_index)
