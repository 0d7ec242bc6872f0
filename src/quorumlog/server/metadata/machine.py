"""The cluster's metadata as the state machine of its Raft group, number 0."""

from collections.abc import Callable

from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import Batch, BatchHeader, Draft, Kind
from quorumlog.replication.state_machine import LogStart
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import Index, Offset


class MetadataMachine:
    """A replication ``StateMachine`` with a :class:`MetadataState`. The results of commands are
    ``Result`` messages."""

    def __init__(
        self, metadata: MetadataState, directory: str, applied: Callable[[], None]
    ) -> None:
        """``directory`` is the directory of the group's log, for errors. ``applied`` is called for
        every batch of any kind, and after a snapshot was restored."""
        self.snapshot_bytes = 0
        """The size of the last snapshot that was made or restored."""
        self._metadata = metadata
        self._directory = directory
        self._applied = applied
        self._has_begun = False

    def apply(self, batch: Batch) -> metadata_pb2.Result | None:
        """Raises Corrupt: the log begins after batch 1, and no valid snapshot belongs to its start.
        The replica then copies the state from another node."""
        header = batch.header
        if not self._has_begun and header.index != 1:
            raise Corrupt(
                self._directory,
                0,
                "a state snapshot for the start of the log, or batch 1",
                f"batch {header.index}",
            )
        self._has_begun = True
        self._applied()
        if header.kind is not Kind.COMMAND:
            return None
        return self._metadata.apply(bytes(batch.body), header.index)

    @property
    def needs_saved_state(self) -> bool:
        return True

    @property
    def log_start(self) -> LogStart:
        """The log has no records. ``TrimLog`` commands allow the deletion of batches."""
        return LogStart(Offset(0), Index(self._metadata.free_index))

    def snapshot(self) -> bytes:
        snapshot = self._metadata.snapshot()
        self.snapshot_bytes = len(snapshot)
        return snapshot

    def restore(self, snapshot: bytes) -> None:
        """Raises ProtocolError: this release cannot read ``snapshot``."""
        self._metadata.restore(snapshot)
        self.snapshot_bytes = len(snapshot)
        self._has_begun = True
        self._applied()

    def appended(self, header: BatchHeader) -> None:
        """The state does not depend on uncommitted commands."""

    def leadership_lost(self) -> None:
        """There is no state of uncommitted commands to discard."""


def trim_draft(free_index: Index) -> Draft:
    """The command that allows the deletion of the batches through ``free_index``."""
    command = metadata_pb2.Command(trim_log=metadata_pb2.TrimLog(free_index=free_index))
    return Draft.of(command.SerializeToString(deterministic=True), kind=Kind.COMMAND)
