"""Restores one topic from a backup into a running cluster (``quorumlog topic restore``).

The records cannot be produced again, because a leader would give them new times and offsets. So
each replica gets the log itself:

1. The topic is staged: the metadata has it as a deleted topic, so no node opens its replicas.
2. The records that were in object storage go through a node to the cluster's bucket.
3. Each replica gets the batches, and writes them to its files
   (:mod:`quorumlog.server.broker.backups.staging`).
4. One command activates the topic. This is the commit point. After an error, the staged topic is
   purged instead.

On the way, the batches lose the ids of their producers, and fencing tokens may be lowered. Both
belong to the cluster that was backed up, and so do Kafka's transactions (:mod:`.transactions`).

This code runs in the process of the command, as a client of the cluster.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from quorumlog._base.runtime.tasks import for_each
from quorumlog.api.backup_service import origin_message
from quorumlog.backups.cluster.calls import ClusterCalls
from quorumlog.backups.cluster.catalogs import last_command, start_command_in, with_command
from quorumlog.backups.cluster.restoring.fencing import TokenLimit
from quorumlog.backups.cluster.restoring.partition import (
    PartitionAtPoint,
    check_complete,
    find_expiry,
)
from quorumlog.backups.cluster.restoring.point import Point, time_text
from quorumlog.backups.cluster.restoring.transactions import TopicTransactions
from quorumlog.client.client import AsyncClient
from quorumlog.errors import InvalidArgument, NotFound, QuorumlogError
from quorumlog.log.format.batch import Batch, Draft, Kind, iterate_batches, join_batches
from quorumlog.log.format.compression import for_any_reader
from quorumlog.log.format.kafka.work import WorkMeter, at_once
from quorumlog.log.state_snapshot import StateSnapshot, encode_snapshot
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.protocol.topic_config import AS_PRODUCED, ORIGINAL, kafka_edits_between
from quorumlog.protocol.topic_id import text_of, topic_id_of
from quorumlog.replication.core.members import Members
from quorumlog.server.metadata.growth import count_machines, with_target
from quorumlog.server.metadata.levels import LEVEL_0_4
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import Block
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producers import ProducerTable
from quorumlog.server.partition.snapshot import PartitionState

WRITE_BYTES: Final = 2 * 1024 * 1024
"""A request ends with the batch that reaches this size."""

OBJECT_BYTES: Final = 8 * 1024 * 1024
"""The same for an object. With its last batch, it has to fit into one request."""

_PURGE_S: Final = 10.0
"""How long a restore that has failed tries to purge its staged topic."""


@dataclass(frozen=True, slots=True)
class RestoredTopic:
    """The result of a restore: the end of each partition, and lines for the operator on what was
    left out or changed. ``expired`` is as in ``RestoredNode``.
    """

    end_offsets: Sequence[int]
    notes: Sequence[str]
    expired: Sequence[str]


async def restore_topic(
    client: AsyncClient,
    calls: ClusterCalls,
    point: Point,
    name: str,
    new_name: str,
    replicas: int = 0,
    on_start: Callable[[Sequence[str]], None] = lambda shortfalls: None,
    *,
    keep_expired: bool = False,
    on_expiry: Callable[[Sequence[str]], None] = lambda lines: None,
) -> RestoredTopic:
    """Create the topic ``new_name`` from the topic ``name`` at ``point``. It appears complete or
    not at all.

    Args:
        replicas: 0: as many as it had.
        on_start: gets a line for everything that will be left out, before the first write.
        keep_expired, on_expiry: as for the restore of a cluster.

    Raises:
        NotFound: the backup does not have the topic, or lacks some of its records.
        ConfigError: it had records in object storage, and the nodes have none. Or it has expired
            records, and ``keep_expired`` is not set.
        TopicExists, InvalidArgument, Unavailable, Corrupt
    """
    metadata, _ = await point.metadata()
    # A topic of an earlier release does not store how many replicas it should have.
    topic = with_target(_find(metadata, name, point), count_machines(metadata.nodes()))
    sources = [
        PartitionAtPoint(point, partition.group, f"{name}/{partition.partition}")
        for partition in topic.partitions
    ]
    # The survey only reads the backup, so the restore can refuse before it changes the cluster.
    await for_each(sources, PartitionAtPoint.survey)
    # Release 0.3 restores its backups without the records in the bucket, unless a key index would
    # then be wrong. So their absence is only a shortfall, if no bucket is named.
    is_as_in_0_3 = not point.last.knows_uploads and point.storage is None
    if not is_as_in_0_3 or topic.config.key_index:
        check_complete(point, sources)
    on_deleted = [] if metadata.has_topic(name) else point.notes_on_deleted(topic)
    shortfalls = [line for source in sources for line in (*source.lacking, *source.shortfalls)]
    if is_as_in_0_3 and any(source.lacking for source in sources):
        shortfalls.append(
            "if the old cluster's bucket still has them, name it with --object-storage"
        )
    on_start([*point.notes, *shortfalls, *on_deleted])
    await calls.describe()
    expiry = await find_expiry(point, topic, sources, calls.time_ms)
    if expiry is not None and not keep_expired:
        raise expiry.refusal()
    expired = [] if expiry is None else [expiry.text(new_name, is_kept=True)]
    on_expiry(expired)
    if expiry is not None:
        topic = expiry.topic_without_limits
    staged = await _stage(calls, topic, new_name, replicas or topic.target_replicas)
    first_group = staged.partitions[0].group
    tokens = TokenLimit(point.last.cluster_id, calls.metadata)
    transactions = TopicTransactions(point, metadata, sources)
    try:
        await for_each(
            staged.partitions,
            lambda each: _upload(calls, sources[each.partition], each, tokens, transactions),
        )
        activation = pb.ActivateTopicRequest(name=new_name, first_group=first_group)
        await calls.call("ActivateTopic", activation, pb.Done)
    except (QuorumlogError, asyncio.CancelledError):
        # The purge has no effect on a topic that was activated after all.
        topic_id = text_of(topic_id_of(calls.cluster_id, first_group))
        with suppress(QuorumlogError, TimeoutError):
            async with asyncio.timeout(_PURGE_S):
                await client.purge_topic(staged.name, topic_id=topic_id)
        raise
    notes = [note for each in sources for note in each.notes]
    notes += [*point.notes, *tokens.notes, *transactions.notes, *on_deleted]
    given = {name: it for name, it in topic.kafka_settings.items() if not name.startswith(ORIGINAL)}
    if given and not staged.kafka_settings:
        notes.append(
            "the settings that Kafka's clients have given need feature level 0.4: raise the level, "
            f"and set them again: {' '.join(kafka_edits_between({}, given))}"
        )
    return RestoredTopic([each.log.end.next_offset for each in sources], notes, expired)


async def _stage(calls: ClusterCalls, topic: Topic, new_name: str, replicas: int) -> Topic:
    """Create a staged topic like ``topic``, and return it with the nodes of its replicas."""
    request = pb.StageTopicRequest(
        name=new_name,
        partitions=len(topic.partitions),
        replicas=replicas,
        config=asdict(topic.config),
        owner=topic.owner,
    )
    # A cluster of release 0.8 may be at a lower feature level, and refuses the fields above it even
    # if they have their defaults.
    if topic.config.compression == AS_PRODUCED:
        request.config.ClearField("compression")
    if not topic.config.loss_guard:
        request.config.ClearField("loss_guard")
    if calls.metadata.has_level(LEVEL_0_4):
        request.config.kafka_settings.extend(kafka_edits_between({}, topic.kafka_settings))
    first_group = (await calls.call("StageTopic", request, pb.StagedTopic)).first_group
    await calls.describe()
    for deleted in calls.metadata.deleted_topics():
        if deleted.first_group == first_group:
            return deleted.topic
    raise NotFound("the unfinished topic was purged at once: check that no disk is full")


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
    calls: ClusterCalls,
    source: PartitionAtPoint,
    staged: PartitionInfo,
    tokens: TokenLimit,
    transactions: TopicTransactions,
) -> None:
    """Send one partition to all replicas of ``staged``: its objects, its log, and its state."""
    log = source.log

    async def write(batches: Sequence[Batch], state: bytes = b"", *, is_last: bool = False) -> None:
        request = pb.WriteLogRequest(
            cluster_id=calls.cluster_id,
            group=staged.group,
            origin=origin_message(log.start.origin),
            batches=join_batches(batches),
            state=state,
            is_last=is_last,
        )
        await for_each(staged.replicas, lambda node: calls.write(node, request))

    catalog = await _upload_objects(calls, source, staged, transactions)
    machine = PartitionMachine()
    async for part in source.parts():
        plain = await transactions.removed_from(source, part)
        batches = [tokens.of_batch(_for_cluster(calls, batch)) for batch in plain]
        if source.has_uploads:  # the last command then has to repeat the state
            for batch in batches:
                machine.apply(batch)
        for each in _in_requests(batches, WRITE_BYTES):
            await write(each)
    state = await source.state()
    # The log ends with the new members, in a new term, and with the catalog of the new objects.
    drafts = [Draft.of(Members(staged.replicas).encode(), kind=Kind.CONFIG)]
    if source.has_uploads:
        drafts.append(last_command(machine, catalog, log.start.origin))
    end = log.end
    last_batches = [
        draft.stamp(index, end.term + 1, end.next_offset, end.timestamp_ms)
        for index, draft in enumerate(drafts, end.next_index)
    ]
    encoded_state = b""
    if state:
        encoded_state = encode_snapshot(tokens.of_snapshot(_without_producers(state)), "the state")
    await write(last_batches, encoded_state, is_last=True)


async def _upload_objects(
    calls: ClusterCalls,
    source: PartitionAtPoint,
    staged: PartitionInfo,
    transactions: TopicTransactions,
) -> Catalog | None:
    """Store the records that were in object storage, and return their catalog, or None if there are
    none. They go through a node, which has the bucket and the keys of the running cluster.
    """
    catalog = None
    # A piece is one old object. A gap covers the offsets of records that the backup lacks.
    for piece_or_gap in source.history():
        blocks = [piece_or_gap] if isinstance(piece_or_gap, Block) else await piece_or_gap.blocks()
        stored = [
            batch
            for block in source.within_history(blocks)
            for batch in iterate_batches(block.batches)
        ]
        plain = await transactions.removed_from(source, stored)
        batches = [_for_cluster(calls, batch) for batch in plain]
        for part in _in_requests(batches, OBJECT_BYTES):
            catalog = await calls.write_object(staged, catalog, join_batches(part))
    return catalog and catalog.starting_at(source.first_offset)


def _in_requests(batches: Sequence[Batch], limit_bytes: int) -> Iterator[Sequence[Batch]]:
    """Divide ``batches`` into runs, each of which ends with the batch that reaches the limit."""
    first = size_bytes = 0
    for end, batch in enumerate(batches, start=1):
        size_bytes += batch.size_bytes
        if size_bytes >= limit_bytes or end == len(batches):
            yield batches[first:end]
            first, size_bytes = end, 0


def _for_cluster(calls: ClusterCalls, batch: Batch) -> Batch:
    """Return ``batch`` as the running cluster may store it. A cluster of release 0.8 may be
    below feature level 0.4, and then must not get the codecs of that level."""
    if not calls.metadata.has_level(LEVEL_0_4):
        batch = at_once(for_any_reader(batch, WorkMeter()))
    return _without_producer(batch)


def _without_producer(batch: Batch) -> Batch:
    """Return ``batch`` without ids of producers. A producer of the running cluster may have the
    same id, and its first batches for the new topic would count as duplicates.
    """
    header, body = batch.header, batch.body
    if header.producer_id:
        header = replace(header, producer_id=0, producer_epoch=0, sequence=0)
        return Batch(header, header.encode(), body)
    if (command := start_command_in(batch)) is None:
        return batch
    # A command that moves the start of the log also repeats what the partition knows of producers.
    return with_command(batch, replace(command, forgotten_through=0, producers={}))


def _without_producers(snapshot: StateSnapshot) -> StateSnapshot:
    state = PartitionState.decode(snapshot.state)
    state = state._replace(
        forgotten_through=0, producers=ProducerTable().snapshot(), transactions=b""
    )
    return replace(snapshot, state=state.encode())
