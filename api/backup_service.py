"""``quorumlog.backup.v1.Backups``: backups over the network, and the restore of a topic.

The handlers run in the node that the client calls. The client is the program in
``backups/cluster/``. A ``group`` in these calls is a Raft group: a partition, or the metadata. For
a backup, the client calls:

1. ``DescribeCluster``, for a snapshot of the metadata that lists the partitions;
2. ``ReadLog`` for each Raft group, part by part;
3. ``ListObjects`` and ``ReadObject`` for records that have moved to object storage. A *catalog*
   describes the objects of a partition, and an *extent* is the range of records in one object or
   block;
4. ``NoteBackup``, so that the cluster knows the age of its newest backup.

To restore one topic into a running cluster, the client calls:

1. ``StageTopic``, which assigns nodes to a topic that no client can use yet;
2. ``WriteObject`` and ``WriteLog``, which fill its partitions;
3. ``ActivateTopic``, which brings the topic into service under its name.
"""

from typing import Final

from quorumlog.api.serving import holds
from quorumlog.errors import InvalidArgument, ProtocolError, StorageError, WrongCluster
from quorumlog.log.format.batch import ENCRYPTED, Batch, iterate_batches
from quorumlog.log.state_snapshot import LogOrigin, decode_snapshot, encode_snapshot
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.server.access.callers import Caller
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.admin.restored_topics import activate_topic, stage_topic
from quorumlog.server.broker.backups.object_reading import UNREADABLE, ObjectReading
from quorumlog.server.broker.backups.reading import LogReading
from quorumlog.server.broker.backups.staging import Staging
from quorumlog.server.broker.response_memory import ResponseMemory
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import EXTENT_BYTES, decode_extents, encode_extents
from quorumlog.types import Index, Offset, RaftGroupId, Term

BACKUPS: Final = pb.DESCRIPTOR.services_by_name["Backups"]

_PART_BYTES: Final = 2 * 1024 * 1024
"""The usual size of a part of a log or of an object."""


def origin_message(origin: LogOrigin) -> pb.Origin:
    """Encode the point at which a log begins, after its older batches were deleted."""
    return pb.Origin(
        start_index=origin.start_index,
        base_offset=origin.base_offset,
        prev_term=origin.prev_term,
        prev_timestamp_ms=origin.prev_timestamp_ms,
    )


def origin_of(message: pb.Origin) -> LogOrigin:
    offset = Offset(message.base_offset)
    term = Term(message.prev_term)
    return LogOrigin(Index(message.start_index), offset, term, message.prev_timestamp_ms, offset)


def _catalog_of(encoded: bytes) -> Catalog:
    try:
        return Catalog.decode(encoded)
    except ProtocolError as error:
        raise InvalidArgument(f"the request is damaged: {error}") from error


def _has_encrypted(batches: list[Batch]) -> bool:
    """Restored batches arrive in clear, because each node encrypts with its own keys."""
    return any(batch.header.flags & ENCRYPTED for batch in batches)


class BackupService:
    """The handlers of the Backups service. They check and convert requests for
    ``broker/backups/``."""

    def __init__(
        self,
        broker: StatusBroker,
        memory: ResponseMemory,
        logs: LogReading,
        objects: ObjectReading,
        staging: Staging,
    ) -> None:
        self._broker = broker
        self._memory = memory
        self._logs = logs
        self._objects = objects
        self._staging = staging

    async def DescribeCluster(
        self, request: pb.DescribeClusterRequest, caller: Caller
    ) -> pb.ClusterDescription:
        broker = self._broker
        # The time is read first. The barrier then brings this node's metadata up to date, so the
        # snapshot has every change that was committed before this time.
        time_ms = broker.cluster_time_ms()
        await apply_command(broker, BARRIER)
        return pb.ClusterDescription(
            cluster_id=broker.metadata.cluster_id,
            time_ms=time_ms,
            metadata=broker.metadata.snapshot(),
            encrypted=self._logs.is_encrypted,
        )

    async def ReadLog(self, request: pb.ReadLogRequest, caller: Caller) -> pb.ReadLogResponse:
        """Return one part of a log, from ``request.index`` on. With ``request.deleted``, the log is
        that of a topic that is deleted but can still be brought back. With ``request.state``, the
        response has the snapshot of the state machine and the size of the log, and no batches."""
        self._check_cluster(request.cluster_id)
        group, index = RaftGroupId(request.group), request.index
        with holds.until_sent(self._memory, caller) as hold:
            await hold.reserve(_PART_BYTES)
            if request.deleted:
                part = await self._logs.read_deleted(group, index, wants_state=request.state)
            else:
                part = await self._logs.read(
                    group, index, wants_state=request.state, any_replica=request.any_replica
                )
            hold.keep(len(part.batches))
        return pb.ReadLogResponse(
            origin=origin_message(part.origin),
            last_index=part.last_index,
            last_term=part.last_term,
            last_timestamp_ms=part.last_timestamp_ms,
            prev_term=part.prev_term,
            batches=part.batches,
            state=encode_snapshot(part.state, f"group {request.group}") if part.state else b"",
            size_bytes=part.size_bytes,
            horizon_offset=part.compaction.horizon_offset,
            tombstones_before=part.compaction.tombstones_before,
            encrypted=self._logs.is_encrypted,
        )

    async def NoteBackup(self, request: pb.NoteBackupRequest, caller: Caller) -> pb.Done:
        self._check_cluster(request.cluster_id)
        note = metadata_pb2.NoteBackup(time_ms=request.time_ms, max_age_s=request.max_age_s)
        await apply_command(self._broker, metadata_pb2.Command(note_backup=note))
        return pb.Done()

    async def StageTopic(self, request: pb.StageTopicRequest, caller: Caller) -> pb.StagedTopic:
        settings = {field.name: value for field, value in request.config.ListFields()}
        group = await stage_topic(
            self._broker,
            request.name,
            request.partitions,
            request.replicas,
            settings,
            request.owner,
        )
        return pb.StagedTopic(first_group=group)

    async def WriteLog(self, request: pb.WriteLogRequest, caller: Caller) -> pb.Done:
        """Append to this node's replica of a staged partition: one that ``StageTopic`` has made,
        and that is not in service yet."""
        self._check_cluster(request.cluster_id)
        try:
            batches = list(iterate_batches(request.batches))
            state = decode_snapshot(request.state, "the state") if request.state else None
        except (ProtocolError, StorageError) as error:
            raise InvalidArgument(f"the request is damaged: {error}") from error
        if not request.origin.start_index or _has_encrypted(batches):
            raise InvalidArgument("a log must have an origin, and batches that are not encrypted")
        group = RaftGroupId(request.group)
        origin = origin_of(request.origin)
        await self._staging.write(group, origin, batches, state, is_last=request.is_last)
        return pb.Done()

    async def ActivateTopic(self, request: pb.ActivateTopicRequest, caller: Caller) -> pb.Done:
        await activate_topic(self._broker, request.name, RaftGroupId(request.first_group))
        return pb.Done()

    async def ListObjects(
        self, request: pb.ListObjectsRequest, caller: Caller
    ) -> pb.ListObjectsResponse:
        """Return one page of the extents in a catalog. If the bucket cannot be read, the call still
        succeeds, and the response has the reason in ``failure``."""
        self._check_cluster(request.cluster_id)
        catalog = _catalog_of(request.catalog)
        try:
            extents = await self._objects.extents_in(
                RaftGroupId(request.group), catalog, request.page
            )
        except UNREADABLE as error:
            return pb.ListObjectsResponse(failure=str(error))
        return pb.ListObjectsResponse(extents=encode_extents(extents))

    async def ReadObject(
        self, request: pb.ReadObjectRequest, caller: Caller
    ) -> pb.ReadObjectResponse:
        """Return blocks of an object from ``request.block`` on. With ``request.check``, check all
        blocks, and return only the object's head and checksum: the client needs them to copy the
        object inside the object store. Failures are reported as in ``ListObjects``."""
        self._check_cluster(request.cluster_id)
        catalog = _catalog_of(request.catalog)
        if len(request.extent) != EXTENT_BYTES:
            raise InvalidArgument(
                f"an extent must have {EXTENT_BYTES} bytes, not {len(request.extent)}"
            )
        (extent,) = decode_extents(request.extent)
        try:
            stored = await self._objects.find(
                RaftGroupId(request.group), catalog, request.number, extent
            )
            if request.check:
                head, crc = await self._objects.check(stored)
                return pb.ReadObjectResponse(
                    head=head, crc=crc, object_storage=self._objects.location
                )
            with holds.until_sent(self._memory, caller) as hold:
                await hold.reserve(_PART_BYTES)
                blocks, is_last = await self._objects.blocks_from(stored, request.block)
                hold.keep(sum(len(block.batches) for block in blocks))
        except UNREADABLE as error:
            return pb.ReadObjectResponse(failure=str(error))
        return pb.ReadObjectResponse(
            extents=encode_extents(block.extent for block in blocks),
            blocks=[block.batches for block in blocks],
            is_last=is_last,
        )

    async def WriteObject(
        self, request: pb.WriteObjectRequest, caller: Caller
    ) -> pb.WriteObjectResponse:
        """Upload batches of a staged partition as an object, and return the extended catalog."""
        self._check_cluster(request.cluster_id)
        before = _catalog_of(request.catalog) if request.catalog else None
        try:
            batches = list(iterate_batches(request.batches))
        except ProtocolError as error:
            raise InvalidArgument(f"the request is damaged: {error}") from error
        if not batches or _has_encrypted(batches):
            raise InvalidArgument("an object must have batches, which are not encrypted")
        catalog = await self._staging.write_object(RaftGroupId(request.group), before, batches)
        return pb.WriteObjectResponse(catalog=catalog.encode())

    def _check_cluster(self, cluster_id: str) -> None:
        """The address may lead to another cluster by now, whose Raft groups have the same
        numbers."""
        own = self._broker.metadata.cluster_id
        if cluster_id != own:
            raise WrongCluster(f"this node belongs to cluster {own}, not to {cluster_id[:64]!r}")
