"""What the repair of a replica needs to know of partitions: their other copy in the bucket, their
key indexes, their cleanup and their names."""

from collections.abc import Iterable

from quorumlog._base.quoting import command_line
from quorumlog.errors import ConfigError, NotLeader, OffsetOutOfRange, StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.protocol.topic_config import DELETE
from quorumlog.replication.replica import Replica
from quorumlog.server.control.key_indexes import KeyIndexReconciler
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.uploaded import UploadedRecords
from quorumlog.types import METADATA_GROUP, RaftGroupId


class PartitionContents:
    """The ``Contents`` of a node's repairs (``replication/repair/surroundings.py``)."""

    def __init__(
        self, metadata: MetadataState, reader: BucketReader, indexes: KeyIndexReconciler
    ) -> None:
        self._metadata = metadata
        self._reader = reader
        self._indexes = indexes

    def may_be_compacted(self, group: RaftGroupId) -> bool:
        if self._metadata.group(group) is None:
            return group != METADATA_GROUP
        return self._metadata.topic_of(group).config.cleanup != DELETE

    async def other_copy(self, replica: Replica, index: int) -> Iterable[Batch]:
        machine = replica.state_machine
        catalog = machine.catalog if isinstance(machine, PartitionMachine) else None
        if catalog is None or not catalog.has_records or index >= catalog.recent[-1].next_index:
            return ()
        try:
            return list(await UploadedRecords(replica, self._reader).batches_from(index))
        except (OffsetOutOfRange, NotLeader, StorageError, ConfigError):
            return ()  # the object is deleted or lost, and the status reports a lost one

    async def discard_derived(self, group: RaftGroupId) -> None:
        await self._indexes.discard(group)

    def way_out(self, group: RaftGroupId) -> str:
        partition = self._metadata.group(group)
        if partition is None:
            return "See `quorumlog cluster status`"
        topic = self._metadata.topic_of(group).name
        command = command_line(
            "quorumlog cluster accept-loss {} {}", topic, str(partition.partition)
        )
        return (
            f"The other records are intact. Run `{command}`, which shows what is lost. With --yes, "
            "it lets readers skip just these records"
        )
