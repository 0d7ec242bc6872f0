"""Finds out from the files of a replica which of its records are in object storage.

Such records are in no copy of these files. So everything that copies, restores or checks them asks
here first, and names what it leaves out. It needs no bucket, and changes nothing.

A partition moves the start of its log by a command, after it has deleted or uploaded records. The
command and the snapshots of the state have the catalog::

    0 ........... catalog.start_offset ........ explained_to ........ start of the log
    deleted       listed: in the bucket         unexplained

The last range is empty unless a command cannot be read, because it is damaged or its key is
missing.

The results are ``LeftOut`` values: a range of offsets that a copy lacks, with the reason for the
user. ``ONLY_UPLOADED`` and ``MAYBE_UPLOADED`` are these reasons.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog.errors import ProtocolError
from quorumlog.log.backup.left_out import LeftOut
from quorumlog.log.format.batch import Kind
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.state_snapshot import load_newest
from quorumlog.server.partition.bucket.catalog import Catalog, cluster_of
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.start_command import StartCommand

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

ONLY_UPLOADED: Final = "are only in object storage"
MAYBE_UPLOADED: Final = (
    "may be only in object storage: the commands that tell are damaged, or need --keys"
)

_ANY_INDEX: Final = 1 << 64
_MAX_NAMED: Final = 10


@dataclass(frozen=True, slots=True)
class Uploads:
    """What the readable snapshots and commands of a replica say about the start of its log.

    Attributes:
        catalog: the newest one. None: they have none.
        explained_to: the records before it are deleted, or are in ``catalog``. If the log begins
            later, a command could not be read.
    """

    catalog: Catalog | None = None
    explained_to: int = 0

    def listed(self, partition: str) -> list[LeftOut]:
        """The records in the catalog that are not deleted."""
        catalog = self.catalog
        if catalog is None or not catalog.has_records:
            return []
        end_offset = catalog.recent[-1].next_offset
        return [LeftOut(partition, catalog.start_offset, end_offset, ONLY_UPLOADED)]

    def folders(self) -> set[str]:
        """The folders of the clusters that have written the objects with the ``listed`` records."""
        catalog = self.catalog
        if catalog is None or not catalog.has_records:
            return set()
        later = [each.name for each in catalog.folders if each.first_number > catalog.first_number]
        return {cluster_of(folder) for folder in (catalog.folder_of(catalog.first_number), *later)}

    def unexplained(self, partition: str, log_start: int, *, had_bucket: bool) -> list[LeftOut]:
        """The records before ``log_start`` that may have been uploaded, or else deleted.

        Args:
            had_bucket: whether the node may have run with object storage.
        """
        if log_start <= self.explained_to or not (had_bucket or self.catalog):
            return []
        return [LeftOut(partition, self.explained_to, log_start, MAYBE_UPLOADED)]

    def left_out(self, partition: str, log_start: int, *, had_bucket: bool) -> list[LeftOut]:
        """All that a copy of the log lacks, or may lack."""
        unexplained = self.unexplained(partition, log_start, had_bucket=had_bucket)
        return [*self.listed(partition), *unexplained]


def find_uploads(
    disk: Disk, directory: str, keys: "KeyRing | None", last_index: int = _ANY_INDEX
) -> Uploads:
    """Read the newest snapshot through ``last_index``, and the log after it. The log may be in use,
    damaged, or encrypted with other ``keys``. Blocks.

    ``last_index`` only selects the snapshot. The log is always read to its end.

    Raises:
        UnusableDirectory: there is no log in ``directory``.
    """
    catalog = None
    explained_to = 0
    first_offset = 0
    snapshot = load_newest(disk, directory, last_index).snapshot
    if snapshot is not None:
        # The logs of the metadata and of other state machines have other states.
        with suppress(ProtocolError):
            state = PartitionState.decode(snapshot.state)
            catalog = state.catalog
            explained_to = state.start.offset
        first_offset = snapshot.next_offset
    for item in dump(disk, directory, first_offset, keys):
        command = _start_command_in(item) if isinstance(item, DumpedBatch) else None
        if command is None:
            continue
        explained_to = max(explained_to, command.start_offset)
        if command.catalog is not None:
            # A later command may have an outdated catalog, so it cannot simply replace this one.
            catalog = command.catalog.merged(catalog)
    return Uploads(catalog, explained_to)


def _start_command_in(batch: DumpedBatch) -> StartCommand | None:
    """Return the command in ``batch`` that moves the start of the log. None: it has no such
    command, or cannot be read."""
    if batch.plain is None or batch.plain.header.kind is not Kind.COMMAND:
        return None
    try:
        return StartCommand.decode(batch.plain.body)
    except ProtocolError:
        return None  # another kind of command


def summary_of(left_out: Sequence[LeftOut]) -> str:
    """Return a text for an error that names the first ranges, and counts the others."""
    text = "; ".join(map(str, left_out[:_MAX_NAMED]))
    more = len(left_out) - _MAX_NAMED
    return f"{text}; and {more:,} more like these" if more > 0 else text
