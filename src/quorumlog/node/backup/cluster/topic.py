"""Restores one topic into a running cluster.

A leader would give the batches new times and offsets. So each replica gets the log itself, while
the topic is staged (:mod:`quorumlog.broker.backups.staging`).
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from quorumlog.api.backup_service import origin_message
from quorumlog.broker.metadata.growth import count_machines, with_target
from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.partition.client_state_commands import is_client_state_command
from quorumlog.broker.partition.producers import ProducerTable
from quorumlog.broker.partition.snapshot import PartitionState
from quorumlog.broker.partition.start_command import StartCommand
from quorumlog.broker.tiering.catalog import Catalog
from quorumlog.client.client import AsyncClient
from quorumlog.errors import InvalidArgument, NotFound, QuorumlogError
from quorumlog.log.batch import Batch, Draft, Kind, join_batches
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.state_snapshot import StateSnapshot, encode_snapshot
from quorumlog.node.backup.cluster.calls import ClusterCalls
from quorumlog.node.backup.cluster.fencing import TokenLimit
from quorumlog.node.backup.cluster.point import LogAtPoint, Point, time_text
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.protocol.topic_id import text_of, topic_id_of
from quorumlog.replication.core.members import Members
from quorumlog.runtime.tasks import for_each

WRITE_BYTES: Final = 2 * 1024 * 1024
"""A request ends with the batch that reaches this size."""

_PURGE_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class RestoredTopic:
    end_offsets: Sequence[int]
    notes: Sequence[str]


async def restore_topic(
    client: AsyncClient,
    calls: ClusterCalls,
    point: Point,
    name: str,
    new_name: str,
    replicas: int = 0,
) -> RestoredTopic:
    """Create the topic ``new_name`` from the topic ``name`` at ``point``. It appears complete or
    not at all.

    Args:
        replicas: 0: as many as it had.

    Raises:
        NotFound: the backup does not have the topic.
        TopicExists, InvalidArgument, Unavailable, Corrupt
    """
    metadata, _ = await point.metadata()
    topic = with_target(_find(metadata, name, point), count_machines(metadata.nodes()))
    await calls.describe()
    request = pb.StageTopicRequest(
        name=new_name,
        partitions=len(topic.partitions),
        replicas=replicas or topic.target_replicas,
        config=asdict(topic.config),
        owner=topic.owner,
    )
    first_group = (await calls.call("StageTopic", request, pb.StagedTopic)).first_group
    await calls.describe()
    kept = [each for each in calls.metadata.deleted_topics() if each.first_group == first_group]
    if not kept:
        raise NotFound("the unfinished topic was purged at once: check that no disk is full")
    staged = kept[0].topic
    logs = [LogAtPoint(point, each.group, f"{name}/{each.partition}") for each in topic.partitions]
    tokens = TokenLimit(point.last.cluster_id, calls.metadata)
    try:
        await for_each(
            staged.partitions,
            lambda each: _upload(calls, logs[each.partition], each, topic, tokens),
        )
        activation = pb.ActivateTopicRequest(name=new_name, first_group=first_group)
        await calls.call("ActivateTopic", activation, pb.Done)
    except (QuorumlogError, asyncio.CancelledError):
        # It has no effect on a topic that was activated after all.
        topic_id = text_of(topic_id_of(calls.cluster_id, first_group))
        with suppress(QuorumlogError, TimeoutError):
            async with asyncio.timeout(_PURGE_S):
                await client.purge_topic(staged.name, topic_id=topic_id)
        raise
    notes = [note for log in logs for note in log.notes] + tokens.notes
    if not metadata.has_topic(name):
        notes += point.notes_on_deleted(topic)
    return RestoredTopic([log.end.next_offset for log in logs], notes)


def _find(metadata: MetadataState, name: str, point: Point) -> Topic:
    """The topic with this name, or else the one that was deleted last."""
    deleted = [each.topic for each in metadata.deleted_topics() if each.topic.name == name]
    if metadata.has_topic(name):
        topic = metadata.topic(name)
    elif deleted and all(point.has(each.group) for each in deleted[-1].partitions):
        topic = deleted[-1]
    else:
        raise NotFound(
            f"the backup has no topic {name!r} at {time_text(point.time_ms)}: choose a time at "
            "which it existed, with --at"
        )
    if topic.config.table:
        raise InvalidArgument(
            f"{name!r} is a table, whose transactions and leases depend on the rest of its "
            "cluster: restore the cluster elsewhere, and copy the keys"
        )
    return topic


async def _upload(
    calls: ClusterCalls, log: LogAtPoint, partition: PartitionInfo, topic: Topic, tokens: TokenLimit
) -> None:
    async def write(batches: Sequence[Batch], state: bytes = b"", *, is_last: bool = False) -> None:
        request = pb.WriteLogRequest(
            cluster_id=calls.cluster_id,
            group=partition.group,
            origin=origin_message(log.start.origin),
            batches=join_batches(batches),
            state=state,
            is_last=is_last,
        )
        await for_each(partition.replicas, lambda node: calls.write(node, request))

    catalog: Catalog | None = None
    async for part in log.parts():
        for command in filter(None, map(_start_command, part)):
            catalog = command.catalog.merged(catalog) if command.catalog else catalog
        for batches in _in_requests(part):
            await write([tokens.of_batch(_without_producer(batch)) for batch in batches])
    state = await log.state()
    if state and (saved := PartitionState.decode(state.state).catalog):
        catalog = saved.merged(catalog)
    if catalog is not None and catalog.has_records:
        _leave_out(catalog, log, f"{topic.name}/{partition.partition}", topic.config.key_index)
    index, offset, term, timestamp_ms = log.end
    members = Draft.of(Members(partition.replicas).encode(), kind=Kind.CONFIG)
    await write(
        [members.stamp(index, term + 1, offset, timestamp_ms)],
        encode_snapshot(tokens.of_snapshot(_without_producers(state)), "the state")
        if state
        else b"",
        is_last=True,
    )


def _leave_out(catalog: Catalog, log: LogAtPoint, name: str, has_keys: bool) -> None:
    """The objects in the bucket belong to the original, whose deletion removes them."""
    offsets = f"offsets [{catalog.start_offset}, {catalog.recent[-1].next_offset})"
    if has_keys:
        raise InvalidArgument(
            f"{name} has the {offsets} in object storage, and its keys would be incomplete "
            "without them: restore the cluster elsewhere, with the same object_storage"
        )
    log.notes.append(f"{name}: left out the {offsets}, which are in object storage")


def _start_command(batch: Batch) -> StartCommand | None:
    body = batch.body
    if batch.header.kind is not Kind.COMMAND or is_client_state_command(body):
        return None
    return None if truncation_of(body) else StartCommand.decode(body)


def _in_requests(batches: Sequence[Batch]) -> Iterator[Sequence[Batch]]:
    first = size_bytes = 0
    for end, batch in enumerate(batches, start=1):
        size_bytes += batch.size_bytes
        if size_bytes >= WRITE_BYTES or end == len(batches):
            yield batches[first:end]
            first, size_bytes = end, 0


def _without_producer(batch: Batch) -> Batch:
    """A producer of the running cluster may have the same id. Its first batches for the new topic
    would count as duplicates. The catalog of the original is dropped too."""
    header, body = batch.header, batch.body
    if header.producer_id:
        header = replace(header, producer_id=0, producer_epoch=0, sequence=0)
        return Batch(header, header.encode(), body)
    if (command := _start_command(batch)) is None:
        return batch
    command = replace(command, forgotten_through=0, catalog=None, producers={})
    draft = Draft.of(command.encode(), kind=Kind.COMMAND)
    return draft.stamp(header.index, header.term, header.base_offset, header.timestamp_ms)


def _without_producers(snapshot: StateSnapshot) -> StateSnapshot:
    state = PartitionState.decode(snapshot.state)
    state = replace(state, forgotten_through=0, producers=ProducerTable().snapshot(), catalog=None)
    return replace(snapshot, state=state.encode())
